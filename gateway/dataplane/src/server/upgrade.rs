//! Serves connections after an HTTP protocol upgrade, such as WebSockets.

use std::sync::Arc;

use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;

use super::exchange::RequestResponseState;
use super::listen::Connection;
use super::tunnel::{self, TunnelEnd};
use crate::upstream::OpenedStream;
use crate::upstream::http1::UpgradedConnection;

/// Relays an upgraded connection in the gateway until the connection ends, or until a new routing
/// table rejects the request that opened it.
pub(super) async fn serve_upgraded_connection(
    connection: Arc<Connection>,
    mut exchange: Box<RequestResponseState>,
    backend: Option<UpgradedConnection>,
) -> Option<()> {
    let mut admitted = exchange.admitted.take()?;
    let mut changes = connection.port_changes()?;
    let client = exchange.request.head.extensions.remove::<OnUpgrade>()?.await.ok()?;
    let client: TunnelEnd = (Box::new(TokioIo::new(client)), Vec::new());
    let mut reason = None;
    let revoked = async {
        while reason.is_none()
            && tunnel::wait_for_routing_table_change(&connection, &mut changes).await
        {
            reason = Box::pin(admitted.recheck_access_with_current_routes(&connection))
                .await
                .err()
                .map(|refusal| refusal.reason);
        }
    };
    if relay_connection_and_count_bytes(
        &connection,
        &mut exchange,
        client,
        backend?.take()?,
        revoked,
    )
    .await?
    {
        let reason = reason.as_deref().unwrap_or("the gateway no longer listens on this port");
        exchange.reason = Some(format!("tunnel closed: {reason}"));
    }
    Some(())
}

/// Copies bytes in both directions of an upgraded connection, such as a WebSocket. Counts the bytes
/// for the route, and for the request that started the upgrade. Returns `Some(true)` if the future
/// `revoked` ended the connection, and `None` if the request has no route.
pub(super) async fn relay_connection_and_count_bytes(
    connection: &Connection,
    exchange: &mut RequestResponseState,
    client: TunnelEnd,
    backend: OpenedStream,
    revoked: impl Future<Output = ()>,
) -> Option<bool> {
    let totals = connection.shared.tunnels.totals_for_route(&exchange.route.as_ref()?.source);
    let ends = [client, (backend.io, backend.early)];
    Some(tunnel::relay_both_directions(&totals, ends, &mut exchange.sent_bytes, revoked).await)
}
