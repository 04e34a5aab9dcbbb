//! New TCP and TLS streams to endpoints.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpStream;

use super::pool::mark_down;
use crate::socket::{Io, Socket, tune};
use crate::table::{Address, ClientTls};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Ends a request to a vanished pod even if its route has no time-out.
const ACKNOWLEDGE_TIMEOUT: Duration = Duration::from_secs(90);

/// Opens a stream. An endpoint that cannot be reached is marked as down.
pub(crate) async fn connect(
    address: &Address,
    tls: Option<&ClientTls>,
    alpn: Option<&str>,
    limit: Option<Duration>,
) -> io::Result<Box<dyn Io>> {
    let opening = async {
        let stream = TcpStream::connect(&*super::resolve::resolve(address).await?).await?;
        let socket = socket2::SockRef::from(&stream);
        tune(&socket)?;
        // Not for TCP routes, whose backends may stop reading for any time.
        socket.set_tcp_user_timeout(alpn.map(|_| ACKNOWLEDGE_TIMEOUT))?;
        let stream = Socket(stream);
        let Some(tls) = tls else { return Ok(Box::new(stream) as Box<dyn Io>) };
        let name = match (&tls.server_name, address) {
            (Some(name), _) => name.clone(),
            (None, Address::Ip(address)) => address.ip().into(),
            (None, Address::Name(host, _)) => {
                host.to_string().try_into().map_err(io::Error::other)?
            }
        };
        let mut config = tls.config.clone();
        config.alpn_protocols.extend(alpn.map(Vec::from));
        Ok(Box::new(skiff_http::connect_tls(Arc::new(config), name, stream).await?))
    };
    let opened = tokio::time::timeout(limit.unwrap_or(CONNECT_TIMEOUT), opening).await;
    opened.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())).inspect_err(|err: &io::Error| {
        // A TLS error may concern only the settings of one route.
        if err.kind() != io::ErrorKind::InvalidData {
            mark_down(address);
        }
    })
}
