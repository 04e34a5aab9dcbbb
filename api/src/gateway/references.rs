//! Finds the Secrets and ConfigMaps that routes name. Pure.
//!
//! The API server gives the gateway these and no others, so every reference that the
//! gateway follows has to be listed here. One into another namespace counts only with a
//! ReferenceGrant, or from the settings. The key of the ingress CA is never named.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{
    CLASS_ANNOTATION, CONTROLLER, DEFAULT_CLASS_ANNOTATION, GROUP, IngressClass, NAME, NAMESPACE,
    POLICY_GROUP, authority, serves_ingress,
};
use crate::meta;
use crate::untyped::{items, text};

/// Reduces an object to its [`Summary`].
pub type Summarize = fn(&Value) -> Summary;

/// The kinds on which [`named`] depends, by group and plural.
pub const SOURCES: [(&str, &str, Summarize); 8] = [
    ("networking.k8s.io", "ingressclasses", ingress_class),
    ("networking.k8s.io", "ingresses", ingress),
    (GROUP, "gatewayclasses", gateway_class),
    (GROUP, "gateways", gateway),
    (GROUP, "listenersets", listener_set),
    (GROUP, "referencegrants", grant),
    (GROUP, "backendtlspolicies", backend_tls_policy),
    (POLICY_GROUP, "trafficpolicies", traffic_policy),
];

const SECRET: &str = "Secret";
const CONFIG_MAP: &str = "ConfigMap";

/// An object at either end of a reference.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Object {
    /// API group; empty for the core group.
    pub group: &'static str,
    /// Kind, such as `Secret`.
    pub kind: &'static str,
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
}

/// The part of an object that [`named`] reads. The default has no effect on the result.
#[derive(Debug, Default, PartialEq)]
pub struct Summary {
    own: Object,
    role: Role,
    targets: Vec<Object>,
}

#[derive(Debug, Default, PartialEq)]
enum Role {
    #[default]
    None,
    IngressClass {
        controller: String,
        is_default: bool,
    },
    Ingress {
        class: Option<String>,
    },
    OwnGatewayClass,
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

/// The Secrets and ConfigMaps of the settings, of all policies, and of the Ingresses, Gateways and
/// ListenerSets that Skiff serves.
pub fn named<'a>(all: &[&'a Summary]) -> BTreeSet<&'a Object> {
    let mut ingress_classes = vec![];
    let mut gateway_classes = vec![];
    let mut grants = vec![];
    for Summary { own, role, .. } in all {
        match role {
            &Role::IngressClass { ref controller, is_default } => {
                ingress_classes.push(IngressClass { name: &own.name, controller, is_default });
            }
            Role::OwnGatewayClass => gateway_classes.push(&own.name),
            Role::Grant { spec } => grants.push((&own.namespace, spec)),
            _ => {}
        }
    }
    let gateways = BTreeSet::from_iter(all.iter().filter_map(|one| match &one.role {
        Role::Gateway { class } if gateway_classes.contains(&class) => Some(&one.own),
        _ => None,
    }));
    let served = all.iter().filter(|one| match &one.role {
        Role::Ingress { class } => serves_ingress(class.as_deref(), &ingress_classes),
        Role::Gateway { .. } => gateways.contains(&one.own),
        Role::ListenerSet { parent } => gateways.contains(parent),
        Role::Policy | Role::Settings => true,
        _ => false,
    });
    let may_use = |from: &Object, to: &Object| {
        from.namespace == to.namespace
            || grants.iter().any(|(of, spec)| **of == to.namespace && permits(spec, from, to))
    };
    let mut named = BTreeSet::new();
    for &one in served {
        let is_admins = one.role == Role::Settings;
        named.extend(one.targets.iter().filter(|to| is_admins || may_use(&one.own, to)));
    }
    named.retain(|to: &&Object| to.namespace != NAMESPACE || to.name != authority::NAME);
    named
}

/// Summarizes the ConfigMap with the settings, or `null` without one. The summary also names
/// that ConfigMap and the certificates of the ingress CA.
pub fn settings(object: &Value) -> Summary {
    let mut summary = Summary::new("", CONFIG_MAP, object, Role::Settings);
    summary.add(CONFIG_MAP, Some(NAMESPACE), NAME);
    for shard in 0..authority::SHARDS {
        summary.add(SECRET, Some(NAMESPACE), &authority::shard_name(shard));
    }
    for (kind, key) in [
        (SECRET, "default-ssl-certificate"),
        (SECRET, "global-auth-ca-secret"),
        (CONFIG_MAP, "add-headers"),
        (CONFIG_MAP, "proxy-set-headers"),
    ] {
        summary.add_path(kind, text(&object["data"][key]));
    }
    summary
}

/// Whether the spec of a ReferenceGrant in the namespace of `to` permits a reference.
pub fn permits(grant: &Value, from: &Object, to: &Object) -> bool {
    let is_kind =
        |entry: &Value, of: &Object| text(&entry["group"]) == of.group && entry["kind"] == of.kind;
    items(&grant["from"])
        .iter()
        .any(|entry| is_kind(entry, from) && entry["namespace"] == from.namespace)
        && items(&grant["to"]).iter().any(|entry| {
            is_kind(entry, to) && entry["name"].as_str().is_none_or(|name| name == to.name)
        })
}

impl Summary {
    fn new(group: &'static str, kind: &'static str, object: &Value, role: Role) -> Self {
        let namespace = meta::namespace(object).into();
        let name = meta::name(object).into();
        Self { own: Object { group, kind, namespace, name }, role, targets: Vec::new() }
    }

    fn add(&mut self, kind: &'static str, namespace: Option<&str>, name: &str) {
        if !name.is_empty() && !name.contains('/') {
            let namespace = namespace.unwrap_or(&self.own.namespace).to_owned();
            self.targets.push(Object { group: "", kind, namespace, name: name.to_owned() });
        }
    }

    /// Adds `NAME` or `NAMESPACE/NAME`.
    fn add_path(&mut self, kind: &'static str, path: &str) {
        match path.trim().split_once('/') {
            Some((namespace, name)) => self.add(kind, Some(namespace), name),
            None => self.add(kind, None, path.trim()),
        }
    }

    /// Adds the target of a reference if it is one of `kinds`. The first is the default.
    fn add_reference(&mut self, to: &Value, kinds: &[&'static str]) {
        let kind = kinds.iter().find(|kind| to["kind"].as_str().is_none_or(|is| is == **kind));
        if let (Some(kind), "") = (kind, text(&to["group"])) {
            self.add(kind, to["namespace"].as_str(), text(&to["name"]));
        }
    }

    fn add_certificates(&mut self, listeners: &Value) {
        for reference in
            items(listeners).iter().flat_map(|one| items(&one["tls"]["certificateRefs"]))
        {
            self.add_reference(reference, &[SECRET]);
        }
    }

    fn add_authorities(&mut self, validation: &Value) {
        for reference in items(&validation["caCertificateRefs"]) {
            self.add_reference(reference, &[CONFIG_MAP, SECRET]);
        }
    }
}

fn ingress_class(object: &Value) -> Summary {
    let role = Role::IngressClass {
        controller: text(&object["spec"]["controller"]).to_owned(),
        is_default: meta::annotation(object, DEFAULT_CLASS_ANNOTATION) == Some("true"),
    };
    Summary::new("networking.k8s.io", "IngressClass", object, role)
}

fn ingress(object: &Value) -> Summary {
    let spec = &object["spec"];
    let class = meta::annotation(object, CLASS_ANNOTATION).or(spec["ingressClassName"].as_str());
    let role = Role::Ingress { class: class.map(str::to_owned) };
    let mut summary = Summary::new("networking.k8s.io", "Ingress", object, role);
    for tls in items(&spec["tls"]) {
        summary.add(SECRET, None, text(&tls["secretName"]));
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
        summary.add_path(kind, path.unwrap_or_default());
    }
    let path = meta::annotation(object, "skiff.dev/auth-ca-secret");
    summary.add_path(SECRET, path.unwrap_or_default());
    if summary.targets.is_empty() { Summary::default() } else { summary }
}

fn gateway_class(object: &Value) -> Summary {
    if object["spec"]["controllerName"] != CONTROLLER {
        return Summary::default();
    }
    Summary::new(GROUP, "GatewayClass", object, Role::OwnGatewayClass)
}

fn gateway(object: &Value) -> Summary {
    let spec = &object["spec"];
    let role = Role::Gateway { class: text(&spec["gatewayClassName"]).to_owned() };
    let mut summary = Summary::new(GROUP, "Gateway", object, role);
    summary.add_certificates(&spec["listeners"]);
    summary.add_reference(&spec["tls"]["backend"]["clientCertificateRef"], &[SECRET]);
    let frontend = &spec["tls"]["frontend"];
    for tls in
        items(&frontend["perPort"]).iter().map(|port| &port["tls"]).chain([&frontend["default"]])
    {
        summary.add_authorities(&tls["validation"]);
    }
    summary
}

fn listener_set(object: &Value) -> Summary {
    let to = &object["spec"]["parentRef"];
    let namespace = to["namespace"].as_str().unwrap_or(meta::namespace(object)).to_owned();
    let parent =
        Object { group: GROUP, kind: "Gateway", namespace, name: text(&to["name"]).into() };
    let mut summary = Summary::new(GROUP, "ListenerSet", object, Role::ListenerSet { parent });
    summary.add_certificates(&object["spec"]["listeners"]);
    summary
}

fn grant(object: &Value) -> Summary {
    Summary::new(GROUP, "ReferenceGrant", object, Role::Grant { spec: object["spec"].clone() })
}

fn backend_tls_policy(object: &Value) -> Summary {
    let mut summary = Summary::new(GROUP, "BackendTLSPolicy", object, Role::Policy);
    summary.add_authorities(&object["spec"]["validation"]);
    summary
}

fn traffic_policy(object: &Value) -> Summary {
    let spec = &object["spec"];
    let mut summary = Summary::new(POLICY_GROUP, "TrafficPolicy", object, Role::Policy);
    for (_, part) in spec.as_object().into_iter().flatten() {
        summary.add(SECRET, None, text(&part["secretRef"]["name"]));
        summary.add(CONFIG_MAP, None, text(&part["configMapRef"]["name"]));
        summary.add_authorities(part);
    }
    summary
}
