//! Makes all nodes run a node's *own image*, which is an image that Skiff did not pull from a
//! registry.
//!
//! A user may build `web:1` on one node, although a registry has an unrelated `web:1`. With the
//! pull policy `IfNotPresent`, that node runs the user's image. If the other nodes pulled the name
//! from the registry, the replicas of a Deployment would run different programs. So a node that
//! lacks an image asks the other nodes for an own image before it asks the registry.

use super::access::Access;
use super::pull_records::ImageSource;
use super::{ImageError, Images, NodeCopy, ObtainedImage};
use crate::runtime::RuntimeError;

impl Images {
    /// Whether `name` is an own image of this node. An image that only some pods may use never
    /// counts, because it has come from a registry.
    pub(crate) async fn is_own(&self, name: &str) -> Result<bool, RuntimeError> {
        let Some(image) = self.runtime.image(name).await? else { return Ok(false) };
        let is_public = self.access(&image) == Access::Everybody;
        Ok(is_public && !self.records.is_pulled_from_registry(name, &image))
    }

    /// Fetches the image `name` from a node on which it is an own image. Returns `None` if there is
    /// no such node.
    ///
    /// Fails if such a node exists but cannot send the image. The registry's image would be a
    /// different program, and it would stay on this node.
    pub(super) async fn fetch_own_image_of_peer(
        &self,
        name: &str,
    ) -> Result<Option<ObtainedImage>, ImageError> {
        // A digest identifies one image, and only a registry can resolve it.
        if name.contains('@') {
            return Ok(None);
        }
        let mut errors = Vec::new();
        let offers = self.peers.own_offers(name).await;
        if let Some((image, node, access)) =
            self.load_first_offer(name, offers, None, &mut errors).await
        {
            self.record_obtained_image(name, &image, None, access);
            self.records.record_origin(&image.id, ImageSource::Node);
            let node_copy = Some(NodeCopy { registry_error: None, node, is_kept: false });
            return Ok(Some(ObtainedImage { image, node_copy }));
        }
        if errors.is_empty() {
            return Ok(None);
        }
        let message = format!(
            "{}; the image was built or loaded on another node, so a registry's image of this name \
             may be a different program. Copy the image to the nodes with `skiffctl image load`, \
             or set imagePullPolicy: Always to use the registry's image",
            errors.join("; ")
        );
        Err(ImageError::Pull { message })
    }
}
