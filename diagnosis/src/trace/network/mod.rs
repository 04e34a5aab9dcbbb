//! Builds the network steps of a trace: Services, NetworkPolicies, the service mesh and routes.

mod selector;
mod service;
mod sockets;

mod exposure;

mod connection;
mod policy;
mod policy_rules;

pub(super) mod mesh;

mod gateway;
mod listeners;
mod requests;
mod route;

use std::collections::BTreeSet;

use super::{Answers, MAX_NODES, MAX_SERVICES, Scope, Stage, State, Step, count_with_noun};
use crate::facts::Wanted;
use crate::kind::Kind;
use crate::object::Object;

pub(super) use connection::{Connection, End, PolicyVerdict};
pub use policy::DNS_REMEDY;
pub(super) use policy::{blocked_dns_warning, egress_policy_names};
pub(super) use selector::template_matches_selector;
pub(super) use service::required_rule_revisions;
pub(super) use sockets::target_port_number;

/// Maximum number of pods whose sockets and images one trace requests from the nodes.
const MAX_PODS: usize = 200;
/// Maximum number of items that one message lists.
const MAX_LISTED_ITEMS: usize = 6;

pub(super) fn build_network_trace_steps(scope: &Scope<'_>, answers: &Answers) -> Vec<Step> {
    let mut steps = Vec::new();
    for service in &scope.services {
        steps.extend(service::build_service_trace_steps(scope, service, answers));
    }
    steps.extend(selector::mistyped_selector_warning(scope));
    steps.extend(omitted_services_step(scope));
    steps.extend(policy::steps(scope, answers));
    steps.extend(mesh::steps(scope));
    let routes = route::build_route_trace_steps(scope, answers, &steps);
    steps.extend(routes);
    steps
}

/// `skiffctl trace` checks only a limited number of Services and ports. Returns a report entry that
/// lists those that were left out, if there are any.
fn omitted_services_step(scope: &Scope<'_>) -> Option<Step> {
    let is_left_out = |name: &&str| {
        scope.services.iter().all(|service| service.name() != *name)
            && scope
                .cluster
                .get_by_kind_and_name(Kind::Service, &scope.root.metadata.namespace, name)
                .is_some()
    };
    let services = scope.root.backend_services().map(|(name, _)| name).filter(is_left_out);
    let ports = scope.services.iter().flat_map(|service| {
        let ports = service.spec.ports.iter().skip(sockets::MAX_PORTS);
        ports.map(|port| format!("port {} of {}", port.port, service.kind_and_name()))
    });
    let omitted = join_sorted(services.map(|name| format!("service/{name}")).chain(ports));
    let step = Step::new(Stage::Endpoint, scope.root, "limits");
    (!omitted.is_empty()).then(|| {
        step.mark_as_unchecked(&format!("Too many Services or ports to check; left out: {omitted}"))
    })
}

/// Returns the pods whose sockets and images the trace needs: first the pods that the trace shows,
/// and then all pods behind its Services.
pub(super) fn pods_to_query_for_sockets_and_images(scope: &Scope<'_>) -> Wanted {
    let behind_services = scope.services.iter().flat_map(|service| {
        let listed_pods = exposure::pods_in_manual_endpoints(scope, service).map(|(_, pod)| pod);
        live_pods_selected_by(scope, service).chain(listed_pods)
    });
    let pods = scope.pods_shown_in_trace().chain(behind_services).filter(|pod| {
        let node = scope.cluster.get_by_kind_and_name(Kind::Node, "", &pod.spec.node_name);
        !pod.spec.node_name.is_empty() && node.is_none_or(|node| node.has_true_condition("Ready"))
    });
    let mut wanted = Wanted::new();
    for pod in pods.take(MAX_PODS) {
        if wanted.len() < MAX_NODES || wanted.contains_key(&pod.spec.node_name) {
            let pods = wanted.entry(pod.spec.node_name.clone()).or_default();
            pods.insert(pod.metadata.uid.clone(), pod.marks.modified.revision);
        }
    }
    wanted
}

/// Returns the kinds and names of the missing objects that the traced route or Services need in the
/// namespace. Examples are a route's backend Service, TLS Secret or Gateway.
pub(super) fn missing_network_objects(scope: &Scope<'_>) -> Vec<(Kind, String)> {
    let root = scope.root;
    let backends = root.backend_services().map(|(name, _)| (Kind::Service, name));
    let secrets = gateway::tls_secret_names(root).map(|name| (Kind::Secret, name));
    let parents = gateway::parent_gateway_names(root).map(|name| (Kind::Gateway, name));
    let without_pods = scope
        .services
        .iter()
        .filter(|service| live_pods_selected_by(scope, service).next().is_none());
    let workloads = without_pods.flat_map(|service| selector::likely_workload_names(service));
    let needed = backends.chain(secrets).chain(parents);
    (needed.chain(workloads))
        .filter(|(kind, name)| {
            scope.cluster.get_by_kind_and_name(*kind, &root.metadata.namespace, name).is_none()
        })
        .map(|(kind, name)| (kind, name.to_owned()))
        .take(MAX_SERVICES)
        .collect()
}

/// Returns the name of another namespace that contains an object with this kind and name.
fn other_namespace_with<'a>(answers: &'a Answers, kind: Kind, name: &str) -> Option<&'a String> {
    answers.elsewhere.get(&(kind, name.to_owned()))?.first()
}

/// Returns all objects of a kind in the namespace of the traced object.
fn list_in_namespace<'a>(
    scope: &Scope<'a>,
    kind: Kind,
) -> impl Iterator<Item = &'a Object> + use<'a> {
    scope.cluster.list(kind, &scope.root.metadata.namespace)
}

/// Returns all live pods that a Service selects, even if they do not belong to the traced workload.
pub(super) fn live_pods_selected_by<'a>(
    scope: &Scope<'a>,
    service: &'a Object,
) -> impl Iterator<Item = &'a Object> + use<'a> {
    list_in_namespace(scope, Kind::Pod).filter(|pod| is_live(pod) && service.selects_pod(pod))
}

pub(super) fn is_live(pod: &Object) -> bool {
    !pod.is_terminating() && !matches!(&*pod.status.phase, "Succeeded" | "Failed")
}

/// Sorts the items, removes duplicates, and joins the first few items with commas.
fn join_sorted<T: Ord + ToString>(items: impl IntoIterator<Item = T>) -> String {
    let items = BTreeSet::from_iter(items);
    let more = if items.len() > MAX_LISTED_ITEMS { ", …" } else { "" };
    Vec::from_iter(items.iter().take(MAX_LISTED_ITEMS).map(T::to_string)).join(", ") + more
}

#[cfg(test)]
mod tests;
