//! Serves the dashboard, traces and state metrics, which `skiff_observability` computes.
//!
//! `/skiff/trace` and `/skiff/picture` are open to all authenticated users, but read
//! only the kinds that the user may list in the namespace. Each request has its own
//! `mirror` of these objects, so nothing is kept while nobody looks. `places` limits them.

mod mirror;
mod places;

mod ask;
mod logs;
mod mesh;
mod picture;
mod shared;
mod sockets;
mod trace;
mod verdicts;

pub(crate) mod export;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use futures::future::BoxFuture;
use http::{HeaderValue, Response, StatusCode};
use skiff_observability::kind::Kind;
use skiff_observability::{page, state_metrics};
use skiff_panics::{Work, guard, spawn_blocking};
use tokio::sync::{Semaphore, mpsc};

use crate::additions::scheduling::SchedulingExplainer;
use crate::authz::Attributes;
use crate::error::{ApiError, internal};
use crate::pki::Pki;
use crate::registry::Registry;
use crate::request::info::param;
use crate::request::response::json_response;
use crate::request::user::UserInfo;
use crate::stored::object_keys;
use places::{ObserverLimiter, ObserverPermit};
use shared::SharedQuestions;

/// Time after which a stream ends, so that its user is authorized again.
const STREAM_LIFETIME: Duration = Duration::from_secs(600);
/// Period in which a stream reads packet counts; the kernel has no events for them.
const PACKET_POLL_PERIOD: Duration = Duration::from_secs(3);

/// The sources of traces, the dashboard and state metrics.
pub(crate) struct Observability {
    registry: Arc<Registry>,
    scheduling: Arc<SchedulingExplainer>,
    pki: Arc<Pki>,
    /// Permits for work on much data, shared with requests that have large bodies.
    large_work_permits: Arc<Semaphore>,
    stream_limiter: ObserverLimiter,
    one_shot_limiter: ObserverLimiter,
    shared_questions: SharedQuestions,
}

impl Observability {
    pub(crate) fn new(
        registry: Arc<Registry>,
        scheduling: Arc<SchedulingExplainer>,
        pki: Arc<Pki>,
        large_work_permits: Arc<Semaphore>,
    ) -> Self {
        let stream_limiter = ObserverLimiter::new("open dashboards, watched traces and taps");
        let one_shot_limiter =
            ObserverLimiter::new("unanswered requests for traces and statistics");
        let shared_questions = SharedQuestions::new();
        Self {
            registry,
            scheduling,
            pki,
            large_work_permits,
            stream_limiter,
            one_shot_limiter,
            shared_questions,
        }
    }

    async fn authorize(
        &self,
        user: &UserInfo,
        verb: &str,
        kind: Kind,
        subresource: &str,
        namespace: &str,
    ) -> Result<(), ApiError> {
        let attributes = authorization_attributes(user, verb, kind, namespace);
        self.registry.authorizer.require(&Attributes { subresource, ..attributes }).await
    }

    /// Answers an authorized GET request, if its path belongs to this module. `client` acts as `user`.
    pub(crate) async fn handle_request(
        self: &Arc<Self>,
        user: &UserInfo,
        client: impl FnOnce() -> kube::Client,
        path: &str,
        query: &str,
    ) -> Option<Result<Response<Body>, ApiError>> {
        let request = ObservationRequest { state: self, user, query };
        Some(match path {
            "/skiff/trace" => trace::serve_trace(request, client()).await,
            "/skiff/socket" => Box::pin(sockets::serve_socket_check(request)).await,
            "/skiff/picture" => picture::serve_picture(request).await,
            "/skiff/mesh/stats" => Box::pin(mesh::serve_stats(request)).await,
            "/skiff/mesh/tap" => mesh::serve_tap(request).await,
            "/metrics/state" => serve_state_metrics(self).await,
            "/ui" => {
                let mut response = response_with_headers(Body::empty(), &[("location", "/ui/")]);
                *response.status_mut() = StatusCode::FOUND;
                Ok(response)
            }
            _ => Ok(static_file_response(page::find(path)?)),
        })
    }
}

/// A request for a trace or the picture.
#[derive(Clone, Copy)]
struct ObservationRequest<'a> {
    state: &'a Arc<Observability>,
    user: &'a UserInfo,
    query: &'a str,
}

impl ObservationRequest<'_> {
    fn query_parameter(&self, name: &str) -> String {
        param(self.query, name).unwrap_or_default()
    }

    /// Fails unless the user may list a kind, and for a stream also watch it.
    async fn require_read_access(
        &self,
        kind: Kind,
        namespace: &str,
        watch: bool,
    ) -> Result<(), ApiError> {
        for verb in std::iter::once("list").chain(watch.then_some("watch")) {
            self.state.authorize(self.user, verb, kind, "", namespace).await?;
        }
        Ok(())
    }

    /// Takes a place for a stream or a single answer. Administrators, who may do everything in the
    /// cluster, need none: they must be able to look when all are taken.
    async fn acquire_permit(
        &self,
        is_stream: bool,
        weight: usize,
    ) -> Result<Option<ObserverPermit>, ApiError> {
        let everything = Attributes {
            group: "*",
            resource: "*",
            ..authorization_attributes(self.user, "*", Kind::Pod, "")
        };
        if self.state.registry.authorizer.require(&everything).await.is_ok() {
            return Ok(None);
        }
        let limiter =
            if is_stream { &self.state.stream_limiter } else { &self.state.one_shot_limiter };
        limiter.try_acquire(self.user, weight).map(Some)
    }

    /// Responds with the lines that `produce` sends, until the client leaves.
    fn respond_with_lines(
        &self,
        produce: impl FnOnce(mpsc::Sender<String>) -> BoxFuture<'static, Option<()>>,
    ) -> Response<Body> {
        // A slow client makes the producer wait, and then gets the newest state.
        let (lines_tx, mut lines_rx) = mpsc::channel(1);
        let work = produce(lines_tx.clone());
        let closing = self.state.registry.closing.clone();
        let name = || "a stream of observations".to_owned();
        tokio::spawn(guard(Work::Request, name, async move {
            tokio::select! {
                _ = tokio::time::timeout(STREAM_LIFETIME, work) => {}
                () = lines_tx.closed() => {}
                () = closing.cancelled() => {}
            }
        }));
        let lines = futures::stream::poll_fn(move |context| {
            lines_rx
                .poll_recv(context)
                .map(|line| line.map(|line| Ok::<_, Infallible>(line + "\n")))
        });
        json_response(StatusCode::OK, Body::from_stream(lines))
    }
}

/// An access to all objects of a kind in a namespace.
fn authorization_attributes<'a>(
    user: &'a UserInfo,
    verb: &'a str,
    kind: Kind,
    namespace: &'a str,
) -> Attributes<'a> {
    Attributes {
        user,
        verb,
        group: kind.group(),
        version: "v1",
        resource: kind.plural(),
        subresource: "",
        namespace: if kind.is_namespaced() { namespace } else { "" },
        name: "",
        node: "",
        path: "",
        resource_request: true,
    }
}

fn static_file_response(file: page::File) -> Response<Body> {
    let headers = [
        ("content-type", file.media_type),
        ("content-security-policy", page::CONTENT_SECURITY_POLICY),
        ("x-content-type-options", "nosniff"),
        ("referrer-policy", "no-referrer"),
        ("cross-origin-opener-policy", "same-origin"),
    ];
    response_with_headers(file.text.into(), &headers)
}

async fn serve_state_metrics(state: &Observability) -> Result<Response<Body>, ApiError> {
    let snapshot = state.registry.store.snapshot();
    let permit = Arc::clone(&state.large_work_permits).acquire_owned().await;
    let render = move || {
        let mut page = state_metrics::Page::default();
        for kind in state_metrics::KINDS {
            for entry in snapshot.range(&object_keys::range(kind.group(), kind.plural(), "")) {
                if let Err(error) = page.add(kind, &entry.value) {
                    tracing::debug!(key = %entry.key, %error, "object has no metrics");
                }
            }
        }
        drop(permit);
        page.finish()
    };
    let text = spawn_blocking(Work::Request, "state metrics", render).await.map_err(internal)?;
    Ok(response_with_headers(text.into(), &[("content-type", skiff_metrics::CONTENT_TYPE)]))
}

fn response_with_headers(body: Body, headers: &[(&'static str, &'static str)]) -> Response<Body> {
    let mut response = Response::new(body);
    for (name, value) in headers {
        response.headers_mut().insert(*name, HeaderValue::from_static(value));
    }
    response
}
