//! The controllers for persistent volumes. They bind, provision and reclaim volumes, and protect
//! objects that are in use.
//!
//! - `claim` plans a pass for a claim, and `bound` plans a pass for a volume. They do no I/O.
//! - `binder` applies these plans. It writes claims, volumes and their statuses.
//! - `local` provisions the volumes of StorageClasses with the provisioner `skiff.dev/local`. Such
//!   a volume is a directory on the node of the claim's first pod. The controller creates the
//!   PersistentVolume. The node's agent creates the directory when a pod first mounts it, and later
//!   deletes it.
//! - `shared` makes such a directory, or a directory on a NAS, available to all nodes.
//! - `prepare` tells nodes to reserve, clone and expand these volumes.
//! - `created` records that a directory exists, so that a missing directory is later reported as an
//!   error.
//! - `holds` releases restored volumes after the pods that the restore removed have terminated.
//! - `ephemeral` creates the claims of pods that have a claim template.
//! - `attach` attaches CSI volumes to nodes, and `external_resize` reports their expansion.
//! - `protection` removes the finalizers that admission adds.
//!
//! A binding needs four writes: the volume's `claimRef`, the volume's phase, the claim's
//! `volumeName`, and the claim's phase. If a pass is interrupted, the next pass continues with the
//! next write.
//!
//! The reclaim policy `Recycle` is not supported.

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
pub(crate) use external_resize::report_resizes_that_skiff_cannot_do;
pub(crate) use holds::RestoredVolumeUnblocker;
pub(crate) use prepare::VolumePreparationController;
pub(crate) use protection::{ClaimProtectionController, VolumeProtectionController};
pub(crate) use shared::SharedVolumeController;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};

/// Returns the name of the claim's volume, if the claim's spec specifies one.
fn volume_name(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.spec.as_ref()?.volume_name.as_deref().filter(|name| !name.is_empty())
}

fn claim_phase(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.status.as_ref()?.phase.as_deref()
}

fn volume_phase(volume: &PersistentVolume) -> Option<&str> {
    volume.status.as_ref()?.phase.as_deref()
}

/// Returns the uid of the claim to which the volume is bound. Returns `None` if the volume is free,
/// or is only reserved for a claim by name.
fn bound_claim_uid(volume: &PersistentVolume) -> Option<&str> {
    let reference = volume.spec.as_ref()?.claim_ref.as_ref()?;
    reference.uid.as_deref().filter(|uid| !uid.is_empty())
}
