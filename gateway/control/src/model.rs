//! Translates all objects into frontends, and builds the routing table from these frontends. A
//! frontend is a Gateway, or all Ingresses together. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;

use skiff_api::gateway::ADMIN_PORT;
use skiff_api::mesh;
use skiff_gateway_dataplane::table::{Port, Socket, Table};

use crate::gateway_api::GatewayApi;
use crate::ingress::Ingresses;
use crate::isolation::audience::Audience;
use crate::kind::{Kind, ObjectKey};
use crate::memo::{ConfigUpdate, MissingReferences};
use crate::objects::{ObjectChanges, WatchedObjects};
use crate::policies::Policies;
use crate::ports::{Accounts, HostPortAssignments, PortUnavailable, transport_protocol};
use crate::services::Services;
use crate::translation::{
    FrontendPortGroup, HostOwners, RefusedHosts, Warnings, key_of_exposing_service,
};

/// Maps each host port that is used on a node, such as `TCP/80`, to the pod that uses the port.
pub(crate) type HostPorts = BTreeMap<String, String>;

/// The proxy configuration that the gateway has computed from all Ingresses, Gateway API objects,
/// Services and policies. The routing table is built from it.
#[derive(Default)]
pub struct GatewayModel {
    services: Services,
    pub(crate) policies: Policies,
    pub(crate) ingresses: Ingresses,
    pub(crate) gateway_api: GatewayApi,
    /// The groups of ports that accept traffic, oldest first. Each Gateway has one group, and all
    /// Ingresses together have another.
    pub frontends: Vec<FrontendPortGroup>,
    pub(crate) host_port_assignments: HostPortAssignments,
    /// The clients that may connect to each of the `frontends`.
    audiences: BTreeMap<ObjectKey, Audience>,
    accounts: Accounts,
    /// The host names that some namespaces may not use, because of the separation of accounts.
    pub(crate) refused_hosts: RefusedHosts,
    /// Warnings about conflicts over host names. A conflict can occur between several Gateways,
    /// between a Gateway and the Ingresses, or between the routes of several namespaces.
    pub(crate) warnings: Warnings,
    /// For each object, the referenced Secrets and ConfigMaps that were not found. The caller
    /// clears this map when it stops waiting for them to appear.
    pub(crate) missing: MissingReferences,
}

/// The sockets that serve one port of a Gateway or of the Ingresses, as indexes into the routing
/// table's list of sockets.
///
/// A port has up to two sockets for each IP family. One socket listens on the configured port
/// number on the node. The other, "private" socket listens on a port that the kernel picks, and
/// receives the traffic from a Service.
pub(crate) struct PortSockets {
    pub(crate) frontend: ObjectKey,
    pub(crate) port: Arc<Port>,
    /// The sockets on ports that the kernel picks. The Service in front of the Gateway or the
    /// Ingresses sends its traffic to these sockets.
    pub(crate) private: Range<usize>,
    /// The sockets that listen directly on the node, on the configured port number such as 80. If
    /// that port of the node is unavailable, this is the reason.
    pub(crate) node: Result<Range<usize>, PortUnavailable>,
}

impl GatewayModel {
    /// Translates the changed objects, and returns the objects that have a new result. If there are
    /// none, the routing table does not change. `now` is the time in seconds since 1970.
    pub fn update(
        &mut self,
        objects: &WatchedObjects,
        changes: &ObjectChanges,
        now: i64,
    ) -> Vec<ObjectKey> {
        let mut pass = ConfigUpdate::new(objects, changes, &mut self.missing);
        // The gateway checks the addresses of some Services, so that a route cannot reach the pods
        // of another namespace. Find the Services that now need this check, or no longer need it.
        let affected_services = self.services.isolation.update_address_directory(objects, changes);
        if !changes.edited.is_empty() || !affected_services.is_empty() {
            affected_services.iter().for_each(|key| pass.invalidate(key));
            self.policies.replan_changed_policies(&mut pass, &self.services.isolation);
            self.ingresses.translate_changes(&mut pass, &self.services, &self.policies, now);
            self.gateway_api.update_config_from_changed_objects(
                &mut pass,
                &self.services,
                &self.policies,
            );
        }
        self.services.update(objects, &changes.endpoints);
        let mut translated = pass.translated;
        // Always report an edit of the IngressClass to the caller, even if no Ingress exists. The
        // class sets the type of the Service in front of the Ingresses. That Service may still
        // exist after the last Ingress is deleted.
        translated.extend(changes.edited.get(&FrontendPortGroup::ingress_key()).cloned());
        translated.extend(self.read_ownership_records(objects, &changes.endpoints));
        translated.extend(self.frontends_with_new_audience(objects, changes));
        let have_accounts_changed = self.accounts.update(objects, changes);
        // An account may not use the name of a node as a host.
        let have_nodes_changed = changes.edited.iter().any(|key| key.kind == Kind::Node);
        if have_accounts_changed || (have_nodes_changed && self.accounts.are_separated()) {
            translated.push(FrontendPortGroup::ingress_key());
        }
        if !translated.is_empty() {
            translated.extend(self.assemble_gateways_and_ingresses(objects));
        }
        translated
    }

    /// Returns the frontends whose Service has got other source ranges.
    fn frontends_with_new_audience(
        &self,
        objects: &WatchedObjects,
        changes: &ObjectChanges,
    ) -> Vec<ObjectKey> {
        let changed = self.frontends.iter().filter(|frontend| {
            changes.edited.contains(&key_of_exposing_service(&frontend.key))
                && self.audiences.get(&frontend.key) != Some(&frontend.audience(objects))
        });
        changed.map(|frontend| frontend.key.clone()).collect()
    }

    /// Decides who owns each host name. Also decides which namespaces may not use a host name,
    /// because the name belongs to an account or because they are an account.
    fn separate_accounts(&mut self, objects: &WatchedObjects) -> (HostOwners, RefusedHosts) {
        if !self.accounts.are_separated() {
            return Default::default();
        }
        let ingresses = FrontendPortGroup::ingress_key();
        let mut requests = self.ingresses.host_requests(&ingresses);
        requests.extend(self.gateway_api.host_requests());
        self.accounts.assign_hosts(objects, &requests, &mut self.host_port_assignments.holders)
    }

    /// Builds the groups of ports with their routes: one group for each Gateway, and one for all
    /// Ingresses together. Then assigns the nodes' ports to these groups. Returns the objects that
    /// may have new warnings.
    fn assemble_gateways_and_ingresses(&mut self, objects: &WatchedObjects) -> Vec<ObjectKey> {
        let old_warnings = std::mem::take(&mut self.warnings);
        let (owners, refused_hosts) = self.separate_accounts(objects);
        self.refused_hosts = refused_hosts;
        self.refused_hosts.add_warnings(&mut self.warnings);
        self.frontends =
            self.gateway_api.assemble_frontends(&owners, &self.refused_hosts, &mut self.warnings);
        let old_conflicts = std::mem::take(&mut self.ingresses.conflicts);
        self.frontends.extend(self.ingresses.assemble_http_and_https_ports(
            &owners,
            &self.refused_hosts,
            &mut self.host_port_assignments.holders,
        ));
        self.frontends
            .sort_by_key(|frontend| objects.get(&frontend.oldest).map(|object| object.created));
        let audiences = self
            .frontends
            .iter()
            .map(|frontend| (frontend.key.clone(), frontend.audience(objects)));
        self.audiences = audiences.collect();
        self.host_port_assignments.assign_ports(
            objects,
            &self.frontends,
            &self.gateway_api,
            &mut self.warnings,
        );

        let new_warnings =
            self.warnings.iter().filter(|&(key, list)| old_warnings.get(key) != Some(list));
        let conflicts = self.ingresses.conflicts.iter();
        let new_conflicts = conflicts.filter(|&(key, list)| old_conflicts.get(key) != Some(list));
        // The status of a route changes too if its conflict has ended.
        let resolved = old_warnings.iter().filter(|(key, _)| !self.warnings.contains_key(key));
        new_warnings.chain(new_conflicts).chain(resolved).map(|(key, _)| key.clone()).collect()
    }

    /// The leading gateway pod records which ports and host names belong to each Gateway and to the
    /// Ingresses. This function reads these records, and returns the keys of the owners whose
    /// record has changed.
    fn read_ownership_records(
        &mut self,
        objects: &WatchedObjects,
        changed: &BTreeSet<ObjectKey>,
    ) -> Vec<ObjectKey> {
        // The records are needed to build `self.frontends`, so read them for all Gateways and for
        // the Ingresses, even if that list has no entry for them yet.
        let keys = self.gateway_api.gateways.oldest_first().into_iter().map(|(key, _)| key);
        let ingresses = FrontendPortGroup::ingress_key();
        self.host_port_assignments.holders.read_records(
            objects,
            &keys.chain([&ingresses]).collect(),
            changed,
        )
    }

    pub(crate) fn frontend(&self, key: &ObjectKey) -> Option<&FrontendPortGroup> {
        self.frontends.iter().find(|frontend| frontend.key == *key)
    }

    /// Builds the routing table for the node with these `addresses`. For each port, it also returns
    /// the indexes of the port's sockets in the table.
    ///
    /// The table first lists the sockets on the configured port numbers, and then the sockets on
    /// ports that the kernel picks.
    pub(crate) fn plan_table(
        &self,
        objects: &WatchedObjects,
        addresses: &[IpAddr],
        host_ports: &HostPorts,
    ) -> (Table, Vec<PortSockets>) {
        let mut table = Table::default();
        let mut placements = Vec::new();
        let mut opened = BTreeMap::new();
        let wildcards = Vec::from_iter(addresses.iter().map(|address| match address {
            IpAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
            IpAddr::V6(_) => IpAddr::from(Ipv6Addr::UNSPECIFIED),
        }));
        let mut add_sockets = |name: &str, addresses: &[IpAddr], number, port: &Arc<Port>| {
            let first = table.sockets.len();
            table.sockets.extend(addresses.iter().map(|address| Socket {
                name: name.to_owned(),
                bind: SocketAddr::new(*address, number),
                port: port.clone(),
            }));
            first..table.sockets.len()
        };
        let ingresses = FrontendPortGroup::ingress_key();
        let ingresses_use_balancer = self
            .frontend(&ingresses)
            .is_some_and(|frontend| frontend.service_type(objects) == "LoadBalancer");
        // First add the sockets that listen on the configured port numbers on the node. If several
        // Gateways, or a Gateway and the Ingresses, use the same port, they share its sockets.
        for frontend in &self.frontends {
            let wants_host_ports = frontend.wants_host_ports(objects);
            let audience = &self.audiences[&frontend.key];
            for port in &frontend.ports {
                let name = format!("{}/{}", transport_protocol(port), port.number);
                let shared = self.host_port_assignments.assigned_port(&frontend.key, port);
                let shared_port =
                    self.host_port_assignments.shared_port_for_ingress_service(objects, port);
                let node = if *audience != Audience::Everyone {
                    Err(PortUnavailable::Restricted)
                } else if !wants_host_ports {
                    Err(PortUnavailable::OwnAddresses)
                } else if ingresses_use_balancer && shared_port.is_some() && shared.is_ok() {
                    Err(PortUnavailable::Balanced)
                } else if is_reserved_port(transport_protocol(port), port.number) {
                    Err(PortUnavailable::Reserved)
                } else if let Some(pod) = host_ports.get(&name) {
                    Err(PortUnavailable::HostPort(pod.clone()))
                } else {
                    shared.map(|port| {
                        let open = || add_sockets("node", &wildcards, port.number, &port);
                        Range::clone(opened.entry(name).or_insert_with(open))
                    })
                };
                let port =
                    shared_port.as_ref().filter(|_| frontend.key == ingresses).unwrap_or(port);
                // Any machine can connect to a private socket without passing the Service's rules.
                // So the socket itself must check its clients.
                let port = match audience {
                    Audience::Everyone => port.clone(),
                    Audience::ClusterAnd(_) => {
                        let clients = self.services.isolation.allowed_clients(audience);
                        Arc::new(Port { clients, ..Port::clone(port) })
                    }
                };
                let frontend = frontend.key.clone();
                placements.push(PortSockets { frontend, port, private: 0..0, node });
            }
        }
        // Then add the sockets that receive traffic from a Service. Each Gateway has such a Service
        // in front of it, and so do the Ingresses. The port number 0 lets the kernel pick a free
        // port.
        for PortSockets { frontend, port, private, .. } in &mut placements {
            *private = add_sockets(&format!("{frontend} port {}", port.number), addresses, 0, port);
        }
        (table, placements)
    }
}

/// Returns whether a port of the node is reserved. A listener must not take a reserved port.
/// Without this check, it could do so while the port's usual owner restarts.
///
/// Three groups of ports are reserved. The first is the ports of system services. The second is the
/// ports of Skiff's API server, VXLAN, DNS, agent, gateway and mesh. The third is the range for
/// node ports.
fn is_reserved_port(transport: &str, port: u16) -> bool {
    match port {
        80 | 443 => false,
        8473 => transport == "UDP",
        mesh::ADMIN_PORT | mesh::METRICS_PORT => true,
        _ => matches!(port, ..1024 | 6443 | 8472 | 10053 | 10250 | ADMIN_PORT | 30000..=32767),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_port_of_the_probe_is_free_for_tcp() {
        assert!(super::is_reserved_port("UDP", 8473));
        assert!(!super::is_reserved_port("TCP", 8473));
    }

    #[test]
    fn the_ports_of_the_mesh_are_reserved() {
        for (port, is_reserved) in [(10263, false), (10264, true), (10265, true), (10266, false)] {
            assert_eq!(super::is_reserved_port("TCP", port), is_reserved, "{port}");
        }
    }
}
