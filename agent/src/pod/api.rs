//! Writes to the API for pod workers. A worker writes its pod's status, creates the mirror pod of a
//! static pod, and deletes the Pod object after the clean-up.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use kube::Client;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use serde_json::{Value, json};
use skiff_api::conditions;
use skiff_api::pod::uid;
use skiff_api::untyped::Place as _;
use skiff_client::Api;

use super::context::Context;
use super::model::fields;
use super::status::is_agent_condition;
use crate::revision::{Revision, revision_of};

/// Deletes the Pod object from the API without a grace period. The call also succeeds if the object
/// is already deleted, or if a new pod now has the same name.
pub(crate) async fn delete_object(client: &Client, pod: &Pod) -> anyhow::Result<()> {
    let params = DeleteParams {
        preconditions: Some(Preconditions {
            uid: pod.metadata.uid.clone(),
            resource_version: None,
        }),
        ..DeleteParams::default().grace_period(0)
    };
    match pods_api(client, pod).delete(fields::name(pod), &params).await {
        Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(()),
        Err(error) => Err(error.into()),
        Ok(()) => Ok(()),
    }
}

/// Creates the mirror pod of a static pod in the API. Returns `None` if a pod with this name
/// already exists.
pub(super) async fn create_mirror_pod(
    ctx: &Context,
    mirror: &Pod,
) -> anyhow::Result<Option<Arc<Pod>>> {
    match pods_api(&ctx.client, mirror).create(&PostParams::default(), mirror).await {
        Ok(created) => Ok(Some(Arc::new(created))),
        Err(kube::Error::Api(status)) if status.reason == "AlreadyExists" => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Returns an API client for the pods in the namespace of `pod`.
fn pods_api(client: &Client, pod: &Pod) -> Api<Pod> {
    Api::namespaced(client.clone(), fields::namespace(pod))
}

/// Writes the pod's status to the API, and returns the pod's new revision. Returns `None` if the
/// pod no longer exists.
pub(crate) async fn write_status(
    client: &Client,
    pod: &Pod,
    status: &PodStatus,
) -> anyhow::Result<Option<Revision>> {
    let patch = status_patch(pod, status)?;
    let params = PatchParams::default();
    let patch = Patch::Strategic(patch);
    match pods_api(client, pod).patch_status_for_metadata(fields::name(pod), &params, &patch).await
    {
        Err(kube::Error::Api(rejection)) if matches!(rejection.code, 404 | 409) => Ok(None),
        Err(error) => Err(error.into()),
        Ok(written) => Ok(revision_of(&written)),
    }
}

/// Builds the strategic merge patch that replaces the pod's current status by `status`. The patch
/// contains the pod's UID. So the API server rejects the patch if a new pod has the same name.
fn status_patch(pod: &Pod, status: &PodStatus) -> serde_json::Result<Value> {
    let mut body = serde_json::to_value(status)?;
    let old_status = pod.status.as_ref();

    // A patch removes a field only if it sets the field to null.
    for key in ["reason", "message", "podIP", "podIPs"] {
        if body.get(key).is_none() {
            body.put(&[key], Value::Null);
        }
    }

    // The API server merges lists of addresses by value, which would keep the old addresses.
    // So a changed list gets a directive that replaces the whole list.
    let pod_ips_changed =
        old_status.is_some_and(|old| old.pod_ips.is_some() && old.pod_ips != status.pod_ips);
    let host_ips_changed =
        old_status.is_some_and(|old| old.host_ips.is_some() && old.host_ips != status.host_ips);
    for (key, has_changed) in [("podIPs", pod_ips_changed), ("hostIPs", host_ips_changed)] {
        if has_changed && let Some(Value::Array(ips)) = body.get_mut(key) {
            ips.push(json!({"$patch": "replace"}));
        }
    }

    // The API server merges conditions too. So the patch must explicitly delete each of the
    // agent's conditions that the new status no longer has.
    let is_kept = |kind: &str| conditions::find(status.conditions.iter().flatten(), kind).is_some();
    let old_conditions = old_status.and_then(|old| old.conditions.as_ref()).into_iter().flatten();
    let deletions = old_conditions
        .filter(|condition| is_agent_condition(condition) && !is_kept(&condition.type_))
        .map(|condition| json!({"type": condition.type_, "$patch": "delete"}));
    if let Some(Value::Array(conditions)) = body.get_mut("conditions") {
        for condition in conditions.iter_mut() {
            for key in ["reason", "message"] {
                if condition.get(key).is_none() {
                    condition.put(&[key], Value::Null);
                }
            }
        }
        conditions.extend(deletions);
    }
    Ok(json!({"metadata": {"uid": uid(pod)}, "status": body}))
}

#[cfg(test)]
mod tests {
    use super::super::testing::pod;
    use super::*;

    #[test]
    fn removed_fields_are_deleted_by_the_patch() {
        let status = |value: Value| -> PodStatus { serde_json::from_value(value).unwrap() };
        let mut pod = pod(json!({"containers": []}));
        pod.status = Some(status(json!({
            "reason": "Evicted",
            "podIPs": [{"ip": "10.0.0.1"}],
            "conditions": [
                {"type": "Ready", "status": "False", "reason": "ContainersNotReady", "message": "m"},
                {"type": "PodResizePending", "status": "True", "reason": "Deferred"},
                {"type": "example.com/theirs", "status": "True"},
            ],
        })));
        let new = status(json!({
            "podIPs": [{"ip": "10.0.0.2"}],
            "conditions": [{"type": "Ready", "status": "True"}],
        }));
        let patch = status_patch(&pod, &new).unwrap();
        assert_eq!(
            patch["status"]["conditions"],
            json!([
                {"type": "Ready", "status": "True", "reason": null, "message": null},
                {"type": "PodResizePending", "$patch": "delete"},
            ])
        );
        assert_eq!(patch["status"]["podIPs"], json!([{"ip": "10.0.0.2"}, {"$patch": "replace"}]));
        assert!(patch["status"].as_object().unwrap()["reason"].is_null());
        assert_eq!(patch["metadata"]["uid"], "u");
    }
}
