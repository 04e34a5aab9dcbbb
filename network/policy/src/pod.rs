//! A compact form of pods with only what NetworkPolicies need: labels, addresses and named ports.

use std::net::IpAddr;

use serde_json::{Value, json};

use crate::name::Name;
use crate::policy::Protocol;
use crate::selector::Labels;
use crate::{items_or_empty, port_number, str_or_empty};

/// The key of the label that identifies the gateway's pods in `kube-system`.
const GATEWAY_LABEL: &str = "app.kubernetes.io/name";
/// The name of the gateway, which is also the value of `GATEWAY_LABEL` on its pods.
const GATEWAY_NAME: &str = "skiff-gateway";

/// A pod in the pod network, reduced to the fields that NetworkPolicies need.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pod {
    /// The pod's namespace and name.
    pub name: Name,
    /// The name of the node on which the pod runs.
    pub node: Box<str>,
    /// The pod's IP addresses. The list is empty until the pod is attached to the network.
    pub addresses: Box<[IpAddr]>,
    /// The pod's UID as its node knows it. For a mirror pod, this is the UID of the static pod.
    pub(crate) uid: Box<str>,
    pub(crate) is_mirror: bool,
    pub(crate) labels: Labels,
    named_ports: Box<[(Box<str>, Protocol, u16)]>,
}

impl Pod {
    /// Reads a pod from its JSON form. Returns `None` if the pod uses the host's network or has
    /// terminated. A terminated pod is ignored because another pod may already have its address.
    pub fn read(pod: &Value) -> Option<Self> {
        let metadata = &pod["metadata"];
        let spec = &pod["spec"];
        let status = &pod["status"];
        if spec["hostNetwork"] == true
            || matches!(str_or_empty(&status["phase"]), "Succeeded" | "Failed")
        {
            return None;
        }
        let containers = items_or_empty(&spec["containers"])
            .iter()
            .chain(items_or_empty(&spec["initContainers"]));
        let named_ports = containers
            .flat_map(|container| items_or_empty(&container["ports"]))
            .filter_map(|port| {
                let name = port["name"].as_str()?.into();
                Some((name, Protocol::of_port(port)?, port_number(&port["containerPort"])?))
            });
        let mirrored = metadata["annotations"]["kubernetes.io/config.mirror"].as_str();
        Some(Self {
            name: Name::of(pod),
            node: str_or_empty(&spec["nodeName"]).into(),
            addresses: read_pod_ips(pod),
            uid: mirrored.unwrap_or(str_or_empty(&metadata["uid"])).into(),
            is_mirror: mirrored.is_some(),
            labels: Labels::read(&metadata["labels"]),
            named_ports: named_ports.collect(),
        })
    }

    /// Returns an imaginary `kube-dns` pod that represents cluster DNS.
    ///
    /// Skiff has no DNS pods, because each node answers DNS queries itself. But policies that were
    /// written for other clusters allow DNS by selecting such a pod.
    pub fn cluster_dns() -> Self {
        Self {
            name: Name { namespace: "kube-system".into(), name: "kube-dns".into() },
            labels: Labels::read(&json!({"k8s-app": "kube-dns"})),
            named_ports: [("dns".into(), Protocol::Udp, 53), ("dns-tcp".into(), Protocol::Tcp, 53)]
                .into(),
            ..Self::default()
        }
    }

    /// Returns an imaginary pod that represents the gateway, so that selectors can be matched
    /// against the gateway's namespace and label.
    pub fn imaginary_gateway_pod() -> Self {
        Self {
            name: Name { namespace: "kube-system".into(), name: GATEWAY_NAME.into() },
            labels: Labels::read(&json!({GATEWAY_LABEL: GATEWAY_NAME})),
            ..Self::default()
        }
    }

    /// Returns the numbers of the pod's container ports that have this protocol and name.
    pub(crate) fn port_numbers_for_name(
        &self,
        protocol: Protocol,
        name: &str,
    ) -> impl Iterator<Item = u16> {
        self.named_ports
            .iter()
            .filter(move |(port_name, port_protocol, _)| {
                &**port_name == name && *port_protocol == protocol
            })
            .map(|(_, _, number)| *number)
    }
}

pub(crate) fn is_gateway(pod: &Value) -> bool {
    pod["spec"]["hostNetwork"] == true
        && pod["metadata"]["namespace"] == "kube-system"
        && pod["metadata"]["labels"][GATEWAY_LABEL] == GATEWAY_NAME
}

pub(crate) fn read_pod_ips(pod: &Value) -> Box<[IpAddr]> {
    let entries = items_or_empty(&pod["status"]["podIPs"]).iter();
    entries.filter_map(|entry| str_or_empty(&entry["ip"]).parse().ok()).collect()
}
