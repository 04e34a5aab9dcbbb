//! Builds the Node object of a hollow node, which is a simulated node that runs no containers.

use std::net::Ipv4Addr;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, NodeAddress, NodeSpec, NodeStatus, NodeSystemInfo, Pod};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use skiff_api::node::HOLLOW;
use skiff_api::volume::LOCAL_VOLUMES_DIR;

use crate::node::{KUBELET_VERSION, Pressures, conditions};
use crate::runtime::sandbox_image::architecture;

/// Maximum number of hollow nodes. Each node needs a /24 of pod addresses, and the address range
/// has room for this many.
pub(crate) const MAX_NODES: u32 = 1 << 14;

const PREFIX: &str = "hollow-";
/// The number of zones over which the hollow nodes are spread.
const ZONES: u32 = 3;
/// The first address of the range for the pods of simulated nodes. The range is 100.64.0.0/10,
/// which no cluster uses by default. Real agents add no routes to these pods, because simulated
/// nodes have no IP address.
const POD_NETWORK: u32 = u32::from_be_bytes([100, 64, 0, 0]);
const VOLUMES: &str = "/var/lib/skiff/volumes";
const RESOURCES: [(&str, &str); 4] =
    [("cpu", "8"), ("memory", "32Gi"), ("ephemeral-storage", "100Gi"), ("pods", "110")];

/// Returns the name of the simulated node with this number, such as `hollow-1`. The numbers start
/// at 1.
pub fn name(number: u32) -> String {
    format!("{PREFIX}{number}")
}

/// Returns the number of the hollow node to which the pod is bound, or `None` if the pod is not on
/// a hollow node.
pub(super) fn hollow_node_number(pod: &Pod) -> Option<u32> {
    pod.spec.as_ref()?.node_name.as_ref()?.strip_prefix(PREFIX)?.parse().ok()
}

/// Returns a pod address from the /24 range of the simulated node `number`. The parameter `last` is
/// the address's fourth byte.
pub(super) fn pod_address(number: u32, last: u8) -> Ipv4Addr {
    let network = number.saturating_sub(1).min(MAX_NODES) << 8;
    Ipv4Addr::from(POD_NETWORK | network | u32::from(last))
}

/// Builds the Node object of a hollow node. The object already has a podCIDR, so that the masters
/// do not assign one. The cluster's own range is only large enough for a few hundred nodes.
pub(super) fn new_node(number: u32, now: Timestamp) -> Node {
    let name = name(number);
    let zone = format!("zone-{}", number.saturating_sub(1) % ZONES + 1);
    let labels = [
        ("kubernetes.io/hostname", name.as_str()),
        ("kubernetes.io/os", "linux"),
        ("kubernetes.io/arch", architecture()),
        ("topology.kubernetes.io/zone", &zone),
        (HOLLOW, "true"),
    ];
    let labels = labels.map(|(label, value)| (label.to_owned(), value.to_owned()));
    let pods = format!("{}/24", pod_address(number, 0));
    Node {
        metadata: ObjectMeta {
            name: Some(name),
            labels: Some(labels.into()),
            // This annotation lets PersistentVolumeClaims be bound to local volumes on this node.
            // The node is only simulated, so such a volume has a PersistentVolume object but no
            // directory on any disk.
            annotations: Some([(LOCAL_VOLUMES_DIR.to_owned(), VOLUMES.to_owned())].into()),
            ..ObjectMeta::default()
        },
        spec: Some(NodeSpec {
            pod_cidr: Some(pods.clone()),
            pod_cidrs: Some(vec![pods]),
            ..NodeSpec::default()
        }),
        status: Some(ready_node_status(number, now)),
    }
}

/// Returns the status of a hollow node, which is always ready.
pub(super) fn ready_node_status(number: u32, now: Timestamp) -> NodeStatus {
    let resources = RESOURCES.map(|(name, amount)| (name.to_owned(), Quantity(amount.to_owned())));
    NodeStatus {
        addresses: Some(vec![NodeAddress { type_: "Hostname".into(), address: name(number) }]),
        allocatable: Some(resources.clone().into()),
        capacity: Some(resources.into()),
        conditions: Some(conditions(Pressures::default(), &[], &[], now)),
        node_info: Some(NodeSystemInfo {
            architecture: architecture().into(),
            container_runtime_version: "hollow://1".into(),
            kubelet_version: KUBELET_VERSION.into(),
            operating_system: "linux".into(),
            ..NodeSystemInfo::default()
        }),
        ..NodeStatus::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_have_names_zones_and_addresses() {
        let now = Timestamp::UNIX_EPOCH;
        let shown = |number| {
            let node = new_node(number, now);
            let zone = node.metadata.labels.unwrap()["topology.kubernetes.io/zone"].clone();
            (node.metadata.name.unwrap(), zone, node.spec.unwrap().pod_cidr.unwrap())
        };
        let expected = |name: &str, zone: &str, pods: &str| {
            (name.to_owned(), zone.to_owned(), pods.to_owned())
        };
        assert_eq!(shown(1), expected("hollow-1", "zone-1", "100.64.0.0/24"));
        assert_eq!(shown(300), expected("hollow-300", "zone-3", "100.65.43.0/24"));
        assert_eq!(shown(MAX_NODES), expected("hollow-16384", "zone-1", "100.127.255.0/24"));
    }
}
