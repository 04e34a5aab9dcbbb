//! Serves DNS over TCP, with a limit on the number of connections.
//!
//! Each connection uses one of the agent's open files. The TCP server of the hickory library
//! accepts any number of connections, and repeats a failed `accept` without a pause. This module
//! therefore has its own server.
//!
//! A connection that exceeds a limit is accepted and then closed at once. If the connection
//! remained in the kernel's queue, the connections of all other clients would have to wait behind
//! it.

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use hickory_proto::op::{Header, Message, MessageType, ResponseCode};
use hickory_proto::serialize::binary::BinDecodable;
use hickory_server::net::BufDnsStreamHandle;
use hickory_server::net::xfer::Protocol;
use hickory_server::server::{Request, ResponseHandle};
use skiff_util::panics::{Work, guard};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use super::QueryHandler;
use super::places::PerClientLimiter;

/// The time that a TCP client has to send its next query, or to receive a response. After this
/// time, the server closes the connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause after a failed `accept`. The usual cause is a lack of open files, so an immediate
/// retry would fail too.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A placeholder address for all clients that may not use the DNS server. The connection limiter
/// counts them as a single client, so they cannot use up the connections that the cluster's own
/// clients need.
const REFUSED_CLIENTS_KEY: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

/// Accepts TCP connections on `listener`, and answers their queries. Dropping the future closes all
/// connections.
pub(super) async fn serve_tcp_clients(
    listener: TcpListener,
    handler: Arc<QueryHandler>,
    connection_limiter: PerClientLimiter,
) -> Infallible {
    let mut tasks = JoinSet::new();
    loop {
        let (stream, client) = retry_accept(|| listener.accept()).await;
        // Forget the tasks whose connections have closed.
        while tasks.try_join_next().is_some() {}

        let counted_as =
            if handler.is_client_allowed(client.ip()) { client.ip() } else { REFUSED_CLIENTS_KEY };
        let Some(permit) = connection_limiter.try_acquire(counted_as) else {
            debug!(%client, "closing a DNS connection, because too many are open");
            continue;
        };
        let handler = Arc::clone(&handler);
        let connection = async move {
            let Err(error) = answer_queries(stream, client, &handler).await;
            debug!(%client, %error, "a client's DNS connection over TCP has ended");
            drop(permit);
        };
        tasks.spawn(guard(Work::Request, move || format!("DNS client {client}"), connection));
    }
}

/// Calls `accept` until it succeeds, with a pause after each failure.
async fn retry_accept<T, F: Future<Output = io::Result<T>>>(mut accept: impl FnMut() -> F) -> T {
    let mut has_warned = false;
    loop {
        match accept().await {
            Ok(connection) => return connection,
            Err(error) if !has_warned => {
                warn!(%error, "cannot accept a DNS connection, will try again");
                has_warned = true;
            }
            Err(_) => {}
        }
        sleep(ACCEPT_PAUSE).await;
    }
}

/// Answers the queries on one TCP connection in order, until the client disconnects or is idle for
/// too long.
async fn answer_queries(
    mut stream: TcpStream,
    client: SocketAddr,
    handler: &QueryHandler,
) -> io::Result<Infallible> {
    loop {
        let query = timeout(IDLE_TIMEOUT, read_message(&mut stream)).await??;
        if let Some(response) = encoded_response_for(query, client, handler).await {
            timeout(IDLE_TIMEOUT, write_message(&mut stream, &response)).await??;
        }
    }
}

/// Returns the encoded response to an encoded `query`, or `None` if the message is not a query.
async fn encoded_response_for(
    query: Vec<u8>,
    client: SocketAddr,
    handler: &QueryHandler,
) -> Option<Vec<u8>> {
    let metadata = Header::from_bytes(&query).ok()?.metadata;
    if metadata.message_type == MessageType::Response {
        return None;
    }
    let Ok(request) = Request::from_bytes(query, client, Protocol::Tcp) else {
        let refusal = Message::error_msg(metadata.id, metadata.op_code, ResponseCode::FormErr);
        return refusal.to_vec().ok();
    };
    // The handler writes its response into a channel. The encoded bytes are then read from that
    // channel.
    let (response_tx, mut response_rx) = BufDnsStreamHandle::new(client);
    handler
        .respond_to_request(&request, ResponseHandle::new(client, response_tx, Protocol::Tcp))
        .await;
    let (response, _) = response_rx.next().await?.into_parts();
    Some(response)
}

/// Reads one DNS message from a TCP connection. Over TCP, each message begins with its length in
/// two bytes.
async fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let length = stream.read_u16().await?;
    // Grow the buffer only as bytes arrive, so that a client cannot reserve memory by announcing a
    // large length.
    let mut message = Vec::new();
    stream.take(length.into()).read_to_end(&mut message).await?;
    if message.len() < length.into() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(message)
}

async fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), message].concat()).await
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::Query;
    use hickory_proto::rr::RecordType;
    use skiff_test_needs::scaled;
    use tokio::net::TcpSocket;
    use tokio::sync::watch;
    use tokio::time::Instant;

    use super::*;
    use crate::dns::DnsServer;
    use crate::dns::answer::Zone;

    /// Starts a server that allows each client one connection.
    fn start_server() -> SocketAddr {
        let pods = "10.244.0.0/16".parse().unwrap();
        let services = "10.96.0.0/12".parse().unwrap();
        let zone = Zone::new("cluster.local", [10, 96, 0, 10].into(), pods, services);
        let bind = |_| {
            let address = SocketAddr::from(([127, 0, 0, 1], 0));
            let listed = watch::channel(true).1;
            DnsServer::bind_at(address, zone.clone(), Arc::default(), listed, None).ok()
        };
        let server = (0..9).find_map(bind).unwrap();
        tokio::spawn(serve_tcp_clients(
            server.tcp,
            Arc::new(server.handler),
            PerClientLimiter::new(4, 1),
        ));
        server.address
    }

    async fn connect_from(client: [u8; 4], server: SocketAddr) -> TcpStream {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((client, 0).into()).unwrap();
        socket.connect(server).await.unwrap()
    }

    fn encoded_query() -> Vec<u8> {
        let mut message = Message::query();
        message.add_query(Query::query("ns.dns.cluster.local.".parse().unwrap(), RecordType::A));
        message.to_vec().unwrap()
    }

    /// Sends `query` and returns the response's code, or `None` if the server has closed the
    /// connection.
    async fn response_code_for(stream: &mut TcpStream, query: &[u8]) -> Option<ResponseCode> {
        write_message(stream, query).await.ok()?;
        let response = timeout(scaled(IDLE_TIMEOUT), read_message(stream)).await.unwrap().ok()?;
        Some(Message::from_vec(&response).unwrap().response_code)
    }

    #[tokio::test]
    async fn a_client_with_too_many_connections_does_not_block_others() {
        let server = start_server();
        let greedy = [127, 0, 0, 2];
        let mut first = connect_from(greedy, server).await;
        assert_eq!(
            response_code_for(&mut first, &encoded_query()).await,
            Some(ResponseCode::NoError)
        );
        for _ in 0..8 {
            assert_eq!(
                response_code_for(&mut connect_from(greedy, server).await, &encoded_query()).await,
                None
            );
        }
        let mut other = connect_from([127, 0, 0, 3], server).await;
        assert_eq!(
            response_code_for(&mut other, &encoded_query()).await,
            Some(ResponseCode::NoError)
        );

        // The client may connect again when the server has closed the first connection.
        first.shutdown().await.unwrap();
        read_message(&mut first).await.unwrap_err();
        let mut next = connect_from(greedy, server).await;
        assert_eq!(
            response_code_for(&mut next, &encoded_query()).await,
            Some(ResponseCode::NoError)
        );
    }

    #[tokio::test]
    async fn a_malformed_query_is_refused_and_the_connection_stays_open() {
        let mut stream = connect_from([127, 0, 0, 1], start_server()).await;
        assert_eq!(
            response_code_for(&mut stream, &encoded_query()[..14]).await,
            Some(ResponseCode::FormErr)
        );
        assert_eq!(
            response_code_for(&mut stream, &encoded_query()).await,
            Some(ResponseCode::NoError)
        );
    }

    #[tokio::test]
    async fn a_failed_accept_is_repeated_after_a_pause() {
        let no_files = || Err(io::Error::from_raw_os_error(nix::libc::EMFILE));
        let mut results = [no_files(), no_files(), Ok(())].into_iter();
        let began = Instant::now();
        retry_accept(|| std::future::ready(results.next().unwrap())).await;
        assert!(began.elapsed() >= ACCEPT_PAUSE * 2);
    }
}
