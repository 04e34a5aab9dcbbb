//! Makes all nodes run a node's *own image*, which is an image that the user has built or loaded
//! there.
//!
//! A user may build `web:1` on one node, although a registry has an unrelated `web:1`. With the
//! pull policy `IfNotPresent`, that node runs the user's image. If the other nodes pulled the name
//! from the registry, the replicas of a Deployment would run different programs. So a node that
//! lacks an image asks the other nodes for an own image before it asks the registry.
//!
//! An image from a registry is no own image, whoever has pulled it. It may be outdated.

use super::access::Access;
use super::name::is_in_repository_of;
use super::peers::Ownership;
use super::pull_records::ImageSource;
use super::{ImageError, Images, NodeCopy, ObtainedImage};
use crate::runtime::RuntimeError;

impl Images {
    /// Returns whether this node has the original or a copy of the own image `name`. Returns `None`
    /// if it has neither. An image that only some pods may use never counts, because it has come
    /// from a registry.
    pub(crate) async fn ownership(&self, name: &str) -> Result<Option<Ownership>, RuntimeError> {
        let Some(image) = self.runtime.image(name).await? else { return Ok(None) };
        if self.access(&image) != Access::Everybody {
            return Ok(None);
        }
        Ok(match self.records.source_of(name, &image) {
            Some(ImageSource::Loaded | ImageSource::NodeOrLoaded) => Some(Ownership::Original),
            Some(ImageSource::CopyOfOwn) => Some(Ownership::Copy),
            Some(ImageSource::Registry | ImageSource::Node) => None,
            None if is_in_repository_of(name, &image) => None,
            None => Some(Ownership::Original),
        })
    }

    /// Fetches the image `name` from a node on which it is an own image. Returns `None` if there is
    /// no such node.
    ///
    /// Fails if such a node exists, but no node can send the image. The registry's image would be a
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
        let mut fetched = self.load_first_offer(name, offers, None, &mut errors).await;
        let mut source = ImageSource::CopyOfOwn;
        if fetched.is_none() {
            if errors.is_empty() {
                return Ok(None);
            }
            // A node may have a copy without knowing that it is an own image. Only the errors of
            // the owners are reported.
            fetched = self.fetch_from_peers(name, &Access::of([]), None, &mut Vec::new()).await;
            source = ImageSource::Node;
        }

        if let Some((image, node, access)) = fetched {
            self.record_obtained_image(name, &image, None, access);
            self.records.record_origin(&image.id, source);
            let node_copy = Some(NodeCopy { registry_error: None, node, is_kept: false });
            return Ok(Some(ObtainedImage { image, node_copy }));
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
