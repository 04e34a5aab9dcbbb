//! Sockets for heartbeats, ARP and neighbour discovery on one interface.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::os::fd::AsRawFd;

use nix::sys::socket::{LinkAddr, bind};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;
use tokio::time::Instant;
use tracing::{debug, info};

use crate::announcer::election::{Election, PacketsToSend};
use crate::announcer::packets::{self, ETHERTYPE_ARP, ETHERTYPE_HEARTBEAT, Mac};

/// The IPv6 multicast group that reaches all machines on the link.
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

/// One Ethernet interface that this node uses to announce addresses, with its election and sockets.
///
/// The sockets are raw sockets. They have the type `UdpSocket`, because they use the same system
/// calls as UDP sockets.
pub(crate) struct AnnouncingInterface {
    interface_index: u32,
    mac: Mac,
    election: Election,
    heartbeats: UdpSocket,
    arp: UdpSocket,
    /// The socket for IPv6 neighbour discovery. It is open only while this node may announce an
    /// IPv6 load balancer address.
    ndp: Option<UdpSocket>,
    multicast_groups: BTreeSet<Ipv6Addr>,
    /// The load balancer addresses that this node currently announces. The list is stored only so
    /// that a message can be logged when it changes.
    held: Vec<IpAddr>,
}

impl AnnouncingInterface {
    pub(crate) fn open(interface: &LinkAddr) -> io::Result<Self> {
        let mac = interface.addr().unwrap_or_default();
        Ok(Self {
            interface_index: interface.ifindex().try_into().map_err(io::Error::other)?,
            mac,
            election: Election::new(mac, Instant::now()),
            heartbeats: open_packet_socket(interface, ETHERTYPE_HEARTBEAT)?,
            arp: open_packet_socket(interface, ETHERTYPE_ARP)?,
            ndp: None,
            multicast_groups: BTreeSet::new(),
            held: Vec::new(),
        })
    }

    /// Sets the load balancer addresses that this node may announce on this interface. For each
    /// address, the node competes with other nodes in an election.
    pub(crate) fn set_announceable_addresses(
        &mut self,
        addresses: &BTreeSet<IpAddr>,
    ) -> io::Result<()> {
        self.election.set_announceable_addresses(addresses, Instant::now());
        let group = |address: &IpAddr| match address {
            IpAddr::V4(_) => None,
            IpAddr::V6(address) => Some(packets::solicited_node_group(*address)),
        };
        let groups: BTreeSet<_> = addresses.iter().filter_map(group).collect();
        if groups != self.multicast_groups {
            self.ndp = if groups.is_empty() {
                None
            } else {
                Some(open_ndp_socket(self.interface_index, &groups)?)
            };
            self.multicast_groups = groups;
        }
        Ok(())
    }

    /// Waits for one event on this interface, and handles it. The event is either a received
    /// packet, or the timer for sending heartbeats and taking over load balancer addresses. This
    /// method is cancel-safe.
    pub(crate) async fn handle_next_event(&mut self) {
        let mut heartbeat = [0; 1500];
        let mut arp = [0; 64];
        let mut ndp = [0; 64];
        let solicitation = async { Some(self.ndp.as_ref()?.recv_from(&mut ndp).await) };
        let handled = tokio::select! {
            // This node takes over a load balancer address if no heartbeat arrives before a timer
            // expires. If this process was stalled, the timer may have expired although heartbeats
            // are queued. So check the heartbeat socket before the timer.
            biased;
            read = self.heartbeats.recv(&mut heartbeat) => {
                read.and_then(|length| self.handle_heartbeat(&heartbeat[..length]))
            }
            () = skiff_util::clock::sleep_until(self.election.next_tick_time()) => self.tick(),
            read = self.arp.recv(&mut arp) => {
                read.and_then(|length| self.handle_arp_request(&arp[..length]))
            }
            Some(read) = solicitation => {
                read.and_then(|(length, from)| self.handle_neighbour_solicitation(&ndp[..length], from))
            }
        };
        // An error means that the link is down or that its queue is full. A debug message is
        // enough, because every packet is sent again later.
        handled.unwrap_or_else(|error| {
            debug!(
                %error,
                interface = self.interface_index,
                "cannot send or receive a packet for a load balancer address"
            )
        });
    }

    fn tick(&mut self) -> io::Result<()> {
        let output = self.election.tick(Instant::now());
        if output.held != self.held {
            info!(addresses = ?output.held, "this node announces load balancers");
            self.held.clone_from(&output.held);
        }
        self.send_election_packets(&output)
    }

    fn handle_heartbeat(&mut self, frame: &[u8]) -> io::Result<()> {
        let Some((from, addresses)) = packets::read_heartbeat(frame) else { return Ok(()) };
        let output = self.election.receive_heartbeat(from, &addresses, Instant::now());
        self.held.retain(|address| self.election.is_holder_of(*address));
        self.send_election_packets(&output)
    }

    fn handle_arp_request(&self, frame: &[u8]) -> io::Result<()> {
        match packets::build_arp_reply(self.mac, frame) {
            Some((address, reply)) if self.election.is_holder_of(address.into()) => {
                self.arp.try_send(&reply).map(drop)
            }
            _ => Ok(()),
        }
    }

    fn handle_neighbour_solicitation(&self, message: &[u8], from: SocketAddr) -> io::Result<()> {
        match (packets::read_solicitation(message), from.ip()) {
            (Some(address), IpAddr::V6(from)) if self.election.is_holder_of(address.into()) => {
                // A machine that checks for duplicate addresses has no source address yet, so the
                // reply goes to all machines on the link.
                let reply_to = if from.is_unspecified() { ALL_NODES } else { from };
                self.send_neighbour_advertisement(address, reply_to)
            }
            _ => Ok(()),
        }
    }

    fn send_election_packets(&self, output: &PacketsToSend) -> io::Result<()> {
        for frame in packets::build_heartbeats(self.mac, &output.held) {
            self.heartbeats.try_send(&frame)?;
        }
        output.announced.iter().try_for_each(|address| match *address {
            IpAddr::V4(ip) => self.arp.try_send(&packets::gratuitous_arp(self.mac, ip)).map(drop),
            IpAddr::V6(ip) => self.send_neighbour_advertisement(ip, ALL_NODES),
        })
    }

    fn send_neighbour_advertisement(&self, address: Ipv6Addr, to: Ipv6Addr) -> io::Result<()> {
        let Some(socket) = &self.ndp else { return Ok(()) };
        let message = packets::build_neighbour_advertisement(self.mac, address, to != ALL_NODES);
        socket
            .try_send_to(&message, SocketAddrV6::new(to, 0, 0, self.interface_index).into())
            .map(drop)
    }
}

fn open_packet_socket(interface: &LinkAddr, ethertype: u16) -> io::Result<UdpSocket> {
    let protocol = i32::from(ethertype.to_be()).into();
    let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(protocol))?;
    // The link address `interface` specifies no protocol, so `bind` keeps the protocol with which
    // the socket was created.
    bind(socket.as_raw_fd(), interface)?;
    UdpSocket::from_std(socket.into())
}

fn open_ndp_socket(interface: u32, groups: &BTreeSet<Ipv6Addr>) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::IPV6, Type::RAW.nonblocking(), Some(Protocol::ICMPV6))?;
    socket.bind_device_by_index_v6(interface.try_into().ok())?;
    // Neighbours ignore a neighbour advertisement unless its hop limit is 255.
    socket.set_unicast_hops_v6(255)?;
    socket.set_multicast_hops_v6(255)?;
    socket.set_multicast_loop_v6(false)?;
    groups.iter().try_for_each(|group| socket.join_multicast_v6(group, interface))?;
    UdpSocket::from_std(socket.into())
}
