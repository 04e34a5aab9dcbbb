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
        let named = |port: &Value| {
            Some((port["name"].as_str()?.to_owned(), number(&port["containerPort"])?))
        };
        let (owner_kind, owner) = owner(metadata);
        Some(Self {
            uid: text(&metadata["uid"]),
            namespace: text(&metadata["namespace"]),
            name: text(&metadata["name"]),
            account: text(&spec["serviceAccountName"]),
            node: text(&spec["nodeName"]),
            owner_kind,
            owner,
            labels: Arc::new(labels.map(|(key, value)| (key.clone(), text(value))).collect()),
            addresses: addresses(&status["podIPs"]),
            ports: tcp_ports(spec).filter_map(named).collect(),
            host_ports: tcp_ports(spec).filter_map(|it| host_ports(it, status)).flatten().collect(),
            is_member: condition(status, mesh::CONDITION) == Some("True"),
        })
    }

    /// The identity that its certificate names.
    pub fn spiffe_id(&self) -> String {
        mesh::spiffe_id(&self.namespace, &self.account)
    }
}

impl Process {
    pub(super) fn of(pod: &Value) -> Option<Self> {
        let metadata = &pod["metadata"];
        let spec = &pod["spec"];
        let status = &pod["status"];
        let is_ready = metadata["namespace"] == mesh::NAMESPACE
            && spec["serviceAccountName"] == mesh::NAME
            && metadata["deletionTimestamp"].is_null()
            && status["phase"] == "Running"
            && condition(status, "Ready").is_none_or(|status| status == "True");
        let addresses = addresses(&status["podIPs"]);
        (is_ready && !addresses.is_empty()).then(|| Self {
            created: text(&metadata["creationTimestamp"]),
            name: text(&metadata["name"]),
            node: text(&spec["nodeName"]),
            addresses,
        })
    }
}

fn owner(metadata: &Value) -> (String, String) {
    let Some(owner) = list(&metadata["ownerReferences"]).find(|it| it["controller"] == true) else {
        return ("Pod".to_owned(), text(&metadata["name"]));
    };
    let kind = text(&owner["kind"]);
    let name = text(&owner["name"]);
    let hash = metadata["labels"]["pod-template-hash"].as_str().filter(|_| kind == "ReplicaSet");
    match hash.and_then(|hash| name.strip_suffix(hash)?.strip_suffix('-')) {
        Some(deployment) => ("Deployment".to_owned(), deployment.to_owned()),
        None => (kind, name),
    }
}

fn tcp_ports(spec: &Value) -> impl Iterator<Item = &Value> {
    let containers = list(&spec["containers"]).chain(list(&spec["initContainers"]));
    let ports = containers.flat_map(|container| list(&container["ports"]));
    ports.filter(|port| matches!(port["protocol"].as_str(), None | Some("TCP")))
}

/// Only the node's own addresses count: `hostIP` is the user's word, and could name any address.
fn host_ports(port: &Value, status: &Value) -> Option<Vec<(SocketAddr, SocketAddr)>> {
    let outer = number(&port["hostPort"])?;
    let inner = number(&port["containerPort"])?;
    let only = address(&port["hostIP"]);
    let is_bound = |node: &IpAddr| {
        only.is_none_or(|ip| ip == *node || (ip.is_unspecified() && ip.is_ipv4() == node.is_ipv4()))
    };
    let pods = addresses(&status["podIPs"]);
    let pairs = addresses(&status["hostIPs"]).into_iter().filter(is_bound).filter_map(|node| {
        let pod = pods.iter().find(|pod| pod.is_ipv4() == node.is_ipv4())?;
        Some((SocketAddr::new(node, outer), SocketAddr::new(*pod, inner)))
    });
    Some(pairs.collect())
}

fn condition<'a>(status: &'a Value, type_: &str) -> Option<&'a str> {
    list(&status["conditions"]).find(|condition| condition["type"] == type_)?["status"].as_str()
}

fn addresses(entries: &Value) -> Vec<IpAddr> {
    list(entries).filter_map(|entry| address(&entry["ip"])).collect()
}

fn address(value: &Value) -> Option<IpAddr> {
    Some(value.as_str()?.parse::<IpAddr>().ok()?.to_canonical())
}

fn number(value: &Value) -> Option<u16> {
    u16::try_from(value.as_u64()?).ok().filter(|port| *port != 0)
}

fn list(value: &Value) -> std::slice::Iter<'_, Value> {
    untyped::items(value).iter()
}

pub(super) fn text(value: &Value) -> String {
    untyped::text(value).to_owned()
}
