//! Decides whether a bearer token may read a node's metrics and pods. Monitoring tools use such
//! tokens.
//!
//! The API server authenticates the token with a TokenReview. A SubjectAccessReview then checks
//! whether the token's user may `get` the node's subresource, such as `nodes/metrics`. The results
//! are cached for only a few seconds, so that a revoked token soon stops working.
//!
//! Tokens are not accepted for any other path of the agent. Those paths are available only through
//! the API server.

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

/// The result of a token review is cached for this long.
const CACHE_TTL: Duration = Duration::from_secs(5);
/// The maximum number of token review results in the cache.
const MAX_CACHED_VERDICTS: usize = 256;

/// The result of checking a bearer token with the API server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The token's user may read the requested subresource of the node.
    Allowed,
    /// The token is valid, but its user may not read the requested subresource of the node.
    Forbidden,
    /// The token is invalid.
    Unknown,
}

/// Checks whether a bearer token gives access to a subresource of this node.
#[async_trait]
pub(crate) trait Reviewer: Send + Sync + 'static {
    /// Decides whether the user of `token` may read the node's `subresource`. An error means that
    /// the API server is unavailable.
    async fn review(&self, token: &str, subresource: &str) -> Result<Verdict, kube::Error>;
}

/// The key of a cached review result. It is the SHA-256 hash of the subresource and the token.
type CacheKey = [u8; 32];

/// A `Reviewer` that sends the reviews to the API server, using the node's own credentials.
pub(crate) struct ApiReviewer {
    client: kube::Client,
    node: String,
    cache: Mutex<HashMap<CacheKey, (Instant, Verdict)>>,
}

impl ApiReviewer {
    /// Creates an `ApiReviewer` for the node called `node`. It asks the API server whether a bearer
    /// token may read that node's data. `client` must authenticate as that node.
    pub(crate) fn new(client: kube::Client, node: &str) -> Self {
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
        // If the cache is still full, do not cache this result. So many different tokens within a
        // few seconds are probably attempts to guess a token.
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

/// Returns the Node subresource for this URL path. A client must be allowed to read that
/// subresource. The mapping is the same as in the kubelet.
pub(super) fn node_subresource_for_url_path(path: &str) -> &'static str {
    // Only the first segment counts, so that every spelling of a path needs the same permission.
    match path.split('/').nth(1) {
        Some("pods") => "pods",
        Some("stats") => "stats",
        _ => "metrics",
    }
}

/// Checks whether `token` gives access to `subresource`. As in the kubelet, permission for
/// `nodes/proxy` also gives access to `nodes/pods`.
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

/// Returns the bearer token from a request's `Authorization` header.
pub(super) fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    (scheme.eq_ignore_ascii_case("bearer") && !token.is_empty()).then_some(token.trim())
}

/// A token reviewer that all request handlers share.
pub(super) type SharedReviewer = Arc<dyn Reviewer>;
