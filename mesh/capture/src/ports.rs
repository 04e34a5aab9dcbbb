//! Finds out which TCP ports and connections a pod uses, and prevents collisions with them.
//!
//! Each function acts on the network namespace of the calling thread.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::{fs, io};

use skiff_network_host::flows;
use skiff_util::ip::Family;

const RESERVED_PORTS_SYSCTL: &str = "/proc/sys/net/ipv4/ip_local_reserved_ports";
/// The maximum number of ports in the sysctl `ip_local_reserved_ports`. The kernel never picks
/// these ports as source ports. The sysctl's text must fit into one memory page. For comparison,
/// there are about 28,000 ephemeral ports.
const MAX_RESERVED_PORTS: usize = 512;
/// The prefix of the names of the abstract Unix sockets that [`crate::Namespace::hold`] creates.
pub(crate) const HOLD_SOCKET_PREFIX: &str = "skiff-mesh-hold-";

/// The ports on which the pod listens.
pub(crate) fn listening_ports() -> io::Result<BTreeSet<u16>> {
    // A listening socket has the remote port 0.
    let listeners = read_ports_of_open_sockets()?.into_iter().filter(|(_, remote)| *remote == 0);
    Ok(listeners.map(|(local, _)| local).collect())
}

/// Keeps the kernel from picking source ports that the pod's existing clients already use.
///
/// The mesh proxy connects to the pod's application with the client's IP address as its source. If
/// the proxy also got the same source port as an existing connection of that client, that
/// connection would be reset. Conntrack cannot prevent this, because it does not know connections
/// from before the pod joined the mesh.
pub(crate) fn reserve_client_source_ports() -> io::Result<()> {
    let listening = listening_ports()?;
    let inbound = read_ports_of_open_sockets()?
        .into_iter()
        .filter(|(local, remote)| *remote != 0 && listening.contains(local));
    let already_reserved = fs::read_to_string(RESERVED_PORTS_SYSCTL)?;
    let mut ports =
        Vec::from_iter(already_reserved.trim().split_terminator(',').map(str::to_owned));
    let room = MAX_RESERVED_PORTS.saturating_sub(ports.len());
    ports.extend(inbound.take(room).map(|(_, remote)| remote.to_string()));
    fs::write(RESERVED_PORTS_SYSCTL, ports.join(","))
}

/// Deletes the conntrack entries of connections that closed while the mesh's nftables rules were
/// not loaded in the pod.
///
/// Conntrack did not see these connections close. Such an entry lasts for days, and the next
/// connection from the same port would be refused.
pub(crate) fn delete_stale_conntrack_entries(pod_addresses: &[IpAddr]) -> io::Result<()> {
    let open = BTreeSet::from_iter(read_ports_of_open_sockets()?);
    for &pod_ip in pod_addresses {
        let is_closed = |local: SocketAddr, remote: SocketAddr| {
            local.ip() == pod_ip && !open.contains(&(local.port(), remote.port()))
        };
        flows::forget_tcp(Family::of(pod_ip), &|from, to| {
            is_closed(from, to) || is_closed(to, from)
        })?;
    }
    Ok(())
}

/// Whether any socket has bytes to send or is in the state `CLOSE_WAIT`. In that state, the process
/// that reads the socket may still have bytes to forward.
pub(crate) fn has_unsent_bytes() -> io::Result<bool> {
    Ok(read_tcp_socket_table()?.lines().any(|line| {
        let mut fields = line.split_whitespace().skip(3);
        let state = fields.next();
        let queues = fields.next().and_then(|field| field.split_once(':'));
        // The state `08` is `CLOSE_WAIT`.
        state == Some("08") || queues.is_some_and(|(unsent, _)| unsent != "00000000")
    }))
}

/// Whether the pod's data is still waiting to be sent to a slow receiver. The data may be in the
/// mesh proxy's memory or in a socket.
///
/// A socket does not count if it has retransmitted its data four times without a response. That
/// takes about 3 s, and the receiver probably no longer exists.
pub(crate) fn has_slow_peer() -> io::Result<bool> {
    let is_waiting_for_peer = |line: &str| {
        let hex_field = |index| {
            let digits = line.split_whitespace().nth(index)?.get(..8)?;
            u32::from_str_radix(digits, 16).ok()
        };
        let Some(unsent_bytes) = hex_field(4) else { return false };
        let Some(retransmissions) = hex_field(6) else { return false };
        unsent_bytes > 0 && retransmissions < 4
    };
    let unix_sockets = fs::read("/proc/thread-self/net/unix")?;
    let proxy_has_bytes = String::from_utf8_lossy(&unix_sockets).contains(HOLD_SOCKET_PREFIX);
    Ok(proxy_has_bytes || read_tcp_socket_table()?.lines().any(is_waiting_for_peer))
}

/// Whether the pod has a TCP connection that may still look open to the other side. This applies to
/// a socket in any state other than `FIN_WAIT2`, `TIME_WAIT` or `LISTEN`.
pub(crate) fn has_open_connections() -> io::Result<bool> {
    let is_open = |state| matches!(state, "01" | "02" | "03" | "04" | "08" | "09" | "0B");
    Ok(read_tcp_socket_table()?
        .lines()
        .filter_map(|line| line.split_whitespace().nth(3))
        .any(is_open))
}

/// Returns the local and the remote port of each listening or established TCP socket.
fn read_ports_of_open_sockets() -> io::Result<Vec<(u16, u16)>> {
    Ok(read_tcp_socket_table()?.lines().filter_map(parse_port_pair).collect())
}

fn read_tcp_socket_table() -> io::Result<String> {
    let read = |name| fs::read_to_string(format!("/proc/thread-self/net/{name}"));
    // IPv6 sockets can also carry IPv4 connections, so read both files. The file `tcp6` is missing
    // if the kernel has no IPv6 support.
    let v6 = match read("tcp6") {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        other => other?,
    };
    Ok(read("tcp")? + &v6)
}

/// Parses the local and the remote port from a line of `/proc/net/tcp`, such as
/// `0: 00000000:1F90 00000000:0000 0A …`.
///
/// The fourth field is the socket's state. Returns `None` unless the state is `ESTABLISHED` (`01`)
/// or `LISTEN` (`0A`).
fn parse_port_pair(line: &str) -> Option<(u16, u16)> {
    let mut fields = line.split_whitespace().skip(1);
    let mut next_port = || u16::from_str_radix(fields.next()?.split_once(':')?.1, 16).ok();
    let ports = (next_port()?, next_port()?);
    matches!(fields.next()?, "01" | "0A").then_some(ports)
}
