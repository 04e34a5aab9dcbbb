//! Finds the referenced Secrets and ConfigMaps of Ingresses, Gateways, policies and the gateway's
//! settings. This module does no I/O.
//!
//! The API server lets the gateway read only these objects, so this module must know every
//! reference that the gateway follows. A reference to another namespace counts only if a
//! ReferenceGrant allows it, or if it comes from the gateway's settings. The Secret with the
//! ingress CA's key is never included.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{
    CLASS_ANNOTATION, CONTROLLER, DEFAULT_CLASS_ANNOTATION, GROUP, IngressClass, NAME, NAMESPACE,
    POLICY_GROUP, authority, serves_ingress,
};
use crate::meta;
use crate::untyped::{items, text};

/// A function that extracts the [`Summary`] from an object.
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

/// Identifies the source object or the target object of a reference.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Object {
    /// API group; empty for the core group.
    pub group: &'static str,
    /// Kind, such as `Secret`.
    pub kind: &'static str,
    /// The object's namespace.
    pub namespace: String,
    /// The object's name.
    pub name: String,
}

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
        spec: Value,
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
                .any(|(namespace, spec)| **namespace == to.namespace && permits(spec, from, to))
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
    for (kind, key) in [
        (SECRET, "default-ssl-certificate"),
        (SECRET, "global-auth-ca-secret"),
        (CONFIG_MAP, "add-headers"),
        (CONFIG_MAP, "proxy-set-headers"),
    ] {
        summary.add_referenced_object_by_path(kind, text(&object["data"][key]));
    }
    summary
}

/// Whether a ReferenceGrant permits the reference from the object `from` to the object `to`.
/// `grant` must be the `spec` of a ReferenceGrant in the namespace of `to`.
pub fn permits(grant: &Value, from: &Object, to: &Object) -> bool {
    let is_kind = |entry: &Value, object: &Object| {
        text(&entry["group"]) == object.group && entry["kind"] == object.kind
    };
    let matches_source = |entry: &Value| {
        is_kind(entry, from)
            && entry["namespace"] == from.namespace
            && has_only(entry, &["group", "kind", "namespace"])
    };
    // An entry without a name permits references to all objects of its kind.
    let matches_target = |entry: &Value| {
        is_kind(entry, to)
            && entry["name"].as_str().is_none_or(|name| name == to.name)
            && has_only(entry, &["group", "kind", "name"])
    };
    has_only(grant, &["from", "to"])
        && items(&grant["from"]).iter().any(matches_source)
        && items(&grant["to"]).iter().any(matches_target)
}

/// Whether a part of a ReferenceGrant has no other fields than `known`. A field from a newer CRD
/// may narrow the grant, so a part that has such a field permits nothing.
fn has_only(part: &Value, known: &[&str]) -> bool {
    part.as_object().is_some_and(|fields| fields.keys().all(|name| known.contains(&&**name)))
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
    fn add_object_from_gateway_api_ref(&mut self, to: &Value, kinds: &[&'static str]) {
        let kind = kinds
            .iter()
            .find(|kind| to["kind"].as_str().is_none_or(|written_kind| written_kind == **kind));
        if let Some(kind) = kind
            && text(&to["group"]).is_empty()
        {
            self.add_referenced_object(kind, to["namespace"].as_str(), text(&to["name"]));
        }
    }

    fn add_listener_certificates(&mut self, listeners: &Value) {
        for reference in
            items(listeners).iter().flat_map(|listener| items(&listener["tls"]["certificateRefs"]))
        {
            self.add_object_from_gateway_api_ref(reference, &[SECRET]);
        }
    }

    fn add_ca_certificates(&mut self, validation: &Value) {
        for reference in items(&validation["caCertificateRefs"]) {
            self.add_object_from_gateway_api_ref(reference, &[CONFIG_MAP, SECRET]);
        }
    }
}

fn summarize_ingress_class(object: &Value) -> Summary {
    let role = GatewayConfigKind::IngressClass {
        controller: text(&object["spec"]["controller"]).to_owned(),
        is_default: meta::annotation(object, DEFAULT_CLASS_ANNOTATION) == Some("true"),
    };
    Summary::new("networking.k8s.io", "IngressClass", object, role)
}

fn summarize_ingress(object: &Value) -> Summary {
    let spec = &object["spec"];
    let class = meta::annotation(object, CLASS_ANNOTATION).or(spec["ingressClassName"].as_str());
    let role = GatewayConfigKind::Ingress { class: class.map(str::to_owned) };
    let mut summary = Summary::new("networking.k8s.io", "Ingress", object, role);
    for tls in items(&spec["tls"]) {
        summary.add_referenced_object(SECRET, None, text(&tls["secretName"]));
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
    if object["spec"]["controllerName"] != CONTROLLER {
        return Summary::default();
    }
    Summary::new(GROUP, "GatewayClass", object, GatewayConfigKind::SkiffGatewayClass)
}

fn summarize_gateway(object: &Value) -> Summary {
    let spec = &object["spec"];
    let role = GatewayConfigKind::Gateway { class: text(&spec["gatewayClassName"]).to_owned() };
    let mut summary = Summary::new(GROUP, "Gateway", object, role);
    summary.add_listener_certificates(&spec["listeners"]);
    summary.add_object_from_gateway_api_ref(
        &spec["tls"]["backend"]["clientCertificateRef"],
        &[SECRET],
    );
    let frontend = &spec["tls"]["frontend"];
    for tls in
        items(&frontend["perPort"]).iter().map(|port| &port["tls"]).chain([&frontend["default"]])
    {
        summary.add_ca_certificates(&tls["validation"]);
    }
    summary
}

fn summarize_listener_set(object: &Value) -> Summary {
    let to = &object["spec"]["parentRef"];
    let namespace = to["namespace"].as_str().unwrap_or(meta::namespace(object)).to_owned();
    let parent =
        Object { group: GROUP, kind: "Gateway", namespace, name: text(&to["name"]).into() };
    let mut summary =
        Summary::new(GROUP, "ListenerSet", object, GatewayConfigKind::ListenerSet { parent });
    summary.add_listener_certificates(&object["spec"]["listeners"]);
    summary
}

fn summarize_reference_grant(object: &Value) -> Summary {
    Summary::new(
        GROUP,
        "ReferenceGrant",
        object,
        GatewayConfigKind::Grant { spec: object["spec"].clone() },
    )
}

fn summarize_backend_tls_policy(object: &Value) -> Summary {
    let mut summary = Summary::new(GROUP, "BackendTLSPolicy", object, GatewayConfigKind::Policy);
    summary.add_ca_certificates(&object["spec"]["validation"]);
    summary
}

fn summarize_traffic_policy(object: &Value) -> Summary {
    let spec = &object["spec"];
    let mut summary =
        Summary::new(POLICY_GROUP, "TrafficPolicy", object, GatewayConfigKind::Policy);
    for (_, part) in spec.as_object().into_iter().flatten() {
        summary.add_referenced_object(SECRET, None, text(&part["secretRef"]["name"]));
        summary.add_referenced_object(CONFIG_MAP, None, text(&part["configMapRef"]["name"]));
        summary.add_ca_certificates(part);
    }
    summary
}
