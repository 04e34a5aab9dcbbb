//! Keeps the host names of accounts apart. An *account* is a namespace that `skiff user add` has
//! created. This module does no I/O.
//!
//! Namespaces normally may add paths to each other's hosts, and so receive each other's cookies.
//! But an account shares a host with no other namespace. The namespace that requested the host
//! first keeps it, and the Ingresses and routes of the other namespace do not get that host.
//!
//! The decision covers all Ingresses and Gateways together, because a browser sends a host's
//! cookies to every port. It is made before the routes are combined. So a refused namespace has no
//! influence on the host through an alias, a canary, a default backend or a certificate.
//!
//! A wildcard such as `*.test` would give one account the hosts of the whole class. So the wildcard
//! of an account must contain the account's name, as in `*.ann.test`.
//!
//! Two kinds of request have no host name: rules for all hosts, and routes of TCP and UDP ports.
//! They compete only within one Gateway, or within the Ingresses.
//!
//! A site without a host name is safe from accounts in two ways, whoever came first. An account's
//! rule without a host yields to such a rule outside the accounts, at any Gateway or Ingress. And
//! an account gets none of the hosts that the module `cluster_hosts` recognizes.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use skiff_gateway_dataplane::table::host_patterns;

use super::cluster_hosts::ClusterHosts;
use super::{Kept, PortAndHostAssignments};
use crate::kind::{Kind, ObjectKey};
use crate::objects::{ObjectChanges, WatchedObjects};
use crate::settings::Settings;
use crate::translation::{HostOwners, HostRequest, RefusedHosts, Subdomains};

/// The namespaces that must not share a host name with any other namespace. The set is empty if the
/// setting `exclusive-hosts` is `false`.
#[derive(Default)]
pub(crate) struct Accounts(BTreeSet<Arc<str>>);

/// Identifies what several requests compete for: a host name without its `*`, and the frontend if
/// the name applies only there. The length comes first, so that a wildcard is sorted before the
/// names that it covers.
type Contest<'a> = (usize, &'a str, Option<&'a ObjectKey>);

impl Accounts {
    /// Reads the accounts again if necessary, and returns whether they have changed.
    pub(crate) fn update(&mut self, objects: &WatchedObjects, changes: &ObjectChanges) -> bool {
        let is_relevant = |key: &ObjectKey| key.kind == Kind::Namespace;
        if !changes.edited.iter().any(is_relevant) && !changes.edited.contains(&Settings::key()) {
            return false;
        }
        let is_sharing_allowed = objects.settings.flag("exclusive-hosts") == Some(false);
        let accounts = objects.list(Kind::Namespace, "").filter(|(_, namespace)| {
            !is_sharing_allowed && namespace.metadata().label(skiff_api::account::LABEL).is_some()
        });
        let names = accounts.map(|(key, _)| key.name.clone()).collect();
        std::mem::replace(&mut self.0, names) != self.0
    }

    /// Returns whether any namespace must be kept apart from the others.
    pub(crate) fn are_separated(&self) -> bool {
        !self.0.is_empty()
    }

    /// Returns whether `object` is in an account, and `other` is in a different namespace.
    fn is_in_other_account(&self, object: &ObjectKey, other: &ObjectKey) -> bool {
        object.namespace != other.namespace && self.0.contains(&object.namespace)
    }

    /// Decides who owns each host and which of the `requests` are refused. Remembers the granted
    /// requests in `holders`.
    pub(crate) fn assign_hosts(
        &self,
        objects: &WatchedObjects,
        requests: &[HostRequest<'_>],
        holders: &mut PortAndHostAssignments,
    ) -> (HostOwners, RefusedHosts) {
        let mut refused = RefusedHosts::default();
        let mut contests = BTreeMap::<Contest<'_>, Vec<&HostRequest<'_>>>::new();
        for request in self.refuse_forbidden_hosts(objects, requests, &mut refused) {
            contests.entry(request.contest()).or_default().push(request);
        }
        let mut owners = HostOwners { by_host: BTreeMap::new(), accounts: self.0.clone() };
        let mut granted = BTreeMap::<Contest<'_>, Vec<&HostRequest<'_>>>::new();
        let mut contested = HashSet::new();
        for (contest, mut candidates) in contests {
            // A more specific name would take requests away from a wildcard. So an account may not
            // add such a name below the wildcard of another namespace.
            candidates.retain(|request| {
                let wildcards = covering_wildcards(&granted, request);
                let is_foreign = |wider: &&HostRequest<'_>| {
                    self.is_in_other_account(request.object, wider.object)
                };
                if wildcards.is_empty() || !wildcards.iter().all(is_foreign) {
                    return true;
                }
                let wider = wildcards[0];
                contested.extend([contest, wider.contest()]);
                let is_older = request.age(objects) < wider.age(objects);
                let came_first = request.is_held(holders) || (!wider.is_held(holders) && is_older);
                if !came_first {
                    refused.add(request, wider);
                }
                came_first
            });

            // The namespace that already has the host keeps it. Otherwise the oldest object wins.
            candidates.sort_by_cached_key(|request| {
                (
                    request.is_canary,
                    holders.rank_for_port_or_host(request.frontend, &request.record_item()),
                    holders.rank_namespace(&request.host, &request.object.namespace),
                    request.age(objects),
                )
            });
            let Some(&owner) = candidates.first() else { continue };
            let must_yield = |request: &mut &HostRequest<'_>| {
                self.is_in_other_account(request.object, owner.object)
                    || self.is_in_other_account(owner.object, request.object)
            };
            for request in candidates.extract_if(.., must_yield) {
                contested.insert(contest);
                refused.add(request, owner);
            }
            if !owner.is_nameless() && !owner.is_canary {
                owners.by_host.insert(owner.host.clone(), owner.object.clone());
            }
            granted.insert(contest, candidates);
        }

        // The leader records only the contested hosts, because a new pod can work out the others.
        for (contest, requests) in &granted {
            for request in requests.iter().filter(|request| !request.is_canary) {
                let item = request.record_item();
                holders.assign_port_or_host(
                    request.frontend,
                    &item,
                    Kept::for_host(contested.contains(contest)),
                );
            }
        }
        (owners, refused)
    }

    /// Refuses the requests of accounts that cannot succeed even if they came first. Returns the
    /// other requests.
    fn refuse_forbidden_hosts<'a>(
        &self,
        objects: &WatchedObjects,
        requests: &'a [HostRequest<'a>],
        refused: &mut RefusedHosts,
    ) -> Vec<&'a HostRequest<'a>> {
        let is_from_account =
            |request: &HostRequest<'_>| self.0.contains(&request.object.namespace);
        let mut hostless_sites = BTreeMap::new();
        for request in requests {
            if request.is_hostless_rule() && !request.is_canary && !is_from_account(request) {
                hostless_sites.entry(request.host.as_str()).or_insert(request);
            }
        }

        let cluster_hosts = ClusterHosts::new(objects);
        let mut remaining = Vec::new();
        for request in requests {
            if !is_from_account(request) {
                remaining.push(request);
            } else if request.is_wide_wildcard() {
                refused.add_wide_wildcard(request);
            } else if cluster_hosts.contains(&request.host) {
                refused.add_cluster_host(request);
            } else if request.is_hostless_rule()
                && let Some(site) = hostless_sites.get(request.host.as_str())
            {
                refused.add(request, site);
            } else {
                remaining.push(request);
            }
        }
        remaining
    }
}

impl HostRequest<'_> {
    fn contest(&self) -> Contest<'_> {
        let name = self.host.trim_start_matches('*');
        (name.len(), name, self.is_nameless().then_some(self.frontend))
    }

    fn is_nameless(&self) -> bool {
        self.host.is_empty() || self.host.starts_with(':')
    }

    /// Returns whether the request is for all hosts, or for all hosts of a listener.
    fn is_hostless_rule(&self) -> bool {
        let is_port = self.host.starts_with(':');
        self.host.is_empty() || (self.subdomains == Subdomains::None && !is_port)
    }

    /// Returns whether the request would reserve a domain that lacks the name of its namespace. The
    /// top-level domain does not count, so that the account `test` cannot reserve `*.test`.
    fn is_wide_wildcard(&self) -> bool {
        let Some(domain) = self.host.strip_prefix("*.") else { return false };
        let namespace: &str = &self.object.namespace;
        let has_name = domain.rsplit('.').skip(1).any(|label| label == namespace);
        self.subdomains != Subdomains::None && !has_name
    }

    /// Returns the entry that says in the frontend's record that this namespace has the host.
    fn record_item(&self) -> String {
        format!("={}/{}", self.object.namespace, self.host)
    }

    fn is_held(&self, holders: &PortAndHostAssignments) -> bool {
        holders.already_has_port_or_host(self.frontend, &self.record_item())
    }

    /// Returns a sort key that puts older objects first.
    fn age(&self, objects: &WatchedObjects) -> (Option<i64>, &ObjectKey) {
        (objects.get(self.object).map(|object| object.created), self.object)
    }
}

/// Returns the granted requests for the most specific wildcard that reserves the host of `request`.
fn covering_wildcards<'a>(
    granted: &BTreeMap<Contest<'a>, Vec<&'a HostRequest<'a>>>,
    request: &'a HostRequest<'a>,
) -> Vec<&'a HostRequest<'a>> {
    let (length, name, _) = request.contest();
    let domains = host_patterns(name).filter(|domain| (1..length).contains(&domain.len()));
    let mut requests_by_domain = domains.map(|domain| {
        let is_one_label = !name[..length - domain.len()].contains('.');
        let requests = granted.get(&(domain.len(), domain, None)).into_iter().flatten().copied();
        Vec::from_iter(requests.filter(|wider| match wider.subdomains {
            _ if wider.is_canary => false,
            Subdomains::None => false,
            Subdomains::OneLabel => is_one_label,
            Subdomains::All => true,
        }))
    });
    requests_by_domain.find(|requests| !requests.is_empty()).unwrap_or_default()
}
