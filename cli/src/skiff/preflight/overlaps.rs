//! Detects overlaps between the cluster's address ranges and the networks that this machine uses.
//!
//! An overlap prevents only the first start. A machine that is already part of a cluster still
//! starts, with a warning. The machine's own routes then take precedence, so it may not reach some
//! pods or Services.

use std::fmt;
use std::path::Path;

use anyhow::{Context, bail};
use ipnet::IpNet;
use skiff_client::machine_problems;
use skiff_lifecycle::disk;
use skiff_lifecycle::ranges::Ranges;
use skiff_network_host::survey::{self, Used, overlap};

use crate::skiff::args::ClusterArgs;

/// An address range of the cluster that overlaps a network or an address used by this machine.
#[derive(Debug)]
pub(crate) struct AddressRangeOverlap<'a> {
    /// The flag that sets the cluster's overlapping address range: `--cluster-cidr` or
    /// `--service-cidr`.
    pub(crate) flag: &'static str,
    range: IpNet,
    used: &'a Used,
}

const POD_RANGE_FLAG: &str = "--cluster-cidr";

impl AddressRangeOverlap<'_> {
    /// Whether the machine's own network or address (`self.used`) lies completely inside the
    /// cluster's address range. If the machine only has a wider route, such as one to 10.0.0.0/8,
    /// the cluster's range may still be free.
    fn is_inside_cluster_range(&self) -> bool {
        self.range.contains(&self.used.net())
    }
}

impl fmt::Display for AddressRangeOverlap<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "this machine's {} overlaps with {} {}", self.used, self.flag, self.range)
    }
}

/// Returns the address ranges that this machine uses.
pub(crate) async fn ranges_used_by_machine() -> anyhow::Result<Vec<Used>> {
    survey::used().await.context("cannot read this machine's routes")
}

/// Finds the cluster's pod and Service address `ranges` that overlap one of this machine's
/// networks. Single addresses of the machine's peers are ignored, because in a running cluster they
/// may be the cluster's own Services.
pub(crate) fn overlaps_with_networks(
    ranges: Ranges,
    used: &[Used],
) -> Vec<AddressRangeOverlap<'_>> {
    let mut overlaps = find_overlaps(ranges, used);
    overlaps.retain(|overlap| matches!(overlap.used, Used::Network(..)));
    overlaps.dedup_by_key(|overlap| overlap.range);
    overlaps
}

/// Logs a warning and reports an Event if the cluster's ranges overlap the machine's networks.
pub(crate) fn report_overlaps(ranges: Ranges, used: &[Used]) {
    let overlaps = overlaps_with_networks(ranges, used);
    if overlaps.is_empty() {
        return;
    }
    let descriptions: Vec<String> = overlaps.iter().map(ToString::to_string).collect();
    let mut flags: Vec<&str> = overlaps.iter().map(|overlap| overlap.flag).collect();
    flags.dedup();
    let warning = format!(
        "{}; an address that is used in both ranges can be reached in only one of them. Give \
         the machine's network another address range, or create the cluster with another {}",
        descriptions.join("; "),
        flags.join(" and another ")
    );
    machine_problems::warn("AddressRangeOverlap", warning);
}

/// Refuses to bootstrap a new cluster with address ranges that this machine already uses. This
/// function changes nothing.
pub(crate) async fn check_new_cluster_ranges(
    data_dir: &Path,
    cluster: &ClusterArgs,
) -> anyhow::Result<()> {
    // Check the address ranges for overlaps only if a new cluster is about to be created. Skip the
    // check with an external etcd, because that etcd may already contain a cluster.
    if cluster.store.store.is_some() || disk::has_cluster(data_dir) || disk::has_joined(data_dir) {
        return Ok(());
    }
    let used = ranges_used_by_machine().await?;
    let ranges = Ranges::plan(cluster.ranges.requested_address_ranges(), None, &used)?;
    if let Some(overlap) =
        find_overlaps(ranges, &used).into_iter().find(AddressRangeOverlap::is_inside_cluster_range)
    {
        bail!("{overlap}; choose a free range with {}", overlap.flag);
    }
    Ok(())
}

/// Fails if a node starts for the first time, and its machine already uses IP addresses in the
/// cluster's pod range. At later starts, this is only a warning.
///
/// An overlap with the Service range is always only a warning, because Skiff's rules for Services
/// let the machine's own traffic pass.
pub(crate) fn check_new_node_ranges(
    data_dir: &Path,
    ranges: Ranges,
    used: &[Used],
) -> anyhow::Result<()> {
    // The Service proxy and the pod network create the directory `network` in the data directory.
    // If it is missing, this node has never started.
    let is_first = !data_dir.join("network").exists();
    let found = find_overlaps(ranges, used)
        .into_iter()
        .find(|overlap| overlap.flag == POD_RANGE_FLAG && overlap.is_inside_cluster_range());
    if let Some(overlap) = found.filter(|_| is_first) {
        bail!(
            "{overlap}, and the routes to pods could cut this machine off from that network; \
             remove or renumber that network, or create the cluster with another \
             {POD_RANGE_FLAG}"
        );
    }
    report_overlaps(ranges, used);
    Ok(())
}

fn find_overlaps(ranges: Ranges, used: &[Used]) -> Vec<AddressRangeOverlap<'_>> {
    let mut overlaps = Vec::new();
    for (flag, cidrs) in [(POD_RANGE_FLAG, ranges.cluster), ("--service-cidr", ranges.service)] {
        for range in cidrs.iter() {
            let shared = used.iter().filter(|used| overlap(used.net(), range));
            overlaps.extend(shared.map(|used| AddressRangeOverlap { flag, range, used }));
        }
    }
    overlaps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_node_within_the_pods_range_is_refused() {
        let ranges = Ranges::of_new_cluster(skiff_util::ip::Family::V4, &[]);
        let network = |net: &str| Used::Network(net.parse().unwrap(), None);
        let new = tempfile::tempdir().unwrap();
        let old = tempfile::tempdir().unwrap();
        std::fs::create_dir(old.path().join("network")).unwrap();
        // Each case has what the machine uses, whether a new node is refused, and the number of
        // warnings.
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
