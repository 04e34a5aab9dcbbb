//! Decides whether all requests for the targets of a TrafficPolicy pass through Skiff's gateway,
//! which is the only proxy that enforces the policy's access rules for a route.
//!
//! The API server uses this decision to refuse a policy that would be ignored, and a controller
//! uses it to report such a policy if it is already stored.
//!
//! A missing target or parent is no bypass, because it serves no requests. An object that cannot be
//! decoded is a bypass, because Skiff may not be its controller.

use serde_json::Value;

use super::specs::{
    GatewayClassSpec, GatewaySpec, IngressClassSpec, IngressSpec, ListenerSetSpec, PolicySpec,
    Reference, RouteSpec,
};
use super::{
    CLASS_ANNOTATION, CONTROLLER, DEFAULT_CLASS_ANNOTATION, GROUP, IngressClass, serves_ingress,
};
use crate::meta;
use crate::untyped::view_spec;

/// The reason of a condition or an Event that reports a [`Bypass`].
pub const NOT_SERVED: &str = "NotServed";

/// The fields of an object's spec that [`find_bypasses`] reads.
pub const SPEC_FIELDS: [&str; 6] = [
    "controller",
    "controllerName",
    "gatewayClassName",
    "ingressClassName",
    "parentRef",
    "parentRefs",
];

/// A kind of object that decides which controller serves the target of a policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoutingKind {
    /// A target, which refers to an IngressClass.
    Ingress,
    /// A class, which names the controller of its Ingresses.
    IngressClass,
    /// A target or a parent, which refers to a GatewayClass.
    Gateway,
    /// A class, which names the controller of its Gateways.
    GatewayClass,
    /// A parent, which refers to a Gateway.
    ListenerSet,
    /// A target for HTTP requests, which refers to its parents.
    HttpRoute,
    /// A target for gRPC requests, which refers to its parents.
    GrpcRoute,
}

/// Read access to the objects of each [`RoutingKind`].
pub trait RoutingObjects {
    /// Returns one object. The namespace of a class is empty.
    fn get(&self, kind: RoutingKind, namespace: &str, name: &str) -> Option<Value>;

    /// Returns all IngressClasses.
    fn ingress_classes(&self) -> Vec<Value>;
}

/// A target whose requests can avoid Skiff's gateway. The message continues the words "the policy
/// is not enforced, because", and ends with the fix.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{target} {cause}")]
pub struct Bypass {
    /// The target's kind and name, such as `Ingress web`.
    pub target: String,
    cause: Cause,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Cause {
    #[error("is served by another controller; use the class skiff, or a policy of that controller")]
    OtherController,
    #[error(
        "has only Services as parents, and a client can bypass such a route; target the Service \
         instead, after you have run `skiffctl mesh enable NAMESPACE`"
    )]
    MeshRoute,
}

impl RoutingKind {
    /// All kinds.
    pub const ALL: [Self; 7] = [
        Self::Ingress,
        Self::IngressClass,
        Self::Gateway,
        Self::GatewayClass,
        Self::ListenerSet,
        Self::HttpRoute,
        Self::GrpcRoute,
    ];

    /// Returns the kind's API group.
    pub fn group(self) -> &'static str {
        if matches!(self, Self::Ingress | Self::IngressClass) { "networking.k8s.io" } else { GROUP }
    }

    /// Returns the kind's resource name.
    pub fn plural(self) -> &'static str {
        match self {
            Self::Ingress => "ingresses",
            Self::IngressClass => "ingressclasses",
            Self::Gateway => "gateways",
            Self::GatewayClass => "gatewayclasses",
            Self::ListenerSet => "listenersets",
            Self::HttpRoute => "httproutes",
            Self::GrpcRoute => "grpcroutes",
        }
    }
}

/// Returns the targets at which the access rules of a TrafficPolicy in `namespace` are ignored.
pub fn find_bypasses(objects: &dyn RoutingObjects, namespace: &str, policy: &Value) -> Vec<Bypass> {
    let mut bypasses = Vec::new();
    let spec: PolicySpec = view_spec(policy).unwrap_or_default();
    for target in spec.target_refs.iter().flatten() {
        let kind = target.kind.unwrap_or_default();
        let name = target.name.unwrap_or_default();
        let cause = match kind {
            "Ingress" => {
                is_foreign_ingress(objects, namespace, name).then_some(Cause::OtherController)
            }
            "Gateway" => {
                is_foreign_gateway(objects, namespace, name).then_some(Cause::OtherController)
            }
            "HTTPRoute" => bypass_of_route(objects, RoutingKind::HttpRoute, namespace, name),
            "GRPCRoute" => bypass_of_route(objects, RoutingKind::GrpcRoute, namespace, name),
            _ => None,
        };
        bypasses.extend(cause.map(|cause| Bypass { target: format!("{kind} {name}"), cause }));
    }
    bypasses
}

fn bypass_of_route(
    objects: &dyn RoutingObjects,
    kind: RoutingKind,
    namespace: &str,
    name: &str,
) -> Option<Cause> {
    let route = objects.get(kind, namespace, name)?;
    let Some(spec) = view_spec::<RouteSpec>(&route) else { return Some(Cause::OtherController) };
    let parents = spec.parent_refs.unwrap_or_default();
    if parents.iter().any(|parent| is_foreign_parent(objects, namespace, parent)) {
        return Some(Cause::OtherController);
    }
    let is_service = |parent: &Reference| parent.kind == Some("Service");
    (!parents.is_empty() && parents.iter().all(is_service)).then_some(Cause::MeshRoute)
}

fn is_foreign_parent(
    objects: &dyn RoutingObjects,
    route_namespace: &str,
    parent: &Reference,
) -> bool {
    let namespace = parent.namespace.unwrap_or(route_namespace);
    let name = parent.name.unwrap_or_default();
    match parent.kind.unwrap_or("Gateway") {
        "Service" => false,
        "Gateway" => is_foreign_gateway(objects, namespace, name),
        "ListenerSet" => is_foreign_listener_set(objects, namespace, name),
        // Skiff attaches routes to no other kind, but another controller may.
        _ => true,
    }
}

fn is_foreign_listener_set(objects: &dyn RoutingObjects, namespace: &str, name: &str) -> bool {
    let Some(set) = objects.get(RoutingKind::ListenerSet, namespace, name) else { return false };
    let Some(spec) = view_spec::<ListenerSetSpec>(&set) else { return true };
    let parent = spec.parent_ref.unwrap_or_default();
    let gateway_namespace = parent.namespace.unwrap_or(namespace);
    let gateway_name = parent.name.unwrap_or_default();
    is_foreign_gateway(objects, gateway_namespace, gateway_name)
}

fn is_foreign_gateway(objects: &dyn RoutingObjects, namespace: &str, name: &str) -> bool {
    let Some(gateway) = objects.get(RoutingKind::Gateway, namespace, name) else { return false };
    let Some(spec) = view_spec::<GatewaySpec>(&gateway) else { return true };
    let class_name = spec.gateway_class_name.unwrap_or_default();
    let Some(class) = objects.get(RoutingKind::GatewayClass, "", class_name) else { return false };
    let class_spec: GatewayClassSpec = view_spec(&class).unwrap_or_default();
    class_spec.controller_name != Some(CONTROLLER)
}

fn is_foreign_ingress(objects: &dyn RoutingObjects, namespace: &str, name: &str) -> bool {
    let Some(ingress) = objects.get(RoutingKind::Ingress, namespace, name) else { return false };
    let Some(spec) = view_spec::<IngressSpec>(&ingress) else { return true };
    let class_name = meta::annotation(&ingress, CLASS_ANNOTATION).or(spec.ingress_class_name);
    let class_objects = objects.ingress_classes();
    let classes = Vec::from_iter(class_objects.iter().map(|class| {
        IngressClass {
            name: meta::name(class),
            controller: view_spec::<IngressClassSpec>(class)
                .and_then(|spec| spec.controller)
                .unwrap_or_default(),
            is_default: meta::annotation(class, DEFAULT_CLASS_ANNOTATION) == Some("true"),
        }
    }));
    !serves_ingress(class_name, &classes)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Each row has an object's kind, its `NAMESPACE/NAME`, and the fields of its spec.
    struct Table(Vec<(RoutingKind, &'static str, &'static str)>);

    impl RoutingObjects for Table {
        fn get(&self, kind: RoutingKind, namespace: &str, name: &str) -> Option<Value> {
            let path = format!("{namespace}/{name}");
            let (_, _, fields) = self.0.iter().find(|row| row.0 == kind && row.1 == path)?;
            let spec: Value = serde_yaml::from_str(&format!("{{{fields}}}")).unwrap();
            Some(json!({"metadata": {"name": name}, "spec": spec}))
        }

        fn ingress_classes(&self) -> Vec<Value> {
            Vec::from_iter(self.get(RoutingKind::IngressClass, "", "nginx"))
        }
    }

    #[test]
    fn every_way_around_the_gateway_is_found() {
        const OTHER: Option<Cause> = Some(Cause::OtherController);
        for (kind, spec, expected) in [
            ("Ingress", "", None),
            ("Ingress", "ingressClassName: skiff", None),
            ("Ingress", "ingressClassName: nginx", OTHER),
            ("Gateway", "gatewayClassName: skiff", None),
            ("Gateway", "gatewayClassName: later", None),
            ("Gateway", "gatewayClassName: other", OTHER),
            ("HTTPRoute", "", None),
            ("HTTPRoute", "parentRefs: served", OTHER),
            ("HTTPRoute", "parentRefs: [{name: served}, {name: later}]", None),
            ("HTTPRoute", "parentRefs: [{name: served}, {namespace: b, name: foreign}]", OTHER),
            ("HTTPRoute", "parentRefs: [{kind: ListenerSet, name: served}]", None),
            ("HTTPRoute", "parentRefs: [{kind: ListenerSet, name: foreign}]", OTHER),
            ("HTTPRoute", "parentRefs: [{kind: XListenerSet, name: served}]", OTHER),
            ("GRPCRoute", "parentRefs: [{kind: Service, name: web}, {name: served}]", None),
            ("GRPCRoute", "parentRefs: [{kind: Service, name: web}]", Some(Cause::MeshRoute)),
        ] {
            let objects = Table(vec![
                (RoutingKind::IngressClass, "/nginx", "controller: example.com/other"),
                (RoutingKind::GatewayClass, "/skiff", "controllerName: skiff.dev/gateway"),
                (RoutingKind::GatewayClass, "/other", "controllerName: example.com/other"),
                (RoutingKind::Gateway, "a/served", "gatewayClassName: skiff"),
                (RoutingKind::Gateway, "b/foreign", "gatewayClassName: other"),
                (RoutingKind::ListenerSet, "a/served", "parentRef: {name: served}"),
                (RoutingKind::ListenerSet, "a/foreign", "parentRef: {namespace: b, name: foreign}"),
                (RoutingKind::Ingress, "a/target", spec),
                (RoutingKind::Gateway, "a/target", spec),
                (RoutingKind::HttpRoute, "a/target", spec),
                (RoutingKind::GrpcRoute, "a/target", spec),
            ]);
            let policy = json!({"spec": {"targetRefs": [{"kind": kind, "name": "target"}]}});
            let found = find_bypasses(&objects, "a", &policy).pop();
            assert_eq!(found.map(|bypass| bypass.cause), expected, "{kind} with {spec}");
        }
    }
}
