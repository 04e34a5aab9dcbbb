//! The volume preparer, which works on the volumes that Skiff provisions. It tells a volume's node
//! to do one of three things: reserve disk space for the volume, fill it with a copy of another
//! volume, or expand it.
//!
//! The controller writes the annotations and the capacity of volumes, and the capacity and the
//! conditions of claims.
//!
//! The provisioner records the pending work in annotations of the new volume, and the binder waits
//! until these annotations are gone. A claim therefore never gets an incomplete clone. Everything
//! that a node has created also has a PersistentVolume, so it can be reclaimed. Each request to a
//! node is safe to repeat.

mod failed_clones;
pub(super) mod plan;

use std::sync::Arc;
use std::time::Duration;

use crate::snapshot::{Group, Snapshot};
use http::Request;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Amount;
use serde_json::json;
use skiff_api::node::{is_hollow, is_ready};
use skiff_api::quantity::Quantity;
use skiff_api::volume::{
    LOCAL_PROVISIONER, PROVISIONED_BY, SIZE_ENFORCED, is_built_in, is_home, size_limit,
};
use skiff_api::volume_transfer::{Report, TRANSFER, Transfer, blocked, url};

use super::local::LocalProvisioner;
use super::{bound, bound_claim_uid};
use crate::framework::context::Context;
use crate::framework::error::{ApiErrorContext, Error, chain, ignore_missing_object};
use crate::framework::events::Severity::{self, Normal, Warning};
use crate::framework::indexes::{claim_key, index_key_for_claim_ref};
use crate::framework::meta::{self, Key};
use crate::framework::pods;
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};
use failed_clones::FailedClones;

/// The condition of a claim whose file system can be expanded only when no pod uses it.
const RESIZE_PENDING: &str = "FileSystemResizePending";
/// A volume's file system cannot be expanded while it is in use. When a pod stops using it, the
/// expansion is retried at once. But another process may also use the volume, so the expansion is
/// also retried after this delay.
const RESIZE_RETRY: Duration = Duration::from_secs(300);

/// The controller that prepares and expands Skiff's volumes. Each queue key identifies a claim.
pub(crate) struct VolumePreparationController {
    context: Context,
    failed_clones: FailedClones,
}

impl VolumePreparationController {
    /// Creates the controller and its work queue, and subscribes the queue to the caches.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<Key>) {
        let queue = Queue::new();
        let caches = &context.caches;
        queue.watches(&caches.claims, |_, new| new.map(|claim| Key::of(&claim.metadata)));
        queue.watches(&caches.volumes, |_, new| new.and_then(|volume| claim_key(volume)));
        queue.watches(&caches.pods, |old, new| {
            let [before, after] = [old, new].map(|pod| pod?.status.as_ref()?.phase.as_deref());
            old.filter(|_| before != after)
                .map_or_else(Vec::new, |pod| pods::claim_keys(pod).collect())
        });
        let failed_clones = FailedClones::default();
        (Arc::new(Self { context: context.clone(), failed_clones }), queue)
    }

    /// Reserves the space of a new volume, or copies its initial content. If the volume's node or
    /// its clone source is gone, deletes the volume instead. The provisioner then starts again, or
    /// reports why it cannot.
    async fn finish_new_volume(
        &self,
        claim: &PersistentVolumeClaim,
        cached: &PersistentVolume,
    ) -> Result<(), Error> {
        let name = meta::name(&cached.metadata);
        // Read the volume from the API server. The cache may still say that the volume needs its
        // space reserved or its content cloned. But that work may be done, and a pod may already
        // write to the volume.
        let Some(volume) = self.fetch_volume(name).await?.filter(plan::is_unfinished) else {
            return Ok(());
        };
        let has_node = self.context.caches.nodes.all().iter().any(|node| is_home(&volume, node));
        let is_possible = match plan::source_volume(&volume) {
            _ if !has_node || meta::is_deleting(&volume.metadata) => false,
            Some(source) => self.copy_from_source(claim, &source, &volume).await?,
            None => self.reserve_space(&volume).await.map(|()| true)?,
        };
        if !is_possible {
            return LocalProvisioner::new(&self.context).delete_volume(&volume).await;
        }
        // The annotation `TRANSFER` says that the volume is waiting for its content. If it
        // requested a clone, that work is now done, so remove it. But keep it if a restore from a
        // backup has set it, because the restore may still have to fill the volume.
        let transfer = meta::annotation(&volume.metadata, TRANSFER);
        let restore_transfer = transfer.filter(|_| plan::source_volume(&volume).is_none());
        let annotations =
            json!({TRANSFER: restore_transfer, SIZE_ENFORCED: size_limit(&volume).map(|_| "true")});
        // Another controller may have changed the PersistentVolume while its files were being
        // copied. A patch based on the old version would fail, and all files would be copied again.
        // So read the volume again, and continue if its annotations are unchanged.
        let has_same_annotations =
            |latest: &PersistentVolume| latest.metadata.annotations == volume.metadata.annotations;
        let Some(latest) = self.fetch_volume(name).await?.filter(has_same_annotations) else {
            return Ok(());
        };
        self.context.patch(&latest, json!({"metadata": {"annotations": annotations}})).await?;
        let message = format!("Successfully provisioned volume {name}");
        self.record_event(claim, Normal, "ProvisioningSucceeded", message);
        Ok(())
    }

    /// Copies the content of the volume `source` into `volume`. Returns false if the source is gone
    /// or released.
    async fn copy_from_source(
        &self,
        claim: &PersistentVolumeClaim,
        source: &str,
        volume: &PersistentVolume,
    ) -> Result<bool, Error> {
        let before =
            self.fetch_volume(source).await?.filter(|source| !bound::is_volume_released(source));
        let Some(before) = before else { return Ok(false) };
        if let Some(why) = blocked(&before) {
            return Err(Error::Unfinished(why));
        }
        // Check the clone's node first, so that the source's pods are not paused for nothing.
        self.ready_node_of(volume)?;
        let nodes = self.context.caches.nodes.all();
        let nodes = Vec::from_iter(nodes.iter().map(|node| Node::clone(node)));
        let group = Group::find(&self.context.client, &before, &[], &nodes).await;
        match group.map_err(|error| copy_error(&before, &format!("{error:#}")))? {
            Some(group) => self.copy_from_snapshot(claim, &before, group, volume).await?,
            None => self.copy_files(claim, &before, volume, "").await?,
        }
        Ok(true)
    }

    /// Copies a source that pods write to. Each attempt may pause these pods.
    async fn copy_from_snapshot(
        &self,
        claim: &PersistentVolumeClaim,
        source: &PersistentVolume,
        mut group: Group,
        volume: &PersistentVolume,
    ) -> Result<(), Error> {
        let name = meta::name(&volume.metadata);
        let pause_limit = group.pause_limit;
        self.failed_clones.check_retry_allowed(name, pause_limit)?;
        let postpone = |error: Error| self.failed_clones.record(name, pause_limit, &error);

        let snapshot = Snapshot::take(&self.context.client, &mut group, &|_| None).await;
        let snapshot = snapshot.map_err(|error| copy_error(source, &format!("{error:#}")));
        let Some(snapshot) = snapshot.map_err(postpone)? else {
            let why = "its node cannot pause pods; upgrade Skiff there, or stop the volume's pods";
            return Err(copy_error(source, why));
        };
        let query = format!("&snapshot={}", snapshot.id);
        self.copy_files(claim, source, volume, &query).await.map_err(postpone)
    }

    /// Tells the node of `volume` to fetch the files of `source`. `query` may name a snapshot.
    async fn copy_files(
        &self,
        claim: &PersistentVolumeClaim,
        source: &PersistentVolume,
        volume: &PersistentVolume,
        query: &str,
    ) -> Result<(), Error> {
        let name = meta::name(&source.metadata);
        self.record_event(claim, Normal, "Provisioning", format!("Copying volume {name}"));
        let fetch = self.send_request_to_node_of_volume(volume, "/fetch", query);
        if let Some(response) = fetch.await? {
            Report::outcome(&response).map_err(|why| copy_error(source, &why.to_string()))?;
        }
        // Check that the source's files did not change while they were being copied. Deleting,
        // moving or importing a volume always changes its PersistentVolume before it touches any
        // file. So if the source's PersistentVolume is unchanged, none of these operations has
        // interfered.
        if self.fetch_volume(name).await?.as_ref() != Some(source) {
            return Err(Error::Unfinished(format!("volume {name} changed during the copy")));
        }
        Ok(())
    }

    /// Expands the volume's file system if it has one. Then updates the capacity of the
    /// PersistentVolume, and finally the capacity of the claim.
    async fn expand_volume(
        &self,
        claim: &PersistentVolumeClaim,
        volume: &PersistentVolume,
        size: Quantity,
    ) -> Result<NextReconcile, Error> {
        if let Some(why) = blocked(volume) {
            return Err(Error::Unfinished(why));
        }
        let capacity = Some([("storage".to_owned(), Amount(size.to_string()))].into());
        let mut grown = volume.clone();
        grown.spec.get_or_insert_default().capacity.clone_from(&capacity);
        let pending = match self.reserve_space(&grown).await {
            Err(Error::Api { source: kube::Error::Api(status), .. }) if status.code == 409 => {
                Some(status.message.clone())
            }
            reserved => reserved.map(|()| None)?,
        };
        if grown != *volume {
            self.context.patch(volume, json!({"spec": {"capacity": capacity}})).await?;
        }
        let conditions = claim.status.iter().flat_map(|status| status.conditions.iter().flatten());
        let (resize_conditions, others): (Vec<_>, Vec<_>) =
            conditions.partition(|condition| condition.type_ == RESIZE_PENDING);
        let Some(why) = pending else {
            let others = (!others.is_empty()).then_some(others);
            let status = json!({"status": {"capacity": capacity, "conditions": others}});
            self.context.patch_status(claim, status).await?;
            self.record_event(
                claim,
                Normal,
                "VolumeResizeSuccessful",
                format!("Expanded to {size}"),
            );
            return Ok(NextReconcile::OnChange);
        };
        if resize_conditions.is_empty() {
            let message = format!(
                "Stop all of the claim's pods once, so that the expansion can finish: {why}"
            );
            let resize_condition = json!({
                "type": RESIZE_PENDING, "status": "True", "message": message,
                "lastTransitionTime": meta::time(meta::now()),
            });
            let all_conditions: Vec<_> =
                others.iter().map(|condition| json!(condition)).chain([resize_condition]).collect();
            self.context
                .patch_status(claim, json!({"status": {"conditions": all_conditions}}))
                .await?;
            self.record_event(claim, Normal, "FileSystemResizeRequired", message);
        }
        Ok(NextReconcile::After(RESIZE_RETRY))
    }

    /// Tells the volume's node to create or expand the volume's file system. Does nothing if the
    /// volume has no size limit.
    async fn reserve_space(&self, volume: &PersistentVolume) -> Result<(), Error> {
        let Some(bytes) = size_limit(volume) else { return Ok(()) };
        self.send_request_to_node_of_volume(volume, &format!("/size/{bytes}"), "").await.map(drop)
    }

    /// Returns the node that stores the volume. Fails unless that node is ready.
    fn ready_node_of(&self, volume: &PersistentVolume) -> Result<Arc<Node>, Error> {
        let mut nodes = self.context.caches.nodes.all().into_iter();
        nodes.find(|node| is_home(volume, node) && is_ready(node)).ok_or_else(|| {
            let name = meta::name(&volume.metadata);
            Error::Unfinished(format!("the node of volume {name} is not ready; start that node"))
        })
    }

    /// Sends the request `action` to the node that stores the volume, and returns the response.
    /// `more_query` is appended to the query of a transfer. Returns `None` for a hollow (simulated)
    /// node, which has no files.
    async fn send_request_to_node_of_volume(
        &self,
        volume: &PersistentVolume,
        action: &str,
        more_query: &str,
    ) -> Result<Option<String>, Error> {
        let name = meta::name(&volume.metadata);
        let node = self.ready_node_of(volume)?;
        if is_hollow(&node) {
            return Ok(None);
        }
        let node = meta::name(&node.metadata);
        let url = url(node, name, action, Transfer::of(volume).as_ref());
        let request = Request::put(url + more_query);
        let request =
            request.body(Vec::new()).map_err(|error| Error::Invalid(error.to_string()))?;
        let response = self.context.client.request_text(request).await;
        response.map(Some).with_action_context(|| format!("prepare volume {name} on node {node}"))
    }

    async fn fetch_volume(&self, name: &str) -> Result<Option<PersistentVolume>, Error> {
        let api = self.context.api::<PersistentVolume>();
        ignore_missing_object(name, api.get(name).await)
            .with_action_context(|| format!("get volume {name}"))
    }

    fn record_event(
        &self,
        claim: &PersistentVolumeClaim,
        severity: Severity,
        reason: &'static str,
        message: String,
    ) {
        self.context.record_event(LOCAL_PROVISIONER, claim, severity, reason, message);
    }
}

impl Controller for VolumePreparationController {
    type Key = Key;
    const NAME: &'static str = "volume-preparer";

    async fn pass(&self, key: &Key) -> Result<NextReconcile, Error> {
        let caches = &self.context.caches;
        let Some(claim) = caches.claims.get(key) else { return Ok(NextReconcile::OnChange) };
        let volume =
            caches.volumes.find_by_index_key(&index_key_for_claim_ref(key)).into_iter().find(
                |volume| {
                    let provisioner = meta::annotation(&volume.metadata, PROVISIONED_BY);
                    provisioner.is_some_and(is_built_in)
                        && bound_claim_uid(volume) == claim.metadata.uid.as_deref()
                },
            );
        let Some(volume) = volume else { return Ok(NextReconcile::OnChange) };
        let (reason, done) = if plan::is_unfinished(&volume) {
            (
                "ProvisioningFailed",
                self.finish_new_volume(&claim, &volume).await.map(|()| NextReconcile::OnChange),
            )
        } else if let Some(size) = plan::plan_volume_expansion(&claim, &volume) {
            ("VolumeResizeFailed", self.expand_volume(&claim, &volume, size).await)
        } else {
            return Ok(NextReconcile::OnChange);
        };
        done.inspect_err(|error| {
            // A conflict only means that a cache is stale, so it is not reported to the user.
            if !(matches!(error, Error::Api { .. }) && error.is_routine_failure()) {
                self.record_event(&claim, Warning, reason, chain(error));
            }
        })
    }
}

fn copy_error(source: &PersistentVolume, why: &str) -> Error {
    Error::Unfinished(format!("cannot copy volume {}: {why}", meta::name(&source.metadata)))
}

#[cfg(test)]
mod tests;
