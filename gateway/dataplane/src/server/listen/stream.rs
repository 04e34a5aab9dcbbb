//! Sets up a new TCP connection: reads the PROXY protocol header and the TLS server name (SNI), and
//! terminates TLS. This file also forwards the connections of TCP and TLS routes.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use http::StatusCode;
use rustls::server::{Accepted, Acceptor};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::server::StartHandshake;

use super::connection::{Connection, TlsHandshakeSettings};
use super::{SocketRole, hop, proxy_protocol};
use crate::message::MAX_HEAD_BYTES;
use crate::server::tunnel::{self, TunnelEnd};
use crate::socket::{Io, Socket};
use crate::table::{Dialler, Port, Protocol, Serves, StreamRoute, most_specific_for_host};
use crate::upstream::{self, balance};

struct PreparedStream {
    io: Box<dyn Io>,
    /// The bytes that were already read from `io`.
    read: Vec<u8>,
    /// Whether the listener expects HTTP on this stream.
    is_http: bool,
}

pub(super) async fn serve_tcp_connection(
    mut connection: Connection,
    stream: std::net::TcpStream,
) -> io::Result<()> {
    stream.set_nonblocking(true)?;
    if let SocketRole::Hop(listener) = &connection.role {
        return Box::pin(hop::serve_redirected_connection(
            listener.clone(),
            connection,
            stream.try_into()?,
        ))
        .await;
    }
    let limit = connection.shared.options.first_request_timeout;
    let opening = Box::pin(prepare_stream(&mut connection, Socket::new(stream.try_into()?)));
    let PreparedStream { io, read, is_http } = timeout(limit, opening).await??;
    if is_http {
        connection.serve_http(io, read).await;
    } else {
        Box::pin(forward_stream(&connection, (io, read))).await;
    }
    Ok(())
}

async fn prepare_stream(
    connection: &mut Connection,
    mut stream: Socket,
) -> io::Result<PreparedStream> {
    let mut is_http = true;
    if let Some(port) = connection.port() {
        if !connection.may_use(&port) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        identify_client_and_destination(connection, &port, &mut stream.stream).await?;
        is_http = match port.protocol {
            Protocol::Tls(_) => return prepare_tls_stream(connection, &port, stream).await,
            Protocol::Tcp(_) | Protocol::Udp(_) => false,
            Protocol::Http(_) => true,
        };
    }
    Ok(PreparedStream { io: Box::new(stream), read: Vec::new(), is_http })
}

/// Records the connection's destination. If a trusted proxy sends a PROXY protocol header, takes
/// the real client and destination from that header.
async fn identify_client_and_destination(
    connection: &mut Connection,
    port: &Port,
    stream: &mut TcpStream,
) -> io::Result<()> {
    let local = stream.local_addr()?;
    let proxy = connection.client();
    Arc::make_mut(&mut connection.peer).destination = Some(local);
    let has_header = {
        let edge = connection.shared.edge.read();
        edge.proxy_protocol && edge.is_trusted_proxy(proxy)
    };
    if !has_header || matches!(port.protocol, Protocol::Tcp(_)) {
        return Ok(());
    }
    let addresses = proxy_protocol::read_proxy_header(stream).await.inspect_err(|error| {
        if error.kind() == io::ErrorKind::Other {
            tracing::warn!(
                %proxy,
                %error,
                "a trusted proxy sent no valid PROXY header, although the setting \
                 use-proxy-protocol requires one"
            );
        }
    })?;
    match addresses {
        Some((client, destination)) => connection.set_proxied_client(client, destination),
        None => Ok(()),
    }
}

async fn prepare_tls_stream(
    connection: &mut Connection,
    port: &Port,
    mut stream: Socket,
) -> io::Result<PreparedStream> {
    let (hello, read) = read_client_hello(&mut stream).await?;
    let server_name = hello.client_hello().server_name().unwrap_or_default().to_ascii_lowercase();
    let listener = port.listener(&server_name).ok_or(io::ErrorKind::NotFound)?;
    Arc::make_mut(&mut connection.peer).server_name = server_name.clone();
    let Some(tls) = &listener.tls else {
        return Ok(PreparedStream { io: Box::new(stream), read, is_http: false });
    };
    let issuers = listener.client_authorities(&server_name);
    let validation = tls.validation.clone();
    connection.tls =
        Some(TlsHandshakeSettings { validation, has_requested_certificate: !issuers.is_empty() });
    let is_http = matches!(listener.serves, Serves::Http(_));
    if !is_http && find_stream_route(connection).is_none() {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    let config =
        if is_http { tls.config_requesting_client_cert(issuers) } else { tls.stream.clone() };
    let stream = StartHandshake::from_parts(hello, stream).into_stream(config).await?;
    let peer = Arc::make_mut(&mut connection.peer);
    peer.tls = true;
    peer.certificates = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
    Ok(PreparedStream { io: Box::new(stream), read: Vec::new(), is_http })
}

/// Returns the TCP or TLS route for a connection without HTTP, according to the newest routing
/// table. Returns `None` if no route matches, or if the client is not allowed.
fn find_stream_route(connection: &Connection) -> Option<Arc<StreamRoute>> {
    let port = connection.port().filter(|port| connection.may_use(port))?;
    let peer = &*connection.peer;
    let listener = match &port.protocol {
        Protocol::Tcp(route) | Protocol::Udp(route) => {
            return route.admits(peer.address).then(|| route.clone());
        }
        Protocol::Http(_) => return None,
        Protocol::Tls(_) => port.listener(&peer.server_name)?,
    };
    let handshake_validation = connection.tls.as_ref().map(|handshake| &handshake.validation);
    let is_allowed = listener.tls.as_ref().map(|tls| &tls.validation) == handshake_validation
        && listener.policies.iter().all(|policy| policy.check_client_address(peer.address).is_ok());
    match &listener.serves {
        _ if !is_allowed => None,
        Serves::Http(_) => None,
        Serves::Streams(routes) => {
            Some(most_specific_for_host(routes, &peer.server_name, |(host, _)| host)?.1.clone())
        }
    }
}

async fn forward_stream(connection: &Connection, client: TunnelEnd) -> Option<()> {
    let route = find_stream_route(connection)?;
    let mut changes = connection.port_changes()?;
    let started = Instant::now();
    let backend =
        Box::pin(connect_to_backend(&route, connection.client(), &connection.dialler())).await;
    let status = if backend.is_some() { StatusCode::OK } else { StatusCode::BAD_GATEWAY };
    connection.shared.metrics.count_request_for_route_object(
        &route.source,
        status,
        started.elapsed(),
    );
    let is_still_valid = |new: Arc<StreamRoute>| {
        tunnel::connection_survives_route_change(
            (&route.source, &route.backends),
            (&new.source, &new.backends),
        )
    };
    let revoked = async {
        while tunnel::wait_for_routing_table_change(connection, &mut changes).await
            && find_stream_route(connection).is_some_and(is_still_valid)
        {}
    };
    let ends = [client, (backend?, Vec::new())];
    if tunnel::relay_both_directions(
        &connection.shared.tunnels.totals_for_route(&route.source),
        ends,
        &mut 0,
        revoked,
    )
    .await
    {
        let client = connection.client();
        tracing::info!(
            route = %route.source,
            %client,
            "closed a connection because the new routing table no longer allows it"
        );
    }
    Some(())
}

/// Reads the TLS ClientHello. Also returns its raw bytes, which TLS passthrough must forward to the
/// backend.
async fn read_client_hello(stream: &mut Socket) -> io::Result<(Accepted, Vec<u8>)> {
    let mut acceptor = Acceptor::default();
    let mut read = Vec::new();
    while read.len() < MAX_HEAD_BYTES {
        let mut chunk = [0; 2048];
        let length = stream.read(&mut chunk).await?;
        if length == 0 || acceptor.read_tls(&mut &chunk[..length])? != length {
            break;
        }
        read.extend_from_slice(&chunk[..length]);
        if let Some(hello) = acceptor.accept().map_err(|(err, _)| io::Error::other(err))? {
            return Ok((hello, read));
        }
    }
    Err(io::ErrorKind::InvalidData.into())
}

async fn connect_to_backend(
    route: &StreamRoute,
    client: IpAddr,
    dialler: &Dialler,
) -> Option<Box<dyn Io>> {
    let upstream = balance::pick_backend_by_weight(&route.backends)?.upstream.as_ref().ok()?;
    let opened =
        upstream::stream::connect_to_upstream(upstream, &[], client, dialler, &mut None).await;
    opened
        .map(|opened| opened.io)
        .inspect_err(|error| {
            tracing::debug!(
                route = %route.source,
                %error,
                "cannot connect to the route's backend"
            )
        })
        .ok()
}
