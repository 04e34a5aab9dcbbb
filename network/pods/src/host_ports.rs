//! Host ports: forwards a port of the node to a pod that runs on the node.
//!
//! Clients outside the cluster usually have no route to a pod's address. If a container specifies a
//! `hostPort`, they can connect to that port of the node instead. A DNAT rule then rewrites the
//! destination of the connection to the pod's address and port:
//!
//! ```text
//! table ip skiff-network {
//!     chain host-ports {
//!         ip daddr 127.0.0.1 tcp dport 8080 dnat to 10.244.1.7:80 comment "0a1b2c3d4e 127.0.0.1 8080 tcp 10.244.1.7 80"
//!         udp dport 53 dnat to 10.244.1.8:5353 comment "…"
//!     }
//!     chain prerouting { type nat hook prerouting priority dstnat; ip daddr @local jump host-ports }
//!     chain output     { type nat hook output priority dstnat;     ip daddr @local jump host-ports }
//! }
//! ```
//!
//! Only the first packet of a connection passes through these chains, and a node has few host
//! ports. A simple list of rules is therefore fast enough. The rules for one specific address of
//! the node come before the rules for all addresses.
//!
//! The comment of each rule contains all data of the rule. A restarted agent reads the comments, so
//! that the host ports keep working while the agent is still finding its pods.
//!
//! A connection from the pod itself, or from the node's loopback address, also needs source NAT, so
//! that the replies find their way back. The proxy's rules do that for all translated connections.
//!
//! The kernel remembers the translation of a UDP flow for as long as packets keep arriving. So when
//! a host port moves to another pod, the agent deletes the conntrack entries of that port.
//!
//! Each IP family has these chains in its own table. Left out: the address `::1`, because its
//! packets cannot leave the loopback interface.
//!
//! This module does not check whether a pod is allowed to have host ports. A Pod Security level can
//! forbid them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::{ContainerPort, PodSpec};
use serde_json::Value;
use skiff_network_host::flows::ValidEndpoints;
use skiff_network_host::local_sets::is_local;
use skiff_network_host::nft::expr::{dnat, header, ip, jump, matches};
use skiff_network_host::nft::{Hook, Listing, Rule, Table};
use skiff_util::ip::Family;

use super::TABLE;

/// The name of the nftables chain that contains the DNAT rules for host ports.
const HOST_PORTS_CHAIN: &str = "host-ports";

/// A port of the node that a pod wants to have forwarded to one of its own ports.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostPort {
    /// The node's address on which the port is open. `None` means all addresses of the node.
    pub address: Option<IpAddr>,
    /// The port number on the node.
    pub port: u16,
    /// The protocol of the port: `tcp`, `udp` or `sctp`.
    pub protocol: &'static str,
    /// The port number in the pod that receives the forwarded connections.
    pub pod_port: u16,
}

impl HostPort {
    /// Returns the host ports of all containers of a pod, including its sidecar containers.
    pub fn all_of(spec: &PodSpec) -> Vec<Self> {
        // A sidecar is an init container that keeps running.
        let init_containers = spec.init_containers.iter().flatten();
        let sidecars = init_containers
            .filter(|container| container.restart_policy.as_deref() == Some("Always"));

        let mut host_ports = Vec::new();
        for container in sidecars.chain(&spec.containers) {
            let container_ports = container.ports.iter().flatten();
            host_ports.extend(container_ports.filter_map(Self::from_container_port));
        }
        host_ports
    }

    /// Reads the host port of a container's port. Returns `None` if no host port is requested, or
    /// if the address, protocol or a port number is invalid.
    fn from_container_port(container_port: &ContainerPort) -> Option<Self> {
        let address = match container_port.host_ip.as_deref().unwrap_or_default() {
            "" | "0.0.0.0" | "::" => None,
            text => Some(text.parse().ok()?),
        };

        let port = u16::try_from(container_port.host_port?).ok()?;
        if port == 0 {
            return None;
        }

        let protocol = nft_protocol_name(container_port.protocol.as_deref().unwrap_or("TCP"))?;
        let pod_port = u16::try_from(container_port.container_port).ok()?;
        Some(Self { address, port, protocol, pod_port })
    }
}

/// Converts a protocol name such as `TCP` to the lower-case name that nftables uses. Returns `None`
/// for an unknown protocol.
fn nft_protocol_name(name: &str) -> Option<&'static str> {
    ["tcp", "udp", "sctp"].into_iter().find(|known| known.eq_ignore_ascii_case(name))
}

/// A host port, together with the pod that receives its connections.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct HostPortForward {
    /// The key of the pod's veth pair, which identifies the pod.
    pub(super) key: String,
    pub(super) port: HostPort,
    pub(super) pod_ip: IpAddr,
}

/// Writes the text that is stored in the comment of the host port's nftables rule.
impl fmt::Display for HostPortForward {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let HostPort { address, port, protocol, pod_port } = &self.port;
        let address = address.unwrap_or(Family::of(self.pod_ip).unspecified());
        write!(f, "{} {address} {port} {protocol} {} {pod_port}", self.key, self.pod_ip)
    }
}

impl HostPortForward {
    /// Parses the text that is stored in the comment of a host port's nftables rule. Returns `None`
    /// for any other comment.
    fn from_comment(text: &str) -> Option<Self> {
        let words: Vec<&str> = text.split(' ').collect();
        let [key, address, port, protocol, pod_ip, pod_port] = words.as_slice() else {
            return None;
        };

        // In the parsed text, the addresses `0.0.0.0` and `::` mean that the host port is open on
        // all addresses of the node.
        let address: IpAddr = address.parse().ok()?;
        let address = if address.is_unspecified() { None } else { Some(address) };

        Some(Self {
            key: (*key).to_owned(),
            port: HostPort {
                address,
                port: port.parse().ok()?,
                protocol: nft_protocol_name(protocol)?,
                pod_port: pod_port.parse().ok()?,
            },
            pod_ip: pod_ip.parse().ok()?,
        })
    }
}

/// The forwarded host ports of each pod on the node, by the key of the pod's veth pair.
pub(super) type HostPortsByPod = BTreeMap<String, Vec<HostPortForward>>;

/// Reads the forwarded host ports from a listing of the pod network's nftables table.
pub(super) fn host_ports_in_listing(listing: &Listing) -> HostPortsByPod {
    let mut forwards = HostPortsByPod::new();
    for forward in listing.comments_in(HOST_PORTS_CHAIN).filter_map(HostPortForward::from_comment) {
        forwards.entry(forward.key.clone()).or_default().push(forward);
    }
    forwards
}

/// Returns the pods that UDP flows may still reach through each host port in `changed`. The caller
/// deletes the conntrack entries of flows that lead anywhere else.
pub(super) fn valid_udp_destinations<'a>(
    forwards: &HostPortsByPod,
    changed: impl Iterator<Item = &'a HostPortForward>,
) -> ValidEndpoints {
    let mut destinations = ValidEndpoints::default();
    for changed_forward in changed {
        let changed_port = &changed_forward.port;
        if changed_port.protocol != "udp" {
            continue;
        }

        // Give the changed host port an entry in `destinations`, even if no pod uses the port any
        // more. An empty entry makes the caller delete all conntrack entries of that port.
        destinations_of_port(&mut destinations, changed_port);

        // Record the destination of every pod that has a UDP host port with this number. Include
        // the pods that use another address of the node. The reason is that a host port on one
        // address takes precedence over the same port on all addresses.
        for forward in forwards.values().flatten() {
            if forward.port.protocol == "udp" && forward.port.port == changed_port.port {
                let pod_address = SocketAddr::new(forward.pod_ip, forward.port.pod_port);
                destinations_of_port(&mut destinations, &forward.port).insert(pod_address);
            }
        }
    }
    destinations
}

/// Returns the set of valid destinations for `host_port`. Adds an empty set if there is none yet.
fn destinations_of_port<'a>(
    destinations: &'a mut ValidEndpoints,
    host_port: &HostPort,
) -> &'a mut BTreeSet<SocketAddr> {
    match host_port.address {
        Some(ip) => destinations.addresses.entry(SocketAddr::new(ip, host_port.port)).or_default(),
        None => destinations.node_ports.entry(host_port.port).or_default(),
    }
}

/// Returns the nftables commands that add the chains and rules for host ports to an empty table.
pub(super) fn plan_host_port_chains(family: Family, forwards: &HostPortsByPod) -> Vec<Value> {
    let table = Table::of(family, TABLE);
    let mut commands = vec![table.add_chain(HOST_PORTS_CHAIN, None)];

    // Connections from other machines and from pods pass the `prerouting` hook. Connections from
    // the node itself pass the `output` hook.
    for hook in ["prerouting", "output"] {
        commands.push(table.add_chain(hook, Some(Hook { kind: "nat", hook, priority: -100 })));

        // The rule in `nft` syntax: `ip daddr @local jump host-ports`
        let mut statements = vec![is_local(family, "daddr", "==")];
        if family == Family::V6 {
            statements.push(matches(ip(family, "daddr"), "!=", "::1"));
        }
        statements.push(jump(HOST_PORTS_CHAIN));
        commands.push(table.rule("add", hook, &statements.into()));
    }

    commands.extend(plan_dnat_rules(forwards));
    commands
}

/// Returns the nftables commands that replace all rules of the `host-ports` chain by the rules for
/// `forwards`.
pub(super) fn plan_host_port_update(family: Family, forwards: &HostPortsByPod) -> Vec<Value> {
    let mut commands = vec![Table::of(family, TABLE).named("flush", "chain", HOST_PORTS_CHAIN)];
    commands.extend(plan_dnat_rules(forwards));
    commands
}

/// Returns the nftables commands that add one DNAT rule for each host port.
fn plan_dnat_rules(forwards: &HostPortsByPod) -> impl Iterator<Item = Value> {
    let mut sorted: Vec<&HostPortForward> = forwards.values().flatten().collect();
    // The first matching rule wins, so rules for one address come before rules for all addresses.
    sorted.sort_by_key(|forward| (forward.port.address.is_none(), *forward));
    sorted.into_iter().map(plan_dnat_rule)
}

/// Returns the command that adds the rule for one host port. In `nft` syntax, the rule is `ip daddr
/// ADDRESS tcp dport PORT dnat to POD:PORT comment "…"`.
fn plan_dnat_rule(forward: &HostPortForward) -> Value {
    let family = Family::of(forward.pod_ip);
    let HostPort { address, port, protocol, pod_port } = &forward.port;

    let mut statements = Vec::new();
    if let Some(address) = address {
        statements.push(matches(ip(family, "daddr"), "==", address.to_string()));
    }
    statements.push(matches(header(protocol, "dport"), "==", *port));
    statements.push(dnat(SocketAddr::new(forward.pod_ip, *pod_port)));

    let rule = Rule { statements, comment: Some(forward.to_string()) };
    Table::of(family, TABLE).rule("add", HOST_PORTS_CHAIN, &rule)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn udp_forward(address: Option<[u8; 4]>, port: u16) -> HostPortForward {
        let port =
            HostPort { address: address.map(Into::into), port, protocol: "udp", pod_port: 53 };
        HostPortForward { key: "0a1b2c3d4e".into(), port, pod_ip: [10, 244, 1, 7].into() }
    }

    #[test]
    fn ports_come_from_containers_and_sidecars() {
        let spec: PodSpec = serde_json::from_value(json!({
            "initContainers": [
                {"name": "i", "ports": [{"containerPort": 1, "hostPort": 1}]},
                {"name": "s", "restartPolicy": "Always", "ports": [{"containerPort": 2, "hostPort": 20}]},
            ],
            "containers": [{"name": "c", "ports": [
                {"containerPort": 3},
                {"containerPort": 4, "hostPort": 40, "hostIP": "127.0.0.1", "protocol": "UDP"},
                {"containerPort": 5, "hostPort": 50, "hostIP": "0.0.0.0"},
                {"containerPort": 6, "hostPort": 60, "hostIP": "fd00::1"},
            ]}],
        }))
        .unwrap();
        let port = |address: Option<[u8; 4]>, port, protocol, pod_port| HostPort {
            address: address.map(Into::into),
            port,
            protocol,
            pod_port,
        };
        let expected = [
            port(None, 20, "tcp", 2),
            port(Some([127, 0, 0, 1]), 40, "udp", 4),
            port(None, 50, "tcp", 5),
            HostPort { address: "fd00::1".parse().ok(), ..port(None, 60, "tcp", 6) },
        ];
        assert_eq!(HostPort::all_of(&spec), expected);
    }

    #[test]
    fn rules_are_read_back_from_their_comments() {
        for forward in [udp_forward(None, 53), udp_forward(Some([192, 0, 2, 1]), 65535)] {
            assert_eq!(HostPortForward::from_comment(&forward.to_string()), Some(forward));
        }
        for text in ["", "skiff", "k 0.0.0.0 0 icmp 10.0.0.1 1", "k 0.0.0.0 70000 tcp 10.0.0.1 1"] {
            assert_eq!(HostPortForward::from_comment(text), None, "{text}");
        }
    }

    #[test]
    fn udp_flows_are_checked_against_all_pods_of_a_port() {
        let on_all_addresses = udp_forward(None, 53);
        let on_one_address = udp_forward(Some([192, 0, 2, 1]), 53);
        let pod: SocketAddr = "10.244.1.7:53".parse().unwrap();
        let forwards = HostPortsByPod::from([("0a1b2c3d4e".into(), vec![on_one_address.clone()])]);
        let destinations = valid_udp_destinations(&forwards, [&on_all_addresses].into_iter());
        assert!(
            destinations.node_ports[&53].is_empty(),
            "no pod has the port on all addresses any more"
        );
        assert!(destinations.addresses[&"192.0.2.1:53".parse().unwrap()].contains(&pod));
        let port = HostPort { protocol: "tcp", ..on_all_addresses.port.clone() };
        let tcp = HostPortForward { port, ..on_all_addresses };
        assert_eq!(
            valid_udp_destinations(&forwards, [&tcp].into_iter()),
            ValidEndpoints::default()
        );
    }

    #[test]
    fn ports_of_one_address_come_first() {
        let forwards = HostPortsByPod::from([(
            "0a1b2c3d4e".into(),
            vec![udp_forward(None, 53), udp_forward(Some([192, 0, 2, 1]), 53)],
        )]);
        let planned = plan_host_port_update(Family::V4, &forwards);
        let rules: Vec<&Value> =
            planned[1..].iter().map(|command| &command["add"]["rule"]).collect();
        assert_eq!(rules[0]["expr"].as_array().unwrap().len(), 3);
        assert_eq!(rules[1]["expr"].as_array().unwrap().len(), 2);
        let listing: Vec<Value> = rules.iter().map(|rule| json!({"rule": rule})).collect();
        let listing = serde_json::from_value(json!({"nftables": listing})).unwrap();
        let mut read_back = host_ports_in_listing(&listing);
        read_back.values_mut().for_each(|list| list.sort());
        assert_eq!(read_back, forwards);
    }
}
