//! Predicts how Skiff will behave differently from ingress-nginx for a set of objects. This module
//! does no I/O.
//!
//! The module `cluster` converts the input into the objects that a cluster would have after the
//! migration, and `controller` reads the configuration of ingress-nginx itself. The gateway's
//! normal code then builds routes from these objects, and reports its usual warnings.
//!
//! Two more modules find the differences that cause no warning: `routing` compares how sample
//! requests are routed, and `advice` lists known differences.

mod advice;
mod cluster;
mod controller;
mod policies;
mod routing;
#[cfg(test)]
mod tests;
pub mod upgrade;

use std::collections::BTreeSet;
use std::fmt;

use serde_json::Value;
use skiff_api::gateway::unknown_class;
use skiff_api::meta;
use skiff_api::reasons;

use self::cluster::{SimulatedCluster, ingress_class_name};
use crate::json::Json as _;
use crate::kind::{Kind, ObjectKey};
pub use crate::problem::Effect;
use crate::problem::Problem;

const OTHER_CLASS_MESSAGE: &str =
    "the Ingress's class belongs to another controller, so Skiff does not serve it";

/// The input for the check of a migration from ingress-nginx to Skiff. It contains the Kubernetes
/// objects to check, and information about the cluster that will run them.
#[derive(Debug, Default)]
pub struct Input {
    /// The objects to check. They may be of any kind and version, and must have their namespace
    /// set. If objects have no creation time, an earlier position in this list means an older
    /// object.
    pub objects: Vec<Value>,
    /// The objects that are known not to exist. A reference may point to any other object that is
    /// not in the field `objects`. The check assumes that such an object exists and is valid.
    pub nonexistent: BTreeSet<Name>,
    /// If set, only the Ingresses of this namespace get findings.
    pub namespace: Option<String>,
    /// The ConfigMap of ingress-nginx. Set this if the ConfigMap cannot be found by its usual name
    /// or by the controller's flags.
    pub config_map: Option<Name>,
    /// Whether the cluster was created by an older version of Skiff. In such a cluster, the class
    /// `nginx` does not get the defaults of ingress-nginx.
    pub is_upgraded: bool,
    /// Whether the objects will move to a new cluster from a cluster that does not run Skiff.
    pub is_foreign: bool,
    /// Whether the API server has refused to list the IngressClasses. If so, some existing classes
    /// may be missing from the field `objects`.
    pub hides_classes: bool,
    /// Overrides the setting `ingress-nginx-defaults`.
    pub nginx_defaults: Option<bool>,
    /// The current time, in seconds since 1970.
    pub now: i64,
}

/// The result of checking Ingresses for a migration from ingress-nginx to Skiff.
#[derive(Debug, Default)]
pub struct Report {
    /// The number of Ingresses that were checked.
    pub ingresses: usize,
    /// The number of checked Ingresses that get Skiff's defaults instead of the defaults of
    /// ingress-nginx.
    pub with_own_defaults: usize,
    /// The findings, sorted by object. For each object, the most serious finding comes first.
    pub findings: BTreeSet<Finding>,
    /// The referenced Services, Secrets and ConfigMaps that are missing from [`Input::objects`].
    pub absent: BTreeSet<Name>,
}

/// One difference between the behaviour of Skiff and that of ingress-nginx.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    /// The object that Skiff handles differently from ingress-nginx.
    pub object: Name,
    /// What happens to requests because Skiff behaves differently from ingress-nginx.
    pub effect: Effect,
    /// A short identifier in CamelCase, like the reason of an Event.
    pub reason: &'static str,
    /// An explanation of the cause, and how to fix it.
    pub message: String,
}

/// Identifies an object of any kind.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Name {
    /// The object's kind, such as `Ingress`.
    pub kind: String,
    /// The object's namespace. It is empty for an IngressClass.
    pub namespace: String,
    /// The object's name (`metadata.name`).
    pub name: String,
}

/// Checks the Ingresses and the configuration of ingress-nginx in `input`, and reports what Skiff
/// would do differently.
pub fn check(input: &Input) -> Report {
    let mut report = Report::default();
    let mut cluster = SimulatedCluster::from_input(input, &mut report);
    controller::adopt_nginx_classes(&mut cluster, &mut report);
    controller::simulate_copying_nginx_settings(&mut cluster, &mut report);
    let translation = cluster.translate_ingresses_with_stub_objects(&mut report);
    for (key, ingress) in
        cluster.list(Kind::Ingress).filter(|(key, _)| input.includes_namespace(&key.namespace))
    {
        let Some(warnings) = translation.ingresses.warnings(key) else {
            match ingress_class_name(ingress).filter(|name| will_lack_ingress_class(&cluster, name))
            {
                Some(name) => report.add_migration_finding(
                    key,
                    Effect::Closed,
                    "UnknownClass",
                    &unknown_class(&name),
                ),
                None => report.add_migration_finding(
                    key,
                    Effect::Note,
                    "OtherClass",
                    OTHER_CLASS_MESSAGE,
                ),
            }
            continue;
        };
        report.ingresses += 1;
        for warning in warnings {
            // The user may have given only some of the cluster's objects to the check. An object
            // that was not given may still exist, so do not report it as missing.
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
            report.add_migration_finding(
                key,
                Effect::Closed,
                reasons::REF_NOT_PERMITTED,
                &refusal.message,
            );
        }
    }
    routing::report_routing_differences_from_nginx(cluster, &translation, &mut report);
    report.findings.retain(|finding| {
        finding.object.kind != "Ingress" || input.includes_namespace(&finding.object.namespace)
    });
    report
}

/// Returns whether the IngressClass `name` will be missing from the Skiff cluster after the
/// migration.
fn will_lack_ingress_class(cluster: &SimulatedCluster<'_>, name: &str) -> bool {
    match cluster.objects.get(&ObjectKey::new(Kind::IngressClass, "", name)) {
        // The objects may come from a k3s cluster, which has Traefik built in. The new Skiff
        // cluster will not have Traefik's IngressClass.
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
    fn add_migration_finding(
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

    /// Adds one of the gateway's warnings to this report, together with advice. In a running
    /// cluster, the same warning would appear as an Event.
    fn add_warning(&mut self, key: &ObjectKey, warning: &Problem) {
        self.add_migration_finding(
            key,
            warning.effect,
            warning.reason,
            &advice::append_advice_to_warning(&warning.message),
        );
    }
}

impl Name {
    /// Creates a name from its parts. The namespace of an IngressClass is ignored.
    pub fn new(kind: &str, namespace: &str, name: &str) -> Self {
        let namespace = if kind == "IngressClass" { "" } else { namespace };
        Self { kind: kind.into(), namespace: namespace.into(), name: name.into() }
    }

    /// Returns the kind, namespace and name of an object.
    pub fn of(object: &Value) -> Self {
        Self::new(object["kind"].text(), meta::namespace(object), meta::name(object))
    }
}

impl From<&ObjectKey> for Name {
    fn from(key: &ObjectKey) -> Self {
        Self::new(key.kind.name(), &key.namespace, &key.name)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let slash = if self.namespace.is_empty() { "" } else { "/" };
        write!(f, "{} {}{slash}{}", self.kind, self.namespace, self.name)
    }
}
