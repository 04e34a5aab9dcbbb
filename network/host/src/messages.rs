//! Parses and encodes netlink messages, and requests lists of objects from netfilter.

use std::io;
use std::net::IpAddr;

use nix::libc;
use rtnetlink::packet_core::NlasIterator;
use rtnetlink::sys::{Socket, SocketAddr};
use skiff_util::ip::Family;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct NetlinkMessage<'a> {
    pub(crate) kind: u16,
    /// The netlink port ID of the socket whose request caused this message.
    pub(crate) sender: u32,
    pub(crate) payload: &'a [u8],
}

/// Splits a datagram into its netlink messages. Stops at a message that is truncated.
pub(crate) fn parse_messages(mut datagram: &[u8]) -> impl Iterator<Item = NetlinkMessage<'_>> {
    std::iter::from_fn(move || {
        let header = datagram.first_chunk::<16>()?;
        let u16_at = |offset: usize| u16::from_ne_bytes([header[offset], header[offset + 1]]);
        let u32_at = |offset: usize| {
            u32::from_ne_bytes([
                header[offset],
                header[offset + 1],
                header[offset + 2],
                header[offset + 3],
            ])
        };
        let length = u32_at(0) as usize;
        let payload = datagram.get(16..length)?;
        datagram = datagram.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(NetlinkMessage { kind: u16_at(4), sender: u32_at(12), payload })
    })
}

/// Returns the value of the first netlink attribute in `bytes` that has the type `kind`.
pub(crate) fn find_attribute(bytes: &[u8], kind: u16) -> Option<Vec<u8>> {
    NlasIterator::new(bytes)
        .ok()?
        .find(|attribute| attribute.kind_bare() == kind)
        .map(|attribute| attribute.value().to_vec())
}

/// Returns the IPv4 or IPv6 address in the first netlink attribute that has the type `kind`.
pub(crate) fn find_address_attribute(bytes: &[u8], kind: u16) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(find_attribute(bytes, kind)?).map(IpAddr::from);
    v4.or_else(|value| <[u8; 16]>::try_from(value).map(IpAddr::from)).ok()
}

/// Encodes a message with header, payload and padding.
pub(crate) fn encode_message(kind: u16, flags: u16, sender: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(16 + payload.len()).unwrap_or(u32::MAX);
    let mut bytes = Vec::with_capacity(16 + payload.len());
    bytes.extend(length.to_ne_bytes());
    bytes.extend(kind.to_ne_bytes());
    bytes.extend(flags.to_ne_bytes());
    // The sequence number is always 0, because only one request is in progress at a time.
    bytes.extend([0; 4]);
    bytes.extend(sender.to_ne_bytes());
    bytes.extend(payload);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

pub(crate) fn encode_attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = u16::try_from(value.len() + 4).unwrap_or(u16::MAX);
    let mut bytes = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// Opens a netlink socket for requests to netfilter, which includes conntrack and nftables.
pub(crate) fn open_netfilter_socket() -> io::Result<Socket> {
    let socket = Socket::new(libc::NETLINK_NETFILTER)?;
    socket.bind_auto()?;
    socket.connect(&SocketAddr::new(0, 0))?;
    Ok(socket)
}

/// Encodes a request to netfilter, which consists of a four-byte header followed by `attributes`.
pub(crate) fn encode_netfilter_request(
    family: Family,
    kind: u16,
    flags: i32,
    attributes: &[u8],
) -> Vec<u8> {
    let header = [family.pick(libc::AF_INET, libc::AF_INET6) as u8, 0, 0, 0];
    encode_message(kind, flags as u16, 0, &[&header, attributes].concat())
}

/// Requests a list of objects from netfilter, and passes the attributes of each message of the
/// response to `receive`. This function blocks.
pub(crate) fn dump_netfilter_objects(
    family: Family,
    kind: u16,
    attributes: &[u8],
    receive: &mut dyn FnMut(&[u8]),
) -> io::Result<()> {
    let socket = open_netfilter_socket()?;
    let flags = libc::NLM_F_REQUEST | libc::NLM_F_DUMP;
    socket.send(&encode_netfilter_request(family, kind, flags, attributes), 0)?;
    loop {
        let (datagram, _) = socket.recv_from_full()?;
        for message in parse_messages(&datagram) {
            match i32::from(message.kind) {
                libc::NLMSG_DONE => return Ok(()),
                libc::NLMSG_ERROR => return Err(parse_ack_error(message.payload)),
                // Skip the four-byte header with which every netfilter message starts.
                _ => receive(message.payload.get(4..).unwrap_or_default()),
            }
        }
    }
}

/// Reads the error code from a netlink acknowledgement. For a successful request, the returned
/// error has code 0.
pub(crate) fn parse_ack_error(payload: &[u8]) -> io::Error {
    let code =
        payload.get(..4).and_then(|bytes| bytes.try_into().ok()).map_or(0, i32::from_ne_bytes);
    io::Error::from_raw_os_error(code.saturating_neg())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn datagrams_are_split_into_messages() {
        let datagram = [encode_message(7, 1, 9, &[1, 2, 3]), encode_message(8, 0, 0, &[])].concat();
        let parsed: Vec<_> = parse_messages(&datagram).collect();
        assert_eq!(parsed.len(), 2);
        assert_eq!(parsed[0], NetlinkMessage { kind: 7, sender: 9, payload: &[1, 2, 3] });
        assert_eq!(parsed[1].kind, 8);
        assert_eq!(parse_messages(&datagram[..10]).count(), 0, "cut short");
    }
}
