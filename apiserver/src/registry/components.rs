//! Serves `componentstatuses`, by which older clients check a cluster's health.
//!
//! Store, controllers and scheduler are parts of one process, and the last two run
//! whenever the store has a leader. So all three statuses depend only on that.

use bytes::Bytes;
use serde_json::{Value, json};
use skiff_api::catalogue::Resource;

use crate::error::ApiError;
use crate::stored::object;

/// Upstream's warning about the kind.
pub(super) const DEPRECATION_WARNING: &str = "v1 ComponentStatus is deprecated in v1.19+";

/// All components, with upstream's names.
pub(super) fn list_statuses(resource: &Resource, has_leader: bool) -> Result<Vec<Bytes>, ApiError> {
    let names = ["controller-manager", "etcd-0", "scheduler"];
    names
        .into_iter()
        .map(|name| encode_status(resource, &component_status(name, has_leader)))
        .collect()
}

/// One component by name.
pub(super) fn get_status(resource: &Resource, has_leader: bool, name: &str) -> Option<Bytes> {
    let statuses = list_statuses(resource, has_leader).ok()?;
    statuses.into_iter().find(|bytes| {
        object::decode(bytes).is_ok_and(|component| object::meta(&component, "name") == name)
    })
}

fn encode_status(resource: &Resource, component: &Value) -> Result<Bytes, ApiError> {
    Ok(object::encode(resource, component, "")?.0)
}

fn component_status(name: &str, has_leader: bool) -> Value {
    let condition = match has_leader {
        true => json!({"type": "Healthy", "status": "True", "message": "ok"}),
        false => {
            json!({"type": "Healthy", "status": "False", "error": "the masters have no leader"})
        }
    };
    json!({"metadata": {"name": name}, "conditions": [condition]})
}
