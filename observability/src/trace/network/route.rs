//! Steps of Ingresses and routes: their backends, paths and warnings.

use std::collections::BTreeMap;

use serde_json::Value;
use skiff_api::messages::{self, DOES_NOT_EXIST, HAS_NO_KEY};
use skiff_api::reasons;

use super::{Answers, MAX_SERVICES, Scope, Stage, State, Step, all, gateway, requests};
use crate::kind::Kind;
use crate::object::{Object, Port, items};

/// Greatest number of a route's warning events in a trace.
const MAX_WARNINGS: usize = 3;

/// `earlier` are the steps of the Services and policies behind the routes.
pub(super) fn steps(scope: &Scope<'_>, answers: &Answers, earlier: &[Step]) -> Vec<Step> {
    let has_fault = |steps: &[Step]| steps.iter().any(|step| step.state >= State::Warning);
    let is_explained = has_fault(earlier) || scope.pods.iter().all(|pod| !pod.is("Ready"));
    let root = scope.root;
    if !root.kind.is_route() {
        return in_front(scope, answers, is_explained);
    }
    let mut steps = Vec::from_iter(gateway::verdict(scope, root, answers));
    steps.extend(backends(scope, root, answers).map(|(_, step)| step));
    let is_explained = is_explained || has_fault(&steps);
    steps.extend(abroad(root).into_iter().chain(literal_pattern(root)));
    steps.extend(gateway::secrets(scope, root, answers));
    steps.extend(warnings(scope, root));
    steps.extend(requests::step(scope, root, &answers.reports, is_explained));
    steps
}

/// The routes that lead to the Services of a workload. Their faults do not stop the workload.
fn in_front(scope: &Scope<'_>, answers: &Answers, is_explained: bool) -> Vec<Step> {
    let is_traced = |name: &str| scope.services.iter().any(|service| service.name() == name);
    let leading = routes(scope).filter(|route| route.backends().any(|(name, _)| is_traced(name)));
    let mut steps = Vec::new();
    for route in leading.take(MAX_SERVICES) {
        let verdict = gateway::verdict(scope, route, answers);
        let own = backends(scope, route, answers).filter(|(name, _)| is_traced(name));
        let own = Vec::from_iter(own.map(|(_, step)| step));
        if let Some(fault) = own.iter().chain(&verdict).find(|step| step.state == State::Failed) {
            steps.push(fault.clone());
        } else if verdict.is_none() {
            // The counts do not tell a route's backends apart.
            let is_alone = route.backends().all(|(name, _)| is_traced(name));
            let answered = requests::step(scope, route, &answers.reports, is_explained);
            steps.extend(own);
            steps.extend(answered.filter(|step| is_alone || step.state == State::Done));
        }
    }
    steps
}

fn routes<'a>(scope: &Scope<'a>) -> impl Iterator<Item = &'a Object> {
    Kind::ROUTES.iter().flat_map(|kind| all(scope, *kind))
}

/// The routes that have a port of a Service as a backend.
pub(super) fn leading_to<'a>(
    scope: &Scope<'a>,
    service: &Object,
    port: &Port,
) -> impl Iterator<Item = &'a Object> {
    routes(scope).filter(move |route| uses(route, service, port))
}

pub(super) fn uses(route: &Object, service: &Object, port: &Port) -> bool {
    route
        .backends()
        .any(|(name, wanted)| name == service.name() && is_port(route, service, wanted, port))
}

/// An Ingress may also name the port's target, unless another port has that number or name.
fn is_port(route: &Object, service: &Object, wanted: &Value, port: &Port) -> bool {
    let is_named = |port: &Port| *wanted == port.port || *wanted == port.name;
    is_named(port)
        || (route.kind == Kind::Ingress
            && port.target_port == *wanted
            && !service.spec.ports.iter().any(is_named))
}

/// Whether Skiff's gateway serves a route, not the mesh or another controller.
pub(super) fn is_of_gateway(route: &Object) -> bool {
    let mut parents = route.status.parents.iter();
    match route.kind {
        Kind::Ingress => gateway::foreign_class(route).is_none(),
        _ => parents.any(|parent| parent.controller_name == skiff_api::gateway::CONTROLLER),
    }
}

/// A step for each backend, with the name of its Service.
fn backends<'a>(
    scope: &'a Scope<'_>,
    route: &'a Object,
    answers: &'a Answers,
) -> impl Iterator<Item = (&'a str, Step)> {
    let distinct: BTreeMap<_, _> =
        route.backends().map(|(name, port)| (format!("{name}:{port}"), (name, port))).collect();
    let steps = distinct.into_iter().map(move |(id, (name, port))| {
        let step = Step::new(Stage::Route, route, &id);
        if let Some(service) = scope.cluster.find(Kind::Service, &route.metadata.namespace, name) {
            return (name, backend(step, route, service, port));
        }
        let advice =
            gateway::absent(scope, answers, Kind::Service, name, &|other| match route.kind {
                Kind::Ingress => "create the Ingress there".into(),
                _ => format!(
                    "add `namespace: {other}` to the backendRef, and a ReferenceGrant there"
                ),
            });
        (name, step.failed(&format!("Service {name} does not exist"), &advice))
    });
    // The limit must not hide a broken backend.
    let telling = steps.enumerate().filter(|(index, it)| *index < MAX_SERVICES || it.1.blocks());
    telling.map(|(_, it)| it).take(2 * MAX_SERVICES)
}

fn backend(step: Step, route: &Object, service: &Object, wanted: &Value) -> Step {
    let name = service.name();
    let ports = &service.spec.ports;
    let protocol = if route.kind == Kind::UDPRoute { "UDP" } else { "TCP" };
    let found = Vec::from_iter(ports.iter().filter(|port| is_port(route, service, wanted, port)));
    let is_usable = found.iter().any(|port| port.protocol() == protocol);
    let Some(first) = ports.first().filter(|_| !is_usable && !service.needs_no_endpoints()) else {
        return step.done(&format!("Its backend is port {wanted} of Service {name}"));
    };
    if !found.is_empty() {
        let advice =
            format!("Use another port, or set its protocol in Service {name} to {protocol}.");
        return step.failed(&format!("Port {wanted} of Service {name} is not {protocol}"), &advice);
    }
    let meant = ports.iter().find(|port| port.target_port == *wanted || *wanted == port.node_port);
    let advice = format!(
        "Set the backend's port to a `port` of the Service, such as {}{}.",
        meant.unwrap_or(first).port,
        if meant.is_some() { ", not to its targetPort or nodePort" } else { "" }
    );
    step.failed(&format!("Service {name} has no port {wanted}"), &advice)
}

/// Points to the first backend in another namespace, which the trace does not read.
fn abroad(route: &Object) -> Option<Step> {
    let backends = items(&route.spec.rules).flat_map(|rule| items(&rule["backendRefs"]));
    let mut named = backends.filter_map(|it| it["namespace"].as_str().zip(it["name"].as_str()));
    let (namespace, name) = named.find(|(namespace, _)| *namespace != route.metadata.namespace)?;
    Some(Step::new(Stage::Route, route, "abroad").unchecked(&format!(
        "Backends in other namespaces are not checked: `skiffctl -n {namespace} trace service/{name}`"
    )))
}

/// The paths of an Ingress or HTTPRoute.
pub(super) fn paths(route: &Object) -> impl Iterator<Item = &str> {
    items(&route.spec.rules).flat_map(|rule| {
        let of_ingress = items(&rule["http"]["paths"]).map(|path| &path["path"]);
        let matches = items(&rule["matches"]).map(|it| &it["path"]);
        let literal = matches.filter(|path| path["type"] != "RegularExpression");
        of_ingress.chain(literal.map(|path| &path["value"])).filter_map(Value::as_str)
    })
}

/// Warns of a path that looks like a pattern but is compared letter by letter.
fn literal_pattern(route: &Object) -> Option<Step> {
    let is_regex =
        route.option("use-regex") == Some("true") || route.option("rewrite-target").is_some();
    let path = paths(route).find(|path| path.contains('*') && !is_regex && is_of_gateway(route))?;
    let prefix = path.split(['*', '(']).next()?.trim_end_matches('.');
    Some(Step::new(Stage::Route, route, "path").warning(
        &format!("The path {path} is no pattern here: it matches only these very characters"),
        &format!("Use {prefix} as a prefix, which matches everything below it."),
    ))
}

/// The controller's warnings since the route was last changed.
pub(super) fn warnings(scope: &Scope<'_>, route: &Object) -> Vec<Step> {
    let changed = route.marks.changes.last().map_or(0, |change| change.mark.revision);
    let events = scope.cluster.events(route).into_iter().filter(|event| {
        event.r#type == "Warning"
            && event.marks.modified.revision > changed
            && !is_superseded(scope, route, event)
    });
    let step = |event: &Object| {
        // A port can become free without a change that a trace sees.
        let time = event.last_timestamp.filter(|_| event.reason == reasons::PORT_UNAVAILABLE);
        let time = time.map(|time| format!(" at {time}")).unwrap_or_default();
        let message = format!("Reported{time} ({}): {}", event.reason, event.message);
        let advice = match &*event.reason {
            reasons::PATH_CONFLICT => {
                "Give one of the Ingresses another host or path, or delete it."
            }
            reasons::ANNOTATION_IGNORED | reasons::INVALID_ANNOTATION => {
                "Correct or remove the annotation."
            }
            _ => "",
        };
        Step::new(Stage::Route, route, event.name()).warning(&message, advice)
    };
    events.take(MAX_WARNINGS).map(step).collect()
}

/// Whether an Ingress has the address of a node whose port an event reports as unavailable.
/// The nodes that still lack the port get another event.
fn has_got_port(scope: &Scope<'_>, route: &Object, event: &Object) -> bool {
    let is_served = |own: &Value| {
        items(&route.status.load_balancer["ingress"]).any(|entry| entry["ip"] == own["address"])
    };
    let mut nodes = messages::nodes_without_port(&event.message);
    nodes.any(|name| match scope.cluster.find(Kind::Node, "", name) {
        Some(node) => items(&node.status.addresses).any(is_served),
        // The user may not read Nodes.
        None => false,
    })
}

/// Whether the objects that an event names tell more. An event outlives its cause by an hour.
fn is_superseded(scope: &Scope<'_>, route: &Object, event: &Object) -> bool {
    if event.reason == reasons::PORT_UNAVAILABLE {
        return has_got_port(scope, route, event);
    }
    let mut named = messages::objects_in(&event.message);
    named.any(|(word, namespace, name)| {
        let kind = Kind::named(word).filter(|kind| scope.cluster.may_read(*kind));
        let Some(kind) = kind.filter(|_| namespace == route.metadata.namespace) else {
            return false;
        };
        let absent = format!("{} {DOES_NOT_EXIST}", messages::object(word, namespace, name));
        let is_tls = kind == Kind::Secret && gateway::secret_names(route).any(|own| own == name);
        match (kind, scope.cluster.find(kind, namespace, name)) {
            (Kind::Service, _) if route.backends().any(|(own, _)| own == name) => true,
            (Kind::Ingress, None) => true,
            (_, None) => is_tls,
            _ if is_tls && event.message.contains(HAS_NO_KEY) => true,
            _ if event.message.contains(&absent) => true,
            (_, Some(other)) => {
                let spec = other.marks.changes.last().map(|change| &change.mark);
                let changed =
                    if kind == Kind::Ingress { spec } else { Some(&other.marks.modified) };
                changed.is_some_and(|mark| mark.revision > event.marks.modified.revision)
            }
        }
    })
}
