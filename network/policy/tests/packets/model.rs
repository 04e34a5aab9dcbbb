//! The specification of NetworkPolicy over plain JSON. Shares no code with the crate.

use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::Value;

use crate::network::addresses;

#[derive(Default)]
pub(crate) struct Cluster {
    pub(crate) namespaces: Vec<Value>,
    /// Pods by host number. Hosts beyond them are outside the cluster.
    pub(crate) pods: Vec<Value>,
    pub(crate) policies: Vec<Value>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Probe {
    pub(crate) from: usize,
    pub(crate) to: usize,
    /// 0 for IPv4, 1 for IPv6.
    pub(crate) family: usize,
    pub(crate) protocol: &'static str,
    pub(crate) port: u16,
}

impl Cluster {
    pub(crate) fn allows(&self, probe: Probe) -> bool {
        self.side_allows(probe, probe.from, probe.to, ["Egress", "egress", "to"])
            && self.side_allows(probe, probe.to, probe.from, ["Ingress", "ingress", "from"])
    }

    fn side_allows(&self, probe: Probe, own: usize, other: usize, words: [&str; 3]) -> bool {
        let [type_, rules, peers] = words;
        let Some(pod) = self.pods.get(own) else { return true };
        let applies = |policy: &&Value| {
            namespace(policy) == namespace(pod)
                && list(&policy["spec"]["policyTypes"]).any(|one| one == type_)
                && selects(&policy["spec"]["podSelector"], pod)
        };
        let policies: Vec<_> = self.policies.iter().filter(applies).collect();
        let address = addresses(other)[probe.family];
        policies.is_empty()
            || policies.iter().flat_map(|policy| list(&policy["spec"][rules])).any(|rule| {
                empty_or_any(&rule["ports"], |port| self.is_port(port, probe))
                    && empty_or_any(&rule[peers], |peer| self.is_peer(peer, pod, other, address))
            })
    }

    fn is_peer(&self, peer: &Value, own: &Value, other: usize, address: IpAddr) -> bool {
        if let Some(block) = peer.get("ipBlock") {
            let has =
                |net: &Value| net.as_str().unwrap().parse::<IpNet>().unwrap().contains(&address);
            return has(&block["cidr"]) && !list(&block["except"]).any(has);
        }
        let Some(pod) = self.pods.get(other) else { return false };
        let home = self.namespaces.iter().find(|one| one["metadata"]["name"] == *namespace(pod));
        let is_in_scope = match peer.get("namespaceSelector") {
            Some(selector) => selects(selector, home.unwrap()),
            None => namespace(pod) == namespace(own),
        };
        is_in_scope && selects(&peer["podSelector"], pod)
    }

    fn is_port(&self, entry: &Value, probe: Probe) -> bool {
        match &entry["port"] {
            _ if entry["protocol"] != probe.protocol => false,
            Value::Null => true,
            Value::Number(first) => {
                let first = first.as_u64().unwrap();
                (first..=entry["endPort"].as_u64().unwrap_or(first)).contains(&probe.port.into())
            }
            name => self.pods.get(probe.to).is_some_and(|pod| {
                list(&pod["spec"]["containers"][0]["ports"]).any(|port| {
                    port["name"] == *name
                        && port["protocol"] == probe.protocol
                        && port["containerPort"] == probe.port
                })
            }),
        }
    }
}

fn selects(selector: &Value, object: &Value) -> bool {
    let labels = &object["metadata"]["labels"];
    let mut pairs = selector["matchLabels"].as_object().into_iter().flatten();
    pairs.all(|(key, value)| labels[key] == *value)
        && list(&selector["matchExpressions"]).all(|one| {
            let label = &labels[one["key"].as_str().unwrap()];
            match one["operator"].as_str().unwrap() {
                "In" => list(&one["values"]).any(|value| value == label),
                "NotIn" => list(&one["values"]).all(|value| value != label),
                "Exists" => !label.is_null(),
                _ => label.is_null(),
            }
        })
}

fn namespace(object: &Value) -> &Value {
    &object["metadata"]["namespace"]
}

fn empty_or_any(entries: &Value, matches: impl Fn(&Value) -> bool) -> bool {
    list(entries).next().is_none() || list(entries).any(matches)
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}
