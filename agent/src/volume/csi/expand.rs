//! Node expansion: grows a published volume after the driver's resizer has grown its disk.
//!
//! Watches the claim and the PersistentVolume while a pod uses them, and writes the claim's
//! status. A failure leaves the pod running with the old size. It is retried unless the claim's
//! status says `NodeResizeInfeasible`. A read-only mount is not expanded.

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
use super::describe::{Description, secrets};
use super::files::Volume;
use super::operations::Progress;
use super::proto::{CapacityRange, Expand};
use super::{Csi, Lock, in_time, watch_one};
use crate::events::{About, Severity};

const STORAGE: &str = "storage";
const IN_PROGRESS: &str = "NodeResizeInProgress";
const ERROR: &str = "NodeResizeError";
/// The conditions that end with an expansion.
const CONDITIONS: [&str; 4] =
    ["Resizing", "FileSystemResizePending", "ControllerResizeError", ERROR];
/// The resizer's note that the controller does all the work.
const NOT_REQUIRED: &str = "volume.kubernetes.io/node-expansion-not-required";
const RETRY_MIN: Duration = Duration::from_millis(500);
const RETRY_MAX: Duration = Duration::from_secs(120);

/// Expands one volume of one pod.
pub(super) struct Expander {
    pub(super) csi: Csi,
    pub(super) volume: Volume,
    pub(super) description: Description,
    pub(super) claim: Key,
    pub(super) pod: About,
}

#[derive(Debug, PartialEq)]
enum Step {
    /// Expand, and report it in the claim.
    Finish(Quantity),
    /// Expand a `ReadWriteMany` volume whose claim another node has updated.
    CatchUp(Quantity),
}

impl Expander {
    /// Expands after each change, until `stop`. A call to the driver is not cut short.
    pub(super) async fn follow(self, lock: Lock, stop: CancellationToken) {
        let mut claim = watch_one(self.claims(), &self.claim.name);
        let mut volume = watch_one(self.volumes(), &self.volume.record.name);
        loop {
            let has_changed = tokio::select! {
                () = stop.cancelled() => return,
                change = claim.next() => matches!(change, Change::Put(_)),
                change = volume.next() => matches!(change, Change::Put(_)),
            };
            if has_changed {
                self.persist(&lock, &stop).await;
            }
        }
    }

    async fn persist(&self, lock: &Lock, stop: &CancellationToken) {
        let mut pause = RETRY_MIN;
        loop {
            let mut progress = lock.lock().await;
            if stop.is_cancelled() || self.attempt(&mut progress).await {
                return;
            }
            drop(progress);
            stop.run_until_cancelled(tokio::time::sleep(pause)).await;
            pause = pause.saturating_mul(2).min(RETRY_MAX);
        }
    }

    /// Expands the volume if that is due. Returns false if it should be tried again.
    pub(super) async fn attempt(&self, progress: &mut Progress) -> bool {
        let Ok(claim) = in_time(self.claims().get(&self.claim.name)).await else { return false };
        let name = &self.volume.record.name;
        let Ok(volume) = in_time(self.volumes().get(name)).await else { return false };
        let Some(step) = plan(&claim, &volume, progress.size_bytes) else {
            progress.size_bytes = progress.size_bytes.or(capacity(&claim).map(bytes));
            return true;
        };
        let about = [self.pod.clone(), About::of("PersistentVolumeClaim", &claim.metadata)];
        let done = self.apply(claim, &step, progress).await;
        let (severity, reason, outcome) = match &done {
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
        for about in about {
            self.csi.recorder.about(
                about,
                severity,
                reason,
                format!("MountVolume.NodeExpandVolume {outcome}"),
            );
        }
        done.is_ok() || self.description.read_only
    }

    async fn apply(
        &self,
        mut claim: PersistentVolumeClaim,
        step: &Step,
        progress: &mut Progress,
    ) -> Result<()> {
        anyhow::ensure!(
            !self.description.read_only,
            "it is read-only; a pod must mount it for writing"
        );
        let size = match step {
            Step::CatchUp(size) => return self.call(size, progress).await,
            Step::Finish(size) => size,
        };
        if let Some(phase) = phase(claim.status.get_or_insert_default()) {
            IN_PROGRESS.clone_into(phase);
            claim = self.write(&claim).await?;
        }
        let done = self.call(size, progress).await;
        let status = claim.status.get_or_insert_default();
        match done.as_ref().map_err(|error| error.downcast_ref::<CallError>()) {
            Ok(()) => mark_finished(status, size),
            Err(Some(error)) if !error.is_uncertain() => {
                mark_failed(status, error.code(), error.to_string())
            }
            Err(_) => return done,
        }
        done.and(self.write(&claim).await.map(drop))
    }

    async fn call(&self, size: &Quantity, progress: &mut Progress) -> Result<()> {
        let Self { csi, volume, description, .. } = self;
        let client = csi.connect(&description.csi.driver).await?;
        let request = Expand {
            volume_id: volume.record.volume_handle.clone(),
            volume_path: client.path(&volume.target.path),
            capacity_range: Some(CapacityRange { required_bytes: bytes(size) }),
            staging_target_path: description.staging_path(&client, volume).unwrap_or_default(),
            volume_capability: Some(description.capability(&client, None)),
            secrets: secrets(&csi.api, description.csi.node_expand_secret_ref.as_ref()).await?,
        };
        client.call::<()>(EXPAND, request).await?;
        progress.size_bytes = Some(bytes(size));
        Ok(())
    }

    async fn write(&self, claim: &PersistentVolumeClaim) -> Result<PersistentVolumeClaim> {
        in_time(self.claims().replace_status(&self.claim.name, &PostParams::default(), claim)).await
    }

    fn claims(&self) -> Api<PersistentVolumeClaim> {
        Api::namespaced(self.csi.api.clone(), &self.claim.namespace)
    }

    fn volumes(&self) -> Api<PersistentVolume> {
        Api::all(self.csi.api.clone())
    }
}

fn plan(
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
    bytes_here: Option<i64>,
) -> Option<Step> {
    let status = claim.status.as_ref()?;
    let reported = capacity(claim)?;
    let spec = volume.spec.as_ref()?;
    let disk = spec.capacity.as_ref()?.get(STORAGE)?;
    let allocated = status.allocated_resources.as_ref().and_then(|all| all.get(STORAGE));
    let is_behind = bytes_here.is_some_and(|here| here < bytes(reported))
        && spec.access_modes.iter().flatten().any(|mode| mode == "ReadWriteMany")
        && !claim.annotations().contains_key(NOT_REQUIRED);
    let phase = status.allocated_resource_statuses.as_ref().and_then(|all| all.get(STORAGE));
    let has = |kind: &str| status.conditions.iter().flatten().any(|one| one.type_ == kind);
    let is_handed_over =
        has("FileSystemResizePending") || (allocated.is_none() && !has("Resizing"));
    match phase.map(String::as_str) {
        Some("NodeResizePending" | IN_PROGRESS) => {
            Some(Step::Finish(allocated.unwrap_or(disk).clone()))
        }
        Some(_) => None,
        // Older resizers and Longhorn's write no phase.
        None if is_handed_over && bytes(disk) > bytes(reported) => Some(Step::Finish(disk.clone())),
        None => is_behind.then(|| Step::CatchUp(reported.clone())),
    }
}

fn mark_finished(status: &mut PersistentVolumeClaimStatus, size: &Quantity) {
    status.capacity.get_or_insert_default().insert(STORAGE.to_owned(), size.clone());
    status.allocated_resource_statuses.take_if(|all| {
        all.remove(STORAGE);
        all.is_empty()
    });
    status.conditions.take_if(|all| {
        all.retain(|one| !CONDITIONS.contains(&one.type_.as_str()));
        all.is_empty()
    });
}

fn mark_failed(status: &mut PersistentVolumeClaimStatus, code: Code, message: String) {
    if matches!(code, Code::InvalidArgument | Code::OutOfRange | Code::NotFound)
        && let Some(phase) = phase(status)
    {
        "NodeResizeInfeasible".clone_into(phase);
    }
    let condition = PersistentVolumeClaimCondition {
        type_: ERROR.to_owned(),
        status: "True".to_owned(),
        message: Some(message),
        last_transition_time: Some(Time(skiff_clock::now())),
        ..Default::default()
    };
    skiff_api::conditions::set(status.conditions.get_or_insert_default(), condition);
}

fn phase(status: &mut PersistentVolumeClaimStatus) -> Option<&mut String> {
    status.allocated_resource_statuses.as_mut()?.get_mut(STORAGE)
}

fn capacity(claim: &PersistentVolumeClaim) -> Option<&Quantity> {
    claim.status.as_ref()?.capacity.as_ref()?.get(STORAGE)
}

fn bytes(size: &Quantity) -> i64 {
    size.0.parse().map_or(0, skiff_api::quantity::Quantity::bytes)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn claim(capacity: &str, phase: Option<&str>) -> PersistentVolumeClaim {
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
            ("1Gi", Some("NodeResizePending"), "ReadWriteOnce", Some(Step::Finish(size("2Gi")))),
            ("1Gi", Some(IN_PROGRESS), "ReadWriteOnce", Some(Step::Finish(size("2Gi")))),
            ("1Gi", Some("NodeResizeInfeasible"), "ReadWriteOnce", None),
            ("1Gi", None, "ReadWriteOnce", Some(Step::Finish(size("3Gi")))),
            ("3072Mi", None, "ReadWriteOnce", None),
            ("3Gi", None, "ReadWriteMany", Some(Step::CatchUp(size("3Gi")))),
        ] {
            let volume = json!({"spec": {"capacity": {STORAGE: "3Gi"}, "accessModes": [mode]}});
            let step = plan(&claim(capacity, phase), &from_value(volume).unwrap(), Some(1 << 30));
            assert_eq!(step, expected, "{capacity} {phase:?} {mode}");
        }
    }

    #[test]
    fn without_a_phase_the_conditions_decide() {
        let volume = from_value(json!({"spec": {"capacity": {STORAGE: "3Gi"}}})).unwrap();
        for (kind, expands) in [("Resizing", false), ("FileSystemResizePending", true)] {
            let conditions = json!([{"type": kind, "status": "True"}]);
            let claim = json!({"status": {"capacity": {STORAGE: "1Gi"}, "conditions": conditions}});
            assert_eq!(plan(&from_value(claim).unwrap(), &volume, None).is_some(), expands);
        }
    }

    #[test]
    fn a_success_clears_the_failures() {
        let mut status = claim("1Gi", Some(IN_PROGRESS)).status.unwrap();
        for (code, expected) in
            [(Code::Internal, IN_PROGRESS), (Code::OutOfRange, "NodeResizeInfeasible")]
        {
            mark_failed(&mut status, code, String::new());
            assert_eq!(phase(&mut status).unwrap().as_str(), expected);
            assert_eq!(status.conditions.as_ref().unwrap().len(), 1);
        }
        mark_finished(&mut status, &Quantity("2Gi".into()));
        assert_eq!(
            json!(status),
            json!({"capacity": {STORAGE: "2Gi"}, "allocatedResources": {STORAGE: "2Gi"}})
        );
    }
}
