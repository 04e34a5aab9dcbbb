//! Translates the changed objects, and combines the results into the mesh's routing table. This
//! module does no I/O.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use skiff_mesh_identity::directory::Directory;

use super::addresses::{NodeAddresses, ServiceAddressIndex};
use super::conflicts::{self, RouteConflicts};
use super::endpoints::{ClientLocality, EndpointLists};
use super::istio::TranslatedIstioObjects;
use super::port_router::PortRouter;
use super::route::{self, ParentService};
use super::service::{self, MeshService};
use super::table::Table;
use crate::kind::{Kind, ObjectKey};
use crate::memo::{ConfigUpdate, MissingReferences, PerObjectConfigCache};
use crate::objects::{CachedObject, ObjectChanges, WatchedObjects, ZONE_LABEL};
use crate::policies::Policies;
use crate::services::Services;
use crate::translation::TranslationContext;

/// Whether the cache of pods has changed since the last update.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum PodCache {
    Changed,
    Unchanged,
}

/// The service mesh's configuration for one node, which is computed from Services, routes and
/// policies. It includes the current routing table.
#[derive(Default)]
pub(super) struct MeshModel {
    locality: ClientLocality,
    directory: Directory,
    nodes: HashMap<ObjectKey, NodeAddresses>,
    /// The namespaces that belong to `skiff user` accounts.
    user_namespaces: HashSet<Arc<str>>,
    /// A policy can name servers, such as an authentication service. This field provides the checks
    /// that keep such connections from reaching the pods of other namespaces.
    checked_services: Services,
    lists: EndpointLists,
    pub(super) policies: Policies,
    services: PerObjectConfigCache<Arc<MeshService>>,
    pub(super) routes: PerObjectConfigCache<Vec<ParentService>>,
    pub(super) conflicts: RouteConflicts,
    pub(super) istio: TranslatedIstioObjects,
    routers: HashMap<(ObjectKey, u16), Arc<PortRouter>>,
    /// The current routing table. Each change replaces the `Arc`, so callers can detect changes by
    /// comparing pointers.
    pub(super) table: Arc<Table>,
    /// For each object, the referenced Secrets and ConfigMaps that were not found. The caller
    /// clears this map when it stops waiting for them to appear.
    pub(super) missing: MissingReferences,
}

impl MeshModel {
    pub(super) fn new(node: &str, directory: Directory) -> Self {
        let locality = ClientLocality { node: node.to_owned(), zone: String::new() };
        Self { locality, directory, ..Self::default() }
    }

    /// Updates the mesh's configuration and routing table after objects have changed. Returns the
    /// objects whose status may be out of date.
    pub(super) fn update(
        &mut self,
        objects: &WatchedObjects,
        mut changes: ObjectChanges,
        pods: PodCache,
    ) -> Vec<ObjectKey> {
        self.policies.last_selections.update(objects, &mut changes);
        let mut translated = self.update_config_from_changed_objects(objects, &changes);
        let have_user_namespaces_changed =
            self.update_namespaces_of_user_accounts(objects, &changes);
        // Find out whether the table's addresses must be rebuilt. That is necessary even if only
        // the status of a Service has changed, because the status contains the addresses of the
        // load balancer.
        let have_addresses_changed = self.update_nodes(objects, &mut changes)
            || have_user_namespaces_changed
            || changes.touched.iter().any(|key| key.kind == Kind::Service);
        if pods == PodCache::Changed {
            changes.endpoints.extend(self.lists.services_with_subsets());
        }
        self.lists.update(objects, &changes.endpoints, &self.locality, &self.directory);
        if have_addresses_changed || !translated.is_empty() {
            let old_conflicts = std::mem::take(&mut self.conflicts);
            self.table = Arc::new(self.assemble_table(objects));
            let conflicts = old_conflicts.keys().chain(self.conflicts.keys());
            translated.extend(conflicts.map(|(route, _)| route.clone()));
        }
        let addresses = &self.table.addresses;
        let extra = addresses.external_addresses_to_capture(&self.directory);
        let refused = addresses.cluster_ip_ports_without_destination();
        if extra != self.table.extra || refused != self.table.refused {
            self.table = Arc::new(Table { extra, refused, ..Table::clone(&self.table) });
        }
        // If any route has changed, check the status of every TrafficPolicy again. A policy's
        // status reports its missing target routes, but the cache does not record which routes each
        // policy depends on.
        if translated.iter().any(|key| Kind::MESH_ROUTES.contains(&key.kind)) {
            translated.extend(objects.keys(Kind::TrafficPolicy));
        }
        translated.extend(changes.touched);
        translated
    }

    /// Computes the mesh configuration again for the edited objects, and for the objects that
    /// depend on them. Returns the keys of all these objects.
    fn update_config_from_changed_objects(
        &mut self,
        objects: &WatchedObjects,
        changes: &ObjectChanges,
    ) -> Vec<ObjectKey> {
        self.checked_services.isolation.update_address_directory(objects, changes);
        if changes.edited.is_empty() {
            return Vec::new();
        }
        let mut pass = ConfigUpdate::new(objects, changes, &mut self.missing);
        self.policies.replan_changed_policies(&mut pass, &self.checked_services.isolation);
        let services = &self.checked_services;
        let policies = &self.policies;
        let lists = &self.lists;

        self.istio.update(&mut pass, lists, policies, &self.checked_services.isolation);
        self.routes.update(&mut pass, Kind::MESH_ROUTES, &|reader, _, object| {
            let scope = TranslationContext::new(reader, services, policies);
            Some(route::plan_mesh_route(scope, lists, &self.istio, &object.decode()))
        });
        self.services.update(&mut pass, &[Kind::Service], &|reader, _, object| {
            let scope = TranslationContext::new(reader, services, policies);
            Some(Arc::new(service::plan_mesh_service(scope, lists, &self.istio, &object.decode())))
        });
        pass.translated
    }

    /// Updates the set of namespaces that belong to user accounts. Returns whether the set has
    /// changed.
    fn update_namespaces_of_user_accounts(
        &mut self,
        objects: &WatchedObjects,
        changes: &ObjectChanges,
    ) -> bool {
        let mut has_changed = false;
        for key in changes.edited.iter().filter(|key| key.kind == Kind::Namespace) {
            let namespace = objects.get(key).map(CachedObject::metadata).unwrap_or_default();
            has_changed |= match namespace.label(skiff_api::account::LABEL) {
                Some(_) => self.user_namespaces.insert(key.name.clone()),
                None => self.user_namespaces.remove(&key.name),
            };
        }
        has_changed
    }

    /// Updates the addresses of the nodes and the zone of this node. Returns whether any node's
    /// addresses have changed.
    fn update_nodes(&mut self, objects: &WatchedObjects, changes: &mut ObjectChanges) -> bool {
        let mut has_changed = false;
        for key in changes.touched.iter().filter(|key| key.kind == Kind::Node) {
            let node = objects.get(key).map(NodeAddresses::new);
            has_changed |= self.nodes.remove(key) != node;
            self.nodes.extend(node.map(|node| (key.clone(), node)));
        }
        let own_key = changes.edited.get(&ObjectKey::new(Kind::Node, "", &self.locality.node));
        if let Some(own_node) = own_key.and_then(|key| objects.get(key)) {
            self.locality.zone =
                own_node.metadata().label(ZONE_LABEL).unwrap_or_default().to_owned();
            // The zone may have changed, and topology hints depend on it.
            changes.endpoints.extend(objects.keys(Kind::Service));
        }
        has_changed
    }

    fn assemble_table(&mut self, objects: &WatchedObjects) -> Table {
        let mut by_port: HashMap<_, Vec<_>> = HashMap::new();
        let attachments;
        (attachments, self.conflicts) = conflicts::resolve_route_conflicts(&self.routes);
        for attachment in attachments.into_iter().chain(self.istio.attachments()) {
            by_port
                .entry((&attachment.service, attachment.port))
                .or_default()
                .push(attachment.clone());
        }
        let mut previous = std::mem::take(&mut self.routers);
        let mut addresses = ServiceAddressIndex::default();
        let mut services = HashMap::<_, Vec<_>>::new();
        for (key, service) in self.services.oldest_first() {
            let Some(stored) = objects.get(key) else { continue };
            let routers = Vec::from_iter(service.ports.iter().map(|port| {
                let attachments = by_port.remove(&(key, port.number)).unwrap_or_default();
                let previous = previous.remove(&(key.clone(), port.number));
                PortRouter::new(key, port, attachments, previous)
            }));
            addresses.add_service(
                service,
                stored,
                &routers,
                self.user_namespaces.contains(&key.namespace),
            );
            self.routers.extend(
                routers.into_iter().map(|router| ((key.clone(), router.port.number), router)),
            );
            services.entry(key.namespace.clone()).or_default().push(service.clone());
        }
        self.nodes.values().for_each(|node| addresses.add_node(node));
        Table {
            addresses: Arc::new(addresses),
            services: Arc::new(services),
            guards: self.policies.server_side_policies(),
            istio: self.istio.access_rules(),
            ..Table::default()
        }
    }
}
