//! Serves DNS over TCP, on a limited number of connections.
//!
//! Each connection takes one of the agent's open files. The TCP server of hickory accepts any
//! number of connections, and repeats a failed `accept` without a pause, so it is not used.
//!
//! A connection beyond a limit is accepted and closed at once. If it stayed in the kernel's queue,
//! the connections of all other clients would have to wait behind it.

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
use skiff_panics::{Work, guard};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use super::QueryHandler;
use super::places::PerClientLimiter;

/// Time that a client has to send its next query, and to receive a response.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Pause after a failed `accept`. The usual cause, a lack of open files, does not end at once.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// All machines whose queries are refused count as this one client, so that they cannot take the
/// connections of the cluster's own clients.
const REFUSED_CLIENTS_KEY: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

/// Serves the clients of `listener`. Dropping the future closes their connections.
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
            debug!(%client, %error, "a DNS connection has ended");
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

/// Answers one query after the other, until the client leaves or is idle for too long.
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

/// The encoded response, or `None` if the message is not a query.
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
    let (response_tx, mut response_rx) = BufDnsStreamHandle::new(client);
    handler
        .respond_to_request(&request, ResponseHandle::new(client, response_tx, Protocol::Tcp))
        .await;
    let (response, _) = response_rx.next().await?.into_parts();
    Some(response)
}

/// Reads one message. Over TCP, two bytes with its length come before each message.
async fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let length = stream.read_u16().await?;
    // The buffer grows with the bytes that arrive, not with the length that the client claims.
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

    /// The code of the response, or `None` if the server has closed the connection.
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
