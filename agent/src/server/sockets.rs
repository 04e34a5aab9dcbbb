//! Lists the listening sockets in a process's network namespace, as `ss -lntu` does there.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};
use std::ops::ControlFlow;

use nix::libc;
use nix::sched::{CloneFlags, setns};
use rtnetlink::packet_core::{NetlinkBuffer, NlasIterator};
use serde::Serialize;

/// States in the kernel's tables. A UDP socket without a peer is "closed".
const TCP_LISTEN: u8 = 10;
const UDP_UNCONNECTED: u8 = 7;
/// Greatest number of sockets in one table. A part of a table would mislead.
const MAX_SOCKETS: usize = 1024;

/// From `linux/sock_diag.h` and `linux/inet_diag.h`.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const INET_DIAG_SKV6ONLY: u16 = 11;
const REQUEST_BYTES: u32 = 72;
const RESPONSE_HEAD_BYTES: usize = 72;

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Sockets {
    pub(super) tcp: BTreeSet<SocketAddr>,
    udp: BTreeSet<SocketAddr>,
    /// The TCP ports whose IPv6 socket refuses IPv4.
    ipv6_only: BTreeSet<u16>,
    /// Whether the namespace is the node's.
    pub(super) of_node: bool,
}

/// The TCP part of [`Sockets`].
#[derive(Default)]
struct TcpListeners {
    tcp: BTreeSet<SocketAddr>,
    ipv6_only: BTreeSet<u16>,
}

/// Blocks while the kernel walks its tables.
pub(super) fn read_listening_sockets(pid: i32) -> io::Result<Sockets> {
    let read_ipv4_and_ipv6 = |protocol: &str, state| {
        let open = |suffix| File::open(format!("/proc/{pid}/net/{protocol}{suffix}"));
        let mut found = parse_socket_table(BufReader::new(open("")?), state)?;
        match open("6") {
            // A kernel without IPv6.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            file => found.extend(parse_socket_table(BufReader::new(file?), state)?),
        }
        io::Result::Ok(found)
    };
    // `/proc` walks the machine's table of all TCP connections, which takes 50 times as long as
    // sock_diag. That needs its own thread: it enters the namespace and stays there.
    let thread = std::thread::Builder::new().spawn(move || {
        setns(File::open(format!("/proc/{pid}/ns/net"))?, CloneFlags::CLONE_NEWNET)?;
        query_tcp_listeners()
    })?;
    let TcpListeners { tcp, ipv6_only } = match thread.join() {
        Ok(Ok(listeners)) => listeners,
        // Without the module `tcp_diag`, assume the kernel's default: both families.
        _ => {
            TcpListeners { tcp: read_ipv4_and_ipv6("tcp", TCP_LISTEN)?, ipv6_only: BTreeSet::new() }
        }
    };
    Ok(Sockets { tcp, udp: read_ipv4_and_ipv6("udp", UDP_UNCONNECTED)?, ipv6_only, of_node: false })
}

fn parse_socket_table(table: impl BufRead, wanted_state: u8) -> io::Result<BTreeSet<SocketAddr>> {
    let mut sockets = BTreeSet::new();
    for line in table.lines().skip(1) {
        let line = line?;
        let mut fields = line.split_whitespace();
        let local = fields.nth(1);
        let state = fields.nth(1);
        if state.is_some_and(|state| u8::from_str_radix(state, 16) == Ok(wanted_state)) {
            sockets.extend(local.and_then(parse_proc_address));
        } else if wanted_state == TCP_LISTEN {
            // Listeners come first, and there may be a million connections.
            break;
        }
        if sockets.len() > MAX_SOCKETS {
            return Err(io::Error::other(format!("there are more than {MAX_SOCKETS}")));
        }
    }
    Ok(sockets)
}

/// Parses `0100007F:1F90`. The address is printed as 32-bit words in the machine's byte order.
fn parse_proc_address(text: &str) -> Option<SocketAddr> {
    let (words, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    for word in words.as_bytes().chunks(8) {
        bytes.extend(u32::from_str_radix(str::from_utf8(word).ok()?, 16).ok()?.to_ne_bytes());
    }
    let v4 = <[u8; 4]>::try_from(&*bytes).map(IpAddr::from);
    let ip = v4.or(<[u8; 16]>::try_from(&*bytes).map(IpAddr::from)).ok()?;
    Some(SocketAddr::new(ip.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}

/// Asks sock_diag(7), which also shows the option `IPV6_V6ONLY`.
fn query_tcp_listeners() -> io::Result<TcpListeners> {
    let socket = rtnetlink::sys::Socket::new(libc::NETLINK_SOCK_DIAG as isize)?;
    let mut listeners = TcpListeners::default();
    for family in [libc::AF_INET, libc::AF_INET6] {
        let mut request = NetlinkBuffer::new([0; REQUEST_BYTES as usize]);
        request.set_length(REQUEST_BYTES);
        request.set_message_type(SOCK_DIAG_BY_FAMILY);
        request.set_flags((libc::NLM_F_REQUEST | libc::NLM_F_DUMP) as u16);
        let mut request = request.into_inner();
        // After the header: family, protocol, two unused bytes, and a mask of states.
        request[16..18].copy_from_slice(&[family as u8, libc::IPPROTO_TCP as u8]);
        request[20..24].copy_from_slice(&(1_u32 << TCP_LISTEN).to_ne_bytes());
        socket.send(&request, 0)?;
        while listeners.add_from_datagram(&socket.recv_from_full()?.0)?.is_continue() {}
    }
    Ok(listeners)
}

impl TcpListeners {
    /// Adds the sockets in one datagram of an answer, and breaks after the last one.
    fn add_from_datagram(&mut self, mut datagram: &[u8]) -> io::Result<ControlFlow<()>> {
        while !datagram.is_empty() {
            let message = NetlinkBuffer::new_checked(datagram).map_err(io::Error::other)?;
            let parts = message.payload().split_at_checked(RESPONSE_HEAD_BYTES);
            let describes_socket = message.message_type() == SOCK_DIAG_BY_FAMILY;
            let Some((head, attributes)) = parts.filter(|_| describes_socket) else {
                // The last message begins with an error number.
                return match message.payload() {
                    [0, 0, 0, 0, ..] => Ok(ControlFlow::Break(())),
                    _ => Err(io::Error::other("sock_diag does not list TCP sockets")),
                };
            };
            // The family is at 0, the port at 4, and the address at 8.
            let port = u16::from_be_bytes([head[4], head[5]]);
            let ip = match i32::from(head[0]) {
                libc::AF_INET => <[u8; 4]>::try_from(&head[8..12]).map(IpAddr::from),
                _ => <[u8; 16]>::try_from(&head[8..24]).map(IpAddr::from),
            };
            self.tcp.insert(SocketAddr::new(ip.map_err(io::Error::other)?.to_canonical(), port));
            let mut attributes = NlasIterator::new(attributes).map_while(Result::ok);
            if attributes
                .any(|attribute| attribute.kind() == INET_DIAG_SKV6ONLY && attribute.value() == [1])
            {
                self.ipv6_only.insert(port);
            }
            if self.tcp.len() > 2 * MAX_SOCKETS {
                return Err(io::Error::other("there are too many for both families' tables"));
            }
            datagram = datagram.get(message.length() as usize..).unwrap_or_default();
        }
        Ok(ControlFlow::Continue(()))
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};

    use super::*;

    #[test]
    fn a_sock_diag_error_is_not_treated_as_an_empty_list() {
        let message = |kind: u16, payload: &[u8]| {
            let mut message = NetlinkBuffer::new([&[0; 16][..], payload].concat());
            message.set_length(16 + u32::try_from(payload.len()).unwrap());
            message.set_message_type(kind);
            message.into_inner()
        };
        let end = |error: i32| message(libc::NLMSG_DONE as u16, &error.to_ne_bytes());
        let mut head = [0; RESPONSE_HEAD_BYTES];
        head[..12].copy_from_slice(&[2, TCP_LISTEN, 0, 0, 0, 80, 0, 0, 127, 0, 0, 1]);
        let mut listeners = TcpListeners::default();
        assert!(
            listeners
                .add_from_datagram(&message(SOCK_DIAG_BY_FAMILY, &head))
                .unwrap()
                .is_continue()
        );
        assert!(listeners.add_from_datagram(&end(0)).unwrap().is_break());
        assert_eq!(listeners.tcp, BTreeSet::from([SocketAddr::from(([127, 0, 0, 1], 80))]));
        assert!(listeners.add_from_datagram(&end(-libc::ENOENT)).is_err());
    }

    #[test]
    fn listeners_are_found_and_clients_are_not() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let [bound, connected] = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
        connected.connect(bound.local_addr().unwrap()).unwrap();
        // A table that other tests change meanwhile may lack a line.
        let is_right = |Sockets { tcp, udp, .. }| {
            tcp.contains(&listener.local_addr().unwrap())
                && !tcp.contains(&client.local_addr().unwrap())
                && udp.contains(&bound.local_addr().unwrap())
                && !udp.contains(&connected.local_addr().unwrap())
        };
        assert!(
            (0..10).any(|_| is_right(
                read_listening_sockets(std::process::id().cast_signed()).unwrap()
            ))
        );
    }
}
