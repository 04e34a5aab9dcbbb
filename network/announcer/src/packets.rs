//! Formats of heartbeats, ARP (RFC 826) and neighbour discovery (RFC 4861).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// An Ethernet address.
pub(crate) type Mac = [u8; 6];

pub(crate) const ETHERTYPE_ARP: u16 = 0x0806;
/// IEEE 802's first EtherType for local use. Such frames need no port in a firewall,
/// and reach exactly the nodes that would compete for an ARP request.
pub(crate) const ETHERTYPE_HEARTBEAT: u16 = 0x88b5;

const BROADCAST: Mac = [0xff; 6];
const HEARTBEAT_MAGIC: &[u8] = b"skiff-lb/1";
/// Addresses in one heartbeat, which then fits into the smallest MTU of IPv6.
const MAX_HEARTBEAT_ADDRESSES: usize = 64;
/// Ethernet, IPv4, the lengths of their addresses, and the operation.
const ARP_REQUEST: &[u8] = &[0, 1, 8, 0, 6, 4, 0, 1];
const ARP_REPLY: &[u8] = &[0, 1, 8, 0, 6, 4, 0, 2];

/// Frames that list the held addresses, 16 bytes each.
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

/// Sender and addresses of a heartbeat. Padding reads as `::`, which nobody holds.
pub(crate) fn read_heartbeat(frame: &[u8]) -> Option<(Mac, Vec<IpAddr>)> {
    // The Ethernet header has 14 bytes, and the sender's address starts at byte 6.
    let payload = frame.get(14..)?.strip_prefix(HEARTBEAT_MAGIC)?;
    let sender: Mac = *frame.get(6..)?.first_chunk()?;
    let (addresses, _) = payload.as_chunks::<16>();
    let addresses = addresses.iter().map(|bytes| Ipv6Addr::from(*bytes).to_canonical());
    Some((sender, addresses.collect()))
}

/// The address that an ARP request asks for, and the reply of its holder.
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
    // A request for the sender's own address is an announcement.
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

/// The address that an ICMPv6 message asks for, if it is a neighbour solicitation.
pub(crate) fn read_solicitation(message: &[u8]) -> Option<Ipv6Addr> {
    // A solicitation has type 135 and code 0. The checksum and four reserved bytes follow.
    let after_type_and_code = message.strip_prefix(&[135, 0])?;
    let target = after_type_and_code.get(6..)?.first_chunk::<16>()?;
    Some(Ipv6Addr::from(*target))
}

/// A neighbour advertisement that overrides caches. The kernel fills in the checksum.
pub(crate) fn build_neighbour_advertisement(
    own_mac: Mac,
    address: Ipv6Addr,
    solicited: bool,
) -> Vec<u8> {
    let flags = if solicited { 0x60 } else { 0x20 };
    [&[136, 0, 0, 0, flags, 0, 0, 0][..], &address.octets(), &[2, 1], &own_mac].concat()
}

/// The multicast group that receives solicitations for an address.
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
