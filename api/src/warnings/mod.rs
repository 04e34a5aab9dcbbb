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

pub(crate) use self::definition::definition;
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
const MOST: usize = 100;

/// Kinds whose updates get only new warnings.
const WARNED_ONCE: &[&str] = &[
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
        let all = |object| {
            let mut warnings = Self::default();
            own_keys::warn(kind.kind, object, &mut warnings);
            without_effect::warn(kind, object, &mut warnings);
            if let Some(warn) = kind.warn {
                warn(object, &mut warnings);
            }
            warnings.0
        };
        let mut warnings = all(object);
        let Some(old) = old.filter(|_| !warnings.is_empty()) else { return warnings };
        let known = if WARNED_ONCE.contains(&kind.kind) || same_spec(old, object) {
            all(old)
        } else {
            Vec::new()
        };
        warnings.retain(|it| !known.contains(it) && !it.starts_with("metadata.name:"));
        warnings
    }

    /// The fields and values without effect that a write adds to a custom object.
    pub fn about_custom_write(object: &Value, old: Option<&Value>) -> Vec<String> {
        Self::added(object, old, |object, warnings| {
            own_keys::custom(object, warnings);
            without_effect::custom(object, warnings);
        })
    }

    /// The fields without effect that a write of `ephemeralcontainers` adds to a pod.
    pub fn about_ephemeral_containers(pod: &Value, old: Option<&Value>) -> Vec<String> {
        Self::added(pod, old, without_effect::ephemeral_containers)
    }

    fn added(object: &Value, old: Option<&Value>, warn: Warn) -> Vec<String> {
        let known = old.map(|old| Self::about(old, warn)).unwrap_or_default();
        Self::about(object, warn).into_iter().filter(|it| !known.contains(it)).collect()
    }

    fn add(&mut self, warning: String) {
        if self.0.len() < MOST {
            self.0.push(warning);
        }
    }

    /// Warns about the field at a path.
    fn at(&mut self, path: &str, warning: &str) {
        self.add(format!("{path}: {warning}"));
    }

    /// Warns about fractions of a byte.
    fn whole_bytes(&mut self, path: &str, amounts: &Value, resource: &str) {
        let Some(text) = amounts[resource].as_str() else { return };
        let millis = text.parse::<Quantity>().map_or(0, Quantity::millis);
        if millis % 1000 != 0 {
            let warning = format!("fractional byte value {text:?} is invalid, must be an integer");
            self.at(&format!("{path}[{resource}]"), &warning);
        }
    }

    /// Warns about annotations without effect.
    fn annotations(&mut self, path: &str, object: &Value, old: &[(&str, &str)]) {
        for (key, warning) in old {
            if object["metadata"]["annotations"].get(key).is_some() {
                self.at(&format!("{path}metadata.annotations[{key}]"), warning);
            }
        }
    }
}

/// Whether two objects differ in nothing but metadata and status.
fn same_spec(old: &Value, new: &Value) -> bool {
    let mut fields = [old, new].into_iter().filter_map(Value::as_object).flat_map(|map| map.keys());
    fields.all(|field| matches!(field.as_str(), "metadata" | "status") || old[field] == new[field])
}

/// The items of a list that may be missing, with their paths.
fn items<'a>(list: &'a Value, path: &str) -> impl Iterator<Item = (String, &'a Value)> + use<'a> {
    let list = list.as_array().filter(|list| !list.is_empty()).map(|list| (list, path.to_owned()));
    list.into_iter().flat_map(|(list, path)| {
        let items = list.iter().enumerate();
        items.map(move |(at, item)| (format!("{path}[{at}]"), item))
    })
}

#[cfg(test)]
mod tests;
