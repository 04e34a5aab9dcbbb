//! Predicts the differences between Skiff and ingress-nginx for a set of objects. Pure.
//!
//! `cluster` makes the objects those of a cluster after the migration, and `controller` reads
//! ingress-nginx's own configuration. The gateway's translation then gives its warnings.
//! Differences without a warning come from `routing`, which compares translations, and `advice`.

mod advice;
mod cluster;
mod controller;
mod policies;
mod routing;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt;

use serde_json::Value;
use skiff_api::gateway::unknown_class;
use skiff_api::meta;
use skiff_api::reasons;

use self::cluster::SimulatedCluster;
use crate::json::Json as _;
use crate::kind::{Key, Kind};
pub use crate::problem::Effect;
use crate::problem::Problem;

const OTHER_CLASS_MESSAGE: &str =
    "its class belongs to another controller, so Skiff does not serve it";

/// The objects to check, and facts about the cluster that will serve them.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Input {
    /// Objects of any kind and version, with their namespaces. Without a creation time, the
    /// earlier one is the older.
    pub objects: Vec<Value>,
    /// Objects that are known not to exist. Any other absent object counts as valid.
    pub nonexistent: BTreeSet<Name>,
    /// Limits the findings of Ingresses to one namespace.
    pub namespace: Option<String>,
    /// ingress-nginx's ConfigMap, if neither its name nor the controller's flags show it.
    pub config_map: Option<Name>,
    /// Whether the cluster predates ingress-nginx's defaults for the class `nginx`.
    pub is_upgraded: bool,
    /// Whether the objects come from another kind of cluster, and will move to a new one.
    pub is_foreign: bool,
    /// Whether the cluster has refused to list its IngressClasses.
    pub hides_classes: bool,
    /// Overrides the setting `ingress-nginx-defaults`.
    pub nginx_defaults: Option<bool>,
    /// Seconds since 1970.
    pub now: i64,
}

/// The result of a check.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Report {
    /// The number of Ingresses that were checked.
    pub ingresses: usize,
    /// The number of those with Skiff's own defaults.
    pub with_own_defaults: usize,
    /// By object, the gravest first.
    pub findings: BTreeSet<Finding>,
    /// Services, Secrets and ConfigMaps that are named but absent from the input.
    pub absent: BTreeSet<Name>,
}

/// One difference.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Finding {
    /// The object that causes it.
    pub object: Name,
    /// Its consequence.
    pub effect: Effect,
    /// A word as in an Event.
    pub reason: &'static str,
    /// The cause and the way out.
    pub message: String,
}

/// Identifies an object of any kind.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Name {
    /// Such as `Ingress`.
    pub kind: String,
    /// Empty for an IngressClass.
    pub namespace: String,
    /// The name within the namespace.
    pub name: String,
}

/// Checks the Ingresses and ingress-nginx's configuration among the objects.
pub fn check(input: &Input) -> Report {
    let mut report = Report::default();
    let mut cluster = SimulatedCluster::from_input(input, &mut report);
    controller::adopt_nginx_classes(&mut cluster, &mut report);
    controller::adopt_nginx_settings(&mut cluster, &mut report);
    let translation = cluster.translate_with_placeholders(&mut report);
    for (key, ingress) in
        cluster.list(Kind::Ingress).filter(|(key, _)| input.includes_namespace(&key.namespace))
    {
        let Some(warnings) = translation.ingresses.warnings(key) else {
            match crate::ingress::ingress_class_name(ingress)
                .filter(|name| will_lack_ingress_class(&cluster, name))
            {
                Some(name) => {
                    report.add_finding(key, Effect::Closed, "UnknownClass", &unknown_class(name))
                }
                None => report.add_finding(key, Effect::Note, "OtherClass", OTHER_CLASS_MESSAGE),
            }
            continue;
        };
        report.ingresses += 1;
        for warning in warnings {
            // An object that is only absent from the input counts as valid.
            let missing = warning
                .missing
                .as_ref()
                .map(|source| Name::new(source.kind, &source.namespace, &source.name));
            let is_mock =
                warning.reason == "BackendNotFound" && policies::has_fixed_response(&cluster, key);
            if !is_mock && !missing.is_some_and(|name| report.absent.contains(&name)) {
                report.add_warning(key, &warning);
            }
        }
        advice::report_known_differences(
            &cluster,
            &translation.settings,
            key,
            ingress,
            &mut report,
        );
    }
    for (key, _) in cluster
        .list(Kind::TrafficPolicy)
        .filter(|(key, _)| input.includes_namespace(&key.namespace))
    {
        for refusal in translation.refusals.get(key).into_iter().flatten() {
            report.add_finding(key, Effect::Closed, reasons::REF_NOT_PERMITTED, &refusal.message);
        }
    }
    routing::report_routing_differences(cluster, &translation, &mut report);
    report.findings.retain(|finding| {
        finding.object.kind != "Ingress" || input.includes_namespace(&finding.object.namespace)
    });
    report
}

/// Whether the cluster that serves the objects will have no IngressClass of this name.
fn will_lack_ingress_class(cluster: &SimulatedCluster<'_>, name: &str) -> bool {
    match cluster.objects.get(&Key::new(Kind::IngressClass, "", name)) {
        // Traefik is part of k3s, and stays behind.
        Some(class) => {
            cluster.input.is_foreign && class["spec"]["controller"].text().starts_with("traefik")
        }
        None => !cluster.input.hides_classes,
    }
}

impl Input {
    fn includes_namespace(&self, namespace: &str) -> bool {
        self.namespace.as_ref().is_none_or(|only| only == namespace)
    }
}

impl Report {
    fn add_finding(
        &mut self,
        object: impl Into<Name>,
        effect: Effect,
        reason: &'static str,
        message: &str,
    ) {
        self.findings.insert(Finding {
            object: object.into(),
            effect,
            reason,
            message: message.into(),
        });
    }

    /// Adds a warning that the gateway would publish as an Event.
    fn add_warning(&mut self, key: &Key, warning: &Problem) {
        self.add_finding(
            key,
            warning.effect,
            warning.reason,
            &advice::append_alternatives(&warning.message),
        );
    }
}

impl Name {
    /// The name with these parts.
    pub fn new(kind: &str, namespace: &str, name: &str) -> Self {
        let namespace = if kind == "IngressClass" { "" } else { namespace };
        Self { kind: kind.into(), namespace: namespace.into(), name: name.into() }
    }

    /// The name of an object.
    pub fn of(object: &Value) -> Self {
        Self::new(object["kind"].text(), meta::namespace(object), meta::name(object))
    }
}

impl From<&Key> for Name {
    fn from(key: &Key) -> Self {
        Self::new(key.kind.name(), &key.namespace, &key.name)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let slash = if self.namespace.is_empty() { "" } else { "/" };
        write!(f, "{} {}{slash}{}", self.kind, self.namespace, self.name)
    }
}
