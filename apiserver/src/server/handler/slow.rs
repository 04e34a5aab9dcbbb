//! Passes requests to a lab's slow motion: its own paths, and the writes that it holds.

use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::request::Parts;
use http::{Method, Response, StatusCode, Uri, header};
use serde_json::{Value, json};
use skiff_observability::slow::{Mode, PATH};

use super::{ApiService, State};
use crate::additions::slow_motion::SlowMotion;
use crate::admission::Recorder;
use crate::authz::Attributes;
use crate::error::ApiError;
use crate::monitoring::audit::AuditContext;
use crate::pki::PEER_USER;
use crate::registry::read_body;
use crate::request::info::RequestInfo;
use crate::request::response::json_response;
use crate::request::user::UserInfo;

impl State {
    /// Whether [`State::slowly`] answers a request.
    pub(super) fn is_slow(&self, user: &UserInfo, info: &RequestInfo, parts: &Parts) -> bool {
        info.path.starts_with(PATH) || self.holder(user, info, parts).is_some()
    }

    /// Answers an authorized request that may wait for hours. Meanwhile it has no time-out, and
    /// no place among the requests in flight. Boxed, so that other requests' futures stay small.
    pub(super) fn slowly<'a>(
        self: &'a Arc<Self>,
        info: &'a RequestInfo,
        user: &'a UserInfo,
        parts: &'a Parts,
        body: Body,
        audit: Option<&'a mut AuditContext>,
        recorder: &'a Arc<Recorder>,
    ) -> BoxFuture<'a, Result<Response<Body>, ApiError>> {
        Box::pin(async move {
            let (body, _) = self.with_timeout(self.limit(user, info, parts, body, audit)).await?;
            if info.is_resource_request {
                self.hold(info, user, parts, &read_body(body).await?, recorder).await
            } else {
                self.steer(info, user, body).await
            }
        })
    }

    fn holder(
        &self,
        user: &UserInfo,
        info: &RequestInfo,
        parts: &Parts,
    ) -> Option<(&SlowMotion, &'static str)> {
        let slow = self.slow_motion.get()?;
        Some((slow, slow.holds(user, info, parts)?))
    }

    /// Answers the paths of slow motion.
    async fn steer(
        self: &Arc<Self>,
        info: &RequestInfo,
        user: &UserInfo,
        body: Body,
    ) -> Result<Response<Body>, ApiError> {
        let operation = info.path.trim_start_matches(PATH).trim_start_matches('/');
        let answer = match (self.slow_motion.get(), info.verb, operation) {
            (None, "get", "") => json!(Mode::default()),
            (None, ..) => return Err(ApiError::no_such_resource()),
            (Some(slow), "get", "") => {
                let step = RequestInfo::parse(&Method::POST, &Uri::from_static("/skiff/slow/step"));
                let allowed = self.authorizer.require(&Attributes::new(user, &step)).await;
                // A `Mode`, and a mark by which the dashboard names the cluster.
                json!({"paused": slow.paused(), "steerable": allowed.is_ok(), "lab": true})
            }
            (Some(slow), "post", "pause" | "resume") => {
                let body = read_body(body).await?;
                let parts: Vec<&str> = serde_json::from_slice(&body).map_err(unreadable)?;
                let client = ApiService(Arc::clone(self)).unreviewed_client(UserInfo::loopback());
                slow.set_paused(&client, &parts, operation == "pause").await?;
                json!(Mode { paused: slow.paused(), steerable: true })
            }
            (Some(slow), "post", _) => {
                if user.name == PEER_USER {
                    slow.require_lead()?;
                }
                let input = serde_json::from_slice::<Value>(&read_body(body).await?);
                slow.operate(user, operation, input.map_err(unreadable)?).await?
            }
            _ => return Err(ApiError::method_not_allowed()),
        };
        Ok(json_response(StatusCode::OK, answer.to_string().into()))
    }

    /// Answers the write of a paused part in its turn.
    async fn hold(
        self: &Arc<Self>,
        info: &RequestInfo,
        user: &UserInfo,
        parts: &Parts,
        body: &Bytes,
        recorder: &Arc<Recorder>,
    ) -> Result<Response<Body>, ApiError> {
        let send = |is_dry_run| async move {
            let work = async {
                let (parts, recorder) = match is_dry_run {
                    true => (dry_run(parts.clone())?, Arc::default()),
                    false => (parts.clone(), Arc::clone(recorder)),
                };
                self.dispatch(info.clone(), user.clone(), parts, body.clone().into(), &recorder)
                    .await
            };
            self.with_timeout(work).await.unwrap_or_else(ApiError::into_response)
        };
        let send = |is_dry_run| send(is_dry_run).boxed();
        match self.holder(user, info, parts) {
            Some((slow, part)) => slow.hold(part, user, info, body, send).await,
            None => Ok(send(false).await),
        }
    }
}

/// The same request as a dry run that answers with the whole object.
fn dry_run(mut parts: Parts) -> Result<Parts, ApiError> {
    let path = parts.uri.path();
    let query = parts.uri.query().unwrap_or_default();
    parts.uri = format!("{path}?dryRun=All&{query}").parse().map_err(unreadable)?;
    parts.headers.remove(header::ACCEPT);
    Ok(parts)
}

fn unreadable(error: impl ToString) -> ApiError {
    ApiError::bad_request(error.to_string())
}
