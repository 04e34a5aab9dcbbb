//! Overlaps between the cluster's address ranges and those that the machine uses.
//!
//! An overlap stops only a first start. A machine that is part of a cluster keeps starting, with
//! a warning: its own routes win, and some pods or Services may be out of its reach.

use std::fmt;
use std::path::Path;

use anyhow::{Context, bail};
use ipnet::IpNet;
use skiff_hostnet::survey::{self, Used, overlap};
use skiff_lifecycle::disk;
use skiff_lifecycle::ranges::Ranges;
use tracing::warn;

use crate::skiff::args::ClusterArgs;

/// A range of the cluster with something of the machine in it, or around it.
#[derive(Debug)]
pub(crate) struct Overlap<'a> {
    /// The flag that sets the range.
    pub(crate) flag: &'static str,
    range: IpNet,
    used: &'a Used,
}

const POD_RANGE_FLAG: &str = "--cluster-cidr";

impl Overlap<'_> {
    /// A wider route, such as one to 10.0.0.0/8, does not show that the range is in use.
    fn is_inside_cluster_range(&self) -> bool {
        self.range.contains(&self.used.net())
    }
}

impl fmt::Display for Overlap<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "this machine's {} overlaps with {} {}", self.used, self.flag, self.range)
    }
}

/// The ranges that the machine uses.
pub(crate) async fn ranges_used_by_machine() -> anyhow::Result<Vec<Used>> {
    survey::used().await.context("cannot read this machine's routes")
}

/// The overlaps with networks. In a running cluster, peers may be its own Services.
pub(crate) fn overlaps_with_networks(ranges: Ranges, used: &[Used]) -> Vec<Overlap<'_>> {
    let mut overlaps = find_overlaps(ranges, used);
    overlaps.retain(|overlap| matches!(overlap.used, Used::Network(..)));
    overlaps.dedup_by_key(|overlap| overlap.range);
    overlaps
}

/// Logs the overlaps with networks.
pub(crate) fn log_overlaps(ranges: Ranges, used: &[Used]) {
    for overlap in overlaps_with_networks(ranges, used) {
        warn!("{overlap}; an address that both use reaches only one of them");
    }
}

/// Refuses to create a cluster in ranges that the machine uses. Changes nothing.
pub(crate) async fn check_new_cluster_ranges(
    data_dir: &Path,
    cluster: &ClusterArgs,
) -> anyhow::Result<()> {
    // An etcd may hold a cluster already.
    if cluster.store.store.is_some() || disk::has_cluster(data_dir) || disk::has_joined(data_dir) {
        return Ok(());
    }
    let used = ranges_used_by_machine().await?;
    let ranges = Ranges::plan(cluster.ranges.wanted(), None, &used)?;
    if let Some(overlap) =
        find_overlaps(ranges, &used).into_iter().find(Overlap::is_inside_cluster_range)
    {
        bail!("{overlap}; choose a free range with {}", overlap.flag);
    }
    Ok(())
}

/// Refuses the first start of a node that uses addresses of the pods. The service range is no
/// reason: the proxy lets the machine's own traffic pass.
pub(crate) fn check_new_node_ranges(
    data_dir: &Path,
    ranges: Ranges,
    used: &[Used],
) -> anyhow::Result<()> {
    // The proxy and the pod network create this directory.
    let is_first = !data_dir.join("network").exists();
    let found = find_overlaps(ranges, used)
        .into_iter()
        .find(|overlap| overlap.flag == POD_RANGE_FLAG && overlap.is_inside_cluster_range());
    if let Some(overlap) = found.filter(|_| is_first) {
        bail!(
            "{overlap}, and routes to pods could cut it off; remove or renumber it, \
             or create the cluster with another {POD_RANGE_FLAG}"
        );
    }
    log_overlaps(ranges, used);
    Ok(())
}

fn find_overlaps(ranges: Ranges, used: &[Used]) -> Vec<Overlap<'_>> {
    let mut overlaps = Vec::new();
    for (flag, cidrs) in [(POD_RANGE_FLAG, ranges.cluster), ("--service-cidr", ranges.service)] {
        for range in cidrs.iter() {
            let shared = used.iter().filter(|used| overlap(used.net(), range));
            overlaps.extend(shared.map(|used| Overlap { flag, range, used }));
        }
    }
    overlaps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_node_within_the_pods_range_is_refused() {
        let ranges = Ranges::of_new_cluster(skiff_ip::Family::V4, &[]);
        let network = |net: &str| Used::Network(net.parse().unwrap(), None);
        let new = tempfile::tempdir().unwrap();
        let old = tempfile::tempdir().unwrap();
        std::fs::create_dir(old.path().join("network")).unwrap();
        // The refusal of a new node, and the number of warnings.
        let cases = [
            (network("192.168.0.0/24"), false, 0),
            (network("10.100.0.0/24"), false, 1),
            (network("10.0.0.0/8"), false, 2),
            (network("10.244.0.0/16"), true, 1),
            (Used::Peer([10, 244, 0, 7].into()), true, 0),
        ];
        for (used, refused, warnings) in cases {
            let used = [used];
            assert_eq!(
                check_new_node_ranges(new.path(), ranges, &used).is_err(),
                refused,
                "{used:?}"
            );
            assert_eq!(overlaps_with_networks(ranges, &used).len(), warnings, "{used:?}");
            check_new_node_ranges(old.path(), ranges, &used).unwrap();
        }
    }
}
