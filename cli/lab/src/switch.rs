//! The virtual switch of a lab. It is a Linux bridge, and a veth pair connects each machine to it.
//!
//! A network partition is a second bridge. Ports that are moved to the second bridge reach only
//! each other, and healing the partition moves them back. If a machine is powered off, its port is
//! down.

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsRawFd;

use futures::TryStreamExt;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::address::AddressHeaderFlags;
use netlink_packet_route::link::{LinkAttribute, LinkMessage};
use netlink_packet_route::neighbour::{NeighbourFlags, NeighbourState};
use rtnetlink::{
    Handle, LinkBridge, LinkBridgePort, LinkUnspec, LinkVeth, NeighbourMessageBuilder,
    RouteMessageBuilder,
};
use skiff_util::ip::Family;

use crate::netns;
use crate::plan::{Machine, Plan, prefix_len};

/// The name of the bridge that connects all machines that are not partitioned.
const BRIDGE: &str = "skiffbr0";
/// The name of a machine's network interface, inside the machine's namespace.
const INTERFACE: &str = "eth0";

/// Creates a lab's network: one Linux bridge, a network namespace for each machine, and a veth pair
/// that connects each namespace to the bridge.
pub fn ensure(plan: &Plan) -> io::Result<()> {
    ensure_bridge(plan)?;
    plan.machines.iter().try_for_each(|machine| ensure_machine(plan, machine))
}

pub(crate) fn ensure_bridge(plan: &Plan) -> io::Result<()> {
    netns::ensure(&plan.switch)?;
    let ips = plan.switch_ips();
    netns::run_in(&plan.switch, move || async move {
        let handle = open_netlink()?;
        set_link_up(&handle, "lo").await?;
        if link_index(&handle, BRIDGE).await?.is_none() {
            add_link(&handle, LinkBridge::new(BRIDGE).up().build()).await?;
        }
        // A bridge changes its MAC address when ports are added or removed, unless the address was
        // set explicitly. So set the address that the bridge has now.
        for attribute in link_attributes(&handle, BRIDGE).await? {
            if let LinkAttribute::Address(mac) = attribute {
                update_link(&handle, LinkUnspec::new_with_name(BRIDGE).address(mac).build())
                    .await?;
            }
        }
        ensure_addresses(&handle, BRIDGE, &ips).await?;
        set_link_up(&handle, BRIDGE).await
    })
}

pub(crate) fn ensure_machine(plan: &Plan, machine: &Machine) -> io::Result<()> {
    netns::ensure(&machine.namespace)?;
    if switch_port_index(machine)?.is_none() {
        add_veth_pair(plan, machine)?;
    }
    set_power(plan, machine, true)?;
    let ips = Vec::from_iter(machine.ips().iter());
    netns::run_in(&machine.namespace, move || async move {
        let handle = open_netlink()?;
        set_link_up(&handle, "lo").await?;
        ensure_addresses(&handle, INTERFACE, &ips).await?;
        set_link_up(&handle, INTERFACE).await
    })
}

/// Creates a machine's veth pair. The last step moves the interface into the machine's namespace,
/// so an interface that exists there is completely set up.
fn add_veth_pair(plan: &Plan, machine: &Machine) -> io::Result<()> {
    let namespace = File::open(netns::path(&machine.namespace))?;
    // The MAC address is derived from the IP address. A machine that is created again thus gets the
    // MAC address that its neighbours remember.
    let mut port = plan.port_name(machine);
    let mac = [&[2, 0, 172, 29][..], &machine.address_suffix()].concat();
    netns::run_in(&plan.switch, move || async move {
        let handle = open_netlink()?;
        if let Some(unfinished) = link_index(&handle, INTERFACE).await? {
            handle.link().del_ifindex(unfinished).execute().await.map_err(to_io_error)?;
        }
        let mut number = 0;
        while link_index(&handle, &port).await?.is_some() {
            port = format!("skiffp{number}");
            number += 1;
        }
        add_link(&handle, LinkVeth::new(&port, INTERFACE).build()).await?;
        attach_ports_to_bridge(&handle, link_index(&handle, &port).await?.as_slice(), BRIDGE)
            .await?;
        let interface = LinkUnspec::new_with_name(INTERFACE).address(mac);
        update_link(&handle, interface.setns_by_fd(namespace.as_raw_fd()).build()).await
    })
}

/// Returns the interface index of a machine's port on the switch, which is the other end of the
/// machine's veth pair. Returns `None` if the machine is not connected.
fn switch_port_index(machine: &Machine) -> io::Result<Option<u32>> {
    if !netns::path(&machine.namespace).exists() {
        return Ok(None);
    }
    netns::run_in(&machine.namespace, || async {
        let attributes = link_attributes(&open_netlink()?, INTERFACE).await?;
        let peer_index = attributes.into_iter().find_map(|attribute| match attribute {
            LinkAttribute::Link(peer) => Some(peer),
            _ => None,
        });
        Ok(peer_index)
    })
}

fn switch_port_indexes<'a>(machines: impl Iterator<Item = &'a Machine>) -> io::Result<Vec<u32>> {
    machines.filter_map(|machine| switch_port_index(machine).transpose()).collect()
}

/// Simulates powering a machine on or off, by setting the bridge's end of the machine's veth pair
/// up or down. If a network partition separates the machine from the others, that partition is
/// kept.
pub(crate) fn set_power(plan: &Plan, machine: &Machine, on: bool) -> io::Result<()> {
    let Some(port) = switch_port_index(machine)? else { return Ok(()) };
    netns::run_in(&plan.switch, move || async move {
        let port = LinkUnspec::new_with_ifindex(port);
        update_link(&open_netlink()?, if on { port.up() } else { port.down() }.build()).await
    })
}

/// Attaches a router's interface `name` to the bridge that connects the lab's machines. This router
/// gives the lab access to outside networks. Returns false if the interface does not exist.
///
/// The router receives only the frames that are addressed to `macs`. A bridge normally floods the
/// frames for an unreachable machine to all ports, and the router would then respond in that
/// machine's place.
pub(crate) fn attach_router_to_lab_bridge(
    plan: &Plan,
    name: &'static str,
    macs: [[u8; 6]; 2],
) -> io::Result<bool> {
    netns::run_in(&plan.switch, move || async move {
        let handle = open_netlink()?;
        let Some(port) = link_index(&handle, name).await? else { return Ok(false) };
        attach_ports_to_bridge(&handle, &[port], BRIDGE).await?;
        let no_flood = LinkBridgePort::new(port).flood(false).mcast_flood(false).build();
        handle.link().set_port(no_flood).execute().await.map_err(to_io_error)?;
        for mac in macs {
            let entry = NeighbourMessageBuilder::new()
                .family(AddressFamily::Bridge)
                .ifindex(port)
                .link_layer_address(&mac)
                .state(NeighbourState::NoArp)
                .flags(NeighbourFlags::Controller);
            handle.neighbour().replace(entry.build()).execute().await.map_err(to_io_error)?;
        }
        set_link_up(&handle, name).await.map(|()| true)
    })
}

/// Adds or removes a machine's default route. Also turns the kernel setting `route_localnet` on or
/// off with it. That setting lets packets with a source address in 127.0.0.0/8 leave the machine.
pub(crate) fn set_default_route(machine: &Machine, via: Ipv4Addr, on: bool) -> io::Result<()> {
    netns::run_in(&machine.namespace, move || async move {
        let handle = open_netlink()?;
        let route = RouteMessageBuilder::<Ipv4Addr>::new_static();
        if link_index(&handle, INTERFACE).await?.is_none() {
            return Ok(());
        }
        let setting = format!("/proc/sys/net/ipv4/conf/{INTERFACE}/route_localnet");
        std::fs::write(setting, if on { "1" } else { "0" })?;
        let route = route.gateway(via).build();
        if on {
            return handle.route().replace(route).execute().await.map_err(to_io_error);
        }
        match handle.route().del(route).execute().await {
            Err(rtnetlink::Error::NetlinkError(error)) if error.code == -nix::libc::ESRCH => Ok(()),
            removed => removed.map_err(to_io_error),
        }
    })
}

/// Removes a machine's network namespace. A running process may keep the namespace alive. So this
/// function first disconnects the machine: it sets down the machine's link to the lab's bridge.
pub(crate) fn remove_machine(plan: &Plan, machine: &Machine) -> io::Result<()> {
    set_power(plan, machine, false)?;
    netns::remove(&machine.namespace)
}

/// Gives a machine a new, empty network namespace with the same name and addresses, and powers the
/// machine on. If a network partition separates the machine from the others, that partition is
/// kept.
pub(crate) fn replace_namespace(plan: &Plan, machine: &Machine) -> io::Result<()> {
    // After a reboot, neither the switch nor the old namespace exists.
    ensure_bridge(plan)?;
    netns::ensure(&machine.namespace)?;

    // Delete the old veth pair explicitly, because a process may keep the old namespace alive.
    let old_bridge = match switch_port_index(machine)? {
        Some(old_port) => delete_port(plan, old_port)?,
        None => None,
    };
    netns::remove(&machine.namespace)?;
    ensure_machine(plan, machine)?;

    let Some(bridge) = old_bridge else { return Ok(()) };
    let Some(port) = switch_port_index(machine)? else { return Ok(()) };
    netns::run_in(&plan.switch, move || async move {
        let attached = LinkUnspec::new_with_ifindex(port).controller(bridge);
        update_link(&open_netlink()?, attached.build()).await
    })
}

/// Deletes a port of the switch. Returns the interface index of the bridge that had this port.
fn delete_port(plan: &Plan, port: u32) -> io::Result<Option<u32>> {
    netns::run_in(&plan.switch, move || async move {
        let handle = open_netlink()?;
        let mut links = handle.link().dump().match_ifindex(port).execute();
        let link = links.try_next().await.map_err(to_io_error)?;
        let attributes = link.map(|link| link.attributes).unwrap_or_default();
        let bridge = attributes.into_iter().find_map(|attribute| match attribute {
            LinkAttribute::Controller(bridge) => Some(bridge),
            _ => None,
        });
        handle.link().del_ifindex(port).execute().await.map_err(to_io_error)?;
        Ok(bridge)
    })
}

/// Creates a network partition that separates `machines` from all other machines. The separated
/// machines still reach each other.
pub fn partition(plan: &Plan, machines: &[&Machine]) -> io::Result<()> {
    let ports = switch_port_indexes(machines.iter().copied())?;
    netns::run_in(&plan.switch, move || async move {
        let handle = open_netlink()?;
        let mut number = 1;
        while link_index(&handle, &format!("skiffbr{number}")).await?.is_some() {
            number += 1;
        }
        let partition_bridge = format!("skiffbr{number}");
        add_link(&handle, LinkBridge::new(&partition_bridge).up().build()).await?;
        attach_ports_to_bridge(&handle, &ports, &partition_bridge).await
    })
}

/// Reconnects all machines.
pub fn heal(plan: &Plan) -> io::Result<()> {
    let ports = switch_port_indexes(plan.machines.iter())?;
    netns::run_in(&plan.switch, move || async move {
        let handle = open_netlink()?;
        attach_ports_to_bridge(&handle, &ports, BRIDGE).await?;
        let mut number = 1;
        while let Some(index) = link_index(&handle, &format!("skiffbr{number}")).await? {
            handle.link().del_ifindex(index).execute().await.map_err(to_io_error)?;
            number += 1;
        }
        Ok(())
    })
}

/// Removes the network namespaces of the machines and of the switch. Continues after a failure, and
/// returns all errors.
pub fn remove(plan: &Plan) -> Vec<io::Error> {
    let machines = plan.machines.iter().map(|machine| &machine.namespace);
    machines.chain([&plan.switch]).filter_map(|name| netns::remove(name).err()).collect()
}

async fn attach_ports_to_bridge(handle: &Handle, ports: &[u32], bridge: &str) -> io::Result<()> {
    let bridge = link_index(handle, bridge)
        .await?
        .ok_or_else(|| io::Error::other("the lab's network bridge is missing"))?;
    for port in ports {
        update_link(handle, LinkUnspec::new_with_ifindex(*port).controller(bridge).build()).await?;
    }
    Ok(())
}

fn open_netlink() -> io::Result<Handle> {
    let (connection, handle, _) = rtnetlink::new_connection()?;
    // The connection's task exits when the handle is dropped.
    tokio::spawn(connection);
    Ok(handle)
}

/// Keeps only the text of a netlink error. The error's source would repeat the kernel's message.
fn to_io_error(error: rtnetlink::Error) -> io::Error {
    io::Error::other(error.to_string())
}

async fn link_index(handle: &Handle, name: &str) -> io::Result<Option<u32>> {
    Ok(find_link(handle, name).await?.map(|link| link.header.index))
}

async fn link_attributes(handle: &Handle, name: &str) -> io::Result<Vec<LinkAttribute>> {
    Ok(find_link(handle, name).await?.map(|link| link.attributes).unwrap_or_default())
}

async fn find_link(handle: &Handle, name: &str) -> io::Result<Option<LinkMessage>> {
    let mut links = handle.link().dump().match_name(name.to_owned()).execute();
    match links.try_next().await {
        Ok(link) => Ok(link),
        Err(rtnetlink::Error::NetlinkError(error)) if error.code == -nix::libc::ENODEV => Ok(None),
        Err(error) => Err(to_io_error(error)),
    }
}

async fn add_link(handle: &Handle, message: LinkMessage) -> io::Result<()> {
    handle.link().add(message).execute().await.map_err(to_io_error)
}

async fn update_link(handle: &Handle, message: LinkMessage) -> io::Result<()> {
    handle.link().set(message).execute().await.map_err(to_io_error)
}

async fn set_link_up(handle: &Handle, name: &str) -> io::Result<()> {
    update_link(handle, LinkUnspec::new_with_name(name).up().build()).await
}

async fn ensure_addresses(handle: &Handle, name: &str, ips: &[IpAddr]) -> io::Result<()> {
    let index = link_index(handle, name)
        .await?
        .ok_or_else(|| io::Error::other(format!("the network interface {name} is missing")))?;
    for ip in ips {
        if ip.is_ipv6() {
            // These settings make an IPv6 address behave like an IPv4 address: it works
            // immediately, and it is kept when the link goes down.
            for (key, value) in
                [("disable_ipv6", "0"), ("accept_dad", "0"), ("keep_addr_on_down", "1")]
            {
                std::fs::write(format!("/proc/sys/net/ipv6/conf/{name}/{key}"), value)?;
            }
        }
        let mut request = handle.address().replace_ip(index, *ip, prefix_len(Family::of(*ip)));
        request.message_mut().header.flags.set(AddressHeaderFlags::NoDad, ip.is_ipv6());
        request.execute().await.map_err(to_io_error)?;
    }
    Ok(())
}
