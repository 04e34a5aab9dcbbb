//! Passes an authorized request to the part of the API server that serves its path.
//!
//! Most requests refer to objects, and the registry serves them. But the same port also offers
//! other things, so this file sorts the requests into four groups:
//!
//! - Paths that are not resources, such as `/healthz`, `/metrics` and the discovery documents.
//! - Resources with special handlers, such as the resource metrics that `kubectl top` shows.
//! - Resources of aggregated API servers. These servers run outside Skiff, and requests are
//!   forwarded to them.
//! - All other resources. A request for such a resource becomes a `ResourceCall` to the registry.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use http::request::Parts;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};

use super::{ServerState, is_stream_request, streams};
use crate::additions::scheduled_backups::OFFER_PATH;
use crate::additions::scheduling::SchedulingExplainer;
use crate::additions::{backup, key_rotation, master_reports, members, mesh_certificates, raft};
use crate::admission::Recorder;
use crate::authz::gateway;
use crate::error::ApiError;
use crate::extensions::aggregation::AggregatedApi;
use crate::extensions::resource_metrics;
use crate::limits::watches;
use crate::pki::revocation::storage::is_revocation_secret;
use crate::registry::{self, ApiVersionConverter, ResourceCall};
use crate::request::in_process::SkipWebhooks;
use crate::request::info::RequestInfo;
use crate::request::negotiate::{Form, Output};
use crate::request::options::QueryOptions;
use crate::request::response::{self, ok_json_response};
use crate::request::user::{MASTERS, UserInfo};
use crate::request::{indent, pod_identity};
use crate::stream::watch_socket::WatchSocket;

/// The time that metrics-server gets for its response, before the built-in metrics respond instead.
/// metrics-server answers from memory, so it needs much less time unless its node is lost.
const METRICS_SERVER_TIMEOUT: Duration = Duration::from_secs(3);

impl ServerState {
    /// Produces the response to an authorized request. For a watch, also enforces the limit on the
    /// user's open watches. The watch is served over a WebSocket if the client wants one.
    pub(super) async fn dispatch_request(
        self: &Arc<Self>,
        info: RequestInfo,
        user: UserInfo,
        mut parts: Parts,
        body: Body,
        recorder: &Arc<Recorder>,
    ) -> Result<Response<Body>, ApiError> {
        let mut watch_permit = None;
        let mut web_socket = None;
        if info.verb == "watch" {
            // Each user may have only a limited number of open watches.
            let permit = self.registry.watch_limit.acquire_permit(&user);
            watch_permit = Some(permit.inspect_err(|_| self.metrics.rejected.inc())?);

            // A client may want the watch's events over a WebSocket. An aggregated API server
            // performs this upgrade itself.
            let is_aggregated =
                self.aggregation.find_aggregated_api(&info.api_group, &info.api_version).is_some();
            if !is_aggregated {
                web_socket = WatchSocket::from_request(&mut parts);
            }
        }

        let mut response = self.route_request(info, user, parts, body, recorder).await?;

        // The response keeps the permit, so that the watch counts for as long as it is open.
        if let Some(permit) = watch_permit {
            response = watches::attach_permit(permit, response);
        }
        if let Some(web_socket) = web_socket {
            response = web_socket.send_watch_over_web_socket(response);
        }
        Ok(response)
    }

    /// Finds the handler for the request's path, and calls it. For most resources, the handler is
    /// the registry.
    ///
    /// A future is as large as its largest branch. The large futures of the other handlers are
    /// therefore boxed, so that ordinary requests need less memory.
    async fn route_request(
        self: &Arc<Self>,
        mut info: RequestInfo,
        user: UserInfo,
        mut parts: Parts,
        body: Body,
        recorder: &Arc<Recorder>,
    ) -> Result<Response<Body>, ApiError> {
        if !info.is_resource_request {
            return Box::pin(self.serve_non_resource_path(&info, &user, parts, body)).await;
        }

        // A few resources have special handlers.
        if info.api_group == resource_metrics::GROUP {
            return Box::pin(self.serve_resource_metrics(&info, &user, parts, body)).await;
        }
        if SchedulingExplainer::is_scheduling_request(&info) {
            return Box::pin(self.additions.scheduling.handle_request(
                &self.registry,
                &info,
                &user,
            ))
            .await;
        }
        if mesh_certificates::is_certificate_request(&info) {
            return self.serve_mesh_certificate(&info, &user, body).await;
        }
        if gateway::is_gateway_subresource_request(&info) {
            // Before authorization, the server added a special subresource to the gateway's
            // request, so that RBAC can grant limited access. Remove that subresource again. A
            // request for pods is then served normally, because its label selector already
            // restricts the result.
            info.subresource.clear();
            if info.resource != "pods" {
                return self.serve_gateway_secrets_or_config_maps(&info, &user, &parts).await;
            }
        }

        // The resource `podidentities` shows pods with only a few of their fields. Turn a request
        // for that resource into a request for pods.
        let as_pod_identities = pod_identity::rewrite_to_pod_request(&mut info);

        // If the resource is neither built in nor defined by a CRD, it may belong to an aggregated
        // API server.
        if self.registry.kinds.find(&info.api_group, &info.api_version, &info.resource).is_none()
            && let Some(remote) =
                self.aggregation.find_aggregated_api(&info.api_group, &info.api_version)
        {
            return self.forward_to_aggregated_server(&remote, &user, parts, body).await;
        }

        // In the ordinary case, the registry serves the request.
        let call =
            self.build_registry_call(info, user, &mut parts, as_pod_identities, recorder).await?;
        let result = self.registry.serve(call, parts, body).await;

        // Add the collected warnings to the response, even if the response is an error.
        let mut response = result.unwrap_or_else(ApiError::into_response);
        response::add_warning_headers(response.headers_mut(), &recorder.warnings());
        Ok(response)
    }

    /// Serves the CPU and memory usage of nodes and pods. If metrics-server is installed and
    /// available, the request is forwarded to it. Otherwise Skiff's built-in metrics respond.
    async fn serve_resource_metrics(
        &self,
        info: &RequestInfo,
        user: &UserInfo,
        parts: Parts,
        body: Body,
    ) -> Result<Response<Body>, ApiError> {
        if let Some(metrics_server) =
            self.aggregation.find_aggregated_api(&info.api_group, &info.api_version)
            && metrics_server.available
        {
            // The APIService stays available for a while after metrics-server has failed. So the
            // built-in metrics also respond if this request fails or hangs.
            let forwarded =
                self.forward_to_aggregated_server(&metrics_server, user, parts.clone(), body);
            if info.api_version != resource_metrics::VERSION {
                // The built-in metrics do not have this version.
                return forwarded.await;
            }
            match tokio::time::timeout(METRICS_SERVER_TIMEOUT, forwarded).await {
                Ok(Err(error)) if error.code == StatusCode::SERVICE_UNAVAILABLE => {
                    tracing::debug!(error = error.message, "cannot reach metrics-server");
                }
                Ok(result) => return result,
                Err(_) => tracing::debug!("metrics-server did not respond in time"),
            }
        }

        let objects = &self.registry.admission.objects;
        resource_metrics::handle_request(&self.registry.streams, objects, info, &parts).await
    }

    /// Serves a request for a certificate of the service mesh, after an additional authorization.
    async fn serve_mesh_certificate(
        &self,
        info: &RequestInfo,
        user: &UserInfo,
        body: Body,
    ) -> Result<Response<Body>, ApiError> {
        mesh_certificates::authorize(&self.authorizer, user, info).await?;

        let pki = &self.authenticator.pki;
        let objects = &self.registry.admission.objects;
        let certificate = mesh_certificates::issue_certificate(pki, objects, info, body).await?;
        ok_json_response(&certificate)
    }

    /// Serves the gateway's list or watch of Secrets or ConfigMaps. The response contains only the
    /// objects that routes refer to.
    async fn serve_gateway_secrets_or_config_maps(
        &self,
        info: &RequestInfo,
        user: &UserInfo,
        parts: &Parts,
    ) -> Result<Response<Body>, ApiError> {
        let options = QueryOptions::parse(parts.uri.query().unwrap_or_default())?;
        Box::pin(registry::gateway::serve_list_or_watch(&self.registry, user, info, &options)).await
    }

    /// Converts a request on a resource into a `ResourceCall` for the registry. If
    /// `as_pod_identities` is true, the response shows only the identity of each pod.
    async fn build_registry_call(
        &self,
        info: RequestInfo,
        user: UserInfo,
        parts: &mut Parts,
        as_pod_identities: bool,
        recorder: &Arc<Recorder>,
    ) -> Result<ResourceCall, ApiError> {
        let resource = self.registry.resolve_resource(&info).await?;

        // Choose the response's format from the `Accept` header. Streams have their own content
        // types, so an unsupported `Accept` header is not an error for a stream.
        let output = if as_pod_identities {
            Output { form: Form::PodIdentity, ..Output::JSON }
        } else if is_stream_request(&info) {
            Output::negotiate(&parts.headers).unwrap_or(Output::JSON)
        } else {
            Output::negotiate(&parts.headers)?
        };
        let options = QueryOptions::parse(parts.uri.query().unwrap_or_default())?;
        let indents_json = indent::is_wanted(&parts.uri, &parts.headers);

        // A streaming request, such as `exec` or `proxy`, is later forwarded with the headers in
        // `parts`, so copy the headers. For all other requests, move the headers out of `parts`.
        let headers = if is_stream_request(&info) {
            parts.headers.clone()
        } else {
            std::mem::take(&mut parts.headers)
        };

        // Warn the client if it uses a deprecated API.
        if let Some(warning) = resource.warning() {
            recorder.warn(warning);
        }

        // A webhook must not be able to block a revocation. Its pod may have run on the stolen
        // node.
        let is_revocation = info.resource == "secrets"
            && is_revocation_secret(&info.namespace, &info.name)
            && user.in_group(MASTERS);

        let stored = resource.stored();
        Ok(ResourceCall {
            info,
            user,
            resource,
            stored,
            converter: ApiVersionConverter::new(stored, &self.registry.service_client),
            options,
            output,
            indents_json,
            headers,
            reviewed: is_revocation || parts.extensions.get::<SkipWebhooks>().is_some(),
            recorder: Arc::clone(recorder),
        })
    }

    /// Serves a path that does not refer to a resource, such as `/metrics`, `/healthz` or `/apis`.
    async fn serve_non_resource_path(
        self: &Arc<Self>,
        info: &RequestInfo,
        user: &UserInfo,
        parts: Parts,
        body: Body,
    ) -> Result<Response<Body>, ApiError> {
        let path = info.path.trim_end_matches('/');
        let query = parts.uri.query().unwrap_or_default();
        let store = &self.registry.store;

        // Only two groups of non-resource paths accept methods other than GET and HEAD. These are
        // the paths that manage the masters, and the path for key rotation. Handle these first.
        if let Some(response) =
            members::handle_request(&parts.method, path, query, body, store, &self.config).await
        {
            return response;
        }
        if path == key_rotation::PATH {
            return key_rotation::handle_request(&parts.method, query, store).await;
        }

        // All other paths are read-only.
        if !matches!(parts.method, Method::GET | Method::HEAD) {
            return Err(ApiError::method_not_allowed());
        }
        match path {
            "/metrics" => {
                let quota = self.registry.store_quota.quota_bytes();
                let aggregated = self.aggregation.unavailable_servers_metric();
                let backups = self.additions.reports.backup_metrics();
                return Ok(self.metrics.metrics_response(store, quota, aggregated, backups));
            }
            streams::PATH => return self.accept_stream_socket(user, parts),
            backup::PATH => return backup::stream_backup(&self.registry.store).await,
            OFFER_PATH => return self.additions.volume_offers.handle_request(user, query).await,
            raft::PATH => return self.additions.raft.handle_request(&self.registry, user, query),
            master_reports::PATH => {
                return ok_json_response(
                    &self.additions.reports.collect_reports_from_all_masters().await,
                );
            }
            crate::masters::OWN_REPORT_PATH => {
                return ok_json_response(&self.additions.reports.local_report());
            }
            "/.well-known/openid-configuration" => {
                let configuration = self.authenticator.openid_configuration();
                return issuer_response(&configuration, "application/json");
            }
            "/openid/v1/jwks" => {
                return issuer_response(&self.authenticator.jwks(), "application/jwk-set+json");
            }
            _ => {}
        }

        // Health checks and diagnosis have several paths each. They return `None` for other paths.
        if let Some(response) = self.health.serve_health_endpoint(path, query, &self.registry).await
        {
            return Ok(response);
        }
        let make_client = || super::ApiService(Arc::clone(self)).client(user.clone());
        if let Some(response) =
            self.additions.observability.handle_request(user, make_client, &info.path, query).await
        {
            return response;
        }

        self.serve_api_description(path, user, parts).await
    }

    /// Serves the documents that describe the API to clients: the OpenAPI schemas and the discovery
    /// documents. Fails with a 404 if `path` refers to no such document.
    async fn serve_api_description(
        &self,
        path: &str,
        user: &UserInfo,
        parts: Parts,
    ) -> Result<Response<Body>, ApiError> {
        // Some discovery and OpenAPI documents must also list the aggregated APIs, which are added
        // below. Such a document must be fetched in an editable form. So `plain_headers` are
        // request headers that turn off compression and caching.
        let plain_headers =
            self.aggregation.headers_for_discovery_before_merge(path, &parts.headers);
        let headers = plain_headers.as_ref().unwrap_or(&parts.headers);

        // Get the requested OpenAPI or discovery document as this server provides it, without the
        // aggregated APIs.
        let query = parts.uri.query().unwrap_or_default();
        let local_document = match self.openapi_documents.serve_document(path, query, headers).await
        {
            Ok(Some(schema)) => Ok(schema),
            Ok(None) => self.discovery.serve_document(path, headers),
            Err(error) => Err(error),
        };
        let document = if plain_headers.is_some() {
            self.aggregation.add_aggregated_apis(path, local_document, &parts.headers).await
        } else {
            local_document
        };

        // A document that this server does not have may belong to an aggregated API server.
        let is_not_found = matches!(&document, Err(error) if error.code == StatusCode::NOT_FOUND);
        if is_not_found && let Some(remote) = self.aggregation.find_api_for_document(path) {
            return self.forward_to_aggregated_server(&remote, user, parts, Body::empty()).await;
        }

        // As in Kubernetes, the list of paths and the version are always indented, and the large
        // OpenAPI documents never are.
        let indents_json = match path {
            "" | "/version" => true,
            _ if path.starts_with("/openapi/") => false,
            _ => indent::is_wanted(&parts.uri, &parts.headers),
        };
        if indents_json {
            return Ok(indent::indent_response(document?).await);
        }
        document
    }

    /// Forwards a request to the aggregated API server `remote`, on behalf of `user`.
    async fn forward_to_aggregated_server(
        &self,
        remote: &AggregatedApi,
        user: &UserInfo,
        parts: Parts,
        body: Body,
    ) -> Result<Response<Body>, ApiError> {
        let request = Request::from_parts(parts, body);
        Box::pin(self.aggregation.forward_request(remote, user, &self.registry.streams, request))
            .await
    }
}

/// Builds the response with a document of the ServiceAccount token issuer. As in Kubernetes, a
/// program that verifies tokens may cache the document for an hour.
fn issuer_response(
    document: &impl serde::Serialize,
    media_type: &'static str,
) -> Result<Response<Body>, ApiError> {
    let mut response = ok_json_response(document)?;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("public, max-age=3600"));
    Ok(response)
}
