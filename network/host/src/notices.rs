//! Reports changes by other programs to tables, routes, addresses and links.
//!
//! The kernel sends such changes to netlink multicast groups, so there is no cost
//! without changes. If the socket's buffer overflows, notifications are lost; the
//! socket reports that, and it counts as a change of everything.

use std::io;

use ipnet::IpNet;
use nix::libc;
use nix::sys::socket::{setsockopt, sockopt::RcvBufForce};
use rtnetlink::sys::{AsyncSocket, AsyncSocketExt, TokioSocket};

use crate::messages::{Message, address, attribute, messages};
use crate::nft;
use crate::survey::overlap;

/// The attribute with the table's name.
const TABLE_NAME: u16 = 1;

/// Limit of queued notifications about tables; only queued ones take memory. Loading
/// 10,000 services must fit, or the overflow would cause the next load.
const TABLE_BUFFER_BYTES: usize = 64 << 20;

/// The interface index for settings of all interfaces.
const ALL_INTERFACES: i32 = -1;

/// Receives notifications about nftables changes other than those by [`nft::apply`].
pub struct TableNotices {
    socket: TokioSocket,
    own: &'static str,
    has_overflowed: bool,
}

/// Tables that another program changed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Touched {
    /// Something was removed from the table given to [`TableNotices::subscribe`], or a chain was
    /// declared, as by a saved ruleset. Other additions, such as rules for tracing, are ignored.
    pub own: bool,
    /// Chains or rules changed in another table that filters IP packets.
    pub others: bool,
}

impl TableNotices {
    /// Subscribes to changes of the tables named `own`, in any IP family, and of other tables.
    pub fn subscribe(own: &'static str) -> io::Result<Self> {
        let socket = listen(libc::NETLINK_NETFILTER, &[libc::NFNLGRP_NFTABLES as u32])?;
        // Without the privilege the default stays, and an overflow costs a reload.
        let _ = setsockopt(socket.socket_ref(), RcvBufForce, &TABLE_BUFFER_BYTES);
        Ok(Self { socket, own, has_overflowed: false })
    }

    /// Whether notifications were ever lost, which is reported as a change of all tables.
    pub fn has_overflowed(&self) -> bool {
        self.has_overflowed
    }

    /// Waits for the next change. Cancel-safe: a notification is one datagram.
    pub async fn changed(&mut self) -> io::Result<Touched> {
        loop {
            let Some(datagram) = receive(&mut self.socket).await? else {
                self.has_overflowed = true;
                return Ok(Touched { own: true, others: true });
            };
            let touched = touched(&datagram, self.own, nft::is_own);
            if touched != Touched::default() {
                return Ok(touched);
            }
        }
    }
}

fn touched(datagram: &[u8], own: &str, is_own: impl Fn(u32) -> bool) -> Touched {
    let mut touched = Touched::default();
    for message in messages(datagram) {
        let Some((family, attributes)) = message.payload.split_at_checked(4) else { continue };
        let family = i32::from(family[0]);
        if !matches!(family, libc::NFPROTO_IPV4 | libc::NFPROTO_IPV6 | libc::NFPROTO_INET)
            || is_own(message.sender)
        {
            continue;
        }
        let Some(name) = attribute(attributes, TABLE_NAME) else { continue };
        let name = name.strip_suffix(&[0]).unwrap_or(&name);
        if name == own.as_bytes() {
            touched.own |= matches!(
                i32::from(message.kind & 0xff),
                libc::NFT_MSG_DELTABLE
                    | libc::NFT_MSG_NEWCHAIN
                    | libc::NFT_MSG_DELCHAIN
                    | libc::NFT_MSG_DELRULE
                    | libc::NFT_MSG_DELSET
                    | libc::NFT_MSG_DELSETELEM
            );
        } else {
            // Address sets change often, for example by fail2ban.
            touched.others |= i32::from(message.kind & 0xff) <= libc::NFT_MSG_DELRULE;
        }
    }
    touched
}

/// Links, addresses and routes that matter to a subscriber.
#[derive(Debug, Clone)]
pub struct Interest {
    /// Protocol number of the subscriber's routes.
    pub protocol: u8,
    /// Destination networks of its routes. If all are IPv4, changes of IPv6 are
    /// ignored; without any, both families count.
    pub networks: Vec<IpNet>,
    /// Whether an interface with this name is created and deleted regularly. Such
    /// interfaces matter only when they are set down.
    pub comes_and_goes: fn(&str) -> bool,
}

/// Receives notifications about changes that may remove routes.
pub struct RouteNotices {
    socket: TokioSocket,
    interest: Interest,
}

impl RouteNotices {
    /// Subscribes to relevant changes.
    pub fn subscribe(interest: Interest) -> io::Result<Self> {
        let mut groups = vec![
            libc::RTNLGRP_LINK,
            libc::RTNLGRP_IPV4_IFADDR,
            libc::RTNLGRP_IPV4_ROUTE,
            libc::RTNLGRP_IPV4_RULE,
            libc::RTNLGRP_IPV4_NETCONF,
        ];
        let networks = &interest.networks;
        if networks.is_empty() || networks.iter().any(|net| net.addr().is_ipv6()) {
            groups.extend([
                libc::RTNLGRP_IPV6_IFADDR,
                libc::RTNLGRP_IPV6_ROUTE,
                libc::RTNLGRP_IPV6_RULE,
                libc::RTNLGRP_IPV6_NETCONF,
            ]);
        }
        Ok(Self { socket: listen(libc::NETLINK_ROUTE, &groups)?, interest })
    }

    /// Waits for the next change. Cancel-safe: a notification is one datagram.
    pub async fn changed(&mut self) -> io::Result<()> {
        while let Some(datagram) = receive(&mut self.socket).await? {
            if messages(&datagram).any(|message| concerns(&message, &self.interest)) {
                break;
            }
        }
        Ok(())
    }
}

/// Whether a route of the subscriber may be missing or in the way after this message.
///
/// The kernel does not report IPv4 routes that disappear with a link or address, so
/// changes of these count as well.
fn concerns(message: &Message<'_>, interest: &Interest) -> bool {
    let payload = message.payload;
    let word = |at: usize| {
        payload
            .get(at..at + 4)
            .and_then(|bytes| bytes.try_into().ok())
            .map_or(0, u32::from_ne_bytes)
    };
    match message.kind {
        libc::RTM_NEWADDR | libc::RTM_DELADDR | libc::RTM_DELRULE => true,
        libc::RTM_NEWLINK | libc::RTM_DELLINK => {
            let name = payload.get(16..).and_then(|rest| attribute(rest, libc::IFLA_IFNAME));
            let name = name.map(|name| String::from_utf8_lossy(&name).into_owned());
            let name = name.as_deref().unwrap_or_default().trim_end_matches('\0');
            let flags = word(8);
            let changed = word(12);
            let up = libc::IFF_UP as u32;
            let switched = changed & up != 0;
            // For a new interface all bits of `changed` are set.
            let set_down = switched && changed != u32::MAX && flags & up == 0;
            match (interest.comes_and_goes)(name) {
                true => message.kind == libc::RTM_NEWLINK && set_down,
                false => switched || message.kind == libc::RTM_DELLINK,
            }
        }
        libc::RTM_NEWROUTE | libc::RTM_DELROUTE => {
            let &[_, prefix_length, _, _, table, protocol, _, kind, ..] = payload else {
                return false;
            };
            // The machine has gained or lost an address; see `local_sets`.
            if (table, kind) == (libc::RT_TABLE_LOCAL, libc::RTN_LOCAL) {
                return true;
            }
            if protocol == interest.protocol {
                return message.kind == libc::RTM_DELROUTE;
            }
            // Another program's route into the same networks. A default route names none.
            let to = payload.get(12..).and_then(|rest| address(rest, libc::RTA_DST));
            let to = to.and_then(|ip| IpNet::new(ip, prefix_length).ok());
            interest.networks.iter().any(|net| to.is_none_or(|to| overlap(to, *net)))
        }
        // Forwarding was changed for all interfaces.
        libc::RTM_NEWNETCONF => {
            let scope = payload.get(4..).and_then(|rest| attribute(rest, 1));
            scope.is_some_and(|scope| scope == ALL_INTERFACES.to_ne_bytes())
        }
        _ => false,
    }
}

fn listen(protocol: i32, groups: &[u32]) -> io::Result<TokioSocket> {
    let mut socket = TokioSocket::new(protocol as isize)?;
    socket.socket_mut().bind_auto()?;
    for group in groups {
        socket.socket_mut().add_membership(*group)?;
    }
    Ok(socket)
}

/// The next datagram; `None` after an overflow.
async fn receive(socket: &mut TokioSocket) -> io::Result<Option<Vec<u8>>> {
    match socket.recv_from_full().await {
        Ok((datagram, _)) => Ok(Some(datagram)),
        Err(err) if err.raw_os_error() == Some(libc::ENOBUFS) => Ok(None),
        Err(err) => Err(err),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::{encode, encode_attribute};

    fn on_table(kind: i32, family: i32, table: &str, sender: u32) -> Vec<u8> {
        let name = [table.as_bytes(), &[0]].concat();
        let mut payload = vec![u8::try_from(family).unwrap(), 0, 0, 0];
        payload.extend(encode_attribute(TABLE_NAME, &name));
        encode(u16::try_from(kind).unwrap() | 10 << 8, 0, sender, &payload)
    }

    #[test]
    fn own_changes_are_ignored() {
        let ip = libc::NFPROTO_IPV4;
        let inet = libc::NFPROTO_INET;
        let ip6 = libc::NFPROTO_IPV6;
        let rule = libc::NFT_MSG_NEWRULE;
        let table = libc::NFT_MSG_DELTABLE;
        let element = libc::NFT_MSG_NEWSETELEM;
        let ours = on_table(libc::NFT_MSG_DELSETELEM, ip, "ours", 1);
        let cases = [
            ("nothing", vec![], (false, false)),
            ("our table by ourselves", on_table(table, ip, "ours", 7), (false, false)),
            ("our table by another", on_table(table, ip, "ours", 1), (true, false)),
            ("an element removed from ours", ours.clone(), (true, false)),
            ("a rule added to ours", on_table(rule, ip, "ours", 1), (false, false)),
            ("the filter table", on_table(rule, ip, "filter", 1), (false, true)),
            ("of our name in another family", on_table(table, inet, "ours", 1), (true, false)),
            ("an element of another's set", on_table(element, inet, "f2b", 1), (false, false)),
            ("IPv6", on_table(rule, ip6, "filter", 1), (false, true)),
            ("both", [ours, on_table(rule, ip, "filter", 1)].concat(), (true, true)),
            ("cut short", on_table(rule, ip, "filter", 1)[..18].to_vec(), (false, false)),
        ];
        for (name, datagram, (own, others)) in cases {
            let told = touched(&datagram, "ours", |sender| sender == 7);
            assert_eq!(told, Touched { own, others }, "{name}");
        }
    }

    fn on_link(kind: u16, name: &str, flags: i32, changed: u32) -> Vec<u8> {
        let mut payload = vec![0; 8];
        payload.extend(u32::try_from(flags).unwrap().to_ne_bytes());
        payload.extend(changed.to_ne_bytes());
        payload.extend(encode_attribute(libc::IFLA_IFNAME, &[name.as_bytes(), &[0]].concat()));
        encode(kind, 0, 0, &payload)
    }

    fn on_route(kind: u16, flags: i32, protocol: u8, to: [u8; 4], prefix_length: u8) -> Vec<u8> {
        let mut payload = vec![2, prefix_length, 0, 0, 254, protocol, 0, 1, 0, 0, 0, 0];
        payload.extend(encode_attribute(libc::RTA_DST, &to));
        encode(kind, u16::try_from(flags).unwrap(), 0, &payload)
    }

    #[test]
    fn changes_that_may_remove_routes_are_relevant() {
        let interest = Interest {
            protocol: 115,
            networks: vec!["10.244.0.0/16".parse().unwrap()],
            comes_and_goes: |name| name.starts_with("pod"),
        };
        let new = libc::RTM_NEWLINK;
        let gone = libc::RTM_DELLINK;
        let up = libc::IFF_UP;
        let all = u32::MAX;
        let laid = libc::RTM_NEWROUTE;
        let deleted = libc::RTM_DELROUTE;
        let ours = [10, 244, 1, 0];
        let theirs = [192, 0, 2, 0];
        let cases = [
            ("an address", encode(libc::RTM_DELADDR, 0, 0, &[]), true),
            ("eth0 up", on_link(new, "eth0", up, up as u32), true),
            ("eth0's queue", on_link(new, "eth0", up, 0), false),
            ("eth0 gone", on_link(gone, "eth0", 0, all), true),
            ("a new pod", on_link(new, "pod1", 0, all), false),
            ("a pod's link up", on_link(new, "pod1", up, up as u32), false),
            ("a pod's link set down", on_link(new, "pod1", 0, up as u32), true),
            ("a pod gone", on_link(gone, "pod1", 0, all), false),
            ("our route deleted", on_route(deleted, 0, 115, ours, 24), true),
            ("another's deleted", on_route(deleted, 0, 4, theirs, 24), false),
            ("a wider one added", on_route(laid, 0, 4, [10, 0, 0, 0], 8), true),
            ("our own change", on_route(laid, libc::NLM_F_REPLACE, 115, ours, 24), false),
            ("ours replaced", on_route(laid, libc::NLM_F_REPLACE, 4, ours, 24), true),
            ("another's replaced", on_route(laid, libc::NLM_F_REPLACE, 4, theirs, 24), false),
        ];
        for (name, datagram, expected) in cases {
            let told = messages(&datagram).any(|message| concerns(&message, &interest));
            assert_eq!(told, expected, "{name}");
        }
    }
}
