//! Tracks the applied rules, and computes the changes for a new view of the cluster.
//!
//! Remembers the elements of each Service, so that the cost depends only on what
//! changed. Pure: [`crate::sync`] applies the changes.

use std::cell::Cell;
use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;

use serde_json::Value as Json;
use skiff_hostnet::flows::Judged;
use skiff_ip::Family;
use tracing::debug;

use crate::rules::base::{BaseConfig, plan_base};
use crate::rules::reserved::{self, api_service, is_reserved, observe_masters};
use crate::rules::service::{NodeContext, claims, plan_service};
use crate::rules::shared::SharedChains;
use crate::rules::{Fragment, Key, plan_changes};
use crate::view::{ObjectName, Protocol, View};

#[derive(Debug, Default)]
pub(crate) struct Applied {
    services: HashMap<ObjectName, Fragment>,
    shared: SharedChains,
    /// The Service of each frontend.
    owners: HashMap<Key, ObjectName>,
    /// Services with a frontend that an older Service has. They are planned again with
    /// every change, since it may be free.
    contested: BTreeSet<ObjectName>,
    masters: BTreeSet<SocketAddr>,
    pub(crate) has_late_chains: bool,
}

/// A change as nft commands, and the UDP flows to check after it.
#[derive(Debug, Default)]
pub(crate) struct Change {
    pub(crate) commands: Vec<Json>,
    pub(crate) judged: Judged,
}

/// The complete ruleset for a view.
pub(crate) fn plan_all(view: &View, base: &BaseConfig, node: &NodeContext) -> (Fragment, Applied) {
    let mut applied = Applied { masters: observe_masters(view), ..Applied::default() };
    let names: BTreeSet<_> = view.entries().map(|(name, _)| name.clone()).collect();
    let services = applied.plan_services(view, node, &names);
    let added = services.targets();
    let (_, shared) = applied.shared.replace(std::iter::empty(), added, node.cluster_cidr);
    let mut whole = plan_base(base);
    applied.has_late_chains = reserved::needs_late_chains(view);
    if applied.has_late_chains {
        reserved::add_late_chains(&mut whole, node.family());
    }
    whole.merge(shared);
    whole.merge(services);
    (whole, applied)
}

impl Applied {
    /// Plans these services, assigns their frontends, and merges the results. If two
    /// Services want the same frontend, the older one gets it, on every node and after
    /// every restart.
    fn plan_services(
        &mut self,
        view: &View,
        node: &NodeContext,
        names: &BTreeSet<ObjectName>,
    ) -> Fragment {
        let mut by_age: Vec<_> = names.iter().map(|name| age(view, name)).collect();
        by_age.sort_unstable();
        let mut merged = Fragment::default();
        for (.., name) in by_age {
            self.contested.remove(name);
            let Some(entry) = view.entry(name) else { continue };
            let refused = Cell::new(false);
            let mut fragment = plan_service(name, entry, node, |key, external| {
                let free = self.owners.get(&key).is_none_or(|owner| owner == name)
                    && !reserved::is_withheld(view, name, &key)
                    && !is_reserved(&key, external, node, &self.masters);
                refused.set(refused.get() || !free);
                free
            });
            reserved::postpone(view, name, &mut fragment);
            if refused.get() {
                debug!(service = %name, "an address and port of the service is reserved or belongs to another one");
                self.contested.insert(name.clone());
            }
            let keys = fragment.elements.keys().map(|(_, key)| (*key, name.clone()));
            self.owners.extend(keys);
            merged.merge(fragment.clone());
            if fragment != Fragment::default() {
                self.services.insert(name.clone(), fragment);
            }
        }
        merged
    }

    /// Plans the change for these services, and records it as applied.
    pub(crate) fn plan_update(
        &mut self,
        view: &View,
        node: &NodeContext,
        mut dirty: BTreeSet<ObjectName>,
    ) -> Change {
        if dirty.contains(&api_service()) {
            self.observe_masters(view, &mut dirty);
        }
        dirty.extend(self.contested.iter().cloned());
        self.add_younger_owners(view, node.family(), &mut dirty);
        let mut observed = Fragment::default();
        for name in &dirty {
            let Some(fragment) = self.services.remove(name) else { continue };
            for (_, key) in fragment.elements.keys() {
                self.owners.remove(key);
            }
            observed.merge(fragment);
        }
        let mut desired = self.plan_services(view, node, &dirty);
        let judged = judge_changed(&observed, &desired);
        let (dropped, added) =
            self.shared.replace(observed.targets(), desired.targets(), node.cluster_cidr);
        observed.merge(dropped);
        desired.merge(added);
        Change { commands: plan_changes(node.family(), &observed, &desired), judged }
    }

    /// Updates the API server addresses, and adds Services that must give one up. If
    /// the Service `kubernetes` is missing, the last addresses stay.
    fn observe_masters(&mut self, view: &View, dirty: &mut BTreeSet<ObjectName>) {
        let masters = observe_masters(view);
        if masters.is_empty() {
            return;
        }
        self.masters = masters;
        for master in &self.masters {
            let address = Key::Address(master.ip(), Protocol::Tcp, master.port());
            let node_port = Key::NodePort(Protocol::Tcp, master.port());
            let holders = [address, node_port].into_iter().filter_map(|key| self.owners.get(&key));
            dirty.extend(holders.cloned());
        }
    }

    /// Adds the owners of frontends that an older Service in `dirty` wants.
    fn add_younger_owners(&self, view: &View, family: Family, dirty: &mut BTreeSet<ObjectName>) {
        let mut younger = Vec::new();
        for name in dirty.iter() {
            let Some(service) = view.entry(name).and_then(|entry| entry.service.as_ref()) else {
                continue;
            };
            let owners = claims(service, family).filter_map(|(key, _)| self.owners.get(&key));
            let is_younger =
                |owner: &&ObjectName| !dirty.contains(*owner) && age(view, name) < age(view, owner);
            younger.extend(owners.filter(is_younger).cloned());
        }
        dirty.extend(younger);
    }
}

/// Sort key by age, with accounts last; Services of the same second are sorted by name.
fn age<'a>(view: &View, name: &'a ObjectName) -> (bool, i64, &'a ObjectName) {
    let service = view.entry(name).and_then(|entry| entry.service.as_ref());
    (reserved::comes_last(view, name), service.map_or(0, |service| service.created_at), name)
}

/// Valid destinations of all UDP flows for a new table. Flows to cluster IPs without a
/// Service are outdated as well.
pub(crate) fn judge_all(whole: &Fragment, node: &NodeContext) -> Judged {
    let mut judged = Judged { network: Some(node.service_cidr), ..Judged::default() };
    whole.datagrams.iter().for_each(|(key, endpoints)| judge(&mut judged, key, endpoints));
    judged
}

/// UDP frontends that lost an endpoint, or got their first one.
fn judge_changed(observed: &Fragment, desired: &Fragment) -> Judged {
    let mut judged = Judged::default();
    let none = BTreeSet::new();
    let keys: BTreeSet<_> = observed.datagrams.keys().chain(desired.datagrams.keys()).collect();
    for key in keys {
        let before = observed.datagrams.get(key).unwrap_or(&none);
        let now = desired.datagrams.get(key).unwrap_or(&none);
        if !before.is_subset(now) || (before.is_empty() && !now.is_empty()) {
            judge(&mut judged, key, now);
        }
    }
    judged
}

fn judge(judged: &mut Judged, key: &Key, endpoints: &BTreeSet<SocketAddr>) {
    match key {
        Key::Address(ip, _, port) => {
            judged.addresses.insert(SocketAddr::new(*ip, *port), endpoints.clone());
        }
        Key::NodePort(_, port) => {
            judged.node_ports.insert(*port, endpoints.clone());
        }
    }
}

#[cfg(test)]
mod tests;
