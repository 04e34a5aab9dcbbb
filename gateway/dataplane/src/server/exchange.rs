//! Handles one HTTP exchange, from the request's head to the last byte of the response.
//!
//! This file validates and routes the request. The module `forward` contains the steps from the
//! route to the backend.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Instant;

use http::header::{CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, UPGRADE};
use http::request::Parts;
use http::{HeaderValue, Response, StatusCode, Version};
use skiff_util::panics::{Work, catch, guard};

use super::admitted::AdmittedRequest;
use super::listen::{ActiveRequest, Connection, ConnectionConfig, InFlightTraffic};
use super::{admin, forward, upgrade};
use crate::filters::compress::Compressor;
use crate::filters::{GrantedResources, edit, error_page};
use crate::message::body::{Body, BodyError, PolledFrame};
use crate::message::{self, InterimResponseQueue, RequestRefusal, headers};
use crate::request::Request;
use crate::table::{Backend, Listener, Port, Protocol, Route, Source};
use crate::telemetry::access_log::AccessLogEntry;
use crate::telemetry::consumers::ClientMetricNamePolicy;
use crate::telemetry::observer::{Flow, Notes, Outcome};
use crate::upstream::balance::ChosenEndpoint;

/// The state of one request and its response. When it is dropped, it updates the metrics and writes
/// the access log.
pub(super) struct RequestResponseState {
    pub(super) request: Request,
    /// The HTTP method that the client sent. It is saved here because gRPC transcoding replaces the
    /// method in `request`.
    method: http::Method,
    pub(super) route: Option<Arc<Route>>,
    pub(super) endpoint: Option<ChosenEndpoint>,
    pub(super) compressor: Option<Compressor>,
    pub(super) naming: ClientMetricNamePolicy,
    status: StatusCode,
    pub(super) reason: Option<String>,
    pub(super) sent_bytes: u64,
    /// A copy of the request and its route. It is needed to check the access rules again after a
    /// configuration change. The copy is kept for protocol upgrades, and for every request that
    /// enters a pod through the mesh.
    pub(super) admitted: Option<Box<AdmittedRequest>>,
    pub(super) in_flight: Option<Arc<InFlightTraffic>>,
    started: Instant,
    notes: Option<Notes>,
    pub(super) grant: GrantedResources,
    active_request: ActiveRequest,
}

/// The body of a response to a client. It owns the `RequestResponseState`, so that the request is recorded only
/// after the body has been sent.
pub(super) struct ReplyBody {
    body: Body,
    exchange: Option<Box<RequestResponseState>>,
}

pub(super) async fn serve_request(
    active_request: ActiveRequest,
    mut head: Parts,
    body: Body,
    interim: Option<Arc<InterimResponseQueue>>,
) -> Response<ReplyBody> {
    let connection = active_request.connection.clone();
    connection.uploading.store(!http_body::Body::is_end_stream(&body), Relaxed);
    let Some(config) = connection.config() else {
        return Box::pin(admin::serve_admin_request(&active_request, head, body))
            .await
            .map(|body| ReplyBody { body, exchange: None });
    };
    let is_grpc = message::is_grpc(&head.headers);
    let version = head.version;
    let mut exchange = Box::new(RequestResponseState {
        method: head.method.clone(),
        notes: connection.observer().map(|observer| Notes::begin(observer, &mut head)),
        request: Request::from_peer(
            head,
            connection.peer.clone(),
            config.port_number(&connection.peer),
        ),
        route: None,
        endpoint: None,
        compressor: None,
        naming: ClientMetricNamePolicy::default(),
        status: message::CLIENT_CLOSED,
        reason: None,
        sent_bytes: 0,
        admitted: None,
        in_flight: None,
        started: Instant::now(),
        grant: GrantedResources::default(),
        active_request,
    });
    exchange.request.dialler = connection.dialler();
    exchange.request.interim = interim;
    exchange.request.origin = connection.mesh_proxy_session().map(|session| session.origin.clone());
    let outcome = exchange.route_and_forward(&connection, config, body).await;
    let mut response = exchange.build_client_response(outcome, is_grpc);
    if response.status() == StatusCode::SWITCHING_PROTOCOLS
        && connection.mesh_proxy_session().is_none()
    {
        connection.uploading.store(false, Relaxed);
        let tunnel = upgrade::serve_upgraded_connection(
            connection.clone(),
            exchange,
            response.extensions_mut().remove(),
        );
        connection.shared.tasks.spawn(guard(Work::Connection, || "a tunnel".into(), tunnel));
        return response.map(|body| ReplyBody { body, exchange: None });
    }
    let is_malformed = exchange.status == StatusCode::BAD_REQUEST && exchange.reason.is_some();
    // If a protocol upgrade was declined, the client's next bytes may already belong to the other
    // protocol. So the connection cannot be reused.
    let is_upgrade_declined = exchange.request.head.headers.contains_key(UPGRADE);
    let is_gateway_http1 = version < Version::HTTP_2 && connection.mesh_proxy_session().is_none();
    if is_gateway_http1 && (is_malformed || is_upgrade_declined || connection.is_closing()) {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    exchange.active_request.record_request_activity(false);
    response.map(|body| ReplyBody { body, exchange: Some(exchange) })
}

impl RequestResponseState {
    /// Finds the request's route, and forwards the request. If either step panics, the client gets
    /// status 500.
    async fn route_and_forward(
        &mut self,
        connection: &Connection,
        config: ConnectionConfig,
        body: Body,
    ) -> Result<Response<Body>, RequestRefusal> {
        let client = || format!("request of {}", connection.client());
        let routed = catch(Work::Connection, client, || self.find_route(connection, config));
        let routed = routed.map_err(RequestRefusal::internal)??;
        let route = || routed.route.source.to_string();
        let outcome = guard(
            Work::Connection,
            route,
            forward::forward_request(&connection.shared, self, &routed, body),
        )
        .await
        .map_err(RequestRefusal::internal)?;
        let Some(edits) = error_page::find_error_page_settings(&routed.route, &outcome) else {
            return outcome;
        };
        Err(Box::pin(error_page::replace_with_error_page(
            edits,
            &routed.route,
            &self.request,
            outcome,
        ))
        .await)
    }

    /// Normalizes the request and finds its route. This function takes ownership of `config`, so
    /// that a slow request does not keep an old routing table in memory.
    fn find_route(
        &mut self,
        connection: &Connection,
        config: ConnectionConfig,
    ) -> Result<forward::MatchedRoute, RequestRefusal> {
        let request = &mut self.request;
        let edge = connection.mesh_proxy_session().is_none().then(|| connection.shared.edge.read());
        if let Some(port) = connection.proxied_port {
            // A load balancer in front of the gateway has reported which port the client connected
            // to. If that port is 443, assume that the load balancer has terminated TLS.
            // ingress-nginx assumes the same.
            request.port = port;
            request.tls |= port == 443;
        }
        if let Some(edge) = &edge {
            edge.identify_client(request);
        }
        self.active_request.check_within_limit()?;
        match &config {
            ConnectionConfig::Port(_) => request.normalize_head()?,
            ConnectionConfig::Destination(destination) => {
                request.normalize_headers_in_mesh_proxy(destination)?
            }
        }
        let is_checked_again = request.head.headers.contains_key(UPGRADE)
            || connection.mesh_proxy_session().is_some_and(|session| session.is_inbound());
        let unrouted = is_checked_again.then(|| request.clone());
        let routed = route_request(connection, &config, request)?;
        self.route = Some(routed.route.clone());
        if let Some(edge) = &edge {
            edge.add_forwarding_headers(request, connection);
        }
        self.admitted = unrouted.map(|request| {
            Box::new(AdmittedRequest {
                request,
                routed: routed.clone(),
                upstream: None,
                is_tunnel: false,
            })
        });
        Ok(routed)
    }

    /// Records that the request has passed its access rules. From now on, the mesh proxy aborts the
    /// request if changed access rules reject it.
    pub(super) fn mark_admitted(&mut self, backend: Option<&Backend>) {
        let Some(admitted) = &mut self.admitted else { return };
        admitted.request.dialler = self.request.dialler.clone();
        admitted.request.auth_results = self.request.auth_results.carry_over_for_reauthentication();
        admitted.upstream =
            backend.and_then(|backend| Some(backend.upstream.as_ref().ok()?.name.clone()));
        let connection = &self.active_request.connection;
        if let Some(session) = connection.mesh_proxy_session() {
            self.in_flight = Some(session.track_in_flight(
                connection,
                self.admitted.take(),
                self.active_request.abort.take(),
            ));
        }
    }

    fn build_client_response(
        &mut self,
        outcome: Result<Response<Body>, RequestRefusal>,
        is_grpc: bool,
    ) -> Response<Body> {
        self.status = outcome.as_ref().map_or_else(|refusal| refusal.status, Response::status);
        let mut response = outcome.unwrap_or_else(|refusal| {
            let mut response =
                if is_grpc { refusal.to_grpc_response() } else { refusal.to_response() };
            if let Some(loss) = refusal.loss {
                response.extensions_mut().insert(loss);
            }
            self.reason = Some(refusal.reason);
            response
        });
        // The response may come from an HTTP/2 backend, so its version is reset.
        *response.version_mut() = Version::HTTP_11;
        // A 204 or 304 response, or a response to HEAD, must have no body. HTTP/2 clients treat any
        // sign of a body as a protocol error.
        if response.status() == StatusCode::NO_CONTENT {
            response.headers_mut().remove(CONTENT_LENGTH);
        }
        if self.method == http::Method::HEAD || matches!(response.status().as_u16(), 204 | 304) {
            *response.body_mut() = Body::empty();
        }
        if self.active_request.connection.mesh_proxy_session().is_none() {
            response.headers_mut().insert(headers::REQUEST_ID, self.request.id.clone());
        }
        self.grant.add_response_headers(self.status, response.headers_mut());
        if let Some(route) = &self.route {
            edit::finish_response_headers(
                route,
                &mut self.request,
                self.status,
                response.headers_mut(),
            );
        }
        if let Some(compressor) = &self.compressor {
            compressor.compress_if_suitable(&mut response);
        }
        if let Some(notes) = &mut self.notes {
            notes.record_response_head(response.headers(), self.started.elapsed());
        }
        response
    }

    /// In the mesh, a gRPC stream's server may be lost or time out. Returns trailers with a gRPC
    /// status, which end such a stream. Returns `None` for other requests and other errors.
    ///
    /// A stream reset would mean the status `INTERNAL`, and gRPC clients do not reconnect after
    /// that status.
    fn grpc_error_trailers(&mut self, error: BodyError) -> Option<http::HeaderMap> {
        let Request { origin, head, .. } = &self.request;
        let is_grpc = head.version == Version::HTTP_2 && message::is_grpc(&head.headers);
        let status = match error {
            _ if origin.is_none() || !is_grpc => return None,
            BodyError::Broken => StatusCode::BAD_GATEWAY,
            BodyError::TimedOut => StatusCode::GATEWAY_TIMEOUT,
            BodyError::Reset(_) | BodyError::TooLarge => return None,
        };
        let mut trailers =
            RequestRefusal::new(status, error).to_grpc_response().into_parts().0.headers;
        trailers.remove(CONTENT_TYPE);
        if let Some(notes) = &mut self.notes {
            notes.record_grpc_status(&trailers);
        }
        Some(trailers)
    }
}

/// Finds the route of a request. The request's head must already be normalized.
pub(super) fn route_request(
    connection: &Connection,
    config: &ConnectionConfig,
    request: &mut Request,
) -> Result<forward::MatchedRoute, RequestRefusal> {
    let (found, policies) = match config {
        // The port's clients may have been limited after this connection was accepted.
        ConnectionConfig::Port(port) if !connection.may_use(port) => {
            let reason = "the port no longer accepts this client";
            return Err(RequestRefusal::new(StatusCode::FORBIDDEN, reason));
        }
        ConnectionConfig::Port(port) => {
            let listener = find_listener(connection, port, &request.host)?;
            request.normalize_path()?;
            (request.find_route_and_run_nginx_snippets(listener)?, &listener.policies)
        }
        ConnectionConfig::Destination(destination) => {
            (request.route_to_destination(destination)?, &destination.policies)
        }
    };
    let route = found.route.clone();
    let position = found.position;
    Ok(forward::MatchedRoute { route, position, gateway_policies: policies.clone() })
}

/// Finds the listener for `host`, and checks that the connection's TLS handshake matches this
/// listener.
fn find_listener<'a>(
    connection: &Connection,
    port: &'a Port,
    host: &str,
) -> Result<&'a Listener, RequestRefusal> {
    let misdirected = |reason| Err(RequestRefusal::new(StatusCode::MISDIRECTED_REQUEST, reason));
    let listener = port
        .listener(host)
        .ok_or_else(|| RequestRefusal::new(StatusCode::NOT_FOUND, "no listener serves the host"))?;
    let has_current_settings = match &connection.tls {
        None => matches!(port.protocol, Protocol::Http(_)),
        Some(handshake) => {
            let server_name = &connection.peer.server_name;
            if !port.is_selected_by_sni(server_name, listener) {
                return misdirected(
                    "the TLS server name (SNI) and the request's host select different listeners",
                );
            }
            listener.tls.as_ref().is_some_and(|tls| tls.validation == handshake.validation)
                && (handshake.has_requested_certificate
                    || listener.client_authorities(server_name).is_empty())
        }
    };
    if !has_current_settings {
        connection.close();
        return misdirected("the listener's TLS settings changed after the client connected");
    }
    Ok(listener)
}

impl Drop for RequestResponseState {
    fn drop(&mut self) {
        let shared = &self.active_request.connection.shared;
        let elapsed = self.started.elapsed();
        let consumer = self.naming.consumer_of_request(&self.request);
        match (self.active_request.connection.observer().zip(self.notes.take()), &self.route) {
            (Some((observer, notes)), route) => {
                let route = route.as_ref().map(|route| &route.source);
                let endpoint = self.endpoint.as_ref().map(|endpoint| &endpoint.address);
                let status = self.status;
                let sent_bytes = self.sent_bytes;
                observer.request(
                    Flow { peer: &self.request.peer, route, endpoint },
                    Outcome { status, reason: self.reason.as_deref(), elapsed, sent_bytes, notes },
                );
            }
            (_, Some(route)) => {
                let status = self.status;
                let by_gateway = self.reason.is_some();
                shared.metrics.count_request_for_route(
                    route,
                    consumer,
                    status,
                    by_gateway,
                    self.started,
                    elapsed,
                );
            }
            (_, None) => shared.metrics.count_request_for_route_object(
                &Source::default(),
                self.status,
                elapsed,
            ),
        }
        if let Some(log) = &shared.access_log {
            let connection = &self.active_request.connection;
            let is_relayed =
                connection.proxied_port.is_some() || connection.mesh_proxy_session().is_some();
            log.record(&AccessLogEntry {
                destination: connection.peer.destination.filter(|_| is_relayed),
                request: &self.request,
                method: &self.method,
                source: self.route.as_ref().map(|route| &route.source),
                endpoint: self.endpoint.as_deref(),
                status: self.status,
                reason: self.reason.as_deref(),
                sent_bytes: self.sent_bytes,
                elapsed,
            });
        }
    }
}

impl ReplyBody {
    /// Returns the response body. If the whole body is already in memory, the request's state is
    /// returned separately. Dropping that state updates the metrics and writes the access log. So
    /// the caller can send the body first, and the client does not wait for that work.
    pub(super) fn into_body_and_request_state(self) -> (Body, Option<Box<RequestResponseState>>) {
        match self {
            Self { body: Body::Full(bytes), exchange: Some(mut exchange) } => {
                exchange.sent_bytes = bytes.len() as u64;
                (Body::Full(bytes), Some(exchange))
            }
            reply => (Body::Stream(Box::pin(reply)), None),
        }
    }
}

impl http_body::Body for ReplyBody {
    type Data = bytes::Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> PolledFrame {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        if let Some(exchange) = &mut self.exchange {
            exchange.active_request.record_request_activity(polled.is_pending());
            match &polled {
                Poll::Ready(Some(Ok(frame))) => {
                    if let Some((notes, trailers)) =
                        exchange.notes.as_mut().zip(frame.trailers_ref())
                    {
                        notes.record_grpc_status(trailers);
                    }
                    exchange.sent_bytes += frame.data_ref().map_or(0, |data| data.len() as u64)
                }
                Poll::Ready(Some(Err(err))) => {
                    exchange.status = StatusCode::BAD_GATEWAY;
                    exchange.reason = Some(format!("response aborted: {err}"));
                    if let Some(trailers) = exchange.grpc_error_trailers(*err) {
                        self.body = Body::empty();
                        return Poll::Ready(Some(Ok(http_body::Frame::trailers(trailers))));
                    }
                }
                _ => {}
            }
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> http_body::SizeHint {
        self.body.size_hint()
    }
}
