//! Adds the aggregated APIs to this server's discovery and OpenAPI documents.
//!
//! The groups and versions come from the APIServices. The resources and schemas come from the
//! aggregated API servers themselves. Their documents are fetched when a client needs them, and are
//! then cached for a minute.
//!
//! If an aggregated server does not respond, its group version is listed without resources and is
//! marked as stale, as in Kubernetes.

#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzzing;
mod merge;

use std::collections::HashMap;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::future::join_all;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use skiff_api::openapi::V2_PROTOBUF;
use skiff_api::untyped::Place as _;
use tokio::time::{Instant, timeout};

use self::merge::{
    add_aggregated_versions_to_group, add_groups, discovery_version_entry, merge_openapi_v2,
    merge_openapi_v2_protobuf, merge_openapi_v3_index,
};
use super::FetchError;
use super::{AggregatedApi, Aggregation, availability, proxy};
use crate::error::{ApiError, internal};
use crate::extensions::service_client;
use crate::request::response::json_response;

/// A document from an aggregated API server is cached for this long.
const CACHE_LIFETIME: Duration = Duration::from_secs(60);

/// Time-out for fetching a document.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// The cached documents of aggregated API servers, each with its expiry time. The key consists of
/// the server, the path and the media type. A document is `None` if it could not be fetched.
#[derive(Default)]
pub(super) struct DocumentCache(Mutex<HashMap<String, (Instant, Option<Bytes>)>>);

/// One of this server's discovery or OpenAPI documents that must also include the aggregated APIs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MergedDocument<'a> {
    /// The list of all API groups at `/apis`, in the plain or the aggregated discovery format.
    Groups,
    /// The versions of one API group, at `/apis/GROUP`.
    Group(&'a str),
    /// The OpenAPI v2 document, at `/openapi/v2`.
    OpenApiV2,
    /// The index of the OpenAPI v3 documents, at `/openapi/v3`.
    OpenApiV3,
}

impl<'a> MergedDocument<'a> {
    fn from_path(path: &'a str) -> Option<Self> {
        match path.trim_end_matches('/') {
            "/apis" => Some(Self::Groups),
            "/openapi/v2" => Some(Self::OpenApiV2),
            "/openapi/v3" => Some(Self::OpenApiV3),
            other => match other.strip_prefix("/apis/") {
                Some(group) if !group.contains('/') => Some(Self::Group(group)),
                _ => None,
            },
        }
    }
}

impl Aggregation {
    /// For some discovery and OpenAPI requests, this server first generates its own document, and
    /// then adds the aggregated APIs. This method returns the request headers for the first step.
    ///
    /// It removes `If-None-Match` and `Accept-Encoding`, so that the generated document is complete
    /// and uncompressed. Returns `None` if no aggregated API will be added.
    pub(crate) fn headers_for_discovery_before_merge(
        &self,
        path: &str,
        headers: &HeaderMap,
    ) -> Option<HeaderMap> {
        MergedDocument::from_path(path)?;
        if self.aggregated_apis().is_empty() {
            return None;
        }
        let mut headers = headers.clone();
        headers.remove(header::IF_NONE_MATCH);
        headers.remove(header::ACCEPT_ENCODING);
        Some(headers)
    }

    /// Returns the aggregated API that serves the document at `path`. Such a document is the
    /// resource list or the OpenAPI schema of one group version.
    pub(crate) fn find_api_for_document(&self, path: &str) -> Option<AggregatedApi> {
        let api_path = path.strip_prefix("/openapi/v3").unwrap_or(path);
        let (group, version) =
            api_path.strip_prefix("/apis/")?.trim_end_matches('/').split_once('/')?;
        self.find_aggregated_api(group, version)
    }

    /// Adds the aggregated APIs to `local_response`, which is this server's own discovery or
    /// OpenAPI document for the URL `path`.
    pub(crate) async fn add_aggregated_apis(
        &self,
        path: &str,
        local_response: Result<Response<Body>, ApiError>,
        headers: &HeaderMap,
    ) -> Result<Response<Body>, ApiError> {
        let Some(document) = MergedDocument::from_path(path) else { return local_response };
        let remotes = self.aggregated_apis();
        if let MergedDocument::Group(name) = document {
            let remotes: Vec<&AggregatedApi> =
                remotes.iter().filter(|remote| remote.group == name).collect();
            return match local_response {
                _ if remotes.is_empty() => local_response,
                Ok(local_response) => {
                    rewrite_json_response(local_response, headers, async |group| {
                        add_aggregated_versions_to_group(group, &remotes)
                    })
                    .await
                }
                Err(_) => {
                    let mut group = json!({"name": name, "versions": [], "preferredVersion": null});
                    add_aggregated_versions_to_group(&mut group, &remotes);
                    group.put(&["kind"], "APIGroup");
                    group.put(&["apiVersion"], "v1");
                    Ok(json_response(StatusCode::OK, Body::from(group.to_string() + "\n")))
                }
            };
        }
        let local_response = local_response?;
        if local_response.status() != StatusCode::OK {
            return Ok(local_response);
        }
        let is_protobuf = local_response
            .headers()
            .get(header::CONTENT_TYPE)
            .is_some_and(|media| media == V2_PROTOBUF);
        match document {
            MergedDocument::OpenApiV2 if is_protobuf => {
                let others =
                    self.fetch_from_all_servers(&remotes, "/openapi/v2", V2_PROTOBUF).await;
                let (mut parts, body) = local_response.into_parts();
                let mut merged = read_whole_body(body).await?.to_vec();
                others
                    .iter()
                    .flatten()
                    .for_each(|other| merge_openapi_v2_protobuf(&mut merged, other));
                parts.headers.remove(header::CONTENT_LENGTH);
                Ok(with_body_and_etag(
                    Response::from_parts(parts, Body::empty()),
                    merged.into(),
                    headers,
                ))
            }
            MergedDocument::OpenApiV2 => {
                let others =
                    self.fetch_from_all_servers(&remotes, "/openapi/v2", "application/json").await;
                rewrite_json_response(local_response, headers, async |local_document| {
                    for other in others.iter().flatten() {
                        merge_openapi_v2(local_document, other);
                    }
                })
                .await
            }
            MergedDocument::OpenApiV3 => {
                let others =
                    self.fetch_from_all_servers(&remotes, "/openapi/v3", "application/json").await;
                rewrite_json_response(local_response, headers, async |local_document| {
                    for (remote, other) in remotes.iter().zip(others) {
                        merge_openapi_v3_index(local_document, remote, &other.unwrap_or_default());
                    }
                })
                .await
            }
            MergedDocument::Groups | MergedDocument::Group(_) => {
                rewrite_json_response(local_response, headers, async |local_document| {
                    match local_document["kind"].as_str() {
                        Some("APIGroupDiscoveryList") => {
                            self.add_groups_with_resources(local_document, &remotes).await
                        }
                        _ => add_groups(local_document, &remotes),
                    }
                })
                .await
            }
        }
    }

    /// Adds the aggregated API groups, with their resources, to the `/apis` document in the
    /// aggregated discovery format.
    async fn add_groups_with_resources(
        &self,
        local_document: &mut Value,
        remotes: &[AggregatedApi],
    ) {
        let lists = join_all(remotes.iter().map(async |remote| {
            let path = format!("/apis/{}", remote.group_version());
            match remote.available {
                true => self.fetch_cached(remote, &path, "application/json").await,
                false => None,
            }
        }));
        let Some(items) = local_document.get_mut("items").and_then(Value::as_array_mut) else {
            return;
        };
        for (remote, list) in remotes.iter().zip(lists.await) {
            let version = discovery_version_entry(remote, &list.unwrap_or_default());
            let group = items.iter_mut().find(|item| item["metadata"]["name"] == remote.group);
            match group.and_then(|group| group.get_mut("versions")?.as_array_mut()) {
                Some(versions) => versions.push(version),
                None => items.push(json!({
                    "metadata": {"name": remote.group, "creationTimestamp": null},
                    "versions": [version],
                })),
            }
        }
    }

    /// Fetches the OpenAPI document at the URL `path` from the server of each aggregated API. An
    /// entry of the result is `None` if the document is not available.
    ///
    /// Several APIs can share one server, and the server's OpenAPI v2 document covers all of them.
    /// So that document is returned only for the first of these APIs.
    async fn fetch_from_all_servers(
        &self,
        remotes: &[AggregatedApi],
        path: &str,
        media: &'static str,
    ) -> Vec<Option<Bytes>> {
        join_all(remotes.iter().enumerate().map(async |(index, remote)| {
            let is_repeated_server =
                remotes[..index].iter().any(|other| other.server == remote.server);
            // Several group versions can share one server. Its OpenAPI v2 document covers all of
            // them, so it must be merged only once. Its OpenAPI v3 index is returned for each group
            // version, because the caller copies one entry of the index at a time.
            match remote.available && !(is_repeated_server && path == "/openapi/v2") {
                true => self.fetch_cached(remote, path, media).await,
                false => None,
            }
        }))
        .await
    }

    /// Returns a document of an aggregated API server from the cache, or fetches it if it is not
    /// cached.
    async fn fetch_cached(
        &self,
        remote: &AggregatedApi,
        path: &str,
        media: &'static str,
    ) -> Option<Bytes> {
        let key = format!("{:?} {path} {media}", remote.server);
        let now = Instant::now();
        {
            let mut cache = self.document_cache.0.lock();
            cache.retain(|_, (expires, _)| now < *expires);
            if let Some((_, document)) = cache.get(&key) {
                return document.clone();
            }
        }
        let document =
            match timeout(FETCH_TIMEOUT, self.download_document(remote, path, media)).await {
                Ok(Ok(document)) => Some(document),
                Ok(Err(why)) => {
                    tracing::info!(
                        path,
                        why = why.to_string(),
                        "cannot fetch a document from an aggregated API server"
                    );
                    None
                }
                Err(_) => None,
            };
        let mut cache = self.document_cache.0.lock();
        // Cache a failure only briefly, for the other requests that arrive at about the same time.
        let lifetime = if document.is_some() { CACHE_LIFETIME } else { Duration::from_secs(2) };
        cache.insert(key, (skiff_util::clock::after(now, lifetime), document.clone()));
        document
    }

    async fn download_document(
        &self,
        remote: &AggregatedApi,
        path: &str,
        media: &'static str,
    ) -> Result<Bytes, FetchError> {
        let client = self.client_for_server(remote)?;
        let mut request = Request::new(Body::empty());
        request.headers_mut().insert(header::ACCEPT, HeaderValue::from_static(media));
        proxy::set_identity_headers(request.headers_mut(), &availability::aggregator_user())?;
        let response = client.send(request, path).await?;
        match response.status() {
            StatusCode::OK => Ok(service_client::read_limited_body(response.into_body()).await?),
            status => Err(FetchError::Status(status)),
        }
    }
}

async fn read_whole_body(body: Body) -> Result<Bytes, ApiError> {
    let read = body.collect().await;
    read.map(|body| body.to_bytes()).map_err(internal)
}

/// Applies `change` to the JSON document in a response. If the response has an ETag, the ETag is
/// computed again.
async fn rewrite_json_response(
    local_response: Response<Body>,
    headers: &HeaderMap,
    change: impl AsyncFnOnce(&mut Value),
) -> Result<Response<Body>, ApiError> {
    let (mut parts, body) = local_response.into_parts();
    let mut value = skiff_text::json::read(&read_whole_body(body).await?).map_err(internal)?;
    change(&mut value).await;
    parts.headers.remove(header::CONTENT_LENGTH);
    let bytes = Bytes::from(value.to_string() + "\n");
    Ok(with_body_and_etag(Response::from_parts(parts, Body::empty()), bytes, headers))
}

/// Puts `body` into the response, and updates the ETag if there is one. Returns 304 Not Modified
/// instead if the client already has this body.
fn with_body_and_etag(
    mut response: Response<Body>,
    body: Bytes,
    headers: &HeaderMap,
) -> Response<Body> {
    if response.headers().contains_key(header::ETAG) {
        let digest = Sha256::digest(&body);
        let hash: String = digest.iter().map(|byte| format!("{byte:02X}")).collect();
        let tag = format!("\"{hash}\"");
        let client_tags = headers.get(header::IF_NONE_MATCH).and_then(|value| value.to_str().ok());
        let is_known = client_tags.is_some_and(|tags| tags.contains(&tag));
        if let Ok(tag) = HeaderValue::from_str(&tag) {
            response.headers_mut().insert(header::ETAG, tag);
        }
        if is_known {
            *response.status_mut() = StatusCode::NOT_MODIFIED;
            return response;
        }
    }
    *response.body_mut() = Body::from(body);
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_documents_with_all_groups_are_extended() {
        let cases = [
            ("/apis", Some(MergedDocument::Groups)),
            ("/apis/", Some(MergedDocument::Groups)),
            ("/apis/a.example", Some(MergedDocument::Group("a.example"))),
            ("/apis/a.example/v1", None),
            ("/openapi/v3", Some(MergedDocument::OpenApiV3)),
            ("/openapi/v3/apis/a.example/v1", None),
            ("/healthz", None),
        ];
        for (path, expected) in cases {
            assert_eq!(MergedDocument::from_path(path), expected, "{path}");
        }
    }
}
