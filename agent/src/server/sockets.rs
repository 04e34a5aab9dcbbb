//! Lists the listening sockets in a process's network namespace, as the command `ss -lntu` would do
//! inside that namespace.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};
use std::ops::ControlFlow;

use nix::libc;
use nix::sched::{CloneFlags, setns};
use rtnetlink::packet_core::{NetlinkBuffer, NlasIterator};
use serde::Serialize;

/// The number with which the kernel's socket tables mark a listening TCP socket.
const TCP_LISTEN: u8 = 10;
/// The state of a UDP socket that has no peer. The kernel calls this state "closed".
const UDP_UNCONNECTED: u8 = 7;
/// The maximum number of listening sockets to read from one of the kernel's socket lists, such as
/// `/proc/PID/net/tcp`. More sockets cause an error, because an incomplete list would be
/// misleading.
const MAX_SOCKETS: usize = 1024;

/// This constant and the next three come from the kernel headers `linux/sock_diag.h` and
/// `linux/inet_diag.h`.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const INET_DIAG_SKV6ONLY: u16 = 11;
const REQUEST_BYTES: usize = 56;
const RESPONSE_HEAD_BYTES: usize = 72;

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Sockets {
    pub(super) tcp: BTreeSet<SocketAddr>,
    udp: BTreeSet<SocketAddr>,
    /// The TCP ports whose IPv6 socket does not accept IPv4 connections.
    ipv6_only: BTreeSet<u16>,
    /// Whether these sockets are in the node's own network namespace, as for a `hostNetwork` pod.
    pub(super) of_node: bool,
}

/// The listening TCP sockets of a network namespace, which become a part of [`Sockets`].
#[derive(Default)]
struct TcpListeners {
    tcp: BTreeSet<SocketAddr>,
    ipv6_only: BTreeSet<u16>,
}

/// Lists the listening TCP and UDP sockets in the network namespace of the process `pid`. This
/// function blocks while the kernel searches its socket tables.
pub(super) fn read_listening_sockets(pid: i32) -> io::Result<Sockets> {
    let read_ipv4_and_ipv6 = |protocol: &str, state| {
        let open = |suffix| File::open(format!("/proc/{pid}/net/{protocol}{suffix}"));
        let mut found = parse_socket_table(BufReader::new(open("")?), state)?;
        match open("6") {
            // The IPv6 table does not exist if the kernel has no IPv6 support.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            file => found.extend(parse_socket_table(BufReader::new(file?), state)?),
        }
        io::Result::Ok(found)
    };
    // For TCP, prefer the kernel's sock_diag interface. Reading `/proc` searches all TCP
    // connections of the machine, which takes 50 times as long. The query needs a separate thread,
    // because the thread enters the network namespace and never leaves it.
    let thread = std::thread::Builder::new().spawn(move || {
        setns(File::open(format!("/proc/{pid}/ns/net"))?, CloneFlags::CLONE_NEWNET)?;
        query_tcp_listeners()
    })?;
    let TcpListeners { tcp, ipv6_only } = match thread.join() {
        Ok(Ok(listeners)) => listeners,
        // The query through the kernel's `sock_diag` interface has failed, for example because the
        // kernel module `tcp_diag` is missing. Read `/proc` instead. It does not show which IPv6
        // sockets reject IPv4, so assume the kernel's default, which accepts IPv4.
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
            // The table lists all listening sockets first. Stop here, because a million connections
            // may follow.
            break;
        }
        if sockets.len() > MAX_SOCKETS {
            return Err(io::Error::other(format!(
                "there are more than {MAX_SOCKETS} listening sockets"
            )));
        }
    }
    Ok(sockets)
}

/// Parses a socket address from `/proc`, such as `0100007F:1F90`. The IP address is written as
/// hexadecimal 32-bit words in the machine's byte order.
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

/// Lists the listening TCP sockets through the kernel's sock_diag(7) interface. Unlike `/proc`, it
/// also reports the socket option `IPV6_V6ONLY`.
fn query_tcp_listeners() -> io::Result<TcpListeners> {
    let socket = rtnetlink::sys::Socket::new(libc::NETLINK_SOCK_DIAG)?;
    let mut listeners = TcpListeners::default();
    for family in [libc::AF_INET, libc::AF_INET6] {
        // The request starts with the address family, the protocol, two unused bytes, and a bit
        // mask of the socket states to list.
        let mut request = [0; REQUEST_BYTES];
        request[..2].copy_from_slice(&[family as u8, libc::IPPROTO_TCP as u8]);
        request[4..8].copy_from_slice(&(1_u32 << TCP_LISTEN).to_ne_bytes());
        let flags = (libc::NLM_F_REQUEST | libc::NLM_F_DUMP) as u16;
        socket.send(&netlink_message(SOCK_DIAG_BY_FAMILY, flags, &request), 0)?;
        while listeners.add_from_datagram(&socket.recv_from_full()?.0)?.is_continue() {}
    }
    Ok(listeners)
}

/// Puts a netlink header, whose sequence number and port are zero, in front of `payload`.
fn netlink_message(kind: u16, flags: u16, payload: &[u8]) -> Vec<u8> {
    let length = (size_of::<libc::nlmsghdr>() + payload.len()) as u32;
    let mut message = Vec::from(length.to_ne_bytes());
    message.extend(kind.to_ne_bytes());
    message.extend(flags.to_ne_bytes());
    message.resize(size_of::<libc::nlmsghdr>(), 0);
    message.extend(payload);
    message
}

impl TcpListeners {
    /// Adds the sockets from one datagram of a sock_diag response. Returns `Break` if this was the
    /// end of the response.
    fn add_from_datagram(&mut self, mut datagram: &[u8]) -> io::Result<ControlFlow<()>> {
        while !datagram.is_empty() {
            let message = NetlinkBuffer::new(datagram).map_err(io::Error::other)?;
            let parts = message.payload().split_at_checked(RESPONSE_HEAD_BYTES);
            let describes_socket = message.message_type() == SOCK_DIAG_BY_FAMILY;
            let Some((head, attributes)) = parts.filter(|_| describes_socket) else {
                // This is the last message of the response. It begins with an error number, which
                // is zero on success.
                return match message.payload() {
                    [0, 0, 0, 0, ..] => Ok(ControlFlow::Break(())),
                    _ => Err(io::Error::other(
                        "the kernel's sock_diag interface cannot list TCP sockets",
                    )),
                };
            };
            // The address family is at byte offset 0, the port at offset 4, and the IP address at
            // offset 8.
            let port = u16::from_be_bytes([head[4], head[5]]);
            let ip = match i32::from(head[0]) {
                libc::AF_INET => <[u8; 4]>::try_from(&head[8..12]).map(IpAddr::from),
                _ => <[u8; 16]>::try_from(&head[8..24]).map(IpAddr::from),
            };
            self.tcp.insert(SocketAddr::new(ip.map_err(io::Error::other)?.to_canonical(), port));
            let mut attributes = NlasIterator::new(attributes).map_err(io::Error::other)?;
            if attributes.any(|attribute| {
                attribute.kind_bare() == INET_DIAG_SKV6ONLY && attribute.value() == [1]
            }) {
                self.ipv6_only.insert(port);
            }
            if self.tcp.len() > 2 * MAX_SOCKETS {
                return Err(io::Error::other(
                    "cannot list the sockets: there are too many listening TCP sockets for IPv4 \
                     and IPv6 together",
                ));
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
        let message = |kind: u16, payload: &[u8]| netlink_message(kind, 0, payload);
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
        // Try up to ten times, because the kernel's table may lack a line if other tests change it
        // while it is read.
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
