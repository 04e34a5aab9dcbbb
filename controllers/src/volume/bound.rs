//! Plans a pass for a volume: binding and reclaim policy. Pure.
//!
//! Files are deleted under the policy `Delete`, and those of an unfinished volume under any policy.
//! The binder first confirms with the server that the claim is gone or has another volume. It
//! keeps a volume that may come from saved objects.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use skiff_api::volume::{BOUND_BY_CONTROLLER, PROVISIONED_BY, is_built_in};

use super::prepare::plan::is_unfinished;
use super::{claim_uid, volume_name, volume_phase};
use crate::framework::meta;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Plan {
    /// It is free, or reserved for a claim that does not exist yet.
    Available,
    /// It is bound, and its claim names it.
    Bound,
    /// Its claim does not name it yet: the claim's pass continues the binding.
    LeaveToClaim,
    /// Its claim is gone: release it and apply its policy.
    Release(Reclaim),
    /// Its claim has another volume: remove the reference to the claim.
    Unbind,
}

/// The reclaim policy of a volume whose claim is gone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reclaim {
    /// Keep it for a person to look at.
    Retain,
    /// Delete the directory on its node, then the object.
    DeleteDirectory,
    /// Leave it to an external provisioner.
    Others,
    /// Report this error: Skiff does not support its policy.
    Unable(&'static str),
}

/// Plans a pass for `volume`. `claim` is the claim with the name in its `claimRef`.
pub(super) fn plan(volume: &PersistentVolume, claim: Option<&PersistentVolumeClaim>) -> Plan {
    let Some(uid) = claim_uid(volume) else { return Plan::Available };
    // A later claim of the same name has another uid.
    let Some(claim) = claim.filter(|claim| meta::uid(&claim.metadata) == uid) else {
        return Plan::Release(reclaim(volume));
    };
    match volume_name(claim) {
        None => Plan::LeaveToClaim,
        Some(name) if name == meta::name(&volume.metadata) => Plan::Bound,
        Some(_)
            if meta::annotation(&volume.metadata, PROVISIONED_BY).is_some()
                && reclaim(volume) != Reclaim::Retain =>
        {
            Plan::Release(reclaim(volume))
        }
        Some(_) => Plan::Unbind,
    }
}

pub(super) fn reclaim(volume: &PersistentVolume) -> Reclaim {
    let spec = volume.spec.as_ref();
    let policy = spec.and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
    let maker = meta::annotation(&volume.metadata, PROVISIONED_BY);
    match (policy.unwrap_or("Retain"), maker) {
        // No pod has written to it, and no claim may get it.
        (_, Some(maker)) if is_built_in(maker) && is_unfinished(volume) => Reclaim::DeleteDirectory,
        ("Delete", Some(maker)) if is_built_in(maker) => Reclaim::DeleteDirectory,
        ("Delete", Some(_)) => Reclaim::Others,
        ("Delete", None) if spec.is_some_and(|spec| spec.csi.is_some()) => Reclaim::Others,
        ("Delete", None) => Reclaim::Unable(
            "error getting deleter volume plugin for volume: no deletable volume plugin matched",
        ),
        ("Recycle", _) => Reclaim::Unable("No recycler plugin found for the volume!"),
        _ => Reclaim::Retain,
    }
}

/// Whether the reference to a missing claim may come from saved objects, whose uids no cluster
/// takes over. Then nobody has deleted that claim here. `namesake` has its name now.
pub(super) fn may_be_imported(
    volume: &PersistentVolume,
    namesake: Option<&PersistentVolumeClaim>,
) -> bool {
    let is_own = namesake.is_some_and(|claim| claim.metadata.uid.as_deref() == claim_uid(volume));
    let is_wanted = namesake.and_then(volume_name) == Some(meta::name(&volume.metadata));
    // The server drops the status of a new object.
    let was_bound = volume_phase(volume) == Some("Bound");
    !(is_own || is_unfinished(volume) || is_released(volume)) && (is_wanted || !was_bound)
}

/// Whether the controller wrote the volume's reference to its claim.
pub(super) fn controller_bound_it(volume: &PersistentVolume) -> bool {
    meta::annotation(&volume.metadata, BOUND_BY_CONTROLLER).is_some()
}

/// Whether the volume's phase shows that its claim is gone.
pub(super) fn is_released(volume: &PersistentVolume) -> bool {
    matches!(volume_phase(volume), Some("Released" | "Failed"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::typed;

    fn volume(policy: &str, maker: Option<&str>, reference: Value) -> PersistentVolume {
        let annotations = maker.map(|maker| json!({PROVISIONED_BY: maker}));
        typed(json!({
            "metadata": {"name": "v", "annotations": annotations},
            "spec": {"persistentVolumeReclaimPolicy": policy, "claimRef": reference},
        }))
    }

    fn claim(uid: &str, volume: &str) -> Option<PersistentVolumeClaim> {
        let claim = json!({"metadata": {"name": "data", "namespace": "a", "uid": uid}, "spec": {"volumeName": volume}});
        typed(claim)
    }

    #[test]
    fn only_a_claim_of_this_cluster_releases_files() {
        for (phase, namesake, is_kept) in [
            ("Pending", None, true),
            ("Available", claim("u2", ""), true),
            ("Bound", claim("u2", "v"), true),
            ("Pending", claim("u1", "w"), false),
            ("Bound", claim("u2", ""), false),
            ("Bound", None, false),
            ("Released", None, false),
        ] {
            let mut volume = volume("Delete", None, json!({"uid": "u1"}));
            volume.status = typed(json!({"phase": phase}));
            assert_eq!(
                may_be_imported(&volume, namesake.as_ref()),
                is_kept,
                "{phase} {namesake:?}"
            );
        }
    }

    #[test]
    fn the_claim_and_the_policy_decide_about_a_volume() {
        let by_name = || json!({"name": "data", "namespace": "a"});
        let mine = || json!({"name": "data", "namespace": "a", "uid": "u1"});
        let ours = Some(skiff_api::volume::LOCAL_PROVISIONER);
        let cases = [
            ("free", volume("Retain", None, Value::Null), None, Plan::Available),
            (
                "reserved by name",
                volume("Retain", None, by_name()),
                claim("u1", ""),
                Plan::Available,
            ),
            (
                "claim does not name it yet",
                volume("Retain", None, mine()),
                claim("u1", ""),
                Plan::LeaveToClaim,
            ),
            ("bound", volume("Delete", ours, mine()), claim("u1", "v"), Plan::Bound),
            ("claim chose another", volume("Delete", None, mine()), claim("u1", "w"), Plan::Unbind),
            (
                "provisioned in vain",
                volume("Delete", ours, mine()),
                claim("u1", "w"),
                Plan::Release(Reclaim::DeleteDirectory),
            ),
            (
                "provisioned in vain, retained",
                volume("Retain", ours, mine()),
                claim("u1", "w"),
                Plan::Unbind,
            ),
            ("claim is gone", volume("Retain", ours, mine()), None, Plan::Release(Reclaim::Retain)),
            (
                "another claim of that name",
                volume("Delete", ours, mine()),
                claim("u2", "v"),
                Plan::Release(Reclaim::DeleteDirectory),
            ),
            (
                "external provisioner",
                volume("Delete", Some("x/y"), mine()),
                None,
                Plan::Release(Reclaim::Others),
            ),
        ];
        for (name, volume, claim, expected) in cases {
            assert_eq!(plan(&volume, claim.as_ref()), expected, "{name}");
        }
        for policy in ["Delete", "Recycle"] {
            assert!(
                matches!(reclaim(&volume(policy, None, mine())), Reclaim::Unable(_)),
                "{policy}"
            );
        }
    }
}
