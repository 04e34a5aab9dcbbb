//! Warnings about valid objects with deprecated fields or probable mistakes.
//!
//! The catalogue names the function for each kind. These functions read
//! defaulted, valid objects as JSON, since most writes cause no warning and then
//! cost only a few look-ups. Messages are upstream's, because users search for
//! them.

mod address;
mod labels;
mod network;
mod pod;
mod ports;
mod storage;
mod virtual_paths;
mod workload;

use serde_json::Value;

use crate::quantity::Quantity;

pub use self::labels::{csi_storage_capacity, node, runtime_class, storage_class};
pub use self::network::{
    api_service, endpoint_slice, endpoints, ingress, network_policy, service, service_account,
};
pub use self::pod::pod;
pub use self::storage::{persistent_volume, persistent_volume_claim};
pub use self::workload::{cron_job, job, template, workload};

/// Maximum number of warnings in a response.
const MOST: usize = 100;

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
