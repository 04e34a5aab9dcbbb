//! The backend address check. It keeps a route from reaching the pods of other namespaces through a
//! host name or an IP address.
//!
//! NetworkPolicies cannot do this, because they cannot tell which route a connection of the gateway
//! belongs to. So the gateway itself checks every backend whose address a user chooses. Such
//! backends are ExternalName Services, URLs, and hand-written EndpointSlices.
//!
//! The proxy runs the check (a `Fence`) before each connection. First, the module `directory` finds
//! the namespace that the address belongs to. If that is another namespace, the route needs a
//! ReferenceGrant. Addresses outside the cluster are always allowed.
//!
//! The gateway runs in the node's network, behind the node's firewall. So the routes of an account
//! must also stay away from the nodes' own ports.

pub(crate) mod audience;
mod directory;
#[cfg(test)]
mod tests;

use std::net::{IpAddr, UdpSocket};
use std::sync::Arc;

use parking_lot::RwLock;
use skiff_api::gateway::grant::Grant;
use skiff_gateway_dataplane::table::{
    Address, AllowedClients, ConfigResult, Fence, Upstream, invalid,
};

use self::audience::Audience;
pub(crate) use self::directory::is_controller_managed_slice;
use self::directory::{AddressDirectory, GatewayExposure};
use crate::kind::{Kind, ObjectKey};
use crate::memo::Reader;
use crate::objects::{ObjectChanges, WatchedObjects};
use crate::resources::Reference;
use crate::resources::gateway::ReferenceGrant;
use crate::resources::service::Service;

/// Creates the checks that keep a route from connecting to the pods of another namespace. It owns a
/// table that says which namespace each cluster address belongs to. The checks run in the proxy's
/// threads, and share this table.
#[derive(Default)]
pub(crate) struct NamespaceIsolation(Arc<RwLock<AddressDirectory>>);

/// The reason why the gateway connects to a server.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Purpose {
    /// The server gets the clients' requests, as a backend or a mirror.
    Forwarding,
    /// The server decides whether a request may pass, or has the keys for that decision.
    Authentication,
}

/// The permissions of a route, an Ingress or a policy. These namespaces and ReferenceGrants decide
/// which Services the object may connect to.
struct BackendPermissions {
    /// The objects whose permissions apply. The first is the route, Ingress or policy that has the
    /// backend. The others are the Services through which the connection passes. Only the kind and
    /// the namespace of each object are stored, and its name is empty.
    from: Vec<ObjectKey>,
    /// The ReferenceGrants whose `spec.from` mentions the namespace of one of the objects in
    /// `self.from`. Each pair contains the ReferenceGrant's own namespace and its spec.
    grants: Vec<(String, Grant)>,
    purpose: Purpose,
    /// Whether the route, Ingress or policy belongs to an account.
    is_account: bool,
}

impl NamespaceIsolation {
    /// Updates the table that says which Service or node each cluster address belongs to. Returns
    /// the Services that got their first hand-written endpoint, or lost their last such endpoint.
    pub(crate) fn update_address_directory(
        &self,
        objects: &WatchedObjects,
        changes: &ObjectChanges,
    ) -> Vec<ObjectKey> {
        let keys = changes.touched.union(&changes.endpoints);
        let keys = keys.filter(|key| matches!(key.kind, Kind::Service | Kind::Node | Kind::Pod));
        let affected_services = keys.filter(|key| {
            let entry = directory::DirectoryEntry::from_cached_object(objects, key);
            self.0.write().store_or_remove(key, entry)
        });
        affected_services.cloned().collect()
    }

    pub(crate) fn has_manual_endpoints(&self, service: &ObjectKey) -> bool {
        self.0.read().has_manual_endpoints(service)
    }

    /// Returns a check for the endpoints of `service`. Without a ReferenceGrant, they must not lead
    /// to pods of other namespaces. The check uses the permissions of the route or Ingress in
    /// `reader.subject`.
    pub(crate) fn cross_namespace_check_for_service(
        &self,
        reader: &Reader<'_>,
        service: &ObjectKey,
    ) -> Fence {
        let permissions = BackendPermissions::new(reader, Some(service), Purpose::Forwarding);
        self.build_cross_namespace_check(permissions)
    }

    /// Adds an address check to `upstream`. Without a ReferenceGrant, the upstream must not connect
    /// to pods of other namespaces. If the upstream's address comes from an ExternalName Service,
    /// `via` is that Service.
    ///
    /// Fails if the host name already shows that a ReferenceGrant is missing. The object's status
    /// or Events can then report the problem.
    pub(crate) fn add_address_check(
        &self,
        reader: &Reader<'_>,
        upstream: &Upstream,
        via: Option<&ObjectKey>,
        purpose: Purpose,
    ) -> ConfigResult<()> {
        let permissions = BackendPermissions::new(reader, via, purpose);
        let endpoints = upstream.endpoints.get();
        let has_pods = |service: Service| {
            !service.spec.is_external_name()
                && !permissions.allows_gateway(GatewayExposure::of(&service))
        };
        let refusal = endpoints.iter().find_map(|endpoint| {
            let to = service_from_dns_name(&endpoint.address)?;
            let needs_grant =
                !permissions.allows_service(&to) && reader.get(&to).is_none_or(has_pods);
            needs_grant.then(|| {
                invalid!("{} {}", endpoint.address, permissions.missing_grant_message(&to))
            })
        });
        upstream.endpoints.restrict(self.build_cross_namespace_check(permissions));
        match refusal {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Returns the check that admits only the clients of `audience` to a port. The check follows
    /// later changes of the Nodes.
    pub(crate) fn allowed_clients(&self, audience: &Audience) -> AllowedClients {
        let Audience::ClusterAnd(ranges) = audience.clone() else {
            return AllowedClients::default();
        };
        let directory = self.0.clone();
        AllowedClients::only(move |client| {
            ranges.iter().any(|range| range.contains(&client))
                || directory.read().is_pod_or_node(client)
                || is_local_address(client)
        })
    }

    fn build_cross_namespace_check(&self, permissions: BackendPermissions) -> Fence {
        let directory = self.0.clone();
        let BackendPermissions { from, grants, purpose, is_account } = &permissions;
        let id = format!("{from:?}{grants:?}{purpose:?}{is_account}");
        Fence::new(&id, move |address| {
            // Node ports are also reachable at local addresses that the Node object does not list.
            let is_local = is_local_address(address.ip());
            directory.read().check_connection_is_permitted(&permissions, address, is_local)
        })
    }
}

impl BackendPermissions {
    fn new(reader: &Reader<'_>, via: Option<&ObjectKey>, purpose: Purpose) -> Self {
        let from = std::iter::once(reader.subject).chain(via);
        let from = Vec::from_iter(from.map(|key| ObjectKey::new(key.kind, &key.namespace, "")));
        let applies = |entry: &Reference| {
            from.iter().any(|key| entry.namespace.as_deref() == Some(&*key.namespace))
        };
        let all_grants: Vec<ReferenceGrant> = reader.list(Kind::ReferenceGrant, "");
        let grants = all_grants
            .into_iter()
            .filter(|grant| grant.spec.from.iter().any(applies))
            .map(|grant| (grant.metadata.namespace, Grant::from_spec(&grant.raw_spec)))
            .collect();
        let namespace =
            reader.metadata(&ObjectKey::new(Kind::Namespace, "", &reader.subject.namespace));
        let is_account =
            namespace.is_some_and(|namespace| namespace.label(skiff_api::account::LABEL).is_some());
        Self { from, grants, purpose, is_account }
    }

    /// Returns whether a Service with this `exposure` may be used without a ReferenceGrant.
    ///
    /// The routes behind a public Service are open to everybody anyway, and their access rules
    /// still apply. Forwarding to a Service with source ranges would admit other clients. But a
    /// login server is often published through the same Service as the routes that it protects.
    ///
    /// A forwarded request seems to come from a node, and so may pass another route's allowlist. An
    /// account therefore always needs a grant for forwarding.
    fn allows_gateway(&self, exposure: GatewayExposure) -> bool {
        match self.purpose {
            Purpose::Forwarding => exposure == GatewayExposure::Public && !self.is_account,
            Purpose::Authentication => exposure != GatewayExposure::None,
        }
    }

    /// Returns whether connections to the Service `to` are allowed. A key with an empty name means
    /// all Services of its namespace.
    fn allows_service(&self, to: &ObjectKey) -> bool {
        self.from.iter().any(|from| {
            let mut grants =
                self.grants.iter().filter(|(namespace, _)| **namespace == *to.namespace);
            from.namespace == to.namespace
                || grants.any(|(_, spec)| {
                    spec.permits(&from.to_reference_object(), &to.to_reference_object())
                })
        })
    }

    /// Returns the end of an error message, which says which ReferenceGrant the user must create.
    /// The caller starts the message with the forbidden backend address.
    fn missing_grant_message(&self, to: &ObjectKey) -> String {
        let from = &self.from[0];
        let target =
            if to.name.is_empty() { "all Services".into() } else { format!("Service {}", to.name) };
        format!(
            "belongs to namespace {}; create a ReferenceGrant there from kind {} (group {}) of \
             namespace {} to {target}",
            to.namespace,
            from.kind.name(),
            from.kind.group(),
            from.namespace,
        )
    }
}

/// Returns whether the address belongs to this machine.
///
/// The test binds a UDP socket to the address, and connects the socket to itself. That works only
/// for a local address. Binding alone would prove nothing, because the sysctl `ip_nonlocal_bind`
/// allows binding to any address.
fn is_local_address(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).and_then(|socket| socket.connect(socket.local_addr()?)).is_ok()
}

/// Returns the Service that a DNS name such as `db.shop.svc.cluster.local` refers to, or `None` for
/// any other address.
pub(crate) fn service_from_dns_name(address: &Address) -> Option<ObjectKey> {
    let Address::Name(host, _) = address else { return None };
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    let (name, namespace) =
        host.trim_end_matches(".cluster.local").strip_suffix(".svc")?.split_once('.')?;
    (!namespace.contains('.')).then(|| ObjectKey::new(Kind::Service, namespace, name))
}
