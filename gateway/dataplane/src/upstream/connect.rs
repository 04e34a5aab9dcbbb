//! Opens TCP connections to endpoints, and adds TLS if the mesh or the backend requires it.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpStream;

use super::pool::mark_down;

use crate::socket::{
    Io, Socket, TLS_QUEUE_BYTES, TcpResetFlag, set_cluster_tcp_options, set_tcp_options,
};
use crate::table::{Address, ClientTls, Dial, Dialler, MESH_HTTP, MESH_TCP, Upstream};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// An open connection to an endpoint.
pub(crate) struct OpenedStream {
    pub(crate) io: Box<dyn Io>,
    /// The bytes that were already read from this connection, but have not been forwarded to the
    /// client yet.
    pub(crate) early: Vec<u8>,
    pub(crate) reset: TcpResetFlag,
    pub(super) link: ConnectionInfo,
}

/// The kind of traffic that a new connection will carry.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum ConnectionPurpose {
    Stream,
    /// The connection will carry HTTP requests. The field `alpn` is the name of the HTTP version to
    /// offer in the TLS handshake. The field `is_shared` says whether requests from several client
    /// connections may use this connection.
    Http {
        alpn: &'static str,
        is_shared: bool,
    },
}

/// The way in which a connection was opened: its destination, and whether it uses the mesh's TLS.
#[derive(Clone, Copy)]
pub(super) struct ConnectionInfo {
    pub(super) to: SocketAddr,
    /// The fingerprint of the mesh's TLS settings, or `None` if the connection does not use the
    /// mesh's TLS.
    pub(super) identity: Option<u64>,
    /// Whether this is a pooled HTTP connection between two mesh proxies, which is called a trunk.
    /// On a trunk, the receiving proxy knows that its client is a proxy too.
    pub(super) is_trunk: bool,
}

impl OpenedStream {
    #[cfg(any(test, feature = "fuzzing"))]
    pub(super) fn in_memory(io: impl Io + 'static) -> Self {
        let link = ConnectionInfo { to: ([0; 4], 0).into(), identity: None, is_trunk: false };
        Self { io: Box::new(io), early: Vec::new(), reset: TcpResetFlag::default(), link }
    }

    pub(crate) fn address(&self) -> Address {
        Address::Ip(self.link.to)
    }
}

impl ConnectionInfo {
    /// Returns whether a new connection would still use the same address and the same mesh TLS
    /// settings as this one. `dialler` provides the current settings. They change if the pod at the
    /// other end joins or leaves the mesh.
    pub(super) fn is_current(self, dialler: &Dialler) -> bool {
        let wanted = dialler.identity(self.to).map(|tls| tls.map(|tls| tls.fingerprint));
        wanted.ok() == Some(self.identity) && dialler.redirect(self.to) == self.to
    }
}

/// Opens a connection to an endpoint. If the endpoint cannot be reached, marks it as down.
pub(super) async fn connect_to_endpoint(
    upstream: &Upstream,
    address: &Address,
    dialler: &Dialler,
    purpose: ConnectionPurpose,
    limit: Option<Duration>,
) -> io::Result<OpenedStream> {
    let opening = async {
        let addresses =
            super::resolve::resolve_and_check_backend_address(address, upstream.endpoints.fence())
                .await?;
        let (stream, to) = connect_to_first_reachable(dialler, &addresses).await?;
        let reset = TcpResetFlag::default();
        let (alpn, is_shared) = match purpose {
            ConnectionPurpose::Stream => (None, false),
            ConnectionPurpose::Http { alpn, is_shared } => (Some(alpn), is_shared),
        };
        let mut socket = Socket::for_proxied_connection(stream, &reset, dialler.is_local(to))?;
        socket.ignores_broken_pipe = alpn == Some("h2");
        let mut io: Box<dyn Io> = Box::new(socket);
        let identity = dialler.identity(to)?;
        let is_trunk = identity.is_some() && is_shared && upstream.tls.is_none();
        if let Some(identity) = &identity {
            let content = if is_trunk { MESH_HTTP } else { MESH_TCP };
            io = start_tls(io, identity, address, Some(content)).await?;
        }
        if let Some(tls) = &upstream.tls {
            io = start_tls(io, tls, address, alpn).await?;
        }
        let identity = identity.map(|tls| tls.fingerprint);
        Ok(OpenedStream {
            io,
            early: Vec::new(),
            reset,
            link: ConnectionInfo { to, identity, is_trunk },
        })
    };
    let opened = tokio::time::timeout(limit.unwrap_or(CONNECT_TIMEOUT), opening).await;
    opened.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())).inspect_err(|err: &io::Error| {
        // Mark the endpoint as down, with two exceptions: the error is a TLS error, or the route is
        // not allowed to connect to this address. In these cases, the endpoint may still work for
        // other routes.
        if !matches!(err.kind(), io::ErrorKind::InvalidData | io::ErrorKind::PermissionDenied) {
            mark_down(dialler, address);
        }
    })
}

/// Tries the addresses in order, and returns the first connection that succeeds, with its address.
async fn connect_to_first_reachable(
    dialler: &Dialler,
    addresses: &[SocketAddr],
) -> io::Result<(TcpStream, SocketAddr)> {
    let mut error = io::Error::from(io::ErrorKind::AddrNotAvailable);
    for &address in addresses {
        let address = dialler.redirect(address);
        let connecting = async {
            dialler.ready(address).await?;
            dialler.socket(address)?.connect(address).await
        };
        match connecting.await {
            Ok(stream) => {
                let tune = if dialler.is_local(address) {
                    set_tcp_options
                } else {
                    set_cluster_tcp_options
                };
                tune(&socket2::SockRef::from(&stream))?;
                return Ok((stream, address));
            }
            Err(err) => error = err,
        }
    }
    Err(error)
}

async fn start_tls(
    io: Box<dyn Io>,
    tls: &ClientTls,
    address: &Address,
    alpn: Option<&str>,
) -> io::Result<Box<dyn Io>> {
    let name = match (&tls.server_name, address) {
        (Some(name), _) => name.clone(),
        (None, Address::Ip(address)) => address.ip().into(),
        (None, Address::Name(host, _)) => host.to_string().try_into().map_err(io::Error::other)?,
    };
    let mut config = tls.config.clone();
    config.alpn_protocols.extend(alpn.map(Vec::from));
    let mut stream = skiff_http::connect_tls(Arc::new(config), name, io).await?;
    stream.get_mut().1.set_buffer_limit(Some(TLS_QUEUE_BYTES));
    Ok(Box::new(stream))
}
