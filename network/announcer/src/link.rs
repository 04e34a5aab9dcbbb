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

use crate::election::{Election, Output};
use crate::packets::{self, ETHERTYPE_ARP, ETHERTYPE_HEARTBEAT, Mac};

const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

/// The sockets are raw ones, which take the same calls as UDP sockets.
pub(crate) struct Link {
    index: u32,
    mac: Mac,
    election: Election,
    heartbeats: UdpSocket,
    arp: UdpSocket,
    /// Open only while there are IPv6 addresses.
    ndp: Option<UdpSocket>,
    groups: BTreeSet<Ipv6Addr>,
    /// The held addresses, for the log.
    held: Vec<IpAddr>,
}

impl Link {
    pub(crate) fn open(interface: &LinkAddr) -> io::Result<Self> {
        let mac = interface.addr().unwrap_or_default();
        Ok(Self {
            index: interface.ifindex().try_into().map_err(io::Error::other)?,
            mac,
            election: Election::new(mac, Instant::now()),
            heartbeats: packet_socket(interface, ETHERTYPE_HEARTBEAT)?,
            arp: packet_socket(interface, ETHERTYPE_ARP)?,
            ndp: None,
            groups: BTreeSet::new(),
            held: Vec::new(),
        })
    }

    /// Sets the addresses for which this node is a candidate.
    pub(crate) fn stand_for(&mut self, addresses: &BTreeSet<IpAddr>) -> io::Result<()> {
        self.election.stand_for(addresses, Instant::now());
        let group = |address: &IpAddr| match address {
            IpAddr::V4(_) => None,
            IpAddr::V6(address) => Some(packets::solicited_node_group(*address)),
        };
        let groups: BTreeSet<_> = addresses.iter().filter_map(group).collect();
        if groups != self.groups {
            self.ndp = (!groups.is_empty()).then(|| ndp_socket(self.index, &groups)).transpose()?;
            self.groups = groups;
        }
        Ok(())
    }

    /// Handles one packet or timer. Cancel-safe.
    pub(crate) async fn step(&mut self) {
        let mut heartbeat = [0; 1500];
        let mut arp = [0; 64];
        let mut ndp = [0; 64];
        let solicitation = async { Some(self.ndp.as_ref()?.recv_from(&mut ndp).await) };
        let handled = tokio::select! {
            // After a stall, waiting heartbeats must come before an expired timer.
            biased;
            read = self.heartbeats.recv(&mut heartbeat) => {
                read.and_then(|length| self.take_heartbeat(&heartbeat[..length]))
            }
            () = skiff_clock::sleep_until(self.election.deadline()) => self.tick(),
            read = self.arp.recv(&mut arp) => {
                read.and_then(|length| self.take_arp(&arp[..length]))
            }
            Some(read) = solicitation => {
                read.and_then(|(length, from)| self.take_ndp(&ndp[..length], from))
            }
        };
        // The link is down or its queue is full. Every packet is repeated later.
        handled.unwrap_or_else(|error| debug!(%error, interface = self.index, "packet lost"));
    }

    fn tick(&mut self) -> io::Result<()> {
        let output = self.election.tick(Instant::now());
        if output.held != self.held {
            info!(addresses = ?output.held, "this node announces load balancers");
            self.held.clone_from(&output.held);
        }
        self.send(&output)
    }

    fn take_heartbeat(&mut self, frame: &[u8]) -> io::Result<()> {
        let Some((from, addresses)) = packets::read_heartbeat(frame) else { return Ok(()) };
        let output = self.election.receive_heartbeat(from, &addresses, Instant::now());
        self.held.retain(|address| self.election.holds(*address));
        self.send(&output)
    }

    fn take_arp(&self, frame: &[u8]) -> io::Result<()> {
        match packets::answer_arp(self.mac, frame) {
            Some((address, reply)) if self.election.holds(address.into()) => {
                self.arp.try_send(&reply).map(drop)
            }
            _ => Ok(()),
        }
    }

    fn take_ndp(&self, message: &[u8], from: SocketAddr) -> io::Result<()> {
        match (packets::read_solicitation(message), from.ip()) {
            (Some(address), IpAddr::V6(from)) if self.election.holds(address.into()) => {
                // Duplicate address detection has no source address.
                self.advertise(address, if from.is_unspecified() { ALL_NODES } else { from })
            }
            _ => Ok(()),
        }
    }

    fn send(&self, output: &Output) -> io::Result<()> {
        for frame in packets::heartbeats(self.mac, &output.held) {
            self.heartbeats.try_send(&frame)?;
        }
        output.announced.iter().try_for_each(|address| match *address {
            IpAddr::V4(ip) => self.arp.try_send(&packets::gratuitous_arp(self.mac, ip)).map(drop),
            IpAddr::V6(ip) => self.advertise(ip, ALL_NODES),
        })
    }

    fn advertise(&self, address: Ipv6Addr, to: Ipv6Addr) -> io::Result<()> {
        let Some(socket) = &self.ndp else { return Ok(()) };
        let message = packets::advertisement(self.mac, address, to != ALL_NODES);
        socket.try_send_to(&message, SocketAddrV6::new(to, 0, 0, self.index).into()).map(drop)
    }
}

fn packet_socket(interface: &LinkAddr, ethertype: u16) -> io::Result<UdpSocket> {
    let protocol = i32::from(ethertype.to_be()).into();
    let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(protocol))?;
    // The interface's address names no protocol, so the socket keeps its own.
    bind(socket.as_raw_fd(), interface)?;
    UdpSocket::from_std(socket.into())
}

fn ndp_socket(interface: u32, groups: &BTreeSet<Ipv6Addr>) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::IPV6, Type::RAW.nonblocking(), Some(Protocol::ICMPV6))?;
    socket.bind_device_by_index_v6(interface.try_into().ok())?;
    // Neighbours ignore advertisements with another hop limit.
    socket.set_unicast_hops_v6(255)?;
    socket.set_multicast_hops_v6(255)?;
    socket.set_multicast_loop_v6(false)?;
    groups.iter().try_for_each(|group| socket.join_multicast_v6(group, interface))?;
    UdpSocket::from_std(socket.into())
}
