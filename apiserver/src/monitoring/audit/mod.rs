//! The audit log: records the requests that the audit policy selects.
//!
//! The log has one line of JSON (an `audit.k8s.io/v1` Event) for each stage of a request. The line
//! is written before the client receives the end of the response, so every completed request is in
//! the log. The server only appends to the file, so you can rotate the log by copying and
//! truncating it.
//!
//! Left out: log rotation and audit webhooks. A request that upgrades its connection, such as
//! `kubectl exec`, is logged as complete when its tunnel opens.

mod event;
pub(crate) mod policy;

use std::fs::File;
use std::io::Write as _;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::body::Body;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, header};
use http_body_util::BodyExt as _;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::Value;

use crate::admission::Recorder;
use crate::error::{ApiError, ErrorResponseFromApiServer};
use crate::request::info::RequestInfo;
use crate::request::user::UserInfo;
use event::AuditEvent;
use policy::{Level, Policy, PolicyError, Stage};

/// The HTTP header with a request's audit ID. If the client sends no ID, the server generates one.
const AUDIT_ID: HeaderName = HeaderName::from_static("audit-id");

/// A request extension with the IP address of the client that opened the connection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClientAddress(pub(crate) IpAddr);

/// An error that prevents the audit log from starting.
#[derive(Debug, thiserror::Error)]
pub enum AuditError {
    /// The policy cannot be read.
    #[error("cannot read the audit policy {path}")]
    Read {
        /// The path of the policy file.
        path: PathBuf,
        /// The error that occurred while the file was read.
        source: std::io::Error,
    },
    /// The policy is invalid.
    #[error("the audit policy {path} cannot be used: {why}")]
    Policy {
        /// The path of the policy file.
        path: PathBuf,
        /// What is wrong with the policy.
        why: PolicyError,
    },
    /// The log file cannot be opened for writing.
    #[error("cannot open the audit log {path}")]
    Open {
        /// The path of the log file.
        path: PathBuf,
        /// The error that occurred while the file was opened.
        source: std::io::Error,
    },
}

/// The audit log of a server.
pub(crate) struct AuditLog {
    policy: Policy,
    log: Mutex<Box<dyn std::io::Write + Send>>,
}

impl AuditLog {
    /// Reads the policy file and opens the log file. If `log` is `-`, the events are written to the
    /// standard output.
    pub(crate) fn open(policy: &Path, log: &Path) -> Result<Self, AuditError> {
        let read_error = |source| AuditError::Read { path: policy.to_owned(), source };
        let bytes = std::fs::read(policy).map_err(read_error)?;
        let policy_error = |why| AuditError::Policy { path: policy.to_owned(), why };
        let text = skiff_text::yaml::decode(&bytes)
            .map_err(|error| policy_error(PolicyError::Yaml(error)))?;
        let parsed = Policy::parse(&text).map_err(policy_error)?;
        let sink: Box<dyn std::io::Write + Send> = if log == Path::new("-") {
            Box::new(std::io::stdout())
        } else {
            tracing::warn!(
                ?log,
                "the audit log only grows, because Skiff does not rotate it; use logrotate with \
                 copytruncate"
            );
            let open_error = |source| AuditError::Open { path: log.to_owned(), source };
            Box::new(open_private_log_file(log).map_err(open_error)?)
        };
        Ok(Self { policy: parsed, log: Mutex::new(sink) })
    }

    fn write_event(&self, event: &AuditEvent, stage: Stage) {
        let mut line = event.to_json(stage, Timestamp::now()).to_string();
        line.push('\n');
        let mut log = self.log.lock();
        // If the write fails, the request is still served, because a full disk must not stop the
        // cluster.
        if let Err(error) = log.write_all(line.as_bytes()).and_then(|()| log.flush()) {
            tracing::error!(%error, "cannot write to the audit log, so an audit event is lost");
        }
    }
}

/// Opens the log with mode 0600, because request bodies may contain secrets.
fn open_private_log_file(path: &Path) -> std::io::Result<File> {
    use std::os::unix::fs::OpenOptionsExt as _;
    File::options().append(true).create(true).mode(0o600).open(path)
}

/// Collects the audit data of one request while it is served.
pub(crate) struct AuditContext {
    audit: Arc<AuditLog>,
    event: AuditEvent,
    level: Level,
    omit_stages: Vec<Stage>,
    long_running: bool,
}

impl AuditContext {
    /// Starts recording a request that is not authenticated yet.
    pub(crate) fn begin_auditing_request(
        audit: &Arc<AuditLog>,
        info: &RequestInfo,
        request: &Request<Body>,
    ) -> Self {
        let client_audit_id = request.headers().get(&AUDIT_ID).and_then(|id| id.to_str().ok());
        let id = client_audit_id.filter(|id| !id.is_empty() && id.len() <= 64).map(str::to_owned);
        let header_text = |name| {
            let value =
                request.headers().get(name).and_then(|value: &HeaderValue| value.to_str().ok());
            value.unwrap_or_default().to_owned()
        };
        let event = AuditEvent {
            id: id.unwrap_or_else(|| uuid::Uuid::new_v4().to_string()),
            uri: request.uri().path_and_query().map_or_else(String::new, ToString::to_string),
            info: info.clone(),
            source: request.extensions().get::<ClientAddress>().map(|client| client.0),
            user_agent: header_text(header::USER_AGENT),
            received: Timestamp::now(),
            ..AuditEvent::default()
        };
        let audit = Arc::clone(audit);
        let mut context =
            Self { audit, event, level: Level::None, omit_stages: Vec::new(), long_running: false };
        // The user is not authenticated yet, so choose the audit level that the audit policy gives
        // to an unknown user. This level remains in effect if authentication fails.
        context.apply_policy(&UserInfo::default());
        context
    }

    fn apply_policy(&mut self, user: &UserInfo) {
        let decision = self.audit.policy.decide(user, &self.event.info);
        self.level = decision.level;
        self.event.level = decision.level.name();
        self.event.omit_managed_fields = decision.omit_managed_fields;
        self.omit_stages = decision.omit_stages;
    }

    /// Records the authenticated user, and writes the `RequestReceived` event. The request acts as
    /// `user`. This user differs from `authenticated` if the request uses impersonation.
    pub(crate) fn record_request_received(
        &mut self,
        authenticated: UserInfo,
        user: &UserInfo,
        long_running: bool,
    ) {
        // Apply the policy to the authenticated user. Otherwise, a user could avoid the log by
        // impersonating somebody whose requests are not logged.
        self.apply_policy(&authenticated);
        self.event.impersonated = (authenticated != *user).then(|| user.clone());
        self.event.user = authenticated;
        self.long_running = long_running;
        self.write_event_if_enabled(Stage::RequestReceived);
    }

    /// Records whether the request was authorized.
    pub(crate) fn record_authorization(&mut self, allowed: bool) {
        let decision = if allowed { "allow" } else { "forbid" };
        self.event.annotations.insert("authorization.k8s.io/decision".to_owned(), decision.into());
    }

    /// Records the object in the request's body, if the audit policy requires it. Reading consumes
    /// the body, so the function returns an equal body for the handler.
    pub(crate) async fn add_request_body_to_audit_event(
        &mut self,
        headers: &HeaderMap,
        body: Body,
    ) -> Result<Body, ApiError> {
        if self.level < Level::Request || self.long_running {
            return Ok(body);
        }
        let bytes = crate::registry::body::read(body).await?;
        self.event.request = crate::registry::body::try_parse_any_format(headers, &bytes);
        Ok(Body::from(bytes))
    }

    /// Records the response and writes the request's last audit event. For a watch or stream, the
    /// last event is written later, when the response body is dropped.
    pub(crate) async fn finish_with_response(
        mut self,
        response: Response<Body>,
        recorder: &Recorder,
    ) -> Response<Body> {
        self.event.annotations.extend(recorder.annotations());
        if self.level >= Level::Request {
            self.event.annotations.extend(recorder.audit_annotations_with_object_content());
        }
        self.event.code = response.status().as_u16();
        let mut response = response;
        if let Ok(id) = HeaderValue::from_str(&self.event.id) {
            response.headers_mut().insert(AUDIT_ID, id);
        }
        let failed = response.status().is_client_error() || response.status().is_server_error();
        let upgraded = response.status() == StatusCode::SWITCHING_PROTOCOLS;
        if self.long_running && !failed && !upgraded {
            self.write_event_if_enabled(Stage::ResponseStarted);
            // Write the audit event `ResponseComplete` only when the response body is dropped. That
            // happens after the body has been sent, or when the client has disconnected.
            return response.map(|body| {
                let end = WriteFinalEventOnDrop(self);
                Body::new(body.map_frame(move |frame| {
                    // Move the guard `end` into this closure, so that the guard is dropped together
                    // with the body. Dropping it writes the request's last audit event.
                    let _owned = &end;
                    frame
                }))
            });
        }
        // Responses that are forwarded from pods and nodes are not recorded, because they may be
        // long or endless.
        let is_local_response = response.extensions().get::<ErrorResponseFromApiServer>().is_some()
            || !self.long_running;
        if self.level >= Level::RequestResponse && is_local_response && !upgraded {
            response = self.record_response_body(response).await;
        } else if failed && self.level > Level::None && is_local_response {
            response = self.record_response_body(response).await;
            self.event.response = None;
        }
        let has_panicked = response.extensions().get::<skiff_util::panics::Panicked>().is_some();
        self.write_event_if_enabled(if has_panicked {
            Stage::Panic
        } else {
            Stage::ResponseComplete
        });
        response
    }

    /// Adds the body of a response to the audit event. Reading consumes the body, so this method
    /// returns a new response with the same content for the client.
    async fn record_response_body(&mut self, response: Response<Body>) -> Response<Body> {
        let (parts, body) = response.into_parts();
        let bytes = match body.collect().await {
            Ok(collected) => collected.to_bytes(),
            Err(error) => {
                // This should not happen, because the server's own responses are already complete
                // in memory.
                tracing::warn!(%error, "cannot record a response in the audit log");
                return ApiError::internal("the response could not be read for the audit log")
                    .into_response();
            }
        };
        let value: Option<Value> = serde_json::from_slice(&bytes).ok();
        self.event.status = value.clone().filter(|value| value["kind"] == "Status");
        self.event.response = value;
        Response::from_parts(parts, Body::from(bytes))
    }

    fn write_event_if_enabled(&self, stage: Stage) {
        if self.level > Level::None && !self.omit_stages.contains(&stage) {
            self.audit.write_event(&self.event, stage);
        }
    }
}

/// A guard that is attached to the response body of a watch or stream. When the body is dropped,
/// the guard writes the request's `ResponseComplete` event to the audit log.
struct WriteFinalEventOnDrop(AuditContext);

impl Drop for WriteFinalEventOnDrop {
    fn drop(&mut self) {
        self.0.write_event_if_enabled(Stage::ResponseComplete);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use skiff_test_needs::scaled;

    use super::*;

    /// Creates the audit context of a GET request, with a policy that records responses.
    fn recording_context(uri: &str, long_running: bool) -> AuditContext {
        let policy =
            "{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{level: RequestResponse}]}";
        let policy = Policy::parse(policy).unwrap();
        let audit = Arc::new(AuditLog { policy, log: Mutex::new(Box::new(std::io::sink())) });
        let request = Request::get(uri).body(Body::empty()).unwrap();
        let info = RequestInfo::parse(request.method(), request.uri());
        let mut context = AuditContext::begin_auditing_request(&audit, &info, &request);
        context.record_request_received(UserInfo::default(), &UserInfo::default(), long_running);
        context
    }

    #[tokio::test]
    async fn responses_of_pods_are_not_recorded() {
        let endless =
            futures::stream::repeat(Ok::<_, std::convert::Infallible>("x".repeat(1 << 16)));
        let mut answer = Response::new(Body::from_stream(endless));
        *answer.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
        let context = recording_context("/api/v1/namespaces/a/pods/p/proxy/", true);
        let recorder = Recorder::default();
        let answered = context.finish_with_response(answer, &recorder);
        let answer = tokio::time::timeout(scaled(Duration::from_secs(5)), answered).await.unwrap();
        assert_eq!(answer.status(), StatusCode::INTERNAL_SERVER_ERROR);
    }

    #[tokio::test]
    async fn a_long_error_is_recorded_and_sent() {
        let long = "x".repeat(100 << 10);
        let refusal = ApiError::bad_request(long.clone()).into_response();
        let answer = recording_context("/api/v1/pods", false)
            .finish_with_response(refusal, &Recorder::default())
            .await;
        assert_eq!(answer.status(), StatusCode::BAD_REQUEST);
        let body = answer.into_body().collect().await.unwrap().to_bytes();
        assert!(body.len() > long.len());
    }
}
