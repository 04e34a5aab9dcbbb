//! Helpers for links, addresses and routes over rtnetlink. Each handle works in the
//! network namespace in which it was created.

use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::thread;

use futures::TryStreamExt;
use ipnet::IpNet;
use netlink_packet_route::address::{AddressAttribute, AddressHeaderFlags, CacheInfo};
use netlink_packet_route::link::{
    InfoData, InfoVxlan, LinkAttribute, LinkFlags, LinkInfo, LinkMessage,
};
use netlink_packet_route::route::{RouteMessage, RouteProtocol};
use nix::sched::{CloneFlags, setns};
use rtnetlink::{Handle, LinkDelRequest, LinkMessageBuilder, LinkUnspec, RouteMessageBuilder};
use skiff_hostnet::route::{self, destination};
use skiff_hostnet::setting::Setting;
use skiff_ip::Family;

use super::NetworkError;

/// Protocol number of all routes of the pod network (`ip route` shows `proto 115`).
pub(super) const ROUTE_PROTOCOL: RouteProtocol = RouteProtocol::Other(route::POD_PROTOCOL);

/// The attributes of a network interface that the agent uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Link {
    pub(super) index: u32,
    pub(super) name: String,
    pub(super) mac: Vec<u8>,
    pub(super) mtu: u32,
    /// Administrative state; the peer may be down.
    pub(super) up: bool,
    /// The alias (`ip link set … alias`).
    pub(super) alias: String,
    /// Index of the peer, in the peer's namespace.
    pub(super) peer: Option<u32>,
    /// Local address of a VXLAN tunnel.
    pub(super) tunnel_local: Option<IpAddr>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct InterfaceAddress {
    pub(super) link: u32,
    pub(super) net: IpNet,
}

/// Opens a netlink connection in the calling thread's network namespace. Its task ends
/// when the last handle is dropped.
pub(super) fn connect() -> Result<Handle, NetworkError> {
    let (connection, handle, _) =
        rtnetlink::new_connection().map_err(|source| NetworkError::Socket { source })?;
    tokio::spawn(connection);
    Ok(handle)
}

/// Opens a netlink connection in the network namespace of `namespace`.
///
/// A socket stays in the namespace in which it was created, so only its creation needs
/// a thread there. That thread then ends: in a shared pool it would keep the pod's
/// namespace. It also applies `setting` there.
pub(super) async fn connect_in(
    namespace: File,
    setting: Option<Setting>,
) -> Result<Handle, NetworkError> {
    let runtime = tokio::runtime::Handle::current();
    let (made_tx, made_rx) = tokio::sync::oneshot::channel();
    thread::Builder::new()
        .name("skiff-netns".to_owned())
        .spawn(move || {
            let _entered = runtime.enter();
            let made = setns(&namespace, CloneFlags::CLONE_NEWNET)
                .map_err(io::Error::from)
                .and_then(|()| {
                    setting.iter().try_for_each(Setting::write).map_err(io::Error::other)
                })
                .and_then(|()| rtnetlink::new_connection());
            // The receiver was cancelled; the socket closes here.
            drop(made_tx.send(made));
        })
        .map_err(|source| NetworkError::Socket { source })?;
    let made = made_rx.await.map_err(|_| NetworkError::Socket {
        source: io::Error::other("the thread in the pod's namespace ended early"),
    })?;
    let (connection, handle, _) = made.map_err(|source| NetworkError::Socket { source })?;
    tokio::spawn(connection);
    Ok(handle)
}

/// The interface with this name, if it exists.
pub(super) async fn link_named(handle: &Handle, name: &str) -> Result<Option<Link>, NetworkError> {
    let mut found = Box::pin(handle.link().get().match_name(name).execute());
    match found.try_next().await {
        Ok(message) => Ok(message.map(describe_link)),
        Err(err) if is_gone(&err) => Ok(None),
        Err(source) => Err(failed(&format!("look for interface {name}"))(source)),
    }
}

pub(super) async fn links(handle: &Handle) -> Result<Vec<Link>, NetworkError> {
    let links = handle.link().get().execute().map_ok(describe_link).try_collect().await;
    links.map_err(failed("list interfaces"))
}

/// Deletes an interface; a missing one is fine.
pub(super) async fn delete_link(handle: &Handle, link: &Link) -> Result<(), NetworkError> {
    match handle.link().del(link.index).execute().await {
        Err(err) if is_gone(&err) => Ok(()),
        other => other.map_err(failed(&format!("delete interface {}", link.name))),
    }
}

/// Deletes all interfaces of a group; an empty group is fine.
pub(super) async fn delete_group(handle: &Handle, group: u32) -> Result<(), NetworkError> {
    let members = LinkMessageBuilder::<LinkUnspec>::new().link_group(group).build();
    match LinkDelRequest::new_with_message(handle.clone(), members).execute().await {
        Err(err) if is_gone(&err) => Ok(()),
        other => other.map_err(failed(&format!("delete the interfaces of group {group}"))),
    }
}

fn describe_link(message: LinkMessage) -> Link {
    let mut link = Link {
        index: message.header.index,
        name: String::new(),
        mac: Vec::new(),
        mtu: 1500,
        up: message.header.flags.contains(LinkFlags::Up),
        alias: String::new(),
        peer: None,
        tunnel_local: None,
    };
    for attribute in message.attributes {
        match attribute {
            LinkAttribute::IfName(name) => link.name = name,
            LinkAttribute::Address(mac) => link.mac = mac,
            LinkAttribute::Mtu(mtu) => link.mtu = mtu,
            LinkAttribute::IfAlias(alias) => link.alias = alias,
            LinkAttribute::Link(peer) => link.peer = Some(peer),
            LinkAttribute::LinkInfo(infos) => link.tunnel_local = tunnel_local(infos),
            _ => {}
        }
    }
    link
}

fn tunnel_local(infos: Vec<LinkInfo>) -> Option<IpAddr> {
    infos.into_iter().find_map(|info| match info {
        LinkInfo::Data(InfoData::Vxlan(data)) => data.into_iter().find_map(|one| match one {
            InfoVxlan::Local(address) => Some(address.into()),
            InfoVxlan::Local6(address) => Some(address.into()),
            _ => None,
        }),
        _ => None,
    })
}

/// All addresses of this namespace.
pub(super) async fn addresses(handle: &Handle) -> Result<Vec<InterfaceAddress>, NetworkError> {
    let messages: Vec<_> =
        handle.address().get().execute().try_collect().await.map_err(failed("list addresses"))?;
    Ok(messages
        .iter()
        .filter_map(|message| {
            let local = message.attributes.iter().find_map(|attribute| match attribute {
                AddressAttribute::Local(ip) | AddressAttribute::Address(ip @ IpAddr::V6(_)) => {
                    Some(*ip)
                }
                _ => None,
            })?;
            let net = IpNet::new(local, message.header.prefix_len).ok()?;
            Some(InterfaceAddress { link: message.header.index, net })
        })
        .collect())
}

/// All routes of a family with our protocol number.
pub(super) async fn our_routes(
    handle: &Handle,
    family: Family,
) -> Result<Vec<RouteMessage>, NetworkError> {
    let mut routes = all_routes(handle, family).await?;
    routes.retain(|route| route.header.protocol == ROUTE_PROTOCOL && route::is_main(route));
    Ok(routes)
}

pub(super) async fn all_routes(
    handle: &Handle,
    family: Family,
) -> Result<Vec<RouteMessage>, NetworkError> {
    route::list(handle, family).await.map_err(failed("list routes"))
}

/// Adds a single address to an interface. Duplicate address detection would only delay
/// it, because the agent assigns each address once.
pub(super) async fn ensure_address(
    handle: &Handle,
    link: u32,
    ip: IpAddr,
) -> Result<(), NetworkError> {
    let mut request = handle.address().add(link, ip, IpNet::from(ip).prefix_len()).replace();
    request.message_mut().header.flags.set(AddressHeaderFlags::Nodad, ip.is_ipv6());
    if ip == Family::V6.offline() {
        // Deprecated, or the kernel would prefer it to the node's address as the source for pods.
        let mut lifetimes = CacheInfo::default();
        lifetimes.ifa_valid = u32::MAX;
        request.message_mut().attributes.push(AddressAttribute::CacheInfo(lifetimes));
    }
    request.execute().await.map_err(failed(&format!("add the address {ip}")))
}

/// `ip neighbour replace IP lladdr MAC dev LINK nud permanent`
pub(super) async fn ensure_neighbour(
    handle: &Handle,
    link: u32,
    ip: IpAddr,
    mac: &[u8],
) -> Result<(), NetworkError> {
    let request = handle.neighbours().add(link, ip).link_layer_address(mac).replace();
    request.execute().await.map_err(failed(&format!("set the neighbour {ip}")))
}

/// `NETWORK via GATEWAY proto 115`
pub(super) fn route_to(network: IpNet, gateway: Option<IpAddr>) -> RouteMessageBuilder<IpAddr> {
    route::to(network, gateway, route::POD_PROTOCOL)
}

/// Adds or replaces a route.
pub(super) async fn ensure_route(handle: &Handle, route: RouteMessage) -> Result<(), NetworkError> {
    let what = format!("set the route to {}", describe_destination(&route));
    handle.route().add(route).replace().execute().await.map_err(failed(&what))
}

/// Deletes a route; a missing one is fine.
pub(super) async fn delete_route(handle: &Handle, route: RouteMessage) -> Result<(), NetworkError> {
    let what = format!("delete the route to {}", describe_destination(&route));
    match handle.route().del(route).execute().await {
        Err(err) if is_errno(&err, nix::libc::ESRCH) => Ok(()),
        other => other.map_err(failed(&what)),
    }
}

fn describe_destination(route: &RouteMessage) -> String {
    destination(route).map_or_else(|| "everywhere".to_owned(), |net| net.to_string())
}

/// Converts a netlink error; `action` is the attempted change.
pub(super) fn failed(action: &str) -> impl FnOnce(rtnetlink::Error) -> NetworkError {
    let action = action.to_owned();
    move |source| NetworkError::Netlink { action, source }
}

/// Whether the interface does not exist.
pub(super) fn is_gone(err: &rtnetlink::Error) -> bool {
    is_errno(err, nix::libc::ENODEV)
}

pub(super) fn is_errno(err: &rtnetlink::Error, errno: i32) -> bool {
    matches!(err, rtnetlink::Error::NetlinkError(message) if message.raw_code() == -errno)
}
