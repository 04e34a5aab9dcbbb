//! Volume recorder: notes in a provisioned volume that its node has created the directory.
//!
//! Reads volumes, nodes and pods, and asks agents. Writes the annotation [`CREATED`], by which
//! an agent tells a lost volume from an unused one. Nodes may not write volumes themselves.
//!
//! It only observes. Creating a directory could put an empty one in the place of a disk that is
//! not mounted. Every creation is followed by a change of the volume or of a pod's status.

use std::sync::Arc;

use http::Request;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use serde_json::json;
use skiff_api::node::{is_hollow, is_ready};
use skiff_api::volume::{CREATED, home, is_home, was_created};
use skiff_api::volume_transfer::{Report, blocked, url};

use super::volume_phase;
use crate::framework::context::Context;
use crate::framework::error::{Doing, Error, ignore_not_found};
use crate::framework::indexes::claim_ref_term;
use crate::framework::meta::{self, Key};
use crate::framework::pods;
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, Next};

/// The volume recorder. Its keys are those of volumes.
pub(crate) struct VolumeRecorder {
    context: Context,
}

impl VolumeRecorder {
    /// The controller and the queue that the caches feed.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<Key>) {
        let queue = Queue::new();
        let caches = &context.caches;
        queue.watches(&caches.volumes, |_, new| keys_of_unrecorded_volumes(new.cloned()));
        let volumes = caches.volumes.clone();
        queue.watches(&caches.pods, move |old, new| {
            let claims = new.or(old).into_iter().flat_map(|pod| pods::claim_keys(pod));
            keys_of_unrecorded_volumes(
                claims.flat_map(|claim| volumes.by_index_term(&claim_ref_term(&claim))),
            )
        });
        let volumes = caches.volumes.clone();
        queue.watches(&caches.nodes, move |old, new| match new {
            Some(node) if has_ready_agent(node) && !old.is_some_and(|old| has_ready_agent(old)) => {
                keys_of_unrecorded_volumes(
                    volumes.all().into_iter().filter(|volume| is_home(volume, node)),
                )
            }
            _ => Vec::new(),
        });
        (Arc::new(Self { context: context.clone() }), queue)
    }

    async fn node_has_directory(&self, node: &str, name: &str) -> Result<bool, Error> {
        if let Some(names) =
            self.get_from_agent(format!("/api/v1/nodes/{node}/proxy/localVolumes")).await?
        {
            let names = serde_json::from_str::<Vec<String>>(&names);
            let names = names.map_err(|error| Error::Invalid(error.to_string()))?;
            return Ok(names.iter().any(|directory| directory == name));
        }
        // An older agent tells only of files. The restart that upgrades it may lose the disk.
        let response =
            self.get_from_agent(url(node, name, "/hasFiles", None)).await?.unwrap_or_default();
        match serde_json::from_str(response.lines().last().unwrap_or_default()) {
            Ok(Report::Done(1)) => Ok(true),
            _ => Err(Error::Unfinished(format!("volume {name} waits for the upgrade of {node}"))),
        }
    }

    /// An agent's answer; `None` if it lacks the route.
    async fn get_from_agent(&self, path: String) -> Result<Option<String>, Error> {
        let request = Request::get(&path).body(Vec::new());
        let request = request.map_err(|error| Error::Invalid(error.to_string()))?;
        let response = self.context.client.request_text(request).await;
        ignore_not_found(response).doing(|| format!("get {path}"))
    }
}

impl Controller for VolumeRecorder {
    type Key = Key;
    const NAME: &'static str = "volume-recorder";

    async fn pass(&self, key: &Key) -> Result<Next, Error> {
        let caches = &self.context.caches;
        let nodes = caches.nodes.all();
        if let Some(volume) =
            caches.volumes.get(key).filter(|volume| lacks_created_annotation(volume))
            && let Some(node) =
                nodes.iter().find(|node| is_home(&volume, node) && has_ready_agent(node))
            && self.node_has_directory(meta::name(&node.metadata), &key.name).await?
        {
            let record = json!({"metadata": {"annotations": {CREATED: "true"}}});
            self.context.patch(&*volume, record, false).await?;
        }
        Ok(Next::OnChange)
    }
}

fn keys_of_unrecorded_volumes(
    volumes: impl IntoIterator<Item = Arc<PersistentVolume>>,
) -> Vec<Key> {
    let lacking = volumes.into_iter().filter(|volume| lacks_created_annotation(volume));
    lacking.map(|volume| Key::of(&volume.metadata)).collect()
}

/// Leaves out a volume that the binder or a transfer is about to write.
fn lacks_created_annotation(volume: &PersistentVolume) -> bool {
    let is_settled = volume_phase(volume) != Some("Pending") && blocked(volume).is_none();
    home(volume).is_some() && !was_created(volume) && is_settled
}

fn has_ready_agent(node: &Node) -> bool {
    is_ready(node) && !is_hollow(node)
}
