//! Connections without HTTP. Half-closes and resets pass, and a new guard ends those it refuses.

use std::sync::Arc;

use tokio::io::AsyncReadExt;

use super::Passage;
use crate::server::listen::Connection;
use crate::server::tunnel::{self, End};
use crate::table::traffic::Guards;
use crate::table::{Source, Speaks};
use crate::telemetry::observer::{Totals, Way};
use crate::upstream::balance::{self, Chosen};
use crate::upstream::{self, Opened};

/// The connection to an endpoint, or the reason why there is none.
pub(super) struct Onward {
    pub(super) opened: Result<Opened, String>,
    pub(super) greeting: Vec<u8>,
    source: Source,
    endpoint: Option<Chosen>,
}

pub(super) async fn dial(connection: &Connection, passage: &Passage) -> Onward {
    let (to, mut endpoint) = (passage.destination(&connection.peer), None);
    let (source, backends) = match &to.stream {
        Some(route) => (&route.source, &route.backends),
        None => (&to.route.source, &to.route.backends),
    };
    let opening = async {
        admit(connection, passage)?;
        let backend = balance::by_weight(backends).ok_or("the route has no backend")?;
        let (upstream, client) = (backend.upstream.as_ref()?, connection.client());
        let policies = [&to.route.policies[..], &to.policies[..]].concat();
        upstream::stream::connect(upstream, &policies, client, &passage.dialler, &mut endpoint)
            .await
            .map_err(|error| error.to_string())
    };
    Onward {
        opened: Box::pin(opening).await,
        greeting: Vec::new(),
        source: source.clone(),
        endpoint,
    }
}

impl Onward {
    /// Waits for the server's first bytes; cancel-safe. Returns `false` if none can come.
    pub(super) async fn greets(&mut self) -> bool {
        let Ok(opened) = &mut self.opened else { return false };
        self.greeting.reserve(2 << 10);
        if let Err(error) = opened.io.read_buf(&mut self.greeting).await {
            self.opened = Err(error.to_string());
        }
        !self.greeting.is_empty()
    }
}

pub(super) async fn forward(
    connection: &Connection,
    passage: &Passage,
    client: End,
    onward: Option<Onward>,
) {
    passage.reset.arm();
    let Onward { opened, greeting, source, endpoint } = match onward {
        Some(onward) => onward,
        None => dial(connection, passage).await,
    };
    let opened = admit(connection, passage).and(opened);
    let address = endpoint.as_ref().map(|endpoint| &endpoint.address);
    let way = Way { peer: &connection.peer, route: Some(&source), endpoint: address };
    let totals = observe(passage, way, opened.as_ref().err().map(String::as_str));
    let (Ok(server), Some(mut changes)) = (opened, connection.changes()) else { return };
    server.reset.arm();
    let revoked = async {
        while tunnel::next_table(connection, &mut changes).await {
            if let Err(reason) = admit(connection, passage) {
                // A connection that ends with its pod has met no guard.
                if passage.hop.destination(&connection.peer).is_ok() {
                    refuse(connection, passage, &reason);
                }
                return;
            }
        }
    };
    tunnel::relay(&totals, [client, (server.io, greeting)], &mut 0, revoked).await;
}

/// Records a refusal.
pub(super) fn refuse(connection: &Connection, passage: &Passage, reason: &str) {
    observe(passage, Way { peer: &connection.peer, route: None, endpoint: None }, Some(reason));
}

fn admit(connection: &Connection, passage: &Passage) -> Result<(), String> {
    let to = passage.destination(&connection.peer);
    let guards = Guards(&to.policies);
    guards.admit_stream(&connection.peer.caller()).map_err(|denial| denial.to_string())?;
    if to.speaks == Speaks::Http && guards.judges_requests() {
        return Err("the port is declared as HTTP, and its policies judge each request".into());
    }
    Ok(())
}

fn observe(passage: &Passage, way: Way<'_>, refusal: Option<&str>) -> Arc<Totals> {
    if let Some(reason) = refusal {
        tracing::debug!(client = %way.peer.address, to = ?way.peer.destination, reason, "refused");
    }
    passage.hop.observer().map(|observer| observer.stream(way, refusal)).unwrap_or_default()
}
