//! Connects the request handler to slow motion, which is a learning tool in labs.
//!
//! A cluster normally reacts too quickly for a student to follow. In slow motion, a student can
//! pause components such as the scheduler, and then let them act one step at a time. The module
//! `additions::slow_motion` implements this feature. This file passes two kinds of requests to it:
//!
//! - Requests to the paths below `/skiff/slow`, which pause, resume and step the components.
//! - Writes of a paused component, which must wait until the student lets them continue.

use std::convert::Infallible;
use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::request::Parts;
use http::{Method, Response, StatusCode, Uri, header};
use serde_json::{Value, json};
use skiff_api::untyped::truthy;
use skiff_diagnosis::slow::{Mode, PATH, Progress};

use super::{ApiService, ServerState};
use crate::additions::slow_motion::WriteMode;
use crate::admission::Recorder;
use crate::authz::Attributes;
use crate::error::ApiError;
use crate::limits::watches;
use crate::monitoring::audit::AuditContext;
use crate::pki::PEER_USER;
use crate::registry;
use crate::request::info::{RequestInfo, param};
use crate::request::response::json_response;
use crate::request::user::UserInfo;

impl ServerState {
    /// Returns whether the request controls slow motion, or is a write from a paused component.
    /// Slow motion is a teaching mode that lets a user pause components such as the scheduler. The
    /// paths below `/skiff/slow` control this mode.
    pub(super) fn is_pause_control_or_paused_write(
        &self,
        user: &UserInfo,
        info: &RequestInfo,
        parts: &Parts,
    ) -> bool {
        info.path.starts_with(PATH) || self.paused_component_of_request(user, info, parts).is_some()
    }

    /// Serves an authorized request for slow motion, the teaching mode in which a user can pause
    /// components. The request either controls that mode, or is a write from a paused component.
    ///
    /// The request may wait for hours. While it waits, it has no timeout and does not count as in
    /// flight. The future is boxed, so that the futures of all other requests stay small.
    pub(super) fn serve_pause_control_or_paused_write<'a>(
        self: &'a Arc<Self>,
        info: &'a RequestInfo,
        user: &'a UserInfo,
        parts: &'a Parts,
        body: Body,
        audit: Option<&'a mut AuditContext>,
        recorder: &'a Arc<Recorder>,
    ) -> BoxFuture<'a, Result<Response<Body>, ApiError>> {
        Box::pin(async move {
            // Read the body under the normal timeout and load limits. Then release the reserved
            // server capacity at once, because the request may wait for a long time.
            let (body, _) = self
                .with_timeout(self.read_body_and_acquire_permits(user, info, parts, body, audit))
                .await?;

            if info.is_resource_request {
                let body = registry::body::read(body).await?;
                self.serve_write_of_paused_component(info, user, parts, &body, recorder).await
            } else {
                self.serve_component_pause_api(info, user, parts, body).await
            }
        })
    }

    /// Returns the name of the component if the request is a write from a paused component. In the
    /// teaching mode "slow motion", a user can pause components such as the scheduler. Their writes
    /// must then wait.
    fn paused_component_of_request(
        &self,
        user: &UserInfo,
        info: &RequestInfo,
        parts: &Parts,
    ) -> Option<&'static str> {
        let slow_motion = self.additions.slow_motion.get()?;
        slow_motion.paused_component_of_request(user, info, parts)
    }

    /// Serves the paths below `/skiff/slow`, which clients use to control slow motion. This
    /// teaching mode can pause components such as the scheduler.
    async fn serve_component_pause_api(
        self: &Arc<Self>,
        info: &RequestInfo,
        user: &UserInfo,
        parts: &Parts,
        body: Body,
    ) -> Result<Response<Body>, ApiError> {
        let query = parts.uri.query().unwrap_or_default();
        let is_watch = param(query, "watch").is_some_and(|value| truthy(&value));
        let operation = info.path.trim_start_matches(PATH).trim_start_matches('/');
        let result = match (self.additions.slow_motion.get(), info.verb, operation) {
            // Components can only be paused in a simulated cluster (a lab). In any other cluster, a
            // GET reports that nothing is paused, and all other requests get a 404.
            (None, "get", "") => json!(Mode::default()),
            (None, ..) => return Err(ApiError::no_such_resource()),

            (Some(_), "get", "") if is_watch => {
                let permit = self.registry.watch_limit.acquire_permit(user)?;
                let steerable = self.may_steer_slow_motion(user).await;
                let response = self.stream_slow_motion(user.clone(), steerable);
                return Ok(watches::attach_permit(permit, response));
            }

            // Report which components are paused, and whether this user may let a paused component
            // perform its next action.
            (Some(slow_motion), "get", "") => {
                let steerable = self.may_steer_slow_motion(user).await;
                // Respond with the fields of the struct `Mode`, and with the additional field
                // `lab`. The dashboard uses `lab` to show that this is a simulated cluster.
                json!({"paused": slow_motion.paused_parts(), "steerable": steerable, "lab": true})
            }

            // Pause or resume the components that the body lists.
            (Some(slow_motion), "post", "pause" | "resume") => {
                let body = registry::body::read(body).await?;
                let components: Vec<&str> =
                    serde_json::from_slice(&body).map_err(to_bad_request)?;
                let service = ApiService(Arc::clone(self));
                let client = service.client_bypassing_webhooks(UserInfo::loopback());
                slow_motion.set_paused(&client, &components, operation == "pause").await?;
                json!(Mode { paused: slow_motion.paused_parts(), steerable: true })
            }

            // Handle any other POST. For example, `/skiff/slow/step` lets a paused component
            // perform one action. Masters forward these requests to the leader. If the request
            // comes from another master, this master must be the leader. A request is thus never
            // forwarded twice.
            (Some(slow_motion), "post", _) => {
                if user.name == PEER_USER {
                    slow_motion.require_leadership()?;
                }
                let body = registry::body::read(body).await?;
                let input: Value = serde_json::from_slice(&body).map_err(to_bad_request)?;
                slow_motion.handle_slow_motion_request(user, operation, input).await?
            }

            _ => return Err(ApiError::method_not_allowed()),
        };
        Ok(json_response(StatusCode::OK, result.to_string().into()))
    }

    /// Returns whether the user may take steps, and may read what the steps did.
    async fn may_steer_slow_motion(&self, user: &UserInfo) -> bool {
        for path in ["/skiff/slow/step", "/skiff/slow/progress"] {
            let request = RequestInfo::parse(&Method::POST, &Uri::from_static(path));
            if self.authorizer.require(&Attributes::new(user, &request)).await.is_err() {
                return false;
            }
        }
        true
    }

    /// Serves `GET /skiff/slow?watch=true`. The response has a line of JSON with the fields
    /// `steerable` and `progress` at once, and another line after each change. Unless the user may
    /// steer, `progress` has only the paused parts.
    fn stream_slow_motion(self: &Arc<Self>, user: UserInfo, steerable: bool) -> Response<Body> {
        let start: (Arc<Self>, UserInfo, Option<Progress>) = (Arc::clone(self), user, None);
        let lines = futures::stream::unfold(start, move |(state, user, known)| async move {
            let slow_motion = state.additions.slow_motion.get()?;
            let progress = if steerable {
                slow_motion.next_progress(known.as_ref()).await?
            } else {
                slow_motion.next_paused_parts(known.as_ref()).await?
            };
            // The user's permissions may have changed during the wait. The stream then ends, and
            // the client opens a new stream.
            if state.may_steer_slow_motion(&user).await != steerable {
                return None;
            }
            let report = json!({"steerable": steerable, "progress": progress});
            let line = Ok::<_, Infallible>(format!("{report}\n"));
            Some((line, (state, user, Some(progress))))
        });
        json_response(StatusCode::OK, Body::from_stream(lines))
    }

    /// Serves a write from a component that the user has paused in the teaching mode "slow motion".
    /// The write waits until the user lets it continue, and is then performed.
    async fn serve_write_of_paused_component(
        self: &Arc<Self>,
        info: &RequestInfo,
        user: &UserInfo,
        parts: &Parts,
        body: &Bytes,
        recorder: &Arc<Recorder>,
    ) -> Result<Response<Body>, ApiError> {
        // This closure performs the delayed write. It is first called as a dry run, to show the
        // user a preview, and later for the real write. The warnings of a dry run are discarded.
        let send = |mode: WriteMode| async move {
            let work = async {
                let (parts, recorder) = match mode {
                    WriteMode::DryRun => (into_dry_run_request(parts.clone())?, Arc::default()),
                    WriteMode::Real => (parts.clone(), Arc::clone(recorder)),
                };
                let body = Body::from(body.clone());
                self.dispatch_request(info.clone(), user.clone(), parts, body, &recorder).await
            };
            self.with_timeout(work).await.unwrap_or_else(ApiError::into_response)
        };
        let send = |mode| send(mode).boxed();

        if let Some(slow_motion) = self.additions.slow_motion.get()
            && let Some(component) = self.paused_component_of_request(user, info, parts)
        {
            return slow_motion.delay_write(component, user, info, body, send).await;
        }

        // The component that sent this write is no longer paused, so perform the write at once.
        Ok(send(WriteMode::Real).await)
    }
}

/// Turns a request into a dry run. Also removes the `Accept` header, so that the response contains
/// the whole object.
fn into_dry_run_request(mut parts: Parts) -> Result<Parts, ApiError> {
    let path = parts.uri.path();
    let query = parts.uri.query().unwrap_or_default();
    parts.uri = format!("{path}?dryRun=All&{query}").parse().map_err(to_bad_request)?;
    parts.headers.remove(header::ACCEPT);
    Ok(parts)
}

/// Converts an error from parsing a request into a 400 error.
fn to_bad_request(error: impl ToString) -> ApiError {
    ApiError::bad_request(error.to_string())
}
