//! Host ports: forwards a port of the node to a pod on it.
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
//! Only the first packet of a connection passes these chains, and a node has few host
//! ports, so a linear list is fast enough. Rules for one address come before those for
//! all.
//!
//! A rule's comment contains all its data. A restarted agent reads it back, so that
//! ports keep working while it finds its pods.
//!
//! Replies to connections from the pod itself and from the node's loopback need source
//! NAT; the proxy's rules do that for all translated connections.
//!
//! The kernel keeps the translation of a UDP flow while packets continue. When a port's
//! pod changes, the agent deletes these conntrack entries.
//!
//! Each IP family has these chains in its table. Left out: `::1`, whose packets cannot
//! leave the loopback.
//!
//! Nothing here asks whether a pod may have host ports. A Pod Security level refuses them.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use k8s_openapi::api::core::v1::{ContainerPort, PodSpec};
use serde_json::Value;
use skiff_hostnet::flows::Judged;
use skiff_hostnet::local_sets::is_local;
use skiff_hostnet::nft::expr::{dnat, header, ip, jump, matches};
use skiff_hostnet::nft::{Hook, Rule, Table, objects};
use skiff_ip::Family;

use super::TABLE;

/// The chain with the translations.
const CHAIN: &str = "host-ports";

/// A host port that a pod requests.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostPort {
    /// The node's address; `None` for all.
    pub address: Option<IpAddr>,
    /// The node's port.
    pub port: u16,
    /// `tcp`, `udp` or `sctp`.
    pub protocol: &'static str,
    /// The pod's port.
    pub pod_port: u16,
}

impl HostPort {
    /// The host ports of a pod's containers, sidecars among them.
    pub fn all_of(spec: &PodSpec) -> Vec<Self> {
        let sidecars = spec.init_containers.iter().flatten();
        let sidecars = sidecars.filter(|init| init.restart_policy.as_deref() == Some("Always"));
        let ports = sidecars.chain(&spec.containers).flat_map(|one| one.ports.iter().flatten());
        ports.filter_map(Self::of).collect()
    }

    /// `None` for a port without a host port, and for an invalid address.
    fn of(port: &ContainerPort) -> Option<Self> {
        let address = match port.host_ip.as_deref().unwrap_or_default() {
            "" | "0.0.0.0" | "::" => None,
            text => Some(text.parse().ok()?),
        };
        Some(Self {
            address,
            port: port.host_port.and_then(|port| u16::try_from(port).ok()).filter(|at| *at > 0)?,
            protocol: protocol(port.protocol.as_deref().unwrap_or("TCP"))?,
            pod_port: u16::try_from(port.container_port).ok()?,
        })
    }
}

fn protocol(name: &str) -> Option<&'static str> {
    ["tcp", "udp", "sctp"].into_iter().find(|known| known.eq_ignore_ascii_case(name))
}

/// A host port with its pod.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Forward {
    /// The key of the pod's veth pair.
    pub(super) key: String,
    pub(super) port: HostPort,
    pub(super) pod: IpAddr,
}

impl fmt::Display for Forward {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let HostPort { address, port, protocol, pod_port } = &self.port;
        let address = address.unwrap_or(Family::of(self.pod).unspecified());
        write!(f, "{} {address} {port} {protocol} {} {pod_port}", self.key, self.pod)
    }
}

impl FromStr for Forward {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let words: Vec<&str> = text.split(' ').collect();
        let [key, address, port, name, pod, pod_port] = words.as_slice() else { return Err(()) };
        let address: IpAddr = address.parse().map_err(drop)?;
        Ok(Self {
            key: (*key).to_owned(),
            port: HostPort {
                address: (!address.is_unspecified()).then_some(address),
                port: port.parse().map_err(drop)?,
                protocol: protocol(name).ok_or(())?,
                pod_port: pod_port.parse().map_err(drop)?,
            },
            pod: pod.parse().map_err(drop)?,
        })
    }
}

/// All host ports of a node's pods, by the keys of their veth pairs.
pub(super) type Forwards = BTreeMap<String, Vec<Forward>>;

/// The forwards in a listing of our table.
pub(super) fn observed_forwards(table: &Value) -> Forwards {
    let mut found = Forwards::new();
    let rules = objects(table).filter_map(|object| object.get("rule"));
    let ours = rules.filter(|rule| rule["chain"] == CHAIN);
    for forward in ours.filter_map(|rule| rule["comment"].as_str()?.parse::<Forward>().ok()) {
        found.entry(forward.key.clone()).or_default().push(forward);
    }
    found
}

/// Valid destinations of UDP flows to the ports of `changed`.
pub(super) fn judge_flows<'a>(
    forwards: &Forwards,
    changed: impl Iterator<Item = &'a Forward>,
) -> Judged {
    let mut judged = Judged::default();
    let mut judge = |port: &HostPort, endpoint: Option<SocketAddr>| {
        let endpoints = match port.address {
            Some(ip) => judged.addresses.entry(SocketAddr::new(ip, port.port)).or_default(),
            None => judged.node_ports.entry(port.port).or_default(),
        };
        endpoints.extend(endpoint);
    };
    for changed in changed.map(|forward| &forward.port).filter(|port| port.protocol == "udp") {
        judge(changed, None);
        // All forwards with this port number, since one for a specific address takes
        // precedence.
        let same = |port: &HostPort| port.protocol == "udp" && port.port == changed.port;
        for forward in forwards.values().flatten().filter(|forward| same(&forward.port)) {
            judge(&forward.port, Some(SocketAddr::new(forward.pod, forward.port.pod_port)));
        }
    }
    judged
}

/// Commands that add these chains to a table without them.
pub(super) fn plan_chains(family: Family, forwards: &Forwards) -> Vec<Value> {
    let table = Table::of(family, TABLE);
    let mut commands = vec![table.add_chain(CHAIN, None)];
    for hook in ["prerouting", "output"] {
        commands.push(table.add_chain(hook, Some(Hook { kind: "nat", hook, priority: -100 })));
        let mut to_node = vec![is_local(family, "daddr", "==")];
        to_node.extend(family.pick(None, Some(matches(ip(family, "daddr"), "!=", "::1"))));
        to_node.push(jump(CHAIN));
        commands.push(table.rule("add", hook, &to_node.into()));
    }
    commands.extend(plan_rules(forwards));
    commands
}

/// Commands that replace the content of the chain by `forwards`.
pub(super) fn plan_forwards(family: Family, forwards: &Forwards) -> Vec<Value> {
    let mut commands = vec![Table::of(family, TABLE).named("flush", "chain", CHAIN)];
    commands.extend(plan_rules(forwards));
    commands
}

fn plan_rules(forwards: &Forwards) -> impl Iterator<Item = Value> {
    let mut all: Vec<&Forward> = forwards.values().flatten().collect();
    all.sort_by_key(|forward| (forward.port.address.is_none(), *forward));
    all.into_iter().map(rule)
}

/// `ip daddr ADDRESS tcp dport PORT dnat to POD:PORT comment "…"`
fn rule(forward: &Forward) -> Value {
    let family = Family::of(forward.pod);
    let HostPort { address, port, protocol, pod_port } = &forward.port;
    let of_address = address.map(|address| matches(ip(family, "daddr"), "==", address.to_string()));
    let mut statements = Vec::from_iter(of_address);
    statements.push(matches(header(protocol, "dport"), "==", *port));
    statements.push(dnat(SocketAddr::new(forward.pod, *pod_port)));
    let rule = Rule { statements, comment: Some(forward.to_string()) };
    Table::of(family, TABLE).rule("add", CHAIN, &rule)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn forward(address: Option<[u8; 4]>, port: u16) -> Forward {
        let port =
            HostPort { address: address.map(Into::into), port, protocol: "udp", pod_port: 53 };
        Forward { key: "0a1b2c3d4e".into(), port, pod: [10, 244, 1, 7].into() }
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
        for forward in [forward(None, 53), forward(Some([192, 0, 2, 1]), 65535)] {
            assert_eq!(forward.to_string().parse(), Ok(forward));
        }
        for text in ["", "skiff", "k 0.0.0.0 0 icmp 10.0.0.1 1", "k 0.0.0.0 70000 tcp 10.0.0.1 1"] {
            assert_eq!(text.parse::<Forward>(), Err(()), "{text}");
        }
    }

    #[test]
    fn udp_flows_are_checked_against_all_pods_of_a_port() {
        let all = forward(None, 53);
        let one = forward(Some([192, 0, 2, 1]), 53);
        let pod: SocketAddr = "10.244.1.7:53".parse().unwrap();
        let forwards = Forwards::from([("0a1b2c3d4e".into(), vec![one.clone()])]);
        let judged = judge_flows(&forwards, [&all].into_iter());
        assert!(judged.node_ports[&53].is_empty(), "its pod has gone");
        assert!(judged.addresses[&"192.0.2.1:53".parse().unwrap()].contains(&pod));
        let port = HostPort { protocol: "tcp", ..all.port.clone() };
        let tcp = Forward { port, ..all };
        assert_eq!(judge_flows(&forwards, [&tcp].into_iter()), Judged::default());
    }

    #[test]
    fn ports_of_one_address_come_first() {
        let forwards = Forwards::from([(
            "0a1b2c3d4e".into(),
            vec![forward(None, 53), forward(Some([192, 0, 2, 1]), 53)],
        )]);
        let planned = plan_forwards(Family::V4, &forwards);
        let rules: Vec<&Value> = planned[1..].iter().map(|one| &one["add"]["rule"]).collect();
        assert_eq!(rules[0]["expr"].as_array().unwrap().len(), 3);
        assert_eq!(rules[1]["expr"].as_array().unwrap().len(), 2);
        let listing: Vec<Value> = rules.iter().map(|rule| json!({"rule": rule})).collect();
        let mut read = observed_forwards(&json!({"nftables": listing}));
        read.values_mut().for_each(|list| list.sort());
        assert_eq!(read, forwards);
    }
}
