//! Extracts the fields of a Pod object that the mesh keeps in its cache of the cluster's pods. This
//! module does no I/O.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use serde_json::Value;
use skiff_api::{mesh, untyped};

/// The labels of a pod.
pub type Labels = Arc<BTreeMap<String, String>>;

/// What the mesh knows about one pod of the cluster. Pods that use the host's network have no such
/// record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Workload {
    /// The pod's UID.
    pub uid: String,
    /// The pod's namespace.
    pub namespace: String,
    /// The pod's name.
    pub name: String,
    /// The name of the pod's ServiceAccount.
    pub account: String,
    /// The name of the node on which the pod runs.
    pub node: String,
    /// The kind of the controller that owns the pod, or `Pod` if there is no controller. For a pod
    /// of a Deployment, the kind is `Deployment` and not `ReplicaSet`.
    pub owner_kind: String,
    /// The name of the controller that owns the pod, or the pod's own name if there is no
    /// controller.
    pub owner: String,
    /// The pod's labels.
    pub labels: Labels,
    /// The pod's IP addresses, one for each IP family. The list is empty until the agent reports
    /// them.
    pub addresses: Vec<IpAddr>,
    /// The name and number of each named TCP port of the pod's containers.
    pub ports: Vec<(String, u16)>,
    /// The pod's TCP host ports. In each pair, the first address is on the node. It forwards to the
    /// second address, which is the pod's.
    pub host_ports: Vec<(SocketAddr, SocketAddr)>,
    /// Whether the pod is a mesh member, so that other members must use mutual TLS to connect to
    /// it.
    pub is_member: bool,
}

/// Describes one running mesh proxy process. Each such process runs in its own pod of the mesh's
/// DaemonSet, and only ready pods count. Older proxies sort before newer ones.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Process {
    created: String,
    /// The name of the proxy's pod.
    pub name: String,
    /// The name of the node on which the proxy runs.
    pub node: String,
    /// The IP addresses of the proxy's node. There is at least one.
    pub addresses: Vec<IpAddr>,
}

impl Workload {
    /// Builds a `Workload` from the JSON of a Pod or a PodIdentity. Returns `None` if the pod has
    /// finished or uses the host's network.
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

    /// Returns the pod's SPIFFE ID, which is the identity in its certificate.
    pub fn spiffe_id(&self) -> String {
        mesh::spiffe_id(&self.namespace, &self.account)
    }
}

impl Process {
    /// Returns `None` unless the pod belongs to the mesh's DaemonSet, is ready, and has an address.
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

/// Returns the pairs of node address and pod address for a container port, or `None` if the port
/// has no `hostPort`.
///
/// Only the node's own addresses are used, because the user sets `hostIP` and could enter any
/// address.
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
