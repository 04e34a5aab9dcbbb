//! Finds the unused images that the user imported with `skiffctl image load`. They take up disk
//! space, although no container uses them.
//!
//! Garbage collection keeps a loaded image, because the node may have its only copy. So only the
//! user can free that space, and a node under disk pressure must tell the user.

use std::cmp::Reverse;

use super::Images;
use crate::runtime::{Image, RuntimeError};

impl Images {
    /// Lists the images that the user loaded, if they still have a tag and no container uses them.
    /// The largest image comes first.
    pub(crate) async fn unused_loaded_images(&self) -> Result<Vec<Image>, RuntimeError> {
        let in_use = self.runtime.images_in_use().await?;
        let mut images = self.runtime.images().await?;
        images.retain(|image| {
            self.records.is_loaded(&image.id)
                && !image.tags.is_empty()
                && !in_use.contains(&image.id)
        });
        images.sort_by_key(|image| Reverse(image.size));
        Ok(images)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use jiff::Timestamp;

    use super::super::access::Access;
    use super::super::pull_records::ImageSource;
    use super::*;
    use crate::runtime::fake::FakeRuntime;
    use crate::runtime::{ContainerSpec, Runtime};

    #[tokio::test]
    async fn only_loaded_images_without_containers_are_listed() {
        let runtime = Arc::new(FakeRuntime::new());
        let images = Images::new(runtime.clone());
        runtime.add_image("users-own:1");
        for (name, origin) in [
            ("idle:1", ImageSource::Loaded),
            ("used:1", ImageSource::Loaded),
            ("pulled:1", ImageSource::Registry),
        ] {
            runtime.add_image(name);
            let id = runtime.image(name).await.unwrap().unwrap().id;
            images.records.brought(name, &id, Access::Everybody, Timestamp::UNIX_EPOCH);
            images.records.record_origin(&id, origin);
        }
        let spec = ContainerSpec { name: "c".into(), image: "used:1".into(), ..Default::default() };
        runtime.create(&spec).await.unwrap();

        let unused = images.unused_loaded_images().await.unwrap();
        let names: Vec<String> = unused.into_iter().flat_map(|image| image.tags).collect();
        assert_eq!(names, ["idle:1"]);
    }
}
