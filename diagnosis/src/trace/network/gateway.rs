//! Checks that a controller serves an Ingress or route. The checks cover its class, its Gateways
//! and its TLS certificates.

use k8s_openapi::api::networking::v1::IngressClass;
use skiff_api::gateway::{CLASS, NAME, NAMESPACE, serves_ingress};
use skiff_api::reasons;

use super::{
    Answers, MAX_SERVICES, Scope, Stage, Step, join_sorted, list_in_namespace, listeners,
    other_namespace_with,
};
use crate::kind::Kind;
use crate::object::{Condition, Object, array_items};
use crate::reader::name_in;
use crate::trace::correction::Correction;
use crate::trace::references::names_made_by_users;

/// Returns a step that explains why a route is not served, or is served only in part. Returns
/// `None` if the whole route is served.
pub(super) fn unserved_route_step(
    scope: &Scope<'_>,
    route: &Object,
    answers: &Answers,
) -> Option<Step> {
    let step = Step::new(Stage::Route, route, "");
    if route.kind == Kind::Ingress {
        let has_address = array_items(&route.status.load_balancer["ingress"]).next().is_some();
        return (!has_address).then(|| match third_party_ingress_class(route) {
            Some(class) => step.failed(
                &format!("No controller of class {class} has given the Ingress an address"),
                &unserved_ingress_class_remedy(scope, route, class),
            ),
            None => step.mark_as_waiting(&format!(
                "The gateway has not given the Ingress an address yet; `skiffctl -n {NAMESPACE} \
                 trace daemonset/{NAME}` shows whether the gateway has started"
            )),
        });
    }
    let mut gateways = Vec::new();
    for name in parent_gateway_names(route).filter(|_| scope.cluster.may_read(Kind::Gateway)) {
        let Some(gateway) =
            scope.cluster.get_by_kind_and_name(Kind::Gateway, &route.metadata.namespace, name)
        else {
            let advice =
                missing_reference_remedy(scope, answers, Kind::Gateway, name, &|other_namespace| {
                    format!("add `namespace: {other_namespace}` to the parentRef")
                });
            return Some(step.failed(&format!("Gateway {name} does not exist"), &advice));
        };
        gateways.push(gateway);
    }
    let broken =
        gateways.iter().find_map(|gateway| diagnose_gateway_and_listeners(scope, route, gateway));
    broken.or_else(|| find_problem_in_route_status(step, route, &gateways))
}

/// Returns advice for an Ingress whose `class` no controller serves.
fn unserved_ingress_class_remedy(scope: &Scope<'_>, route: &Object, class: &str) -> String {
    let field = match route.metadata.annotations.ingress_class {
        Some(_) => "the annotation kubernetes.io/ingress.class",
        None => "ingressClassName",
    };
    let classes: Vec<IngressClass> = scope.cluster.read_all("").unwrap_or_default();
    let names = || classes.iter().map(|existing| name_in(&existing.metadata));
    // Skiff serves these two classes even if no IngressClass has their names.
    let usable_names = names().chain([CLASS, "nginx"]);
    match Correction::find_similar(class, usable_names) {
        Some(correction) if names().all(|name| name != class) => correction.advise(field) + ".",
        _ => format!(
            "Set {field} to {CLASS} instead of {class}, or install the controller of that class."
        ),
    }
}

/// Returns the class of an Ingress if it is not a class that Skiff serves by default.
pub(super) fn third_party_ingress_class(route: &Object) -> Option<&str> {
    let class = route.metadata.annotations.ingress_class.as_deref();
    let class = class.or(route.spec.ingress_class_name.as_deref());
    class.filter(|class| !serves_ingress(Some(class), &[]))
}

/// Returns true if the route has `parentRefs`, and every one of them refers to a Service instead of
/// a Gateway. Such a route is served by the service mesh.
pub(super) fn is_mesh_route(route: &Object) -> bool {
    let mut parents = array_items(&route.spec.parent_refs);
    parents.len() > 0 && parents.all(|parent| parent["kind"] == "Service")
}

/// Returns the names of the route's parent Gateways that are in the same namespace as the route.
pub(super) fn parent_gateway_names(route: &Object) -> impl Iterator<Item = &str> {
    let local = array_items(&route.spec.parent_refs).filter(|parent| {
        parent["kind"].as_str().is_none_or(|kind| kind == "Gateway")
            && parent["namespace"]
                .as_str()
                .is_none_or(|namespace| namespace == route.metadata.namespace)
    });
    local.filter_map(|parent| parent["name"].as_str())
}

/// Checks a Gateway, and those of its listeners that `route` may use. If one of them has a problem,
/// returns an entry for the `skiffctl trace` report that describes it.
fn diagnose_gateway_and_listeners(
    scope: &Scope<'_>,
    route: &Object,
    gateway: &Object,
) -> Option<Step> {
    let step = Step::new(Stage::Route, gateway, route.name());
    let class = &gateway.spec.gateway_class_name;
    let is_ignored =
        gateway.condition("Accepted").is_none_or(|condition| condition.status == "Unknown");
    if is_ignored && !class.is_empty() && class != CLASS {
        return Some(step.failed(
            &format!("No controller of class {class} has accepted the Gateway"),
            &format!(
                "Set gatewayClassName to {CLASS} instead of {class}, or install the controller of \
                 that class."
            ),
        ));
    }
    let parent_refs =
        || array_items(&route.spec.parent_refs).filter(|parent| parent["name"] == gateway.name());
    let used_listeners = gateway.status.listeners.iter().filter(|listener| {
        parent_refs()
            .any(|parent| parent["sectionName"].as_str().is_none_or(|name| name == listener.name))
    });
    // For each listener that the route may use, collect its name and its failed condition, or
    // `None` if the listener works.
    let faults = Vec::from_iter(
        used_listeners
            .map(|listener| Some((&listener.name, failed_condition(&listener.conditions)?))),
    );
    if let Some((name, condition)) = faults.iter().flatten().next() {
        let message =
            format!("Listener {name} does not work {}", format_reason_and_message(condition));
        let advice = match &*condition.reason {
            reasons::INVALID_CERTIFICATE_REF => listeners::certificate_remedy(scope, gateway, name),
            _ => String::new(),
        };
        // Report a failure if all usable listeners are broken. Report only a warning if the route
        // can still use another listener.
        let report = if faults.iter().all(Option::is_some) { Step::failed } else { Step::warning };
        return Some(report(step, &message, &advice));
    }
    let condition = failed_condition(&gateway.status.conditions)?;
    Some(
        step.failed(
            &format!("The Gateway is not served {}", format_reason_and_message(condition)),
            "",
        ),
    )
}

fn failed_condition(conditions: &[Condition]) -> Option<&Condition> {
    let is_false = |name| {
        conditions.iter().find(|condition| condition.r#type == name && condition.status == "False")
    };
    is_false("ResolvedRefs").or(is_false("Accepted"))
}

fn format_reason_and_message(condition: &Condition) -> String {
    format!("({}): {}", condition.reason, condition.message)
}

/// Looks for a problem in the route's status, such as a rejection by a Gateway. If there is a
/// problem, returns the report entry `step` with a message and advice for it. Otherwise returns
/// `None`.
fn find_problem_in_route_status(step: Step, route: &Object, gateways: &[&Object]) -> Option<Step> {
    if route.status.parents.is_empty() {
        if array_items(&route.spec.parent_refs).len() == 0 {
            return Some(
                step.failed(
                    "The route refers to no Gateway",
                    "Add the Gateway to spec.parentRefs.",
                ),
            );
        }
        let (message, advice) = if is_mesh_route(route) {
            (
                "The mesh has not accepted the route yet",
                "If the parent is a Service, set its group to \"\" in parentRefs, and run \
         `skiffctl mesh enable NAMESPACE`.",
            )
        } else {
            (
                "No Gateway has accepted the route yet",
                "If this does not change, check that the route's parentRefs refer to a Gateway of \
         the class skiff.",
            )
        };
        return Some(step.warning(message, advice));
    }
    let conditions = || route.status.parents.iter().flat_map(|parent| &parent.conditions);
    let find_condition = |name, status| {
        conditions().find(|condition| condition.r#type == name && condition.status == status)
    };
    if let Some(condition) = find_condition("Accepted", "False") {
        if is_mesh_route(route) {
            let advice = "Make the route's parentRefs refer to a TCP port of a Service that has a \
                 cluster IP.";
            return Some(step.failed(
                &format!("The mesh rejects the route {}", format_reason_and_message(condition)),
                advice,
            ));
        }
        let advice = listeners::unattached_route_remedy(&condition.reason, route, gateways);
        return Some(step.failed(
            &format!("A Gateway rejects the route {}", format_reason_and_message(condition)),
            &advice,
        ));
    }
    if let Some(condition) = find_condition("ResolvedRefs", "False") {
        let advice = match &*condition.reason {
            reasons::REF_NOT_PERMITTED => {
                "Create a ReferenceGrant for this route in the backend's namespace."
            }
            _ => "",
        };
        return Some(step.failed(
            &format!("A backend cannot be used {}", format_reason_and_message(condition)),
            advice,
        ));
    }
    let message = format!(
        "Some rules of the route are not served {}",
        format_reason_and_message(find_condition("PartiallyInvalid", "True")?)
    );
    Some(step.warning(&message, "Correct or remove the invalid rules of the route."))
}

pub(super) fn tls_secret_names(route: &Object) -> impl Iterator<Item = &str> {
    array_items(&route.spec.tls)
        .filter_map(|tls| tls["secretName"].as_str())
        .filter(|name| !name.is_empty())
}

/// Warns about each TLS Secret of an Ingress that is missing, or that lacks the certificate or the
/// key.
pub(super) fn tls_secret_warnings(
    scope: &Scope<'_>,
    route: &Object,
    answers: &Answers,
) -> Vec<Step> {
    let check = |name: &str| {
        let step = Step::new(Stage::Route, route, &format!("tls/{name}"));
        if !scope.cluster.may_read(Kind::Secret) {
            return Some(step.mark_as_unchecked(&format!(
                "Secret {name} is not checked, because you may not list Secrets"
            )));
        }
        let (fault, advice) =
            match scope.cluster.get_by_kind_and_name(Kind::Secret, &route.metadata.namespace, name)
            {
                Some(secret) => {
                    let key = ["tls.crt", "tls.key"]
                        .into_iter()
                        .find(|key| !secret.data.contains_key(*key))?;
                    let advice = format!(
                        "The Secret needs the keys tls.crt and tls.key, but has [{}]. Rename its \
                         keys, or create it again with `skiffctl create secret tls {name} -n {} \
                         --cert FILE --key FILE`.",
                        join_sorted(secret.data_keys()),
                        route.metadata.namespace
                    );
                    (format!("has no key {key}"), advice)
                }
                None => {
                    let copy = |_: &str| {
                        "copy it, because an Ingress can use only Secrets in its own namespace"
                            .to_owned()
                    };
                    (
                        "does not exist".into(),
                        missing_reference_remedy(scope, answers, Kind::Secret, name, &copy),
                    )
                }
            };
        Some(step.warning(
            &format!("Secret {name} {fault}, so clients get the default certificate"),
            &advice,
        ))
    };
    tls_secret_names(route).filter_map(check).take(MAX_SERVICES).collect()
}

/// Returns advice for a route that refers to a missing object. Another namespace may contain such
/// an object. `other_namespace_advice` then receives the name of that namespace, and returns the
/// advice for it.
pub(super) fn missing_reference_remedy(
    scope: &Scope<'_>,
    answers: &Answers,
    kind: Kind,
    name: &str,
    other_namespace_advice: &dyn Fn(&str) -> String,
) -> String {
    let namespace = &scope.root.metadata.namespace;
    let create = format!("{} {name} in namespace {namespace}", kind.name());
    let correction = match kind {
        Kind::Secret => Correction::find(name, certificate_names(scope)),
        _ => Correction::find(name, names_made_by_users(scope.cluster, kind, namespace)),
    };
    match (correction, other_namespace_with(answers, kind, name)) {
        (Some(correction), _) if correction.is_similar => {
            format!("{}, or create {create}.", correction.advise("the name"))
        }
        (_, Some(other)) => {
            format!(
                "Create {create}. If the one in namespace {other} is meant, {}.",
                other_namespace_advice(other)
            )
        }
        (Some(correction), None) => {
            format!("Create {create}. {} instead.", correction.advise("the name"))
        }
        (None, None) => format!("Create {create}, or correct the name."),
    }
}

/// Returns the names of the Secrets in the traced namespace that contain a certificate.
pub(super) fn certificate_names<'a>(scope: &Scope<'a>) -> impl Iterator<Item = &'a str> + use<'a> {
    let secrets = list_in_namespace(scope, Kind::Secret);
    secrets.filter(|secret| secret.data.contains_key("tls.crt")).map(Object::name)
}
