//! Translates all objects into frontends, and those into a route table. Pure.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;

use skiff_api::gateway::ADMIN_PORT;
use skiff_gateway::table::{Port, Protocol, Socket, Table};

use crate::gateway_api::GatewayApi;
use crate::ingress::Ingresses;
use crate::kind::Key;
use crate::memo::{Dirty, Missing, Pass};
use crate::objects::{Changes, Objects};
use crate::policies::Policies;
use crate::services::Services;
use crate::translation::Frontend;

/// The pods that have host ports on a node, by protocol and number: `TCP/80`.
pub(crate) type HostPorts = BTreeMap<String, String>;

/// The results of all translations.
#[derive(Default)]
pub(crate) struct Model {
    services: Services,
    pub(crate) policies: Policies,
    pub(crate) ingresses: Ingresses,
    pub(crate) gateway_api: GatewayApi,
    /// Oldest first.
    pub(crate) frontends: Vec<Frontend>,
    /// Filled by translations, and emptied by the caller when it stops waiting.
    pub(crate) missing: Missing,
}

/// The sockets of a frontend's port, two for each family, as indexes into the table.
pub(crate) struct Placement {
    pub(crate) frontend: Key,
    pub(crate) port: Arc<Port>,
    /// The sockets on any free port, to which the frontend's Service leads.
    pub(crate) private: Range<usize>,
    /// The sockets on the node's port of the same number, or the reason against them.
    pub(crate) node: Result<Range<usize>, String>,
}

impl Model {
    /// Applies changes at the time `now`, in seconds since 1970. Returns the objects that
    /// have a new result; without any, the table stays as it is.
    pub(crate) fn update(&mut self, objects: &Objects, changes: &Changes, now: i64) -> Vec<Key> {
        let mut pass = Pass {
            objects,
            edited: &changes.edited,
            dirty: Dirty::default(),
            translated: Vec::new(),
            missing: &mut self.missing,
        };
        if !changes.edited.is_empty() {
            changes.edited.iter().for_each(|key| pass.dirty.add(key));
            self.policies.update(&mut pass);
            self.ingresses.update(&mut pass, &self.services, &self.policies, now);
            self.gateway_api.update(&mut pass, &self.services, &self.policies);
        }
        self.services.update(objects, &changes.endpoints);
        if !pass.translated.is_empty() {
            self.frontends = self.gateway_api.assemble();
            self.frontends.extend(self.ingresses.assemble());
            self.frontends
                .sort_by_key(|frontend| objects.get(&frontend.oldest).map(|object| object.created));
            pass.translated.extend(self.ingresses.conflicts.keys().cloned());
        }
        pass.translated
    }

    pub(crate) fn frontend(&self, key: &Key) -> Option<&Frontend> {
        self.frontends.iter().find(|frontend| frontend.key == *key)
    }

    /// The table of the node with these addresses. The oldest frontend gets a port of the node.
    pub(crate) fn plan_table(
        &self,
        objects: &Objects,
        addresses: &[IpAddr],
        host_ports: &HostPorts,
    ) -> (Table, Vec<Placement>) {
        let (mut table, mut placements, mut holders) =
            (Table::default(), Vec::new(), BTreeMap::new());
        let wildcards = Vec::from_iter(addresses.iter().map(|address| match address {
            IpAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
            IpAddr::V6(_) => IpAddr::from(Ipv6Addr::UNSPECIFIED),
        }));
        for frontend in &self.frontends {
            let wants_node_ports = frontend.wants_node_ports(objects);
            for port in &frontend.ports {
                let mut add = |name: String, addresses: &[IpAddr], number| {
                    let first = table.sockets.len();
                    table.sockets.extend(addresses.iter().map(|address| Socket {
                        name: name.clone(),
                        bind: SocketAddr::new(*address, number),
                        port: port.clone(),
                    }));
                    first..table.sockets.len()
                };
                let node = if !wants_node_ports {
                    Err("it has addresses of its own".to_owned())
                } else if is_reserved(transport(port), port.number) {
                    Err("it is reserved for the machine".to_owned())
                } else if let Some(pod) =
                    host_ports.get(&format!("{}/{}", transport(port), port.number))
                {
                    Err(format!("it is a hostPort of the pod {pod}"))
                } else {
                    match *holders.entry((transport(port), port.number)).or_insert(&frontend.oldest)
                    {
                        holder if *holder == frontend.oldest => {
                            Ok(add("node".to_owned(), &wildcards, port.number))
                        }
                        holder => Err(format!("the older {holder} has it")),
                    }
                };
                let private = add(format!("{} port {}", frontend.key, port.number), addresses, 0);
                placements.push(Placement {
                    frontend: frontend.key.clone(),
                    port: port.clone(),
                    private,
                    node,
                });
            }
        }
        (table, placements)
    }
}

/// `TCP` or `UDP`.
pub(crate) fn transport(port: &Port) -> &'static str {
    if matches!(port.protocol, Protocol::Udp(_)) { "UDP" } else { "TCP" }
}

/// Ports that a listener must not take while their owner restarts: those of system
/// services, of Skiff's API server, VXLAN, DNS and agent, and node ports.
fn is_reserved(transport: &str, port: u16) -> bool {
    match port {
        80 | 443 => false,
        8473 => transport == "UDP",
        _ => matches!(port, ..1024 | 6443 | 8472 | 10053 | 10250 | ADMIN_PORT | 30000..=32767),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_port_of_the_probe_is_free_for_tcp() {
        assert!(super::is_reserved("UDP", 8473));
        assert!(!super::is_reserved("TCP", 8473));
    }
}
