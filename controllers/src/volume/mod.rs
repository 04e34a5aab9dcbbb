//! Persistent volumes: binding, dynamic provisioning, reclaiming, and protection of
//! objects in use.
//!
//! - `claim` and `bound` plan a pass for a claim and for a volume. Pure.
//! - `binder` applies these plans. Writes both objects and their status.
//! - `local` provisions volumes of classes with the provisioner `skiff.dev/local`: a
//!   directory on the node of the claim's first pod. This controller creates the
//!   object; the node's agent creates the directory when a pod first mounts it, and
//!   deletes it.
//! - `shared` makes such a directory, or one on a NAS, available to all nodes.
//! - `prepare` has nodes reserve, clone and expand these volumes.
//! - `created` records that a directory exists, so that its loss is an error.
//! - `holds` releases restored volumes when the pods that the restore removed have ended.
//! - `ephemeral` creates the claims of pods that have a template for one.
//! - `attach` attaches CSI volumes to nodes; `external_resize` reports their expansion.
//! - `protection` removes the finalizers that admission adds.
//!
//! A binding takes four writes: the volume's `claimRef`, its phase, the claim's
//! `volumeName`, its phase. After an interruption the next pass continues with the
//! next write.
//!
//! Left out: the policy `Recycle`.

mod attach;
mod binder;
mod bound;
mod claim;
mod created;
mod ephemeral;
mod external_resize;
mod holds;
mod local;
mod prepare;
mod protection;
mod shared;

pub(crate) use attach::AttachDetachController;
pub(crate) use binder::VolumeBinder;
pub(crate) use created::VolumeRecorder;
pub(crate) use ephemeral::EphemeralVolumeController;
pub(crate) use external_resize::report_external_resizes;
pub(crate) use holds::VolumeHoldController;
pub(crate) use prepare::VolumePreparer;
pub(crate) use protection::{ClaimProtectionController, VolumeProtectionController};
pub(crate) use shared::SharedVolumeController;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};

/// The name of the claim's volume, if its spec has one.
fn volume_name(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.spec.as_ref()?.volume_name.as_deref().filter(|name| !name.is_empty())
}

fn claim_phase(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.status.as_ref()?.phase.as_deref()
}

fn volume_phase(volume: &PersistentVolume) -> Option<&str> {
    volume.status.as_ref()?.phase.as_deref()
}

/// The uid of the claim that the volume is bound to; `None` when it is free or only
/// reserved for a claim by name.
fn bound_claim_uid(volume: &PersistentVolume) -> Option<&str> {
    let reference = volume.spec.as_ref()?.claim_ref.as_ref()?;
    reference.uid.as_deref().filter(|uid| !uid.is_empty())
}
