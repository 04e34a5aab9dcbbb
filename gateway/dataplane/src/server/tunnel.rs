//! Tunnels, which copy bytes between a client and a backend for upgraded connections and for TCP
//! and TLS routes. A tunnel counts its bytes. It is closed if a new routing table no longer allows
//! it.

use std::io;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::FutureExt;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, split};

use super::listen::{Connection, PortRx};
use crate::socket::Io;
use crate::table::{Backend, Fence, Source, Upstream};
use crate::telemetry::tunnels::Totals;

/// The smallest buffer for one read. The buffer grows with the traffic up to `MAX_READ_BYTES`, so
/// that an idle tunnel uses little memory.
const MIN_READ_BYTES: usize = 4 << 10;
const MAX_READ_BYTES: usize = 128 << 10;
/// The time for which a tunnel stays open after its listening socket was removed from the routing
/// table. The time is limited because policy changes no longer reach such a tunnel.
const ORPHAN_GRACE: Duration = Duration::from_secs(30);
/// The delay between a failed write and closing the tunnel. During this delay, the other direction
/// can still deliver the bytes that the peer sent before it closed the connection.
const DELAY_AFTER_WRITE_ERROR: Duration = Duration::from_millis(100);

/// One end of a tunnel: a stream, and the bytes that were already read from the stream.
pub(super) type TunnelEnd = (Box<dyn Io>, Vec<u8>);

/// Copies bytes between the client and the backend until both directions have ended, or until the
/// future `revoked` completes. Adds the number of bytes sent to the client to `sent_bytes`.
///
/// Returns `true` if `revoked` closed the tunnel.
pub(super) async fn relay_both_directions(
    totals: &Totals,
    [client, backend]: [TunnelEnd; 2],
    sent_bytes: &mut u64,
    revoked: impl Future<Output = ()>,
) -> bool {
    let mut received_bytes = 0;
    let (from_client, to_client) = split(client.0);
    let (from_backend, to_backend) = split(backend.0);
    let upload = copy_one_direction(
        from_client,
        to_backend,
        client.1,
        &totals.received,
        &mut received_bytes,
    );
    let download = copy_one_direction(from_backend, to_client, backend.1, &totals.sent, sent_bytes);
    tokio::select! {
        _ = async { tokio::try_join!(upload, download) } => false,
        () = revoked => true,
    }
}

/// Waits for the next routing table on behalf of a long-lived connection, such as a WebSocket, and
/// then returns `true`. Returns `false` if the connection must close because its listening socket
/// was removed.
pub(super) async fn wait_for_routing_table_change(
    connection: &Connection,
    changes: &mut PortRx,
) -> bool {
    if changes.changed().await.is_ok() {
        return true;
    }
    tokio::time::sleep(ORPHAN_GRACE).await;
    if connection.shared.tasks.is_closed() {
        // The proxy is shutting down. The shutdown has its own grace period, so do not close the
        // tunnel here.
        std::future::pending::<()>().await;
    }
    false
}

/// Returns whether a long-lived connection, such as a WebSocket or a TCP stream, may stay open
/// after its route has changed from `old` to `new`.
///
/// Moving traffic to other backends does not close the connection. The connection must close if the
/// route now belongs to another namespace, or if a backend became invalid. It must also close if a
/// backend's permissions to reach addresses have changed.
pub(super) fn connection_survives_route_change(
    old: (&Source, &[Backend]),
    new: (&Source, &[Backend]),
) -> bool {
    let (old_source, old_backends) = old;
    let (new_source, new_backends) = new;
    let grants_id = |upstream: &Upstream| upstream.endpoints.fence().map(Fence::id);
    let are_new_backends_valid =
        !new_backends.is_empty() && new_backends.iter().all(|backend| backend.upstream.is_ok());
    let is_still_allowed = |before: &Upstream| {
        let mut new_upstreams = new_backends.iter().flat_map(|backend| &backend.upstream);
        let Some(after) = new_upstreams.find(|upstream| upstream.name == before.name) else {
            return are_new_backends_valid;
        };
        grants_id(before).zip(grants_id(after)).is_none_or(|(old_id, new_id)| old_id == new_id)
    };
    let mut old_upstreams = old_backends.iter().flat_map(|backend| &backend.upstream);
    old_source.namespace == new_source.namespace && old_upstreams.all(is_still_allowed)
}

async fn copy_one_direction(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    mut buffer: Vec<u8>,
    total_bytes: &AtomicU64,
    tunnel_bytes: &mut u64,
) -> io::Result<()> {
    let mut last_read = io::Result::Ok(1);
    loop {
        total_bytes.fetch_add(buffer.len() as u64, Relaxed);
        *tunnel_bytes += buffer.len() as u64;
        let has_ended = matches!(last_read, Ok(0));
        let writing = async {
            to.write_all(&buffer).await?;
            to.flush().await?;
            if has_ended { to.shutdown().await } else { Ok(()) }
        };
        if let Err(error) = writing.await {
            tokio::time::sleep(DELAY_AFTER_WRITE_ERROR).await;
            return Err(error);
        }
        if last_read? == 0 {
            return Ok(());
        }
        let wanted = (2 * buffer.len()).clamp(MIN_READ_BYTES, MAX_READ_BYTES);
        if !(wanted..16 * wanted).contains(&buffer.capacity()) {
            buffer = Vec::with_capacity(wanted);
        }
        buffer.clear();
        last_read = from.read_buf(&mut buffer).await;
        // A read from a TLS stream returns only one record. Also read the records that have already
        // arrived, so that one write sends them all.
        while matches!(last_read, Ok(1..))
            && (MIN_READ_BYTES..buffer.capacity()).contains(&buffer.len())
            && let Some(read) = from.read_buf(&mut buffer).now_or_never()
        {
            last_read = read;
        }
    }
}
