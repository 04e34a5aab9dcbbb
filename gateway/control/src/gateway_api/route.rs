//! Attaches a route, such as an HTTPRoute or a TCPRoute, to the listeners of its parents.

use std::sync::Arc;

use skiff_api::reasons;
use skiff_gateway_dataplane::table::{Route, StreamRoute};

use super::backends::BackendClient;
use super::gateway::{Gateway, parent_gateway_of};
use super::rules;
use crate::kind::{Kind, ObjectKey};
use crate::memo::PerObjectConfigCache;
use crate::problem::Problem;
use crate::resources::Reference;
use crate::resources::gateway::ListenerSetSpec;
use crate::resources::route::RouteObject;
use crate::translation::TranslationContext;

/// The result of attaching a route to one entry of its `parentRefs`.
pub(crate) struct ParentAttachment {
    /// The index of the parent in the route's `parentRefs`.
    pub(crate) index: usize,
    /// The reason why the parent does not accept the route.
    pub(crate) refused: Option<Problem>,
    pub(crate) rules: Arc<RouteRules>,
    pub(super) gateway: ObjectKey,
    /// The route is attached to these listeners. Each entry has the listener's index in the
    /// Gateway, and the route's host names that match the listener.
    pub(super) listeners: Vec<(usize, Vec<String>)>,
}

/// The translated rules of a route. They are translated once for each Gateway, because they depend
/// on the Gateway's client certificate.
#[derive(Default)]
pub(crate) struct RouteRules {
    /// The error for the route's first unresolvable reference, such as a `backendRef`. It is
    /// reported in the condition `ResolvedRefs`.
    pub(crate) unresolved: Option<Problem>,
    /// The error for the first invalid entry in the route's `spec.rules`. An invalid rule is left
    /// out of the routing table, or rejects its requests.
    pub(crate) invalid: Option<Problem>,
    /// The error for the first field that Skiff does not know. The rules that such a field affects
    /// reject their requests.
    pub(super) unknown_field: Option<Problem>,
    pub(crate) http: Vec<Arc<Route>>,
    /// Replacements for the invalid rules that only forward requests. Each replacement rejects the
    /// requests of its rule. It is used only on hosts where these requests could otherwise reach
    /// another namespace.
    pub(super) dropped: Vec<Arc<Route>>,
    pub(super) has_valid_rule: bool,
    /// Whether a backend of the route is in another namespace than the route.
    pub(super) has_foreign_backend: bool,
    pub(crate) stream: Option<Arc<StreamRoute>>,
    pub(super) tls_policies: Vec<ObjectKey>,
}

impl RouteRules {
    /// Returns the error of the route's first invalid rule, if the route has no valid rule at all.
    /// Such a route is not accepted, but its host names remain reserved for it.
    pub(crate) fn rejection_reason(&self) -> Option<&Problem> {
        self.invalid.as_ref().filter(|_| !self.has_valid_rule)
    }
}

/// Translates a route once for each of its parents that belongs to Skiff.
pub(super) fn plan_attachments(
    scope: TranslationContext<'_>,
    gateways: &PerObjectConfigCache<Gateway>,
    route: &RouteObject,
) -> Vec<ParentAttachment> {
    let references = &route.spec.parent_refs;
    let mut parents: Vec<ParentAttachment> = Vec::with_capacity(references.len());
    for (index, reference) in references.iter().enumerate() {
        let Some(owner) =
            scope.key.resolve_reference(reference, &[Kind::Gateway, Kind::ListenerSet])
        else {
            continue;
        };
        let key = match owner.kind {
            Kind::ListenerSet => {
                let set = scope.reader.get::<ListenerSetSpec>(&owner);
                set.and_then(|set| parent_gateway_of(&owner, &set.spec))
            }
            _ => Some(owner.clone()),
        };
        let Some(key) = key else { continue };
        let Some(gateway) = gateways.get_and_record_dependency(scope.reader, &key) else {
            continue;
        };
        let earlier_parents = || parents.iter().filter(|parent| parent.gateway == key);
        // Several entries of `parentRefs` may lead to the same Gateway. Translate the route's rules
        // only for the first of them, and reuse the result.
        let rules = match earlier_parents().next() {
            Some(parent) => parent.rules.clone(),
            None => Arc::new(rules::plan_rules(scope, BackendClient::Gateway(gateway), route)),
        };
        let select = |accepts_kinds: &dyn Fn(&[Kind]) -> bool| {
            select_listeners(
                scope,
                gateway,
                &owner,
                reference,
                route.spec.hostnames.clone(),
                accepts_kinds,
            )
        };
        let refused = select(&|kinds| kinds.contains(&scope.key.kind)).err();
        let refused = refused.or_else(|| rules.rejection_reason().cloned());
        // Also attach the route to listeners that have no valid route kind. Such a listener serves
        // nothing, but it still claims the hosts of its routes.
        let mut listeners = select(&|kinds| kinds.is_empty() || kinds.contains(&scope.key.kind))
            .unwrap_or_default();
        // Two entries of `parentRefs` may select the same listener. Attach the route to it only
        // once.
        listeners.retain(|(new, _)| {
            earlier_parents().flat_map(|parent| &parent.listeners).all(|(old, _)| old != new)
        });
        listeners.shrink_to_fit();
        parents.push(ParentAttachment { index, refused, rules, gateway: key, listeners });
    }
    parents
}

/// Finds the listeners that one entry of a route's `parentRefs` selects for the route. `owner` is
/// the Gateway or ListenerSet that the entry refers to.
///
/// Each pair in the result contains a listener's index, and the route's host names that match this
/// listener.
fn select_listeners(
    scope: TranslationContext<'_>,
    gateway: &Gateway,
    owner: &ObjectKey,
    reference: &Reference,
    mut hosts: Vec<String>,
    accepts_kinds: &dyn Fn(&[Kind]) -> bool,
) -> Result<Vec<(usize, Vec<String>)>, Problem> {
    let mut listeners =
        Vec::from_iter(gateway.listeners.iter().enumerate().filter(|(_, listener)| {
            listener.owner == *owner
                && reference.section_name.as_ref().is_none_or(|name| *name == listener.name)
                && reference.port.is_none_or(|port| port == listener.port)
        }));
    if listeners.is_empty() {
        let message = format!(
            "{owner} has no listener that matches this entry of parentRefs; check sectionName \
             and port"
        );
        return Err(Problem::new(reasons::NO_MATCHING_PARENT, message));
    }
    listeners.retain(|(_, listener)| {
        accepts_kinds(&listener.kinds)
            && listener.namespaces.allows_attachment(scope.reader, owner, scope.key)
    });
    if listeners.is_empty() {
        return Err(Problem::new(
            reasons::NOT_ALLOWED_BY_LISTENERS,
            format!(
                "no listener of {owner} allows routes of this kind from this namespace; check \
                 allowedRoutes"
            ),
        ));
    }
    if hosts.is_empty() {
        hosts.push(String::new());
    }
    // For each listener, keep the route's host names that overlap with the listener's host name. A
    // wider pattern such as `*.example.com` does not have to be narrowed, because the listener
    // receives only requests for its own host name.
    let attached = Vec::from_iter(listeners.into_iter().filter_map(|(index, listener)| {
        let mut matching_hosts = hosts.clone();
        matching_hosts.retain(|host| {
            pattern_covers_host(host, &listener.hostname)
                || pattern_covers_host(&listener.hostname, host)
        });
        (!matching_hosts.is_empty()).then_some((index, matching_hosts))
    }));
    if attached.is_empty() {
        let message = format!("no listener of {owner} serves any of the route's host names");
        return Err(Problem::new(reasons::NO_MATCHING_LISTENER_HOSTNAME, message));
    }
    Ok(attached)
}

/// Returns whether a host pattern matches `host`. The empty pattern matches all hosts.
pub(super) fn pattern_covers_host(pattern: &str, host: &str) -> bool {
    pattern.is_empty()
        || pattern == host
        || pattern.strip_prefix('*').is_some_and(|suffix| host.ends_with(suffix))
}
