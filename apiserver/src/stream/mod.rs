//! Connects clients to agents for the streaming subresources: log, exec, attach, port-forward and
//! proxy.
//!
//! `target` selects the container and the path on the agent. `agent_connection` connects to the
//! agent and forwards the request.
//!
//! After a connection is upgraded, the API server only copies bytes, frame by frame. The agent
//! implements the WebSocket and SPDY protocols.
//!
//! If the agent refuses an upgrade, the client's connection is closed after the response.
//! Otherwise, bytes that the client has already sent would be read as another request.

mod agent_connection;
mod agent_pool;
mod html_links;
mod kubelet;
pub(crate) mod proxy;
mod target;
mod tls_connection;
pub(crate) mod watch_socket;

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt;
use serde_json::Value;
use skiff_util::panics::{Work, guard};
use tokio_util::sync::CancellationToken;

use crate::error::{ApiError, internal};
use crate::request::info::RequestInfo;
use crate::stored::Objects;
pub(crate) use agent_connection::is_upgrade;
use agent_connection::{Agent, Framing};
pub(crate) use agent_pool::PolledLog;
use agent_pool::{AgentPool, LogQueues};
pub(crate) use kubelet::MayForwardPorts;
use target::LogQuery;
pub(crate) use target::node_of_pod;
pub(crate) use tls_connection::TlsConnection;

/// The maximum number of bytes that are read of an agent's error message.
const MAX_ERROR_BYTES: usize = 16 << 10;

/// Connects clients to agents for streaming requests, such as logs, exec and port forwarding.
pub(crate) struct Streams {
    objects: Objects,
    tls: Arc<rustls::ClientConfig>,
    pool: AgentPool,
    log_queues: LogQueues,
    closing: CancellationToken,
}

impl Streams {
    /// Creates a `Streams` that connects to agents with the TLS configuration `tls` (see
    /// [`crate::pki::Pki::agent_client_config`]). All tunnels are closed when `closing` is
    /// cancelled.
    pub(crate) fn new(
        objects: Objects,
        tls: Arc<rustls::ClientConfig>,
        closing: CancellationToken,
    ) -> Self {
        let pool = AgentPool::new(objects.clone(), Arc::clone(&tls));
        Self { objects, tls, pool, log_queues: LogQueues::default(), closing }
    }

    /// Serves `pods/{log,exec,attach,portforward}` and `{pods,services,nodes}/proxy`. `object` is
    /// the stored Pod, Service or Node. The request must already be authorized.
    pub(crate) async fn connect(
        &self,
        info: &RequestInfo,
        object: &Value,
        request: Request<Body>,
    ) -> Result<Response<Body>, ApiError> {
        match (info.resource.as_str(), info.subresource.as_str()) {
            ("pods", "log") => self.serve_log(info, object, request).await,
            ("pods", "exec" | "attach" | "portforward") => {
                self.serve_interactive_stream(info, object, request).await
            }
            (_, "proxy") => match proxy::redirect_to_trailing_slash(info, &request) {
                Some(redirect) => Ok(redirect),
                None => self.serve_proxy(info, object, request).await,
            },
            _ => Err(ApiError::no_such_resource()),
        }
    }

    /// Sends a GET request for `path` to a node's agent. Any status other than 200 is returned as
    /// an error.
    pub(crate) async fn get_from_agent(
        &self,
        node: &str,
        path: &str,
    ) -> Result<Response<hyper::body::Incoming>, ApiError> {
        let agent = Agent::for_node(&self.objects, node)?;
        self.get(&agent, path).await
    }

    /// Like [`Self::get_from_agent`], but for a request that is repeated every few seconds. It
    /// reuses connections, and has no time-out of its own.
    pub(crate) async fn poll_agent(
        &self,
        node: &str,
        path: &str,
    ) -> Result<Response<hyper::body::Incoming>, ApiError> {
        let agent = Agent::for_node(&self.objects, node)?;
        require_status_ok(self.pool.get(&agent, path).await?).await
    }

    /// Like [`Self::get_from_agent`], but fails unless the node accepts the TCP connection within
    /// `connect_timeout`. The node's kernel accepts a connection even while the agent is busy, so a
    /// short timeout distinguishes a lost node from a slow one.
    pub(crate) async fn get_from_reachable_agent(
        &self,
        node: &str,
        path: &str,
        connect_timeout: Duration,
    ) -> Result<Response<hyper::body::Incoming>, ApiError> {
        let mut agent = Agent::for_node(&self.objects, node)?;
        agent.connect_timeout = connect_timeout;
        self.get(&agent, path).await
    }

    async fn get(
        &self,
        agent: &Agent,
        path: &str,
    ) -> Result<Response<hyper::body::Incoming>, ApiError> {
        let request = Request::builder().uri(path).body(Body::empty()).map_err(internal)?;
        require_status_ok(agent.send(&self.tls, request).await?).await
    }

    /// Connects to a pod's port through its node's agent.
    pub(crate) async fn dial_pod(
        &self,
        node: &str,
        namespace: &str,
        pod: &str,
        port: u16,
    ) -> Result<Box<dyn skiff_http::Stream>, ApiError> {
        let agent = Agent::for_node(&self.objects, node)?;
        Ok(Box::new(agent.dial_pod(&self.tls, namespace, pod, port).await?))
    }

    async fn serve_log(
        &self,
        info: &RequestInfo,
        pod: &Value,
        request: Request<Body>,
    ) -> Result<Response<Body>, ApiError> {
        let query = LogQuery::parse(request.uri().query().unwrap_or_default(), &info.name)?;
        let container = target::select_container(pod, query.container.as_deref())?;
        // A pod without a node has no logs yet.
        let Some(node) = node_of_pod(pod) else { return Ok(Response::new(Body::empty())) };
        let agent = Agent::for_node(&self.objects, node)?;
        let path = target::agent_path("containerLogs", info, Some(&container));
        let path = format!("{path}?{}", query.to_agent_query());
        if agent_connection::is_upgrade(request.headers()) {
            return self.open_tunnel(&agent, request, &path).await;
        }
        let mut turn = None;
        let response = if request.extensions().get::<PolledLog>().is_some() {
            turn = self.log_queues.wait_for_turn(node).await;
            self.pool.get(&agent, &path).await?
        } else {
            let request = Request::get(path).body(Body::empty()).map_err(internal)?;
            agent.send(&self.tls, request).await?
        };
        match response.status() {
            StatusCode::OK => {
                let (parts, body) = response.into_parts();
                let body = body.map_frame(move |frame| {
                    // The closure owns the turn, so the turn lasts as long as the body.
                    let _turn = &turn;
                    frame
                });
                let mut client_response = Response::new(Body::new(body));
                if let Some(content_type) = parts.headers.get(http::header::CONTENT_TYPE) {
                    client_response
                        .headers_mut()
                        .insert(http::header::CONTENT_TYPE, content_type.clone());
                }
                Ok(client_response)
            }
            StatusCode::NOT_FOUND => Err(ApiError::bad_request(target::missing_log_message(
                pod,
                &container,
                query.previous,
            ))),
            _ => Err(agent_response_to_error(response).await),
        }
    }

    async fn serve_proxy(
        &self,
        info: &RequestInfo,
        object: &Value,
        mut request: Request<Body>,
    ) -> Result<Response<Body>, ApiError> {
        if info.resource == "nodes" {
            let agent = proxy::agent_for_node_proxy(&self.objects, info, object)?;
            let path = proxy::target_path_and_query(info, request.uri());
            return if agent_connection::is_upgrade(request.headers()) {
                self.open_tunnel(&agent, request, &path).await
            } else {
                agent.forward(&self.tls, request, &path).await
            };
        }
        let client = hyper::upgrade::on(&mut request);
        let uri = request.uri().clone();
        let host = request.headers().get(http::header::HOST).cloned();
        let mut proxied =
            proxy::forward_to_pod_or_service(&self.objects, &self.tls, info, object, request)
                .await?;
        if proxied.response.status() == StatusCode::SWITCHING_PROTOCOLS {
            return Ok(self.join_upgraded_connections(client, &mut proxied.response));
        }
        if let Some(namespace) = self.objects.get_shared("", "namespaces", "", &info.namespace) {
            proxy::sandbox_page_of_account(&namespace, proxied.response.headers_mut());
        }
        Ok(proxied.into_response(info, &uri, host.as_ref().and_then(|host| host.to_str().ok())))
    }

    async fn serve_interactive_stream(
        &self,
        info: &RequestInfo,
        pod: &Value,
        request: Request<Body>,
    ) -> Result<Response<Body>, ApiError> {
        if !agent_connection::is_upgrade(request.headers()) {
            return Err(ApiError::bad_request("Upgrade request required"));
        }
        let (name, query) =
            target::split_container_from_query(request.uri().query().unwrap_or_default());
        let path = match info.subresource.as_str() {
            "portforward" => target::agent_path("portForward", info, None),
            command => {
                let container = target::select_container(pod, name.as_deref())?;
                target::agent_path(command, info, Some(&container))
            }
        };
        let node = node_of_pod(pod).ok_or_else(|| {
            ApiError::bad_request(format!("pod {} does not have a host assigned", info.name))
        })?;
        let agent = Agent::for_node(&self.objects, node)?;
        self.open_tunnel(&agent, request, &format!("{path}?{query}")).await
    }

    /// Forwards an upgrade request to `path` on an agent. If the agent accepts, bytes are then
    /// copied between the client and the agent.
    async fn open_tunnel(
        &self,
        agent: &Agent,
        mut request: Request<Body>,
        path: &str,
    ) -> Result<Response<Body>, ApiError> {
        let forwarded = agent_connection::build_upgrade_request(&request, path)?;
        let mut response = agent.send(&self.tls, forwarded).await?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            let mut error = agent_response_to_error(response).await.into_response();
            let close = http::HeaderValue::from_static("close");
            error.headers_mut().insert(http::header::CONNECTION, close);
            return Ok(error);
        }
        let is_websocket = skiff_http::websocket::is_websocket(response.headers());
        let framing = if is_websocket { Framing::WebSocket } else { Framing::Opaque };
        Ok(self.spawn_relay(hyper::upgrade::on(&mut request), &mut response, framing))
    }

    /// Starts copying bytes between a client and the server that accepted the client's upgrade
    /// request. Returns the 101 response for the client.
    pub(crate) fn join_upgraded_connections(
        &self,
        client: hyper::upgrade::OnUpgrade,
        response: &mut Response<hyper::body::Incoming>,
    ) -> Response<Body> {
        self.spawn_relay(client, response, Framing::Opaque)
    }

    fn spawn_relay(
        &self,
        client: hyper::upgrade::OnUpgrade,
        response: &mut Response<hyper::body::Incoming>,
        framing: Framing,
    ) -> Response<Body> {
        let server = hyper::upgrade::on(&mut *response);
        let closing = self.closing.clone();
        let name = || "a tunnel to an agent".to_owned();
        tokio::spawn(guard(Work::Connection, name, async move {
            tokio::select! {
                () = closing.cancelled() => {}
                () = agent_connection::run_tunnel(client, server, framing) => {}
            }
        }));
        let mut client_response = Response::new(Body::empty());
        *client_response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        *client_response.headers_mut() = agent_connection::copy_upgrade_headers(response.headers());
        client_response
    }
}

async fn require_status_ok(
    response: Response<hyper::body::Incoming>,
) -> Result<Response<hyper::body::Incoming>, ApiError> {
    match response.status() {
        StatusCode::OK => Ok(response),
        _ => Err(agent_response_to_error(response).await),
    }
}

/// Converts an agent's error response into an API error. Only the response's status and text are
/// used, and redirects are not followed.
async fn agent_response_to_error(response: Response<hyper::body::Incoming>) -> ApiError {
    let status = response.status();
    let limited = http_body_util::Limited::new(response.into_body(), MAX_ERROR_BYTES);
    let text = match limited.collect().await {
        Ok(body) => String::from_utf8_lossy(&body.to_bytes()).into_owned(),
        Err(error) => {
            format!("the agent answered {status}, but its error message cannot be read: {error}")
        }
    };
    match status {
        StatusCode::NOT_FOUND => ApiError::new(StatusCode::NOT_FOUND, "NotFound", text),
        StatusCode::BAD_REQUEST => ApiError::bad_request(text),
        StatusCode::FORBIDDEN => ApiError::new(StatusCode::FORBIDDEN, "Forbidden", text),
        StatusCode::BAD_GATEWAY => ApiError::unavailable(text),
        _ => ApiError::internal(format!("the agent answered {status}: {text}")),
    }
}
