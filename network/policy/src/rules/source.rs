//! Drops packets whose source address a pod has forged. This is necessary because the policy rules
//! identify peers by their address.
//!
//! A pod may send only from the addresses that the node routes to it. The nftables expression `fib`
//! could check this for each packet, but minimal kernels do not have it. So the routes are copied
//! into the table:
//!
//! ```text
//! set senders-ip { type ifname . ipv4_addr; elements = { "skiff0a1b2c3d4e" . 10.244.1.7 } }
//! chain routed-sources { iifname "skiff0a1b2c3d4e" ip saddr 10.8.0.0/24 return; drop }
//! ```
//!
//! The set contains single addresses. The chain contains whole networks that an administrator has
//! routed to a pod, for example to a VPN server. A pod whose interface is not listed yet cannot
//! send anything.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use skiff_hostnet::nft::{NftError, interface_name};
use skiff_hostnet::route;
use skiff_ip::Family;

use super::TABLE;

/// The source addresses that the pods of this node may use.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct AllowedSources {
    /// The single addresses that are routed to pods, each with the name of the pod's interface.
    addresses: BTreeSet<(String, IpAddr)>,
    /// An administrator may route a whole subnet to a pod, such as a VPN server. For each such
    /// subnet, this list has an nftables rule that lets the pod send from the subnet's addresses.
    rules: Vec<String>,
}

impl AllowedSources {
    /// Reads the routes in the calling thread's network namespace, and derives the source addresses
    /// that each pod may use.
    pub(crate) async fn observe() -> Result<Self, NftError> {
        let listed = route::list_all().await.map_err(|error| NftError::List {
            said: format!("cannot read the routes to the pods: {error}"),
        })?;
        // If several routes have the same destination, only the first counts, as in the kernel.
        // Local routes come first, followed by the main table's routes from the lowest metric up.
        let local = listed.iter().filter(|route| route::is_local(route));
        let mut routes = BTreeMap::new();
        let mut pod_interfaces = BTreeMap::new();
        for route in local.chain(listed.iter().filter(|route| route::is_main(route))) {
            let link = route::output_interface(route).filter(|_| route::is_unicast(route));
            let pod = link.and_then(|link| {
                pod_interfaces.entry(link).or_insert_with(|| pod_interface_name(link)).clone()
            });
            routes.entry(route::network(route)).or_insert(pod);
        }
        Ok(Self::from_routes(&Vec::from_iter(routes)))
    }

    /// Works out from the node's `routes` which source addresses each pod may use. Each item has a
    /// route's destination. If the route's interface belongs to a pod, the item also has that
    /// interface's name.
    fn from_routes(routes: &[(IpNet, Option<String>)]) -> Self {
        let mut sources = Self::default();
        for &(net, ref pod) in routes {
            let Some(link) = pod.clone().filter(|_| !route::is_link_local(net)) else { continue };
            if net.prefix_len() == net.max_prefix_len() {
                sources.addresses.insert((link, net.addr()));
                continue;
            }
            // The subnet `net` is routed to this pod, but more specific routes may send parts of it
            // to other interfaces. Find those parts, because the pod must not use their addresses
            // as its source.
            let elsewhere = routes.iter().filter(|other| other.1 != *pod && net.contains(&other.0));
            let ip = Family::of(net).nft();
            let mut rule = format!("iifname \"{link}\" {ip} saddr {net}");
            let excepted = IpNet::aggregate(&elsewhere.map(|other| other.0).collect());
            if !excepted.is_empty() {
                let excepted = Vec::from_iter(excepted.iter().map(IpNet::to_string));
                rule += &format!(" {ip} saddr != {{ {} }}", excepted.join(", "));
            }
            sources.rules.push(rule + " return");
        }
        sources
    }

    /// Returns the `nft` commands that replace the allowed source addresses in the kernel with
    /// `self`. The commands work even if the kernel's current addresses are not known.
    pub(crate) fn plan_replacing_allowed_sources(&self) -> String {
        let empty = format!(
            "flush set {TABLE} senders-ip\nflush set {TABLE} senders-ip6\n\
             flush chain {TABLE} routed-sources\nadd rule {TABLE} routed-sources drop\n"
        );
        empty + &self.plan_changes_from(&Self::default())
    }

    /// Returns the `nft` commands that change the allowed source addresses from `observed` to
    /// `self`.
    pub(crate) fn plan_changes_from(&self, observed: &Self) -> String {
        let mut script = String::new();
        for (verb, from, without) in [("delete", observed, self), ("add", self, observed)] {
            for (link, address) in from.addresses.difference(&without.addresses) {
                let ip = Family::of(*address).nft();
                script +=
                    &format!("{verb} element {TABLE} senders-{ip} {{ \"{link}\" . {address} }}\n");
            }
        }
        if self.rules != observed.rules {
            script += &format!("flush chain {TABLE} routed-sources\n");
            for rule in self.rules.iter().map(String::as_str).chain(["drop"]) {
                script += &format!("add rule {TABLE} routed-sources {rule}\n");
            }
        }
        script
    }
}

/// Returns the name of the interface with the index `link`, if it belongs to a pod. Returns `None`
/// for other interfaces, and for an interface that has just been deleted.
fn pod_interface_name(link: u32) -> Option<String> {
    interface_name(link).filter(|name| name.starts_with("skiff") && !name.starts_with("skiffvx"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wide_route_to_a_pod_leaves_out_what_is_routed_elsewhere() {
        let routes = [
            ("0.0.0.0/0", None),
            ("10.0.0.0/8", Some("a")),
            ("10.244.0.0/16", None),
            ("10.244.1.4/32", Some("a")),
            ("10.244.1.5/32", Some("b")),
            ("fe80::/64", Some("b")),
        ];
        let sources = AllowedSources::from_routes(
            &routes.map(|(net, pod)| (net.parse().unwrap(), pod.map(String::from))),
        );
        let expected_addresses =
            [("a".into(), [10, 244, 1, 4].into()), ("b".into(), [10, 244, 1, 5].into())];
        assert_eq!(sources.addresses, expected_addresses.into());
        assert_eq!(
            sources.rules,
            ["iifname \"a\" ip saddr 10.0.0.0/8 ip saddr != { 10.244.0.0/16 } return"]
        );
        assert_eq!(sources.plan_changes_from(&sources), "");
    }
}
