//! Reads versions 1 and 2 of the PROXY protocol. With this protocol, a TCP proxy sends the address
//! of its client in a header at the start of a connection.

use std::io;
use std::net::{IpAddr, SocketAddr};

use ppp::{v1, v2};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

const MIN_BYTES: usize = "PROXY UNKNOWN\r\n".len();
const MAX_TEXT_BYTES: usize = 107;

/// Reads the PROXY protocol header, and no byte after it. Returns the client's address and the
/// destination that the client connected to. Returns `None` if the proxy opened the connection for
/// itself, for example for a health check.
pub(super) async fn read_proxy_header(
    stream: &mut TcpStream,
) -> io::Result<Option<(IpAddr, SocketAddr)>> {
    let mut header = vec![0; MIN_BYTES];
    stream.read_exact(&mut header).await?;
    if header.starts_with(v2::PROTOCOL_PREFIX) {
        header.push(stream.read_u8().await?);
        header.resize(16 + usize::from(u16::from_be_bytes([header[14], header[15]])), 0);
        stream.read_exact(&mut header[16..]).await?;
    }
    while header.starts_with(b"PROXY ") && !header.contains(&b'\n') && header.len() < MAX_TEXT_BYTES
    {
        let mut ahead = [0; MAX_TEXT_BYTES];
        let length = stream.peek(&mut ahead).await?;
        let length = memchr::memchr(b'\n', &ahead).map_or(length.max(1), |end| end + 1);
        stream.read_exact(&mut ahead[..length]).await?;
        header.extend_from_slice(&ahead[..length]);
    }
    parse_proxy_header(&header)
}

pub(super) fn parse_proxy_header(header: &[u8]) -> io::Result<Option<(IpAddr, SocketAddr)>> {
    let addresses = if header.starts_with(v2::PROTOCOL_PREFIX) {
        let header = v2::Header::try_from(header).map_err(io::Error::other)?;
        match (header.command, header.addresses) {
            (v2::Command::Proxy, v2::Addresses::IPv4(ipv4)) => v1::Addresses::Tcp4(ipv4),
            (v2::Command::Proxy, v2::Addresses::IPv6(ipv6)) => v1::Addresses::Tcp6(ipv6),
            _ => v1::Addresses::Unknown,
        }
    } else {
        v1::Header::try_from(header).map_err(io::Error::other)?.addresses
    };
    Ok(match addresses {
        v1::Addresses::Tcp4(ipv4) => Some((
            ipv4.source_address.into(),
            (ipv4.destination_address, ipv4.destination_port).into(),
        )),
        v1::Addresses::Tcp6(ipv6) => Some((
            ipv6.source_address.to_canonical(),
            (ipv6.destination_address.to_canonical(), ipv6.destination_port).into(),
        )),
        v1::Addresses::Unknown => None,
    })
}
