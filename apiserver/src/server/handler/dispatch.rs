//! Passes an authorized request to the part of the API server that serves its path.
//!
//! Most requests refer to objects, and the registry serves them. But the same port also offers
//! other things, so this file sorts the requests into four groups:
//!
//! - Paths that are not resources, such as `/healthz`, `/metrics` and the discovery documents.
//!   The router in `paths.rs` serves them.
//! - Resources with special handlers, such as the resource metrics that `kubectl top` shows.
//! - Resources of aggregated API servers. These servers run outside Skiff, and requests are
//!   forwarded to them.
//! - All other resources. A request for such a resource becomes a `ResourceCall` to the registry.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use http::request::Parts;
use http::{Request, Response, StatusCode};

use super::paths::{self, PathRequest};
use super::{ServerState, is_stream_request};
use crate::additions::mesh_certificates;
use crate::additions::scheduling::SchedulingExplainer;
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
            let request = PathRequest { state: Arc::clone(self), user, parts };
            return Ok(Box::pin(paths::route(request, body)).await);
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

    /// Forwards a request to the aggregated API server `remote`, on behalf of `user`.
    pub(super) async fn forward_to_aggregated_server(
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
