//! The hosts that Ingresses and routes request, and the requests that the module `ports::accounts`
//! has refused.

use std::collections::BTreeMap;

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
    /// The route does not name the wildcard, but only inherits it from its listener. Like a rule
    /// without a host, such a route gets the hosts that nobody else serves.
    None,
    OneLabel,
    All,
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
        let problems = self.0.entry(request.object.clone()).or_default();
        let problem = Problem::for_ignored_part("HostConflict", message);
        problems.insert((request.frontend.clone(), host.clone()), problem);
    }
}
