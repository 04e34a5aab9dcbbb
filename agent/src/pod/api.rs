//! Makes the API requests of pod workers. A worker writes its pod's status, deletes the Pod object
//! after the clean-up, and reads the objects that the pod's volumes need.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use async_trait::async_trait;
use jiff::SignedDuration;
use k8s_openapi::api::authentication::v1::{BoundObjectReference, TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1::{
    ConfigMap, ImageVolumeSource, Namespace, PersistentVolume, PersistentVolumeClaim, Pod,
    PodStatus, Secret, ServiceAccount, ServiceAccountTokenProjection,
};
use kube::Client;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use serde_json::{Value, json};
use skiff_api::conditions;
use skiff_api::placement::NodeView;
use skiff_api::untyped::Place as _;
use skiff_api::{messages, reasons};

use super::apply::find_image;
use super::context::Context;
use super::read_write_once_pod::is_read_write_once_pod;
use super::report::is_agent_condition;
use crate::error::AgentStepError;
use crate::events::Severity;
use crate::images::Policy;
use crate::pod::fields;
use crate::revision::{Revision, revision_of};
use crate::runtime::Tar;
use crate::volume::{Lookup, NoImage, Token, persistent};
use skiff_api::pod::{is_terminal, spec, uid};
use skiff_client::{Api, chain};
use skiff_util::clock::later;

/// The cached service account tokens of one pod, by audience, path and requested lifetime.
///
/// The mutex is that of the standard library, not of `parking_lot`. This type alias is public, so
/// changing the mutex would break code that uses a released version of this crate.
pub type Tokens = Arc<Mutex<BTreeMap<String, Token>>>;

/// The lifetime of a service account token whose volume does not specify `expirationSeconds`.
const DEFAULT_TOKEN_LIFETIME_SECONDS: i64 = 3600;

/// Deletes the Pod object from the API without a grace period. The call also succeeds if the object
/// is already deleted, or if a new pod now has the same name.
pub async fn delete_object(client: &Client, pod: &Pod) -> Result<(), String> {
    let params = DeleteParams {
        preconditions: Some(Preconditions {
            uid: pod.metadata.uid.clone(),
            resource_version: None,
        }),
        ..DeleteParams::default().grace_period(0)
    };
    match pods_api(client, pod).delete(fields::name(pod), &params).await {
        Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(()),
        Err(error) => Err(chain(&error)),
        Ok(()) => Ok(()),
    }
}

/// Creates the mirror pod of a static pod in the API. Returns `None` if a pod with this name
/// already exists.
pub(super) async fn create_mirror_pod(
    ctx: &Context,
    mirror: &Pod,
) -> Result<Option<Arc<Pod>>, AgentStepError> {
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
) -> Result<Option<Revision>, AgentStepError> {
    let patch = status_patch(pod, status).map_err(AgentStepError::other)?;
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

/// Reads the API objects, tokens and images that the volumes of one pod need.
pub(super) struct VolumeSourceLookup<'a> {
    pub(super) ctx: &'a Context,
    pub(super) pod: &'a Pod,
    pub(super) tokens: Tokens,
}

#[async_trait]
impl Lookup for VolumeSourceLookup<'_> {
    async fn config_map(&self, name: &str) -> Result<Option<Arc<ConfigMap>>, String> {
        self.ctx.objects.config_maps.get(fields::namespace(self.pod), name, uid(self.pod)).await
    }

    async fn secret(&self, name: &str) -> Result<Option<Arc<Secret>>, String> {
        self.ctx.objects.secrets.get(fields::namespace(self.pod), name, uid(self.pod)).await
    }

    async fn token(&self, projection: &ServiceAccountTokenProjection) -> Result<Token, String> {
        // Use the cached token until it is due for renewal.
        let audience = projection.audience.as_deref().unwrap_or_default();
        let key = format!("{audience}\0{}\0{:?}", projection.path, projection.expiration_seconds);
        let now = skiff_util::clock::now();
        let cached = self.tokens.lock().unwrap_or_else(PoisonError::into_inner).get(&key).cloned();
        if let Some(token) = cached.filter(|token| token.renew_at > now) {
            return Ok(token);
        }

        // Request a new token that is bound to this pod.
        let account = spec(self.pod).service_account_name.as_deref().unwrap_or("default");
        let requested_seconds =
            projection.expiration_seconds.unwrap_or(DEFAULT_TOKEN_LIFETIME_SECONDS);
        let request = TokenRequest {
            spec: TokenRequestSpec {
                audiences: projection.audience.clone().into_iter().collect(),
                bound_object_ref: Some(BoundObjectReference {
                    api_version: Some("v1".into()),
                    kind: Some("Pod".into()),
                    name: self.pod.metadata.name.clone(),
                    uid: self.pod.metadata.uid.clone(),
                }),
                expiration_seconds: Some(requested_seconds),
            },
            ..TokenRequest::default()
        };
        let accounts: Api<ServiceAccount> =
            Api::namespaced(self.ctx.client.clone(), fields::namespace(self.pod));
        let response: TokenRequest = accounts
            .create_subresource("token", account, &PostParams::default(), &request)
            .await
            .map_err(|error| format!("failed to fetch token: {}", chain(&error)))?;
        let status = response
            .status
            .ok_or("failed to fetch token: the API server's response contains no token")?;

        // If this node's clock is behind the master's clock, the token seems to last longer than
        // it really does. So the requested lifetime is the upper limit.
        let seconds_until_expiry = status.expiration_timestamp.0.duration_since(now).as_secs();
        let lifetime_seconds = seconds_until_expiry.min(requested_seconds).max(10);
        // Like the kubelet, renew the token after 80% of its lifetime, and at least once a day.
        let renew_after_seconds = (lifetime_seconds / 5 * 4).min(24 * 3600);
        let renew_at = later(now, SignedDuration::from_secs(renew_after_seconds));
        let token = Token { token: status.token, renew_at };
        self.tokens.lock().unwrap_or_else(PoisonError::into_inner).insert(key, token.clone());
        Ok(token)
    }

    async fn claimed_volume(&self, claim: &str, owned: bool) -> Result<PersistentVolume, String> {
        // Read the claim, and check that the pod may use it.
        let claims: Api<PersistentVolumeClaim> =
            Api::namespaced(self.ctx.client.clone(), fields::namespace(self.pod));
        let claim_object = claims.get_opt(claim).await.map_err(|error| chain(&error))?;
        let claim_object =
            claim_object.ok_or_else(|| messages::not_found("persistentvolumeclaim", claim))?;
        if let Some(reason) = persistent::refused_claim(&claim_object, self.pod, owned) {
            return Err(reason);
        }

        // Read the PersistentVolume to which the claim is bound.
        let volume_name = claim_object.spec.as_ref().and_then(|spec| spec.volume_name.as_deref());
        let volume_name =
            volume_name.ok_or_else(|| format!("persistentvolumeclaim \"{claim}\" is not bound"))?;
        let volumes: Api<PersistentVolume> = Api::all(self.ctx.client.clone());
        let volume = volumes.get(volume_name).await.map_err(|error| chain(&error))?;

        // Check that the volume can be used now, and on this node.
        let labels = self.ctx.node.borrow().labels.clone();
        let node = NodeView { name: &self.ctx.config.node_name, labels: &labels };
        let volumes_dir = persistent::volumes_dir(&self.ctx.config.data_dir);
        let refusal = persistent::refused_volume(&volume, &claim_object)
            .or_else(|| skiff_api::volume_transfer::blocked(&volume))
            .or_else(|| skiff_api::restore::obstacle(&claim_object, &volume))
            .or_else(|| persistent::stranded_files_error(&volume, node, &volumes_dir))
            .or_else(|| persistent::node_affinity_error(&volume, node));
        if let Some(reason) = refusal {
            return Err(reason);
        }
        if is_read_write_once_pod(&volume) {
            self.ctx.single_pod_claims.take(self.pod, claim, &self.ctx.pods.pods())?;
        }
        Ok(volume)
    }

    async fn is_inherited(&self, volume: &PersistentVolume) -> Result<bool, kube::Error> {
        let namespaces: Api<Namespace> = Api::all(self.ctx.client.clone());
        let system = namespaces.get("kube-system").await?;
        Ok(skiff_api::upgrade::is_inherited(&volume.metadata, &system.metadata))
    }

    async fn needs_labels(&self) -> Result<bool, String> {
        crate::selinux::confines_containers(self.ctx.runtime.as_ref())
            .await
            .map_err(|error| error.to_string())
    }

    fn warn(&self, reason: &str, message: String) {
        self.ctx.recorder.pod(self.pod, None, Severity::Warning, reason, message);
    }

    fn active_pod_dirs(&self) -> Vec<PathBuf> {
        let active_pods = self.ctx.pods.pods().into_iter().filter(|pod| !is_terminal(pod));
        active_pods.map(|pod| self.ctx.config.pod_dir(uid(&pod))).collect()
    }

    async fn image(&self, source: &ImageVolumeSource) -> Result<Tar, NoImage> {
        let image_reference = source.reference.as_deref().unwrap_or_default();
        let policy = Policy::new(source.pull_policy.as_deref(), image_reference);
        let image = find_image(self.ctx, self.pod, None, image_reference, policy).await;
        let image = image
            .map_err(|failure| NoImage { reason: failure.reason, message: failure.message })?;
        let saved = self.ctx.runtime.save(&image.id).await;
        saved.map_err(|error| NoImage {
            reason: reasons::ERR_IMAGE_PULL,
            message: error.to_string(),
        })
    }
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
