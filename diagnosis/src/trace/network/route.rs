//! Builds the trace steps of Ingresses and Gateway API routes. The steps check a route's backends
//! and paths, and show its warning Events.

use std::collections::BTreeMap;

use serde_json::Value;
use skiff_api::messages::{self, DOES_NOT_EXIST, HAS_NO_KEY};
use skiff_api::reasons;

use super::{
    Answers, MAX_SERVICES, Scope, Stage, State, Step, gateway, list_in_namespace, requests,
};
use crate::kind::Kind;
use crate::object::{Object, Port, array_items};
use crate::trace::correction::Correction;

/// Maximum number of warning Events that a trace shows for one route.
const MAX_WARNINGS: usize = 3;

/// Returns the entries of the `skiffctl trace` report about Ingresses and Gateway API routes. If
/// the user asked about a route, that route is checked. Otherwise the routes that send requests to
/// the object are checked. `earlier_steps` are the report's entries about the Services and policies
/// behind these routes.
pub(super) fn build_route_trace_steps(
    scope: &Scope<'_>,
    answers: &Answers,
    earlier_steps: &[Step],
) -> Vec<Step> {
    let has_fault = |steps: &[Step]| steps.iter().any(|step| step.state >= State::Warning);
    let is_explained =
        has_fault(earlier_steps) || scope.pods.iter().all(|pod| !pod.has_true_condition("Ready"));
    let root = scope.root;
    if !root.kind.is_route() {
        return diagnose_routes_to_traced_services(scope, answers, is_explained);
    }
    let mut steps = Vec::from_iter(gateway::unserved_route_step(scope, root, answers));
    steps.extend(diagnose_route_backends(scope, root, answers).map(|(_, step)| step));
    let is_explained = is_explained || has_fault(&steps);
    steps.extend(
        report_backend_in_other_namespace(root)
            .into_iter()
            .chain(warn_about_unsupported_path_wildcard(root)),
    );
    steps.extend(gateway::tls_secret_warnings(scope, root, answers));
    steps.extend(warning_event_steps(scope, root));
    steps.extend(requests::diagnose_recent_route_responses(
        scope,
        root,
        &answers.reports,
        is_explained,
    ));
    steps
}

/// Checks the Ingresses and routes that send requests to the traced workload's Services, and
/// returns the results as entries for the `skiffctl trace` report. A problem of such a route does
/// not stop the workload itself.
fn diagnose_routes_to_traced_services(
    scope: &Scope<'_>,
    answers: &Answers,
    is_explained: bool,
) -> Vec<Step> {
    let is_traced = |name: &str| scope.services.iter().any(|service| service.name() == name);
    let relevant_routes = routes_in_namespace(scope)
        .filter(|route| route.backend_services().any(|(name, _)| is_traced(name)));
    let mut steps = Vec::new();
    for route in relevant_routes.take(MAX_SERVICES) {
        let problem = gateway::unserved_route_step(scope, route, answers);
        let traced_backends =
            diagnose_route_backends(scope, route, answers).filter(|(name, _)| is_traced(name));
        let traced_steps = Vec::from_iter(traced_backends.map(|(_, step)| step));
        if let Some(fault) =
            traced_steps.iter().chain(&problem).find(|step| step.state == State::Failed)
        {
            steps.push(fault.clone());
        } else if problem.is_none() {
            // The gateway counts requests for each route, not for each backend. If the route also
            // has backends outside this trace, the errors may come from them. In that case, show
            // the summary of the responses only if it reports success.
            let has_only_traced_backends =
                route.backend_services().all(|(name, _)| is_traced(name));
            let responses_step = requests::diagnose_recent_route_responses(
                scope,
                route,
                &answers.reports,
                is_explained,
            );
            steps.extend(traced_steps);
            steps.extend(
                responses_step.filter(|step| has_only_traced_backends || step.state == State::Done),
            );
        }
    }
    steps
}

fn routes_in_namespace<'a>(scope: &Scope<'a>) -> impl Iterator<Item = &'a Object> {
    Kind::ROUTES.iter().flat_map(|kind| list_in_namespace(scope, *kind))
}

/// Returns the routes that use this `port` of `service` as a backend.
pub(super) fn routes_leading_to<'a>(
    scope: &Scope<'a>,
    service: &Object,
    port: &Port,
) -> impl Iterator<Item = &'a Object> {
    routes_in_namespace(scope).filter(move |route| uses_service_port(route, service, port))
}

pub(super) fn uses_service_port(route: &Object, service: &Object, port: &Port) -> bool {
    route.backend_services().any(|(name, wanted)| {
        name == service.name() && refers_to_port(route, service, wanted, port)
    })
}

/// Returns whether `wanted`, the port in a route's backend, refers to this `port` of the Service.
/// An Ingress may also specify the `targetPort`, unless another port of the Service has that number
/// or name.
fn refers_to_port(route: &Object, service: &Object, wanted: &Value, port: &Port) -> bool {
    let is_named = |port: &Port| *wanted == port.port || *wanted == port.name;
    is_named(port)
        || (route.kind == Kind::Ingress
            && port.target_port == *wanted
            && !service.spec.ports.iter().any(is_named))
}

/// Returns whether Skiff's gateway serves a route. Other routes belong to the mesh or to another
/// controller.
pub(super) fn is_served_by_skiff_gateway(route: &Object) -> bool {
    let mut parents = route.status.parents.iter();
    match route.kind {
        Kind::Ingress => gateway::third_party_ingress_class(route).is_none(),
        _ => parents.any(|parent| parent.controller_name == skiff_api::gateway::CONTROLLER),
    }
}

/// Checks each distinct backend of a route. For each backend, returns the name of its Service and
/// an entry for the `skiffctl trace` report.
fn diagnose_route_backends<'a>(
    scope: &'a Scope<'_>,
    route: &'a Object,
    answers: &'a Answers,
) -> impl Iterator<Item = (&'a str, Step)> {
    let distinct: BTreeMap<_, _> = route
        .backend_services()
        .map(|(name, port)| (format!("{name}:{port}"), (name, port)))
        .collect();
    let steps = distinct.into_iter().map(move |(id, (name, port))| {
        let step = Step::new(Stage::Route, route, &id);
        if let Some(service) =
            scope.cluster.get_by_kind_and_name(Kind::Service, &route.metadata.namespace, name)
        {
            return (name, check_backend_port(step, route, service, port));
        }
        let advice = gateway::missing_reference_remedy(
            scope,
            answers,
            Kind::Service,
            name,
            &|other_namespace| match route.kind {
                Kind::Ingress => "create the Ingress in that namespace".into(),
                _ => format!(
                    "add `namespace: {other_namespace}` to the backendRef, and create a \
                     ReferenceGrant in that namespace"
                ),
            },
        );
        (name, step.failed(&format!("Service {name} does not exist"), &advice))
    });
    // Show only the first few backends, but also show later backends that are broken.
    steps
        .enumerate()
        .filter(|(index, (_, step))| *index < MAX_SERVICES || step.is_waiting_or_failed())
        .map(|(_, name_and_step)| name_and_step)
        .take(2 * MAX_SERVICES)
}

/// Checks that `service` has the port `wanted` with the protocol that the route needs. Returns the
/// report entry `step`, marked as successful or failed and with a message.
fn check_backend_port(step: Step, route: &Object, service: &Object, wanted: &Value) -> Step {
    let name = service.name();
    let ports = &service.spec.ports;
    let protocol = if route.kind == Kind::UDPRoute { "UDP" } else { "TCP" };
    let matching_ports =
        Vec::from_iter(ports.iter().filter(|port| refers_to_port(route, service, wanted, port)));
    let is_usable = matching_ports.iter().any(|port| port.protocol() == protocol);
    let Some(first) = ports.first().filter(|_| !is_usable && !service.needs_no_endpoints()) else {
        return step
            .done_with_message(&format!("The route's backend is port {wanted} of Service {name}"));
    };
    if !matching_ports.is_empty() {
        let advice = format!(
            "Use another port, or set the protocol of this port in Service {name} to \
             {protocol}."
        );
        return step.failed(&format!("Port {wanted} of Service {name} is not {protocol}"), &advice);
    }
    let meant = ports.iter().find(|port| port.target_port == *wanted || *wanted == port.node_port);
    let port_names = ports.iter().map(|port| port.name.as_str()).filter(|name| !name.is_empty());
    let name_correction = wanted.as_str().and_then(|wrong| Correction::find(wrong, port_names));
    let advice = match name_correction {
        Some(correction) => format!("{}.", correction.advise("the backend's port name")),
        None => format!(
            "Change the backend's port from {wanted} to a `port` of the Service, such as {}{}.",
            meant.unwrap_or(first).port,
            if meant.is_some() { ", not to its targetPort or nodePort" } else { "" }
        ),
    };
    step.failed(&format!("Service {name} has no port {wanted}"), &advice)
}

/// `skiffctl trace` reads only one namespace, so it cannot check a route's backends in other
/// namespaces. If the route has such backends, returns a report entry that says so and names the
/// first of them.
fn report_backend_in_other_namespace(route: &Object) -> Option<Step> {
    let backends =
        array_items(&route.spec.rules).flat_map(|rule| array_items(&rule["backendRefs"]));
    let mut references =
        backends.filter_map(|backend| backend["namespace"].as_str().zip(backend["name"].as_str()));
    let (namespace, name) =
        references.find(|(namespace, _)| *namespace != route.metadata.namespace)?;
    Some(Step::new(Stage::Route, route, "abroad").mark_as_unchecked(&format!(
        "Backends in other namespaces are not checked: `skiffctl -n {namespace} trace \
         service/{name}`"
    )))
}

/// Returns the URL paths that the rules of an Ingress or HTTPRoute match, without an HTTPRoute's
/// regular expressions.
pub(super) fn rule_paths(route: &Object) -> impl Iterator<Item = &str> {
    array_items(&route.spec.rules).flat_map(|rule| {
        let ingress_paths = array_items(&rule["http"]["paths"]).map(|path| &path["path"]);
        let matches = array_items(&rule["matches"]).map(|matcher| &matcher["path"]);
        let literal = matches.filter(|path| path["type"] != "RegularExpression");
        ingress_paths.chain(literal.map(|path| &path["value"])).filter_map(Value::as_str)
    })
}

/// Warns about a path that looks like a wildcard pattern, although the gateway compares it
/// literally.
fn warn_about_unsupported_path_wildcard(route: &Object) -> Option<Step> {
    let is_regex = route.nginx_annotation("use-regex") == Some("true")
        || route.nginx_annotation("rewrite-target").is_some();
    let path = rule_paths(route)
        .find(|path| path.contains('*') && !is_regex && is_served_by_skiff_gateway(route))?;
    let prefix = path.split(['*', '(']).next()?.trim_end_matches('.');
    Some(Step::new(Stage::Route, route, "path").warning(
        &format!(
            "The path {path} is not a pattern here, so it matches only these exact characters. \
             The gateway does not treat * as a wildcard in this route"
        ),
        &format!("Use {prefix} as a prefix, which matches every path below it."),
    ))
}

/// Returns an entry for the `skiffctl trace` report for each warning Event that a controller has
/// written about the route since the route's last change.
pub(super) fn warning_event_steps(scope: &Scope<'_>, route: &Object) -> Vec<Step> {
    let last_change_revision =
        route.marks.spec_changes.last().map_or(0, |change| change.mark.revision);
    let events = scope.cluster.events_about(route).into_iter().filter(|event| {
        event.r#type == "Warning"
            && event.marks.modified.revision > last_change_revision
            && !is_event_superseded(scope, route, event)
    });
    let step = |event: &Object| {
        // Show the time of a `PortUnavailable` Event, because the Event may be outdated. The node's
        // port can become free without a change to any API object.
        let time = event.last_timestamp.filter(|_| event.reason == reasons::PORT_UNAVAILABLE);
        let time = time.map(|time| format!(" at {time}")).unwrap_or_default();
        let message = format!("Reported{time} ({}): {}", event.reason, event.message);
        let advice = match &*event.reason {
            reasons::PATH_CONFLICT => {
                "Give one of the conflicting Ingresses another host or path, or delete one of \
                 them."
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

/// A `PortUnavailable` Event lists the nodes where the gateway could not open a port. Returns true
/// if the Ingress's status now contains the address of one of these nodes. The Event is then
/// outdated. If other nodes still lack the port, a new Event reports them.
fn has_port_become_available(scope: &Scope<'_>, route: &Object, event: &Object) -> bool {
    let is_ingress_address = |node_address: &Value| {
        array_items(&route.status.load_balancer["ingress"])
            .any(|entry| entry["ip"] == node_address["address"])
    };
    let mut nodes = messages::nodes_without_port(&event.message);
    nodes.any(|name| match scope.cluster.get_by_kind_and_name(Kind::Node, "", name) {
        Some(node) => array_items(&node.status.addresses).any(is_ingress_address),
        // The Node is unknown, for example because the user may not read Nodes.
        None => false,
    })
}

/// Returns whether `skiffctl trace` should hide a warning Event. An Event still exists for an hour
/// after its cause is fixed. So it is hidden if the objects that it mentions have changed. It is
/// also hidden if the report already describes the same problem.
fn is_event_superseded(scope: &Scope<'_>, route: &Object, event: &Object) -> bool {
    if event.reason == reasons::PORT_UNAVAILABLE {
        return has_port_become_available(scope, route, event);
    }
    // The steps about NetworkPolicies report the current state of this problem, but only for the
    // route's backends. They do not cover other Services, such as the one behind an `auth-url`.
    if event.reason == crate::blocked_routes::REASON {
        return messages::objects_in(&event.message).any(|(kind_name, _, name)| {
            kind_name == "Service"
                && route.backend_services().any(|(backend_name, _)| backend_name == name)
        });
    }
    let mut mentioned_objects = messages::objects_in(&event.message);
    mentioned_objects.any(|(kind_name, namespace, name)| {
        let kind = Kind::named(kind_name).filter(|kind| scope.cluster.may_read(*kind));
        let Some(kind) = kind.filter(|_| namespace == route.metadata.namespace) else {
            return false;
        };
        let missing_phrase =
            format!("{} {DOES_NOT_EXIST}", messages::object(kind_name, namespace, name));
        let is_tls = kind == Kind::Secret
            && gateway::tls_secret_names(route).any(|secret_name| secret_name == name);
        match (kind, scope.cluster.get_by_kind_and_name(kind, namespace, name)) {
            // This Service is a backend of the route, so the check of the backends already reports
            // its state. Hide the Event.
            (Kind::Service, _)
                if route.backend_services().any(|(backend_name, _)| backend_name == name) =>
            {
                true
            }
            (Kind::Ingress, None) => true,
            (_, None) => is_tls,
            _ if is_tls && event.message.contains(HAS_NO_KEY) => true,
            // The Event says that the object is missing, but it exists now.
            _ if event.message.contains(&missing_phrase) => true,
            (_, Some(other)) => {
                let last_spec_change = other.marks.spec_changes.last().map(|change| &change.mark);
                let changed = if kind == Kind::Ingress {
                    last_spec_change
                } else {
                    Some(&other.marks.modified)
                };
                changed.is_some_and(|mark| mark.revision > event.marks.modified.revision)
            }
        }
    })
}
