//! Expands a published CSI volume on the node, after the driver's resizer has enlarged the
//! underlying disk.
//!
//! While a pod uses the volume, this module watches the claim and the PersistentVolume, and it
//! writes the claim's status. If the expansion fails, the pod keeps running with the old size. The
//! expansion is retried unless the claim's status says `NodeResizeInfeasible`. A read-only mount is
//! not expanded.

use std::time::Duration;

use anyhow::Result;
use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimCondition,
    PersistentVolumeClaimStatus,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt as _;
use kube::api::PostParams;
use skiff_client::{Api, Change, Key};
use tokio_util::sync::CancellationToken;
use tonic::Code;

use super::client::{CallError, EXPAND};
use super::describe::{VolumeDescription, read_secret_data};
use super::files::CsiVolume;
use super::operations::KnownVolumeState;
use super::proto::{CapacityRange, ExpandVolumeRequest};
use super::{Csi, VolumeLock, watch_single_object, with_api_timeout};
use crate::events::{About, Severity};

const STORAGE: &str = "storage";
const IN_PROGRESS: &str = "NodeResizeInProgress";
const ERROR_CONDITION: &str = "NodeResizeError";
/// The conditions that are removed from a claim when its expansion has succeeded.
const RESIZE_CONDITIONS: [&str; 4] =
    ["Resizing", "FileSystemResizePending", "ControllerResizeError", ERROR_CONDITION];
/// The resizer sets this annotation if the driver's controller does the whole expansion. Nodes then
/// need not do anything.
const NOT_REQUIRED_ANNOTATION: &str = "volume.kubernetes.io/node-expansion-not-required";
const RETRY_MIN: Duration = Duration::from_millis(500);
const RETRY_MAX: Duration = Duration::from_secs(120);

/// Expands one volume of one pod.
pub(super) struct VolumeExpander {
    pub(super) csi: Csi,
    pub(super) volume: CsiVolume,
    pub(super) description: VolumeDescription,
    pub(super) claim: Key,
    pub(super) pod: About,
}

#[derive(Debug, PartialEq)]
enum VolumeExpansionStep {
    /// Expand the volume to this size, and report the result in the claim's status.
    Finish(Quantity),
    /// Expand a `ReadWriteMany` volume to this size on this node, without changing the claim's
    /// status. Each node must expand such a volume itself. Another node has already done so, and
    /// has reported the new size.
    CatchUp(Quantity),
}

impl VolumeExpander {
    /// Watches the claim and the PersistentVolume, and expands the volume after each change if
    /// necessary. Runs until `stop` is cancelled, but does not interrupt a call to the driver.
    pub(super) async fn watch_and_expand(self, lock: VolumeLock, stop: CancellationToken) {
        let mut claim = watch_single_object(self.claims_api(), &self.claim.name);
        let mut volume = watch_single_object(self.volumes_api(), &self.volume.record.name);
        loop {
            let has_changed = tokio::select! {
                () = stop.cancelled() => return,
                change = claim.next() => matches!(change, Change::Put(_)),
                change = volume.next() => matches!(change, Change::Put(_)),
            };
            if has_changed {
                self.expand_volume_with_retries(&lock, &stop).await;
            }
        }
    }

    async fn expand_volume_with_retries(&self, lock: &VolumeLock, stop: &CancellationToken) {
        let mut back_off = RETRY_MIN;
        loop {
            let mut progress = lock.lock().await;
            if stop.is_cancelled() || self.try_expand_volume(&mut progress).await {
                return;
            }
            drop(progress);
            stop.run_until_cancelled(tokio::time::sleep(back_off)).await;
            back_off = back_off.saturating_mul(2).min(RETRY_MAX);
        }
    }

    /// Expands the volume if it needs to be expanded. Returns false if the attempt should be
    /// repeated.
    pub(super) async fn try_expand_volume(&self, progress: &mut KnownVolumeState) -> bool {
        let Ok(claim) = with_api_timeout(self.claims_api().get(&self.claim.name)).await else {
            return false;
        };
        let name = &self.volume.record.name;
        let Ok(volume) = with_api_timeout(self.volumes_api().get(name)).await else { return false };
        let Some(step) = plan_volume_expansion(&claim, &volume, progress.size_bytes) else {
            progress.size_bytes =
                progress.size_bytes.or(reported_capacity(&claim).map(quantity_in_bytes));
            return true;
        };
        let event_subjects =
            [self.pod.clone(), About::from_metadata("PersistentVolumeClaim", &claim.metadata)];
        let result = self.expand_volume_on_node(claim, &step, progress).await;
        let (severity, reason, outcome) = match &result {
            Ok(()) => (
                Severity::Normal,
                "FileSystemResizeSuccessful",
                format!("succeeded for volume {name:?} {}", self.csi.node),
            ),
            Err(error) => (
                Severity::Warning,
                "VolumeResizeFailed",
                format!("failed for volume {name:?}: {error:#}"),
            ),
        };
        for about in event_subjects {
            self.csi.recorder.about(
                about,
                severity,
                reason,
                format!("MountVolume.NodeExpandVolume {outcome}"),
            );
        }
        result.is_ok() || self.description.read_only
    }

    async fn expand_volume_on_node(
        &self,
        mut claim: PersistentVolumeClaim,
        step: &VolumeExpansionStep,
        progress: &mut KnownVolumeState,
    ) -> Result<()> {
        anyhow::ensure!(
            !self.description.read_only,
            "the volume is mounted read-only; a pod must mount it for writing"
        );
        let size = match step {
            VolumeExpansionStep::CatchUp(size) => {
                return self.call_node_expand(size, progress).await;
            }
            VolumeExpansionStep::Finish(size) => size,
        };
        if let Some(phase) = resize_phase_mut(claim.status.get_or_insert_default()) {
            IN_PROGRESS.clone_into(phase);
            claim = self.write_claim_status(&claim).await?;
        }
        let result = self.call_node_expand(size, progress).await;
        let status = claim.status.get_or_insert_default();
        match result.as_ref().map_err(|error| error.downcast_ref::<CallError>()) {
            Ok(()) => mark_expansion_finished(status, size),
            Err(Some(error)) if !error.has_unknown_outcome() => {
                mark_expansion_failed(status, error.code(), error.to_string())
            }
            Err(_) => return result,
        }
        result.and(self.write_claim_status(&claim).await.map(drop))
    }

    async fn call_node_expand(
        &self,
        size: &Quantity,
        progress: &mut KnownVolumeState,
    ) -> Result<()> {
        let Self { csi, volume, description, .. } = self;
        let client = csi.connect(&description.csi.driver).await?;
        let request = ExpandVolumeRequest {
            volume_id: volume.record.volume_handle.clone(),
            volume_path: client.path_for_driver(&volume.target.path),
            capacity_range: Some(CapacityRange { required_bytes: quantity_in_bytes(size) }),
            staging_target_path: description.staging_path(&client, volume).unwrap_or_default(),
            volume_capability: Some(description.volume_capability(&client, None)),
            secrets: read_secret_data(&csi.api, description.csi.node_expand_secret_ref.as_ref())
                .await?,
        };
        client.call::<()>(EXPAND, request).await?;
        progress.size_bytes = Some(quantity_in_bytes(size));
        Ok(())
    }

    async fn write_claim_status(
        &self,
        claim: &PersistentVolumeClaim,
    ) -> Result<PersistentVolumeClaim> {
        with_api_timeout(self.claims_api().replace_status(
            &self.claim.name,
            &PostParams::default(),
            claim,
        ))
        .await
    }

    fn claims_api(&self) -> Api<PersistentVolumeClaim> {
        Api::namespaced(self.csi.api.clone(), &self.claim.namespace)
    }

    fn volumes_api(&self) -> Api<PersistentVolume> {
        Api::all(self.csi.api.clone())
    }
}

/// Decides whether this node must expand the volume, and to which size. `bytes_on_node` is the
/// volume's size on this node, if that is known.
fn plan_volume_expansion(
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
    bytes_on_node: Option<i64>,
) -> Option<VolumeExpansionStep> {
    let status = claim.status.as_ref()?;
    let reported = reported_capacity(claim)?;
    let spec = volume.spec.as_ref()?;
    let disk = spec.capacity.as_ref()?.get(STORAGE)?;
    let allocated =
        status.allocated_resources.as_ref().and_then(|resources| resources.get(STORAGE));
    let is_behind = bytes_on_node
        .is_some_and(|node_bytes| node_bytes < quantity_in_bytes(reported))
        && spec.access_modes.iter().flatten().any(|mode| mode == "ReadWriteMany")
        && !claim.annotations().contains_key(NOT_REQUIRED_ANNOTATION);
    let phase =
        status.allocated_resource_statuses.as_ref().and_then(|statuses| statuses.get(STORAGE));
    let has_condition =
        |kind: &str| status.conditions.iter().flatten().any(|condition| condition.type_ == kind);
    let is_handed_over = has_condition("FileSystemResizePending")
        || (allocated.is_none() && !has_condition("Resizing"));
    match phase.map(String::as_str) {
        Some("NodeResizePending" | IN_PROGRESS) => {
            Some(VolumeExpansionStep::Finish(allocated.unwrap_or(disk).clone()))
        }
        Some(_) => None,
        // Older resizers and Longhorn's resizer write no phase to `allocatedResourceStatuses`. In
        // that case, the claim's conditions show whether the resizer has finished. If it has,
        // expand the volume when the disk is larger than the size in the claim's status.
        None if is_handed_over && quantity_in_bytes(disk) > quantity_in_bytes(reported) => {
            Some(VolumeExpansionStep::Finish(disk.clone()))
        }
        None => is_behind.then(|| VolumeExpansionStep::CatchUp(reported.clone())),
    }
}

fn mark_expansion_finished(status: &mut PersistentVolumeClaimStatus, size: &Quantity) {
    status.capacity.get_or_insert_default().insert(STORAGE.to_owned(), size.clone());
    status.allocated_resource_statuses.take_if(|statuses| {
        statuses.remove(STORAGE);
        statuses.is_empty()
    });
    status.conditions.take_if(|conditions| {
        conditions.retain(|condition| !RESIZE_CONDITIONS.contains(&condition.type_.as_str()));
        conditions.is_empty()
    });
}

fn mark_expansion_failed(status: &mut PersistentVolumeClaimStatus, code: Code, message: String) {
    if matches!(code, Code::InvalidArgument | Code::OutOfRange | Code::NotFound)
        && let Some(phase) = resize_phase_mut(status)
    {
        "NodeResizeInfeasible".clone_into(phase);
    }
    let condition = PersistentVolumeClaimCondition {
        type_: ERROR_CONDITION.to_owned(),
        status: "True".to_owned(),
        message: Some(message),
        last_transition_time: Some(Time(skiff_util::clock::now())),
        ..Default::default()
    };
    skiff_api::conditions::set(status.conditions.get_or_insert_default(), condition);
}

fn resize_phase_mut(status: &mut PersistentVolumeClaimStatus) -> Option<&mut String> {
    status.allocated_resource_statuses.as_mut()?.get_mut(STORAGE)
}

fn reported_capacity(claim: &PersistentVolumeClaim) -> Option<&Quantity> {
    claim.status.as_ref()?.capacity.as_ref()?.get(STORAGE)
}

fn quantity_in_bytes(size: &Quantity) -> i64 {
    size.0.parse().map_or(0, skiff_api::quantity::Quantity::bytes)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn claim_with_status(capacity: &str, phase: Option<&str>) -> PersistentVolumeClaim {
        let status = json!({
            "capacity": {STORAGE: capacity},
            "allocatedResources": phase.map(|_| json!({STORAGE: "2Gi"})),
            "allocatedResourceStatuses": phase.map(|phase| json!({STORAGE: phase})),
        });
        from_value(json!({"status": status})).unwrap()
    }

    #[test]
    fn the_node_expands_after_the_resizer() {
        let size = |text: &str| Quantity(text.into());
        for (capacity, phase, mode, expected) in [
            ("1Gi", Some("ControllerResizeInProgress"), "ReadWriteOnce", None),
            (
                "1Gi",
                Some("NodeResizePending"),
                "ReadWriteOnce",
                Some(VolumeExpansionStep::Finish(size("2Gi"))),
            ),
            (
                "1Gi",
                Some(IN_PROGRESS),
                "ReadWriteOnce",
                Some(VolumeExpansionStep::Finish(size("2Gi"))),
            ),
            ("1Gi", Some("NodeResizeInfeasible"), "ReadWriteOnce", None),
            ("1Gi", None, "ReadWriteOnce", Some(VolumeExpansionStep::Finish(size("3Gi")))),
            ("3072Mi", None, "ReadWriteOnce", None),
            ("3Gi", None, "ReadWriteMany", Some(VolumeExpansionStep::CatchUp(size("3Gi")))),
        ] {
            let volume = json!({"spec": {"capacity": {STORAGE: "3Gi"}, "accessModes": [mode]}});
            let step = plan_volume_expansion(
                &claim_with_status(capacity, phase),
                &from_value(volume).unwrap(),
                Some(1 << 30),
            );
            assert_eq!(step, expected, "{capacity} {phase:?} {mode}");
        }
    }

    #[test]
    fn without_a_phase_the_conditions_decide() {
        let volume = from_value(json!({"spec": {"capacity": {STORAGE: "3Gi"}}})).unwrap();
        for (kind, expands) in [("Resizing", false), ("FileSystemResizePending", true)] {
            let conditions = json!([{"type": kind, "status": "True"}]);
            let claim = json!({"status": {"capacity": {STORAGE: "1Gi"}, "conditions": conditions}});
            assert_eq!(
                plan_volume_expansion(&from_value(claim).unwrap(), &volume, None).is_some(),
                expands
            );
        }
    }

    #[test]
    fn a_success_clears_the_failures() {
        let mut status = claim_with_status("1Gi", Some(IN_PROGRESS)).status.unwrap();
        for (code, expected) in
            [(Code::Internal, IN_PROGRESS), (Code::OutOfRange, "NodeResizeInfeasible")]
        {
            mark_expansion_failed(&mut status, code, String::new());
            assert_eq!(resize_phase_mut(&mut status).unwrap().as_str(), expected);
            assert_eq!(status.conditions.as_ref().unwrap().len(), 1);
        }
        mark_expansion_finished(&mut status, &Quantity("2Gi".into()));
        assert_eq!(
            json!(status),
            json!({"capacity": {STORAGE: "2Gi"}, "allocatedResources": {STORAGE: "2Gi"}})
        );
    }
}
