//! Recognizes the pods of workloads that are older than the cluster's annotation `VALIDATED_SINCE`.
//! Before that time, pods were not validated again after admission had changed them.
//!
//! A LimitRange or a webhook may make such pods invalid. They must be accepted nevertheless, so
//! that these workloads keep running.

use serde_json::Value;
use skiff_api::meta;
use skiff_api::untyped::{items, text};
use skiff_api::upgrade::VALIDATED_SINCE;

use super::Objects;

/// Returns whether the pod's workload was created before this cluster began to validate pods after
/// admission. That time is saved in the annotation [`VALIDATED_SINCE`]. The workload is the pod's
/// controller, or that controller's Deployment or CronJob.
pub(crate) fn is_workload_older_than_pod_validation(objects: &Objects, pod: &Value) -> bool {
    let system = objects.get("", "namespaces", "", "kube-system").unwrap_or_default();
    let since = meta::annotation(&system, VALIDATED_SINCE).and_then(meta::parse_time);
    let direct_owner = controlling_owner(objects, pod);
    let owners = std::iter::successors(direct_owner, |owner| controlling_owner(objects, owner));
    let created = |owner: Value| meta::parse_time(meta::text(&owner, "creationTimestamp"));
    owners.take(2).filter_map(created).any(|created| since.is_none_or(|since| created < since))
}

fn controlling_owner(objects: &Objects, object: &Value) -> Option<Value> {
    let owners = items(&object["metadata"]["ownerReferences"]);
    let owner = owners.iter().find(|owner| owner["controller"] == true)?;
    let (group, _) = meta::split_api_version(text(&owner["apiVersion"]));
    // Derive the resource name from the owner's kind, for example `replicasets` from `ReplicaSet`.
    // Adding an "s" works for all built-in workload kinds.
    let plural = format!("{}s", text(&owner["kind"]).to_lowercase());
    let stored_owner =
        objects.get(group, &plural, meta::namespace(object), text(&owner["name"]))?;
    (owner["uid"] == meta::uid(&stored_owner)).then_some(stored_owner)
}
