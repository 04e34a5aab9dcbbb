//! Reads users and groups from an image's `/etc/passwd` and `/etc/group`.
//!
//! Docker reads these files for a container whose user has no explicit group, and adds
//! the user's primary group from `/etc/passwd` and supplementary groups from
//! `/etc/group`. With an explicit group it reads neither. Kubernetes needs other
//! combinations: supplementary groups from the image in addition to a `runAsGroup`, or
//! none of them without one (`supplementalGroupsPolicy`). Then the agent reads the
//! files itself, once per image, from a container that is never started.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tracing::warn;

use crate::config::Config;
use crate::runtime::{ContainerSpec, Image, Runtime, RuntimeError, labels};

/// Capacity of the cache. When it is full, it is cleared.
const REMEMBERED: usize = 256;

/// Users and groups of one image.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ImageUsers {
    /// Name, id and primary group of each user, in the order of the file.
    users: Vec<(String, i64, i64)>,
    /// Id and members of each group.
    groups: Vec<(i64, Vec<String>)>,
}

impl ImageUsers {
    /// Parses the two files. Skips invalid lines.
    pub fn parse(passwd: &str, group: &str) -> Self {
        let user = |line: &str| {
            let fields: Vec<&str> = line.trim().split(':').collect();
            let name = fields.first()?;
            let uid = fields.get(2)?;
            let gid = fields.get(3)?;
            Some(((*name).to_owned(), uid.parse().ok()?, gid.parse().ok()?))
        };
        let group_of = |line: &str| {
            let fields: Vec<&str> = line.trim().split(':').collect();
            let members = fields.get(3)?.split(',').map(|name| name.trim().to_owned());
            Some((fields.get(2)?.parse().ok()?, members.collect()))
        };
        Self {
            users: passwd.lines().filter_map(user).collect(),
            groups: group.lines().filter_map(group_of).collect(),
        }
    }

    /// The primary group of a user, given by name or id: 0 for an unknown id, `None`
    /// for an unknown name.
    pub fn own_group(&self, user: &str) -> Option<i64> {
        match self.find(user) {
            Some((_, _, gid)) => Some(*gid),
            None => user.parse::<i64>().ok().map(|_| 0),
        }
    }

    /// The groups that list the user as a member.
    pub fn further_groups(&self, user: &str) -> Vec<i64> {
        let Some((name, _, _)) = self.find(user) else { return Vec::new() };
        let is_in = |(_, members): &&(i64, Vec<String>)| members.contains(name);
        self.groups.iter().filter(is_in).map(|(gid, _)| *gid).collect()
    }

    fn find(&self, user: &str) -> Option<&(String, i64, i64)> {
        let id = user.parse::<i64>().ok();
        self.users.iter().find(|(name, uid, _)| name == user || Some(*uid) == id)
    }
}

/// Cache of users and groups by image.
#[derive(Default)]
pub struct ImageUsersCache {
    known: Mutex<HashMap<String, Arc<OnceCell<Arc<ImageUsers>>>>>,
}

// The released type is unwind safe, which `parking_lot` does not pass on.
impl std::panic::UnwindSafe for ImageUsersCache {}
impl std::panic::RefUnwindSafe for ImageUsersCache {}

impl ImageUsersCache {
    /// Users and groups of an image; reads them on first use.
    pub async fn of(
        &self,
        image: &Image,
        runtime: &dyn Runtime,
        config: &Config,
    ) -> Result<Arc<ImageUsers>, RuntimeError> {
        let cell = {
            let mut known = self.known.lock();
            if known.len() >= REMEMBERED && !known.contains_key(&image.id) {
                known.clear();
            }
            known.entry(image.id.clone()).or_default().clone()
        };
        cell.get_or_try_init(|| async { read(image, runtime, config).await.map(Arc::new) })
            .await
            .cloned()
    }
}

async fn read(
    image: &Image,
    runtime: &dyn Runtime,
    config: &Config,
) -> Result<ImageUsers, RuntimeError> {
    let mut labels = config.container_labels();
    // Labelled as a sandbox without a pod, so that it is not measured.
    labels.insert(labels::CONTAINER.into(), labels::SANDBOX.into());
    let digest = image.id.trim_start_matches("sha256:");
    let spec = ContainerSpec {
        name: format!("skiff_{}_accounts_{}_{digest}", config.instance, config.node_name),
        labels,
        image: image.id.clone(),
        entrypoint: vec!["/".into()],
        network: "none".into(),
        ..ContainerSpec::default()
    };
    // Left over from an agent that was killed.
    runtime.remove(&spec.name).await?;
    let id = runtime.create(&spec).await?;
    let files =
        tokio::try_join!(runtime.file(&id, "/etc/passwd"), runtime.file(&id, "/etc/group"),);
    if let Err(error) = runtime.remove(&id).await {
        warn!(%error, id, "container whose users were read not removed");
    }
    let (passwd, group) = files?;
    let text = |bytes: Option<Vec<u8>>| bytes.unwrap_or_default();
    Ok(ImageUsers::parse(
        &String::from_utf8_lossy(&text(passwd)),
        &String::from_utf8_lossy(&text(group)),
    ))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::runtime::fake::FakeRuntime;

    const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh\napp:x:1000:1001::/:\n# none\nbad:x:a:b\n";
    const GROUP: &str = "root:x:0:\nwheel:x:10:root, app\nimage:x:50000:app\nnobody:x:65534\n";

    #[test]
    fn users_have_primary_and_supplementary_groups() {
        let users = ImageUsers::parse(PASSWD, GROUP);
        let cases = [
            ("1000", Some(1001), vec![10, 50000]),
            ("app", Some(1001), vec![10, 50000]),
            ("0", Some(0), vec![10]),
            ("4711", Some(0), vec![]),
            ("nobody", None, vec![]),
        ];
        for (user, own, further) in cases {
            assert_eq!(users.own_group(user), own, "{user}");
            assert_eq!(users.further_groups(user), further, "{user}");
        }
        assert_eq!(ImageUsers::default().own_group("1000"), Some(0));
    }

    #[tokio::test]
    async fn images_are_read_once_and_the_container_is_removed() {
        let fake = FakeRuntime::new();
        fake.add_image("img:1");
        fake.set_file("img:1", "/etc/passwd", PASSWD);
        let image = fake.image("img:1").await.unwrap().unwrap();
        let config = Config::new("n1", "/data");
        let all = ImageUsersCache::default();
        let (one, other) =
            tokio::join!(all.of(&image, &fake, &config), all.of(&image, &fake, &config));
        assert_eq!(one.unwrap(), other.unwrap());
        assert_eq!(all.of(&image, &fake, &config).await.unwrap().own_group("app"), Some(1001));
        let created = fake.calls().iter().filter(|call| call.starts_with("create ")).count();
        assert_eq!(created, 1);
        assert!(fake.list(&BTreeMap::new()).await.unwrap().is_empty());
    }
}
