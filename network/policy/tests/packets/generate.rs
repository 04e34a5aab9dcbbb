//! Generates random namespaces, pods and NetworkPolicies for the tests.

use ipnet::IpNet;
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::{Value, json};

use crate::network::host_addresses;

pub(crate) const POD_COUNT: usize = 9;
pub(crate) const NAMESPACES: [&str; 3] = ["x", "y", "z"];
pub(crate) const NODES: [&str; 2] = ["even", "odd"];
pub(crate) const PROTOCOLS: [&str; 3] = ["TCP", "UDP", "SCTP"];
/// The ports of the test servers. These numbers sort differently if their two bytes are swapped,
/// which reveals byte-order bugs.
pub(crate) const PORTS: [u16; 3] = [80, 255, 513];
const LABEL_KEYS: [&str; 2] = ["app", "tier"];
const LABEL_VALUES: [&str; 2] = ["a", "b"];

pub(crate) struct ObjectGenerator(pub(crate) StdRng);

impl ObjectGenerator {
    pub(crate) fn random_namespace(&mut self, index: usize) -> Value {
        json!({"metadata": {"name": NAMESPACES[index], "labels": self.random_labels()}})
    }

    pub(crate) fn random_pod(&mut self, host: usize) -> Value {
        let ports = LABEL_VALUES.map(|name| {
            json!({"name": name, "protocol": self.pick_random(PROTOCOLS), "containerPort": self.pick_random(PORTS)})
        });
        json!({
            "metadata": {
                "namespace": NAMESPACES[host / 3], "name": format!("pod-{host}"),
                "uid": host.to_string(), "labels": self.random_labels(),
            },
            "spec": {"nodeName": NODES[host % 2], "containers": [{"ports": ports}]},
            "status": {"podIPs": host_addresses(host).map(|ip| json!({"ip": ip}))},
        })
    }

    pub(crate) fn random_policies(&mut self) -> Vec<Value> {
        let names = ["1st".to_owned(), "accept".into(), "a.b-c".into(), "n".repeat(253)];
        let names = names.into_iter().chain((0..).map(|number| format!("policy-{number}")));
        let mut policies: Vec<_> =
            names.take(self.random_below(10)).map(|name| self.random_policy(&name)).collect();
        // In a quarter of the cases, put all policies into one namespace and give each policy a
        // single port, so that many such policies select the same pods.
        if self.random_below(4) == 0 {
            for policy in &mut policies {
                policy["metadata"]["namespace"] = json!(NAMESPACES[0]);
                for (rules, peers) in [("ingress", "from"), ("egress", "to")] {
                    let port = json!({"protocol": self.pick_random(PROTOCOLS), "port": self.pick_random(PORTS)});
                    policy["spec"][rules] =
                        json!([{peers: self.random_list(Self::random_peer), "ports": [port]}]);
                }
            }
        }
        policies
    }

    pub(crate) fn random_below(&mut self, limit: usize) -> usize {
        self.0.random_range(0..limit)
    }

    fn random_policy(&mut self, name: &str) -> Value {
        let types = self.pick_random([&["Ingress"][..], &["Egress"], &["Ingress", "Egress"]]);
        let [ingress, egress] = ["from", "to"].map(|peers| {
            self.random_list(|this| json!({peers: this.random_list(Self::random_peer), "ports": this.random_list(Self::random_port)}))
        });
        json!({
            "metadata": {"namespace": self.pick_random(NAMESPACES), "name": name},
            "spec": {
                "podSelector": self.random_selector(), "policyTypes": types,
                "ingress": ingress, "egress": egress,
            },
        })
    }

    fn random_peer(&mut self) -> Value {
        match self.random_below(5) {
            0 => json!({"podSelector": self.random_selector()}),
            1 => json!({"namespaceSelector": self.random_selector()}),
            2 => {
                json!({"namespaceSelector": self.random_selector(), "podSelector": self.random_selector()})
            }
            _ => {
                let family = self.random_below(2);
                let cidr = self.random_network(family, [0, 3, u8::MAX]);
                let mut except = self.random_list(|this| this.random_network(family, [0, 1, 2]));
                except.retain(|net| cidr.contains(net) && *net != cidr);
                let except: Vec<_> = except.iter().map(IpNet::to_string).collect();
                json!({"ipBlock": {"cidr": cidr.to_string(), "except": except}})
            }
        }
    }

    fn random_network(&mut self, family: usize, host_bits: [u8; 3]) -> IpNet {
        let length = [32_u8, 128][family].saturating_sub(self.pick_random(host_bits));
        IpNet::new(host_addresses(self.random_below(POD_COUNT + 1))[family], length)
            .unwrap()
            .trunc()
    }

    fn random_port(&mut self) -> Value {
        let protocol = self.pick_random(PROTOCOLS);
        let port = self.pick_random(PORTS);
        match self.random_below(4) {
            0 => json!({"protocol": protocol}),
            1 => json!({"protocol": protocol, "port": port}),
            2 => json!({"protocol": protocol, "port": self.pick_random(LABEL_VALUES)}),
            _ => {
                json!({"protocol": protocol, "port": port, "endPort": port.max(self.pick_random(PORTS))})
            }
        }
    }

    fn random_selector(&mut self) -> Value {
        let key = self.pick_random(LABEL_KEYS);
        let value = self.pick_random(LABEL_VALUES);
        let expression =
            match self.pick_random(["", "", "labels", "In", "NotIn", "Exists", "DoesNotExist"]) {
                "" => return json!({}),
                "labels" => return json!({"matchLabels": self.random_labels()}),
                op @ ("In" | "NotIn") => {
                    json!({"key": key, "operator": op, "values": ["c", value]})
                }
                op => json!({"key": key, "operator": op}),
            };
        json!({"matchExpressions": [expression]})
    }

    fn random_labels(&mut self) -> Value {
        self.random_list(|this| (this.pick_random(LABEL_KEYS), this.pick_random(LABEL_VALUES)))
            .into_iter()
            .collect()
    }

    fn random_list<T>(&mut self, make: impl Fn(&mut Self) -> T) -> Vec<T> {
        (0..self.random_below(4)).map(|_| make(self)).collect()
    }

    fn pick_random<T: Copy, const N: usize>(&mut self, choices: [T; N]) -> T {
        choices[self.random_below(N)]
    }
}
