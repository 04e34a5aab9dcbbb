//! Switch of a lab: a bridge that connects the machines by veth pairs.
//!
//! A partition is a second bridge. Ports that are moved to it reach only each
//! other. Healing moves them back.

use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::os::fd::AsRawFd;

use futures::TryStreamExt;
use netlink_packet_route::address::AddressHeaderFlags;
use rtnetlink::{Handle, LinkBridge, LinkUnspec, LinkVeth};
use skiff_ip::Family;

use crate::netns;
use crate::plan::{Machine, Plan, prefix_len};

/// Bridge of all machines that are not partitioned.
const BRIDGE: &str = "skiffbr0";
/// Interface of a machine, in its namespace.
const CARD: &str = "eth0";

/// Creates the switch, the machines' namespaces and the veth pairs between
/// them.
pub fn ensure(plan: &Plan) -> io::Result<()> {
    netns::ensure(&plan.switch)?;
    let ips = plan.switch_ips();
    netns::run_in(&plan.switch, move || async move {
        let handle = connect()?;
        up(&handle, "lo").await?;
        if index(&handle, BRIDGE).await?.is_none() {
            handle
                .link()
                .add(LinkBridge::new(BRIDGE).build())
                .execute()
                .await
                .map_err(io::Error::other)?;
        }
        ensure_addresses(&handle, BRIDGE, &ips).await?;
        up(&handle, BRIDGE).await
    })?;
    for machine in &plan.machines {
        ensure_machine(plan, machine)?;
    }
    Ok(())
}

fn ensure_machine(plan: &Plan, machine: &Machine) -> io::Result<()> {
    netns::ensure(&machine.namespace)?;
    let namespace = File::open(netns::path(&machine.namespace))?;
    let port = plan.port_name(machine);
    let wired = netns::run_in(&plan.switch, move || async move {
        let handle = connect()?;
        if index(&handle, &port).await?.is_some() {
            return Ok(false);
        }
        // The peer has a temporary name that is free here, and gets its final
        // name in the machine's namespace.
        let far = format!("{port}c");
        handle
            .link()
            .add(LinkVeth::new(&port, &far).build())
            .execute()
            .await
            .map_err(io::Error::other)?;
        let bridge = index(&handle, BRIDGE)
            .await?
            .ok_or_else(|| io::Error::other("the switch has no bridge"))?;
        set(&handle, LinkUnspec::new_with_name(&port).controller(bridge).up().build()).await?;
        let moved = LinkUnspec::new_with_name(&far).setns_by_fd(namespace.as_raw_fd()).build();
        set(&handle, moved).await?;
        Ok(true)
    })?;
    let far = format!("{}c", plan.port_name(machine));
    let ips = Vec::from_iter(machine.ips().iter());
    netns::run_in(&machine.namespace, move || async move {
        let handle = connect()?;
        up(&handle, "lo").await?;
        if wired {
            let index = index(&handle, &far)
                .await?
                .ok_or_else(|| io::Error::other("the network card is missing"))?;
            set(&handle, LinkUnspec::new_with_index(index).name(CARD).build()).await?;
        }
        ensure_addresses(&handle, CARD, &ips).await?;
        up(&handle, CARD).await
    })
}

/// Cuts `machines` off from all others. They still reach each other.
pub fn partition(plan: &Plan, machines: &[&Machine]) -> io::Result<()> {
    let ports: Vec<String> = machines.iter().map(|machine| plan.port_name(machine)).collect();
    netns::run_in(&plan.switch, move || async move {
        let handle = connect()?;
        let mut number = 1;
        while index(&handle, &format!("skiffbr{number}")).await?.is_some() {
            number += 1;
        }
        let island = format!("skiffbr{number}");
        handle
            .link()
            .add(LinkBridge::new(&island).up().build())
            .execute()
            .await
            .map_err(io::Error::other)?;
        plug(&handle, &ports, &island).await
    })
}

/// Reconnects all machines.
pub fn heal(plan: &Plan) -> io::Result<()> {
    let ports: Vec<String> = plan.machines.iter().map(|machine| plan.port_name(machine)).collect();
    netns::run_in(&plan.switch, move || async move {
        let handle = connect()?;
        plug(&handle, &ports, BRIDGE).await?;
        let mut number = 1;
        while let Some(index) = index(&handle, &format!("skiffbr{number}")).await? {
            handle.link().del(index).execute().await.map_err(io::Error::other)?;
            number += 1;
        }
        Ok(())
    })
}

/// Removes the machines and the switch. Continues after failures and returns
/// them.
pub fn remove(plan: &Plan) -> Vec<io::Error> {
    let machines = plan.machines.iter().map(|machine| &machine.namespace);
    machines.chain([&plan.switch]).filter_map(|name| netns::remove(name).err()).collect()
}

async fn plug(handle: &Handle, ports: &[String], bridge: &str) -> io::Result<()> {
    let bridge =
        index(handle, bridge).await?.ok_or_else(|| io::Error::other("the bridge is missing"))?;
    for port in ports {
        set(handle, LinkUnspec::new_with_name(port).controller(bridge).build()).await?;
    }
    Ok(())
}

fn connect() -> io::Result<Handle> {
    let (connection, handle, _) = rtnetlink::new_connection()?;
    // Ends when its handle is dropped.
    tokio::spawn(connection);
    Ok(handle)
}

async fn index(handle: &Handle, name: &str) -> io::Result<Option<u32>> {
    let mut links = handle.link().get().match_name(name.to_owned()).execute();
    match links.try_next().await {
        Ok(link) => Ok(link.map(|link| link.header.index)),
        Err(rtnetlink::Error::NetlinkError(error)) if error.raw_code() == -nix::libc::ENODEV => {
            Ok(None)
        }
        Err(error) => Err(io::Error::other(error)),
    }
}

async fn set(handle: &Handle, message: netlink_packet_route::link::LinkMessage) -> io::Result<()> {
    handle.link().set(message).execute().await.map_err(io::Error::other)
}

async fn up(handle: &Handle, name: &str) -> io::Result<()> {
    set(handle, LinkUnspec::new_with_name(name).up().build()).await
}

async fn ensure_addresses(handle: &Handle, name: &str, ips: &[IpAddr]) -> io::Result<()> {
    let index =
        index(handle, name).await?.ok_or_else(|| io::Error::other(format!("{name} is missing")))?;
    for ip in ips {
        if ip.is_ipv6() {
            // Like an IPv4 address, it works at once and outlasts a link that goes down.
            for (key, value) in
                [("disable_ipv6", "0"), ("accept_dad", "0"), ("keep_addr_on_down", "1")]
            {
                std::fs::write(format!("/proc/sys/net/ipv6/conf/{name}/{key}"), value)?;
            }
        }
        let mut request = handle.address().add(index, *ip, prefix_len(Family::of(*ip))).replace();
        request.message_mut().header.flags.set(AddressHeaderFlags::Nodad, ip.is_ipv6());
        request.execute().await.map_err(io::Error::other)?;
    }
    Ok(())
}
