//! Relays connections without HTTP as raw (opaque) TCP, and forwards their half-closes and resets.
//!
//! The access rules are checked before the mesh proxy connects to the server, and again before it
//! relays the first byte.

use std::future::pending;
use std::io;
use std::sync::Arc;

use tokio::io::AsyncReadExt;

use super::MeshClientSession;
use crate::server::listen::Connection;
use crate::server::tunnel::{self, TunnelEnd};
use crate::table::policy::Guards;
use crate::table::{AppProtocol, Destination, Source};
use crate::telemetry::observer::{Flow, Totals};
use crate::upstream::balance::{self, ChosenEndpoint};
use crate::upstream::{self, OpenedStream};

/// The connection to an endpoint, or the error that prevented the connection.
pub(super) struct UpstreamConnection {
    pub(super) opened: io::Result<OpenedStream>,
    source: Source,
    endpoint: Option<ChosenEndpoint>,
}

/// Checks the access rules, chooses a backend by weight, and connects to one of the backend's
/// endpoints.
pub(super) async fn connect_upstream(
    connection: &Connection,
    session: &MeshClientSession,
) -> UpstreamConnection {
    let destination = session.destination(&connection.peer);
    let mut endpoint = None;
    let (source, backends) = match &destination.stream {
        Some(route) => (&route.source, &route.backends),
        None => (&destination.route.source, &destination.route.backends),
    };
    let connecting = async {
        check_raw_tcp_allowed(connection, session)?;
        let backend = balance::pick_backend_by_weight(backends)
            .ok_or_else(|| io::Error::other("the route has no backend"))?;
        let upstream = backend
            .upstream
            .as_ref()
            .map_err(|reason| io::Error::other(reason.message.as_str()))?;
        let client = connection.client();
        let policies = [&destination.route.policies[..], &destination.policies[..]].concat();
        upstream::stream::connect_to_upstream(
            upstream,
            &policies,
            client,
            &session.dialler,
            &mut endpoint,
        )
        .await
    };
    UpstreamConnection { opened: Box::pin(connecting).await, source: source.clone(), endpoint }
}

impl UpstreamConnection {
    /// Wraps a server connection that has already carried HTTP requests. The proxy can then relay
    /// the connection's further bytes without parsing them.
    pub(super) fn from_http_connection(opened: OpenedStream, destination: &Destination) -> Self {
        Self { opened: Ok(opened), source: destination.route.source.clone(), endpoint: None }
    }

    /// Waits for the server's first bytes. Returns `false` if the connection has failed, or was
    /// closed without any bytes. This method is cancel-safe.
    pub(super) async fn read_first_server_bytes(&mut self) -> bool {
        let Ok(opened) = &mut self.opened else { return false };
        opened.early.reserve(2 << 10);
        if let Err(error) = opened.io.read_buf(&mut opened.early).await {
            self.opened = Err(error);
        }
        !self.first_server_bytes().is_empty()
    }

    pub(super) fn first_server_bytes(&self) -> &[u8] {
        self.opened.as_ref().map_or(&[], |opened| &opened.early)
    }
}

/// Relays opaque TCP between the client and the server in both directions. If the client is
/// rejected, its connection is reset.
pub(super) async fn relay_opaque_stream(
    connection: &Arc<Connection>,
    session: &MeshClientSession,
    client: TunnelEnd,
    upstream: Option<UpstreamConnection>,
) {
    session.reset.reset_on_drop();
    let UpstreamConnection { opened, source, endpoint } = match upstream {
        Some(upstream) => upstream,
        None => connect_upstream(connection, session).await,
    };
    let address = endpoint.as_ref().map(|endpoint| endpoint.address.clone());
    let address = address.or(opened.as_ref().ok().map(OpenedStream::address));
    let opened = check_raw_tcp_allowed(connection, session).and(opened);
    let flow = Flow { peer: &connection.peer, route: Some(&source), endpoint: address.as_ref() };
    let totals = report_stream_start_or_refusal(
        session,
        flow,
        opened.as_ref().err().map(ToString::to_string).as_deref(),
    );
    let Ok(server) = opened else { return };
    server.reset.reset_on_drop();
    let _in_flight = session.track_in_flight(connection, None, None);
    tunnel::relay_both_directions(&totals, [client, (server.io, server.early)], &mut 0, pending())
        .await;
}

/// Logs that a client was rejected, and reports the rejection to the `Observer` that records the
/// mesh proxy's metrics.
pub(super) fn report_refusal(connection: &Connection, session: &MeshClientSession, reason: &str) {
    report_stream_start_or_refusal(
        session,
        Flow { peer: &connection.peer, route: None, endpoint: None },
        Some(reason),
    );
}

/// Returns an error unless the newest access rules allow this client to send raw TCP traffic, which
/// the mesh proxy relays without parsing it.
pub(super) fn check_raw_tcp_allowed(
    connection: &Connection,
    session: &MeshClientSession,
) -> io::Result<()> {
    let destination = session.destination(&connection.peer);
    let guards = Guards(&destination.policies);
    guards.admit_stream(&connection.peer.caller()).map_err(io::Error::other)?;
    if destination.app_protocol == AppProtocol::Http && guards.judges_requests() {
        return Err(io::Error::other(
            "opaque TCP is not allowed, because the port is declared as HTTP and its policies \
             must check each request",
        ));
    }
    Ok(())
}

fn report_stream_start_or_refusal(
    session: &MeshClientSession,
    flow: Flow<'_>,
    refusal: Option<&str>,
) -> Arc<Totals> {
    if let Some(reason) = refusal {
        tracing::debug!(
            client = %flow.peer.address,
            to = ?flow.peer.destination,
            reason,
            "refused a client's connection or request"
        );
    }
    session.hop.observer().map(|observer| observer.stream(flow, refusal)).unwrap_or_default()
}
