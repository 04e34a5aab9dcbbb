//! Checks that a route is served: its class, its Gateways and its certificates.

use serde_json::Value;
use skiff_api::gateway::{CLASS, NAME, NAMESPACE, serves_ingress};
use skiff_api::reasons;

use super::{Answers, MAX_SERVICES, Scope, Stage, Step, all, home, listed};
use crate::kind::Kind;
use crate::names::nearest;
use crate::object::{Condition, Object, items};

/// The reason why a route is not served, or not all of it.
pub(super) fn verdict(scope: &Scope<'_>, route: &Object, answers: &Answers) -> Option<Step> {
    let step = Step::new(Stage::Route, route, "");
    if route.kind == Kind::Ingress {
        let has_address = items(&route.status.load_balancer["ingress"]).next().is_some();
        return (!has_address).then(|| match foreign_class(route) {
            Some(class) => step.failed(
                &format!("No controller of class {class} has given it an address"),
                "Set ingressClassName to skiff, or install the controller of that class.",
            ),
            None => step.waiting(&format!(
                "The gateway has not given it an address yet; \
                 `skiffctl -n {NAMESPACE} trace daemonset/{NAME}` follows its start"
            )),
        });
    }
    let mut gateways = Vec::new();
    for name in parent_names(route).filter(|_| scope.cluster.may_read(Kind::Gateway)) {
        let Some(gateway) = scope.cluster.find(Kind::Gateway, &route.metadata.namespace, name)
        else {
            let advice = absent(scope, answers, Kind::Gateway, name, &|other| {
                format!("add `namespace: {other}` to the parentRef")
            });
            return Some(step.failed(&format!("Gateway {name} does not exist"), &advice));
        };
        gateways.push(gateway);
    }
    let broken = gateways.iter().find_map(|gateway| of_gateway(route, gateway));
    broken.or_else(|| of_status(step, route, &gateways))
}

/// The class of an Ingress, unless it is one that Skiff serves by default.
pub(super) fn foreign_class(route: &Object) -> Option<&str> {
    let class = route.metadata.annotations.ingress_class.as_deref();
    class.or(route.spec.ingress_class_name.as_deref()).filter(|it| !serves_ingress(Some(it), &[]))
}

pub(super) fn is_of_mesh(route: &Object) -> bool {
    let mut parents = items(&route.spec.parent_refs);
    parents.len() > 0 && parents.all(|parent| parent["kind"] == "Service")
}

/// The Gateways of a route in its own namespace.
pub(super) fn parent_names(route: &Object) -> impl Iterator<Item = &str> {
    let local = items(&route.spec.parent_refs).filter(|parent| {
        parent["kind"].as_str().is_none_or(|kind| kind == "Gateway")
            && parent["namespace"].as_str().is_none_or(|own| own == route.metadata.namespace)
    });
    local.filter_map(|parent| parent["name"].as_str())
}

/// A fault of the Gateway itself, or of a listener that the route may use.
fn of_gateway(route: &Object, gateway: &Object) -> Option<Step> {
    let step = Step::new(Stage::Route, gateway, route.name());
    let class = &gateway.spec.gateway_class_name;
    let is_ignored = gateway.condition("Accepted").is_none_or(|it| it.status == "Unknown");
    if is_ignored && !class.is_empty() && class != CLASS {
        return Some(step.failed(
            &format!("No controller of class {class} has accepted it"),
            "Set gatewayClassName to skiff, or install the controller of that class.",
        ));
    }
    let parents = || items(&route.spec.parent_refs).filter(|it| it["name"] == gateway.name());
    let used = gateway.status.listeners.iter().filter(|listener| {
        parents().any(|it| it["sectionName"].as_str().is_none_or(|name| name == listener.name))
    });
    let faults = Vec::from_iter(used.map(|it| Some((&it.name, refusal(&it.conditions)?))));
    if let Some((name, why)) = faults.iter().flatten().next() {
        let message = format!("Listener {name} does not work {}", quote(why));
        let advice = match &*why.reason {
            reasons::INVALID_CERTIFICATE_REF => {
                "Name a Secret made with `skiffctl create secret tls` in its certificateRefs."
            }
            _ => "",
        };
        let report = if faults.iter().all(Option::is_some) { Step::failed } else { Step::warning };
        return Some(report(step, &message, advice));
    }
    let why = refusal(&gateway.status.conditions)?;
    Some(step.failed(&format!("It is not served {}", quote(why)), ""))
}

fn refusal(conditions: &[Condition]) -> Option<&Condition> {
    let is_false = |name| conditions.iter().find(|it| it.r#type == name && it.status == "False");
    is_false("ResolvedRefs").or(is_false("Accepted"))
}

fn quote(condition: &Condition) -> String {
    format!("({}): {}", condition.reason, condition.message)
}

fn of_status(step: Step, route: &Object, gateways: &[&Object]) -> Option<Step> {
    if route.status.parents.is_empty() {
        let (who, advice) = if items(&route.spec.parent_refs).len() == 0 {
            return Some(step.failed("It names no Gateway", "Add the Gateway to spec.parentRefs."));
        } else if is_of_mesh(route) {
            (
                "The mesh has not",
                "A Service as parent needs group \"\", and `skiffctl mesh enable NAMESPACE`.",
            )
        } else {
            (
                "No Gateway has",
                "If this lasts, check that its parentRefs name a Gateway of the class skiff.",
            )
        };
        return Some(step.warning(&format!("{who} accepted it yet"), advice));
    }
    let conditions = || route.status.parents.iter().flat_map(|parent| &parent.conditions);
    let problem = |name, status| conditions().find(|it| it.r#type == name && it.status == status);
    if let Some(why) = problem("Accepted", "False") {
        if is_of_mesh(route) {
            let advice = "Make its parentRefs name a TCP port of a Service with a cluster IP.";
            return Some(step.failed(&format!("The mesh refuses it {}", quote(why)), advice));
        }
        let advice = attachment(&why.reason, gateways);
        return Some(step.failed(&format!("A Gateway refuses it {}", quote(why)), &advice));
    }
    if let Some(why) = problem("ResolvedRefs", "False") {
        let advice = match &*why.reason {
            reasons::REF_NOT_PERMITTED => {
                "Create a ReferenceGrant for this route in the backend's namespace."
            }
            _ => "",
        };
        return Some(step.failed(&format!("A backend cannot be used {}", quote(why)), advice));
    }
    let message =
        format!("Some rules are not served {}", quote(problem("PartiallyInvalid", "True")?));
    Some(step.warning(&message, "Correct or remove these rules."))
}

/// The advice for a route that no listener takes.
fn attachment(reason: &str, gateways: &[&Object]) -> String {
    let offered = |field: &str| {
        let listeners = gateways.iter().flat_map(|gateway| items(&gateway.spec.listeners));
        let values = listed(listeners.map(|it| &it[field]).filter_map(Value::as_str));
        if values.is_empty() { values } else { format!(": {values}") }
    };
    match reason {
        reasons::NO_MATCHING_LISTENER_HOSTNAME => {
            format!("Make its hostnames match that of its listener{}.", offered("hostname"))
        }
        reasons::NO_MATCHING_PARENT => {
            format!("Set the parentRef's sectionName and port to a listener's{}.", offered("name"))
        }
        reasons::NOT_ALLOWED_BY_LISTENERS => {
            "The listener's protocol must fit the route's kind, and its \
                                    allowedRoutes the route's namespace."
                .into()
        }
        _ => String::new(),
    }
}

pub(super) fn secret_names(route: &Object) -> impl Iterator<Item = &str> {
    items(&route.spec.tls).filter_map(|it| it["secretName"].as_str()).filter(|it| !it.is_empty())
}

/// Warns of an Ingress's TLS Secrets that are missing or hold no certificate.
pub(super) fn secrets(scope: &Scope<'_>, route: &Object, answers: &Answers) -> Vec<Step> {
    let check = |name: &str| {
        let step = Step::new(Stage::Route, route, &format!("tls/{name}"));
        if !scope.cluster.may_read(Kind::Secret) {
            return Some(
                step.unchecked(&format!("Secret {name} is not checked: you may not list Secrets")),
            );
        }
        let (fault, advice) = match scope.cluster.find(
            Kind::Secret,
            &route.metadata.namespace,
            name,
        ) {
            Some(secret) => {
                let key =
                    ["tls.crt", "tls.key"].into_iter().find(|it| !secret.data.contains_key(*it))?;
                let advice = format!(
                    "Create it again with `skiffctl create secret tls {name} --cert FILE --key FILE`."
                );
                (format!("has no key {key}"), advice)
            }
            None => {
                let copy = |_: &str| "copy it, since an Ingress uses only its own".to_owned();
                ("does not exist".into(), absent(scope, answers, Kind::Secret, name, &copy))
            }
        };
        Some(step.warning(
            &format!("Secret {name} {fault}: clients get the default certificate"),
            &advice,
        ))
    };
    secret_names(route).filter_map(check).take(MAX_SERVICES).collect()
}

/// The advice for a reference to a missing object. `abroad` has that for another namespace.
pub(super) fn absent(
    scope: &Scope<'_>,
    answers: &Answers,
    kind: Kind,
    name: &str,
    abroad: &dyn Fn(&str) -> String,
) -> String {
    let create =
        format!("Create {} {name} in namespace {}", kind.name(), scope.root.metadata.namespace);
    match (nearest(name, all(scope, kind).map(Object::name)), home(answers, kind, name)) {
        (Some(near), _) => format!("{create}, or correct the name to {near}."),
        (None, Some(other)) => {
            format!("{create}. If the one in namespace {other} is meant, {}.", abroad(other))
        }
        (None, None) => format!("{create}, or correct the name."),
    }
}
