//! Steps of a write that only a few kinds have.

use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::typed::{change, read};
use super::{FieldError, Part, Resource, Validate};
use crate::field::Errors;
use crate::kinds::core::{node, persistent_volume_claim, pod, service};
use crate::kinds::{apps, certificates, resource};
use crate::meta::rfc3339;
use crate::untyped::Place as _;
use crate::validation::ratchet;

/// Sets the fields of a new object that [`prepare_update`] maintains.
pub(super) fn prepare_create(kind: (&str, &str), new: &mut Value) {
    if kind == ("apps", "DaemonSet") {
        apps::daemon_set::count_templates(new, None);
    }
}

/// Sets the fields of an update that depend on the stored object. It runs again after
/// mutating admission.
pub(super) fn prepare_update(kind: (&str, &str), new: &mut Value, old: &Value, part: Part) {
    match (kind, part) {
        (("", "Node"), _) => node::prepare_update(new, old),
        (("", "PersistentVolumeClaim"), Part::Main) => {
            change(new, Some(persistent_volume_claim::data_source::on_update(old)))
        }
        (("", "Pod"), Part::Main) => pod::update::ignore_new_stop_signals(new, old),
        (("", "Pod"), Part::Status) => pod::status::prepare(new, old),
        (("", "Service"), Part::Main) => change(new, Some(service::prepare_update)),
        // Its annotations are desired state: the controller copies them to ReplicaSets.
        (("apps", "Deployment"), Part::Main) => count_as_desired("annotations", new, old),
        (("apps", "DaemonSet"), Part::Main) => apps::daemon_set::count_templates(new, Some(old)),
        ((_, "EndpointSlice"), _) => count_as_desired("labels", new, old),
        ((_, "CertificateSigningRequest"), Part::Status) => certificates::keep_decision(new, old),
        ((_, "ResourceClaim"), Part::Status) => resource::claim_status::drop_released(new, old),
        _ => {}
    }
}

/// Raises the generation if a field of the metadata changes.
fn count_as_desired(field: &str, new: &mut Value, old: &Value) {
    if new["metadata"][field] != old["metadata"][field] {
        let generation = old["metadata"]["generation"].as_i64().unwrap_or(0);
        new.put(&["metadata", "generation"], generation + 1);
    }
}

impl Resource {
    /// Validates a new object that comes from a stored template, a static pod's file or
    /// a node's settings.
    ///
    /// Those may be older than a rule. So this skips the portability rules, which only
    /// keep manifests fit for Kubernetes, and applies all that components rely on.
    pub fn validate_derived(&self, object: &Value) -> Vec<FieldError> {
        fn check<T: Validate + DeserializeOwned>(object: &Value) -> Vec<FieldError> {
            match read::<T>(object) {
                Ok(typed) => typed.collect_errors(Errors::without_portability()),
                Err(error) => vec![error],
            }
        }
        match (self.group, self.plural) {
            ("", "pods") => check::<Pod>(object),
            ("", "persistentvolumes") => check::<PersistentVolume>(object),
            ("", "persistentvolumeclaims") => check::<PersistentVolumeClaim>(object),
            ("apps", "replicasets") => check::<ReplicaSet>(object),
            ("batch", "jobs") => check::<Job>(object),
            _ => self.behaviour.validate_create(object),
        }
    }

    /// The errors of a new object that it lacked as it was `sent`, before mutating admission.
    pub fn validate_mutations(&self, object: &Value, mut sent: Value) -> Vec<FieldError> {
        ratchet::new_errors(self.behaviour.validate_create(object), || {
            self.behaviour.prepare_create(&mut sent);
            self.behaviour.validate_create(&sent)
        })
    }

    /// Sets the time of a PersistentVolume's last change of phase, unless the client has.
    pub fn stamp_update(&self, new: &mut Value, old: &Value, now: jiff::Timestamp) {
        const TIME: &str = "lastPhaseTransitionTime";
        if (self.group, self.plural) != ("", "persistentvolumes") {
            return;
        }
        let status = new.place(&["status"]);
        let old = &old["status"];
        if !status[TIME].is_null() && status[TIME] != old[TIME] {
            return;
        }
        if status["phase"] != old["phase"] {
            status.put(&[TIME], rfc3339(now));
        } else if let Some(time) = old.get(TIME) {
            status.put(&[TIME], time.clone());
        }
    }
}
