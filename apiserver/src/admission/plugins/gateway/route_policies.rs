//! RoutePolicies: refuses a TrafficPolicy with access rules if its target's requests do not pass
//! through Skiff's gateway, which is the only proxy that would enforce these rules.
//!
//! A target that does not exist yet is accepted, because a manifest may list the policy first.
//! So the plug-in also refuses a target's class or parents if they would bypass a stored policy.

use serde::Deserialize;
use serde_json::Value;
use skiff_api::gateway::{
    CLASS_ANNOTATION, CONTROLLER, DEFAULT_CLASS_ANNOTATION, GROUP, IngressClass, POLICY_GROUP,
    serves_ingress,
};
use skiff_api::mesh::policy::{has_http_access_rule, lists_addresses};
use skiff_api::meta;

use crate::admission::{Attributes, Plugin};
use crate::error::ApiError;

const NETWORKING: &str = "networking.k8s.io";

/// The groups and resources of the objects that a policy can target.
const TARGETS: [(&str, &str); 4] =
    [(NETWORKING, "ingresses"), (GROUP, "gateways"), (GROUP, "httproutes"), (GROUP, "grpcroutes")];

pub(crate) struct RoutePolicies;

impl Plugin for RoutePolicies {
    fn validate(&self, request: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        if !request.is_write() {
            return Ok(());
        }
        if TARGETS.into_iter().any(|(group, resource)| request.is_for(group, resource)) {
            return check_target(request, object);
        }
        if !request.is_for(POLICY_GROUP, "trafficpolicies") {
            return Ok(());
        }
        let Some(spec) = object.get("spec") else { return Ok(()) };
        let is_unchanged = request.old_object_or_null().get("spec") == Some(spec);
        if is_unchanged || !has_access_rule(spec) {
            return Ok(());
        }
        for target in request.decode_spec::<References>(object)?.target_refs {
            if let Some(cause) = why_unenforced(request, None, &target)? {
                let Reference { kind, name, .. } = target;
                return Err(request.forbidden(format!(
                    "the policy would not be enforced, because {kind} {name} {cause}"
                )));
            }
        }
        Ok(())
    }
}

/// Refuses a write after which a stored policy of the same namespace is no longer enforced.
fn check_target(request: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
    for policy in request.objects.list(POLICY_GROUP, "trafficpolicies", request.namespace()) {
        if !policy.get("spec").is_some_and(has_access_rule) {
            continue;
        }
        for target in request.decode_spec::<References>(&policy)?.target_refs {
            if let Some(cause) = why_unenforced(request, Some(object), &target)?
                && why_unenforced(request, None, &target)?.is_none()
            {
                let Reference { kind, name, .. } = target;
                return Err(request.forbidden(format!(
                    "TrafficPolicy {} would not be enforced, because {kind} {name} {cause}",
                    meta::name(&policy)
                )));
            }
        }
    }
    Ok(())
}

fn has_access_rule(spec: &Value) -> bool {
    lists_addresses(spec) || has_http_access_rule(spec)
}

/// The fields with which the specs of policies, routes and classes refer to other objects.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct References {
    target_refs: Vec<Reference>,
    parent_refs: Vec<Reference>,
    gateway_class_name: String,
    ingress_class_name: Option<String>,
    controller_name: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Reference {
    kind: String,
    name: String,
    namespace: Option<String>,
}

/// Returns the reason why Skiff's gateway does not see all requests for `target`, with the fix.
/// If `written` is given, it takes the place of the request's stored object.
fn why_unenforced(
    request: &Attributes<'_>,
    written: Option<&Value>,
    target: &Reference,
) -> Result<Option<&'static str>, ApiError> {
    const FOREIGN: &str =
        "is served by another controller; use the class skiff, or a policy of that controller";
    const MESH_ROUTE: &str = "has only Services as parents, and a client can bypass such a route; \
        target the Service instead, after you have run `skiffctl mesh enable NAMESPACE`";
    let namespace = request.namespace();
    let resource = match &*target.kind {
        "Ingress" => {
            return Ok(is_foreign_ingress(request, written, &target.name)?.then_some(FOREIGN));
        }
        "Gateway" => return Ok(is_foreign_gateway(request, written, target)?.then_some(FOREIGN)),
        "HTTPRoute" => "httproutes",
        "GRPCRoute" => "grpcroutes",
        _ => return Ok(None),
    };
    let parents = read_references(request, written, resource, namespace, &target.name)?.parent_refs;
    for parent in parents.iter().filter(|parent| matches!(&*parent.kind, "" | "Gateway")) {
        if is_foreign_gateway(request, written, parent)? {
            return Ok(Some(FOREIGN));
        }
    }
    let is_mesh_route =
        !parents.is_empty() && parents.iter().all(|parent| parent.kind == "Service");
    Ok(is_mesh_route.then_some(MESH_ROUTE))
}

fn is_foreign_gateway(
    request: &Attributes<'_>,
    written: Option<&Value>,
    gateway: &Reference,
) -> Result<bool, ApiError> {
    let namespace = gateway.namespace.as_deref().unwrap_or(request.namespace());
    let class =
        read_references(request, written, "gateways", namespace, &gateway.name)?.gateway_class_name;
    let controller =
        read_references(request, written, "gatewayclasses", "", &class)?.controller_name;
    Ok(controller.is_some_and(|controller| controller != CONTROLLER))
}

fn is_foreign_ingress(
    request: &Attributes<'_>,
    written: Option<&Value>,
    name: &str,
) -> Result<bool, ApiError> {
    let Some(ingress) =
        read_object(request, written, NETWORKING, "ingresses", request.namespace(), name)
    else {
        return Ok(false);
    };
    let in_spec = request.decode_spec::<References>(&ingress)?.ingress_class_name;
    let class = meta::annotation(&ingress, CLASS_ANNOTATION).or(in_spec.as_deref());
    let objects = request.objects.list(NETWORKING, "ingressclasses", "");
    let classes = Vec::from_iter(objects.iter().map(|class| IngressClass {
        name: meta::name(class),
        controller: class.pointer("/spec/controller").and_then(Value::as_str).unwrap_or_default(),
        is_default: meta::annotation(class, DEFAULT_CLASS_ANNOTATION) == Some("true"),
    }));
    Ok(!serves_ingress(class, &classes))
}

/// Reads an object of the Gateway API. A missing object has no references.
fn read_references(
    request: &Attributes<'_>,
    written: Option<&Value>,
    resource: &str,
    namespace: &str,
    name: &str,
) -> Result<References, ApiError> {
    let object = read_object(request, written, GROUP, resource, namespace, name);
    request.decode_spec(&object.unwrap_or_default())
}

/// Returns `written` if it is the requested object, and otherwise the stored object.
fn read_object(
    request: &Attributes<'_>,
    written: Option<&Value>,
    group: &str,
    resource: &str,
    namespace: &str,
    name: &str,
) -> Option<Value> {
    let is_written = request.is_for(group, resource) && request.namespace() == namespace;
    let written = written.filter(|object| is_written && meta::name(object) == name);
    written.cloned().or_else(|| request.objects.get(group, resource, namespace, name))
}
