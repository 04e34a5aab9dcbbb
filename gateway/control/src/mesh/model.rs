//! Translates the changed objects, and joins the results into a table. Pure.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use skiff_mesh_identity::directory::Directory;

use super::addresses::{Addresses, Node};
use super::conflicts::{self, Conflicts};
use super::endpoints::{Lists, Locality};
use super::istio::Istio;
use super::port_router::PortRouter;
use super::route::{self, Parent};
use super::service::{self, Service};
use super::table::Table;
use crate::json::Json as _;
use crate::kind::{Key, Kind};
use crate::memo::{Memos, Missing, Pass};
use crate::objects::{Changes, Objects, ZONE_LABEL};
use crate::policies::Policies;
use crate::services::Services;
use crate::translation::Scope;

/// Label of the namespace of a `skiff user` account.
const USER_LABEL: &str = "skiff.dev/user";

/// The results of all translations for one node.
#[derive(Default)]
pub(super) struct Model {
    here: Locality,
    directory: Directory,
    nodes: HashMap<Key, Node>,
    /// The namespaces of accounts.
    accounts: HashSet<Arc<str>>,
    /// Fences the servers that policies call.
    fenced: Services,
    lists: Lists,
    pub(super) policies: Policies,
    services: Memos<Arc<Service>>,
    pub(super) routes: Memos<Vec<Parent>>,
    pub(super) conflicts: Conflicts,
    pub(super) istio: Istio,
    routers: HashMap<(Key, u16), Arc<PortRouter>>,
    /// A new `Arc` after each change.
    pub(super) table: Arc<Table>,
    /// Filled by translations, and emptied by the caller when it stops waiting.
    pub(super) missing: Missing,
}

impl Model {
    pub(super) fn new(node: &str, directory: Directory) -> Self {
        let here = Locality { node: node.to_owned(), zone: String::new() };
        Self { here, directory, ..Self::default() }
    }

    /// Applies the changes of objects and of the directory. Returns the objects whose status may
    /// be out of date.
    pub(super) fn update(
        &mut self,
        objects: &Objects,
        mut changes: Changes,
        has_new_pods: bool,
    ) -> Vec<Key> {
        self.policies.last_selections.update(objects, &mut changes);
        let mut translated = self.translate(objects, &changes);
        let has_other_accounts = self.update_accounts(objects, &changes);
        // The addresses of a load balancer are in the status of its Service.
        let has_moved = self.update_nodes(objects, &mut changes)
            || has_other_accounts
            || changes.touched.iter().any(|key| key.kind == Kind::Service);
        if has_new_pods {
            changes.endpoints.extend(self.lists.with_subsets());
        }
        self.lists.update(objects, &changes.endpoints, &self.here, &self.directory);
        if has_moved || !translated.is_empty() {
            let before = std::mem::take(&mut self.conflicts);
            self.table = Arc::new(self.assemble(objects));
            translated.extend(before.keys().chain(self.conflicts.keys()).map(|it| it.0.clone()));
        }
        let addresses = &self.table.addresses;
        let extra = addresses.extra(&self.directory);
        let refused = addresses.refused();
        if extra != self.table.extra || refused != self.table.refused {
            self.table = Arc::new(Table { extra, refused, ..Table::clone(&self.table) });
        }
        // A policy's status names missing routes, which its translation does not read.
        if translated.iter().any(|key| Kind::MESH_ROUTES.contains(&key.kind)) {
            translated.extend(objects.keys(Kind::TrafficPolicy));
        }
        translated.extend(changes.touched);
        translated
    }

    fn translate(&mut self, objects: &Objects, changes: &Changes) -> Vec<Key> {
        self.fenced.isolation.update(objects, changes);
        if changes.edited.is_empty() {
            return Vec::new();
        }
        let mut pass = Pass::new(objects, changes, &mut self.missing);
        self.policies.update(&mut pass, &self.fenced.isolation);
        let services = &self.fenced;
        let policies = &self.policies;
        let lists = &self.lists;

        self.istio.update(&mut pass, lists, policies, &self.fenced.isolation);
        self.routes.update(&mut pass, Kind::MESH_ROUTES, &|reader, _, object| {
            let scope = Scope::new(reader, services, policies);
            Some(route::plan(scope, lists, &self.istio, object))
        });
        self.services.update(&mut pass, &[Kind::Service], &|reader, _, object| {
            let scope = Scope::new(reader, services, policies);
            Some(Arc::new(service::plan(scope, lists, &self.istio, object)))
        });
        pass.translated
    }

    /// Returns whether the set has changed.
    fn update_accounts(&mut self, objects: &Objects, changes: &Changes) -> bool {
        let mut has_changed = false;
        for key in changes.edited.iter().filter(|key| key.kind == Kind::Namespace) {
            has_changed |= match objects.value(key)["metadata"]["labels"].get(USER_LABEL) {
                Some(_) => self.accounts.insert(key.name.clone()),
                None => self.accounts.remove(&key.name),
            };
        }
        has_changed
    }

    /// Returns whether the addresses of nodes have changed.
    fn update_nodes(&mut self, objects: &Objects, changes: &mut Changes) -> bool {
        let mut has_moved = false;
        for key in changes.touched.iter().filter(|key| key.kind == Kind::Node) {
            let node = objects.get(key).map(Node::new);
            has_moved |= self.nodes.remove(key) != node;
            self.nodes.extend(node.map(|node| (key.clone(), node)));
        }
        let own = changes.edited.get(&Key::new(Kind::Node, "", &self.here.node));
        if let Some(own) = own.and_then(|key| objects.get(key)) {
            self.here.zone = own.value()["metadata"]["labels"][ZONE_LABEL].text().to_owned();
            changes.endpoints.extend(objects.keys(Kind::Service));
        }
        has_moved
    }

    fn assemble(&mut self, objects: &Objects) -> Table {
        let mut by_port: HashMap<_, Vec<_>> = HashMap::new();
        let attachments;
        (attachments, self.conflicts) = conflicts::settle(&self.routes);
        for attachment in attachments.into_iter().chain(self.istio.attachments()) {
            by_port
                .entry((&attachment.service, attachment.port))
                .or_default()
                .push(attachment.clone());
        }
        let mut previous = std::mem::take(&mut self.routers);
        let mut addresses = Addresses::default();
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
                self.accounts.contains(&key.namespace),
            );
            self.routers.extend(routers.into_iter().map(|it| ((key.clone(), it.port.number), it)));
            services.entry(key.namespace.clone()).or_default().push(service.clone());
        }
        self.nodes.values().for_each(|node| addresses.add_node(node));
        Table {
            addresses: Arc::new(addresses),
            services: Arc::new(services),
            guards: self.policies.mesh_guards(),
            istio: self.istio.guards(),
            ..Table::default()
        }
    }
}
