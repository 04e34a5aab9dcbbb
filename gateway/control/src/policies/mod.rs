//! Attaches TrafficPolicies and BackendTLSPolicies to their targets.

mod mesh;
mod selections;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use serde_json::Value;
use skiff_api::mesh::policy;
use skiff_gateway_dataplane::table::policy::translate;
use skiff_gateway_dataplane::table::{
    AltName, Certificate, ClientTls, ConfigResult, Policy, Trust, invalid,
};

pub(crate) use self::mesh::InboundPoliciesByNamespace;
pub(crate) use self::selections::LastKnownServiceSelectors;
use crate::isolation::{NamespaceIsolation, Purpose};
use crate::kind::{Kind, ObjectKey};
use crate::memo::{ConfigUpdate, PerObjectConfigCache, Reader};
use crate::problem::Problem;
use crate::references::load_ca_bundle;
use crate::resources::policy::{
    BackendTlsPolicy, BackendValidation, SubjectAltName, TargetSpec, TrafficPolicy,
};
use crate::shapes::UnknownFields;

/// The target of a policy: an object, and the name of one of its sections, such as a listener, rule
/// or port. An empty name selects the whole object.
pub(crate) type PolicyTarget = (ObjectKey, String);

#[derive(Default)]
pub(crate) struct Policies {
    pub(crate) traffic: PerObjectConfigCache<TrafficPolicyPlan>,
    pub(crate) backend_tls: PerObjectConfigCache<BackendTlsPlan>,
    /// The last known pod selector of each Service that a policy targets, also one of Istio's. With
    /// it, a policy still finds its pods after the Service is deleted. Only the mesh fills this
    /// field, because the gateway does not enforce policies at pods.
    pub(crate) last_selections: LastKnownServiceSelectors,
}

/// The result of translating a TrafficPolicy.
pub(crate) struct TrafficPolicyPlan {
    pub(crate) targets: Vec<PolicyTarget>,
    pub(crate) policy: Arc<Policy>,
    /// Whether the policy admits only some clients, for example by address or by password.
    ///
    /// A policy can target a single rule or listener by name, and that name may not exist. If such
    /// a policy admits only some clients, it then applies to the whole route or Gateway. Otherwise,
    /// renaming the rule or listener would leave it unprotected.
    pub(crate) is_access_rule: bool,
    /// Whether the TrafficPolicy has an `allow` or `deny` list of client addresses. This is stored
    /// separately, because the translated `policy` may lack these lists if the TrafficPolicy is
    /// invalid.
    pub(crate) lists_addresses: bool,
    /// Whether the policy has an access rule that works only for HTTP, such as a password check.
    pub(crate) has_http_access_rule: bool,
    /// The TrafficPolicy's settings in the form that the mesh enforces. This is `Some` if the
    /// policy targets at least one Service or namespace. The mesh, and not the gateway, then writes
    /// the policy's status.
    pub(crate) mesh: Option<mesh::MeshPolicyPlan>,
}

/// The result of translating a BackendTLSPolicy.
pub(crate) struct BackendTlsPlan {
    targets: Vec<PolicyTarget>,
    validation: BackendValidation,
    ca_pem: Vec<u8>,
    pub(crate) refused: Option<Problem>,
    pub(crate) unresolved: Option<Problem>,
}

impl Policies {
    pub(crate) fn replan_changed_policies(
        &mut self,
        pass: &mut ConfigUpdate<'_>,
        isolation: &NamespaceIsolation,
    ) {
        self.traffic.update(pass, &[Kind::TrafficPolicy], &|reader, key, object| {
            Some(plan_traffic_policy(
                reader,
                isolation,
                &self.last_selections,
                key,
                &object.decode(),
            ))
        });
        self.backend_tls.update(pass, &[Kind::BackendTlsPolicy], &|reader, key, object| {
            Some(plan_backend_tls(reader, key, object.decode()))
        });
    }

    /// Returns the TrafficPolicies that apply to the object `key`, or to its listener or rule named
    /// `section`.
    pub(crate) fn traffic_policies_for(
        &self,
        reader: &Reader<'_>,
        key: &ObjectKey,
        section: &str,
    ) -> Vec<Arc<Policy>> {
        self.traffic_plans_for(reader, key, section)
            .iter()
            .map(|plan| plan.policy.clone())
            .collect()
    }

    /// Selects the same TrafficPolicies as [`Self::traffic_policies_for`], but returns the complete
    /// translation of each.
    pub(crate) fn traffic_plans_for(
        &self,
        reader: &Reader<'_>,
        key: &ObjectKey,
        section: &str,
    ) -> Vec<&TrafficPolicyPlan> {
        let plans = self
            .traffic
            .list_and_record_dependency(reader, Kind::TrafficPolicy, &key.namespace)
            .into_iter();
        let is_missing_section = |(target, name): &PolicyTarget| {
            target == key
                && reader
                    .get::<TargetSpec>(key)
                    .is_some_and(|object| !object.spec.has_section(name))
        };
        let applicable = plans.filter(|(_, plan)| {
            targets_include(&plan.targets, key, section)
                || (plan.is_access_rule && plan.targets.iter().any(is_missing_section))
        });
        applicable.map(|(_, plan)| plan).collect()
    }

    /// Returns the BackendTLSPolicies that target a Service's port. Only the first policy takes
    /// effect. Policies that specify the port come first, and then older policies come before newer
    /// ones.
    pub(crate) fn backend_tls_policies_for(
        &self,
        reader: &Reader<'_>,
        service: &ObjectKey,
        port: &str,
    ) -> Vec<(&ObjectKey, &BackendTlsPlan)> {
        let mut plans = self.backend_tls.list_and_record_dependency(
            reader,
            Kind::BackendTlsPolicy,
            &service.namespace,
        );
        plans.retain(|(_, plan)| targets_include(&plan.targets, service, port));
        plans.sort_by_key(|(_, plan)| {
            !plan.targets.iter().any(|(key, section)| key == service && section == port)
        });
        plans
    }
}

impl BackendTlsPlan {
    /// Builds the TLS settings for connections to the backend. `client` is the certificate that the
    /// Gateway presents to the backend.
    pub(crate) fn build_client_tls(
        &self,
        client: Option<Certificate>,
    ) -> ConfigResult<Arc<ClientTls>> {
        if let Some(problem) = &self.unresolved {
            return Err(problem.message.as_str().into());
        }
        let trust = match self.validation.well_known_ca_certificates.as_deref() {
            None => Trust::Pem(self.ca_pem.clone()),
            Some("System") => Trust::System,
            Some(other) => {
                return Err(invalid!(
                    "wellKnownCACertificates has the unknown value {other}; use System"
                ));
            }
        };
        let alt_name = |name: &SubjectAltName| match name.type_.as_str() {
            "URI" => AltName::Uri(name.uri.clone()),
            _ => AltName::Dns(name.hostname.clone()),
        };
        let names = self.validation.subject_alt_names.iter().map(alt_name);
        ClientTls::new(&self.validation.hostname, trust, names.collect(), client)
    }
}

/// Reads the targets of a TrafficPolicy from its `targetRefs`.
fn traffic_targets(key: &ObjectKey, object: &TrafficPolicy) -> Vec<PolicyTarget> {
    // A target specifies a kind and an API group, but only the kind is compared. If the group were
    // compared too, a typing error in it would detach the policy, and the route would lose its
    // access checks.
    let targets = object.spec.target_refs.iter().filter_map(|target| {
        let kind = Kind::ALL.iter().find(|kind| target.has_kind(kind.name()))?;
        Some((
            ObjectKey::new(*kind, &key.namespace, &target.name),
            target.section_name.clone().unwrap_or_default(),
        ))
    });
    targets.collect()
}

fn plan_traffic_policy(
    reader: &Reader<'_>,
    isolation: &NamespaceIsolation,
    last_selections: &LastKnownServiceSelectors,
    key: &ObjectKey,
    object: &TrafficPolicy,
) -> TrafficPolicyPlan {
    let spec = &object.raw_spec;
    // An unknown field may be a restriction of any kind, so it must close TCP and UDP ports too.
    let has_unknown_field = UnknownFields::in_object(key.kind, object).anywhere().is_some();
    let lists_addresses = policy::lists_addresses(spec) || has_unknown_field;
    let has_http_access_rule = policy::has_http_access_rule(spec);
    let targets = traffic_targets(key, object);
    let translate_part = |part: &Value| {
        let mut policy = translate_traffic_spec(reader, isolation, part);
        policy.invalid = policy.invalid.or(object.check_types().err());
        policy
    };
    let mut policy = translate_part(spec);
    if object.spec.mesh_only_field().is_some() {
        policy.invalid = Some(
            "mutualTLS and authorization need a Service or Namespace as the policy's target".into(),
        );
    }
    TrafficPolicyPlan {
        mesh: mesh::plan_policy_for_mesh(
            reader,
            last_selections,
            &targets,
            object,
            &translate_part,
        ),
        targets,
        policy: Arc::new(policy),
        is_access_rule: lists_addresses || has_http_access_rule,
        lists_addresses,
        has_http_access_rule,
    }
}

fn translate_traffic_spec(
    reader: &Reader<'_>,
    isolation: &NamespaceIsolation,
    spec: &Value,
) -> Policy {
    let key = reader.subject;
    let read = |kind: &str, name: &str| {
        let kind = if kind == "Secret" { Kind::Secret } else { Kind::ConfigMap };
        reader.decoded_data(&ObjectKey::new(kind, &key.namespace, name)).ok()
    };
    let mut policy = translate(&key.namespace, &key.name, spec, &read);
    let mut refusal = None;
    for server in policy.servers() {
        if let Err(error) =
            isolation.add_address_check(reader, server, None, Purpose::Authentication)
        {
            refusal = Some(error);
        }
    }
    let unknown_field =
        UnknownFields::of(key.kind, spec).anywhere().map(|problem| problem.message.into());
    policy.invalid = refusal.or(policy.invalid).or(unknown_field);
    policy
}

fn plan_backend_tls(
    reader: &Reader<'_>,
    key: &ObjectKey,
    object: BackendTlsPolicy,
) -> BackendTlsPlan {
    let targets_of = |policy: &BackendTlsPolicy| -> Vec<PolicyTarget> {
        let references = policy.spec.target_refs.iter();
        references
            .filter_map(|reference| {
                Some((
                    key.resolve_reference(reference, &[Kind::Service])?,
                    reference.section_name.clone().unwrap_or_default(),
                ))
            })
            .collect()
    };
    let (ca_pem, unresolved) =
        load_ca_bundle(reader, key, &object.spec.validation.ca_certificate_refs, "InvalidKind");
    let unresolved = UnknownFields::in_object(key.kind, &object).anywhere().or(unresolved);
    let mut plan = BackendTlsPlan {
        targets: targets_of(&object),
        validation: object.spec.validation,
        ca_pem,
        refused: None,
        unresolved,
    };
    let all: Vec<BackendTlsPolicy> = reader.list(key.kind, &key.namespace);
    let oldest = all
        .iter()
        .find(|other| targets_of(other).iter().any(|target| plan.targets.contains(target)));
    let oldest = oldest.map(|oldest| ObjectKey::from_metadata(key.kind, &oldest.metadata));
    plan.refused = match (oldest, &plan.unresolved) {
        (Some(oldest), _) if oldest != *key => Some(Problem::new(
            "Conflicted",
            format!("the older {oldest} has the same target, and takes precedence"),
        )),
        (_, Some(problem)) => {
            plan.ca_pem.is_empty().then(|| problem.with_reason("NoValidCACertificate"))
        }
        (_, None) => plan.build_client_tls(None).err().map(|error| Problem::new("Invalid", error)),
    };
    plan
}

/// Returns whether one of `targets` is the whole object `key`, or its section `section`.
fn targets_include(targets: &[PolicyTarget], key: &ObjectKey, section: &str) -> bool {
    targets.iter().any(|(target, target_section)| {
        target == key && (target_section.is_empty() || target_section == section)
    })
}
