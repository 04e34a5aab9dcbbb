//! Plans a pass for a PersistentVolumeClaim. This file does no I/O. The cases, their order and
//! their messages are the same as in Kubernetes (`pkg/controller/volume/persistentvolume`).

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use skiff_api::volume::{
    BIND_COMPLETED, Place, SELECTED_NODE, WAIT_FOR_CONSUMER, best_match, class_of_claim,
    is_bound_to, is_built_in, mismatch,
};
use skiff_api::{messages, reasons};

use super::{local, volume_name};
use crate::framework::events::PlannedEvent;
use crate::framework::events::Severity::{Normal, Warning};
use crate::framework::indexes::claim_key;
use crate::framework::meta;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ClaimPlan {
    /// Bind the claim to the volume with this name.
    Bind(String),
    /// Give the claim this default StorageClass. There was no default class when the claim was
    /// created.
    SetDefaultClass(String),
    /// Let the provisioner of the claim's StorageClass create a volume.
    Provision,
    /// Leave the claim pending, and record an Event with the reason.
    Wait(PlannedEvent),
    /// Leave the claim pending without recording an Event.
    WaitQuietly,
    /// The claim has permanently lost its volume. The controller sets the claim's phase to `Lost`,
    /// and records this Event.
    Lost(PlannedEvent),
}

/// Decides what must happen to a PersistentVolumeClaim, such as binding it or provisioning a volume
/// for it. `volumes` contains all volumes. `class` is the claim's StorageClass if it exists.
/// `default` is the name of the default StorageClass.
pub(super) fn plan_claim(
    claim: &PersistentVolumeClaim,
    volumes: &[&PersistentVolume],
    class: Option<&StorageClass>,
    default: Option<&str>,
) -> ClaimPlan {
    let requested_volume = volume_name(claim).map(|name| {
        (name, volumes.iter().find(|volume| meta::name(&volume.metadata) == name).copied())
    });
    if meta::annotation(&claim.metadata, BIND_COMPLETED).is_some() {
        return plan_bound_claim(claim, requested_volume);
    }
    match requested_volume {
        None => plan_unbound_claim(claim, volumes, class, default),
        // The requested volume does not exist, but it may still be created.
        Some((_, None)) => ClaimPlan::WaitQuietly,
        Some((name, Some(volume))) => plan_claim_with_volume_name(claim, name, volume),
    }
}

/// Plans for a claim whose binding was completed earlier. Such a claim either keeps its volume or
/// is lost.
fn plan_bound_claim(
    claim: &PersistentVolumeClaim,
    requested_volume: Option<(&str, Option<&PersistentVolume>)>,
) -> ClaimPlan {
    let lost =
        |reason, message: &str| ClaimPlan::Lost(PlannedEvent::new(Warning, reason, message.into()));
    match requested_volume {
        None => lost(
            "ClaimLost",
            "Bound claim has lost reference to PersistentVolume. Data on the volume is lost!",
        ),
        Some((_, None)) => lost(
            "ClaimLost",
            "Bound claim has lost its PersistentVolume. Data on the volume is lost!",
        ),
        // Any user can annotate a claim as bound. So if the volume is reserved for another claim,
        // that reservation wins.
        Some((_, Some(volume))) if claim_key(volume).is_some() && !is_bound_to(volume, claim) => {
            lost(
                "ClaimMisbound",
                "Two claims are bound to the same volume, this one is bound incorrectly",
            )
        }
        Some((name, Some(_))) => ClaimPlan::Bind(name.to_owned()),
    }
}

fn plan_claim_with_volume_name(
    claim: &PersistentVolumeClaim,
    name: &str,
    volume: &PersistentVolume,
) -> ClaimPlan {
    let wait = |reason, message| ClaimPlan::Wait(PlannedEvent::new(Warning, reason, message));
    let reference = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    if reference.is_none() {
        return match mismatch(volume, claim) {
            Ok(()) => ClaimPlan::Bind(name.to_owned()),
            Err(why) => {
                wait("VolumeMismatch", format!("Cannot bind to requested volume \"{name}\": {why}"))
            }
        };
    }
    if is_bound_to(volume, claim) {
        return ClaimPlan::Bind(name.to_owned());
    }
    wait(reasons::FAILED_BINDING, format!("volume \"{name}\" already bound to a different claim."))
}

fn plan_unbound_claim(
    claim: &PersistentVolumeClaim,
    volumes: &[&PersistentVolume],
    class: Option<&StorageClass>,
    default: Option<&str>,
) -> ClaimPlan {
    let waits_for_consumer =
        class.is_some_and(|class| class.volume_binding_mode.as_deref() == Some(WAIT_FOR_CONSUMER));
    let delayed = waits_for_consumer && meta::annotation(&claim.metadata, SELECTED_NODE).is_none();
    // Find out whether Skiff's provisioner refuses to create a volume for this claim. If it does,
    // the claim may take any free volume, even with `WaitForFirstConsumer`.
    //
    // Normally the scheduler chooses the volume in that mode, because only the scheduler knows
    // which volumes the pod can reach. But it does not choose again after a refusal, so the claim
    // would get no volume at all.
    let refused = class.is_some_and(|class| {
        is_built_in(&class.provisioner) && local::unsupported_claim_reason(claim, class).is_some()
    });
    // A clone must not get a free volume, because that volume lacks the source's data. The
    // exception is a claim with a selector, which explicitly requests an existing volume.
    let needs_data = class.is_some_and(|class| is_built_in(&class.provisioner))
        && claim
            .spec
            .as_ref()
            .is_some_and(|spec| spec.data_source.is_some() && spec.selector.is_none());
    let place = if delayed || needs_data || (waits_for_consumer && !refused) {
        Place::Undecided
    } else {
        Place::Anywhere
    };
    if let Some(volume) = best_match(claim, volumes.iter().copied(), place) {
        return ClaimPlan::Bind(meta::name(&volume.metadata).to_owned());
    }
    if class_of_claim(claim).is_none()
        && let Some(default) = default
    {
        return ClaimPlan::SetDefaultClass(default.to_owned());
    }
    if delayed {
        let message = "waiting for first consumer to be created before binding";
        return ClaimPlan::Wait(PlannedEvent::new(
            Normal,
            reasons::WAIT_FOR_FIRST_CONSUMER,
            message.into(),
        ));
    }
    let name = class_of_claim(claim).unwrap_or_default();
    match class {
        _ if name.is_empty() => ClaimPlan::Wait(PlannedEvent::new(
            Normal,
            reasons::FAILED_BINDING,
            "no persistent volumes available for this claim and no storage class is set".into(),
        )),
        None => ClaimPlan::Wait(PlannedEvent::new(
            Warning,
            "ProvisioningFailed",
            messages::not_found("storageclass.storage.k8s.io", name),
        )),
        // This StorageClass provisions nothing. It is meant for volumes that users create manually.
        Some(class) if class.provisioner == "kubernetes.io/no-provisioner" => {
            ClaimPlan::Wait(PlannedEvent::new(
                Warning,
                "ProvisioningFailed",
                format!(
                    "no free volume fits the claim, and StorageClass \"{name}\" has no \
                     provisioner"
                ),
            ))
        }
        Some(_) => ClaimPlan::Provision,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::typed;

    fn claim_with_spec(spec: Value, annotations: Value) -> PersistentVolumeClaim {
        let mut object = json!({
            "metadata": {"name": "data", "namespace": "a", "uid": "u1", "annotations": annotations},
            "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": "fast",
                     "resources": {"requests": {"storage": "1Gi"}}},
        });
        for (key, value) in spec.as_object().unwrap() {
            object["spec"][key] = value.clone();
        }
        typed(object)
    }

    fn available_volume(name: &str, class: &str, reference: Value) -> PersistentVolume {
        typed(json!({
            "metadata": {"name": name},
            "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": class, "claimRef": reference,
                     "capacity": {"storage": "1Gi"}, "local": {"path": "/x"}},
            "status": {"phase": "Available"},
        }))
    }

    fn storage_class(provisioner: &str, mode: &str) -> StorageClass {
        typed(json!({
            "metadata": {"name": "fast"}, "provisioner": provisioner, "volumeBindingMode": mode,
        }))
    }

    #[test]
    fn a_claim_is_bound_provisioned_waits_or_is_lost() {
        let none = Value::Null;
        let plain = || claim_with_spec(json!({}), json!({}));
        let silent = || claim_with_spec(json!({"storageClassName": null}), json!({}));
        let named = |name: &str| claim_with_spec(json!({"volumeName": name}), json!({}));
        let bound = |name: &str| {
            claim_with_spec(json!({"volumeName": name}), json!({BIND_COMPLETED: "yes"}))
        };
        let chosen = || claim_with_spec(json!({}), json!({SELECTED_NODE: "n1"}));
        let mine = json!({"name": "data", "namespace": "a", "uid": "u1"});
        let other = json!({"name": "other", "namespace": "a", "uid": "u2"});
        let now = || Some(storage_class("x/y", "Immediate"));
        let later = || Some(storage_class("x/y", WAIT_FOR_CONSUMER));
        let free = || vec![available_volume("v", "fast", none.clone())];
        let with = |reference: &Value| vec![available_volume("v", "fast", reference.clone())];
        let copy = || {
            claim_with_spec(
                json!({"dataSource": {"kind": "PersistentVolumeClaim", "name": "old"}}),
                json!({}),
            )
        };
        let built_in = || Some(storage_class(skiff_api::volume::LOCAL_PROVISIONER, "Immediate"));
        let cases = [
            ("a clone takes no free volume", copy(), free(), built_in(), "Provision"),
            ("a clone takes its own", copy(), with(&mine), built_in(), "Bind v"),
            ("a driver's clone, as upstream", copy(), free(), now(), "Bind v"),
            ("free volume", plain(), free(), now(), "Bind v"),
            ("free volume, class is gone", plain(), free(), None, "Bind v"),
            ("none, make one", plain(), vec![], now(), "Provision"),
            (
                "none of its class",
                plain(),
                vec![available_volume("v", "slow", none.clone())],
                now(),
                "Provision",
            ),
            (
                "nobody makes them",
                plain(),
                vec![],
                Some(storage_class("kubernetes.io/no-provisioner", "Immediate")),
                "Wait ProvisioningFailed",
            ),
            ("no such class", plain(), vec![], None, "Wait ProvisioningFailed"),
            (
                "no class",
                claim_with_spec(json!({"storageClassName": ""}), json!({})),
                vec![],
                None,
                "Wait FailedBinding",
            ),
            ("says nothing", silent(), free(), None, "TakeClass usual"),
            (
                "says nothing, volume of no class",
                silent(),
                vec![available_volume("v", "", none.clone())],
                None,
                "Bind v",
            ),
            ("waits for a pod", plain(), free(), later(), "Wait WaitForFirstConsumer"),
            ("kept for it while it waits", plain(), with(&mine), later(), "Bind v"),
            ("pod has come", chosen(), vec![], later(), "Provision"),
            ("the scheduler passed over a free one", chosen(), free(), later(), "Provision"),
            ("provisioned for its pod", chosen(), with(&mine), later(), "Bind v"),
            (
                "only a static volume can serve it",
                claim_with_spec(json!({"selector": {}}), json!({SELECTED_NODE: "n1"})),
                free(),
                Some(storage_class(skiff_api::volume::LOCAL_PROVISIONER, WAIT_FOR_CONSUMER)),
                "Bind v",
            ),
            ("named and free", named("v"), free(), now(), "Bind v"),
            ("named, not there", named("v"), vec![], now(), "WaitQuietly"),
            ("named, of another", named("v"), with(&other), now(), "Wait FailedBinding"),
            (
                "named, does not fit",
                named("v"),
                vec![available_volume("v", "slow", none.clone())],
                now(),
                "Wait VolumeMismatch",
            ),
            ("bound", bound("v"), with(&mine), now(), "Bind v"),
            (
                "calls itself bound to a reserved volume",
                bound("v"),
                with(&json!({"name": "data", "namespace": "b"})),
                now(),
                "Lost ClaimMisbound",
            ),
            ("bound, volume is gone", bound("v"), vec![], now(), "Lost ClaimLost"),
            ("bound, name is gone", bound(""), vec![], now(), "Lost ClaimLost"),
            (
                "bound to the volume of another",
                bound("v"),
                with(&other),
                now(),
                "Lost ClaimMisbound",
            ),
        ];
        for (name, claim, volumes, class, expected) in cases {
            let volumes: Vec<_> = volumes.iter().collect();
            let planned = match plan_claim(&claim, &volumes, class.as_ref(), Some("usual")) {
                ClaimPlan::Bind(volume) => format!("Bind {volume}"),
                ClaimPlan::SetDefaultClass(class) => format!("TakeClass {class}"),
                ClaimPlan::Provision => "Provision".into(),
                ClaimPlan::Wait(note) => format!("Wait {}", note.reason),
                ClaimPlan::WaitQuietly => "WaitQuietly".into(),
                ClaimPlan::Lost(note) => format!("Lost {}", note.reason),
            };
            assert_eq!(planned, expected, "{name}");
        }
    }
}
