//! Reads what a pod's volumes are made from: API objects, service account tokens and images.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, bail};
use async_trait::async_trait;
use jiff::SignedDuration;
use k8s_openapi::api::authentication::v1::{BoundObjectReference, TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1::{
    ConfigMap, ImageVolumeSource, Namespace, PersistentVolume, PersistentVolumeClaim, Pod, Secret,
    ServiceAccount, ServiceAccountTokenProjection,
};
use kube::api::PostParams;
use parking_lot::Mutex;
use skiff_api::placement::NodeView;
use skiff_api::pod::{is_terminal, spec, uid};
use skiff_api::{messages, reasons};
use skiff_client::Api;
use skiff_util::clock::later;

use super::image::find_image;
use crate::events::Severity;
use crate::images::Policy;
use crate::pod::context::Context;
use crate::pod::model::fields;
use crate::pod::read_write_once_pod::is_read_write_once_pod;
use crate::runtime::Tar;
use crate::volume::{Lookup, NoImage, Token, persistent};

/// The cached service account tokens of one pod, by audience, path and requested lifetime.
pub(crate) type Tokens = Arc<Mutex<BTreeMap<String, Token>>>;

/// The lifetime of a service account token whose volume does not specify `expirationSeconds`.
const DEFAULT_TOKEN_LIFETIME_SECONDS: i64 = 3600;

/// Reads the API objects, tokens and images that the volumes of one pod need.
pub(super) struct VolumeSourceLookup<'a> {
    pub(super) ctx: &'a Context,
    pub(super) pod: &'a Pod,
    pub(super) tokens: Tokens,
}

#[async_trait]
impl Lookup for VolumeSourceLookup<'_> {
    async fn config_map(&self, name: &str) -> anyhow::Result<Option<Arc<ConfigMap>>> {
        self.ctx.objects.config_maps.get(fields::namespace(self.pod), name, uid(self.pod)).await
    }

    async fn secret(&self, name: &str) -> anyhow::Result<Option<Arc<Secret>>> {
        self.ctx.objects.secrets.get(fields::namespace(self.pod), name, uid(self.pod)).await
    }

    async fn token(&self, projection: &ServiceAccountTokenProjection) -> anyhow::Result<Token> {
        // Use the cached token until it is due for renewal.
        let audience = projection.audience.as_deref().unwrap_or_default();
        let key = format!("{audience}\0{}\0{:?}", projection.path, projection.expiration_seconds);
        let now = skiff_util::clock::now();
        let cached = self.tokens.lock().get(&key).cloned();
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
            .context("failed to fetch token")?;
        let status = response
            .status
            .context("failed to fetch token: the API server's response contains no token")?;

        // If this node's clock is behind the master's clock, the token seems to last longer than
        // it really does. So the requested lifetime is the upper limit.
        let seconds_until_expiry = status.expiration_timestamp.0.duration_since(now).as_secs();
        let lifetime_seconds = seconds_until_expiry.min(requested_seconds).max(10);
        // Like the kubelet, renew the token after 80% of its lifetime, and at least once a day.
        let renew_after_seconds = (lifetime_seconds / 5 * 4).min(24 * 3600);
        let renew_at = later(now, SignedDuration::from_secs(renew_after_seconds));
        let token = Token { token: status.token, renew_at };
        self.tokens.lock().insert(key, token.clone());
        Ok(token)
    }

    async fn claimed_volume(&self, claim: &str, owned: bool) -> anyhow::Result<PersistentVolume> {
        // Read the claim, and check that the pod may use it.
        let claims: Api<PersistentVolumeClaim> =
            Api::namespaced(self.ctx.client.clone(), fields::namespace(self.pod));
        let claim_object = claims.get_opt(claim).await?;
        let claim_object =
            claim_object.with_context(|| messages::not_found("persistentvolumeclaim", claim))?;
        if let Some(reason) = persistent::refused_claim(&claim_object, self.pod, owned) {
            bail!(reason);
        }

        // Read the PersistentVolume to which the claim is bound.
        let volume_name = claim_object.spec.as_ref().and_then(|spec| spec.volume_name.as_deref());
        let volume_name = volume_name
            .with_context(|| format!("persistentvolumeclaim \"{claim}\" is not bound"))?;
        let volumes: Api<PersistentVolume> = Api::all(self.ctx.client.clone());
        let volume = volumes.get(volume_name).await?;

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
            bail!(reason);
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

    async fn needs_labels(&self) -> anyhow::Result<bool> {
        Ok(crate::selinux::confines_containers(self.ctx.runtime.as_ref()).await?)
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
