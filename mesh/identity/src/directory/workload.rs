//! The parts of a pod that the directory keeps. Pure.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use serde_json::Value;
use skiff_api::{mesh, untyped};

/// Labels of a pod.
pub type Labels = Arc<BTreeMap<String, String>>;

/// A pod with a network namespace of its own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Workload {
    /// The pod's uid.
    pub uid: String,
    /// The pod's namespace.
    pub namespace: String,
    /// The pod's name.
    pub name: String,
    /// Name of its ServiceAccount.
    pub account: String,
    /// Name of its node.
    pub node: String,
    /// Kind of its controller, with `Deployment` for that of a ReplicaSet; else `Pod`.
    pub owner_kind: String,
    /// Name of that controller, or of the pod.
    pub owner: String,
    /// The pod's labels.
    pub labels: Labels,
    /// One for each family; none before the agent reports them.
    pub addresses: Vec<IpAddr>,
    /// Named TCP ports of its containers.
    pub ports: Vec<(String, u16)>,
    /// TCP host ports: the node's address, and the pod's address behind it.
    pub host_ports: Vec<(SocketAddr, SocketAddr)>,
    /// Whether members must send it mutual TLS.
    pub is_member: bool,
}

/// A ready pod of the mesh's DaemonSet. The oldest sorts first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Process {
    created: String,
    /// The pod's name.
    pub name: String,
    /// Name of its node.
    pub node: String,
    /// The node's addresses; at least one.
    pub addresses: Vec<IpAddr>,
}

impl Workload {
    /// Reads a Pod or PodIdentity, unless it has finished or is in the host's network.
    pub fn of(pod: &Value) -> Option<Self> {
        let metadata = &pod["metadata"];
        let spec = &pod["spec"];
        let status = &pod["status"];
        let has_finished = matches!(status["phase"].as_str(), Some("Succeeded" | "Failed"));
        if has_finished || spec["hostNetwork"] == true {
            return None;
        }
        let labels = metadata["labels"].as_object().into_iter().flatten();
        let name_and_number = |port: &Value| {
            Some((port["name"].as_str()?.to_owned(), parse_port_number(&port["containerPort"])?))
        };
        let (owner_kind, owner) = owner_kind_and_name(metadata);
        Some(Self {
            uid: string_or_empty(&metadata["uid"]),
            namespace: string_or_empty(&metadata["namespace"]),
            name: string_or_empty(&metadata["name"]),
            account: string_or_empty(&spec["serviceAccountName"]),
            node: string_or_empty(&spec["nodeName"]),
            owner_kind,
            owner,
            labels: Arc::new(
                labels.map(|(key, value)| (key.clone(), string_or_empty(value))).collect(),
            ),
            addresses: parse_ip_list(&status["podIPs"]),
            ports: tcp_ports(spec).filter_map(name_and_number).collect(),
            host_ports: tcp_ports(spec)
                .filter_map(|port| host_port_mappings(port, status))
                .flatten()
                .collect(),
            is_member: condition_status(status, mesh::CONDITION) == Some("True"),
        })
    }

    /// The identity that its certificate names.
    pub fn spiffe_id(&self) -> String {
        mesh::spiffe_id(&self.namespace, &self.account)
    }
}

impl Process {
    pub(super) fn from_ready_proxy_pod(pod: &Value) -> Option<Self> {
        let metadata = &pod["metadata"];
        let spec = &pod["spec"];
        let status = &pod["status"];
        let is_ready = metadata["namespace"] == mesh::NAMESPACE
            && spec["serviceAccountName"] == mesh::NAME
            && metadata["deletionTimestamp"].is_null()
            && status["phase"] == "Running"
            && condition_status(status, "Ready").is_none_or(|status| status == "True");
        let addresses = parse_ip_list(&status["podIPs"]);
        (is_ready && !addresses.is_empty()).then(|| Self {
            created: string_or_empty(&metadata["creationTimestamp"]),
            name: string_or_empty(&metadata["name"]),
            node: string_or_empty(&spec["nodeName"]),
            addresses,
        })
    }
}

fn owner_kind_and_name(metadata: &Value) -> (String, String) {
    let Some(owner) =
        array_items(&metadata["ownerReferences"]).find(|reference| reference["controller"] == true)
    else {
        return ("Pod".to_owned(), string_or_empty(&metadata["name"]));
    };
    let kind = string_or_empty(&owner["kind"]);
    let name = string_or_empty(&owner["name"]);
    let hash = metadata["labels"]["pod-template-hash"].as_str().filter(|_| kind == "ReplicaSet");
    match hash.and_then(|hash| name.strip_suffix(hash)?.strip_suffix('-')) {
        Some(deployment) => ("Deployment".to_owned(), deployment.to_owned()),
        None => (kind, name),
    }
}

fn tcp_ports(spec: &Value) -> impl Iterator<Item = &Value> {
    let containers = array_items(&spec["containers"]).chain(array_items(&spec["initContainers"]));
    let ports = containers.flat_map(|container| array_items(&container["ports"]));
    ports.filter(|port| matches!(port["protocol"].as_str(), None | Some("TCP")))
}

/// Only the node's own addresses count: `hostIP` is the user's word, and could name any address.
fn host_port_mappings(port: &Value, status: &Value) -> Option<Vec<(SocketAddr, SocketAddr)>> {
    let host_port = parse_port_number(&port["hostPort"])?;
    let container_port = parse_port_number(&port["containerPort"])?;
    let host_ip = parse_ip(&port["hostIP"]);
    let is_bound = |node: &IpAddr| {
        host_ip
            .is_none_or(|ip| ip == *node || (ip.is_unspecified() && ip.is_ipv4() == node.is_ipv4()))
    };
    let pod_ips = parse_ip_list(&status["podIPs"]);
    let pairs = parse_ip_list(&status["hostIPs"]).into_iter().filter(is_bound).filter_map(|node| {
        let pod = pod_ips.iter().find(|pod| pod.is_ipv4() == node.is_ipv4())?;
        Some((SocketAddr::new(node, host_port), SocketAddr::new(*pod, container_port)))
    });
    Some(pairs.collect())
}

fn condition_status<'a>(status: &'a Value, type_: &str) -> Option<&'a str> {
    array_items(&status["conditions"]).find(|condition| condition["type"] == type_)?["status"]
        .as_str()
}

fn parse_ip_list(entries: &Value) -> Vec<IpAddr> {
    array_items(entries).filter_map(|entry| parse_ip(&entry["ip"])).collect()
}

fn parse_ip(value: &Value) -> Option<IpAddr> {
    Some(value.as_str()?.parse::<IpAddr>().ok()?.to_canonical())
}

fn parse_port_number(value: &Value) -> Option<u16> {
    u16::try_from(value.as_u64()?).ok().filter(|port| *port != 0)
}

fn array_items(value: &Value) -> std::slice::Iter<'_, Value> {
    untyped::items(value).iter()
}

pub(super) fn string_or_empty(value: &Value) -> String {
    untyped::text(value).to_owned()
}
