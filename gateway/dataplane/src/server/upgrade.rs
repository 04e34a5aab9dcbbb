//! Upgraded connections, such as WebSockets.

use std::sync::Arc;

use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;

use super::exchange::Exchange;
use super::listen::Connection;
use super::tunnel::{self, End};
use crate::upstream::Opened;
use crate::upstream::http1::Upgraded;

/// Serves a tunnel at the edge, until it ends or a new table refuses its request.
pub(super) async fn serve(
    connection: Arc<Connection>,
    mut exchange: Box<Exchange>,
    backend: Option<Upgraded>,
) -> Option<()> {
    let mut admitted = exchange.admitted.take()?;
    let mut changes = connection.changes()?;
    let client = exchange.request.head.extensions.remove::<OnUpgrade>()?.await.ok()?;
    let client: End = (Box::new(TokioIo::new(client)), Vec::new());
    let mut reason = None;
    let revoked = async {
        while reason.is_none() && tunnel::next_table(&connection, &mut changes).await {
            reason = Box::pin(admitted.check(&connection)).await.err().map(|it| it.reason);
        }
    };
    if relay(&connection, &mut exchange, client, backend?.take()?, revoked).await? {
        let reason = reason.as_deref().unwrap_or("the port is gone");
        exchange.reason = Some(format!("tunnel closed: {reason}"));
    }
    Some(())
}

/// As [`tunnel::relay`], with the bytes counted for the exchange and its route.
pub(super) async fn relay(
    connection: &Connection,
    exchange: &mut Exchange,
    client: End,
    backend: Opened,
    revoked: impl Future<Output = ()>,
) -> Option<bool> {
    let totals = connection.shared.tunnels.of(&exchange.route.as_ref()?.source);
    let ends = [client, (backend.io, backend.early)];
    Some(tunnel::relay(&totals, ends, &mut exchange.sent_bytes, revoked).await)
}
