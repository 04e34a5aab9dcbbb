//! Decides which owner references the claims of a StatefulSet get, according to its
//! `persistentVolumeClaimRetentionPolicy`. This module does no I/O.
//!
//! The garbage collector deletes a claim when the claim's owner is deleted. So the owner decides
//! how long a claim exists:
//!
//! - If the claim should be deleted with the StatefulSet, the StatefulSet owns the claim.
//! - If the claim should be deleted when the StatefulSet is scaled down, the claim's pod becomes
//!   the owner as soon as the pod is surplus.
//! - If the claim should be kept, it has no owner.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

use crate::framework::meta;

/// Returns the owner references that a claim of `pod` should have, or `None` if the claim needs no
/// change. `is_surplus` is true if the StatefulSet no longer needs the pod.
pub(super) fn plan_claim_owner_references(
    set: &StatefulSet,
    pod: &Pod,
    is_surplus: bool,
    claim: &PersistentVolumeClaim,
) -> Option<Vec<OwnerReference>> {
    let set_reference = meta::controller_reference(set);
    let pod_reference = meta::controller_reference(pod);
    let observed = claim.metadata.owner_references.as_deref().unwrap_or_default();
    let refers_to_set_or_pod = |owner: &OwnerReference| {
        has_same_kind_and_name(owner, &set_reference)
            || has_same_kind_and_name(owner, &pod_reference)
    };

    // If the claim belongs to an earlier StatefulSet or pod with the same name, leave the claim
    // unchanged. The garbage collector will delete it.
    let refers_to_predecessor = |owner: &OwnerReference| {
        refers_to_set_or_pod(owner)
            && owner.uid != set_reference.uid
            && owner.uid != pod_reference.uid
    };
    if observed.iter().any(refers_to_predecessor) {
        return None;
    }

    let desired_owner = if has_conflicting_controller(set, meta::name(&pod.metadata), claim) {
        None
    } else if deletes_claims_on_scale_down(set) && is_surplus {
        Some(pod_reference.clone())
    } else if deletes_claims_when_deleted(set) {
        Some(set_reference.clone())
    } else {
        None
    };

    // Check whether the claim's owner references are already correct. Only references to the
    // StatefulSet and to the pod matter here. If `desired_owner` is `None`, there must be no such
    // reference. Otherwise there must be exactly one, which points to `desired_owner` and has
    // `controller: true`.
    let mut managed_owners = observed
        .iter()
        .filter(|owner| refers_to_set_or_pod(owner))
        .map(|owner| (&owner.uid, owner.controller == Some(true)));
    let expected_owner = desired_owner.as_ref().map(|owner| (&owner.uid, true));
    let is_up_to_date = managed_owners.next() == expected_owner && managed_owners.next().is_none();
    if is_up_to_date {
        return None;
    }
    let other_owners = observed.iter().filter(|owner| !refers_to_set_or_pod(owner));
    Some(other_owners.cloned().chain(desired_owner).collect())
}

/// Returns whether an object other than the StatefulSet or its pod controls the claim. The
/// retention policy must then be ignored. If the policy always retains claims, no owner causes a
/// conflict.
pub(super) fn has_conflicting_controller(
    set: &StatefulSet,
    pod: &str,
    claim: &PersistentVolumeClaim,
) -> bool {
    let is_other_controller = |owner: &OwnerReference| {
        owner.controller == Some(true)
            && owner.uid != meta::uid(&set.metadata)
            && !refers_to_pod(owner, pod)
    };
    let policy_deletes_claims =
        deletes_claims_on_scale_down(set) || deletes_claims_when_deleted(set);
    let mut owners = claim.metadata.owner_references.iter().flatten();
    policy_deletes_claims && owners.any(is_other_controller)
}

/// Returns the owner reference for a new claim. The StatefulSet is the owner if its claims are
/// deleted with it. Otherwise, a new claim gets no owner.
pub(super) fn owner_of_new_claim(set: &StatefulSet) -> Option<OwnerReference> {
    deletes_claims_when_deleted(set).then(|| meta::controller_reference(set))
}

/// Returns whether the claim belongs to an earlier pod with the name `pod`, and is about to be
/// deleted with that pod. A new pod must not use such a claim.
pub(super) fn is_owned_by_previous_pod(
    set: &StatefulSet,
    pod: &str,
    claim: &PersistentVolumeClaim,
) -> bool {
    let mut owners = claim.metadata.owner_references.iter().flatten();
    deletes_claims_on_scale_down(set) && owners.any(|owner| refers_to_pod(owner, pod))
}

fn refers_to_pod(owner: &OwnerReference, name: &str) -> bool {
    (owner.api_version.as_str(), owner.kind.as_str(), owner.name.as_str()) == ("v1", "Pod", name)
}

fn has_same_kind_and_name(owner: &OwnerReference, object: &OwnerReference) -> bool {
    (&owner.api_version, &owner.kind, &owner.name)
        == (&object.api_version, &object.kind, &object.name)
}

fn deletes_claims_on_scale_down(set: &StatefulSet) -> bool {
    let policy = set.spec.as_ref().and_then(|spec| {
        spec.persistent_volume_claim_retention_policy.as_ref()?.when_scaled.as_deref()
    });
    policy == Some("Delete")
}

fn deletes_claims_when_deleted(set: &StatefulSet) -> bool {
    let policy = set.spec.as_ref().and_then(|spec| {
        spec.persistent_volume_claim_retention_policy.as_ref()?.when_deleted.as_deref()
    });
    policy == Some("Delete")
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::apps::v1::StatefulSetPersistentVolumeClaimRetentionPolicy;

    use super::super::tests::stateful_set;
    use super::*;
    use crate::testing;

    fn set_with_retention_policy(when_deleted: &str, when_scaled: &str) -> StatefulSet {
        let mut set = stateful_set(1);
        set.spec.as_mut().unwrap().persistent_volume_claim_retention_policy =
            Some(StatefulSetPersistentVolumeClaimRetentionPolicy {
                when_deleted: Some(when_deleted.into()),
                when_scaled: Some(when_scaled.into()),
            });
        set
    }

    fn claim_with_owners(owners: &[&OwnerReference]) -> PersistentVolumeClaim {
        let mut metadata = testing::meta("data-web-0");
        metadata.owner_references = Some(owners.iter().copied().cloned().collect());
        PersistentVolumeClaim { metadata, ..PersistentVolumeClaim::default() }
    }

    #[test]
    fn owners_follow_the_policy() {
        let pod = testing::pod("web-0");
        let of_set = meta::controller_reference(&stateful_set(1));
        let of_pod = meta::controller_reference(&pod);
        let foreign = OwnerReference {
            controller: Some(false),
            ..testing::controlled_by("Other", "uid-x").remove(0)
        };
        let controller = testing::controlled_by("Other", "uid-x").remove(0);
        let weak = OwnerReference { controller: None, ..of_set.clone() };
        let stale = OwnerReference { uid: "uid-earlier".into(), ..of_set.clone() };
        type Owners<'a> = Vec<&'a OwnerReference>;
        type Case<'a> = (&'a str, [&'a str; 2], bool, Owners<'a>, Option<Owners<'a>>);
        #[rustfmt::skip]
        let cases: [Case<'_>; 14] = [
            ("stays", ["Retain", "Retain"], false, vec![], None),
            ("stays again", ["Retain", "Retain"], false, vec![&of_set], Some(vec![])),
            ("may have any owner", ["Retain", "Retain"], false, vec![&controller], None),
            ("goes with the set", ["Delete", "Retain"], false, vec![], Some(vec![&of_set])),
            ("does already", ["Delete", "Retain"], true, vec![&of_set], None),
            ("keeps other owners", ["Delete", "Retain"], false, vec![&foreign], Some(vec![&foreign, &of_set])),
            ("the set has to control it", ["Delete", "Retain"], false, vec![&weak], Some(vec![&of_set])),
            ("is in use", ["Retain", "Delete"], false, vec![], None),
            ("is surplus", ["Retain", "Delete"], true, vec![], Some(vec![&of_pod])),
            ("is in use again", ["Retain", "Delete"], false, vec![&of_pod], Some(vec![])),
            ("moves to the pod", ["Delete", "Delete"], true, vec![&of_set], Some(vec![&of_pod])),
            ("moves to the set", ["Delete", "Delete"], false, vec![&of_pod], Some(vec![&of_set])),
            ("another controller has it", ["Delete", "Delete"], false, vec![&controller, &of_set], Some(vec![&controller])),
            ("of an earlier set", ["Delete", "Delete"], false, vec![&stale], None),
        ];
        for (name, [deleted, scaled], is_surplus, observed, expected) in cases {
            let planned = plan_claim_owner_references(
                &set_with_retention_policy(deleted, scaled),
                &pod,
                is_surplus,
                &claim_with_owners(&observed),
            );
            let expected = expected.map(|owners| owners.into_iter().cloned().collect::<Vec<_>>());
            assert_eq!(planned, expected, "{name}");
        }
    }

    #[test]
    fn a_new_pod_waits_until_the_claim_of_its_predecessor_is_gone() {
        let of_pod = meta::controller_reference(&testing::pod("web-0"));
        let of_set = meta::controller_reference(&stateful_set(1));
        assert!(is_owned_by_previous_pod(
            &set_with_retention_policy("Retain", "Delete"),
            "web-0",
            &claim_with_owners(&[&of_pod])
        ));
        assert!(!is_owned_by_previous_pod(
            &set_with_retention_policy("Retain", "Delete"),
            "web-0",
            &claim_with_owners(&[&of_set])
        ));
        assert!(!is_owned_by_previous_pod(
            &set_with_retention_policy("Delete", "Retain"),
            "web-0",
            &claim_with_owners(&[&of_pod])
        ));
    }
}
