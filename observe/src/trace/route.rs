//! Steps of a traced Ingress or HTTPRoute: its backends, and the verdicts of Gateways.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{MAX_SERVICES, Scope, Stage, Step};
use crate::kind::Kind;

pub(super) fn steps(scope: &Scope<'_>) -> Vec<Step> {
    let backends: BTreeMap<_, _> = scope
        .root
        .backends()
        .map(|(name, port)| (format!("{name}:{port}"), (name, port)))
        .collect();
    let check = |(id, (name, port)): (String, _)| {
        backend(scope, Step::new(Stage::Route, scope.root, &id), name, port)
    };
    let mut steps: Vec<Step> = backends.into_iter().take(MAX_SERVICES).map(check).collect();
    let mut conditions = scope.root.status.parents.iter().flat_map(|parent| &parent.conditions);
    if let Some(refusal) = conditions.find(|one| one.r#type == "Accepted" && one.status == "False")
    {
        let message = format!("A Gateway refuses it ({}): {}", refusal.reason, refusal.message);
        let advice = "Make its parentRefs and hostnames match a listener that allows the route.";
        steps.push(Step::new(Stage::Route, scope.root, "").failed(&message, advice));
    }
    steps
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
