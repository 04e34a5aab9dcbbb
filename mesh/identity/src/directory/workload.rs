//! Extracts the fields of a Pod object that the mesh keeps in its cache of the cluster's pods. This
//! module does no I/O.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use serde_json::Value;
use skiff_api::{mesh, untyped};

use super::pod::{Address, Metadata, Pod, Port, Spec, Status};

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
    /// finished, uses the host's network, or cannot be decoded.
    pub fn of(pod: &Value) -> Option<Self> {
        Self::from_pod(&untyped::view(pod)?)
    }

    pub(super) fn from_pod(pod: &Pod) -> Option<Self> {
        let no_spec = Spec::default();
        let no_status = Status::default();
        let metadata = &pod.metadata;
        let spec = pod.spec.as_ref().unwrap_or(&no_spec);
        let status = pod.status.as_ref().unwrap_or(&no_status);
        let has_finished = matches!(status.phase, Some("Succeeded" | "Failed"));
        if has_finished || spec.host_network == Some(true) {
            return None;
        }
        let labels = metadata.labels.iter().flatten();
        let labels = labels.map(|(key, value)| ((*key).to_owned(), string_or_empty(*value)));
        let name_and_number =
            |port: &Port| Some((port.name?.to_owned(), port_number(port.container_port?)?));
        let (owner_kind, owner) = owner_kind_and_name(metadata);
        Some(Self {
            uid: string_or_empty(metadata.uid),
            namespace: string_or_empty(metadata.namespace),
            name: string_or_empty(metadata.name),
            account: string_or_empty(spec.service_account_name),
            node: string_or_empty(spec.node_name),
            owner_kind,
            owner,
            labels: Arc::new(labels.collect()),
            addresses: parse_ip_list(status.pod_ips.as_deref()),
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
    pub(super) fn from_ready_proxy_pod(pod: &Pod) -> Option<Self> {
        let metadata = &pod.metadata;
        let spec = pod.spec.as_ref()?;
        let status = pod.status.as_ref()?;
        let is_ready = metadata.namespace == Some(mesh::NAMESPACE)
            && spec.service_account_name == Some(mesh::NAME)
            && metadata.deletion_timestamp.is_none()
            && status.phase == Some("Running")
            && condition_status(status, "Ready").is_none_or(|status| status == "True");
        let addresses = parse_ip_list(status.pod_ips.as_deref());
        (is_ready && !addresses.is_empty()).then(|| Self {
            created: string_or_empty(metadata.creation_timestamp),
            name: string_or_empty(metadata.name),
            node: string_or_empty(spec.node_name),
            addresses,
        })
    }
}

fn owner_kind_and_name(metadata: &Metadata) -> (String, String) {
    let mut owners = metadata.owner_references.iter().flatten();
    let Some(owner) = owners.find(|owner| owner.controller == Some(true)) else {
        return ("Pod".to_owned(), string_or_empty(metadata.name));
    };
    let kind = string_or_empty(owner.kind);
    let name = string_or_empty(owner.name);
    let hash = metadata.labels.as_ref().and_then(|labels| *labels.get("pod-template-hash")?);
    let hash = hash.filter(|_| kind == "ReplicaSet");
    match hash.and_then(|hash| name.strip_suffix(hash)?.strip_suffix('-')) {
        Some(deployment) => ("Deployment".to_owned(), deployment.to_owned()),
        None => (kind, name),
    }
}

fn tcp_ports<'a>(spec: &'a Spec<'a>) -> impl Iterator<Item = &'a Port<'a>> {
    let containers = spec.containers.iter().chain(&spec.init_containers).flatten();
    let ports = containers.flat_map(|container| container.ports.iter().flatten());
    ports.filter(|port| matches!(port.protocol, None | Some("TCP")))
}

/// Returns the pairs of node address and pod address for a container port, or `None` if the port
/// has no `hostPort`.
///
/// Only the node's own addresses are used, because the user sets `hostIP` and could enter any
/// address.
fn host_port_mappings(port: &Port, status: &Status) -> Option<Vec<(SocketAddr, SocketAddr)>> {
    let host_port = port_number(port.host_port?)?;
    let container_port = port_number(port.container_port?)?;
    let host_ip = port.host_ip.and_then(parse_ip);
    let is_bound = |node: &IpAddr| {
        host_ip
            .is_none_or(|ip| ip == *node || (ip.is_unspecified() && ip.is_ipv4() == node.is_ipv4()))
    };
    let pod_ips = parse_ip_list(status.pod_ips.as_deref());
    let node_ips = parse_ip_list(status.host_ips.as_deref());
    let pairs = node_ips.into_iter().filter(is_bound).filter_map(|node| {
        let pod = pod_ips.iter().find(|pod| pod.is_ipv4() == node.is_ipv4())?;
        Some((SocketAddr::new(node, host_port), SocketAddr::new(*pod, container_port)))
    });
    Some(pairs.collect())
}

fn condition_status<'a>(status: &Status<'a>, type_: &str) -> Option<&'a str> {
    let mut conditions = status.conditions.iter().flatten();
    conditions.find(|condition| condition.type_ == Some(type_))?.status
}

fn parse_ip_list(entries: Option<&[Address]>) -> Vec<IpAddr> {
    entries.into_iter().flatten().filter_map(|entry| parse_ip(entry.ip?)).collect()
}

fn parse_ip(text: &str) -> Option<IpAddr> {
    Some(text.parse::<IpAddr>().ok()?.to_canonical())
}

fn port_number(number: i64) -> Option<u16> {
    u16::try_from(number).ok().filter(|port| *port != 0)
}

fn string_or_empty(text: Option<&str>) -> String {
    text.unwrap_or_default().to_owned()
}
