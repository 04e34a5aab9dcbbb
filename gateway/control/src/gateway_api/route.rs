//! Attaches a route of any kind to the listeners of its parents.

use std::sync::Arc;

use serde_json::Value;
use skiff_api::reasons;
use skiff_gateway::table::{Route, StreamRoute};

use super::backends::Caller;
use super::gateway::{Gateway, parent_of};
use super::rules;
use crate::json::Json as _;
use crate::kind::{Key, Kind};
use crate::memo::Memos;
use crate::problem::Problem;
use crate::translation::Scope;

/// A route under one of its parents.
pub(crate) struct Parent {
    /// The position in `parentRefs`.
    pub(crate) index: usize,
    pub(crate) refused: Option<Problem>,
    pub(crate) rules: Arc<Rules>,
    pub(super) gateway: Key,
    /// Indexes of the Gateway's listeners, each with the route's host names that fit it.
    pub(super) listeners: Vec<(usize, Vec<String>)>,
}

/// The rules of a route. They depend on the Gateway's client certificate.
#[derive(Default)]
pub(crate) struct Rules {
    pub(crate) unresolved: Option<Problem>,
    /// The problem of the first rule that is dropped or refuses its requests.
    pub(crate) invalid: Option<Problem>,
    pub(crate) http: Vec<Arc<Route>>,
    /// Refusals in place of dropped rules without guards, for hosts that namespaces share.
    pub(super) dropped: Vec<Arc<Route>>,
    pub(super) has_valid_rule: bool,
    pub(super) has_foreign_backend: bool,
    pub(crate) stream: Option<Arc<StreamRoute>>,
    pub(super) tls_policies: Vec<Key>,
}

impl Rules {
    /// The problem of a route without a valid rule. It is not accepted, but keeps its hosts.
    pub(crate) fn refusal(&self) -> Option<&Problem> {
        self.invalid.as_ref().filter(|_| !self.has_valid_rule)
    }
}

/// Translates a route for each parent that Skiff serves.
pub(super) fn plan(scope: Scope<'_>, gateways: &Memos<Gateway>, route: &Value) -> Vec<Parent> {
    let spec = &route["spec"];
    let references = route["spec"]["parentRefs"].list();
    let mut parents: Vec<Parent> = Vec::with_capacity(references.len());
    for (index, reference) in references.iter().enumerate() {
        let Some(owner) = scope.key.target(reference, &[Kind::Gateway, Kind::ListenerSet]) else {
            continue;
        };
        let key = match owner.kind {
            Kind::ListenerSet => scope.reader.get(&owner).and_then(|set| parent_of(&owner, &set)),
            _ => Some(owner.clone()),
        };
        let Some(key) = key else { continue };
        let Some(gateway) = gateways.read(scope.reader, &key) else { continue };
        let earlier = || parents.iter().filter(|parent| parent.gateway == key);
        let rules = earlier().next().map_or_else(
            || Arc::new(rules::plan(scope, Caller::Gateway(gateway), spec)),
            |same| same.rules.clone(),
        );
        let select = |takes: &dyn Fn(&[Kind]) -> bool| {
            attach(scope, gateway, &owner, reference, spec["hostnames"].texts(), takes)
        };
        let refused = select(&|kinds| kinds.contains(&scope.key.kind)).err();
        let refused = refused.or_else(|| rules.refusal().cloned());
        // A listener without a valid kind serves nothing, but keeps the hosts of its routes.
        let mut listeners = select(&|kinds| kinds.is_empty() || kinds.contains(&scope.key.kind))
            .unwrap_or_default();
        // Two references may select the same listener.
        listeners.retain(|(new, _)| {
            earlier().flat_map(|parent| &parent.listeners).all(|(old, _)| old != new)
        });
        listeners.shrink_to_fit();
        parents.push(Parent { index, refused, rules, gateway: key, listeners });
    }
    parents
}

fn attach(
    scope: Scope<'_>,
    gateway: &Gateway,
    owner: &Key,
    reference: &Value,
    mut hosts: Vec<String>,
    takes: &dyn Fn(&[Kind]) -> bool,
) -> Result<Vec<(usize, Vec<String>)>, Problem> {
    let mut listeners =
        Vec::from_iter(gateway.listeners.iter().enumerate().filter(|(_, listener)| {
            listener.owner == *owner
                && reference.get("sectionName").is_none_or(|name| *name == listener.name)
                && reference.get("port").is_none_or(|port| *port == listener.port)
        }));
    if listeners.is_empty() {
        let message = format!("{owner} has no such listener; check sectionName and port");
        return Err(Problem::new(reasons::NO_MATCHING_PARENT, message));
    }
    listeners.retain(|(_, listener)| {
        takes(&listener.kinds) && listener.namespaces.admits(scope.reader, owner, scope.key)
    });
    if listeners.is_empty() {
        return Err(Problem::new(
            reasons::NOT_ALLOWED_BY_LISTENERS,
            format!("no listener of {owner} allows this kind and namespace; check allowedRoutes"),
        ));
    }
    if hosts.is_empty() {
        hosts.push(String::new());
    }
    // A listener sees only its own hosts, so the route's names need no narrowing.
    let attached = Vec::from_iter(listeners.into_iter().filter_map(|(index, listener)| {
        let mut shared = hosts.clone();
        shared.retain(|host| covers(host, &listener.hostname) || covers(&listener.hostname, host));
        (!shared.is_empty()).then_some((index, shared))
    }));
    if attached.is_empty() {
        let message = format!("no listener of {owner} serves any of the route's host names");
        return Err(Problem::new(reasons::NO_MATCHING_LISTENER_HOSTNAME, message));
    }
    Ok(attached)
}

pub(super) fn covers(pattern: &str, host: &str) -> bool {
    pattern.is_empty()
        || pattern == host
        || pattern.strip_prefix('*').is_some_and(|suffix| host.ends_with(suffix))
}
