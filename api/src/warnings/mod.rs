//! Warnings about valid objects. They report deprecated fields, probable mistakes, and fields that
//! have no effect in Skiff.
//!
//! Each kind's catalogue entry specifies the function that produces the kind's warnings. These
//! functions get valid objects whose defaults are set. They read the objects as JSON, because most
//! writes cause no warning and then cost only a few look-ups. If Kubernetes has the same warning,
//! Skiff uses the same text, because users search for it.

mod address;
mod definition;
mod labels;
mod network;
mod own_keys;
mod pod;
mod ports;
mod quota;
mod storage;
mod virtual_paths;
mod without_effect;
mod workload;

use serde_json::Value;

use crate::catalogue::Resource;
use crate::quantity::Quantity;

pub(crate) use self::definition::warn_about_unknown_crd_formats;
pub use self::labels::node;
pub(crate) use self::labels::{csi_storage_capacity, runtime_class, storage_class};
pub use self::network::{api_service, service};
pub(crate) use self::network::{
    endpoint_slice, endpoints, ingress, network_policy, service_account,
};
pub use self::pod::pod;
pub(crate) use self::quota::warn_if_quota_requests_exceed_limits;
pub(crate) use self::storage::csi_driver;
pub(crate) use self::storage::{persistent_volume, persistent_volume_claim};
pub(crate) use self::workload::{cron_job, workload};
pub use self::workload::{job, template};
pub(crate) use self::workload::{stateful_set, warn_about_daemon_set};

/// Maximum number of warnings in a response.
const MAX_WARNINGS: usize = 100;

/// For these kinds, an update reports only new warnings. It leaves out the warnings that the stored
/// object already caused.
const KINDS_WARNED_ONCE: &[&str] = &[
    "CSIDriver",
    "CustomResourceDefinition",
    "EndpointSlice",
    "Ingress",
    "Pod",
    "ResourceQuota",
    "ServiceAccount",
];

/// A function that inspects an object of one kind, and adds its warnings to a [`Warnings`] list.
pub type Warn = fn(&Value, &mut Warnings);

/// Collects the warnings about one object. Only the first hundred warnings are kept.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Warnings(Vec<String>);

impl Warnings {
    /// Runs the warning function `warn` on an object, and returns the warnings.
    pub fn about(object: &Value, warn: Warn) -> Vec<String> {
        let mut warnings = Self::default();
        warn(object, &mut warnings);
        warnings.0
    }

    /// Returns all warnings about a create or an update of an object of a built-in kind.
    ///
    /// In two cases, an update leaves out the warnings that the `old` object already caused:
    /// - The update changes nothing but the metadata or the status.
    /// - Kubernetes never repeats warnings for the object's kind, such as Pod.
    pub fn about_write(kind: &Resource, object: &Value, old: Option<&Value>) -> Vec<String> {
        let all_warnings_about = |object| {
            let mut warnings = Self::default();
            own_keys::check_skiff_keys(kind.kind, object, &mut warnings);
            without_effect::check_built_in_object(kind, object, &mut warnings);
            if let Some(warn) = kind.warn {
                warn(object, &mut warnings);
            }
            warnings.0
        };
        let mut warnings = all_warnings_about(object);
        let Some(old) = old.filter(|_| !warnings.is_empty()) else { return warnings };
        let already_reported = if KINDS_WARNED_ONCE.contains(&kind.kind)
            || is_same_except_metadata_and_status(old, object)
        {
            all_warnings_about(old)
        } else {
            Vec::new()
        };
        warnings.retain(|warning| {
            !already_reported.contains(warning) && !warning.starts_with("metadata.name:")
        });
        warnings
    }

    /// Returns the warnings about fields and values of a custom resource that have no effect.
    /// Warnings that the `old` object already caused are left out.
    pub fn about_custom_write(object: &Value, old: Option<&Value>) -> Vec<String> {
        Self::warnings_introduced_by_update(object, old, |object, warnings| {
            own_keys::check_custom_resource(object, warnings);
            without_effect::check_custom_resource(object, warnings);
        })
    }

    /// Returns the warnings for a write to a pod's subresource `ephemeralcontainers`. Skiff stores
    /// but ignores some fields of an ephemeral container. Each newly added field of that sort
    /// causes one warning.
    pub fn about_ephemeral_containers(pod: &Value, old: Option<&Value>) -> Vec<String> {
        Self::warnings_introduced_by_update(pod, old, without_effect::check_ephemeral_containers)
    }

    /// Returns the warnings that `warn` reports for `object`, but not for the `old` object.
    fn warnings_introduced_by_update(
        object: &Value,
        old: Option<&Value>,
        warn: Warn,
    ) -> Vec<String> {
        let already_reported = old.map(|old| Self::about(old, warn)).unwrap_or_default();
        Self::about(object, warn)
            .into_iter()
            .filter(|warning| !already_reported.contains(warning))
            .collect()
    }

    fn add(&mut self, warning: String) {
        if self.0.len() < MAX_WARNINGS {
            self.0.push(warning);
        }
    }

    /// Adds a warning about the field at `path`, in the form `path: warning`.
    fn add_for_field(&mut self, path: &str, warning: &str) {
        self.add(format!("{path}: {warning}"));
    }

    /// Adds a warning if the quantity of `resource` in `amounts` is not a whole number of bytes,
    /// such as `400m`.
    fn check_whole_bytes(&mut self, path: &str, amounts: &Value, resource: &str) {
        let Some(text) = amounts[resource].as_str() else { return };
        let millis = text.parse::<Quantity>().map_or(0, Quantity::millis);
        if millis % 1000 != 0 {
            let warning = format!("fractional byte value {text:?} is invalid, must be an integer");
            self.add_for_field(&format!("{path}[{resource}]"), &warning);
        }
    }

    /// Adds a warning for each annotation in `deprecated` that the object has. Each entry of
    /// `deprecated` is a key with its warning text.
    fn check_deprecated_annotations(
        &mut self,
        path: &str,
        object: &Value,
        deprecated: &[(&str, &str)],
    ) {
        for (key, warning) in deprecated {
            if object["metadata"]["annotations"].get(key).is_some() {
                self.add_for_field(&format!("{path}metadata.annotations[{key}]"), warning);
            }
        }
    }
}

/// Returns whether two objects are equal in all fields except `metadata` and `status`.
fn is_same_except_metadata_and_status(old: &Value, new: &Value) -> bool {
    let mut fields = [old, new].into_iter().filter_map(Value::as_object).flat_map(|map| map.keys());
    fields.all(|field| matches!(field.as_str(), "metadata" | "status") || old[field] == new[field])
}

/// Iterates over the items of a JSON list, each with its field path, such as `spec.volumes[0]`. A
/// missing list counts as empty.
fn items_with_paths<'a>(
    list: &'a Value,
    path: &str,
) -> impl Iterator<Item = (String, &'a Value)> + use<'a> {
    // The path is copied only if there are items, because most lists are missing or empty.
    let non_empty_list = list.as_array().filter(|list| !list.is_empty());
    let list_with_path = non_empty_list.map(|list| (list, path.to_owned()));
    list_with_path.into_iter().flat_map(|(list, path)| {
        let items = list.iter().enumerate();
        items.map(move |(index, item)| (format!("{path}[{index}]"), item))
    })
}

#[cfg(test)]
mod tests;
