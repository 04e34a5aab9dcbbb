//! Names and rules that the gateway shares with its controller, the agent and the API server.

pub mod authority;
pub mod coverage;
pub mod grant;
pub mod references;
mod specs;

use serde_json::Value;
use sha2::{Digest as _, Sha256};

/// Name of the gateway's DaemonSet, its ServiceAccount, and the ConfigMap with its settings.
pub const NAME: &str = "skiff-gateway";
/// Namespace of the gateway's pods.
pub const NAMESPACE: &str = "kube-system";
/// User name of the gateway's ServiceAccount.
pub const USER: &str = "system:serviceaccount:kube-system:skiff-gateway";
/// Label of a Node. If its value is `false`, the gateway does not run on that node.
pub const NODE_LABEL: &str = "skiff.dev/gateway";
/// The gateway watches Secrets with this field selector. The API server recognizes the gateway's
/// watch by this selector.
pub const SECRET_SELECTOR: &str = "type!=helm.sh/release.v1";
/// The name of the single Service that exposes all Ingresses. The Service is in [`NAMESPACE`].
pub const INGRESS_SERVICE: &str = "skiff-ingress";
/// Label of the gateway's Services, with [`NAME`] as its value.
pub const MANAGED_BY: &str = "app.kubernetes.io/managed-by";
/// Label of the gateway's EndpointSlices, with [`NAME`] as its value.
pub const SLICE_MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
/// Label of the gateway's pods, with [`NAME`] as its value.
pub const POD_LABEL: &str = "app.kubernetes.io/name";
/// Annotation of each gateway pod that lists the host ports that other pods use on the same node,
/// such as `{"TCP/80": "shop/web"}`.
pub const HOST_PORTS: &str = "skiff.dev/host-ports";
/// Annotation of each gateway pod. A Service can point to a pod by address instead of by selector.
/// The annotation lists such pod addresses by namespace: `{"shop": ["10.244.0.7"]}`.
pub const POD_ADDRESSES: &str = "skiff.dev/pod-addresses";
/// The name of the gateway's container image, which each agent builds from its own binary.
pub const IMAGE: &str = "skiff/gateway:built-in";
/// The command of the gateway pods' startup probe. The command waits until the gateway serves its
/// routes.
///
/// A gateway pod runs the Skiff binary of its node. During a rolling upgrade, that may be Skiff
/// 0.1.6, which recognizes the probe only by these exact arguments.
pub const STARTUP_PROBE: [&str; 4] = ["/skiff", "gateway", "--help", "--wait-until-started"];
/// The gateway's pods serve statistics, explanations and shared rate limits on this port. Except
/// for the health check, a request needs the token from the gateway's Secret.
pub const ADMIN_PORT: u16 = 10254;
/// The abstract Unix socket at which the gateway gives its metrics to the node's agent.
pub const METRICS_SOCKET: &str = "\0skiff-gateway/metrics";
/// The abstract Unix socket at which the gateway gives the counters of its routes to the node's
/// agent.
pub const ROUTES_SOCKET: &str = "\0skiff-gateway/routes";
/// The abstract Unix socket at which the mesh proxy gives its metrics to the node's agent.
pub const MESH_METRICS_SOCKET: &str = "\0skiff-mesh/metrics";
/// The controller name with which an IngressClass or GatewayClass selects Skiff's gateway.
pub const CONTROLLER: &str = "skiff.dev/gateway";
/// Name of the built-in IngressClass and GatewayClass.
pub const CLASS: &str = "skiff";
/// API group of the Gateway API.
pub const GROUP: &str = "gateway.networking.k8s.io";
/// API group of TrafficPolicies.
pub const POLICY_GROUP: &str = "gateway.skiff.dev";
/// Annotation that specifies the class of an Ingress. The annotation is older than the field
/// `ingressClassName`, but takes precedence over that field.
pub const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";
/// Annotation that marks an IngressClass as the default class.
pub const DEFAULT_CLASS_ANNOTATION: &str = "ingressclass.kubernetes.io/is-default-class";

/// Annotation of the namespace kube-system. If its value is `true`, Ingresses of the class `nginx`
/// get the defaults of ingress-nginx, unless the gateway's setting `ingress-nginx-defaults` is
/// `false`. The annotation is set when a cluster is created, but an upgrade does not add it.
pub const NGINX_DEFAULTS: &str = "skiff.dev/ingress-nginx-defaults";

/// The fields of an IngressClass that select a controller.
#[derive(Debug, Clone, Copy)]
pub struct IngressClass<'a> {
    /// The name of the IngressClass.
    pub name: &'a str,
    /// The controller that serves the class, from `spec.controller`.
    pub controller: &'a str,
    /// Whether the IngressClass is marked as the default class.
    pub is_default: bool,
}

/// Whether Skiff's gateway serves an Ingress of the given `class`. `classes` are all IngressClasses
/// of the cluster.
///
/// Skiff also serves the class `nginx`, and Ingresses without a class, unless an IngressClass
/// assigns them to another controller.
pub fn serves_ingress(class: Option<&str>, classes: &[IngressClass<'_>]) -> bool {
    let is_ours = |class: &IngressClass<'_>| class.controller == CONTROLLER;
    match class {
        Some(name) => match classes.iter().find(|class| class.name == name) {
            Some(class) => is_ours(class),
            None => name == CLASS || name == "nginx",
        },
        None => {
            let mut defaults = classes.iter().filter(|class| class.is_default).peekable();
            defaults.peek().is_none() || defaults.any(is_ours)
        }
    }
}

/// Builds the warning for an Ingress that no controller serves, because no IngressClass exists for
/// its class.
pub fn unknown_class(name: &str) -> String {
    format!(
        "nothing serves this Ingress without an IngressClass {name}; \
         use the class {CLASS}, or create that IngressClass with the controller {CONTROLLER}"
    )
}

/// Returns the API versions that a client should try for a kind, with `preferred` first. Other
/// versions are added only for the Gateway API, because older releases of its CRDs serve only older
/// versions.
pub fn versions(group: &str, preferred: &'static str) -> Vec<&'static str> {
    let all = ["v1", "v1beta1", "v1alpha3", "v1alpha2"].into_iter();
    let others = all.filter(|version| group == GROUP && *version != preferred);
    std::iter::once(preferred).chain(others).collect()
}

/// The name of a Gateway's Service.
pub fn service_name(gateway: &str) -> String {
    if gateway.len() <= 57 && !gateway.contains('.') && gateway.starts_with(char::is_alphabetic) {
        format!("{gateway}-skiff")
    } else {
        format!("gateway-{}", short_hash(gateway))
    }
}

/// Returns the Service type that a Gateway, or the IngressClass `skiff`, requests in its
/// annotation. The default is `NodePort`. A misspelled type counts as `ClusterIP`, so that the
/// mistake publishes nothing.
pub fn service_type(frontend: &Value) -> &str {
    let own = crate::meta::annotation(frontend, "skiff.dev/service-type");
    // Istio's manifests keep a Gateway inside the cluster with this annotation.
    let of_istio = crate::meta::annotation(frontend, "networking.istio.io/service-type");
    match own.or(of_istio.filter(|name| *name == "ClusterIP")) {
        None | Some("NodePort") => "NodePort",
        Some("LoadBalancer") => "LoadBalancer",
        Some(_) => "ClusterIP",
    }
}

/// Hashes `text` into ten hex digits, for use in object names. Stored objects have these
/// names, so the result must never change.
pub fn short_hash(text: &str) -> String {
    Sha256::digest(text)[..5].iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_controllers_keep_their_ingresses() {
        let nginx = IngressClass { name: "nginx", controller: "other", is_default: true };
        let public = IngressClass { name: "public", controller: CONTROLLER, is_default: false };
        for (class, classes, expected) in [
            (None, vec![], true),
            (None, vec![nginx, public], false),
            (Some("nginx"), vec![], true),
            (Some("nginx"), vec![nginx], false),
            (Some("public"), vec![nginx, public], true),
            (Some("traefik"), vec![public], false),
        ] {
            assert_eq!(serves_ingress(class, &classes), expected, "{class:?} {classes:?}");
        }
    }

    #[test]
    fn a_misspelled_service_type_is_internal() {
        for (requested, expected) in [("LoadBalancer", "LoadBalancer"), ("nodeport", "ClusterIP")] {
            let annotations = serde_json::json!({"skiff.dev/service-type": requested});
            let gateway = serde_json::json!({"metadata": {"annotations": annotations}});
            assert_eq!(service_type(&gateway), expected);
        }
    }

    #[test]
    fn istios_annotation_can_only_make_a_gateway_internal() {
        for (of_istio, expected) in [("ClusterIP", "ClusterIP"), ("LoadBalancer", "NodePort")] {
            let annotations = serde_json::json!({"networking.istio.io/service-type": of_istio});
            let gateway = serde_json::json!({"metadata": {"annotations": annotations}});
            assert_eq!(service_type(&gateway), expected);
        }
    }
}
