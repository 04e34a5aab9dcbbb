//! Pods, reduced to labels, addresses and named ports.

use std::net::IpAddr;

use serde_json::{Value, json};

use crate::name::Name;
use crate::policy::Protocol;
use crate::selector::Labels;
use crate::{items, port_number, text};

/// The label of the gateway's pods in `kube-system`, and its value.
const GATEWAY_LABEL: &str = "app.kubernetes.io/name";
const GATEWAY: &str = "skiff-gateway";

/// A pod in the pod network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pod {
    /// Namespace and name.
    pub name: Name,
    /// The name of its node.
    pub node: Box<str>,
    /// Its addresses; none before it is attached.
    pub addresses: Box<[IpAddr]>,
    /// The UID that its node knows: for a mirror pod, the static pod's.
    pub(crate) uid: Box<str>,
    pub(crate) is_mirror: bool,
    pub(crate) labels: Labels,
    ports: Box<[(Box<str>, Protocol, u16)]>,
}

impl Pod {
    /// Reads a pod. `None` if it uses the host's network or has ended; the address of
    /// an ended pod may belong to another one.
    pub fn read(pod: &Value) -> Option<Self> {
        let metadata = &pod["metadata"];
        let spec = &pod["spec"];
        let status = &pod["status"];
        if spec["hostNetwork"] == true || matches!(text(&status["phase"]), "Succeeded" | "Failed") {
            return None;
        }
        let containers = items(&spec["containers"]).iter().chain(items(&spec["initContainers"]));
        let ports =
            containers.flat_map(|container| items(&container["ports"])).filter_map(|port| {
                let name = port["name"].as_str()?.into();
                Some((name, Protocol::of_port(port)?, port_number(&port["containerPort"])?))
            });
        let mirrored = metadata["annotations"]["kubernetes.io/config.mirror"].as_str();
        Some(Self {
            name: Name::of(pod),
            node: text(&spec["nodeName"]).into(),
            addresses: addresses(pod),
            uid: mirrored.unwrap_or(text(&metadata["uid"])).into(),
            is_mirror: mirrored.is_some(),
            labels: Labels::read(&metadata["labels"]),
            ports: ports.collect(),
        })
    }

    /// Cluster DNS as the pod that policies written for other clusters expect. In Skiff
    /// each node answers queries itself.
    pub fn cluster_dns() -> Self {
        Self {
            name: Name { namespace: "kube-system".into(), name: "kube-dns".into() },
            labels: Labels::read(&json!({"k8s-app": "kube-dns"})),
            ports: [("dns".into(), Protocol::Udp, 53), ("dns-tcp".into(), Protocol::Tcp, 53)]
                .into(),
            ..Self::default()
        }
    }

    /// The gateway as selectors see it.
    pub(crate) fn gateway() -> Self {
        Self {
            name: Name { namespace: "kube-system".into(), name: GATEWAY.into() },
            labels: Labels::read(&json!({GATEWAY_LABEL: GATEWAY})),
            ..Self::default()
        }
    }

    /// The numbers of its ports with this name.
    pub(crate) fn ports(&self, protocol: Protocol, name: &str) -> impl Iterator<Item = u16> {
        let named = self.ports.iter().filter(move |port| &*port.0 == name && port.1 == protocol);
        named.map(|port| port.2)
    }
}

pub(crate) fn is_gateway(pod: &Value) -> bool {
    pod["spec"]["hostNetwork"] == true
        && pod["metadata"]["namespace"] == "kube-system"
        && pod["metadata"]["labels"][GATEWAY_LABEL] == GATEWAY
}

pub(crate) fn addresses(pod: &Value) -> Box<[IpAddr]> {
    let entries = items(&pod["status"]["podIPs"]).iter();
    entries.filter_map(|entry| text(&entry["ip"]).parse().ok()).collect()
}
