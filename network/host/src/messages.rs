//! Parses and encodes netlink messages.

use std::net::IpAddr;

use rtnetlink::packet_core::NlasIterator;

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
        .filter_map(Result::ok)
        .find(|attribute| attribute.kind() == kind)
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
