//! Reads and changes the kernel's network interfaces, addresses and routes.
//!
//! Programs configure the Linux network by sending messages over a *netlink* socket, as the `ip`
//! command does. These messages are detailed, so this module wraps the requests that the pod
//! network needs in small functions. Netlink calls a network interface a *link*.
//!
//! A `Handle` is a netlink connection. It always acts on the network namespace in which it was
//! opened. The agent therefore has one handle for the node, and opens another to configure a pod.

use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::thread;

use futures::TryStreamExt;
use ipnet::IpNet;
use netlink_packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage};
use netlink_packet_route::link::{
    InfoData, InfoVxlan, LinkAttribute, LinkFlags, LinkInfo, LinkMessage,
};
use netlink_packet_route::route::{RouteMessage, RouteProtocol};
use nix::sched::{CloneFlags, setns};
use rtnetlink::{
    AddressMessageBuilder, Handle, LinkMessageBuilder, LinkUnspec, NeighbourMessageBuilder,
    RouteMessageBuilder,
};
use skiff_network_host::netlink::{NetlinkError, connect, dump, has_errno};
use skiff_network_host::route::{self, destination};
use skiff_network_host::setting::Setting;
use skiff_util::ip::Family;

use super::NetworkError;

/// The protocol number that identifies the pod network's routes. `ip route` shows it as
/// `proto 115`.
pub(super) const ROUTE_PROTOCOL: RouteProtocol = RouteProtocol::Other(route::POD_PROTOCOL);

/// A network interface, with the attributes that the agent uses. Netlink calls an interface a link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct NetworkInterface {
    /// The number by which the kernel identifies the interface within its network namespace.
    pub(super) index: u32,
    pub(super) name: String,
    pub(super) mac: Vec<u8>,
    pub(super) mtu: u32,
    /// Whether the interface is set to "up". The other end of a veth pair may still be down.
    pub(super) up: bool,
    /// A free text that is attached to the interface (`ip link set … alias`).
    pub(super) alias: String,
    /// For a veth pair, the interface index of the other end, in that end's network namespace.
    pub(super) peer: Option<u32>,
    /// For a VXLAN tunnel, the local address from which the tunnel sends its packets.
    pub(super) tunnel_local: Option<IpAddr>,
}

/// An IP address that is assigned to a network interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct InterfaceAddress {
    /// The index of the interface that has the address.
    pub(super) link: u32,
    /// The address with the prefix length of its subnet, such as `192.168.56.10/24`.
    pub(super) net: IpNet,
}

/// Opens a netlink connection in the calling thread's network namespace.
pub(super) fn connect_netlink() -> Result<Handle, NetworkError> {
    connect().map_err(|source| NetworkError::Socket { source })
}

/// Opens a netlink connection in another network namespace, such as a pod's. If `setting` is given,
/// this kernel setting is first written in that namespace.
///
/// A socket always belongs to the namespace in which it was created. So a new thread enters the
/// namespace, creates the socket and exits. A thread from a shared pool is not used, because it
/// would keep the pod's namespace alive.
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
        source: io::Error::other(
            "the thread in the pod's network namespace exited without a result",
        ),
    })?;
    let (connection, handle, _) = opened.map_err(socket_error)?;
    tokio::spawn(connection);
    Ok(handle)
}

/// Moves the calling thread into a network namespace. If the caller passes a sysctl in `setting`,
/// also sets that sysctl in the namespace.
fn enter_namespace(namespace: &File, setting: Option<&Setting>) -> io::Result<()> {
    setns(namespace, CloneFlags::CLONE_NEWNET).map_err(io::Error::from)?;
    if let Some(setting) = setting {
        setting.write().map_err(io::Error::other)?;
    }
    Ok(())
}

/// Returns the network interface with this name, or `None` if there is no such interface.
pub(super) async fn find_link(
    handle: &Handle,
    name: &str,
) -> Result<Option<NetworkInterface>, NetworkError> {
    let mut responses = Box::pin(handle.link().dump().match_name(name).execute());
    match responses.try_next().await {
        Ok(message) => Ok(message.map(link_from_message)),
        Err(err) if is_no_such_interface(&err) => Ok(None),
        Err(source) => Err(to_network_error(&format!("look for interface {name}"))(source)),
    }
}

/// Returns all network interfaces in the handle's network namespace.
pub(super) async fn list_links(handle: &Handle) -> Result<Vec<NetworkInterface>, NetworkError> {
    let links = dump(|| handle.link().dump().execute().map_ok(link_from_message)).await;
    links.map_err(to_network_error("list interfaces"))
}

/// Deletes a network interface. Succeeds also if the interface no longer exists.
pub(super) async fn delete_link(
    handle: &Handle,
    link: &NetworkInterface,
) -> Result<(), NetworkError> {
    match handle.link().del_ifindex(link.index).execute().await {
        Err(err) if is_no_such_interface(&err) => Ok(()),
        result => result.map_err(to_network_error(&format!("delete interface {}", link.name))),
    }
}

/// Deletes all network interfaces of an interface group. Succeeds also if the group is empty.
pub(super) async fn delete_link_group(handle: &Handle, group: u32) -> Result<(), NetworkError> {
    let members = LinkMessageBuilder::<LinkUnspec>::new().link_group(group).build();
    match handle.link().del(members).execute().await {
        Err(err) if is_no_such_interface(&err) => Ok(()),
        result => {
            result.map_err(to_network_error(&format!("delete the interfaces of group {group}")))
        }
    }
}

/// Extracts the attributes that the agent uses from the kernel's description of an interface.
fn link_from_message(message: LinkMessage) -> NetworkInterface {
    let mut link = NetworkInterface {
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

/// Returns the local address of a VXLAN interface, or `None` for any other type of interface.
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

/// Asks the kernel for the IP addresses of all network interfaces. The request covers the namespace
/// where the netlink connection `handle` was opened.
pub(super) async fn list_addresses(handle: &Handle) -> Result<Vec<InterfaceAddress>, NetworkError> {
    let messages = dump(|| handle.address().dump().execute()).await;
    let messages = messages.map_err(to_network_error("list addresses"))?;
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

/// Returns the routes of one IP family that the pod network has added to the main routing table.
pub(super) async fn list_pod_network_routes(
    handle: &Handle,
    family: Family,
) -> Result<Vec<RouteMessage>, NetworkError> {
    let mut routes = list_all_routes(handle, family).await?;
    routes.retain(|route| route.header.protocol == ROUTE_PROTOCOL && route::is_main(route));
    Ok(routes)
}

/// Returns the routes of one IP family from all routing tables.
pub(super) async fn list_all_routes(
    handle: &Handle,
    family: Family,
) -> Result<Vec<RouteMessage>, NetworkError> {
    route::list(handle, family).await.map_err(to_network_error("list routes"))
}

/// Adds a single IP address (/32 or /128) to the interface with the index `link`.
pub(super) async fn ensure_address(
    handle: &Handle,
    link: u32,
    ip: IpAddr,
) -> Result<(), NetworkError> {
    let prefix_len = IpNet::from(ip).prefix_len();
    let mut address = AddressMessageBuilder::<IpAddr>::new().ifindex(link).address(ip, prefix_len);

    // Turn off IPv6's duplicate address detection (DAD). The agent assigns each address only
    // once, so the detection would only cause a delay.
    address.get_mut().header.flags.set(AddressHeaderFlags::NoDad, ip.is_ipv6());

    // While a node is not connected to any network, it uses the fixed address `Family::offline`.
    // For IPv6, mark that address as deprecated by giving it a preferred lifetime of zero.
    // Otherwise the kernel would prefer it to the node's real address as the source of packets to
    // pods.
    if ip == Family::V6.offline() {
        address = address.lifetimes(0, u32::MAX);
    }

    let request = handle.address().replace(address.build());
    request.execute().await.map_err(to_network_error(&format!("add the address {ip}")))
}

/// Tells the kernel which MAC address belongs to `ip`, so that the kernel need not ask with ARP.
/// The equivalent command is `ip neighbour replace IP lladdr MAC dev LINK nud permanent`.
pub(super) async fn ensure_neighbour(
    handle: &Handle,
    link: u32,
    ip: IpAddr,
    mac: &[u8],
) -> Result<(), NetworkError> {
    let entry =
        NeighbourMessageBuilder::new().ifindex(link).destination(ip).link_layer_address(mac);
    let request = handle.neighbour().replace(entry.build());
    request.execute().await.map_err(to_network_error(&format!("set the neighbour entry for {ip}")))
}

/// Starts building a route of the pod network. `ip route` shows such a route as
/// `NETWORK via GATEWAY proto 115`.
pub(super) fn route_to(network: IpNet, gateway: Option<IpAddr>) -> RouteMessageBuilder<IpAddr> {
    route::to(network, gateway, route::POD_PROTOCOL)
}

/// Adds a route to the kernel's routing table, or replaces the existing route.
pub(super) async fn ensure_route(handle: &Handle, route: RouteMessage) -> Result<(), NetworkError> {
    let action = format!("set the route to {}", describe_destination(&route));
    handle.route().replace(route).execute().await.map_err(to_network_error(&action))
}

/// Deletes a route. Succeeds also if the route no longer exists.
pub(super) async fn delete_route(handle: &Handle, route: RouteMessage) -> Result<(), NetworkError> {
    let action = format!("delete the route to {}", describe_destination(&route));
    match handle.route().del(route).execute().await {
        Err(err) if has_errno(&err, nix::libc::ESRCH) => Ok(()),
        result => result.map_err(to_network_error(&action)),
    }
}

/// Returns the destination of a route as text for an error message.
fn describe_destination(route: &RouteMessage) -> String {
    match destination(route) {
        Some(net) => net.to_string(),
        None => "everywhere".to_owned(),
    }
}

/// Returns a function for `map_err` that converts a netlink error into a `NetworkError` with the
/// message "cannot `action`".
pub(super) fn to_network_error(action: &str) -> impl FnOnce(rtnetlink::Error) -> NetworkError {
    let action = action.to_owned();
    move |source| NetworkError::Netlink { action, source: NetlinkError(source) }
}

/// Returns whether a netlink request failed because the interface does not exist.
pub(super) fn is_no_such_interface(err: &rtnetlink::Error) -> bool {
    has_errno(err, nix::libc::ENODEV)
}
