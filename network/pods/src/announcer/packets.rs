//! Builds and parses the packets that a node uses to announce load balancer addresses on its
//! network. They are heartbeats between nodes, ARP (RFC 826) and IPv6 neighbour discovery (RFC
//! 4861).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// An Ethernet address.
pub(crate) type Mac = [u8; 6];

pub(crate) const ETHERTYPE_ARP: u16 = 0x0806;
/// The EtherType of heartbeat frames. It is the first value that IEEE 802 reserves for local use.
///
/// Heartbeats are plain Ethernet frames, so they need no open port in a firewall. They also reach
/// exactly the nodes that could answer the same ARP request.
pub(crate) const ETHERTYPE_HEARTBEAT: u16 = 0x88b5;

const BROADCAST: Mac = [0xff; 6];
const HEARTBEAT_MAGIC: &[u8] = b"skiff-lb/1";
/// The maximum number of addresses in one heartbeat. With this limit, a heartbeat fits into the
/// smallest MTU that IPv6 allows.
const MAX_HEARTBEAT_ADDRESSES: usize = 64;
/// The first eight bytes of an ARP request: the hardware type (Ethernet), the protocol type (IPv4),
/// the lengths of both kinds of address, and the operation (1 means request).
const ARP_REQUEST: &[u8] = &[0, 1, 8, 0, 6, 4, 0, 1];
const ARP_REPLY: &[u8] = &[0, 1, 8, 0, 6, 4, 0, 2];

/// Builds heartbeats for the load balancer addresses in `held`. A heartbeat is an Ethernet frame.
/// It tells the other nodes that this node claims these addresses. Each address takes 16 bytes in a
/// frame.
pub(crate) fn build_heartbeats(own_mac: Mac, held: &[IpAddr]) -> impl Iterator<Item = Vec<u8>> {
    held.chunks(MAX_HEARTBEAT_ADDRESSES).map(move |addresses| {
        let mut frame =
            build_ethernet_frame(BROADCAST, own_mac, ETHERTYPE_HEARTBEAT, &[HEARTBEAT_MAGIC]);
        frame.extend(addresses.iter().flat_map(|address| match address {
            IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
            IpAddr::V6(address) => address.octets(),
        }));
        frame
    })
}

/// Parses a heartbeat frame into its sender and its addresses. Returns `None` for other frames.
///
/// Padding at the end of a frame is parsed as the address `::`. This is harmless, because no node
/// announces that address.
pub(crate) fn read_heartbeat(frame: &[u8]) -> Option<(Mac, Vec<IpAddr>)> {
    // The Ethernet header has 14 bytes, and the sender's address starts at byte 6.
    let payload = frame.get(14..)?.strip_prefix(HEARTBEAT_MAGIC)?;
    let sender: Mac = *frame.get(6..)?.first_chunk()?;
    let (addresses, _) = payload.as_chunks::<16>();
    let addresses = addresses.iter().map(|bytes| Ipv6Addr::from(*bytes).to_canonical());
    Some((sender, addresses.collect()))
}

/// Parses an ARP request. Returns the requested IP address, and the reply to send if this node
/// announces that address. Returns `None` if the frame needs no reply.
pub(crate) fn build_arp_reply(own_mac: Mac, request: &[u8]) -> Option<(Ipv4Addr, Vec<u8>)> {
    let (sender_mac, after_sender_mac) =
        request.get(14..)?.strip_prefix(ARP_REQUEST)?.split_first_chunk::<6>()?;
    let sender_ip = after_sender_mac.first_chunk::<4>()?;
    let target_ip = after_sender_mac.get(10..)?.first_chunk::<4>()?;
    let reply = build_ethernet_frame(
        *sender_mac,
        own_mac,
        ETHERTYPE_ARP,
        &[ARP_REPLY, &own_mac, target_ip, sender_mac, sender_ip],
    );
    // A request for the sender's own address is an announcement (gratuitous ARP), which needs no
    // reply.
    (sender_ip != target_ip).then_some(((*target_ip).into(), reply))
}

pub(crate) fn gratuitous_arp(own_mac: Mac, address: Ipv4Addr) -> Vec<u8> {
    let ip = address.octets();
    build_ethernet_frame(
        BROADCAST,
        own_mac,
        ETHERTYPE_ARP,
        &[ARP_REQUEST, &own_mac, &ip, &[0; 6], &ip],
    )
}

/// Returns the address that a neighbour solicitation requests, or `None` if `message` is another
/// kind of ICMPv6 message.
pub(crate) fn read_solicitation(message: &[u8]) -> Option<Ipv6Addr> {
    // A neighbour solicitation is IPv6's equivalent of an ARP request. It starts with the ICMPv6
    // type 135 and code 0, followed by the checksum and four reserved bytes.
    let after_type_and_code = message.strip_prefix(&[135, 0])?;
    let target = after_type_and_code.get(6..)?.first_chunk::<16>()?;
    Some(Ipv6Addr::from(*target))
}

/// Builds a neighbour advertisement, which tells neighbours to replace their cached MAC address for
/// `address`. The checksum is left empty, because the kernel fills it in.
pub(crate) fn build_neighbour_advertisement(
    own_mac: Mac,
    address: Ipv6Addr,
    solicited: bool,
) -> Vec<u8> {
    let flags = if solicited { 0x60 } else { 0x20 };
    [&[136, 0, 0, 0, flags, 0, 0, 0][..], &address.octets(), &[2, 1], &own_mac].concat()
}

/// Returns the IPv6 multicast group that receives the neighbour solicitations for `address`.
pub(crate) fn solicited_node_group(address: Ipv6Addr) -> Ipv6Addr {
    let [.., high, low] = address.segments();
    Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | high, low)
}

fn build_ethernet_frame(to: Mac, from: Mac, ethertype: u16, payload: &[&[u8]]) -> Vec<u8> {
    [&to[..], &from, &ethertype.to_be_bytes(), &payload.concat()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeats_carry_any_number_of_addresses() {
        let mut held: Vec<IpAddr> = (0..100).map(|host| [192, 0, 2, host].into()).collect();
        held.push("2001:db8::1".parse().unwrap());
        let read =
            build_heartbeats([2; 6], &held).flat_map(|frame| read_heartbeat(&frame).unwrap().1);
        assert_eq!(read.collect::<Vec<_>>(), held);
    }

    #[test]
    fn announcements_and_truncated_packets_get_no_answer() {
        let mut request = gratuitous_arp([2; 6], [192, 0, 2, 1].into());
        assert_eq!(build_arp_reply([4; 6], &request), None);
        request[41] = 2;
        assert_eq!(build_arp_reply([4; 6], &request).unwrap().0, Ipv4Addr::new(192, 0, 2, 2));
        for length in 0..request.len() {
            assert_eq!(build_arp_reply([4; 6], &request[..length]), None);
            assert_eq!(read_heartbeat(&request[..length]), None);
        }
        assert_eq!(read_solicitation(&[135, 0, 0, 0, 0, 0, 0, 0, 1]), None);
    }
}
