//! Reads the TCP ports in use in the calling thread's namespace, and prevents collisions with them.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::{fs, io};

use skiff_hostnet::flows;
use skiff_ip::Family;

const RESERVED: &str = "/proc/sys/net/ipv4/ip_local_reserved_ports";
/// Most reserved ports, of about 28,000. Their list must fit one page.
const MOST_RESERVED: usize = 512;
/// The start of the names of [`crate::Namespace::hold`].
pub(crate) const HOLD: &str = "skiff-mesh-hold-";

/// The ports on which the pod listens.
pub(crate) fn listening() -> io::Result<BTreeSet<u16>> {
    Ok(sockets()?.into_iter().filter(|(_, remote)| *remote == 0).map(|(own, _)| own).collect())
}

/// Keeps deliveries off the source ports of the pod's present clients. Conntrack does not know
/// these connections, and a delivery with the same addresses and ports would reset one.
pub(crate) fn reserve_those_of_clients() -> io::Result<()> {
    let listening = listening()?;
    let inbound =
        sockets()?.into_iter().filter(|(own, remote)| *remote != 0 && listening.contains(own));
    let before = fs::read_to_string(RESERVED)?;
    let mut ports = Vec::from_iter(before.trim().split_terminator(',').map(str::to_owned));
    let room = MOST_RESERVED.saturating_sub(ports.len());
    ports.extend(inbound.take(room).map(|(_, remote)| remote.to_string()));
    fs::write(RESERVED, ports.join(","))
}

/// Deletes the conntrack entries of connections that ended unseen, between two tables. Such an
/// entry lasts for days, and would get the next connection from its port refused.
pub(crate) fn forget_ended_flows(own: &[IpAddr]) -> io::Result<()> {
    let open = BTreeSet::from_iter(sockets()?);
    for &own in own {
        let is_closed = |near: SocketAddr, far: SocketAddr| {
            near.ip() == own && !open.contains(&(near.port(), far.port()))
        };
        flows::forget_tcp(Family::of(own), &|from, to| is_closed(from, to) || is_closed(to, from))?;
    }
    Ok(())
}

/// Whether a socket has bytes to send, or is in `CLOSE_WAIT`: its reader may still hold some.
pub(crate) fn has_unsent() -> io::Result<bool> {
    Ok(listing()?.lines().any(|line| {
        let mut fields = line.split_whitespace().skip(3);
        let state = fields.next();
        let queues = fields.next().and_then(|it| it.split_once(':'));
        state == Some("08") || queues.is_some_and(|(unsent, _)| unsent != "00000000")
    }))
}

/// Whether bytes wait for a slow peer, in the process or in a socket. A peer that has ignored four
/// retransmissions, which take 3 s, has probably ended too.
pub(crate) fn has_slow_peer() -> io::Result<bool> {
    let waits = |line: &str| {
        let number = |at| u32::from_str_radix(line.split_whitespace().nth(at)?.get(..8)?, 16).ok();
        number(4).zip(number(6)).is_some_and(|(unsent, repeats)| unsent > 0 && repeats < 4)
    };
    let names = fs::read("/proc/thread-self/net/unix")?;
    Ok(String::from_utf8_lossy(&names).contains(HOLD) || listing()?.lines().any(waits))
}

/// Whether the peer of any socket has yet to learn of its end: it is not in `FIN_WAIT2`,
/// `TIME_WAIT` or `LISTEN`.
pub(crate) fn has_connections() -> io::Result<bool> {
    let is_open = |state| matches!(state, "01" | "02" | "03" | "04" | "08" | "09" | "0B");
    Ok(listing()?.lines().filter_map(|line| line.split_whitespace().nth(3)).any(is_open))
}

/// The local and remote port of each listening or established socket.
fn sockets() -> io::Result<Vec<(u16, u16)>> {
    Ok(listing()?.lines().filter_map(parse).collect())
}

fn listing() -> io::Result<String> {
    let read = |name| fs::read_to_string(format!("/proc/thread-self/net/{name}"));
    // An IPv6 socket also takes IPv4, but a kernel may lack the family.
    let v6 = match read("tcp6") {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        other => other?,
    };
    Ok(read("tcp")? + &v6)
}

/// Reads a line such as `0: 00000000:1F90 00000000:0000 0A …`. The fourth field is the state.
fn parse(line: &str) -> Option<(u16, u16)> {
    let mut fields = line.split_whitespace().skip(1);
    let mut port = || u16::from_str_radix(fields.next()?.split_once(':')?.1, 16).ok();
    let ports = (port()?, port()?);
    matches!(fields.next()?, "01" | "0A").then_some(ports)
}
