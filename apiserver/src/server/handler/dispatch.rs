//! Passes an authorized request to the part of the server that answers it.

use std::sync::Arc;

use axum::body::Body;
use http::request::Parts;
use http::{Method, Request, Response, StatusCode};

use super::{State, is_stream};
use crate::additions::scheduling::Scheduling;
use crate::additions::{backup, key_rotation, master_reports, members, mesh_certificates};
use crate::admission::Recorder;
use crate::authz::gateway;
use crate::error::ApiError;
use crate::extensions::aggregation::Remote;
use crate::extensions::resource_metrics;
use crate::limits::watches;
use crate::registry::{self, Call, Converter};
use crate::request::in_process::Reviewed;
use crate::request::info::RequestInfo;
use crate::request::negotiate::{Form, Output};
use crate::request::options::Options;
use crate::request::pod_identity;
use crate::request::response::{self, json};
use crate::request::user::UserInfo;
use crate::stream::watch_socket::WatchSocket;

impl State {
    /// Answers an authorized request. A watch counts against its user's limit while it lasts.
    pub(super) async fn dispatch(
        self: &Arc<Self>,
        info: RequestInfo,
        user: UserInfo,
        mut parts: Parts,
        body: Body,
        recorder: &Arc<Recorder>,
    ) -> Result<Response<Body>, ApiError> {
        let permit = (info.verb == "watch").then(|| self.registry.watch_limit.permit(&user));
        let permit = permit.transpose().inspect_err(|_| self.metrics.rejected.inc())?;
        // Aggregated servers upgrade their own watches.
        let is_own_watch =
            permit.is_some() && self.aggregation.find(&info.api_group, &info.api_version).is_none();
        let socket = if is_own_watch { WatchSocket::requested(&mut parts) } else { None };
        let mut response = self.route(info, user, parts, body, recorder).await?;
        if let Some(permit) = permit {
            response = watches::hold(permit, response);
        }
        Ok(match socket {
            Some(socket) => socket.serve(response),
            None => response,
        })
    }

    /// Finds the part that serves a path. For most resources that is the registry. The other
    /// parts are boxed, because a future is as large as its largest branch.
    async fn route(
        self: &Arc<Self>,
        mut info: RequestInfo,
        user: UserInfo,
        mut parts: Parts,
        body: Body,
        recorder: &Arc<Recorder>,
    ) -> Result<Response<Body>, ApiError> {
        if !info.is_resource_request {
            return Box::pin(self.page(&info, &user, parts, body)).await;
        }
        if info.api_group == resource_metrics::GROUP {
            let original = self.aggregation.find(&info.api_group, &info.api_version);
            if let Some(original) = original.filter(|original| original.available) {
                return self.forward(&original, &user, parts, body).await;
            }
            let registry = &self.registry;
            let query = parts.uri.query().unwrap_or_default();
            let objects = &registry.admission.objects;
            return Box::pin(resource_metrics::answer(&registry.streams, objects, &info, query))
                .await;
        }
        if Scheduling::serves(&info) {
            return Box::pin(self.scheduling.answer(&self.registry, &info, &user)).await;
        }
        if mesh_certificates::serves(&info) {
            mesh_certificates::authorize(&self.authorizer, &user, &info).await?;
            let pki = &self.authenticator.pki;
            let objects = &self.registry.admission.objects;
            return json(&mesh_certificates::answer(pki, objects, &info, body).await?);
        }
        if gateway::is_narrowed(&info) {
            info.subresource.clear();
            // For pods the request's own selector is enough.
            if info.resource != "pods" {
                let options = Options::parse(parts.uri.query().unwrap_or_default())?;
                return Box::pin(registry::gateway::answer(&self.registry, &user, &info, &options))
                    .await;
            }
        }
        let identities = pod_identity::redirect(&mut info);
        if self.registry.kinds.find(&info.api_group, &info.api_version, &info.resource).is_none()
            && let Some(remote) = self.aggregation.find(&info.api_group, &info.api_version)
        {
            return self.forward(&remote, &user, parts, body).await;
        }
        let call = self.call(info, user, &mut parts, identities, recorder).await?;
        let served = self.registry.serve(call, parts, body).await;
        // Errors have the warnings too.
        let mut response = served.unwrap_or_else(ApiError::into_response);
        response::warn(response.headers_mut(), &recorder.warnings());
        Ok(response)
    }

    /// The registry's form of a request. With `identities` it shows pods as their identities.
    async fn call(
        &self,
        info: RequestInfo,
        user: UserInfo,
        parts: &mut Parts,
        identities: bool,
        recorder: &Arc<Recorder>,
    ) -> Result<Call, ApiError> {
        let resource = self.registry.resolve(&info).await?;
        let output = Output::negotiate(&parts.headers);
        // Streams have content types of their own.
        let output = match output {
            _ if identities => Output { form: Form::PodIdentity, ..Output::JSON },
            Err(_) if is_stream(&info) => Output::JSON,
            output => output?,
        };
        let options = Options::parse(parts.uri.query().unwrap_or_default())?;
        // Streams forward the headers; no other request uses them again.
        let headers = if is_stream(&info) {
            parts.headers.clone()
        } else {
            std::mem::take(&mut parts.headers)
        };
        let stored = resource.stored();
        if let Some(warning) = resource.warning() {
            recorder.warn(warning);
        }
        Ok(Call {
            info,
            user,
            resource,
            stored,
            converter: Converter::new(stored, &self.registry.services),
            options,
            output,
            headers,
            reviewed: parts.extensions.get::<Reviewed>().is_some(),
            recorder: Arc::clone(recorder),
        })
    }

    /// Answers non-resource requests.
    async fn page(
        self: &Arc<Self>,
        info: &RequestInfo,
        user: &UserInfo,
        parts: Parts,
        body: Body,
    ) -> Result<Response<Body>, ApiError> {
        let path = info.path.trim_end_matches('/');
        let store = &self.registry.store;
        if let Some(answer) = members::answer(&parts.method, path, body, store, &self.config).await
        {
            return answer;
        }
        let query = parts.uri.query().unwrap_or_default();
        if path == key_rotation::PATH {
            return key_rotation::answer(&parts.method, query, store).await;
        }
        if !matches!(parts.method, Method::GET | Method::HEAD) {
            return Err(ApiError::method_not_allowed());
        }
        match path {
            "/metrics" => {
                let quota = self.registry.store_quota.bytes();
                let aggregated = self.aggregation.metric();
                let backups = self.reports.metrics();
                return Ok(self.metrics.page(store, quota, aggregated, backups));
            }
            backup::PATH => return backup::answer(&self.registry.store).await,
            master_reports::PATH => return json(&self.reports.all().await),
            crate::masters::OWN_REPORT_PATH => return json(&self.reports.own()),
            "/.well-known/openid-configuration" => {
                return json(&self.authenticator.openid_configuration());
            }
            "/openid/v1/jwks" => return json(&self.authenticator.jwks()),
            _ => {}
        }
        if let Some(answer) = self.health.page(path, query, &self.registry).await {
            return Ok(answer);
        }
        let client = || super::ApiService(Arc::clone(self)).client(user.clone());
        if let Some(answer) = self.observability.answer(user, client, &info.path, query).await {
            return answer;
        }
        // Aggregated APIs have a part in some documents, and documents of their own.
        let plain = self.aggregation.plain_headers(path, &parts.headers);
        let headers = plain.as_ref().unwrap_or(&parts.headers);
        let own = match self.documents.page(path, query, headers).await {
            Ok(None) => self.discovery.page(path, headers),
            Ok(Some(answer)) => Ok(answer),
            Err(error) => Err(error),
        };
        match own {
            own if plain.is_some() => self.aggregation.extend(path, own, &parts.headers).await,
            Err(error) if error.code == StatusCode::NOT_FOUND => {
                match self.aggregation.find_document(path) {
                    Some(remote) => self.forward(&remote, user, parts, Body::empty()).await,
                    None => Err(error),
                }
            }
            own => own,
        }
    }

    /// Forwards a request to an aggregated API server.
    async fn forward(
        &self,
        remote: &Remote,
        user: &UserInfo,
        parts: Parts,
        body: Body,
    ) -> Result<Response<Body>, ApiError> {
        let request = Request::from_parts(parts, body);
        Box::pin(self.aggregation.forward(remote, user, &self.registry.streams, request)).await
    }
}
