//! Groups the Ingresses by host, and finds the namespace that owns each host. The Ingresses of one
//! host are called a *site*.
//!
//! A host without an owner is given to the namespace of its oldest Ingress. That namespace keeps
//! the host as long as it has an Ingress for the host. Other namespaces, called *guests*, may add
//! paths unless the setting `exclusive-hosts` is on. Both the owner and the guest then get a
//! warning. If an account is involved, the module `ports::accounts` has already refused the guest.
//!
//! Only the owner controls the settings that affect the whole host: the default backend, aliases
//! and `ssl-passthrough`.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use skiff_api::reasons;
use skiff_gateway_dataplane::table::{ConfigResult, invalid};

use super::translate::{HostPlan, IngressPlan};
use crate::kind::ObjectKey;
use crate::ports::{Kept, PortAndHostAssignments};
use crate::problem::Problem;
use crate::translation::{FrontendPortGroup, RefusedHosts};

/// For each Ingress, the warnings about its conflicts with other Ingresses.
pub(super) type Conflicts = BTreeMap<ObjectKey, Vec<Problem>>;

/// The Ingresses grouped by host. A host is an exact name, a wildcard such as `*.example.com`, or
/// empty for rules without a host.
#[derive(Default)]
pub(super) struct IngressesByHost<'a> {
    all: Vec<(&'a str, Site<'a>)>,
    /// For each host name, the index of the entry in `all` that lists its Ingresses. The key omits
    /// the `*` of a wildcard.
    positions: HashMap<&'a str, usize, foldhash::fast::RandomState>,
    /// Whether any host is a wildcard or empty.
    pub(super) has_wildcard_or_empty_host: bool,
}

/// The Ingresses that use one host.
#[derive(Clone, Default)]
pub(super) struct Site<'a> {
    /// The Ingresses on this host. There is at least one. The owner's Ingresses come first, and
    /// older ones come before newer ones. An Ingress comes last if it is a canary or has no rule
    /// for the host.
    pub(super) members: Vec<IngressOnHost<'a>>,
}

/// The part of an Ingress that concerns one of its host names, together with the Ingress itself.
#[derive(Clone, Copy)]
pub(super) struct IngressOnHost<'a> {
    pub(super) key: &'a ObjectKey,
    pub(super) plan: &'a IngressPlan,
    pub(super) host: &'a HostPlan,
    /// The Ingress's position among all Ingresses, which are sorted from oldest to newest.
    pub(super) age_rank: usize,
}

impl<'a> IngressesByHost<'a> {
    pub(super) fn iter(&self) -> impl Iterator<Item = (&'a str, &Site<'a>)> {
        self.all.iter().map(|(host, site)| (*host, site))
    }

    pub(super) fn get(&self, host: &str) -> Option<&Site<'a>> {
        Some(&self.all[*self.positions.get(host.trim_start_matches('*'))?].1)
    }

    /// Finds the wildcard host that covers `host`, such as `*.example.com` for `www.example.com`.
    /// Returns the Ingresses of that wildcard host.
    pub(super) fn ingresses_of_covering_wildcard(&self, host: &str) -> Option<&Site<'a>> {
        self.get(&host[host.find('.')?..])
    }

    fn ingresses_of_host_mut(&mut self, host: &'a str) -> &mut Vec<IngressOnHost<'a>> {
        let position =
            *self.positions.entry(host.trim_start_matches('*')).or_insert(self.all.len());
        if position == self.all.len() {
            self.all.push((host, Site { members: Vec::with_capacity(1) }));
            self.has_wildcard_or_empty_host |= is_wildcard_or_empty(host);
        }
        &mut self.all[position].1.members
    }
}

impl<'a> Site<'a> {
    /// Several namespaces may have Ingresses for this host, but only one of them controls the
    /// host-wide settings. This returns the oldest Ingress of that namespace.
    pub(super) fn owner_ingress(&self) -> &'a ObjectKey {
        self.members[0].key
    }

    pub(super) fn host_belongs_to_namespace_of(&self, key: &ObjectKey) -> bool {
        self.owner_ingress().namespace == key.namespace
    }

    /// Returns whether Ingresses from more than one namespace use this host.
    pub(super) fn has_other_namespaces(&self) -> bool {
        self.members[1..].iter().any(|member| !self.host_belongs_to_namespace_of(member.key))
    }

    /// Returns the namespaces that use the host, beginning with the owner.
    pub(super) fn namespaces(&self) -> Vec<Arc<str>> {
        let mut namespaces = Vec::with_capacity(1);
        for IngressOnHost { key, .. } in &self.members {
            if !namespaces.contains(&key.namespace) {
                namespaces.push(key.namespace.clone());
            }
        }
        namespaces
    }
}

/// Groups the translated Ingresses by host, and decides which namespace owns each host. `plans`
/// must be sorted from oldest to newest.
pub(super) fn group_by_host<'a>(
    plans: &[(&'a ObjectKey, &'a IngressPlan)],
    refused: &RefusedHosts,
    holders: &mut PortAndHostAssignments,
    conflicts: &mut Conflicts,
) -> IngressesByHost<'a> {
    let frontend = FrontendPortGroup::ingress_key();
    let may_serve = |key, host: &str| refused.reason(&frontend, key, host).is_none();
    let mut sites = IngressesByHost::default();
    let mut with_aliases = Vec::new();
    sites.all.reserve(plans.len());
    sites.positions.reserve(plans.len());
    for (rank, &(key, plan)) in plans.iter().enumerate() {
        for host in plan.hosts.iter().filter(|host| may_serve(key, &host.name)) {
            let member = IngressOnHost { key, plan, host, age_rank: rank };
            sites.ingresses_of_host_mut(&host.name).push(member);
            if !host.aliases.is_empty() {
                with_aliases.push(member);
            }
        }
    }
    for (_, site) in &mut sites.all {
        let has_guests = site.has_other_namespaces();
        site.members.sort_by_cached_key(|IngressOnHost { key, plan, host, .. }| {
            let rank = has_guests.then(|| holders.rank_namespace(&host.name, &key.namespace));
            (plan.canary.is_some(), !host.has_rule, rank)
        });
    }
    let mut aliases = BTreeSet::new();
    for member in with_aliases {
        for alias in member.host.aliases.iter().filter(|alias| may_serve(member.key, alias)) {
            aliases.insert(alias.as_str());
            if let Err(cause) = add_host_alias(&mut sites, holders, member, alias) {
                let message = format!("server-alias {alias} has no effect: {cause}");
                record_conflict(
                    conflicts,
                    member.key,
                    Problem::for_ignored_part(reasons::ANNOTATION_IGNORED, message),
                );
            }
        }
    }
    for (host, site) in &mut sites.all {
        let may_be_contested = aliases.contains(host) || site.has_other_namespaces();
        let kept = Kept::for_host(may_be_contested);
        holders.assign_host_to_namespace(host, &site.owner_ingress().namespace, kept);
        if site.members[0].plan.is_exclusive && !host.is_empty() {
            remove_other_namespaces_from_host(host, site, conflicts);
        }
        warn_about_shared_host(host, site, conflicts);
    }
    if sites.has_wildcard_or_empty_host {
        warn_about_overridden_wildcards(&sites, conflicts);
    }
    sites
}

pub(super) fn record_conflict(conflicts: &mut Conflicts, key: &ObjectKey, problem: Problem) {
    // Limit the warnings, because an Ingress with a wildcard could get one for each host in the
    // cluster.
    const MAX_PER_REASON: usize = 20;
    let known = conflicts.entry(key.clone()).or_default();
    let similar = known.iter().filter(|known| known.reason == problem.reason).count();
    if similar < MAX_PER_REASON && !known.contains(&problem) {
        known.push(problem);
    }
}

/// Returns whether `host` is a wildcard or empty. Such a host can also receive the requests for
/// other hosts.
pub(super) fn is_wildcard_or_empty(host: &str) -> bool {
    host.is_empty() || host.starts_with('*')
}

/// Returns the wildcard that covers an exact host, such as `*.example.com` for `www.example.com`.
pub(super) fn covering_wildcard(host: &str) -> Option<String> {
    host.split_once('.').filter(|(label, _)| *label != "*").map(|(_, domain)| format!("*.{domain}"))
}

/// Serves all Ingresses of a host under the additional name `alias`. If the alias applied to only
/// some of these Ingresses, a client could use it to bypass the access rules of the others.
fn add_host_alias<'a>(
    sites: &mut IngressesByHost<'a>,
    holders: &PortAndHostAssignments,
    requester: IngressOnHost<'a>,
    alias: &'a str,
) -> ConfigResult<()> {
    let Some(site) = sites.get(&requester.host.name) else { return Ok(()) };
    if !site.host_belongs_to_namespace_of(requester.key) {
        return Err(invalid!(
            "the alias is for a host of this Ingress, but the original host belongs to the \
             namespace of {}",
            site.owner_ingress()
        ));
    }
    let others = sites.get(alias).map(|other| other.members.as_slice()).unwrap_or_default();
    if others.first().is_some_and(|other| other.host.name == requester.host.name) {
        return Ok(());
    }
    // Another Ingress may have a rule for the host name that `server-alias` requests. As in
    // ingress-nginx, that rule wins. The exception is a rule in another namespace that began to use
    // the name later.
    let rank = |member: &IngressOnHost<'_>| {
        (holders.rank_namespace(alias, &member.key.namespace), member.age_rank)
    };
    let takes_precedence = |other: &&IngressOnHost<'_>| {
        other.host.has_rule
            && (rank(other) < rank(&requester) || other.key.namespace == requester.key.namespace)
    };
    if let Some(other) = others.first().filter(takes_precedence) {
        return Err(invalid!("{} already serves that host", other.key));
    }
    let members = [site.members.as_slice(), others].concat();
    *sites.ingresses_of_host_mut(alias) = members;
    Ok(())
}

fn remove_other_namespaces_from_host(host: &str, site: &mut Site<'_>, conflicts: &mut Conflicts) {
    let owner = site.owner_ingress();
    for guest in site.members.extract_if(.., |member| member.key.namespace != owner.namespace) {
        let message = format!(
            "{host} is not served for this Ingress: the host belongs to the namespace of \
             {owner}, and the gateway has the setting exclusive-hosts; choose another host"
        );
        record_conflict(conflicts, guest.key, Problem::for_ignored_part("HostConflict", message));
    }
}

fn warn_about_shared_host(host: &str, site: &Site<'_>, conflicts: &mut Conflicts) {
    let owner = site.owner_ingress();
    for guest in site
        .members
        .iter()
        .filter(|member| member.host.has_rule && !site.host_belongs_to_namespace_of(member.key))
    {
        let subject = if host.is_empty() { "rules without a host" } else { host };
        let message = format!(
            "namespaces share {subject}: {} adds paths to those of {owner}, so each namespace \
             receives the other's cookies; use separate hosts unless the namespaces trust each \
             other",
            guest.key
        );
        record_conflict(conflicts, owner, Problem::new("HostShared", message.clone()));
        record_conflict(conflicts, guest.key, Problem::new("HostShared", message));
    }
}

fn warn_about_overridden_wildcards(sites: &IngressesByHost<'_>, conflicts: &mut Conflicts) {
    for (host, site) in sites.iter() {
        let wider = sites.ingresses_of_covering_wildcard(host).map(Site::owner_ingress);
        let Some(wider) = wider.filter(|wider| !site.host_belongs_to_namespace_of(wider)) else {
            continue;
        };
        let message = format!(
            "{} serves {host}, so the wildcard host of {wider} gets no requests for that host",
            site.owner_ingress()
        );
        record_conflict(conflicts, wider, Problem::new("HostShared", message.clone()));
        record_conflict(conflicts, site.owner_ingress(), Problem::new("HostShared", message));
    }
}
