//! Waits for changes of the machine's addresses and routes.

use std::future::pending;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::Context;
use futures::{FutureExt, StreamExt};
use rtnetlink::{MulticastGroup, new_multicast_connection};
use skiff_network_host::local;
use skiff_util::ip::{Family, is_offline};
use tokio::time::timeout;

use super::{all, beside, best_address, default_route_address, is_shared, own_in, towards};

/// Time to wait after addresses or routes change, before checking them. The wait is needed because
/// DHCP renews a lease in several steps.
const SETTLE_DELAY: Duration = Duration::from_secs(2);

/// A short delay that collects a burst of kernel notifications into one check. It is used where
/// seeing an intermediate state does no harm.
const BURST_DELAY: Duration = Duration::from_millis(200);

/// A node that starts without a default route can only guess its address. If a default route
/// appears within this time after the start, the node switches to that route's address. The node
/// ignores a later default route. Otherwise, for example, a tethered phone could take a master out
/// of a network without a router.
const DEFAULT_ROUTE_TIMEOUT: Duration = Duration::from_secs(600);

/// After a node loses its address, it waits this long for a new one from DHCP. Afterwards, the node
/// also accepts a hypervisor's NAT address, such as 10.0.2.15. That is a poor choice, because all
/// virtual machines have the same one.
const DHCP_LEASE_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the local address from which this machine reaches `peer`, like [`towards`]. If there is
/// no route to `peer` yet, waits for one.
pub async fn wait_towards(peer: SocketAddr) -> anyhow::Result<IpAddr> {
    if let Ok(address) = towards(peer) {
        return Ok(address);
    }
    tracing::warn!(%peer, "there is no route to the master, waiting for the network");
    wait_for_address(Family::of(peer.ip()), || Ok(towards(peer).ok())).await
}

/// Waits until the route to `peer` uses a better local address than `current`, and returns that
/// address. This happens, for example, if a VPN connects after the node has started.
pub fn rerouted(current: IpAddr, peer: SocketAddr) -> impl Future<Output = anyhow::Result<IpAddr>> {
    let family = Family::of(current);
    let default = own_in(family).ok();
    wait_for_address(family, move || {
        let found = towards(peer).ok().filter(|found| !is_shared(*found));
        Ok(found.filter(|found| should_change_node_address(*found, current, default, peer.ip())))
    })
}

/// The route to `peer` now uses the local address `found`. Returns whether the node should change
/// its address from `current` to `found`.
///
/// The node keeps its address in these cases:
/// - `found` is the default route's address. Then the machine has only lost a more specific route
///   to `peer`.
/// - `found` is the address of `peer` itself. Then it is an address that several machines take
///   turns to use, and this machine has it now.
fn should_change_node_address(
    found: IpAddr,
    current: IpAddr,
    default: Option<IpAddr>,
    peer: IpAddr,
) -> bool {
    found != current && Some(found) != default && found != peer && !is_offline(found)
}

/// Waits until the node should change its address, and returns the new address that [`own_in`]
/// chooses. The node should change if the machine loses `current`. It should also change if
/// `current` was only a guess and a default route appears soon after the start.
///
/// `current` was a guess if it is not the default route's address. For example, a machine that
/// still waits for DHCP may have chosen the address of a VPN.
pub async fn own_moved(current: IpAddr) -> anyhow::Result<IpAddr> {
    let family = Family::of(current);
    let settled_address = || {
        let routed = default_route_address(family)?;
        let address = own_in(family).ok()?;
        (!is_shared(address) && (address == routed || address != current)).then_some(address)
    };
    let corrected = async {
        match timeout(DEFAULT_ROUTE_TIMEOUT, wait_for_address(family, || Ok(settled_address())))
            .await
        {
            Ok(found) if found.as_ref().ok() != Some(&current) => found,
            _ => pending().await,
        }
    };
    tokio::select! {
        address = corrected => address,
        address = moved(current, || own_in(family)) => address,
    }
}

/// Waits until the machine has lost the address `current`, and `pick` finds another address.
/// Returns the new address. The wait continues while the machine has no network.
///
/// Two kinds of addresses are replaced even if the machine still has them:
/// - the dummy address that a node uses while it has no network;
/// - a NAT address that a hypervisor gives to all its virtual machines, such as 10.0.2.15.
pub async fn moved(
    current: IpAddr,
    pick: impl Fn() -> anyhow::Result<IpAddr>,
) -> anyhow::Result<IpAddr> {
    let family = Family::of(current);
    loop {
        let found =
            wait_for_address(family, || find_new_node_address_if_lost(current, &pick)).await?;
        if is_offline(current) || !is_shared(found) {
            return Ok(found);
        }
        let better = wait_for_address(family, || Ok(pick().ok().filter(|ip| !is_shared(*ip))));
        timeout(DHCP_LEASE_TIMEOUT, better).await.ok().transpose()?;
        if let Some(found) = find_new_node_address_if_lost(current, &pick)? {
            return Ok(found);
        }
    }
}

fn find_new_node_address_if_lost(
    current: IpAddr,
    pick: impl Fn() -> anyhow::Result<IpAddr>,
) -> anyhow::Result<Option<IpAddr>> {
    let is_lost = is_offline(current) || !machine_has_address(current)?;
    if !is_lost && !is_shared(current) {
        return Ok(None);
    }
    Ok(pick().ok().filter(|ip| !is_offline(*ip) && (is_lost || !is_shared(*ip))))
}

/// Waits until a single-machine cluster should change its address, and returns the new address.
/// `is_alone` must report whether this machine is still the only one in its cluster, because these
/// changes are only safe then:
///
/// - The machine has lost its last address. It changes to a dummy address that works without a
///   network.
/// - The machine had no default route, so its address was only a guess. It changes to the default
///   route's address, no matter how late that route appears.
pub fn moved_alone(
    current: IpAddr,
    is_alone: impl Fn() -> bool,
) -> impl Future<Output = anyhow::Result<IpAddr>> {
    let family = Family::of(current);
    let is_guess = default_route_address(family).is_none();
    wait_for_address(family, move || {
        let found = match best_address(family) {
            None if !machine_has_address(current)? => family.offline(),
            Some(best) if is_guess && default_route_address(family) == Some(best) => best,
            _ => current,
        };
        Ok((found != current && is_alone()).then_some(found))
    })
}

/// Waits until the interface that has `address` also has an address of `family`, and returns that
/// address.
pub async fn gained(address: IpAddr, family: Family) -> anyhow::Result<IpAddr> {
    wait_for_address(family, || Ok(beside(address, family))).await
}

/// Waits until the machine gains or loses an IP address, so that the result of [`all`] differs from
/// `known`. Returns the new list of addresses.
pub async fn all_changed(known: &[IpAddr]) -> anyhow::Result<Vec<IpAddr>> {
    let groups = [MulticastGroup::Ipv4Ifaddr, MulticastGroup::Ipv6Ifaddr];
    retry_on_netlink_notifications(&groups, BURST_DELAY, || {
        Ok(Some(all()).filter(|all| all != known))
    })
    .await
}

/// Calls `find` immediately, and again after each change of addresses or routes, until `find`
/// returns an address.
async fn wait_for_address(
    family: Family,
    find: impl Fn() -> anyhow::Result<Option<IpAddr>>,
) -> anyhow::Result<IpAddr> {
    let groups = family.pick(
        [MulticastGroup::Ipv4Ifaddr, MulticastGroup::Ipv4Route],
        [MulticastGroup::Ipv6Ifaddr, MulticastGroup::Ipv6Route],
    );
    retry_on_netlink_notifications(&groups, SETTLE_DELAY, find).await
}

async fn retry_on_netlink_notifications<T>(
    groups: &[MulticastGroup],
    settle_delay: Duration,
    find: impl Fn() -> anyhow::Result<Option<T>>,
) -> anyhow::Result<T> {
    let (connection, _handle, mut notifications) =
        new_multicast_connection(groups).context("cannot listen for changes of addresses")?;
    let search = async {
        loop {
            if let Some(address) = find()? {
                return Ok(address);
            }
            let Some(Ok(_)) = notifications.next().await else {
                anyhow::bail!("the kernel no longer reports address changes");
            };
            tokio::time::sleep(settle_delay).await;
            // Discard the queued notifications, because the next call of `find` covers all of them.
            while notifications.next().now_or_never().flatten().is_some() {}
        }
    };
    tokio::select! {
        search = search => search,
        _ = connection => anyhow::bail!("the kernel no longer reports address changes"),
    }
}

fn machine_has_address(address: IpAddr) -> anyhow::Result<bool> {
    Ok(local::interface_with(address).context("cannot list the machine's addresses")?.is_some())
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::super::{DOCUMENTATION_ADDRESS, own};
    use super::*;

    #[test]
    fn the_machine_has_its_own_addresses_only() {
        assert!(machine_has_address(IpAddr::V4(Ipv4Addr::LOCALHOST)).unwrap());
        assert!(machine_has_address(own().unwrap()).unwrap());
        assert!(!machine_has_address(DOCUMENTATION_ADDRESS.ip()).unwrap());
    }

    #[test]
    fn a_node_follows_a_late_vpn_but_no_lost_route() {
        let [lan, vpn, master] = [[192, 0, 2, 7], [10, 8, 0, 2], [10, 8, 0, 1]].map(IpAddr::from);
        let cases = [(lan, vpn, true), (vpn, vpn, false), (vpn, lan, false), (vpn, master, false)];
        for (current, found, moves) in cases {
            assert_eq!(
                should_change_node_address(found, current, Some(lan), master),
                moves,
                "{current} to {found}"
            );
        }
    }

    #[tokio::test]
    async fn a_lost_address_is_replaced() {
        let lost = DOCUMENTATION_ADDRESS.ip();
        let found = IpAddr::from([192, 0, 2, 7]);
        assert_eq!(moved(lost, || Ok(found)).await.unwrap(), found);
        let fallback = Ipv4Addr::LOCALHOST.into();
        assert_eq!(find_new_node_address_if_lost(fallback, || Ok(found)).unwrap(), Some(found));
        assert_eq!(find_new_node_address_if_lost(fallback, || Ok(fallback)).unwrap(), None);
    }
}
