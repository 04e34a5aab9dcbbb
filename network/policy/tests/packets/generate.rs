//! Random namespaces, pods and policies.

use ipnet::IpNet;
use rand::Rng;
use rand::rngs::StdRng;
use serde_json::{Value, json};

use crate::network::addresses;

pub(crate) const PODS: usize = 9;
pub(crate) const NAMESPACES: [&str; 3] = ["x", "y", "z"];
pub(crate) const NODES: [&str; 2] = ["even", "odd"];
pub(crate) const PROTOCOLS: [&str; 3] = ["TCP", "UDP", "SCTP"];
/// Their order changes when the bytes are swapped.
pub(crate) const PORTS: [u16; 3] = [80, 255, 513];
const KEYS: [&str; 2] = ["app", "tier"];
const VALUES: [&str; 2] = ["a", "b"];

pub(crate) struct Generator(pub(crate) StdRng);

impl Generator {
    pub(crate) fn namespace(&mut self, index: usize) -> Value {
        json!({"metadata": {"name": NAMESPACES[index], "labels": self.labels()}})
    }

    pub(crate) fn pod(&mut self, host: usize) -> Value {
        let ports = VALUES.map(|name| {
            json!({"name": name, "protocol": self.pick(PROTOCOLS), "containerPort": self.pick(PORTS)})
        });
        json!({
            "metadata": {
                "namespace": NAMESPACES[host / 3], "name": format!("pod-{host}"),
                "uid": host.to_string(), "labels": self.labels(),
            },
            "spec": {"nodeName": NODES[host % 2], "containers": [{"ports": ports}]},
            "status": {"podIPs": addresses(host).map(|ip| json!({"ip": ip}))},
        })
    }

    pub(crate) fn policies(&mut self) -> Vec<Value> {
        let names = ["1st".to_owned(), "accept".into(), "a.b-c".into(), "n".repeat(253)];
        let names = names.into_iter().chain((0..).map(|number| format!("policy-{number}")));
        let mut policies: Vec<_> =
            names.take(self.below(10)).map(|name| self.policy(&name)).collect();
        // Some sets have many policies with one port each on the same pods.
        if self.below(4) == 0 {
            for policy in &mut policies {
                policy["metadata"]["namespace"] = json!(NAMESPACES[0]);
                for (rules, peers) in [("ingress", "from"), ("egress", "to")] {
                    let port = json!({"protocol": self.pick(PROTOCOLS), "port": self.pick(PORTS)});
                    policy["spec"][rules] =
                        json!([{peers: self.some(Self::peer), "ports": [port]}]);
                }
            }
        }
        policies
    }

    pub(crate) fn below(&mut self, limit: usize) -> usize {
        self.0.random_range(0..limit)
    }

    fn policy(&mut self, name: &str) -> Value {
        let types = self.pick([&["Ingress"][..], &["Egress"], &["Ingress", "Egress"]]);
        let [ingress, egress] = ["from", "to"].map(|peers| {
            self.some(|this| json!({peers: this.some(Self::peer), "ports": this.some(Self::port)}))
        });
        json!({
            "metadata": {"namespace": self.pick(NAMESPACES), "name": name},
            "spec": {
                "podSelector": self.selector(), "policyTypes": types,
                "ingress": ingress, "egress": egress,
            },
        })
    }

    fn peer(&mut self) -> Value {
        match self.below(5) {
            0 => json!({"podSelector": self.selector()}),
            1 => json!({"namespaceSelector": self.selector()}),
            2 => json!({"namespaceSelector": self.selector(), "podSelector": self.selector()}),
            _ => {
                let family = self.below(2);
                let cidr = self.network(family, [0, 3, u8::MAX]);
                let mut except = self.some(|this| this.network(family, [0, 1, 2]));
                except.retain(|net| cidr.contains(net) && *net != cidr);
                let except: Vec<_> = except.iter().map(IpNet::to_string).collect();
                json!({"ipBlock": {"cidr": cidr.to_string(), "except": except}})
            }
        }
    }

    fn network(&mut self, family: usize, host_bits: [u8; 3]) -> IpNet {
        let length = [32_u8, 128][family].saturating_sub(self.pick(host_bits));
        IpNet::new(addresses(self.below(PODS + 1))[family], length).unwrap().trunc()
    }

    fn port(&mut self) -> Value {
        let protocol = self.pick(PROTOCOLS);
        let port = self.pick(PORTS);
        match self.below(4) {
            0 => json!({"protocol": protocol}),
            1 => json!({"protocol": protocol, "port": port}),
            2 => json!({"protocol": protocol, "port": self.pick(VALUES)}),
            _ => json!({"protocol": protocol, "port": port, "endPort": port.max(self.pick(PORTS))}),
        }
    }

    fn selector(&mut self) -> Value {
        let key = self.pick(KEYS);
        let value = self.pick(VALUES);
        let expression =
            match self.pick(["", "", "labels", "In", "NotIn", "Exists", "DoesNotExist"]) {
                "" => return json!({}),
                "labels" => return json!({"matchLabels": self.labels()}),
                op @ ("In" | "NotIn") => {
                    json!({"key": key, "operator": op, "values": ["c", value]})
                }
                op => json!({"key": key, "operator": op}),
            };
        json!({"matchExpressions": [expression]})
    }

    fn labels(&mut self) -> Value {
        self.some(|this| (this.pick(KEYS), this.pick(VALUES))).into_iter().collect()
    }

    fn some<T>(&mut self, make: impl Fn(&mut Self) -> T) -> Vec<T> {
        (0..self.below(4)).map(|_| make(self)).collect()
    }

    fn pick<T: Copy, const N: usize>(&mut self, choices: [T; N]) -> T {
        choices[self.below(N)]
    }
}
