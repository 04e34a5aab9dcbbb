//! Relays connections without HTTP as opaque TCP, including their half-closes and resets.
//!
//! The guards are checked before the hop dials, and again before it relays the first byte.

use std::future::pending;
use std::io;
use std::sync::Arc;

use tokio::io::AsyncReadExt;

use super::Session;
use crate::server::listen::Connection;
use crate::server::tunnel::{self, End};
use crate::table::traffic::Guards;
use crate::table::{AppProtocol, Destination, Source};
use crate::telemetry::observer::{Flow, Totals};
use crate::upstream::balance::{self, Chosen};
use crate::upstream::{self, Opened};

/// The connection to an endpoint, or the reason why there is none.
pub(super) struct UpstreamConnection {
    pub(super) opened: io::Result<Opened>,
    source: Source,
    endpoint: Option<Chosen>,
}

/// Checks the guards, picks a backend by weight, and connects to one of its endpoints.
pub(super) async fn dial(connection: &Connection, session: &Session) -> UpstreamConnection {
    let to = session.destination(&connection.peer);
    let mut endpoint = None;
    let (source, backends) = match &to.stream {
        Some(route) => (&route.source, &route.backends),
        None => (&to.route.source, &to.route.backends),
    };
    let connecting = async {
        admit(connection, session)?;
        let backend = balance::by_weight(backends)
            .ok_or_else(|| io::Error::other("the route has no backend"))?;
        let upstream = backend.upstream.as_ref().map_err(|why| io::Error::other(why.as_str()))?;
        let client = connection.client();
        let policies = [&to.route.policies[..], &to.policies[..]].concat();
        upstream::stream::connect(upstream, &policies, client, &session.dialler, &mut endpoint)
            .await
    };
    UpstreamConnection { opened: Box::pin(connecting).await, source: source.clone(), endpoint }
}

impl UpstreamConnection {
    /// Continues a connection that has carried requests.
    pub(super) fn after_requests(opened: Opened, to: &Destination) -> Self {
        Self { opened: Ok(opened), source: to.route.source.clone(), endpoint: None }
    }

    /// Waits for the server's first bytes; cancel-safe. Returns `false` if none can come.
    pub(super) async fn read_greeting(&mut self) -> bool {
        let Ok(opened) = &mut self.opened else { return false };
        opened.early.reserve(2 << 10);
        if let Err(error) = opened.io.read_buf(&mut opened.early).await {
            self.opened = Err(error);
        }
        !self.greeting().is_empty()
    }

    pub(super) fn greeting(&self) -> &[u8] {
        self.opened.as_ref().map_or(&[], |opened| &opened.early)
    }
}

/// Relays in both directions. A refused client gets a reset.
pub(super) async fn forward(
    connection: &Arc<Connection>,
    session: &Session,
    client: End,
    upstream: Option<UpstreamConnection>,
) {
    session.reset.arm();
    let UpstreamConnection { opened, source, endpoint } = match upstream {
        Some(upstream) => upstream,
        None => dial(connection, session).await,
    };
    let address = endpoint.as_ref().map(|endpoint| endpoint.address.clone());
    let address = address.or(opened.as_ref().ok().map(Opened::address));
    let opened = admit(connection, session).and(opened);
    let flow = Flow { peer: &connection.peer, route: Some(&source), endpoint: address.as_ref() };
    let totals = observe(session, flow, opened.as_ref().err().map(ToString::to_string).as_deref());
    let Ok(server) = opened else { return };
    server.reset.arm();
    let _in_flight = session.track(connection, None, None);
    tunnel::relay(&totals, [client, (server.io, server.early)], &mut 0, pending()).await;
}

/// Records a refusal.
pub(super) fn refuse(connection: &Connection, session: &Session, reason: &str) {
    observe(session, Flow { peer: &connection.peer, route: None, endpoint: None }, Some(reason));
}

/// Checks whether the newest guards let this client send bytes that the hop does not parse.
pub(super) fn admit(connection: &Connection, session: &Session) -> io::Result<()> {
    let to = session.destination(&connection.peer);
    let guards = Guards(&to.policies);
    guards.admit_stream(&connection.peer.caller()).map_err(io::Error::other)?;
    if to.speaks == AppProtocol::Http && guards.judges_requests() {
        return Err(io::Error::other(
            "the port is declared as HTTP, and its policies judge each request",
        ));
    }
    Ok(())
}

fn observe(session: &Session, flow: Flow<'_>, refusal: Option<&str>) -> Arc<Totals> {
    if let Some(reason) = refusal {
        tracing::debug!(client = %flow.peer.address, to = ?flow.peer.destination, reason, "refused");
    }
    session.hop.observer().map(|observer| observer.stream(flow, refusal)).unwrap_or_default()
}
