//! Reads the counters of network interfaces from `/proc`.

use std::fs::read_to_string;
use std::os::unix::fs::MetadataExt as _;

use jiff::Timestamp;
use serde_json::{Value, json};
use skiff_api::untyped::Place as _;

use crate::runtime::{Container, State, labels};

/// The traffic counters of one network interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct InterfaceTraffic {
    pub(super) interface: String,
    pub(super) received: Counters,
    pub(super) sent: Counters,
}

/// The counters for either the received or the sent traffic of an interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Counters {
    pub(super) bytes: u64,
    pub(super) packets: u64,
    pub(super) errors: u64,
    pub(super) drops: u64,
}

/// Returns the traffic of each network interface of a pod. The list is empty unless `sandbox` is a
/// running sandbox that has its own network namespace.
pub(super) fn pod_traffic(sandbox: &Container) -> Vec<InterfaceTraffic> {
    let State::Running { pid, .. } = &sandbox.state else { return Vec::new() };
    if sandbox.label(labels::CONTAINER) != labels::SANDBOX {
        return Vec::new();
    }
    let namespace_inode =
        |process: &str| std::fs::metadata(format!("/proc/{process}/ns/net")).map(|meta| meta.ino());
    match (namespace_inode("self"), namespace_inode(&pid.to_string())) {
        (Ok(node_inode), Ok(pod_inode)) if node_inode != pod_inode => {}
        _ => return Vec::new(),
    }
    parse_net_dev(&read_to_string(format!("/proc/{pid}/net/dev")).unwrap_or_default())
}

/// Returns the traffic of each network interface of the node. The node's ends of the pods' veth
/// pairs are left out.
pub(super) fn node_traffic(containers: &[Container]) -> Vec<InterfaceTraffic> {
    let uids = containers.iter().map(|container| container.label(labels::POD_UID));
    let pod_interfaces: Vec<_> = uids.map(skiff_network_pods::interface_name).collect();
    let mut all = parse_net_dev(&read_to_string("/proc/self/net/dev").unwrap_or_default());
    all.retain(|traffic| !pod_interfaces.contains(&traffic.interface));
    all
}

/// Parses the text of `/proc/net/dev`. Like cAdvisor, this skips the loopback interface and
/// Docker's interfaces. These can also occur in a pod, if the pod runs its own Docker.
pub(super) fn parse_net_dev(dev: &str) -> Vec<InterfaceTraffic> {
    let lines = dev.lines().filter_map(|line| line.split_once(':'));
    let interfaces = lines.filter_map(|(interface, numbers)| {
        let numbers: Vec<u64> = numbers.split_whitespace().map_while(|n| n.parse().ok()).collect();
        let from = |column: usize| {
            let &[bytes, packets, errors, drops] = numbers.get(column..)?.first_chunk()?;
            Some(Counters { bytes, packets, errors, drops })
        };
        Some(InterfaceTraffic {
            interface: interface.trim().to_owned(),
            received: from(0)?,
            sent: from(8)?,
        })
    });
    let is_inner =
        |name: &str| name == "lo" || name.starts_with("veth") || name.starts_with("docker");
    interfaces.filter(|traffic| !is_inner(&traffic.interface)).collect()
}

/// Returns the field `network` of `/stats/summary`, or `None` if there are no interfaces. The
/// top-level counters are those of `eth0`, or else of the interface that has received the most
/// bytes.
pub(super) fn summary(all: &[InterfaceTraffic]) -> Option<Value> {
    let fields = |traffic: &InterfaceTraffic| {
        json!({
            "name": traffic.interface,
            "rxBytes": traffic.received.bytes, "rxErrors": traffic.received.errors,
            "txBytes": traffic.sent.bytes, "txErrors": traffic.sent.errors,
        })
    };
    let mut main = fields(
        all.iter().max_by_key(|traffic| (traffic.interface == "eth0", traffic.received.bytes))?,
    );
    main.put(&["time"], json!(Timestamp::now()));
    main.put(&["interfaces"], Value::from_iter(all.iter().map(fields)));
    Some(main)
}
