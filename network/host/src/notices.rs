//! Reports when other processes change nftables tables, routes, addresses and links.
//!
//! The kernel sends a notification about each change to a netlink multicast group, so listening
//! costs nothing while nothing changes. If the socket's buffer overflows, notifications are lost.
//! The socket reports the overflow, and this module then assumes that everything has changed.

use std::io;

use ipnet::IpNet;
use nix::libc;
use nix::sys::socket::{setsockopt, sockopt::RcvBufForce};
use rtnetlink::sys::{AsyncSocket, AsyncSocketExt, TokioSocket};

use crate::messages::{NetlinkMessage, find_address_attribute, find_attribute, parse_messages};
use crate::nft;
use crate::survey::overlap;

/// The type of the netlink attribute that contains the name of the nftables table.
const TABLE_NAME_ATTRIBUTE: u16 = 1;

/// The size of the socket's receive buffer for nftables notifications. The kernel uses memory only
/// for notifications that are queued.
///
/// The notifications from loading the rules of 10,000 Services must fit. An overflow makes Skiff
/// load the rules again, which would cause another overflow. A reload causes two notifications for
/// each element of a map, because it deletes the element and adds it again.
const TABLE_BUFFER_BYTES: usize = 128 << 20;

/// The special interface index with which the kernel reports a setting for all interfaces.
const ALL_INTERFACES: i32 = -1;

/// Receives notifications about changes to nftables. Changes that this process made with
/// [`nft::apply`] are ignored.
pub struct TableNotices {
    socket: TokioSocket,
    own_table: &'static str,
    has_overflowed: bool,
}

/// Says which nftables tables another process has changed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ChangedTables {
    /// True if another process has damaged or reloaded Skiff's own nftables table, whose name was
    /// passed to [`TableNotices::subscribe`].
    ///
    /// Removing anything from the table counts as damage. A reload of a saved ruleset is recognised
    /// because it declares a chain. Other additions, such as rules for tracing, are ignored.
    pub own: bool,
    /// True if chains or rules changed in another nftables table for IP packets. This excludes the
    /// table whose name was passed to [`TableNotices::subscribe`].
    pub others: bool,
}

impl TableNotices {
    /// Subscribes to changes of nftables tables. `own_table` is the name of the subscriber's table,
    /// in any IP family. Changes of that table are reported separately from changes of other
    /// tables.
    pub fn subscribe(own_table: &'static str) -> io::Result<Self> {
        let socket =
            open_multicast_socket(libc::NETLINK_NETFILTER, &[libc::NFNLGRP_NFTABLES as u32])?;
        // Try to enlarge the socket's receive buffer, which fails if the process lacks the
        // privilege. The default size is acceptable: if notifications are lost, Skiff only loads
        // its nftables rules again.
        let _ = setsockopt(socket.socket_ref(), RcvBufForce, &TABLE_BUFFER_BYTES);
        Ok(Self { socket, own_table, has_overflowed: false })
    }

    /// Returns whether this socket has ever lost notifications. `changed` reports such a loss as a
    /// change of all tables.
    pub fn has_overflowed(&self) -> bool {
        self.has_overflowed
    }

    /// Waits until another process changes an nftables table. This method is cancel-safe, because
    /// the kernel reports each change in a single netlink datagram.
    pub async fn changed(&mut self) -> io::Result<ChangedTables> {
        loop {
            let Some(datagram) = receive_datagram(&self.socket).await? else {
                self.has_overflowed = true;
                return Ok(ChangedTables { own: true, others: true });
            };
            let changed = find_changed_tables(&datagram, self.own_table, nft::is_own_process);
            if changed != ChangedTables::default() {
                return Ok(changed);
            }
        }
    }
}

/// Returns which tables the notifications in `datagram` report as changed. Skips a notification if
/// `is_own_sender` says that this process caused it.
fn find_changed_tables(
    datagram: &[u8],
    own_table: &str,
    is_own_sender: impl Fn(u32) -> bool,
) -> ChangedTables {
    let mut changed = ChangedTables::default();
    for message in parse_messages(datagram) {
        let Some((header, attributes)) = message.payload.split_at_checked(4) else { continue };
        let family = i32::from(header[0]);
        let is_ip_table =
            matches!(family, libc::NFPROTO_IPV4 | libc::NFPROTO_IPV6 | libc::NFPROTO_INET);
        if !is_ip_table || is_own_sender(message.sender) {
            continue;
        }
        let Some(name) = find_attribute(attributes, TABLE_NAME_ATTRIBUTE) else { continue };
        let name = name.strip_suffix(&[0]).unwrap_or(&name);
        if name == own_table.as_bytes() {
            changed.own |= matches!(
                i32::from(message.kind & 0xff),
                libc::NFT_MSG_DELTABLE
                    | libc::NFT_MSG_NEWCHAIN
                    | libc::NFT_MSG_DELCHAIN
                    | libc::NFT_MSG_DELRULE
                    | libc::NFT_MSG_DELSET
                    | libc::NFT_MSG_DELSETELEM
            );
        } else {
            // Count only changes of tables, chains and rules, which have the lowest message types.
            // Ignore sets, because tools such as fail2ban change their address sets often.
            changed.others |= i32::from(message.kind & 0xff) <= libc::NFT_MSG_DELRULE;
        }
    }
    changed
}

/// Describes which changes of links, addresses and routes a subscriber wants to be told about.
#[derive(Debug, Clone)]
pub struct Interest {
    /// The routing protocol number (`proto` in `ip route`) of the subscriber's own routes. The
    /// subscriber is the caller of [`RouteNotices::subscribe`].
    pub protocol: u8,
    /// The destination networks of the subscriber's routes. The subscriber is the caller of
    /// [`RouteNotices::subscribe`]. If all networks are IPv4, IPv6 changes are not reported. If the
    /// list is empty, changes of both IP families are reported.
    pub networks: Vec<IpNet>,
    /// Returns whether the interface with the given name is short-lived, like the interface of a
    /// pod. Such an interface is reported only when it is set down, not when it is created or
    /// deleted.
    pub comes_and_goes: fn(&str) -> bool,
}

/// Receives the kernel's notifications about network changes that may have removed Skiff's routes.
pub struct RouteNotices {
    socket: TokioSocket,
    interest: Interest,
}

impl RouteNotices {
    /// Subscribes to the changes of links, addresses and routes that `interest` describes.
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
        Ok(Self { socket: open_multicast_socket(libc::NETLINK_ROUTE, &groups)?, interest })
    }

    /// Waits for the next change of a link, address or route that matches the [`Interest`] passed
    /// to [`Self::subscribe`]. This method is cancel-safe, because the kernel reports each change
    /// in a single netlink datagram.
    pub async fn changed(&mut self) -> io::Result<()> {
        while let Some(datagram) = receive_datagram(&self.socket).await? {
            if parse_messages(&datagram).any(|message| may_affect_routes(&message, &self.interest))
            {
                break;
            }
        }
        Ok(())
    }
}

/// Returns whether the network change in `message` may affect a route that `interest` describes.
/// The change may have removed the route, or may conflict with it.
///
/// When a link or an address is removed, the kernel deletes its IPv4 routes without a notification.
/// So changes of links and addresses count as well.
fn may_affect_routes(message: &NetlinkMessage<'_>, interest: &Interest) -> bool {
    let payload = message.payload;
    let u32_at = |offset: usize| {
        payload
            .get(offset..offset + 4)
            .and_then(|bytes| bytes.try_into().ok())
            .map_or(0, u32::from_ne_bytes)
    };
    match message.kind {
        libc::RTM_NEWADDR | libc::RTM_DELADDR | libc::RTM_DELRULE => true,
        libc::RTM_NEWLINK | libc::RTM_DELLINK => {
            let name = payload
                .get(16..)
                .and_then(|attributes| find_attribute(attributes, libc::IFLA_IFNAME));
            let name = name.map(|name| String::from_utf8_lossy(&name).into_owned());
            let name = name.as_deref().unwrap_or_default().trim_end_matches('\0');
            let flags = u32_at(8);
            let changed_flags = u32_at(12);
            let up_flag = libc::IFF_UP as u32;
            let up_flag_changed = changed_flags & up_flag != 0;
            // For a new interface, the kernel reports all flags as changed. A new interface does
            // not count as one that was set down.
            let was_set_down = up_flag_changed && changed_flags != u32::MAX && flags & up_flag == 0;
            match (interest.comes_and_goes)(name) {
                true => message.kind == libc::RTM_NEWLINK && was_set_down,
                false => up_flag_changed || message.kind == libc::RTM_DELLINK,
            }
        }
        libc::RTM_NEWROUTE | libc::RTM_DELROUTE => {
            let &[_, prefix_length, _, _, table, protocol, _, kind, ..] = payload else {
                return false;
            };
            // A route in the `local` table means that this machine has gained or lost an address.
            // The sets of `local_sets` must then be refilled.
            if (table, kind) == (libc::RT_TABLE_LOCAL, libc::RTN_LOCAL) {
                return true;
            }
            if protocol == interest.protocol {
                return message.kind == libc::RTM_DELROUTE;
            }
            // The changed route belongs to another process. Report the change only if the route's
            // destination overlaps one of `interest.networks`. A default route has no destination
            // attribute, and overlaps every network.
            let to = payload
                .get(12..)
                .and_then(|attributes| find_address_attribute(attributes, libc::RTA_DST));
            let to = to.and_then(|ip| IpNet::new(ip, prefix_length).ok());
            interest.networks.iter().any(|net| to.is_none_or(|to| overlap(to, *net)))
        }
        // A setting such as IP forwarding has changed. Report it only if it applies to all
        // interfaces.
        libc::RTM_NEWNETCONF => {
            let scope = payload.get(4..).and_then(|attributes| find_attribute(attributes, 1));
            scope.is_some_and(|scope| scope == ALL_INTERFACES.to_ne_bytes())
        }
        _ => false,
    }
}

fn open_multicast_socket(protocol: i32, groups: &[u32]) -> io::Result<TokioSocket> {
    let socket = TokioSocket::new(protocol)?;
    socket.socket_ref().bind_auto()?;
    for group in groups {
        socket.socket_ref().add_membership(*group)?;
    }
    Ok(socket)
}

/// Receives the next datagram. Returns `None` if notifications were lost because the socket's
/// buffer overflowed.
async fn receive_datagram(socket: &TokioSocket) -> io::Result<Option<Vec<u8>>> {
    match socket.recv_from_full().await {
        Ok((datagram, _)) => Ok(Some(datagram)),
        Err(err) if err.raw_os_error() == Some(libc::ENOBUFS) => Ok(None),
        Err(err) => Err(err),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::{encode_attribute, encode_message};

    fn table_notification(kind: i32, family: i32, table: &str, sender: u32) -> Vec<u8> {
        let name = [table.as_bytes(), &[0]].concat();
        let mut payload = vec![u8::try_from(family).unwrap(), 0, 0, 0];
        payload.extend(encode_attribute(TABLE_NAME_ATTRIBUTE, &name));
        encode_message(u16::try_from(kind).unwrap() | 10 << 8, 0, sender, &payload)
    }

    #[test]
    fn own_changes_are_ignored() {
        let ip = libc::NFPROTO_IPV4;
        let inet = libc::NFPROTO_INET;
        let ip6 = libc::NFPROTO_IPV6;
        let rule = libc::NFT_MSG_NEWRULE;
        let table = libc::NFT_MSG_DELTABLE;
        let element = libc::NFT_MSG_NEWSETELEM;
        let ours = table_notification(libc::NFT_MSG_DELSETELEM, ip, "ours", 1);
        let cases = [
            ("nothing", vec![], (false, false)),
            ("our table by ourselves", table_notification(table, ip, "ours", 7), (false, false)),
            ("our table by another", table_notification(table, ip, "ours", 1), (true, false)),
            ("an element removed from ours", ours.clone(), (true, false)),
            ("a rule added to ours", table_notification(rule, ip, "ours", 1), (false, false)),
            ("the filter table", table_notification(rule, ip, "filter", 1), (false, true)),
            (
                "of our name in another family",
                table_notification(table, inet, "ours", 1),
                (true, false),
            ),
            (
                "an element of another's set",
                table_notification(element, inet, "f2b", 1),
                (false, false),
            ),
            ("IPv6", table_notification(rule, ip6, "filter", 1), (false, true)),
            ("both", [ours, table_notification(rule, ip, "filter", 1)].concat(), (true, true)),
            ("cut short", table_notification(rule, ip, "filter", 1)[..18].to_vec(), (false, false)),
        ];
        for (name, datagram, (own_table_changed, others_changed)) in cases {
            let reported = find_changed_tables(&datagram, "ours", |sender| sender == 7);
            assert_eq!(
                reported,
                ChangedTables { own: own_table_changed, others: others_changed },
                "{name}"
            );
        }
    }

    fn link_notification(kind: u16, name: &str, flags: i32, changed: u32) -> Vec<u8> {
        let mut payload = vec![0; 8];
        payload.extend(u32::try_from(flags).unwrap().to_ne_bytes());
        payload.extend(changed.to_ne_bytes());
        payload.extend(encode_attribute(libc::IFLA_IFNAME, &[name.as_bytes(), &[0]].concat()));
        encode_message(kind, 0, 0, &payload)
    }

    fn route_notification(
        kind: u16,
        flags: i32,
        protocol: u8,
        to: [u8; 4],
        prefix_length: u8,
    ) -> Vec<u8> {
        let mut payload = vec![2, prefix_length, 0, 0, 254, protocol, 0, 1, 0, 0, 0, 0];
        payload.extend(encode_attribute(libc::RTA_DST, &to));
        encode_message(kind, u16::try_from(flags).unwrap(), 0, &payload)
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
        let added = libc::RTM_NEWROUTE;
        let deleted = libc::RTM_DELROUTE;
        let our_network = [10, 244, 1, 0];
        let other_network = [192, 0, 2, 0];
        let cases = [
            ("an address", encode_message(libc::RTM_DELADDR, 0, 0, &[]), true),
            ("eth0 up", link_notification(new, "eth0", up, up as u32), true),
            ("eth0's queue", link_notification(new, "eth0", up, 0), false),
            ("eth0 gone", link_notification(gone, "eth0", 0, all), true),
            ("a new pod", link_notification(new, "pod1", 0, all), false),
            ("a pod's link up", link_notification(new, "pod1", up, up as u32), false),
            ("a pod's link set down", link_notification(new, "pod1", 0, up as u32), true),
            ("a pod gone", link_notification(gone, "pod1", 0, all), false),
            ("our route deleted", route_notification(deleted, 0, 115, our_network, 24), true),
            ("another's deleted", route_notification(deleted, 0, 4, other_network, 24), false),
            ("a wider one added", route_notification(added, 0, 4, [10, 0, 0, 0], 8), true),
            (
                "our own change",
                route_notification(added, libc::NLM_F_REPLACE, 115, our_network, 24),
                false,
            ),
            (
                "ours replaced",
                route_notification(added, libc::NLM_F_REPLACE, 4, our_network, 24),
                true,
            ),
            (
                "another's replaced",
                route_notification(added, libc::NLM_F_REPLACE, 4, other_network, 24),
                false,
            ),
        ];
        for (name, datagram, expected) in cases {
            let is_reported =
                parse_messages(&datagram).any(|message| may_affect_routes(&message, &interest));
            assert_eq!(is_reported, expected, "{name}");
        }
    }
}
