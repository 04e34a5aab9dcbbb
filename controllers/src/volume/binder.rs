//! PersistentVolume controller, which binds claims to volumes, and reclaims the volumes whose claim
//! was deleted.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::Resource;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use skiff_api::node::is_ready;
use skiff_api::quantity::Quantity;
use skiff_api::untyped::Place as _;
use skiff_api::volume::{
    BIND_COMPLETED, BOUND_BY_CONTROLLER, PROVISIONER, class_of_claim, default_class, is_built_in,
};
use skiff_client::Api;
use tokio::sync::Semaphore;
use tracing::info;

use super::bound::{self, ReclaimAction};
use super::claim;
use super::local::{self, LocalProvisioner};
use super::prepare::plan::{is_unfinished, source_claim};
use super::shared::nas;
use super::{bound_claim_uid, claim_phase, volume_name, volume_phase};
use crate::framework::cache::Cache;
use crate::framework::context::Context;
use crate::framework::error::{ApiErrorContext, Error, ignore_not_found};
use crate::framework::events::{PlannedEvent, Severity};
use crate::framework::indexes::{claim_key, index_key_for_claim_ref};
use crate::framework::meta::{self, Key};
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};

/// This controller's name as the source of Events.
const COMPONENT: &str = "persistentvolume-controller";
/// The beta name of the annotation [`PROVISIONER`]. Older provisioners look for this name.
const BETA_PROVISIONER: &str = "volume.beta.kubernetes.io/storage-provisioner";
/// A CSI resizer uses this annotation to record the old size of a file system that a node still has
/// to expand.
const PRE_RESIZE_CAPACITY: &str = "volume.alpha.kubernetes.io/pre-resize-capacity";
/// The maximum number of slow storage operations that may run at the same time. Slow operations are
/// the deletion of a volume's directory, and requests to an external file server (NAS). Without
/// this limit, they could occupy all of the controller's tasks, and new claims would have to wait.
const MAX_SLOW_OPERATIONS: usize = 12;

/// An item in the work queue of the PersistentVolume controller: a claim or a volume that must be
/// reconciled.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum BinderTask {
    Claim(Key),
    Volume(Key),
}

fn volume_tasks(volumes: &[Arc<PersistentVolume>]) -> Vec<BinderTask> {
    volumes.iter().map(|volume| BinderTask::Volume(Key::of(&volume.metadata))).collect()
}

fn tasks_for_matching_claims(
    claims: &Cache<PersistentVolumeClaim>,
    matches: impl Fn(&PersistentVolumeClaim) -> bool,
) -> Vec<BinderTask> {
    let mut claims = claims.all();
    claims.retain(|claim| matches(claim));
    claims.iter().map(|claim| BinderTask::Claim(Key::of(&claim.metadata))).collect()
}

/// The PersistentVolume controller.
pub(crate) struct VolumeBinder {
    context: Context,
    local: LocalProvisioner,
    slow_operations: Semaphore,
    /// True if this controller binds and releases volumes. If false, an external controller does
    /// that, and this controller acts only as the provisioner of Skiff's StorageClasses.
    binds: bool,
}

impl VolumeBinder {
    /// Creates the controller and its work queue, and subscribes the queue to the caches.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<BinderTask>) {
        let binds = !context.config.without.controller(Self::NAME);
        let queue = Queue::new();
        let caches = &context.caches;
        let volumes = caches.volumes.clone();
        let claims = caches.claims.clone();
        queue.watches(&caches.claims, move |old, new| {
            let Some(claim) = new.or(old) else { return Vec::new() };
            let key = Key::of(&claim.metadata);
            let mut tasks =
                volume_tasks(&volumes.find_by_index_key(&index_key_for_claim_ref(&key)));
            // Other claims may use this claim as the source of a clone. They wait until it is
            // bound, so reconcile them when its phase changes.
            if old.is_some_and(|old| claim_phase(old) != claim_phase(claim)) {
                tasks.extend(tasks_for_matching_claims(&claims, |other| {
                    source_claim(other).as_ref() == Some(&key)
                }));
            }
            tasks.push(BinderTask::Claim(key));
            tasks
        });
        let claims = caches.claims.clone();
        queue.watches(&caches.volumes, move |old, new| {
            let mut tasks = Vec::new();
            for volume in old.into_iter().chain(new) {
                tasks.push(BinderTask::Volume(Key::of(&volume.metadata)));
                tasks.extend(claim_key(volume).map(BinderTask::Claim));
            }
            // If the volume is free, an unbound claim may be waiting for it. If the volume was
            // deleted, a bound claim may have lost it.
            if new.is_none_or(|volume| bound_claim_uid(volume).is_none()) {
                tasks.extend(tasks_for_matching_claims(&claims, |claim| {
                    claim_phase(claim) != Some("Bound")
                        || old.is_some_and(|old| volume_name(claim) == old.metadata.name.as_deref())
                }));
            }
            tasks
        });
        let claims = caches.claims.clone();
        queue.watches(&caches.storage_classes, move |old, new| {
            let name = new.or(old).map(|class| meta::name(&class.metadata));
            tasks_for_matching_claims(&claims, |claim| {
                // Reconcile the unbound claims that use the changed StorageClass. Also reconcile
                // those that specify no StorageClass, because the changed one may be their default.
                claim_phase(claim) != Some("Bound")
                    && class_of_claim(claim).is_none_or(|class| Some(class) == name)
            })
        });
        let volumes = caches.volumes.clone();
        queue.watches(&caches.nodes, move |old, new| {
            // A volume is released when its claim is gone, and its directory may then have to be
            // deleted. That is possible only while the directory's node is ready. So reconcile the
            // released volumes when a node becomes ready. Do the same when a Node is deleted,
            // because its directories then count as deleted.
            let is_ready_again_or_deleted =
                new.is_none_or(|node| is_ready(node) && !old.is_some_and(|old| is_ready(old)));
            let mut released = if is_ready_again_or_deleted { volumes.all() } else { Vec::new() };
            released.retain(|volume| bound::is_volume_released(volume));
            volume_tasks(&released)
        });
        let local = LocalProvisioner::new(context);
        let slow_operations = Semaphore::new(MAX_SLOW_OPERATIONS);
        (Arc::new(Self { context: context.clone(), local, slow_operations, binds }), queue)
    }

    fn record_event<K: Resource<DynamicType = ()>>(&self, object: &K, notice: PlannedEvent) {
        self.context.record_event(
            COMPONENT,
            object,
            notice.severity,
            notice.reason,
            notice.message,
        );
    }

    async fn reconcile_claim(&self, claim: &PersistentVolumeClaim) -> Result<NextReconcile, Error> {
        // A terminating claim gets no new volume. If it is already bound, it keeps its volume,
        // because pods may still use it.
        let is_bound = meta::annotation(&claim.metadata, BIND_COMPLETED).is_some();
        if meta::is_deleting(&claim.metadata) && !is_bound {
            return Ok(NextReconcile::OnChange);
        }
        let caches = &self.context.caches;
        let class = class_of_claim(claim).filter(|name| !name.is_empty());
        let class = class.and_then(|name| caches.storage_classes.get(&Key::new("", name)));
        let volumes = caches.volumes.all();
        let volumes: Vec<&PersistentVolume> = volumes.iter().map(AsRef::as_ref).collect();
        let classes = caches.storage_classes.all();
        let default = default_class(classes.iter().map(|class| &class.metadata));
        let plan = claim::plan_claim(claim, &volumes, class.as_deref(), default);
        let requests_built_in_provisioner =
            meta::annotation(&claim.metadata, PROVISIONER).is_some_and(is_built_in);
        let must_provision =
            requests_built_in_provisioner && matches!(plan, claim::ClaimPlan::Provision);
        if !(self.binds || must_provision) {
            return Ok(NextReconcile::OnChange);
        }
        match plan {
            claim::ClaimPlan::Bind(name) => {
                let volume = caches.volumes.get(&Key::new("", &name));
                if let Some(volume) = volume.filter(|volume| !is_unfinished(volume)) {
                    self.bind_claim_to_volume(claim, &volume).await?;
                }
            }
            claim::ClaimPlan::SetDefaultClass(name) => {
                // Write the default StorageClass into the claim. This change makes the controller
                // reconcile the claim again.
                let patch = json!({"spec": {"storageClassName": name}});
                self.context.patch(claim, patch).await?;
            }
            claim::ClaimPlan::Provision => {
                self.ensure_claim_pending(claim).await?;
                if let Some(class) = class {
                    self.provision_volume(claim, &class).await?;
                }
            }
            claim::ClaimPlan::Wait(notice) => {
                self.record_event(claim, notice);
                self.ensure_claim_pending(claim).await?;
            }
            claim::ClaimPlan::WaitQuietly => self.ensure_claim_pending(claim).await?,
            claim::ClaimPlan::Lost(notice) => {
                if claim_phase(claim) != Some("Lost") {
                    let status = json!({"phase": "Lost", "accessModes": null, "capacity": null});
                    self.patch_claim_status(claim, status).await?;
                    self.record_event(claim, notice);
                }
            }
        }
        Ok(NextReconcile::OnChange)
    }

    async fn provision_volume(
        &self,
        claim: &PersistentVolumeClaim,
        class: &StorageClass,
    ) -> Result<(), Error> {
        let provisioner = class.provisioner.as_str();
        if meta::annotation(&claim.metadata, PROVISIONER) != Some(provisioner) {
            let annotations = json!({PROVISIONER: provisioner, BETA_PROVISIONER: provisioner});
            let patch = json!({"metadata": {"annotations": annotations}});
            self.context.patch(claim, patch).await?;
            // Stop here. The patch above has changed the claim, so the controller will reconcile
            // the claim again and then continue.
            return Ok(());
        }
        if is_built_in(provisioner) {
            let busy = |_| {
                Error::Unfinished(
                    "the claim must wait because too many other volume directories are being \
                     created or deleted"
                        .into(),
                )
            };
            let is_slow = matches!(nas::server_and_path_of_class(class), Ok(Some(_)));
            let _permit =
                is_slow.then(|| self.slow_operations.try_acquire()).transpose().map_err(busy)?;
            return self.local.provision(claim, class, self.binds).await;
        }
        let message = format!(
            "Waiting for a volume to be created either by the external provisioner '{provisioner}' or \
             manually by the system administrator. If volume creation is delayed, please verify \
             that the provisioner is running and correctly registered."
        );
        self.record_event(
            claim,
            PlannedEvent::new(Severity::Normal, "ExternalProvisioning", message),
        );
        Ok(())
    }

    /// Binds `claim` to `volume` with up to four writes: the volume's `claimRef` and phase, and
    /// then the claim's `volumeName` and phase. Writes that were already done are skipped.
    async fn bind_claim_to_volume(
        &self,
        claim: &PersistentVolumeClaim,
        volume: &PersistentVolume,
    ) -> Result<(), Error> {
        let mut volume = volume.clone();
        if bound_claim_uid(&volume) != claim.metadata.uid.as_deref() {
            let mut patch = json!({"spec": {"claimRef": meta::reference_to_object(claim)}});
            if volume.spec.as_ref().is_some_and(|spec| spec.claim_ref.is_none()) {
                patch.put(&["metadata", "annotations"], json!({BOUND_BY_CONTROLLER: "yes"}));
            }
            volume = self.context.patch(&volume, patch).await?;
        }
        if volume_phase(&volume) != Some("Bound") {
            volume = self.set_volume_phase(&volume, "Bound", "").await?;
        }
        let name = meta::name(&volume.metadata);
        let mut claim = claim.clone();
        let completed = meta::annotation(&claim.metadata, BIND_COMPLETED).is_some();
        if volume_name(&claim) != Some(name) || !completed {
            let mut annotations = json!({BIND_COMPLETED: "yes"});
            if volume_name(&claim) != Some(name) {
                annotations.put(&[BOUND_BY_CONTROLLER], json!("yes"));
            }
            let patch =
                json!({"metadata": {"annotations": annotations}, "spec": {"volumeName": name}});
            claim = self.context.patch(&claim, patch).await?;
        }
        let spec = volume.spec.as_ref();
        let modes = spec.and_then(|spec| spec.access_modes.as_ref());
        if claim_phase(&claim) != Some("Bound") {
            let mut status = json!({
                "phase": "Bound",
                "accessModes": modes,
                "capacity": spec.and_then(|spec| spec.capacity.clone()),
                "currentVolumeAttributesClassName":
                    spec.and_then(|spec| spec.volume_attributes_class_name.as_ref()),
            });
            if let Some(size) = meta::annotation(&volume.metadata, PRE_RESIZE_CAPACITY)
                && size.parse::<Quantity>().is_ok()
            {
                status.put(&["capacity", "storage"], size);
            }
            self.patch_claim_status(&claim, status).await?;
            info!(
                claim = %Key::of(&claim.metadata),
                volume = name,
                "bound the claim to the volume"
            );
        } else if claim.status.as_ref().and_then(|status| status.access_modes.as_ref()) != modes {
            self.patch_claim_status(&claim, json!({"accessModes": modes})).await?;
        }
        Ok(())
    }

    async fn reconcile_volume(&self, volume: &PersistentVolume) -> Result<NextReconcile, Error> {
        let claim = claim_key(volume).and_then(|key| self.context.caches.claims.get(&key));
        if let Some(finalizers) = local::plan_finalizers(volume) {
            // Update the volume's finalizers and stop. This change makes the controller reconcile
            // the volume again.
            let patch = json!({"metadata": {"finalizers": finalizers}});
            self.context.patch(volume, patch).await?;
            return Ok(NextReconcile::OnChange);
        }
        let plan = bound::plan_volume(volume, claim.as_deref());
        let deletes_directory =
            matches!(plan, bound::VolumePlan::Release(ReclaimAction::DeleteDirectory));
        let must_delete_directory = deletes_directory && bound::is_volume_released(volume);
        if !(self.binds || must_delete_directory) {
            return Ok(NextReconcile::OnChange);
        }
        match plan {
            bound::VolumePlan::Available => {
                if volume_phase(volume) != Some("Available") {
                    self.set_volume_phase(volume, "Available", "").await?;
                }
            }
            bound::VolumePlan::Bound => {
                if volume_phase(volume) != Some("Bound") {
                    self.set_volume_phase(volume, "Bound", "").await?;
                }
            }
            // Do nothing here. The volume's claim is in the work queue too, and `reconcile_claim`
            // will complete the binding.
            bound::VolumePlan::LeaveToClaim => {}
            bound::VolumePlan::Unbind => {
                let mut patch = json!({"spec": {"claimRef": null}});
                if bound::is_bound_by_controller(volume) {
                    patch.put(&["metadata", "annotations"], json!({BOUND_BY_CONTROLLER: null}));
                } else {
                    patch.put(&["spec", "claimRef"], json!({"uid": null, "resourceVersion": null}));
                }
                let volume = self.context.patch(volume, patch).await?;
                self.set_volume_phase(&volume, "Available", "").await?;
            }
            bound::VolumePlan::Release(_) => return self.release_volume(volume).await,
        }
        Ok(NextReconcile::OnChange)
    }

    /// Releases a volume whose claim is gone, and applies its reclaim policy.
    ///
    /// This may delete the volume's directory, which cannot be undone. The caches may not yet show
    /// a new binding or a change of the policy. So the volume and its claim are first read from the
    /// API server and checked again.
    async fn release_volume(&self, cached: &PersistentVolume) -> Result<NextReconcile, Error> {
        let key = Key::of(&cached.metadata);
        let live = self.fetch_from_server::<PersistentVolume>(&key).await?;
        let Some(mut volume) = live else { return Ok(NextReconcile::OnChange) };
        let claim = match claim_key(&volume) {
            Some(claim) => self.fetch_from_server::<PersistentVolumeClaim>(&claim).await?,
            None => None,
        };
        let bound::VolumePlan::Release(reclaim) = bound::plan_volume(&volume, claim.as_ref())
        else {
            return Err(Error::Unfinished(format!(
                "cannot release volume {key} yet because the caches are stale"
            )));
        };
        let is_fresh = self.local.newly_provisioned.lock().contains(&key.name);
        if reclaim == ReclaimAction::DeleteDirectory
            && !is_fresh
            && bound::may_come_from_saved_manifests(&volume, claim.as_ref())
        {
            return self
                .keep_files_of_unknown_claim(&volume, claim.as_ref())
                .await
                .map(|()| NextReconcile::OnChange);
        }
        if !bound::is_volume_released(&volume) {
            volume = self.set_volume_phase(&volume, "Released", "").await?;
        }
        match reclaim {
            ReclaimAction::LeaveToProvisioner | ReclaimAction::Retain => {}
            // The node that stores the volume's directory is not ready, so the directory cannot be
            // deleted now. The volume is reconciled again when that node becomes ready.
            ReclaimAction::DeleteDirectory if !self.local.can_delete_directory(&volume) => {}
            ReclaimAction::DeleteDirectory => {
                let busy = |_| {
                    Error::Unfinished(format!(
                        "volume {key} must wait because too many other volume directories are being \
                         created or deleted"
                    ))
                };
                let _permit = self.slow_operations.try_acquire().map_err(busy)?;
                if let Err(error) = self.local.delete_volume(&volume).await {
                    let message = crate::framework::error::chain(&error);
                    self.mark_volume_failed(&volume, "VolumeFailedDelete", &message).await?;
                    return Err(error);
                }
            }
            ReclaimAction::Unsupported(why) => {
                let policy = volume.spec.as_ref();
                let policy =
                    policy.and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
                let reason = match policy {
                    Some("Recycle") => "VolumeFailedRecycle",
                    _ => "VolumeFailedDelete",
                };
                self.mark_volume_failed(&volume, reason, why).await?;
            }
        }
        Ok(NextReconcile::OnChange)
    }

    /// Handles a volume whose `claimRef` has a uid that is unknown in this cluster. For example,
    /// the volume may have been created from saved manifests. The volume's files are kept, even if
    /// the PersistentVolume is deleted.
    ///
    /// If the volume is not terminating, a warning Event is recorded on the volume and on
    /// `same_name_claim`. That claim has the name in `claimRef`.
    async fn keep_files_of_unknown_claim(
        &self,
        volume: &PersistentVolume,
        same_name_claim: Option<&PersistentVolumeClaim>,
    ) -> Result<(), Error> {
        if meta::is_deleting(&volume.metadata) {
            return self.local.remove_finalizer(volume).await;
        }
        let name = meta::name(&volume.metadata);
        let patch = json!({"spec": {"claimRef": {"uid": null}}});
        let message = format!(
            "volume {name} keeps its files, because its claimRef has a uid that is unknown in \
             this cluster; bind it to the claim of that name with \
             `skiffctl patch pv {name} -p '{patch}'`"
        );
        let notice = PlannedEvent::new(Severity::Warning, "ClaimUnknown", message);
        if let Some(claim) = same_name_claim {
            self.record_event(claim, notice.clone());
        }
        self.record_event(volume, notice);
        Ok(())
    }

    async fn fetch_from_server<K: Resource<DynamicType = ()> + DeserializeOwned>(
        &self,
        key: &Key,
    ) -> Result<Option<K>, Error> {
        let api: Api<K> = Api::within(self.context.client.clone(), &key.namespace);
        ignore_not_found(api.get(&key.name).await)
            .with_action_context(|| format!("get {} {key}", K::kind(&())))
    }

    async fn mark_volume_failed(
        &self,
        volume: &PersistentVolume,
        reason: &'static str,
        message: &str,
    ) -> Result<(), Error> {
        if volume_phase(volume) != Some("Failed") {
            self.set_volume_phase(volume, "Failed", message).await?;
        }
        self.record_event(volume, PlannedEvent::new(Severity::Warning, reason, message.to_owned()));
        Ok(())
    }

    async fn ensure_claim_pending(&self, claim: &PersistentVolumeClaim) -> Result<(), Error> {
        if claim_phase(claim) != Some("Pending") {
            self.patch_claim_status(claim, json!({"phase": "Pending"})).await?;
        }
        Ok(())
    }

    async fn patch_claim_status(
        &self,
        claim: &PersistentVolumeClaim,
        status: Value,
    ) -> Result<PersistentVolumeClaim, Error> {
        self.context.patch_status(claim, json!({"status": status})).await
    }

    async fn set_volume_phase(
        &self,
        volume: &PersistentVolume,
        phase: &str,
        message: &str,
    ) -> Result<PersistentVolume, Error> {
        let message = (!message.is_empty()).then_some(message);
        let patch = json!({"status": {
            "phase": phase,
            "message": message,
            "lastPhaseTransitionTime": meta::time(meta::now()),
        }});
        self.context.patch_status(volume, patch).await
    }
}

impl Controller for VolumeBinder {
    type Key = BinderTask;
    const NAME: &'static str = "volume-binder";

    async fn pass(&self, task: &BinderTask) -> Result<NextReconcile, Error> {
        let caches = &self.context.caches;
        match task {
            BinderTask::Claim(key) => match caches.claims.get(key) {
                Some(claim) => self.reconcile_claim(&claim).await,
                None => Ok(NextReconcile::OnChange),
            },
            BinderTask::Volume(key) => {
                let volume = caches.volumes.get(key);
                if volume.as_deref().and_then(volume_phase) != Some("Pending") {
                    self.local.newly_provisioned.lock().remove(&key.name);
                }
                let Some(volume) = volume else { return Ok(NextReconcile::OnChange) };
                self.reconcile_volume(&volume).await
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    #[tokio::test]
    async fn a_volume_is_not_reclaimed_without_asking_the_server() {
        let (client, requests) = testing::fake_server([404]);
        let (binder, _queue) = VolumeBinder::new(&testing::context(client));
        let volume = testing::typed(json!({
            "metadata": {"name": "v"},
            "spec": {"claimRef": {"name": "data", "namespace": "a", "uid": "u1"}},
        }));
        binder.reconcile_volume(&volume).await.unwrap();
        let expected = [("GET /api/v1/persistentvolumes/v".to_owned(), Value::Null)];
        assert_eq!(*requests.lock(), expected);
    }

    #[tokio::test]
    async fn a_terminating_claim_keeps_its_volume_but_gets_no_new_one() {
        for (annotations, binds) in [(json!({BIND_COMPLETED: "yes"}), true), (json!({}), false)] {
            let (client, requests) = testing::fake_server([409]);
            let context = testing::context(client);
            let (binder, _queue) = VolumeBinder::new(&context);
            let free: PersistentVolume = testing::typed(json!({"metadata": {"name": "v"}}));
            context.caches.volumes.apply(free);
            let claim = testing::typed(json!({
                "metadata": {"name": "data", "uid": "u1", "annotations": annotations,
                             "deletionTimestamp": meta::time(testing::at(1))},
                "spec": {"volumeName": "v"},
            }));
            assert_eq!(binder.reconcile_claim(&claim).await.is_err(), binds);
            let requests = requests.lock();
            assert_eq!(
                requests.iter().any(|request| request.1["spec"]["claimRef"]["uid"] == "u1"),
                binds
            );
        }
    }
}
