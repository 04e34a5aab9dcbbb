//! Names and rules that the gateway shares with its controller, the agent and the API server.

pub mod authority;
pub mod references;

use serde_json::Value;
use sha2::{Digest as _, Sha256};

/// Name of the gateway's DaemonSet, its ServiceAccount, and the ConfigMap with its settings.
pub const NAME: &str = "skiff-gateway";
/// Namespace of the gateway's pods.
pub const NAMESPACE: &str = "kube-system";
/// User name of the gateway's ServiceAccount.
pub const USER: &str = "system:serviceaccount:kube-system:skiff-gateway";
/// Label of a Node. With `false`, the gateway does not run there.
pub const NODE_LABEL: &str = "skiff.dev/gateway";
/// Field selector of the gateway's watch of Secrets, by which the API server knows that watch.
pub const SECRET_SELECTOR: &str = "type!=helm.sh/release.v1";
/// Name of the Service of all Ingresses, in [`NAMESPACE`].
pub const INGRESS_SERVICE: &str = "skiff-ingress";
/// Label of the gateway's Services, with [`NAME`] as its value.
pub const MANAGED_BY: &str = "app.kubernetes.io/managed-by";
/// Label of the gateway's EndpointSlices, with [`NAME`] as its value.
pub const SLICE_MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
/// Label of the gateway's pods, with [`NAME`] as its value.
pub const POD_LABEL: &str = "app.kubernetes.io/name";
/// Annotation of those pods with the host ports of other pods on the same node, such as
/// `{"TCP/80": "shop/web"}`.
pub const HOST_PORTS: &str = "skiff.dev/host-ports";
/// Annotation of those pods with the addresses of pods that Services name but do not select,
/// by namespace: `{"shop": ["10.244.0.7"]}`.
pub const POD_ADDRESSES: &str = "skiff.dev/pod-addresses";
/// The image that each agent makes from its own program.
pub const IMAGE: &str = "skiff/gateway:built-in";
/// Command of the pods' startup probe, which waits until the gateway serves its routes.
///
/// A pod runs the program of its node, which may be of a release that has no such probe. Because
/// of `--help`, that program succeeds at once instead of refusing the last flag.
pub const STARTUP_PROBE: [&str; 4] = ["/skiff", "gateway", "--help", "--wait-until-started"];
/// Port of the pods for metrics, explanations and shared rate limits.
pub const ADMIN_PORT: u16 = 10254;
/// Controller name in IngressClasses and GatewayClasses.
pub const CONTROLLER: &str = "skiff.dev/gateway";
/// Name of the built-in IngressClass and GatewayClass.
pub const CLASS: &str = "skiff";
/// API group of the Gateway API.
pub const GROUP: &str = "gateway.networking.k8s.io";
/// API group of TrafficPolicies.
pub const POLICY_GROUP: &str = "gateway.skiff.dev";
/// Annotation with the class of an Ingress; older than `ingressClassName`, and preferred.
pub const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";
/// Annotation of the default IngressClass.
pub const DEFAULT_CLASS_ANNOTATION: &str = "ingressclass.kubernetes.io/is-default-class";

/// Annotation of the namespace kube-system, set when a cluster is created. With `true`, the
/// class `nginx` has the defaults of ingress-nginx, unless the setting `ingress-nginx-defaults`
/// is `false`. An upgrade does not add it.
pub const NGINX_DEFAULTS: &str = "skiff.dev/ingress-nginx-defaults";

/// The fields of an IngressClass that select a controller.
#[derive(Debug, Clone, Copy)]
pub struct IngressClass<'a> {
    /// Its name.
    pub name: &'a str,
    /// `spec.controller`.
    pub controller: &'a str,
    /// Whether it is marked as the default.
    pub is_default: bool,
}

/// Whether Skiff serves an Ingress of `class`. It stands in for the class `nginx` and for
/// the default class as long as no other controller claims them.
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

/// The warning for an Ingress whose class has no IngressClass, and so no controller.
pub fn unknown_class(name: &str) -> String {
    format!(
        "nothing serves this Ingress without an IngressClass {name}; \
         use the class {CLASS}, or create that IngressClass with the controller {CONTROLLER}"
    )
}

/// The versions to try for a kind, `preferred` first. Older releases of the Gateway API's
/// definitions serve only older versions.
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

/// The type of Service that a Gateway, or the IngressClass `skiff`, asks for.
pub fn service_type(frontend: &Value) -> &str {
    crate::meta::annotation(frontend, "skiff.dev/service-type").unwrap_or("NodePort")
}

/// Ten hex digits for the names of objects, the same in every release.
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
}
