//! Waits for changes of the machine's addresses and routes.

use std::future::pending;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::Context;
use futures::StreamExt;
use rtnetlink::{MulticastGroup, new_multicast_connection};
use skiff_hostnet::local;
use skiff_ip::{Family, is_offline};
use tokio::time::timeout;

use super::{all, beside, best_address, default_route_address, is_shared, own_in, towards};

/// Time for addresses and routes to settle after a change: DHCP renews a lease in
/// several steps.
const SETTLE_DELAY: Duration = Duration::from_secs(2);

/// Time in which notices are collected where a passing state does no harm.
const BURST_DELAY: Duration = Duration::from_millis(200);

/// Time after a start in which the default route may still arrive. A later one, such as that of
/// a tethered phone, must not take a master out of a network without a router.
const DEFAULT_ROUTE_TIMEOUT: Duration = Duration::from_secs(600);

/// Time for DHCP to replace a lost address, before one that every VM has takes its place.
const DHCP_LEASE_TIMEOUT: Duration = Duration::from_secs(30);

/// Like [`towards`], but waits for a route.
pub async fn wait_towards(peer: SocketAddr) -> anyhow::Result<IpAddr> {
    if let Ok(address) = towards(peer) {
        return Ok(address);
    }
    tracing::warn!(%peer, "there is no route to the master, waiting for the network");
    wait_for_address(Family::of(peer.ip()), || Ok(towards(peer).ok())).await
}

/// Waits until another address than `current` routes to `peer`, as when a VPN comes up after
/// the start.
pub fn rerouted(current: IpAddr, peer: SocketAddr) -> impl Future<Output = anyhow::Result<IpAddr>> {
    let family = Family::of(current);
    let default = own_in(family).ok();
    wait_for_address(family, move || {
        let found = towards(peer).ok().filter(|found| !is_shared(*found));
        Ok(found.filter(|found| should_move_to_address(*found, current, default, peer.ip())))
    })
}

/// A fall back to the default route's address means that the route to this one peer is lost.
/// The peer's own address is a floating one that has moved here.
fn should_move_to_address(
    found: IpAddr,
    current: IpAddr,
    default: Option<IpAddr>,
    peer: IpAddr,
) -> bool {
    found != current && Some(found) != default && found != peer && !is_offline(found)
}

/// Waits for a better result of [`own_in`] than `current`. Unless that has the default route it was
/// a guess, such as a VPN's address on a machine that waits for DHCP.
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

/// Waits until the machine has lost `current` and `pick` finds another address. Keeps waiting
/// while the machine has no network. An offline address, and one that every VM has, count as lost.
pub async fn moved(
    current: IpAddr,
    pick: impl Fn() -> anyhow::Result<IpAddr>,
) -> anyhow::Result<IpAddr> {
    let family = Family::of(current);
    loop {
        let found = wait_for_address(family, || find_replacement_address(current, &pick)).await?;
        if is_offline(current) || !is_shared(found) {
            return Ok(found);
        }
        let better = wait_for_address(family, || Ok(pick().ok().filter(|ip| !is_shared(*ip))));
        timeout(DHCP_LEASE_TIMEOUT, better).await.ok().transpose()?;
        if let Some(found) = find_replacement_address(current, &pick)? {
            return Ok(found);
        }
    }
}

fn find_replacement_address(
    current: IpAddr,
    pick: impl Fn() -> anyhow::Result<IpAddr>,
) -> anyhow::Result<Option<IpAddr>> {
    let is_lost = is_offline(current) || !machine_has_address(current)?;
    if !is_lost && !is_shared(current) {
        return Ok(None);
    }
    Ok(pick().ok().filter(|ip| !is_offline(*ip) && (is_lost || !is_shared(*ip))))
}

/// Waits for the moves that only a machine that `is_alone` in its cluster makes: offline when it
/// has lost its last address, and from a guess to a default route, however late that comes.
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

/// Waits until the interface with `address` has one of `family` too.
pub async fn gained(address: IpAddr, family: Family) -> anyhow::Result<IpAddr> {
    wait_for_address(family, || Ok(beside(address, family))).await
}

/// Waits until [`all`] differs from `known`.
pub async fn all_changed(known: &[IpAddr]) -> anyhow::Result<Vec<IpAddr>> {
    let groups = [MulticastGroup::Ipv4Ifaddr, MulticastGroup::Ipv6Ifaddr];
    retry_on_netlink_notifications(&groups, BURST_DELAY, || {
        Ok(Some(all()).filter(|all| all != known))
    })
    .await
}

/// Calls `find` at once and after changes of addresses or routes, until it has a result.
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
            notifications.next().await.context("the kernel no longer reports address changes")?;
            tokio::time::sleep(settle_delay).await;
            // One check covers all notifications so far.
            while notifications.try_recv().is_ok() {}
        }
    };
    tokio::select! {
        search = search => search,
        () = connection => anyhow::bail!("the kernel no longer reports address changes"),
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
                should_move_to_address(found, current, Some(lan), master),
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
        assert_eq!(find_replacement_address(fallback, || Ok(found)).unwrap(), Some(found));
        assert_eq!(find_replacement_address(fallback, || Ok(fallback)).unwrap(), None);
    }
}
