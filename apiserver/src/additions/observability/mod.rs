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

use crate::additions::scheduling::Scheduling;
use crate::authz::Attributes;
use crate::error::{ApiError, internal};
use crate::pki::Pki;
use crate::registry::Registry;
use crate::request::info::param;
use crate::request::response::json_response;
use crate::request::user::UserInfo;
use crate::stored::object_keys;
use places::{Place, Places};
use shared::SharedQuestions;

/// Time after which a stream ends, so that its user is authorized again.
const STREAM_LIFETIME: Duration = Duration::from_secs(600);
/// Period in which a stream reads packet counts; the kernel has no events for them.
const COUNT_PERIOD: Duration = Duration::from_secs(3);

/// The sources of traces, the dashboard and state metrics.
pub(crate) struct Observability {
    registry: Arc<Registry>,
    scheduling: Arc<Scheduling>,
    pki: Arc<Pki>,
    /// Permits for work on much data, shared with requests that have large bodies.
    large: Arc<Semaphore>,
    streams: Places,
    single_answers: Places,
    shared: SharedQuestions,
}

impl Observability {
    pub(crate) fn new(
        registry: Arc<Registry>,
        scheduling: Arc<Scheduling>,
        pki: Arc<Pki>,
        large: Arc<Semaphore>,
    ) -> Self {
        let streams = Places::new("open dashboards, watched traces and taps");
        let single_answers = Places::new("unanswered requests for traces and statistics");
        let shared = SharedQuestions::new();
        Self { registry, scheduling, pki, large, streams, single_answers, shared }
    }

    async fn authorize(
        &self,
        user: &UserInfo,
        verb: &str,
        kind: Kind,
        subresource: &str,
        namespace: &str,
    ) -> Result<(), ApiError> {
        let attributes = attributes(user, verb, kind, namespace);
        self.registry.authorizer.require(&Attributes { subresource, ..attributes }).await
    }

    /// Answers an authorized GET request, if its path belongs to this module. `client` acts as `user`.
    pub(crate) async fn answer(
        self: &Arc<Self>,
        user: &UserInfo,
        client: impl FnOnce() -> kube::Client,
        path: &str,
        query: &str,
    ) -> Option<Result<Response<Body>, ApiError>> {
        let call = Call { state: self, user, query };
        Some(match path {
            "/skiff/trace" => trace::serve(call, client()).await,
            "/skiff/socket" => Box::pin(sockets::serve(call)).await,
            "/skiff/picture" => picture::serve(call).await,
            "/skiff/mesh/stats" => Box::pin(mesh::stats(call)).await,
            "/skiff/mesh/tap" => mesh::tap(call).await,
            "/metrics/state" => state_page(self).await,
            "/ui" => {
                let mut response = with_headers(Body::empty(), &[("location", "/ui/")]);
                *response.status_mut() = StatusCode::FOUND;
                Ok(response)
            }
            _ => Ok(file(page::find(path)?)),
        })
    }
}

/// A request for a trace or the picture.
#[derive(Clone, Copy)]
struct Call<'a> {
    state: &'a Arc<Observability>,
    user: &'a UserInfo,
    query: &'a str,
}

impl Call<'_> {
    fn parameter(&self, name: &str) -> String {
        param(self.query, name).unwrap_or_default()
    }

    /// Fails unless the user may list a kind, and for a stream also watch it.
    async fn require(&self, kind: Kind, namespace: &str, watch: bool) -> Result<(), ApiError> {
        for verb in std::iter::once("list").chain(watch.then_some("watch")) {
            self.state.authorize(self.user, verb, kind, "", namespace).await?;
        }
        Ok(())
    }

    /// Takes a place for a stream or a single answer. Administrators, who may do everything in the
    /// cluster, need none: they must be able to look when all are taken.
    async fn place(&self, is_stream: bool, weight: usize) -> Result<Option<Place>, ApiError> {
        let everything =
            Attributes { group: "*", resource: "*", ..attributes(self.user, "*", Kind::Pod, "") };
        if self.state.registry.authorizer.require(&everything).await.is_ok() {
            return Ok(None);
        }
        let places = if is_stream { &self.state.streams } else { &self.state.single_answers };
        places.take(self.user, weight).map(Some)
    }

    /// Responds with the lines that `produce` sends, until the client leaves.
    fn stream(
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
fn attributes<'a>(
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

fn file(file: page::File) -> Response<Body> {
    let headers = [
        ("content-type", file.media_type),
        ("content-security-policy", page::CONTENT_SECURITY_POLICY),
        ("x-content-type-options", "nosniff"),
        ("referrer-policy", "no-referrer"),
        ("cross-origin-opener-policy", "same-origin"),
    ];
    with_headers(file.text.into(), &headers)
}

async fn state_page(state: &Observability) -> Result<Response<Body>, ApiError> {
    let snapshot = state.registry.store.snapshot();
    let permit = Arc::clone(&state.large).acquire_owned().await;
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
    Ok(with_headers(text.into(), &[("content-type", skiff_metrics::CONTENT_TYPE)]))
}

fn with_headers(body: Body, headers: &[(&'static str, &'static str)]) -> Response<Body> {
    let mut response = Response::new(body);
    for (name, value) in headers {
        response.headers_mut().insert(*name, HeaderValue::from_static(value));
    }
    response
}
