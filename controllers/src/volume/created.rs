//! The volume recorder. A node creates the directory for a provisioned PersistentVolume. This
//! controller then records in the PersistentVolume that the directory exists.
//!
//! The controller reads volumes, nodes and pods, and sends requests to agents. It writes the
//! annotation [`CREATED`]. This annotation lets an agent distinguish a lost volume from a volume
//! that was never used. A controller is needed because nodes may not write PersistentVolumes.
//!
//! The controller only observes, and never creates a directory. If it did, it could create an empty
//! directory in the place of a disk that is not mounted. It needs no polling, because each creation
//! of a directory is followed by a change of the volume or of a pod's status.

use std::sync::Arc;

use http::Request;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use serde_json::json;
use skiff_api::node::{is_hollow, is_ready};
use skiff_api::volume::{CREATED, home, is_home, was_created};
use skiff_api::volume_transfer::blocked;

use super::volume_phase;
use crate::framework::context::Context;
use crate::framework::error::{ApiErrorContext, Error};
use crate::framework::indexes::index_key_for_claim_ref;
use crate::framework::meta::{self, Key};
use crate::framework::pods;
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};

/// The controller that annotates a PersistentVolume when its node has created the volume's
/// directory. Each key in the work queue identifies a PersistentVolume.
pub(crate) struct VolumeRecorder {
    context: Context,
}

impl VolumeRecorder {
    /// Creates the controller and its work queue, and subscribes the queue to the caches.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<Key>) {
        let queue = Queue::new();
        let caches = &context.caches;
        queue
            .watches(&caches.volumes, |_, new| keys_of_volumes_not_marked_as_created(new.cloned()));
        let volumes = caches.volumes.clone();
        queue.watches(&caches.pods, move |old, new| {
            let claims = new.or(old).into_iter().flat_map(|pod| pods::claim_keys(pod));
            keys_of_volumes_not_marked_as_created(
                claims
                    .flat_map(|claim| volumes.find_by_index_key(&index_key_for_claim_ref(&claim))),
            )
        });
        let volumes = caches.volumes.clone();
        queue.watches(&caches.nodes, move |old, new| match new {
            Some(node) if has_ready_agent(node) && !old.is_some_and(|old| has_ready_agent(old)) => {
                keys_of_volumes_not_marked_as_created(
                    volumes.all().into_iter().filter(|volume| is_home(volume, node)),
                )
            }
            _ => Vec::new(),
        });
        (Arc::new(Self { context: context.clone() }), queue)
    }

    async fn node_has_directory(&self, node: &str, name: &str) -> Result<bool, Error> {
        let path = format!("/api/v1/nodes/{node}/proxy/localVolumes");
        let request = Request::get(&path).body(Vec::new());
        let request = request.map_err(|error| Error::Invalid(error.to_string()))?;
        let response = self.context.client.request_text(request).await;
        let response = response.with_action_context(|| format!("get {path}"))?;

        let directories = serde_json::from_str::<Vec<String>>(&response);
        let directories = directories.map_err(|error| Error::Invalid(error.to_string()))?;
        Ok(directories.iter().any(|directory| directory == name))
    }
}

impl Controller for VolumeRecorder {
    type Key = Key;
    const NAME: &'static str = "volume-recorder";

    async fn pass(&self, key: &Key) -> Result<NextReconcile, Error> {
        let caches = &self.context.caches;
        let nodes = caches.nodes.all();
        if let Some(volume) =
            caches.volumes.get(key).filter(|volume| is_directory_not_marked_as_created(volume))
            && let Some(node) =
                nodes.iter().find(|node| is_home(&volume, node) && has_ready_agent(node))
            && self.node_has_directory(meta::name(&node.metadata), &key.name).await?
        {
            let record = json!({"metadata": {"annotations": {CREATED: "true"}}});
            self.context.patch(&*volume, record).await?;
        }
        Ok(NextReconcile::OnChange)
    }
}

fn keys_of_volumes_not_marked_as_created(
    volumes: impl IntoIterator<Item = Arc<PersistentVolume>>,
) -> Vec<Key> {
    let lacking = volumes.into_iter().filter(|volume| is_directory_not_marked_as_created(volume));
    lacking.map(|volume| Key::of(&volume.metadata)).collect()
}

/// Returns true if the volume is stored on a node and lacks the annotation `CREATED`. This
/// annotation says that the volume's directory exists. Returns false while another writer is about
/// to change the volume. That is the case if its phase is still `Pending`, or if it is blocked for
/// a transfer of its files.
fn is_directory_not_marked_as_created(volume: &PersistentVolume) -> bool {
    let is_settled = volume_phase(volume) != Some("Pending") && blocked(volume).is_none();
    home(volume).is_some() && !was_created(volume) && is_settled
}

fn has_ready_agent(node: &Node) -> bool {
    is_ready(node) && !is_hollow(node)
}
