//! Decides what must happen to a PersistentVolume, based on its binding and its reclaim policy.
//! This file does no I/O.
//!
//! A volume's files are deleted if its policy is `Delete`. The files of a volume whose preparation
//! never finished are deleted under any policy. Before that, the PersistentVolume controller
//! confirms with the API server that the claim is gone or has another volume. The controller keeps
//! a volume that may have been imported from saved manifests.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use skiff_api::volume::{BOUND_BY_CONTROLLER, PROVISIONED_BY, is_built_in};

use super::prepare::plan::is_unfinished;
use super::{bound_claim_uid, volume_name, volume_phase};
use crate::framework::meta;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum VolumePlan {
    /// The volume is free, or is reserved by name for a claim that is not bound to it yet.
    Available,
    /// The volume and its claim refer to each other.
    Bound,
    /// The volume refers to a claim, but the claim does not refer to the volume yet. Do nothing,
    /// because the binding is completed when the claim is reconciled.
    LeaveToClaim,
    /// The volume's claim is gone. Release the volume and apply its reclaim policy.
    Release(ReclaimAction),
    /// The volume's claim is bound to another volume. Remove the reference to the claim.
    Unbind,
}

/// The action that the reclaim policy requires for a volume whose claim is gone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReclaimAction {
    /// Keep the volume, so that an administrator can decide what to do with it.
    Retain,
    /// Delete the volume's directory on its node, and then delete the PersistentVolume.
    DeleteDirectory,
    /// Leave the deletion to an external provisioner.
    LeaveToProvisioner,
    /// Skiff cannot apply the volume's reclaim policy. Report this error message.
    Unsupported(&'static str),
}

/// Decides what must happen to a PersistentVolume. `claim` is the claim whose name is in the
/// volume's `claimRef`, if such a claim exists.
pub(super) fn plan_volume(
    volume: &PersistentVolume,
    claim: Option<&PersistentVolumeClaim>,
) -> VolumePlan {
    let Some(uid) = bound_claim_uid(volume) else { return VolumePlan::Available };
    // Compare the uids, because the claim may have been deleted and created again with the same
    // name.
    let Some(claim) = claim.filter(|claim| meta::uid(&claim.metadata) == uid) else {
        return VolumePlan::Release(plan_reclaim(volume));
    };
    match volume_name(claim) {
        None => VolumePlan::LeaveToClaim,
        Some(name) if name == meta::name(&volume.metadata) => VolumePlan::Bound,
        Some(_)
            if meta::annotation(&volume.metadata, PROVISIONED_BY).is_some()
                && plan_reclaim(volume) != ReclaimAction::Retain =>
        {
            VolumePlan::Release(plan_reclaim(volume))
        }
        Some(_) => VolumePlan::Unbind,
    }
}

pub(super) fn plan_reclaim(volume: &PersistentVolume) -> ReclaimAction {
    let spec = volume.spec.as_ref();
    let policy = spec.and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
    let provisioner = meta::annotation(&volume.metadata, PROVISIONED_BY);
    match (policy.unwrap_or("Retain"), provisioner) {
        // Some new volumes must be prepared before they can be used, such as clones. If the
        // preparation never finished, delete the volume under any reclaim policy. No pod has
        // written to it, and no claim may be bound to it.
        (_, Some(provisioner)) if is_built_in(provisioner) && is_unfinished(volume) => {
            ReclaimAction::DeleteDirectory
        }
        ("Delete", Some(provisioner)) if is_built_in(provisioner) => ReclaimAction::DeleteDirectory,
        ("Delete", Some(_)) => ReclaimAction::LeaveToProvisioner,
        ("Delete", None) if spec.is_some_and(|spec| spec.csi.is_some()) => {
            ReclaimAction::LeaveToProvisioner
        }
        ("Delete", None) => ReclaimAction::Unsupported(
            "error getting deleter volume plugin for volume: no deletable volume plugin matched",
        ),
        ("Recycle", _) => ReclaimAction::Unsupported("No recycler plugin found for the volume!"),
        _ => ReclaimAction::Retain,
    }
}

/// Returns true if the volume may have been created from manifests that were saved in another
/// cluster or at an earlier time.
///
/// Objects that are created from manifests get new uids. The uid in the volume's `claimRef` then
/// matches no claim. So the claim seems to be deleted, although nobody has deleted it.
///
/// `same_name_claim` is the claim that currently has the name in `claimRef`.
pub(super) fn may_come_from_saved_manifests(
    volume: &PersistentVolume,
    same_name_claim: Option<&PersistentVolumeClaim>,
) -> bool {
    let has_matching_uid = same_name_claim
        .is_some_and(|claim| claim.metadata.uid.as_deref() == bound_claim_uid(volume));
    let claim_refers_to_volume =
        same_name_claim.and_then(volume_name) == Some(meta::name(&volume.metadata));
    // The API server ignores the status in a manifest when it creates an object. The phase `Bound`
    // therefore cannot come from a saved manifest, and must have been set by this cluster.
    let was_bound = volume_phase(volume) == Some("Bound");
    if has_matching_uid || is_unfinished(volume) || is_volume_released(volume) {
        return false;
    }
    claim_refers_to_volume || !was_bound
}

/// Returns true if the controller, and not a user, wrote the volume's `claimRef`.
pub(super) fn is_bound_by_controller(volume: &PersistentVolume) -> bool {
    meta::annotation(&volume.metadata, BOUND_BY_CONTROLLER).is_some()
}

/// Returns true if the volume's phase (`Released` or `Failed`) shows that its claim is gone.
pub(super) fn is_volume_released(volume: &PersistentVolume) -> bool {
    matches!(volume_phase(volume), Some("Released" | "Failed"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::typed;

    fn volume_with_policy(
        policy: &str,
        provisioner: Option<&str>,
        reference: Value,
    ) -> PersistentVolume {
        let annotations = provisioner.map(|provisioner| json!({PROVISIONED_BY: provisioner}));
        typed(json!({
            "metadata": {"name": "v", "annotations": annotations},
            "spec": {"persistentVolumeReclaimPolicy": policy, "claimRef": reference},
        }))
    }

    fn claim_for_volume(uid: &str, volume: &str) -> Option<PersistentVolumeClaim> {
        let claim = json!({"metadata": {"name": "data", "namespace": "a", "uid": uid}, "spec": {"volumeName": volume}});
        typed(claim)
    }

    #[test]
    fn only_a_claim_of_this_cluster_releases_files() {
        for (phase, same_name_claim, is_kept) in [
            ("Pending", None, true),
            ("Available", claim_for_volume("u2", ""), true),
            ("Bound", claim_for_volume("u2", "v"), true),
            ("Pending", claim_for_volume("u1", "w"), false),
            ("Bound", claim_for_volume("u2", ""), false),
            ("Bound", None, false),
            ("Released", None, false),
        ] {
            let mut volume = volume_with_policy("Delete", None, json!({"uid": "u1"}));
            volume.status = typed(json!({"phase": phase}));
            assert_eq!(
                may_come_from_saved_manifests(&volume, same_name_claim.as_ref()),
                is_kept,
                "{phase} {same_name_claim:?}"
            );
        }
    }

    #[test]
    fn the_claim_and_the_policy_decide_about_a_volume() {
        let by_name = || json!({"name": "data", "namespace": "a"});
        let by_uid = || json!({"name": "data", "namespace": "a", "uid": "u1"});
        let built_in = Some(skiff_api::volume::LOCAL_PROVISIONER);
        let cases = [
            ("free", volume_with_policy("Retain", None, Value::Null), None, VolumePlan::Available),
            (
                "reserved by name",
                volume_with_policy("Retain", None, by_name()),
                claim_for_volume("u1", ""),
                VolumePlan::Available,
            ),
            (
                "claim does not name it yet",
                volume_with_policy("Retain", None, by_uid()),
                claim_for_volume("u1", ""),
                VolumePlan::LeaveToClaim,
            ),
            (
                "bound",
                volume_with_policy("Delete", built_in, by_uid()),
                claim_for_volume("u1", "v"),
                VolumePlan::Bound,
            ),
            (
                "claim chose another",
                volume_with_policy("Delete", None, by_uid()),
                claim_for_volume("u1", "w"),
                VolumePlan::Unbind,
            ),
            (
                "provisioned in vain",
                volume_with_policy("Delete", built_in, by_uid()),
                claim_for_volume("u1", "w"),
                VolumePlan::Release(ReclaimAction::DeleteDirectory),
            ),
            (
                "provisioned in vain, retained",
                volume_with_policy("Retain", built_in, by_uid()),
                claim_for_volume("u1", "w"),
                VolumePlan::Unbind,
            ),
            (
                "claim is gone",
                volume_with_policy("Retain", built_in, by_uid()),
                None,
                VolumePlan::Release(ReclaimAction::Retain),
            ),
            (
                "another claim of that name",
                volume_with_policy("Delete", built_in, by_uid()),
                claim_for_volume("u2", "v"),
                VolumePlan::Release(ReclaimAction::DeleteDirectory),
            ),
            (
                "external provisioner",
                volume_with_policy("Delete", Some("x/y"), by_uid()),
                None,
                VolumePlan::Release(ReclaimAction::LeaveToProvisioner),
            ),
        ];
        for (name, volume, claim, expected) in cases {
            assert_eq!(plan_volume(&volume, claim.as_ref()), expected, "{name}");
        }
        for policy in ["Delete", "Recycle"] {
            assert!(
                matches!(
                    plan_reclaim(&volume_with_policy(policy, None, by_uid())),
                    ReclaimAction::Unsupported(_)
                ),
                "{policy}"
            );
        }
    }
}
