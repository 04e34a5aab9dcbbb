//! Nodes, and the gateway's own pods.

use ipnet::IpNet;
use serde::Deserialize;
use skiff_api::conditions;

use super::{Object, StatusCondition};

pub(crate) type Node = Object<NodeSpec>;
pub(crate) type Pod = Object<PodSpec>;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct NodeSpec {
    #[serde(rename = "podCIDR")]
    pub(crate) pod_cidr: String,
    #[serde(rename = "podCIDRs")]
    pod_cidrs: Vec<String>,
}

impl NodeSpec {
    /// Returns the ranges in `podCIDRs`.
    pub(crate) fn pod_ranges(&self) -> Vec<IpNet> {
        self.pod_cidrs.iter().filter_map(|range| range.parse().ok()).collect()
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct NodeStatus {
    pub(crate) addresses: Vec<NodeAddress>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct NodeAddress {
    /// An IP address or a host name.
    pub(crate) address: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodSpec {
    /// The name is empty until the pod is scheduled.
    pub(crate) node_name: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct PodStatus {
    conditions: Vec<StatusCondition>,
    #[serde(rename = "hostIPs")]
    pub(crate) host_ips: Vec<HostIp>,
}

impl PodStatus {
    pub(crate) fn is_ready(&self) -> bool {
        conditions::is_true(&self.conditions, "Ready")
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct HostIp {
    pub(crate) ip: String,
}
