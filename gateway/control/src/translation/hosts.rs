//! The hosts that Ingresses and routes request, and the decisions of the module `ports::accounts`
//! about these requests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{Warnings, describe_host};
use crate::kind::ObjectKey;
use crate::problem::Problem;

/// The request of an Ingress or a route to serve a host.
pub(crate) struct HostRequest<'a> {
    /// The Gateway of the route, or the key that stands for all Ingresses.
    pub(crate) frontend: &'a ObjectKey,
    pub(crate) object: &'a ObjectKey,
    /// An exact name, a wildcard such as `*.shop.test`, or empty for all other hosts. For a TCP or
    /// UDP route, it is the protocol and the port, such as `:tcp/5432`.
    pub(crate) host: String,
    pub(crate) subdomains: Subdomains,
    /// A canary serves nothing by itself, so all other requests take precedence.
    pub(crate) is_canary: bool,
}

/// The more specific names that a request for a wildcard reserves.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Subdomains {
    /// The route only inherits the wildcard from its listener, or only redirects for its Gateway.
    /// Like a rule without a host, such a route gets the hosts that nobody else serves.
    None,
    OneLabel,
    All,
}

/// The owners of the host names of all Ingresses and Gateways. Without accounts, it is empty.
///
/// A browser sends a host's cookies to every port, also where the host's owner has no route. There,
/// a wildcard or a route without a host would get the requests. So the owners are needed to reserve
/// each host at the other ports too.
#[derive(Default)]
pub(crate) struct HostOwners {
    /// Each exact name or wildcard, with one of the objects that serve it.
    pub(crate) by_host: BTreeMap<String, ObjectKey>,
    pub(crate) accounts: BTreeSet<Arc<str>>,
}

impl HostOwners {
    /// Returns whether the namespaces of two objects must not receive each other's requests.
    pub(crate) fn are_kept_apart(&self, object: &ObjectKey, other: &ObjectKey) -> bool {
        object.namespace != other.namespace && (self.is_account(object) || self.is_account(other))
    }

    /// Returns whether the namespace of `object` is an account.
    pub(crate) fn is_account(&self, object: &ObjectKey) -> bool {
        self.accounts.contains(&object.namespace)
    }
}

/// The refused requests. For each object, the map has the refused hosts with their frontend, and
/// the explanation for the user.
#[derive(Default)]
pub(crate) struct RefusedHosts(BTreeMap<ObjectKey, BTreeMap<(ObjectKey, String), Problem>>);

impl RefusedHosts {
    /// Returns why `object` may not serve `host` in `frontend`, or `None` if it may.
    pub(crate) fn reason(
        &self,
        frontend: &ObjectKey,
        object: &ObjectKey,
        host: &str,
    ) -> Option<&Problem> {
        self.0.get(object)?.get(&(frontend.clone(), host.to_owned()))
    }

    /// Returns whether any host of `object` is refused.
    pub(crate) fn affects(&self, object: &ObjectKey) -> bool {
        self.0.contains_key(object)
    }

    /// Adds a warning for each refused host to the object that has requested it.
    pub(crate) fn add_warnings(&self, warnings: &mut Warnings) {
        for (object, problems) in &self.0 {
            warnings.entry(object.clone()).or_default().extend(problems.values().cloned());
        }
    }

    /// Refuses `request`, because the host belongs to the namespace of `owner`.
    pub(crate) fn add(&mut self, request: &HostRequest<'_>, owner: &HostRequest<'_>) {
        let host = &request.host;
        let owner_object = owner.object;
        let (outcome, advice) = match host.strip_prefix(':') {
            Some(port) => (format!("the port {port} is not served"), "choose another port"),
            None if host.is_empty() => (
                "rules and default backends without a host are not served".to_owned(),
                "add a host name of your own",
            ),
            None => (format!("{host} is not served"), "choose another host name"),
        };
        let cause = match owner.host.starts_with(':') {
            true => "this port".to_owned(),
            false => describe_host(&owner.host),
        };
        let message = format!(
            "{outcome} for this {}: {owner_object} already serves {cause}, and an account shares \
             no host with another namespace; {advice}",
            request.object.kind.name()
        );
        self.insert(request, message);
    }

    /// Refuses `request`, because it is an account's wildcard that lacks the account's name.
    pub(crate) fn add_wide_wildcard(&mut self, request: &HostRequest<'_>) {
        let message = format!(
            "{} is not served for this {}: this wildcard could cover the hosts of others, and an \
             account shares no host with another namespace; use exact host names, or a wildcard \
             with the account's name, such as *.{}.{}",
            request.host,
            request.object.kind.name(),
            request.object.namespace,
            request.host.trim_start_matches("*."),
        );
        self.insert(request, message);
    }

    /// Refuses `request`, because clients reach the cluster itself under this host.
    pub(crate) fn add_cluster_host(&mut self, request: &HostRequest<'_>) {
        let message = format!(
            "{} is not served for this {}: IP addresses and the names of the cluster's machines \
             and gateways belong to all namespaces, and an account shares no host with another \
             namespace; choose another host name, such as shop.{}.test",
            request.host,
            request.object.kind.name(),
            request.object.namespace,
        );
        self.insert(request, message);
    }

    fn insert(&mut self, request: &HostRequest<'_>, message: String) {
        let problems = self.0.entry(request.object.clone()).or_default();
        let problem = Problem::for_ignored_part("HostConflict", message);
        problems.insert((request.frontend.clone(), request.host.clone()), problem);
    }
}
