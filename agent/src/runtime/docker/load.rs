//! Loads images from a tar archive into Docker, and removes any image that arrives incomplete.

use bollard::query_parameters as query;
use futures::TryStreamExt;
use tracing::warn;

use super::{Docker, TRANSFER_TIMEOUT, convert, errors::to_runtime_error};
use crate::runtime::{Result, Runtime, RuntimeError, Tar};

impl Docker {
    /// Loads the images in `tar`, and returns their names. If an image is incomplete, removes it
    /// and fails.
    pub(super) async fn load_and_verify_images(&self, tar: Tar) -> Result<Vec<String>> {
        let client = self.client().await?.with_timeout(TRANSFER_TIMEOUT);
        let options = query::ImportImageOptionsBuilder::new().quiet(true).build();
        let mut progress = Box::pin(client.import_image_stream(options, tar, None));
        let mut names = Vec::new();
        while let Some(message) = progress.try_next().await.map_err(to_runtime_error)? {
            let line = message.stream.unwrap_or_default();
            names.extend(convert::parse_loaded_image_name(&line));
            // The containerd image store reports a failure to unpack an image as ordinary output,
            // not as an error, and it keeps the broken image.
            if let Some(rest) = line.strip_prefix("Error unpacking image ") {
                self.remove_incomplete_image(rest.split_once(": ").map_or(rest, |(name, _)| name))
                    .await;
                return Err(RuntimeError::Refused(line.trim().to_owned()));
            }
        }
        for name in &names {
            if self.image(name).await?.is_none() {
                self.remove_incomplete_image(name).await;
                return Err(RuntimeError::NotFound(format!(
                    "the tar archive lacks the layers of the image {name}"
                )));
            }
        }
        Ok(names)
    }

    /// Removes the incomplete image that a failed load has left behind.
    async fn remove_incomplete_image(&self, name: &str) {
        if let Err(error) = self.remove_image(name).await {
            warn!(
                image = name,
                %error,
                "cannot remove an incomplete image; remove it with `docker rmi`"
            );
        }
    }
}
