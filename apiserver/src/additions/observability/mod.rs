//! Serves the dashboard, traces and state metrics. The crate `skiff_diagnosis` computes their
//! content.
//!
//! All authenticated users may request `/skiff/trace` and `/skiff/picture`. However, a request
//! reads only the kinds that its user may list in the namespace.
//!
//! Each request has its own copy of these objects (see the module `mirror`), so no memory is used
//! while nobody is observing. The module `places` limits the number and the size of these copies.

mod mirror;
mod permissions;
mod places;
mod reader;

mod ask;
mod calls;
mod explanations;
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
use skiff_diagnosis::kind::Kind;
use skiff_diagnosis::{page, state_metrics};
use skiff_util::panics::{Work, guard, spawn_blocking};
use tokio::sync::{Semaphore, mpsc};

use crate::additions::scheduling::SchedulingExplainer;
use crate::error::{ApiError, internal};
use crate::pki::Pki;
use crate::registry::ObjectRegistry;
use crate::request::info::param;
use crate::request::response::json_response;
use crate::request::user::UserInfo;
use crate::stored::object_keys;
use permissions::{Permission, UsedPermissions};
use places::{TraceAndDashboardLimiter, TraceOrDashboardPermit};
use shared::SharedAgentQueries;

/// A stream is closed after this time, so that the client must reconnect and is authorized again.
const STREAM_LIFETIME: Duration = Duration::from_secs(600);
/// The interval at which an open dashboard or a watched trace asks the nodes for their packet
/// counts. Polling is needed because the kernel sends no events for these counts.
const PACKET_POLL_PERIOD: Duration = Duration::from_secs(3);

/// The state that all requests for traces, the dashboard and state metrics share.
pub(crate) struct TraceAndDashboardService {
    registry: Arc<ObjectRegistry>,
    scheduling: Arc<SchedulingExplainer>,
    pki: Arc<Pki>,
    /// Limits how many responses for `/metrics/state` are computed at the same time, because each
    /// response reads many objects. The API server also uses this semaphore to limit requests with
    /// large bodies.
    large_work_permits: Arc<Semaphore>,
    stream_limiter: TraceAndDashboardLimiter,
    one_shot_limiter: TraceAndDashboardLimiter,
    shared_questions: SharedAgentQueries,
}

impl TraceAndDashboardService {
    pub(crate) fn new(
        registry: Arc<ObjectRegistry>,
        scheduling: Arc<SchedulingExplainer>,
        pki: Arc<Pki>,
        large_work_permits: Arc<Semaphore>,
    ) -> Self {
        let stream_limiter =
            TraceAndDashboardLimiter::new("open dashboards, watched traces and taps");
        let one_shot_limiter =
            TraceAndDashboardLimiter::new("unanswered requests for traces and statistics");
        let shared_questions = SharedAgentQueries::new();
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

    /// Handles an authorized GET request. Returns `None` if the path does not belong to this
    /// module. `client` creates an API client that acts as `user`.
    pub(crate) async fn handle_request(
        self: &Arc<Self>,
        user: &UserInfo,
        client: impl FnOnce() -> kube::Client,
        path: &str,
        query: &str,
    ) -> Option<Result<Response<Body>, ApiError>> {
        let used_permissions = &UsedPermissions::default();
        let request = TraceOrDashboardRequest { state: self, user, query, used_permissions };
        Some(match path {
            "/skiff/trace" => trace::serve_trace(request, client()).await,
            "/skiff/socket" => Box::pin(sockets::serve_whether_pod_listens(request)).await,
            "/skiff/picture" => picture::serve_dashboard_data(request).await,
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

/// One user's request for a trace, for the dashboard's data or for data from the mesh.
#[derive(Clone, Copy)]
struct TraceOrDashboardRequest<'a> {
    state: &'a Arc<TraceAndDashboardService>,
    user: &'a UserInfo,
    query: &'a str,
    used_permissions: &'a UsedPermissions,
}

impl TraceOrDashboardRequest<'_> {
    fn query_parameter(&self, name: &str) -> String {
        param(self.query, name).unwrap_or_default()
    }

    /// Fails unless the user has this permission. If the user loses it later, the stream ends.
    async fn require(&self, permission: Permission) -> Result<(), ApiError> {
        permission.check(&self.state.registry, self.user).await?;
        self.used_permissions.add(permission);
        Ok(())
    }

    /// Fails unless the user may list the objects of this kind. If `watch` is true, the user must
    /// also be allowed to watch them.
    async fn require_read_access(
        &self,
        kind: Kind,
        namespace: &str,
        watch: bool,
    ) -> Result<(), ApiError> {
        for verb in std::iter::once("list").chain(watch.then_some("watch")) {
            self.require(Permission::on_kind(verb, kind, namespace)).await?;
        }
        Ok(())
    }

    /// A master serves only a limited number of traces, dashboards and mesh queries at the same
    /// time. This method takes a permit that counts this request against that limit.
    ///
    /// Returns `None` for administrators, who may do everything in the cluster. They need no
    /// permit, so that they can still inspect the cluster when all permits are taken.
    async fn acquire_concurrency_permit(
        &self,
        is_stream: bool,
        weight: usize,
    ) -> Result<Option<TraceOrDashboardPermit>, ApiError> {
        let everything =
            Permission { group: "*", resource: "*", ..Permission::on_kind("*", Kind::Pod, "") };
        if everything.check(&self.state.registry, self.user).await.is_ok() {
            return Ok(None);
        }
        let limiter =
            if is_stream { &self.state.stream_limiter } else { &self.state.one_shot_limiter };
        limiter.try_acquire(self.user, weight).map(Some)
    }

    /// Returns a response that streams the lines that `produce` sends, until the client
    /// disconnects or loses a permission.
    fn respond_with_lines(
        &self,
        produce: impl FnOnce(mpsc::Sender<String>) -> BoxFuture<'static, Option<()>>,
    ) -> Response<Body> {
        // The channel has room for only one line of the response. So if the client reads slowly,
        // the producer waits and builds no backlog. Its next line then describes the newest state
        // of the cluster.
        let (lines_tx, mut lines_rx) = mpsc::channel(1);
        let work = produce(lines_tx.clone());
        let registry = Arc::clone(&self.state.registry);
        let user = self.user.clone();
        let used_permissions = self.used_permissions.clone();
        let name = || "a stream of observations".to_owned();
        tokio::spawn(guard(Work::Request, name, async move {
            tokio::select! {
                _ = tokio::time::timeout(STREAM_LIFETIME, work) => {}
                () = lines_tx.closed() => {}
                () = used_permissions.wait_until_one_is_lost(&registry, &user) => {}
                () = registry.closing.cancelled() => {}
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

fn static_file_response(file: page::File) -> Response<Body> {
    response_with_headers(file.text.into(), &page::headers(file.name))
}

async fn serve_state_metrics(state: &TraceAndDashboardService) -> Result<Response<Body>, ApiError> {
    let snapshot = state.registry.store.snapshot();
    let permit = Arc::clone(&state.large_work_permits).acquire_owned().await;
    let render = move || {
        let mut page = state_metrics::Page::default();
        for kind in state_metrics::KINDS {
            for entry in snapshot.range(&object_keys::range(kind.group(), kind.plural(), "")) {
                if let Err(error) = page.add(kind, &entry.value) {
                    tracing::debug!(
                        key = %entry.key,
                        %error,
                        "cannot compute the state metrics of an object"
                    );
                }
            }
        }
        drop(permit);
        page.finish()
    };
    let text = spawn_blocking(Work::Request, "state metrics", render).await.map_err(internal)?;
    Ok(response_with_headers(text.into(), &[("content-type", skiff_util::metrics::CONTENT_TYPE)]))
}

fn response_with_headers(body: Body, headers: &[(&'static str, &'static str)]) -> Response<Body> {
    let mut response = Response::new(body);
    for (name, value) in headers {
        response.headers_mut().insert(*name, HeaderValue::from_static(value));
    }
    response
}
