//! Warnings about valid objects with deprecated fields, probable mistakes, or fields
//! without effect.
//!
//! The catalogue names the function for each kind. These functions read
//! defaulted, valid objects as JSON, since most writes cause no warning and then
//! cost only a few look-ups. Messages are upstream's, because users search for
//! them.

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

pub(crate) use self::definition::custom_resource_definition;
pub use self::labels::{csi_storage_capacity, node, runtime_class, storage_class};
pub use self::network::{
    api_service, endpoint_slice, endpoints, ingress, network_policy, service, service_account,
};
pub use self::pod::pod;
pub(crate) use self::quota::resource_quota;
pub(crate) use self::storage::csi_driver;
pub use self::storage::{persistent_volume, persistent_volume_claim};
pub use self::workload::{cron_job, job, template, workload};
pub(crate) use self::workload::{daemon_set, stateful_set};

/// Maximum number of warnings in a response.
const MAX_WARNINGS: usize = 100;

/// Kinds whose updates get only new warnings.
const KINDS_WARNED_ONCE: &[&str] = &[
    "CSIDriver",
    "CustomResourceDefinition",
    "EndpointSlice",
    "Ingress",
    "Pod",
    "ResourceQuota",
    "ServiceAccount",
];

/// Adds the warnings about an object.
pub type Warn = fn(&Value, &mut Warnings);

/// The warnings about one object, the first hundred of them.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Warnings(Vec<String>);

impl Warnings {
    /// Runs a kind's function on an object and returns the warnings.
    pub fn about(object: &Value, warn: Warn) -> Vec<String> {
        let mut warnings = Self::default();
        warn(object, &mut warnings);
        warnings.0
    }

    /// All warnings about a create or an update of a built-in kind.
    ///
    /// An update repeats those of the `old` object only if it changes more than the
    /// metadata, and only for the kinds for which upstream does.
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

    /// The fields and values without effect that a write adds to a custom object.
    pub fn about_custom_write(object: &Value, old: Option<&Value>) -> Vec<String> {
        Self::new_since_old_object(object, old, |object, warnings| {
            own_keys::check_custom_resource(object, warnings);
            without_effect::check_custom_resource(object, warnings);
        })
    }

    /// The fields without effect that a write of `ephemeralcontainers` adds to a pod.
    pub fn about_ephemeral_containers(pod: &Value, old: Option<&Value>) -> Vec<String> {
        Self::new_since_old_object(pod, old, without_effect::check_ephemeral_containers)
    }

    fn new_since_old_object(object: &Value, old: Option<&Value>, warn: Warn) -> Vec<String> {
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

    /// Warns about the field at a path.
    fn add_for_field(&mut self, path: &str, warning: &str) {
        self.add(format!("{path}: {warning}"));
    }

    /// Warns about fractions of a byte.
    fn check_whole_bytes(&mut self, path: &str, amounts: &Value, resource: &str) {
        let Some(text) = amounts[resource].as_str() else { return };
        let millis = text.parse::<Quantity>().map_or(0, Quantity::millis);
        if millis % 1000 != 0 {
            let warning = format!("fractional byte value {text:?} is invalid, must be an integer");
            self.add_for_field(&format!("{path}[{resource}]"), &warning);
        }
    }

    /// Warns about annotations without effect.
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

/// Whether two objects differ in nothing but metadata and status.
fn is_same_except_metadata_and_status(old: &Value, new: &Value) -> bool {
    let mut fields = [old, new].into_iter().filter_map(Value::as_object).flat_map(|map| map.keys());
    fields.all(|field| matches!(field.as_str(), "metadata" | "status") || old[field] == new[field])
}

/// The items of a list that may be missing, with their paths.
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
