//! A compact form of pods with only what NetworkPolicies need: labels, addresses and named ports.

use std::net::IpAddr;

use serde_json::Value;

use crate::name::Name;
use crate::object::{PodObject, PodStatus};
use crate::policy::Protocol;
use crate::selector::{LabelMap, Labels};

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
        Self::from_object(PodObject::read(pod))
    }

    pub(crate) fn from_object(PodObject { metadata, spec, status }: PodObject) -> Option<Self> {
        if spec.host_network || matches!(&*status.phase, "Succeeded" | "Failed") {
            return None;
        }
        let containers = spec.containers.into_iter().chain(spec.init_containers);
        let named_ports = containers.flat_map(|container| container.ports).filter_map(|port| {
            let protocol = Protocol::parse_or_tcp(port.protocol.as_deref())?;
            Some((port.name?, protocol, port.container_port?))
        });
        let mirrored_uid = metadata.annotations.mirrored_uid;
        Some(Self {
            name: Name { namespace: metadata.namespace, name: metadata.name },
            node: spec.node_name,
            addresses: parse_pod_ips(&status),
            is_mirror: mirrored_uid.is_some(),
            uid: mirrored_uid.unwrap_or(metadata.uid),
            labels: metadata.labels,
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
            labels: Labels::single("k8s-app", "kube-dns"),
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
            labels: Labels::single(GATEWAY_LABEL, GATEWAY_NAME),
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

pub(crate) fn is_gateway(pod: &PodObject) -> bool {
    pod.spec.host_network
        && &*pod.metadata.namespace == "kube-system"
        && pod.metadata.labels.label(GATEWAY_LABEL) == Some(GATEWAY_NAME)
}

pub(crate) fn parse_pod_ips(status: &PodStatus) -> Box<[IpAddr]> {
    status.pod_ips.iter().filter_map(|entry| entry.ip.parse::<IpAddr>().ok()).collect()
}
