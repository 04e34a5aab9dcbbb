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
pub(super) const WARNING: &str = "v1 ComponentStatus is deprecated in v1.19+";

/// All components, with upstream's names.
pub(super) fn all(resource: &Resource, has_leader: bool) -> Result<Vec<Bytes>, ApiError> {
    let names = ["controller-manager", "etcd-0", "scheduler"];
    names.into_iter().map(|name| encoded(resource, &component(name, has_leader))).collect()
}

/// One component by name.
pub(super) fn one(resource: &Resource, has_leader: bool, name: &str) -> Option<Bytes> {
    let all = all(resource, has_leader).ok()?;
    all.into_iter().find(|bytes| {
        object::decode(bytes).is_ok_and(|component| object::meta(&component, "name") == name)
    })
}

fn encoded(resource: &Resource, component: &Value) -> Result<Bytes, ApiError> {
    Ok(object::encode(resource, component, "")?.0)
}

fn component(name: &str, has_leader: bool) -> Value {
    let condition = match has_leader {
        true => json!({"type": "Healthy", "status": "True", "message": "ok"}),
        false => {
            json!({"type": "Healthy", "status": "False", "error": "the masters have no leader"})
        }
    };
    json!({"metadata": {"name": name}, "conditions": [condition]})
}
