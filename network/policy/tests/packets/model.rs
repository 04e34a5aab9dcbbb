//! A simple reference implementation of NetworkPolicies that works on plain JSON. It shares no code
//! with the crate, so the tests can compare the two.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::Value;

use crate::network::host_addresses;

#[derive(Default)]
pub(crate) struct Cluster {
    pub(crate) namespaces: Vec<Value>,
    /// The pods, indexed by their host number. A higher host number means a host outside the
    /// cluster.
    pub(crate) pods: Vec<Value>,
    pub(crate) policies: Vec<Value>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Probe {
    pub(crate) from: usize,
    pub(crate) to: usize,
    /// The IP family of the probe: 0 for IPv4, and 1 for IPv6.
    pub(crate) family: usize,
    pub(crate) protocol: &'static str,
    pub(crate) port: u16,
}

impl Cluster {
    /// Returns the probes that both the client's and the server's policies allow.
    pub(crate) fn allowed_probes(&self, probes: &[Probe]) -> BTreeSet<Probe> {
        let ends = |probe: &Probe| (probe.from, probe.to, probe.family);
        let mut allowed = BTreeSet::new();
        for probes in probes.chunk_by(|a, b| ends(a) == ends(b)) {
            let (from, to, family) = ends(&probes[0]);
            let sides = [
                self.rules_matching_peer(from, to, family, ["Egress", "egress", "to"]),
                self.rules_matching_peer(to, from, family, ["Ingress", "ingress", "from"]),
            ];
            allowed.extend(probes.iter().copied().filter(|probe| {
                let has_port = |rule: &&Value| {
                    empty_or_any(&rule["ports"], |port| self.matches_port(port, *probe))
                };
                sides.iter().flatten().all(|rules| rules.iter().any(has_port))
            }));
        }
        allowed
    }

    /// Returns the rules that apply to the pod `host` and accept the host `other` as a peer.
    /// Returns `None` if no policy isolates `host`.
    fn rules_matching_peer(
        &self,
        host: usize,
        other: usize,
        family: usize,
        words: [&str; 3],
    ) -> Option<Vec<&Value>> {
        let [type_, rules, peers] = words;
        let pod = self.pods.get(host)?;
        let applies = |policy: &&Value| {
            namespace_of(policy) == namespace_of(pod)
                && array_items(&policy["spec"]["policyTypes"])
                    .any(|policy_type| policy_type == type_)
                && selector_matches(&policy["spec"]["podSelector"], pod)
        };
        let policies: Vec<_> = self.policies.iter().filter(applies).collect();
        let address = host_addresses(other)[family];
        let rules = policies.iter().copied().flat_map(|policy| array_items(&policy["spec"][rules]));
        let rules = rules.filter(|rule| {
            empty_or_any(&rule[peers], |peer| self.matches_peer(peer, pod, other, address))
        });
        (!policies.is_empty()).then(|| rules.collect())
    }

    fn matches_peer(
        &self,
        peer: &Value,
        selected_pod: &Value,
        other: usize,
        address: IpAddr,
    ) -> bool {
        if let Some(block) = peer.get("ipBlock") {
            let has =
                |net: &Value| net.as_str().unwrap().parse::<IpNet>().unwrap().contains(&address);
            return has(&block["cidr"]) && !array_items(&block["except"]).any(has);
        }
        let Some(pod) = self.pods.get(other) else { return false };
        let pod_namespace = self
            .namespaces
            .iter()
            .find(|candidate| candidate["metadata"]["name"] == *namespace_of(pod));
        let is_in_scope = match peer.get("namespaceSelector") {
            Some(selector) => selector_matches(selector, pod_namespace.unwrap()),
            None => namespace_of(pod) == namespace_of(selected_pod),
        };
        is_in_scope && selector_matches(&peer["podSelector"], pod)
    }

    fn matches_port(&self, entry: &Value, probe: Probe) -> bool {
        match &entry["port"] {
            _ if entry["protocol"] != probe.protocol => false,
            Value::Null => true,
            Value::Number(first) => {
                let first = first.as_u64().unwrap();
                (first..=entry["endPort"].as_u64().unwrap_or(first)).contains(&probe.port.into())
            }
            name => self.pods.get(probe.to).is_some_and(|pod| {
                array_items(&pod["spec"]["containers"][0]["ports"]).any(|port| {
                    port["name"] == *name
                        && port["protocol"] == probe.protocol
                        && port["containerPort"] == probe.port
                })
            }),
        }
    }
}

fn selector_matches(selector: &Value, object: &Value) -> bool {
    let labels = &object["metadata"]["labels"];
    let mut pairs = selector["matchLabels"].as_object().into_iter().flatten();
    pairs.all(|(key, value)| labels[key] == *value)
        && array_items(&selector["matchExpressions"]).all(|expression| {
            let label = &labels[expression["key"].as_str().unwrap()];
            match expression["operator"].as_str().unwrap() {
                "In" => array_items(&expression["values"]).any(|value| value == label),
                "NotIn" => array_items(&expression["values"]).all(|value| value != label),
                "Exists" => !label.is_null(),
                _ => label.is_null(),
            }
        })
}

fn namespace_of(object: &Value) -> &Value {
    &object["metadata"]["namespace"]
}

fn empty_or_any(entries: &Value, matches: impl Fn(&Value) -> bool) -> bool {
    array_items(entries).next().is_none() || array_items(entries).any(matches)
}

fn array_items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}
