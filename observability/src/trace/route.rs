//! Steps of Ingresses and routes: their backends, the verdicts of Gateways, and requests.

use std::collections::BTreeMap;

use serde_json::Value;
use skiff_api::gateway::serves_ingress;

use super::{MAX_SERVICES, Scope, Stage, State, Step, count};
use crate::cluster::Cluster;
use crate::kind::Kind;
use crate::object::{Object, items};
use crate::traffic::{self, Reports};

/// Greatest number of a route's warning events in a trace.
const MAX_WARNINGS: usize = 3;

pub(super) fn steps(scope: &Scope<'_>, reports: &Reports) -> Vec<Step> {
    let root = scope.root;
    if !root.kind.is_route() {
        return in_front(scope, reports);
    }
    let mut steps = Vec::from_iter(verdict(scope.cluster, root));
    steps.extend(backends(scope, root).map(|(_, step)| step));
    steps.extend(warnings(scope, root));
    steps.extend(requests(root, reports));
    steps
}

/// The routes that lead to the Services of a workload. Their own traces show their faults.
fn in_front(scope: &Scope<'_>, reports: &Reports) -> Vec<Step> {
    let is_traced = |name: &str| scope.services.iter().any(|service| service.name() == name);
    let routes = Kind::ROUTES
        .iter()
        .flat_map(|kind| scope.cluster.list(*kind, &scope.root.metadata.namespace));
    let routes = routes.filter(|route| route.backends().any(|(name, _)| is_traced(name)));
    let served = routes.filter(|route| verdict(scope.cluster, route).is_none());
    let mut steps = Vec::new();
    for route in served.take(MAX_SERVICES) {
        let leading = backends(scope, route)
            .filter(|(name, step)| is_traced(name) && step.state == State::Done);
        steps.extend(leading.map(|(_, step)| step).chain(requests(route, reports)));
    }
    steps
}

/// The reason why a route is not served, or not all of it.
fn verdict(cluster: &Cluster, route: &Object) -> Option<Step> {
    let step = Step::new(Stage::Route, route, "");
    if route.kind == Kind::Ingress {
        if items(&route.status.load_balancer["ingress"]).next().is_some() {
            return None;
        }
        let class = route.metadata.annotations.ingress_class.as_deref();
        return Some(match class.or(route.spec.ingress_class_name.as_deref()) {
            Some(class) if !serves_ingress(Some(class), &[]) => step.failed(
                &format!("No controller of class {class} has given it an address"),
                "Set ingressClassName to skiff, or install the controller of that class.",
            ),
            _ => step.waiting("The gateway has not given it an address yet"),
        });
    }
    let namespace = route.metadata.namespace.as_str();
    let local = items(&route.spec.parent_refs).filter(|parent| {
        parent["kind"].as_str().is_none_or(|kind| kind == "Gateway")
            && parent["namespace"].as_str().is_none_or(|own| own == namespace)
    });
    let mut names = local.filter_map(|parent| parent["name"].as_str());
    if let Some(name) = names.find(|name| cluster.find(Kind::Gateway, namespace, name).is_none()) {
        let advice =
            format!("Create Gateway {name} in namespace {namespace}, or correct its parentRefs.");
        return Some(step.failed(&format!("Gateway {name} does not exist"), &advice));
    }
    let mut parents = items(&route.spec.parent_refs);
    let is_of_mesh = parents.len() > 0 && parents.all(|parent| parent["kind"] == "Service");
    if route.status.parents.is_empty() && is_of_mesh {
        let advice = "A Service as parent needs group \"\", and `skiffctl mesh enable NAMESPACE`.";
        return Some(step.warning("The mesh has not accepted it yet", advice));
    }
    if route.status.parents.is_empty() {
        let advice = "If this lasts, check that its parentRefs name a Gateway of the class skiff.";
        return Some(step.warning("No Gateway has accepted it yet", advice));
    }
    let conditions = || route.status.parents.iter().flat_map(|parent| &parent.conditions);
    let problem = |name: &str, status: &str| {
        let found = conditions().find(|one| one.r#type == name && one.status == status)?;
        Some(format!("({}): {}", found.reason, found.message))
    };
    if let Some(why) = problem("Accepted", "False") {
        if is_of_mesh {
            let advice = "Make its parentRefs name a TCP port of a Service with a cluster IP.";
            return Some(step.failed(&format!("The mesh refuses it {why}"), advice));
        }
        let advice = "Make its parentRefs and hostnames match a listener that allows the route.";
        return Some(step.failed(&format!("A Gateway refuses it {why}"), advice));
    }
    if let Some(why) = problem("ResolvedRefs", "False") {
        let advice =
            "Correct its backendRefs. One in another namespace needs a ReferenceGrant there.";
        return Some(step.failed(&format!("A backend cannot be used {why}"), advice));
    }
    let why = problem("PartiallyInvalid", "True")?;
    Some(
        step.warning(&format!("Some rules are not served {why}"), "Correct or remove these rules."),
    )
}

/// A step for each backend, with the name of its Service.
fn backends<'a>(scope: &'a Scope<'_>, route: &'a Object) -> impl Iterator<Item = (&'a str, Step)> {
    let distinct: BTreeMap<_, _> =
        route.backends().map(|(name, port)| (format!("{name}:{port}"), (name, port))).collect();
    distinct.into_iter().take(MAX_SERVICES).map(move |(id, (name, port))| {
        (name, backend(scope, Step::new(Stage::Route, route, &id), name, port))
    })
}

fn backend(scope: &Scope<'_>, step: Step, name: &str, port: &Value) -> Step {
    let namespace = &scope.root.metadata.namespace;
    let Some(service) = scope.cluster.find(Kind::Service, namespace, name) else {
        let advice = format!(
            "Create Service {name} in namespace {namespace}, or correct the backend's name."
        );
        return step.failed(&format!("Service {name} does not exist"), &advice);
    };
    let ports = &service.spec.ports;
    match ports.first() {
        Some(first) if !ports.iter().any(|one| *port == one.port || *port == one.name) => {
            let advice =
                format!("Set the backend's port to one of the Service, such as {}.", first.port);
            step.failed(&format!("Service {name} has no port {port}"), &advice)
        }
        _ => step.done(&format!("Its backend is port {port} of Service {name}")),
    }
}

/// The controller's warnings since the route was last changed.
pub(super) fn warnings(scope: &Scope<'_>, route: &Object) -> Vec<Step> {
    let changed = route.marks.changes.last().map_or(0, |change| change.mark.revision);
    let events = scope.cluster.events(route).into_iter();
    let events =
        events.filter(|event| event.r#type == "Warning" && event.marks.modified.revision > changed);
    let advice = format!(
        "If that is still so, change it; `skiffctl describe {}` lists all events.",
        route.title()
    );
    let step = |event: &Object| {
        let message = format!("Reported ({}): {}", event.reason, event.message);
        Step::new(Stage::Route, route, event.name()).warning(&message, &advice)
    };
    events.take(MAX_WARNINGS).map(step).collect()
}

fn requests(route: &Object, reports: &Reports) -> Option<Step> {
    let counts = traffic::requests(reports);
    let (all, failed) =
        counts.get(&(route.kind.name(), &*route.metadata.namespace, route.name()))?;
    let message =
        format!("The gateway has served {}, {failed} with a server error", count(all, "request"));
    Some(Step::new(Stage::Packets, route, "").done(&message))
}
