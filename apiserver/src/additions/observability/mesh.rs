//! Serves `/skiff/mesh/stats?namespace=&window=` and `/skiff/mesh/tap?namespace=&…`.
//!
//! Both ask the mesh's process on each node, through its agent, and keep nothing. Statistics need
//! the right to list pods. A tap shows single requests, so it needs `get` on `pods/tap`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use futures::stream::{self, FuturesUnordered};
use futures::{FutureExt, StreamExt, TryStreamExt};
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use skiff_api::mesh::{ADMIN_PORT, NAME, NAMESPACE};
use skiff_observability::kind::Kind;
use skiff_observability::mesh::summary::Summary;
use skiff_observability::mesh::tap::Line;
use skiff_observability::mesh::{DEFAULT_WINDOW_SECONDS, MAX_WINDOW_SECONDS, Series};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::codec::{FramedRead, LinesCodec};
use tokio_util::io::StreamReader;

use super::{Call, Observability};
use crate::error::{ApiError, internal};
use crate::request::response::json;
use crate::stored::Objects;

/// Time-out for one process.
const TIMEOUT: Duration = Duration::from_secs(5);
const NODES_AT_ONCE: usize = 64;
/// Period in which an open tap looks for processes that have started.
const RESCAN: Duration = Duration::from_secs(2);
const MAX_LINE_BYTES: usize = 128 << 10;

/// One question to all processes.
struct Question {
    state: Arc<Observability>,
    tls: Arc<rustls::ClientConfig>,
    path: String,
}

/// A pod of the mesh.
struct Process {
    pod: String,
    /// It is being deleted and has no successor, so it may have closed its port.
    is_ending: bool,
}

pub(super) async fn stats(call: Call<'_>) -> Result<Response<Body>, ApiError> {
    let namespace = call.parameter("namespace");
    call.require(Kind::Pod, &namespace, false).await?;
    let window = match call.parameter("window").as_str() {
        "" => Some(DEFAULT_WINDOW_SECONDS),
        text => text.parse().ok().filter(|seconds| (10..=MAX_WINDOW_SECONDS).contains(seconds)),
    };
    let window = window.ok_or_else(|| {
        ApiError::bad_request(format!("the window must be 10 to {MAX_WINDOW_SECONDS} seconds"))
    })?;
    let _place = call.place(false, 1).await?;
    let question = Question::new(call, &format!("/stats?window={window}&"))?;
    let ask = |(node, Process { pod, is_ending }): (String, Process)| {
        async { (question.series(&node, pod).await, node) }.map(move |it| (it, is_ending))
    };
    let mut answers = stream::iter(processes(call.state)?).map(ask).buffer_unordered(NODES_AT_ONCE);
    let mut all = Vec::new();
    let mut warnings = Vec::new();
    while let Some(((answer, node), is_ending)) = answers.next().await {
        match answer {
            Ok(series) => all.extend(series),
            Err(_) if is_ending => {}
            Err(error) => warnings.push(missing(&node, &error)),
        }
    }
    warnings.sort();
    json(&Summary { warnings, ..Summary::of(&all, &namespace) })
}

pub(super) async fn tap(call: Call<'_>) -> Result<Response<Body>, ApiError> {
    call.state.authorize(call.user, "get", Kind::Pod, "tap", &call.parameter("namespace")).await?;
    processes(call.state)?;
    let place = call.place(true, 1).await?;
    let question = Question::new(call, "/tap?")?;
    Ok(call.stream(|lines_tx| question.tap_all(lines_tx).inspect(|_| drop(place)).boxed()))
}

/// A running pod of the mesh for each node. The pods of one node share its port.
fn processes(state: &Observability) -> Result<BTreeMap<String, Process>, ApiError> {
    let mut pods = Objects::new(state.registry.store.clone()).list("", "pods", NAMESPACE);
    pods.retain(|it| {
        it["spec"]["serviceAccountName"] == NAME && it["status"]["phase"] == "Running"
    });
    if pods.is_empty() {
        let text = "the mesh is not running; start it with: skiffctl mesh enable NAMESPACE";
        return Err(ApiError::new(StatusCode::NOT_FOUND, "NotFound", text));
    }
    let mut all = BTreeMap::new();
    for it in &pods {
        let [node, pod] = [&it["spec"]["nodeName"], &it["metadata"]["name"]]
            .map(|name| name.as_str().unwrap_or_default().to_owned());
        let is_ending = !it["metadata"]["deletionTimestamp"].is_null();
        if !is_ending || !all.contains_key(&node) {
            all.insert(node, Process { pod, is_ending });
        }
    }
    Ok(all)
}

fn missing(node: &str, error: &ApiError) -> String {
    format!("the traffic of node {node} is missing: {}", error.internal_cause())
}

impl Question {
    /// Passes the user's query on. The process reads its first namespace, as the check of rights does.
    fn new(call: Call<'_>, start: &str) -> Result<Self, ApiError> {
        let tls = call.state.pki.mesh_client_config().map_err(internal)?;
        Ok(Self { state: Arc::clone(call.state), tls, path: [start, call.query].concat() })
    }

    async fn series(&self, node: &str, pod: String) -> Result<Vec<Series>, ApiError> {
        let reading = crate::extensions::service_client::read(self.send(node, &pod).await?);
        let body = timeout(TIMEOUT, reading).await.map_err(internal)?.map_err(internal)?;
        serde_json::from_slice(&body).map_err(internal)
    }

    async fn tap_all(self, lines_tx: mpsc::Sender<String>) -> Option<()> {
        let mut taps = FuturesUnordered::new();
        let mut rescan = tokio::time::interval(RESCAN);
        let mut tapped = BTreeSet::new();
        let mut failing = BTreeSet::new();
        loop {
            tokio::select! {
                _ = rescan.tick() => for (node, Process { pod, is_ending }) in processes(&self.state).ok()? {
                    if tapped.insert(node.clone()) {
                        let is_reported = failing.remove(&node) || is_ending;
                        taps.push(self.tap_node(node, pod, is_reported, &lines_tx));
                    }
                },
                Some(node) = taps.next() => failing.extend(tapped.take(&node)),
            }
        }
    }

    /// Relays a process's lines until it stops, and returns its node. Reports each outage once.
    async fn tap_node(
        &self,
        node: String,
        pod: String,
        mut is_reported: bool,
        lines_tx: &mpsc::Sender<String>,
    ) -> String {
        let relay = async {
            let chunks = Body::new(self.send(&node, &pod).await?).into_data_stream();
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
            let warning = serde_json::json!(Line::Warning(missing(&node, &error)));
            let _ = lines_tx.send(warning.to_string()).await;
        }
        node
    }

    async fn send(&self, node: &str, pod: &str) -> Result<Incoming, ApiError> {
        let sending = async {
            let stream =
                self.state.registry.streams.dial_pod(node, NAMESPACE, pod, ADMIN_PORT).await?;
            let name = skiff_http::server_name(NAME).map_err(internal)?;
            let stream = skiff_http::connect_tls(self.tls.clone(), name, stream).await;
            let stream: Box<dyn skiff_http::Stream> = Box::new(stream.map_err(internal)?);
            let request = Request::get(&self.path).header("host", NAME).body(Body::empty());
            skiff_http::send_once(stream, request.map_err(internal)?).await.map_err(internal)
        };
        let response =
            timeout(TIMEOUT, sending).await.map_err(|_| internal("no answer in time"))??;
        match response.status() {
            StatusCode::OK => Ok(response.into_body()),
            status => Err(internal(format!("its process answers {status}"))),
        }
    }
}
