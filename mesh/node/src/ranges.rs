//! Watches the ServiceCIDRs, which define the address ranges of cluster IPs.
//!
//! The nftables rules in each pod redirect these whole ranges to the mesh proxy, not single
//! addresses. So even the first connection to a new Service reaches the proxy, without waiting for
//! an update of the rules.

use std::net::IpAddr;

use ipnet::IpNet;
use kube::runtime::watcher::Config;
use serde::Deserialize;
use serde_json::Value;
use skiff_api::{meta, untyped};
use skiff_client::{Api, Change, Delays, Reflector};
use skiff_mesh_identity::warn_seldom;
use tokio::sync::watch;

/// The address ranges of all ServiceCIDRs in the cluster.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ServiceRanges {
    /// Each address range, together with the name of its ServiceCIDR.
    ranges: Vec<(String, IpNet)>,
}

#[derive(Default, Deserialize)]
struct ServiceCidrSpec<'a> {
    #[serde(borrow)]
    cidrs: Vec<&'a str>,
}

impl ServiceRanges {
    pub(crate) fn iter(&self) -> impl Iterator<Item = IpNet> {
        self.ranges.iter().map(|(_, range)| *range)
    }

    /// Returns the cluster IP of the Service `kubernetes`, which is the first address of the
    /// primary range. Returns `None` while that range is unknown.
    pub(crate) fn api_server_ip(&self) -> Option<IpAddr> {
        let (_, range) = self.ranges.iter().find(|(name, _)| name == "kubernetes")?;
        range.hosts().find(|ip| *ip != range.network())
    }

    pub(crate) fn apply(&mut self, change: Change<Value>) {
        match change {
            Change::Listing => self.ranges.clear(),
            Change::Listed(_) => {}
            Change::Delete(object) => {
                self.ranges.retain(|(cidr_name, _)| cidr_name != meta::name(&object));
            }
            Change::Put(object) => {
                let name = meta::name(&object);
                self.ranges.retain(|(cidr_name, _)| cidr_name != name);
                let spec: ServiceCidrSpec = untyped::view_spec(&object).unwrap_or_default();
                let ranges = spec.cidrs.into_iter().filter_map(|range| range.parse().ok());
                self.ranges.extend(ranges.map(|range| (name.to_owned(), range)));
            }
        }
    }
}

/// Watches the ServiceCIDRs, and sends their ranges to `ranges_tx` after each change. Never
/// returns.
///
/// Nothing is sent while the primary range is missing, because the masters will create that range
/// again.
pub(crate) async fn watch_service_ranges(
    client: kube::Client,
    ranges_tx: watch::Sender<Option<ServiceRanges>>,
) {
    let api = Api::of_resource(client, "networking.k8s.io", "v1", "servicecidrs", "");
    let events = skiff_client::watch(api, Config::default(), Delays::ONE_SECOND);
    let mut changes = Reflector::over("servicecidrs", events).logging(warn_seldom);
    let mut ranges = ServiceRanges::default();
    loop {
        ranges.apply(changes.next().await);
        if !changes.is_listing() && ranges.api_server_ip().is_some() {
            ranges_tx.send_replace(Some(ranges.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_api_server_has_the_first_address_of_the_primary_range() {
        let object = |name, cidrs| json!({"metadata": {"name": name}, "spec": {"cidrs": cidrs}});
        let mut ranges = ServiceRanges::default();
        ranges.apply(Change::Put(object("extra", vec!["10.1.0.0/24"])));
        assert_eq!(ranges.api_server_ip(), None);
        for (cidrs, expected) in [
            (vec!["10.96.0.0/12", "fd00::/112"], "10.96.0.1"),
            (vec!["fd00::/112", "10.96.0.0/12"], "fd00::1"),
        ] {
            ranges.apply(Change::Put(object("kubernetes", cidrs)));
            assert_eq!(ranges.api_server_ip(), expected.parse().ok());
            assert_eq!(ranges.iter().count(), 3);
        }
        ranges.apply(Change::Delete(object("extra", vec![])));
        assert_eq!(ranges.iter().count(), 2);
    }
}
