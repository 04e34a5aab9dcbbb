//! Announces load balancer addresses on this node's interfaces, with ARP and IPv6 neighbour
//! discovery.
//!
//! Only one node may announce each address, so the nodes elect that node. This node takes part
//! through the interface whose subnet contains the address.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::net::IpAddr;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use ipnet::IpNet;
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::libc;
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::{LinkAddr, SockaddrStorage};
use skiff_network_host::notices::{Interest, RouteNotices};
use tokio::sync::watch;
use tracing::warn;

use crate::announcer::link::AnnouncingInterface;
use crate::announcer::view::LoadBalancerPortsAndAddresses;

/// Announces load balancer addresses with ARP and IPv6 neighbour discovery. `duties_rx` lists the
/// addresses that this node may announce. The nodes elect one node for each address, and this node
/// announces an address only if it is elected.
///
/// While the list is empty, no socket is open and no timer runs.
pub(crate) async fn announce_addresses(
    mut duties_rx: watch::Receiver<LoadBalancerPortsAndAddresses>,
) -> io::Result<()> {
    let mut links: HashMap<LinkAddr, AnnouncingInterface> = HashMap::new();
    let mut notices: Option<RouteNotices> = None;
    loop {
        let notice = async { Some(notices.as_mut()?.changed().await) };
        let serve = async {
            links
                .values_mut()
                .map(AnnouncingInterface::handle_next_event)
                .collect::<FuturesUnordered<_>>()
                .next()
                .await
        };
        tokio::select! {
            Ok(()) = duties_rx.changed() => {}
            Some(changed) = notice => changed?,
            Some(()) = serve => continue,
            else => return Ok(()),
        }
        let addresses = duties_rx.borrow_and_update().addresses.clone();
        if addresses.is_empty() {
            links = HashMap::new();
            notices = None;
            continue;
        }
        if notices.is_none() {
            let comes_and_goes = |name: &str| name.starts_with("skiff");
            let interest = Interest { protocol: 0, networks: Vec::new(), comes_and_goes };
            notices = Some(RouteNotices::subscribe(interest)?);
        }
        let mut previous_links = std::mem::take(&mut links);
        for (interface, addresses) in group_by_interface(&addresses)? {
            let link = match previous_links.remove(&interface) {
                Some(link) => Ok(link),
                None => AnnouncingInterface::open(&interface),
            };
            match link
                .and_then(|mut link| link.set_announceable_addresses(&addresses).map(|()| link))
            {
                Ok(link) => drop(links.insert(interface, link)),
                Err(error) => {
                    warn!(
                        %error,
                        ?addresses,
                        "cannot announce load balancers on a network interface, so this node will \
                         not answer ARP or NDP requests for these addresses"
                    )
                }
            }
        }
    }
}

/// Groups `addresses` by the Ethernet interface whose subnet contains them. An address that is in
/// no such subnet is logged and skipped.
fn group_by_interface(
    addresses: &BTreeSet<IpAddr>,
) -> io::Result<HashMap<LinkAddr, BTreeSet<IpAddr>>> {
    let entries: Vec<_> =
        getifaddrs()?.filter(|entry| entry.flags.contains(InterfaceFlags::IFF_UP)).collect();
    let ethernet_link_of = |name: &str| {
        let mut named = entries.iter().filter(|entry| entry.interface_name == name);
        let link = named.find_map(|entry| entry.address.as_ref()?.as_link_addr().copied());
        link.filter(|link| link.hatype() == libc::ARPHRD_ETHER)
    };
    let networks: Vec<_> = entries
        .iter()
        .filter_map(|entry| {
            Some((subnet_of_address(entry)?, ethernet_link_of(&entry.interface_name)?))
        })
        .collect();
    let mut grouped = HashMap::<_, BTreeSet<_>>::new();
    for address in addresses {
        match networks.iter().find(|(network, _)| network.contains(address)) {
            Some((_, interface)) => drop(grouped.entry(*interface).or_default().insert(*address)),
            None => {
                warn!(
                    %address,
                    "cannot announce a load balancer, because its address is in no network of \
                     this node; ARP and NDP work only inside the subnet of an Ethernet interface"
                )
            }
        }
    }
    Ok(grouped)
}

fn subnet_of_address(entry: &InterfaceAddress) -> Option<IpNet> {
    let ip = |address: SockaddrStorage| match address.as_sockaddr_in() {
        Some(address) => Some(IpAddr::V4(address.ip())),
        None => Some(IpAddr::V6(address.as_sockaddr_in6()?.ip())),
    };
    IpNet::with_netmask(ip(entry.address?)?, ip(entry.netmask?)?).ok()
}
