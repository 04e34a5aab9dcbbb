//! Attaches TrafficPolicies and BackendTLSPolicies to their targets.

mod mesh;
mod selections;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use serde_json::Value;
use skiff_gateway::table::traffic::translate_with_error;
use skiff_gateway::table::{
    AltName, Certificate, ClientTls, ConfigError, ConfigResult, Policy, Trust, invalid,
};

pub(crate) use self::mesh::MeshGuards;
use self::selections::LastSelections;
use crate::isolation::Isolation;
use crate::json::Json as _;
use crate::kind::{Key, Kind};
use crate::memo::{Memos, Pass, Reader};
use crate::problem::Problem;
use crate::references::ca_bundle;

/// An object and one of its sections, or all if that is empty.
pub(crate) type Target = (Key, String);

#[derive(Default)]
pub(crate) struct Policies {
    pub(crate) traffic: Memos<Traffic>,
    pub(crate) backend_tls: Memos<BackendTls>,
    /// Only the mesh updates these, because the gateway enforces no policy at a Service's pods.
    pub(crate) last_selections: LastSelections,
}

pub(crate) struct Traffic {
    pub(crate) targets: Vec<Target>,
    pub(crate) policy: Arc<Policy>,
    /// Whether it admits only some clients. It then applies to all of a target that lacks the
    /// named section: renaming a rule or listener must not open it.
    pub(crate) is_guard: bool,
    /// Whether it has `allow` or `deny`. An invalid `policy` does not tell.
    pub(crate) lists_addresses: bool,
    /// Whether it has a guard that needs HTTP.
    pub(crate) guards_requests: bool,
    /// Whether `policy` is invalid for lack of a Secret.
    pub(crate) needs_secret: bool,
    /// Present if a target is a Service or a namespace. The mesh then writes the status.
    pub(crate) mesh: Option<mesh::Attachment>,
}

pub(crate) struct BackendTls {
    targets: Vec<Target>,
    validation: Value,
    ca_pem: Vec<u8>,
    pub(crate) refused: Option<Problem>,
    pub(crate) unresolved: Option<Problem>,
}

impl Policies {
    pub(crate) fn update(&mut self, pass: &mut Pass<'_>, isolation: &Isolation) {
        self.traffic.update(pass, &[Kind::TrafficPolicy], &|reader, key, object| {
            Some(plan_traffic(reader, isolation, &self.last_selections, key, object))
        });
        self.backend_tls.update(pass, &[Kind::BackendTlsPolicy], &|reader, key, object| {
            Some(plan_backend_tls(reader, key, object))
        });
    }

    /// The TrafficPolicies of an object and of its listener or rule `section`.
    pub(crate) fn traffic_of(
        &self,
        reader: &Reader<'_>,
        key: &Key,
        section: &str,
    ) -> Vec<Arc<Policy>> {
        self.covering(reader, key, section).iter().map(|plan| plan.policy.clone()).collect()
    }

    /// As [`Self::traffic_of`], with all that is known about each.
    pub(crate) fn covering(&self, reader: &Reader<'_>, key: &Key, section: &str) -> Vec<&Traffic> {
        let all = self.traffic.read_all(reader, Kind::TrafficPolicy, &key.namespace).into_iter();
        let is_lost = |(target, name): &Target| {
            target == key && reader.get(key).is_some_and(|object| !has_section(&object, name))
        };
        all.filter(|(_, plan)| {
            covers(&plan.targets, key, section)
                || (plan.is_guard && plan.targets.iter().any(is_lost))
        })
        .map(|(_, plan)| plan)
        .collect()
    }

    /// The BackendTLSPolicies of a Service's port. The first applies: one that names the
    /// port, then the oldest.
    pub(crate) fn backend_tls_of(
        &self,
        reader: &Reader<'_>,
        service: &Key,
        port: &str,
    ) -> Vec<(&Key, &BackendTls)> {
        let mut all = self.backend_tls.read_all(reader, Kind::BackendTlsPolicy, &service.namespace);
        all.retain(|(_, plan)| covers(&plan.targets, service, port));
        all.sort_by_key(|(_, plan)| {
            !plan.targets.iter().any(|(key, section)| key == service && section == port)
        });
        all
    }
}

/// Whether an object has this listener or rule. The empty name stands for all.
pub(crate) fn has_section(object: &Value, name: &str) -> bool {
    let mut all = ["listeners", "rules"].into_iter().flat_map(|it| object["spec"][it].list());
    name.is_empty() || all.any(|section| section["name"] == name)
}

impl BackendTls {
    /// The TLS settings for connections from a Gateway with the certificate `client`.
    pub(crate) fn client(&self, client: Option<Certificate>) -> ConfigResult<Arc<ClientTls>> {
        if let Some(problem) = &self.unresolved {
            return Err(problem.message.as_str().into());
        }
        let trust = match self.validation["wellKnownCACertificates"].as_str() {
            None => Trust::Pem(self.ca_pem.clone()),
            Some("System") => Trust::System,
            Some(other) => {
                return Err(invalid!("wellKnownCACertificates {other} is unknown; use System"));
            }
        };
        let names = self.validation["subjectAltNames"].list().iter().map(|name| match name["type"]
            .text()
        {
            "URI" => AltName::Uri(name["uri"].text().to_owned()),
            _ => AltName::Dns(name["hostname"].text().to_owned()),
        });
        Ok(ClientTls::new(self.validation["hostname"].text(), trust, names.collect(), client)?)
    }
}

/// The targets of a TrafficPolicy.
fn traffic_targets(key: &Key, object: &Value) -> Vec<Target> {
    // The kind alone decides: a wrong group must not leave a route unprotected.
    let targets = object["spec"]["targetRefs"].list().iter().filter_map(|target| {
        let kind = Kind::ALL.iter().find(|kind| target["kind"] == kind.name())?;
        Some((
            Key::new(*kind, &key.namespace, target["name"].text()),
            target["sectionName"].text().to_owned(),
        ))
    });
    targets.collect()
}

fn plan_traffic(
    reader: &Reader<'_>,
    isolation: &Isolation,
    last_selections: &LastSelections,
    key: &Key,
    object: &Value,
) -> Traffic {
    let has = |field: &str| !object["spec"][field].is_null();
    let lists_addresses = has("allow") || has("deny");
    let guards_requests = ["basicAuth", "apiKey", "jwt", "externalAuth"].into_iter().any(has)
        || matches!(object["spec"]["fixedResponse"]["status"].as_u64(), Some(401 | 403));
    let targets = traffic_targets(key, object);
    let spec = &object["spec"];
    let (mut policy, mut error) = translate(reader, isolation, spec);
    if mesh::MESH_ONLY.into_iter().any(has) {
        policy.invalid = Some("mutualTLS and authorization need a Service or Namespace".into());
        error = None;
    }
    Traffic {
        mesh: mesh::attach(reader, last_selections, &targets, spec, &|half| {
            translate(reader, isolation, half).0
        }),
        targets,
        policy: Arc::new(policy),
        is_guard: lists_addresses || guards_requests,
        lists_addresses,
        guards_requests,
        needs_secret: error.is_some_and(|error| error.needs_secret),
    }
}

fn translate(
    reader: &Reader<'_>,
    isolation: &Isolation,
    spec: &Value,
) -> (Policy, Option<ConfigError>) {
    let key = reader.subject;
    let read = |kind: &str, name: &str| {
        let kind = if kind == "Secret" { Kind::Secret } else { Kind::ConfigMap };
        reader.data(&Key::new(kind, &key.namespace, name)).ok()
    };
    let (mut policy, mut mistake) = translate_with_error(&key.namespace, &key.name, spec, &read);
    for server in policy.traffic.iter().flat_map(|traffic| traffic.servers()) {
        if let Err(error) = isolation.restrict(reader, server, None) {
            (policy.invalid, mistake) = (Some(error.to_string()), Some(error));
        }
    }
    (policy, mistake)
}

fn plan_backend_tls(reader: &Reader<'_>, key: &Key, object: &Value) -> BackendTls {
    let targets_of = |policy: &Value| -> Vec<Target> {
        let references = policy["spec"]["targetRefs"].list().iter();
        references
            .filter_map(|to| {
                Some((key.target(to, &[Kind::Service])?, to["sectionName"].text().to_owned()))
            })
            .collect()
    };
    let validation = object["spec"]["validation"].clone();
    let (ca_pem, unresolved) =
        ca_bundle(reader, key, &validation["caCertificateRefs"], "InvalidKind");
    let mut plan =
        BackendTls { targets: targets_of(object), validation, ca_pem, refused: None, unresolved };
    let all = reader.list(key.kind, &key.namespace);
    let oldest = all
        .iter()
        .find(|other| targets_of(other).iter().any(|target| plan.targets.contains(target)));
    plan.refused = match (oldest.map(|oldest| Key::of(key.kind, oldest)), &plan.unresolved) {
        (Some(oldest), _) if oldest != *key => {
            Some(Problem::new("Conflicted", format!("the older {oldest} has the same target")))
        }
        (_, Some(problem)) => {
            plan.ca_pem.is_empty().then(|| problem.with_reason("NoValidCACertificate"))
        }
        (_, None) => plan.client(None).err().map(|error| Problem::new("Invalid", error)),
    };
    plan
}

fn covers(targets: &[Target], key: &Key, section: &str) -> bool {
    targets.iter().any(|(target, only)| target == key && (only.is_empty() || only == section))
}
