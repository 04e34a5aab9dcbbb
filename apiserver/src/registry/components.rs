//! Serves `componentstatuses`, which older clients read to check a cluster's health.
//!
//! In Skiff, the store, the controllers and the scheduler are parts of one process. The controllers
//! and the scheduler run whenever the store has a leader. So all three components are reported as
//! healthy exactly when the store has a leader.

use bytes::Bytes;
use serde_json::{Value, json};
use skiff_api::catalogue::Resource;

use crate::error::ApiError;
use crate::stored::object;

/// The deprecation warning that Kubernetes sends for ComponentStatus.
pub(super) const DEPRECATION_WARNING: &str = "v1 ComponentStatus is deprecated in v1.19+";

/// Returns the encoded ComponentStatus of every component, under the names that Kubernetes uses.
pub(super) fn list_component_statuses(
    resource: &Resource,
    has_leader: bool,
) -> Result<Vec<Bytes>, ApiError> {
    let names = ["controller-manager", "etcd-0", "scheduler"];
    names
        .into_iter()
        .map(|name| encode_status(resource, &component_status(name, has_leader)))
        .collect()
}

/// Returns the encoded ComponentStatus with the given name, or `None` if there is no such
/// component.
pub(super) fn get_status(resource: &Resource, has_leader: bool, name: &str) -> Option<Bytes> {
    let statuses = list_component_statuses(resource, has_leader).ok()?;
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
