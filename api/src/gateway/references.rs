//! Finds the referenced Secrets and ConfigMaps of Ingresses, Gateways, policies and the gateway's
//! settings. This module does no I/O.
//!
//! The API server lets the gateway read only these objects, so this module must know every
//! reference that the gateway follows. A reference to another namespace counts only if a
//! ReferenceGrant allows it, or if it comes from the gateway's settings. The Secret with the
//! ingress CA's key is never included. An object whose references cannot be decoded refers to
//! nothing.

use std::collections::BTreeSet;

use serde_json::Value;

use super::grant::{Grant, Object};
use super::specs::{
    ConfigMap, GatewayClassSpec, GatewaySpec, IngressClassSpec, IngressSpec, Listener,
    ListenerSetSpec, PeerVerification, PolicySection, Reference,
};
use super::{
    CLASS_ANNOTATION, CONTROLLER, DEFAULT_CLASS_ANNOTATION, GROUP, IngressClass, NAME, NAMESPACE,
    POLICY_GROUP, authority, serves_ingress,
};
use crate::meta;
use crate::untyped::{view, view_spec};

/// A function that extracts the [`Summary`] from an object. It returns the default value if the
/// object does not matter, or cannot be decoded.
pub type Summarize = fn(&Value) -> Summary;

/// The kinds whose objects [`named`] needs. Each item has the API group, the plural name, and the
/// function that summarizes an object of the kind.
pub const SOURCES: [(&str, &str, Summarize); 8] = [
    ("networking.k8s.io", "ingressclasses", summarize_ingress_class),
    ("networking.k8s.io", "ingresses", summarize_ingress),
    (GROUP, "gatewayclasses", summarize_gateway_class),
    (GROUP, "gateways", summarize_gateway),
    (GROUP, "listenersets", summarize_listener_set),
    (GROUP, "referencegrants", summarize_reference_grant),
    (GROUP, "backendtlspolicies", summarize_backend_tls_policy),
    (POLICY_GROUP, "trafficpolicies", summarize_traffic_policy),
];

const SECRET: &str = "Secret";
const CONFIG_MAP: &str = "ConfigMap";

/// A summary of one object, such as an Ingress. It is used to decide which Secrets and ConfigMaps
/// the gateway may read. It contains the object's identity, settings such as its class, and the
/// referenced Secrets and ConfigMaps.
///
/// The function [`named`] makes the decision, and ignores a `Summary` that has the default value.
#[derive(Debug, Default, PartialEq)]
pub struct Summary {
    source: Object,
    role: GatewayConfigKind,
    targets: Vec<Object>,
}

/// The kind of gateway configuration in an object. The gateway may read only the Secrets and
/// ConfigMaps that its configuration refers to. This enum also contains the fields that decide
/// whether a reference counts, such as an Ingress's class.
#[derive(Debug, Default, PartialEq)]
enum GatewayConfigKind {
    #[default]
    None,
    IngressClass {
        controller: String,
        is_default: bool,
    },
    Ingress {
        class: Option<String>,
    },
    SkiffGatewayClass,
    Gateway {
        class: String,
    },
    ListenerSet {
        parent: Object,
    },
    Grant {
        spec: Grant,
    },
    Policy,
    Settings,
}

/// Returns the Secrets and ConfigMaps that the gateway may read. An object is included if the
/// gateway's settings or any policy refer to it. References from the Ingresses, Gateways and
/// ListenerSets that Skiff serves count too.
pub fn named<'a>(summaries: &[&'a Summary]) -> BTreeSet<&'a Object> {
    let mut ingress_classes = vec![];
    let mut gateway_classes = vec![];
    let mut grants = vec![];
    for Summary { source, role, .. } in summaries {
        match role {
            &GatewayConfigKind::IngressClass { ref controller, is_default } => {
                ingress_classes.push(IngressClass { name: &source.name, controller, is_default });
            }
            GatewayConfigKind::SkiffGatewayClass => gateway_classes.push(&source.name),
            GatewayConfigKind::Grant { spec } => grants.push((&source.namespace, spec)),
            _ => {}
        }
    }
    let gateways =
        BTreeSet::from_iter(summaries.iter().filter_map(|summary| match &summary.role {
            GatewayConfigKind::Gateway { class } if gateway_classes.contains(&class) => {
                Some(&summary.source)
            }
            _ => None,
        }));
    let served = summaries.iter().filter(|summary| match &summary.role {
        GatewayConfigKind::Ingress { class } => serves_ingress(class.as_deref(), &ingress_classes),
        GatewayConfigKind::Gateway { .. } => gateways.contains(&summary.source),
        GatewayConfigKind::ListenerSet { parent } => gateways.contains(parent),
        GatewayConfigKind::Policy | GatewayConfigKind::Settings => true,
        _ => false,
    });
    let may_use = |from: &Object, to: &Object| {
        from.namespace == to.namespace
            || grants
                .iter()
                .any(|(namespace, spec)| **namespace == to.namespace && spec.permits(from, to))
    };
    let mut named = BTreeSet::new();
    for &summary in served {
        let is_from_settings = summary.role == GatewayConfigKind::Settings;
        named.extend(
            summary.targets.iter().filter(|to| is_from_settings || may_use(&summary.source, to)),
        );
    }
    named.retain(|to: &&Object| to.namespace != NAMESPACE || to.name != authority::NAME);
    named
}

/// Lists the Secrets and ConfigMaps that the gateway needs because of its settings. `object` is the
/// ConfigMap with the settings, or `null` if that ConfigMap does not exist.
///
/// The result always includes that ConfigMap itself, and the Secrets with the certificates that the
/// ingress CA has signed.
pub fn settings(object: &Value) -> Summary {
    let mut summary = Summary::new("", CONFIG_MAP, object, GatewayConfigKind::Settings);
    summary.add_referenced_object(CONFIG_MAP, Some(NAMESPACE), NAME);
    for shard in 0..authority::SHARDS {
        summary.add_referenced_object(SECRET, Some(NAMESPACE), &authority::shard_name(shard));
    }
    let data = view::<ConfigMap>(object).and_then(|settings| settings.data).unwrap_or_default();
    for (kind, key) in [
        (SECRET, "default-ssl-certificate"),
        (SECRET, "global-auth-ca-secret"),
        (CONFIG_MAP, "add-headers"),
        (CONFIG_MAP, "proxy-set-headers"),
    ] {
        let path = data.get(key).copied().flatten();
        summary.add_referenced_object_by_path(kind, path.unwrap_or_default());
    }
    summary
}

impl Summary {
    fn new(
        group: &'static str,
        kind: &'static str,
        object: &Value,
        role: GatewayConfigKind,
    ) -> Self {
        let namespace = meta::namespace(object).into();
        let name = meta::name(object).into();
        Self { source: Object { group, kind, namespace, name }, role, targets: Vec::new() }
    }

    fn add_referenced_object(&mut self, kind: &'static str, namespace: Option<&str>, name: &str) {
        if !name.is_empty() && !name.contains('/') {
            let namespace = namespace.unwrap_or(&self.source.namespace).to_owned();
            self.targets.push(Object { group: "", kind, namespace, name: name.to_owned() });
        }
    }

    /// Records that the summarized object refers to a Secret or ConfigMap. `path` identifies the
    /// Secret or ConfigMap as `NAME` or `NAMESPACE/NAME`.
    fn add_referenced_object_by_path(&mut self, kind: &'static str, path: &str) {
        match path.trim().split_once('/') {
            Some((namespace, name)) => self.add_referenced_object(kind, Some(namespace), name),
            None => self.add_referenced_object(kind, None, path.trim()),
        }
    }

    /// Records that the summarized object refers to another object through the Gateway API
    /// reference `to`. The reference is ignored unless its kind is in `kinds`. A reference without
    /// a kind means the first kind in `kinds`.
    fn add_object_from_gateway_api_ref(&mut self, to: &Reference, kinds: &[&'static str]) {
        let kind = kinds.iter().find(|kind| to.kind.is_none_or(|written| written == **kind));
        if let Some(kind) = kind
            && to.group.is_none_or(str::is_empty)
        {
            self.add_referenced_object(kind, to.namespace, to.name.unwrap_or_default());
        }
    }

    fn add_listener_certificates(&mut self, listeners: Option<Vec<Listener>>) {
        for tls in listeners.into_iter().flatten().filter_map(|listener| listener.tls) {
            for reference in tls.certificate_refs.iter().flatten() {
                self.add_object_from_gateway_api_ref(reference, &[SECRET]);
            }
        }
    }

    fn add_ca_certificates(&mut self, references: Option<Vec<Reference>>) {
        for reference in references.iter().flatten() {
            self.add_object_from_gateway_api_ref(reference, &[CONFIG_MAP, SECRET]);
        }
    }

    fn add_peer_verification(&mut self, verification: PeerVerification) {
        let validation = verification.validation.unwrap_or_default();
        self.add_ca_certificates(validation.ca_certificate_refs);
    }
}

fn summarize_ingress_class(object: &Value) -> Summary {
    // A class that cannot be decoded has no controller, so Skiff does not serve its Ingresses.
    let spec: IngressClassSpec = view_spec(object).unwrap_or_default();
    let role = GatewayConfigKind::IngressClass {
        controller: spec.controller.unwrap_or_default().to_owned(),
        is_default: meta::annotation(object, DEFAULT_CLASS_ANNOTATION) == Some("true"),
    };
    Summary::new("networking.k8s.io", "IngressClass", object, role)
}

fn summarize_ingress(object: &Value) -> Summary {
    let Some(spec) = view_spec::<IngressSpec>(object) else { return Summary::default() };
    let class = meta::annotation(object, CLASS_ANNOTATION).or(spec.ingress_class_name);
    let role = GatewayConfigKind::Ingress { class: class.map(str::to_owned) };
    let mut summary = Summary::new("networking.k8s.io", "Ingress", object, role);
    for tls in spec.tls.iter().flatten() {
        summary.add_referenced_object(SECRET, None, tls.secret_name.unwrap_or_default());
    }
    for (kind, name) in [
        (SECRET, "auth-secret"),
        (SECRET, "auth-tls-secret"),
        (SECRET, "proxy-ssl-secret"),
        (CONFIG_MAP, "auth-proxy-set-headers"),
        (CONFIG_MAP, "custom-headers"),
    ] {
        let read = |prefix| meta::annotation(object, &format!("{prefix}.kubernetes.io/{name}"));
        let path = read("nginx.ingress").or_else(|| read("ingress"));
        summary.add_referenced_object_by_path(kind, path.unwrap_or_default());
    }
    let path = meta::annotation(object, "skiff.dev/auth-ca-secret");
    summary.add_referenced_object_by_path(SECRET, path.unwrap_or_default());
    if summary.targets.is_empty() { Summary::default() } else { summary }
}

fn summarize_gateway_class(object: &Value) -> Summary {
    let spec: GatewayClassSpec = view_spec(object).unwrap_or_default();
    if spec.controller_name != Some(CONTROLLER) {
        return Summary::default();
    }
    Summary::new(GROUP, "GatewayClass", object, GatewayConfigKind::SkiffGatewayClass)
}

fn summarize_gateway(object: &Value) -> Summary {
    let Some(spec) = view_spec::<GatewaySpec>(object) else { return Summary::default() };
    let class = spec.gateway_class_name.unwrap_or_default().to_owned();
    let mut summary = Summary::new(GROUP, "Gateway", object, GatewayConfigKind::Gateway { class });
    summary.add_listener_certificates(spec.listeners);

    let tls = spec.tls.unwrap_or_default();
    if let Some(reference) = tls.backend.and_then(|backend| backend.client_certificate_ref) {
        summary.add_object_from_gateway_api_ref(&reference, &[SECRET]);
    }
    let frontend = tls.frontend.unwrap_or_default();
    let per_port = frontend.per_port.into_iter().flatten().filter_map(|port| port.tls);
    for verification in per_port.chain(frontend.default) {
        summary.add_peer_verification(verification);
    }
    summary
}

fn summarize_listener_set(object: &Value) -> Summary {
    let Some(spec) = view_spec::<ListenerSetSpec>(object) else { return Summary::default() };
    let to = spec.parent_ref.unwrap_or_default();
    let namespace = to.namespace.unwrap_or(meta::namespace(object)).to_owned();
    let name = to.name.unwrap_or_default().to_owned();
    let parent = Object { group: GROUP, kind: "Gateway", namespace, name };
    let mut summary =
        Summary::new(GROUP, "ListenerSet", object, GatewayConfigKind::ListenerSet { parent });
    summary.add_listener_certificates(spec.listeners);
    summary
}

fn summarize_reference_grant(object: &Value) -> Summary {
    let spec = view_spec(object).unwrap_or_default();
    Summary::new(GROUP, "ReferenceGrant", object, GatewayConfigKind::Grant { spec })
}

fn summarize_backend_tls_policy(object: &Value) -> Summary {
    let mut summary = Summary::new(GROUP, "BackendTLSPolicy", object, GatewayConfigKind::Policy);
    summary.add_peer_verification(view_spec(object).unwrap_or_default());
    summary
}

fn summarize_traffic_policy(object: &Value) -> Summary {
    let mut summary =
        Summary::new(POLICY_GROUP, "TrafficPolicy", object, GatewayConfigKind::Policy);
    let fields = object.get("spec").and_then(Value::as_object).into_iter().flatten();
    for section in fields.filter_map(|(_, field)| view::<PolicySection>(field)) {
        for (kind, reference) in
            [(SECRET, section.secret_ref), (CONFIG_MAP, section.config_map_ref)]
        {
            let name = reference.and_then(|reference| reference.name);
            summary.add_referenced_object(kind, None, name.unwrap_or_default());
        }
        summary.add_ca_certificates(section.ca_certificate_refs);
    }
    summary
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_field_with_a_reference_is_read() {
        let listeners = json!([{"tls": {"certificateRefs": [{"name": "a"}], "options": null}}]);
        let verify = |name: &str| json!({"validation": {"caCertificateRefs": [{"name": name}]}});
        let tls = json!({
            "backend": {"clientCertificateRef": {"name": "b"}},
            "frontend": {"perPort": [{"tls": verify("c")}], "default": verify("d")},
        });
        let policy = json!({
            "targetRefs": [{"name": "x"}, {"name": "y"}, []],
            "jwt": {
                "secretRef": {"name": "a"},
                "configMapRef": {"name": "b"},
                "caCertificateRefs": [{"name": "c"}],
            },
        });
        let cases: [(Summarize, Value, &str); 6] = [
            (summarize_ingress, json!({"tls": [{"secretName": "a"}]}), "a"),
            (summarize_gateway, json!({"listeners": listeners, "tls": tls}), "abcd"),
            (summarize_gateway, json!({"listeners": listeners, "tls": "wrong"}), ""),
            (summarize_listener_set, json!({"listeners": listeners}), "a"),
            (summarize_backend_tls_policy, verify("a"), "a"),
            (summarize_traffic_policy, policy, "abc"),
        ];
        for (summarize, spec, expected) in cases {
            let summary = summarize(&json!({"spec": spec}));
            let names = String::from_iter(summary.targets.into_iter().map(|target| target.name));
            assert_eq!(names, expected, "{spec}");
        }
    }
}
