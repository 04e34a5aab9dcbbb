//! Authorizes bearer tokens for a node's metrics and pods, as monitoring uses them.
//!
//! The API server authenticates the token (TokenReview) and authorizes its user to
//! `get` the node's subresource (SubjectAccessReview), such as `nodes/metrics`. Results
//! are cached for a minute.
//!
//! Left out: all other paths, which are available only through the API server.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use axum::http::{HeaderMap, header};
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec, UserInfo};
use k8s_openapi::api::authorization::v1::{
    ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec,
};
use kube::api::PostParams;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use skiff_client::Api;
use tokio::time::Instant;

/// Lifetime of a cached result.
const CACHE_TTL: Duration = Duration::from_secs(60);
/// Maximum number of cached results.
const MAX_CACHED_VERDICTS: usize = 256;

/// Result of a review.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The user may read this.
    Allowed,
    /// The user may not read this.
    Forbidden,
    /// The token is invalid.
    Unknown,
}

/// Reviews tokens.
#[async_trait]
pub trait Reviewer: Send + Sync + 'static {
    /// Whether the owner of `token` may read the node's `subresource`. An error means
    /// that the API server is unavailable.
    async fn review(&self, token: &str, subresource: &str) -> Result<Verdict, kube::Error>;
}

/// Digest of token and subresource.
type CacheKey = [u8; 32];

/// Sends reviews to the API server, authenticated as the node.
pub struct ApiReviewer {
    client: kube::Client,
    node: String,
    cache: Mutex<HashMap<CacheKey, (Instant, Verdict)>>,
}

impl ApiReviewer {
    /// Reviews access to `node` with its client.
    pub fn new(client: kube::Client, node: &str) -> Self {
        Self { client, node: node.to_owned(), cache: Mutex::default() }
    }

    async fn review_with_api_server(
        &self,
        token: &str,
        subresource: &str,
    ) -> Result<Verdict, kube::Error> {
        let params = PostParams::default();
        let spec = TokenReviewSpec { token: Some(token.to_owned()), ..Default::default() };
        let review = TokenReview { spec, ..Default::default() };
        let reviews: Api<TokenReview> = Api::all(self.client.clone());
        let status = reviews.create(&params, &review).await?.status.unwrap_or_default();
        let Some(user) = status.user.filter(|_| status.authenticated == Some(true)) else {
            return Ok(Verdict::Unknown);
        };
        let review = SubjectAccessReview {
            spec: access_review_spec(user, &self.node, subresource),
            ..Default::default()
        };
        let reviews: Api<SubjectAccessReview> = Api::all(self.client.clone());
        let status = reviews.create(&params, &review).await?.status;
        let is_allowed = status.is_some_and(|status| status.allowed);
        Ok(if is_allowed { Verdict::Allowed } else { Verdict::Forbidden })
    }
}

#[async_trait]
impl Reviewer for ApiReviewer {
    async fn review(&self, token: &str, subresource: &str) -> Result<Verdict, kube::Error> {
        let cache_key: CacheKey = Sha256::new()
            .chain_update(subresource)
            .chain_update([0])
            .chain_update(token)
            .finalize()
            .into();
        let cached = self.cache.lock().get(&cache_key).copied();
        if let Some((cached_at, verdict)) = cached
            && cached_at.elapsed() < CACHE_TTL
        {
            return Ok(verdict);
        }
        let verdict = self.review_with_api_server(token, subresource).await?;
        let mut cache = self.cache.lock();
        if cache.len() >= MAX_CACHED_VERDICTS {
            cache.retain(|_, (cached_at, _)| cached_at.elapsed() < CACHE_TTL);
        }
        // Many different tokens within a minute are probably guesses; they are not
        // cached.
        if cache.len() < MAX_CACHED_VERDICTS {
            cache.insert(cache_key, (Instant::now(), verdict));
        }
        Ok(verdict)
    }
}

fn access_review_spec(user: UserInfo, node: &str, subresource: &str) -> SubjectAccessReviewSpec {
    let attributes = ResourceAttributes {
        verb: Some("get".to_owned()),
        version: Some("v1".to_owned()),
        resource: Some("nodes".to_owned()),
        subresource: Some(subresource.to_owned()),
        name: Some(node.to_owned()),
        ..Default::default()
    };
    SubjectAccessReviewSpec {
        resource_attributes: Some(attributes),
        user: user.username,
        uid: user.uid,
        groups: user.groups,
        extra: user.extra,
        ..Default::default()
    }
}

/// The Node subresource for a path, as in the kubelet.
pub(super) fn subresource_for_path(path: &str) -> &'static str {
    match path {
        "/pods" | "/pods/" => "pods",
        "/stats/summary" => "stats",
        _ => "metrics",
    }
}

/// Reviews a token. As in the kubelet, `nodes/proxy` includes `nodes/pods`.
pub(super) async fn authorize_token(
    reviewer: &SharedReviewer,
    token: &str,
    subresource: &str,
) -> Result<Verdict, kube::Error> {
    match reviewer.review(token, subresource).await? {
        Verdict::Forbidden if subresource == "pods" => reviewer.review(token, "proxy").await,
        verdict => Ok(verdict),
    }
}

/// The bearer token of a request.
pub(super) fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    (scheme.eq_ignore_ascii_case("bearer") && !token.is_empty()).then_some(token.trim())
}

/// The reviewer in the request's extensions.
pub(super) type SharedReviewer = Arc<dyn Reviewer>;
