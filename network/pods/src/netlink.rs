//! Helpers for links, addresses and routes over rtnetlink. Each handle works in the
//! network namespace in which it was created.

use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::thread;

use futures::TryStreamExt;
use ipnet::IpNet;
use netlink_packet_route::address::{
    AddressAttribute, AddressHeaderFlags, AddressMessage, CacheInfo,
};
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
pub(super) fn connect_netlink() -> Result<Handle, NetworkError> {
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
pub(super) async fn connect_netlink_in_namespace(
    namespace: File,
    setting: Option<Setting>,
) -> Result<Handle, NetworkError> {
    let socket_error = |source| NetworkError::Socket { source };
    let runtime = tokio::runtime::Handle::current();
    let (opened_tx, opened_rx) = tokio::sync::oneshot::channel();

    // Create the socket on a thread that enters the namespace.
    let open_socket = move || {
        let _runtime_guard = runtime.enter();
        let entered = enter_namespace(&namespace, setting.as_ref());
        let opened = entered.and_then(|()| rtnetlink::new_connection());
        // Sending fails only if the caller was cancelled. The socket is then closed here.
        drop(opened_tx.send(opened));
    };
    thread::Builder::new()
        .name("skiff-netns".to_owned())
        .spawn(open_socket)
        .map_err(socket_error)?;

    // Wait for the socket, and serve the connection on the caller's runtime.
    let opened = opened_rx.await.map_err(|_| NetworkError::Socket {
        source: io::Error::other("the thread in the pod's namespace ended early"),
    })?;
    let (connection, handle, _) = opened.map_err(socket_error)?;
    tokio::spawn(connection);
    Ok(handle)
}

/// Moves the calling thread into a network namespace, and writes the kernel setting there.
fn enter_namespace(namespace: &File, setting: Option<&Setting>) -> io::Result<()> {
    setns(namespace, CloneFlags::CLONE_NEWNET).map_err(io::Error::from)?;
    if let Some(setting) = setting {
        setting.write().map_err(io::Error::other)?;
    }
    Ok(())
}

/// The interface with this name, if it exists.
pub(super) async fn find_link(handle: &Handle, name: &str) -> Result<Option<Link>, NetworkError> {
    let mut responses = Box::pin(handle.link().get().match_name(name).execute());
    match responses.try_next().await {
        Ok(message) => Ok(message.map(link_from_message)),
        Err(err) if is_no_such_interface(&err) => Ok(None),
        Err(source) => Err(to_network_error(&format!("look for interface {name}"))(source)),
    }
}

pub(super) async fn list_links(handle: &Handle) -> Result<Vec<Link>, NetworkError> {
    let links = handle.link().get().execute().map_ok(link_from_message).try_collect().await;
    links.map_err(to_network_error("list interfaces"))
}

/// Deletes an interface; a missing one is fine.
pub(super) async fn delete_link(handle: &Handle, link: &Link) -> Result<(), NetworkError> {
    match handle.link().del(link.index).execute().await {
        Err(err) if is_no_such_interface(&err) => Ok(()),
        result => result.map_err(to_network_error(&format!("delete interface {}", link.name))),
    }
}

/// Deletes all interfaces of a group; an empty group is fine.
pub(super) async fn delete_link_group(handle: &Handle, group: u32) -> Result<(), NetworkError> {
    let members = LinkMessageBuilder::<LinkUnspec>::new().link_group(group).build();
    match LinkDelRequest::new_with_message(handle.clone(), members).execute().await {
        Err(err) if is_no_such_interface(&err) => Ok(()),
        result => {
            result.map_err(to_network_error(&format!("delete the interfaces of group {group}")))
        }
    }
}

fn link_from_message(message: LinkMessage) -> Link {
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
            LinkAttribute::LinkInfo(infos) => link.tunnel_local = vxlan_local_address(infos),
            _ => {}
        }
    }
    link
}

fn vxlan_local_address(infos: Vec<LinkInfo>) -> Option<IpAddr> {
    for info in infos {
        let LinkInfo::Data(InfoData::Vxlan(attributes)) = info else { continue };
        for attribute in attributes {
            match attribute {
                InfoVxlan::Local(address) => return Some(address.into()),
                InfoVxlan::Local6(address) => return Some(address.into()),
                _ => {}
            }
        }
    }
    None
}

/// All addresses of this namespace.
pub(super) async fn list_addresses(handle: &Handle) -> Result<Vec<InterfaceAddress>, NetworkError> {
    let listing = handle.address().get().execute();
    let messages: Vec<AddressMessage> =
        listing.try_collect().await.map_err(to_network_error("list addresses"))?;
    Ok(messages.iter().filter_map(address_from_message).collect())
}

/// Extracts an interface's address from a netlink message. Returns `None` if the message contains
/// no valid address.
fn address_from_message(message: &AddressMessage) -> Option<InterfaceAddress> {
    // The kernel reports an IPv4 address as `Local`, but an IPv6 address usually as `Address`.
    let ip = message.attributes.iter().find_map(|attribute| match attribute {
        AddressAttribute::Local(ip) | AddressAttribute::Address(ip @ IpAddr::V6(_)) => Some(*ip),
        _ => None,
    })?;
    let net = IpNet::new(ip, message.header.prefix_len).ok()?;
    Some(InterfaceAddress { link: message.header.index, net })
}

/// All routes of a family with our protocol number.
pub(super) async fn list_pod_network_routes(
    handle: &Handle,
    family: Family,
) -> Result<Vec<RouteMessage>, NetworkError> {
    let mut routes = list_all_routes(handle, family).await?;
    routes.retain(|route| route.header.protocol == ROUTE_PROTOCOL && route::is_main(route));
    Ok(routes)
}

pub(super) async fn list_all_routes(
    handle: &Handle,
    family: Family,
) -> Result<Vec<RouteMessage>, NetworkError> {
    route::list(handle, family).await.map_err(to_network_error("list routes"))
}

/// Adds a single address to an interface. Duplicate address detection would only delay
/// it, because the agent assigns each address once.
pub(super) async fn ensure_address(
    handle: &Handle,
    link: u32,
    ip: IpAddr,
) -> Result<(), NetworkError> {
    let prefix_len = IpNet::from(ip).prefix_len();
    let mut request = handle.address().add(link, ip, prefix_len).replace();

    // Turn off IPv6's duplicate address detection (DAD). The agent assigns each address only
    // once, so the detection would only cause a delay.
    request.message_mut().header.flags.set(AddressHeaderFlags::Nodad, ip.is_ipv6());

    // The address for machines without a network gets a preferred lifetime of zero, which makes
    // it "deprecated". Otherwise the kernel would choose it instead of the node's address as the
    // source of packets to pods.
    if ip == Family::V6.offline() {
        let mut lifetimes = CacheInfo::default();
        lifetimes.ifa_valid = u32::MAX;
        request.message_mut().attributes.push(AddressAttribute::CacheInfo(lifetimes));
    }

    request.execute().await.map_err(to_network_error(&format!("add the address {ip}")))
}

/// `ip neighbour replace IP lladdr MAC dev LINK nud permanent`
pub(super) async fn ensure_neighbour(
    handle: &Handle,
    link: u32,
    ip: IpAddr,
    mac: &[u8],
) -> Result<(), NetworkError> {
    let request = handle.neighbours().add(link, ip).link_layer_address(mac).replace();
    request.execute().await.map_err(to_network_error(&format!("set the neighbour {ip}")))
}

/// `NETWORK via GATEWAY proto 115`
pub(super) fn route_to(network: IpNet, gateway: Option<IpAddr>) -> RouteMessageBuilder<IpAddr> {
    route::to(network, gateway, route::POD_PROTOCOL)
}

/// Adds or replaces a route.
pub(super) async fn ensure_route(handle: &Handle, route: RouteMessage) -> Result<(), NetworkError> {
    let action = format!("set the route to {}", describe_destination(&route));
    handle.route().add(route).replace().execute().await.map_err(to_network_error(&action))
}

/// Deletes a route; a missing one is fine.
pub(super) async fn delete_route(handle: &Handle, route: RouteMessage) -> Result<(), NetworkError> {
    let action = format!("delete the route to {}", describe_destination(&route));
    match handle.route().del(route).execute().await {
        Err(err) if has_errno(&err, nix::libc::ESRCH) => Ok(()),
        result => result.map_err(to_network_error(&action)),
    }
}

fn describe_destination(route: &RouteMessage) -> String {
    match destination(route) {
        Some(net) => net.to_string(),
        None => "everywhere".to_owned(),
    }
}

/// Converts a netlink error; `action` is the attempted change.
pub(super) fn to_network_error(action: &str) -> impl FnOnce(rtnetlink::Error) -> NetworkError {
    let action = action.to_owned();
    move |source| NetworkError::Netlink { action, source }
}

/// Whether the interface does not exist.
pub(super) fn is_no_such_interface(err: &rtnetlink::Error) -> bool {
    has_errno(err, nix::libc::ENODEV)
}

pub(super) fn has_errno(err: &rtnetlink::Error, errno: i32) -> bool {
    matches!(err, rtnetlink::Error::NetlinkError(message) if message.raw_code() == -errno)
}
