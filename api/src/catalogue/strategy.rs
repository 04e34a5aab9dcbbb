//! Special cases of creating and updating objects, which only a few kinds need. For example, a
//! change to a Deployment's annotations increments its generation.

use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::typed::{decode_for_validation, modify_json_as_rust_type};
use super::{FieldError, Part, Resource, Validate};
use crate::field::Errors;
use crate::kinds::core::{node, persistent_volume_claim, pod, service};
use crate::kinds::{apps, certificates, resource};
use crate::meta::rfc3339;
use crate::untyped::Place as _;
use crate::validation::ratchet;

/// Sets the initial values of the kind-specific fields that [`prepare_update`] later keeps up to
/// date. `kind` is the API group and the kind.
pub(super) fn prepare_create(kind: (&str, &str), new: &mut Value) {
    if kind == ("apps", "DaemonSet") {
        apps::daemon_set::update_template_generation(new, None);
    }
}

/// Sets those kind-specific fields in an update that depend on the stored object. This function
/// runs a second time after mutating admission.
pub(super) fn prepare_update(kind: (&str, &str), new: &mut Value, old: &Value, part: Part) {
    match (kind, part) {
        (("", "Node"), _) => node::prepare_update(new, old),
        (("", "PersistentVolumeClaim"), Part::Main) => modify_json_as_rust_type(
            new,
            Some(persistent_volume_claim::data_source::prepare_function_for_update(old)),
        ),
        (("", "Pod"), Part::Main) => pod::update::ignore_new_stop_signals(new, old),
        (("", "Pod"), Part::Status) => pod::status::prepare_status_update(new, old),
        (("", "Service"), Part::Main) => {
            modify_json_as_rust_type(new, Some(service::prepare_update))
        }
        // A Deployment's annotations are part of its desired state, because the controller copies
        // them to the ReplicaSets.
        (("apps", "Deployment"), Part::Main) => bump_generation_if_changed("annotations", new, old),
        (("apps", "DaemonSet"), Part::Main) => {
            apps::daemon_set::update_template_generation(new, Some(old))
        }
        ((_, "EndpointSlice"), _) => bump_generation_if_changed("labels", new, old),
        ((_, "CertificateSigningRequest"), Part::Status) => {
            certificates::preserve_approval_condition(new, old)
        }
        ((_, "ResourceClaim"), Part::Status) => {
            resource::claim_status::drop_status_of_released_devices(new, old)
        }
        _ => {}
    }
}

/// Increments the object's generation if the given field of `metadata` has changed.
fn bump_generation_if_changed(field: &str, new: &mut Value, old: &Value) {
    if new["metadata"][field] != old["metadata"][field] {
        let generation = old["metadata"]["generation"].as_i64().unwrap_or(0);
        new.put(&["metadata", "generation"], generation + 1);
    }
}

impl Resource {
    /// Validates a new object that was generated from a stored template, a static pod's file or a
    /// node's settings.
    ///
    /// Such a source may be older than a validation rule. So this function skips the portability
    /// rules, which only ensure that a manifest also works on Kubernetes. It applies all rules that
    /// Skiff's components rely on.
    pub fn validate_derived(&self, object: &Value) -> Vec<FieldError> {
        fn validate_without_portability<T: Validate + DeserializeOwned>(
            object: &Value,
        ) -> Vec<FieldError> {
            match decode_for_validation::<T>(object) {
                Ok(typed) => typed.collect_errors(Errors::without_kubernetes_only_rules()),
                Err(error) => vec![error],
            }
        }
        match (self.group, self.plural) {
            ("", "pods") => validate_without_portability::<Pod>(object),
            ("", "persistentvolumes") => validate_without_portability::<PersistentVolume>(object),
            ("", "persistentvolumeclaims") => {
                validate_without_portability::<PersistentVolumeClaim>(object)
            }
            ("apps", "replicasets") => validate_without_portability::<ReplicaSet>(object),
            ("batch", "jobs") => validate_without_portability::<Job>(object),
            _ => self.behaviour.validate_create(object),
        }
    }

    /// Returns the validation errors that mutating admission has introduced into a new object.
    /// `sent` is the object before mutating admission. Errors that `sent` already had are left out.
    pub fn validate_mutations(&self, object: &Value, mut sent: Value) -> Vec<FieldError> {
        ratchet::drop_existing_errors(self.behaviour.validate_create(object), || {
            self.behaviour.prepare_create(&mut sent);
            self.behaviour.validate_create(&sent)
        })
    }

    /// Updates `status.lastPhaseTransitionTime` of a PersistentVolume when its phase changes,
    /// unless the client has set a new time itself. Does nothing for other kinds.
    pub fn stamp_update(&self, new: &mut Value, old: &Value, now: jiff::Timestamp) {
        const TIME_FIELD: &str = "lastPhaseTransitionTime";
        if (self.group, self.plural) != ("", "persistentvolumes") {
            return;
        }
        let status = new.place(&["status"]);
        let old = &old["status"];
        if !status[TIME_FIELD].is_null() && status[TIME_FIELD] != old[TIME_FIELD] {
            return;
        }
        if status["phase"] != old["phase"] {
            status.put(&[TIME_FIELD], rfc3339(now));
        } else if let Some(time) = old.get(TIME_FIELD) {
            status.put(&[TIME_FIELD], time.clone());
        }
    }
}
