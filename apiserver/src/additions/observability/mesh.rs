//! Serves the mesh's traffic statistics at `/skiff/mesh/stats?namespace=&window=`. Also serves a
//! tap, which is a live stream of the mesh's requests, at `/skiff/mesh/tap?namespace=&…`.
//!
//! Both routes query the mesh proxy on each node, through the node's agent, and store nothing. For
//! statistics, the user must be allowed to list pods. A tap shows individual requests, so the user
//! needs the verb `get` on `pods/tap`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use futures::stream::{self, FuturesUnordered};
use futures::{FutureExt, StreamExt, TryStreamExt};
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use skiff_api::mesh::{ADMIN_PORT, NAME, NAMESPACE};
use skiff_diagnosis::kind::Kind;
use skiff_diagnosis::mesh::summary::Summary;
use skiff_diagnosis::mesh::tap::Line;
use skiff_diagnosis::mesh::{DEFAULT_WINDOW_SECONDS, MAX_WINDOW_SECONDS, Series};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::codec::{FramedRead, LinesCodec};
use tokio_util::io::StreamReader;

use super::permissions::Permission;
use super::{TraceAndDashboardService, TraceOrDashboardRequest};
use crate::error::{ApiError, internal};
use crate::request::response::ok_json_response;
use crate::stored::Objects;

/// The time-out for a request to one mesh proxy.
const PROXY_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_CONCURRENT_NODES: usize = 64;
/// A tap is a live stream of the requests that pass through the mesh proxies. While a client reads
/// a tap, the server looks for newly started mesh proxies at this interval.
const RESCAN_PERIOD: Duration = Duration::from_secs(2);
const MAX_LINE_BYTES: usize = 128 << 10;

/// One query that is sent to the mesh proxies on all nodes.
struct MeshProxyQuery {
    state: Arc<TraceAndDashboardService>,
    tls: Arc<rustls::ClientConfig>,
    path: String,
}

/// The pod that runs the mesh proxy on one node.
struct MeshProxyPod {
    pod: String,
    /// Whether the pod is terminating and has no replacement yet. Such a pod may already have
    /// closed its port.
    is_terminating: bool,
}

pub(super) async fn serve_stats(
    request: TraceOrDashboardRequest<'_>,
) -> Result<Response<Body>, ApiError> {
    let namespace = request.query_parameter("namespace");
    request.require_read_access(Kind::Pod, &namespace, false).await?;
    let window = match request.query_parameter("window").as_str() {
        "" => Some(DEFAULT_WINDOW_SECONDS),
        text => text.parse().ok().filter(|seconds| (10..=MAX_WINDOW_SECONDS).contains(seconds)),
    };
    let window = window.ok_or_else(|| {
        ApiError::bad_request(format!(
            "the window must be between 10 and {MAX_WINDOW_SECONDS} seconds"
        ))
    })?;
    let _permit = request.acquire_concurrency_permit(false, 1).await?;
    let query = MeshProxyQuery::new(request, &format!("/stats?window={window}&"))?;
    let fetch_from_node = |(node, MeshProxyPod { pod, is_terminating }): (String, MeshProxyPod)| {
        async { (query.fetch_series(&node, pod).await, node) }
            .map(move |(result, node)| (result, node, is_terminating))
    };
    let proxy_pods = mesh_proxy_pods(request.state)?;
    let mut results =
        stream::iter(proxy_pods).map(fetch_from_node).buffer_unordered(MAX_CONCURRENT_NODES);
    let mut all_series = Vec::new();
    let mut warnings = Vec::new();
    while let Some((result, node, is_terminating)) = results.next().await {
        match result {
            Ok(series) => all_series.extend(series),
            Err(_) if is_terminating => {}
            Err(error) => warnings.push(missing_traffic_warning(&node, &error)),
        }
    }
    warnings.sort();
    ok_json_response(&Summary { warnings, ..Summary::of(&all_series, &namespace) })
}

pub(super) async fn serve_tap(
    request: TraceOrDashboardRequest<'_>,
) -> Result<Response<Body>, ApiError> {
    let namespace = request.query_parameter("namespace");
    request.require(Permission::to_get_from_pods("tap", &namespace)).await?;
    mesh_proxy_pods(request.state)?;
    let permit = request.acquire_concurrency_permit(true, 1).await?;
    let query = MeshProxyQuery::new(request, "/tap?")?;
    Ok(request.respond_with_lines(|lines_tx| {
        query.tap_all_nodes(lines_tx).inspect(|_| drop(permit)).boxed()
    }))
}

/// Returns one running pod of the mesh proxy for each node, by node name. One pod is enough,
/// because the proxy pods on a node share the same port.
fn mesh_proxy_pods(
    state: &TraceAndDashboardService,
) -> Result<BTreeMap<String, MeshProxyPod>, ApiError> {
    let mut pods = Objects::new(state.registry.store.clone()).list("", "pods", NAMESPACE);
    pods.retain(|pod| {
        pod["spec"]["serviceAccountName"] == NAME && pod["status"]["phase"] == "Running"
    });
    if pods.is_empty() {
        let text = "the mesh is not running; start it with: skiffctl mesh enable NAMESPACE";
        return Err(ApiError::new(StatusCode::NOT_FOUND, "NotFound", text));
    }
    let mut pods_by_node = BTreeMap::new();
    for pod in &pods {
        let node = pod["spec"]["nodeName"].as_str().unwrap_or_default().to_owned();
        let name = pod["metadata"]["name"].as_str().unwrap_or_default().to_owned();
        let is_terminating = !pod["metadata"]["deletionTimestamp"].is_null();
        // Prefer a pod that is not terminating.
        if !is_terminating || !pods_by_node.contains_key(&node) {
            pods_by_node.insert(node, MeshProxyPod { pod: name, is_terminating });
        }
    }
    Ok(pods_by_node)
}

fn missing_traffic_warning(node: &str, error: &ApiError) -> String {
    format!("the traffic of node {node} is missing: {}", error.internal_cause())
}

impl MeshProxyQuery {
    /// Creates a query that forwards the user's query string unchanged to the mesh proxies.
    ///
    /// This is safe even if the string has several `namespace` parameters. The authorization check
    /// and the proxies both use only the first of them.
    fn new(request: TraceOrDashboardRequest<'_>, path_prefix: &str) -> Result<Self, ApiError> {
        let tls = request.state.pki.mesh_client_config().map_err(internal)?;
        Ok(Self {
            state: Arc::clone(request.state),
            tls,
            path: [path_prefix, request.query].concat(),
        })
    }

    async fn fetch_series(&self, node: &str, pod: String) -> Result<Vec<Series>, ApiError> {
        let reading = crate::extensions::service_client::read_limited_body(
            self.send_to_proxy(node, &pod).await?,
        );
        let body = timeout(PROXY_TIMEOUT, reading).await.map_err(internal)?.map_err(internal)?;
        serde_json::from_slice(&body).map_err(internal)
    }

    async fn tap_all_nodes(self, lines_tx: mpsc::Sender<String>) -> Option<()> {
        let mut taps = FuturesUnordered::new();
        let mut rescan = tokio::time::interval(RESCAN_PERIOD);
        let mut tapped = BTreeSet::new();
        let mut failing = BTreeSet::new();
        loop {
            tokio::select! {
                _ = rescan.tick() => {
                    for (node, proxy_pod) in mesh_proxy_pods(&self.state).ok()? {
                        let MeshProxyPod { pod, is_terminating } = proxy_pod;
                        if tapped.insert(node.clone()) {
                            let is_reported = failing.remove(&node) || is_terminating;
                            taps.push(self.relay_request_log_from_node(node, pod, is_reported, &lines_tx));
                        }
                    }
                }
                Some(node) = taps.next() => failing.extend(tapped.take(&node)),
            }
        }
    }

    /// Forwards the live request log (the tap) of one node's mesh proxy to the client, line by
    /// line. Returns the node's name when the proxy stops. Each outage of the proxy is reported to
    /// the client only once.
    async fn relay_request_log_from_node(
        &self,
        node: String,
        pod: String,
        mut is_reported: bool,
        lines_tx: &mpsc::Sender<String>,
    ) -> String {
        let relay = async {
            let chunks = Body::new(self.send_to_proxy(&node, &pod).await?).into_data_stream();
            is_reported = false;
            let reader = StreamReader::new(chunks.map_err(std::io::Error::other));
            let mut lines =
                FramedRead::new(reader, LinesCodec::new_with_max_length(MAX_LINE_BYTES));
            while let Some(line) = lines.try_next().await.map_err(internal)? {
                lines_tx.send(line).await.map_err(internal)?;
            }
            Ok(())
        };
        if let Err(error) = relay.await
            && !is_reported
        {
            let warning = serde_json::json!(Line::Warning(missing_traffic_warning(&node, &error)));
            let _ = lines_tx.send(warning.to_string()).await;
        }
        node
    }

    async fn send_to_proxy(&self, node: &str, pod: &str) -> Result<Incoming, ApiError> {
        let sending = async {
            let stream =
                self.state.registry.streams.dial_pod(node, NAMESPACE, pod, ADMIN_PORT).await?;
            let name = skiff_http::server_name(NAME).map_err(internal)?;
            let stream = skiff_http::connect_tls(self.tls.clone(), name, stream).await;
            let stream: Box<dyn skiff_http::Stream> = Box::new(stream.map_err(internal)?);
            let request = Request::get(&self.path).header("host", NAME).body(Body::empty());
            skiff_http::send_once(stream, request.map_err(internal)?).await.map_err(internal)
        };
        let response = timeout(PROXY_TIMEOUT, sending)
            .await
            .map_err(|_| internal("the mesh proxy did not respond in time"))??;
        match response.status() {
            StatusCode::OK => Ok(response.into_body()),
            status => Err(internal(format!("the mesh proxy responded with the status {status}"))),
        }
    }
}
