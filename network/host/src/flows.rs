//! Deletes outdated conntrack entries: the entries of UDP flows to removed endpoints, and the
//! entries of closed TCP connections.
//!
//! In conntrack, the kernel remembers how the addresses of each flow are translated. This keeps
//! established TCP connections working when the rules change.
//!
//! For UDP, the stored translation causes a problem. A client that keeps sending from one port has
//! no connection that could break. Its packets would follow the stored translation to a removed
//! endpoint forever. A flow that started before the Service had an endpoint would never reach an
//! endpoint. After such an entry is deleted, the current rules translate the client's next packet.
//!
//! Only two ctnetlink requests are needed, so this module implements them itself. One lists all
//! flows of an IP family, and the other deletes a flow.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use nix::libc;
use skiff_util::ip::Family;

use crate::messages::{
    dump_netfilter_objects, encode_attribute, encode_netfilter_request, find_address_attribute,
    find_attribute, open_netfilter_socket, parse_ack_error, parse_messages,
};

const GET_FLOW: u16 = (libc::NFNL_SUBSYS_CTNETLINK as u16) << 8 | 1;
const DELETE_FLOW: u16 = (libc::NFNL_SUBSYS_CTNETLINK as u16) << 8 | 2;

// The netlink attribute types in conntrack messages. A flow contains two tuples, one for each
// direction, and each tuple contains addresses and ports.
const FLOW_ORIGINAL: u16 = 1;
const FLOW_REPLY: u16 = 2;
const TUPLE_ADDRESSES: u16 = 1;
const TUPLE_PORTS: u16 = 2;
const ADDRESS_SOURCE: u16 = 1;
const ADDRESS_DESTINATION: u16 = 2;
const ADDRESS_SOURCE_V6: u16 = 3;
const ADDRESS_DESTINATION_V6: u16 = 4;
const PORT_PROTOCOL: u16 = 1;
const PORT_SOURCE: u16 = 2;
const PORT_DESTINATION: u16 = 3;

/// Lists the Service addresses whose UDP conntrack entries should be checked, each with its current
/// endpoints. An entry that leads to any other endpoint is stale. Entries for addresses that are
/// not covered here are left alone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ValidEndpoints {
    /// Maps the IP address and port of a Service to the endpoints that may currently receive its
    /// packets.
    pub addresses: HashMap<SocketAddr, BTreeSet<SocketAddr>>,
    /// Maps a Service's node port to the endpoints that may currently receive its packets. A node
    /// port is served on all addresses of this machine.
    pub node_ports: HashMap<u16, BTreeSet<SocketAddr>>,
    /// A range of IP addresses. The field `addresses` lists every Service address in this range. If
    /// a conntrack entry redirects an unlisted address in this range, the entry is stale.
    pub network: Option<IpNet>,
}

/// The protocol, source and destination of one direction of a flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FlowTuple {
    protocol: u8,
    source: SocketAddr,
    destination: SocketAddr,
}

/// Deletes the conntrack entries that still send a Service's UDP packets to a removed endpoint.
/// `valid` lists the current endpoints of each Service address. Returns the number of deleted
/// entries.
///
/// The work is done on another thread, so it does not block the async runtime.
pub async fn forget(family: Family, valid: ValidEndpoints) -> io::Result<usize> {
    if valid == ValidEndpoints::default() {
        return Ok(0);
    }
    tokio::task::spawn_blocking(move || delete_stale_udp_flows(family, &valid))
        .await
        .map_err(io::Error::other)?
}

/// Deletes the conntrack entries of closed TCP connections whose destination was not translated.
/// `has_ended` gets a connection's source and destination, and says whether it is closed. Returns
/// the number of deleted entries.
///
/// This function blocks, and it works in the network namespace of the calling thread.
pub fn forget_tcp(
    family: Family,
    has_ended: &dyn Fn(SocketAddr, SocketAddr) -> bool,
) -> io::Result<usize> {
    delete_matching_flows(family, &|original, reply| {
        i32::from(original.protocol) == libc::IPPROTO_TCP
            && original.destination == reply.source
            && has_ended(original.source, original.destination)
    })
}

fn delete_stale_udp_flows(family: Family, valid: &ValidEndpoints) -> io::Result<usize> {
    let local_addresses = crate::local::addresses()?.into_iter().map(|(_, ip)| ip).collect();
    delete_matching_flows(family, &|original, reply| {
        i32::from(original.protocol) == libc::IPPROTO_UDP
            && has_invalid_endpoint(original.destination, reply.source, valid, &local_addresses)
    })
}

/// Deletes each conntrack entry that `is_stale` selects. `is_stale` gets the entry's original
/// direction and its reply direction. Returns the number of such entries.
fn delete_matching_flows(
    family: Family,
    is_stale: &dyn Fn(FlowTuple, FlowTuple) -> bool,
) -> io::Result<usize> {
    let mut stale = Vec::new();
    dump_netfilter_objects(family, GET_FLOW, &[], &mut |attributes| {
        stale.extend(delete_key_if_stale(attributes, is_stale));
    })?;

    let socket = open_netfilter_socket()?;
    for original in &stale {
        socket.send(
            &encode_netfilter_request(
                family,
                DELETE_FLOW,
                libc::NLM_F_REQUEST | libc::NLM_F_ACK,
                original,
            ),
            0,
        )?;
        let (datagram, _) = socket.recv_from_full()?;
        for message in parse_messages(&datagram) {
            let err = parse_ack_error(message.payload);
            // Code 0 means success. `ENOENT` means that the flow has expired since it was listed.
            if !matches!(err.raw_os_error(), Some(0 | libc::ENOENT)) {
                return Err(err);
            }
        }
    }
    Ok(stale.len())
}

/// Parses the `attributes` of a conntrack entry. If the entry is stale, returns the key for deleting
/// it. The key is a netlink attribute with the protocol, addresses and ports of the client's packets.
fn delete_key_if_stale(
    attributes: &[u8],
    is_stale: &dyn Fn(FlowTuple, FlowTuple) -> bool,
) -> Option<Vec<u8>> {
    let original = find_attribute(attributes, FLOW_ORIGINAL)?;
    let original_tuple = parse_flow_tuple(&original)?;
    let reply_tuple = parse_flow_tuple(&find_attribute(attributes, FLOW_REPLY)?)?;
    let nested = FLOW_ORIGINAL | libc::NLA_F_NESTED as u16;
    is_stale(original_tuple, reply_tuple).then(|| encode_attribute(nested, &original))
}

/// Returns whether a UDP flow goes to an endpoint that is no longer valid. The client sends to
/// `frontend`, and the kernel has translated that address to `endpoint`.
fn has_invalid_endpoint(
    frontend: SocketAddr,
    endpoint: SocketAddr,
    valid: &ValidEndpoints,
    local_addresses: &BTreeSet<IpAddr>,
) -> bool {
    let is_local = || frontend.ip().is_loopback() || local_addresses.contains(&frontend.ip());
    let node_port = || valid.node_ports.get(&frontend.port()).filter(|_| is_local());
    match valid.addresses.get(&frontend).or_else(node_port) {
        Some(endpoints) => !endpoints.contains(&endpoint),
        // The destination is not a known Service address. Keep the conntrack entry if it does not
        // rewrite the destination, or if the destination is this machine. The reason is that real
        // machines may also have addresses inside the range of Service addresses.
        None if frontend == endpoint || is_local() => false,
        None => valid.network.is_some_and(|network| network.contains(&frontend.ip())),
    }
}

fn parse_flow_tuple(bytes: &[u8]) -> Option<FlowTuple> {
    let addresses = find_attribute(bytes, TUPLE_ADDRESSES)?;
    let ports = find_attribute(bytes, TUPLE_PORTS)?;
    let ip = |v4, v6| {
        find_address_attribute(&addresses, v4).or_else(|| find_address_attribute(&addresses, v6))
    };
    let port = |kind| {
        let number: [u8; 2] = find_attribute(&ports, kind)?.try_into().ok()?;
        Some(u16::from_be_bytes(number))
    };
    Some(FlowTuple {
        protocol: *find_attribute(&ports, PORT_PROTOCOL)?.first()?,
        source: SocketAddr::new(ip(ADDRESS_SOURCE, ADDRESS_SOURCE_V6)?, port(PORT_SOURCE)?),
        destination: SocketAddr::new(
            ip(ADDRESS_DESTINATION, ADDRESS_DESTINATION_V6)?,
            port(PORT_DESTINATION)?,
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn socket_addr(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    #[test]
    fn flows_to_invalid_endpoints_are_stale() {
        let vip = socket_addr("10.96.0.9:53");
        let pod = socket_addr("10.244.1.9:5353");
        let other = socket_addr("10.244.1.8:5353");
        let local = BTreeSet::from([IpAddr::from([192, 0, 2, 10])]);
        let valid = |endpoints: &[SocketAddr]| {
            let endpoints: BTreeSet<_> = endpoints.iter().copied().collect();
            ValidEndpoints {
                addresses: HashMap::from([(vip, endpoints.clone())]),
                node_ports: HashMap::from([(30053, endpoints)]),
                network: None,
            }
        };
        let node_port = socket_addr("192.0.2.10:30053");
        let elsewhere = socket_addr("198.51.100.1:30053");
        let cases = [
            ("its endpoint", vip, pod, &[pod][..], false),
            ("one that left", vip, pod, &[other], true),
            ("the last one left", vip, pod, &[], true),
            ("a node port's endpoint", node_port, pod, &[pod], false),
            ("a node port before its first endpoint", node_port, node_port, &[pod], true),
            ("another machine's port of that number", elsewhere, elsewhere, &[pod], false),
            ("a frontend that is not listed", socket_addr("10.96.0.8:53"), pod, &[], false),
        ];
        for (name, frontend, endpoint, endpoints, stale) in cases {
            assert_eq!(
                has_invalid_endpoint(frontend, endpoint, &valid(endpoints), &local),
                stale,
                "{name}"
            );
        }
        let whole =
            ValidEndpoints { network: Some("10.96.0.0/16".parse().unwrap()), ..valid(&[pod]) };
        assert!(
            has_invalid_endpoint(socket_addr("10.96.0.8:53"), pod, &whole, &local),
            "a service that is gone"
        );
        assert!(!has_invalid_endpoint(vip, pod, &whole, &local));
        let machine = socket_addr("10.96.5.1:51820");
        assert!(!has_invalid_endpoint(machine, machine, &whole, &local), "a peer of the host");
        assert!(!has_invalid_endpoint(machine, pod, &whole, &[machine.ip()].into()), "a host port");
    }

    #[test]
    fn flows_are_parsed_from_messages() {
        let octets = |address: SocketAddr| match address.ip() {
            IpAddr::V4(ip) => ip.octets().to_vec(),
            IpAddr::V6(ip) => ip.octets().to_vec(),
        };
        let tuple_of = |from: SocketAddr, to: SocketAddr| {
            let addresses = [
                encode_attribute(ADDRESS_SOURCE, &octets(from)),
                encode_attribute(ADDRESS_DESTINATION, &octets(to)),
            ];
            let ports = [
                encode_attribute(PORT_PROTOCOL, &[libc::IPPROTO_UDP as u8]),
                encode_attribute(PORT_SOURCE, &from.port().to_be_bytes()),
                encode_attribute(PORT_DESTINATION, &to.port().to_be_bytes()),
            ];
            [
                encode_attribute(TUPLE_ADDRESSES, &addresses.concat()),
                encode_attribute(TUPLE_PORTS, &ports.concat()),
            ]
            .concat()
        };
        let client = socket_addr("10.244.1.2:4000");
        let vip = socket_addr("10.96.0.9:53");
        let pod = socket_addr("10.244.1.9:53");
        let original = tuple_of(client, vip);
        let flow = [
            encode_attribute(FLOW_ORIGINAL, &original),
            encode_attribute(FLOW_REPLY, &tuple_of(pod, client)),
        ]
        .concat();
        let leads_to = |endpoint: SocketAddr| {
            move |original: FlowTuple, reply: FlowTuple| {
                (original.destination, reply.source) == (vip, endpoint)
            }
        };
        assert_eq!(delete_key_if_stale(&flow, &leads_to(client)), None);
        let deleted = delete_key_if_stale(&flow, &leads_to(pod)).unwrap();
        assert_eq!(deleted[4..], original, "the kernel finds it by its original tuple");
    }
}
