//! The specification of NetworkPolicy over plain JSON. Shares no code with the crate.

use std::collections::BTreeSet;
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
    /// The probes that both ends allow.
    pub(crate) fn allowed(&self, probes: &[Probe]) -> BTreeSet<Probe> {
        let ends = |probe: &Probe| (probe.from, probe.to, probe.family);
        let mut allowed = BTreeSet::new();
        for probes in probes.chunk_by(|a, b| ends(a) == ends(b)) {
            let (from, to, family) = ends(&probes[0]);
            let sides = [
                self.rules(from, to, family, ["Egress", "egress", "to"]),
                self.rules(to, from, family, ["Ingress", "ingress", "from"]),
            ];
            allowed.extend(probes.iter().copied().filter(|probe| {
                let has_port =
                    |rule: &&Value| empty_or_any(&rule["ports"], |port| self.is_port(port, *probe));
                sides.iter().flatten().all(|rules| rules.iter().any(has_port))
            }));
        }
        allowed
    }

    /// The rules of `own` that have `other` as a peer; `None` if no policy isolates `own`.
    fn rules(
        &self,
        own: usize,
        other: usize,
        family: usize,
        words: [&str; 3],
    ) -> Option<Vec<&Value>> {
        let [type_, rules, peers] = words;
        let pod = self.pods.get(own)?;
        let applies = |policy: &&Value| {
            namespace(policy) == namespace(pod)
                && list(&policy["spec"]["policyTypes"]).any(|one| one == type_)
                && selects(&policy["spec"]["podSelector"], pod)
        };
        let policies: Vec<_> = self.policies.iter().filter(applies).collect();
        let address = addresses(other)[family];
        let rules = policies.iter().copied().flat_map(|policy| list(&policy["spec"][rules]));
        let rules = rules.filter(|rule| {
            empty_or_any(&rule[peers], |peer| self.is_peer(peer, pod, other, address))
        });
        (!policies.is_empty()).then(|| rules.collect())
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
