//! TrafficPolicies, BackendTLSPolicies, and the targets of policies.

use serde::Deserialize;
use serde::de::IgnoredAny;

use super::{Object, Reference, StringMap};

pub(crate) type TrafficPolicy = Object<TrafficPolicySpec>;
pub(crate) type BackendTlsPolicy = Object<BackendTlsPolicySpec>;

/// The fields that decide where a TrafficPolicy applies. The data plane decodes the policy's rules
/// itself, in [`skiff_gateway_dataplane::table::policy::translate()`].
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct TrafficPolicySpec {
    pub(crate) target_refs: Vec<Reference>,
    #[serde(rename = "mutualTLS")]
    pub(crate) mutual_tls: Option<String>,
    authorization: Option<IgnoredAny>,
}

impl TrafficPolicySpec {
    /// Returns the name of the first field that only the mesh can enforce, if one is set.
    pub(crate) fn mesh_only_field(&self) -> Option<&'static str> {
        if self.mutual_tls.is_some() {
            return Some("mutualTLS");
        }
        self.authorization.is_some().then_some("authorization")
    }
}

/// The fields with which a part of a TrafficPolicy, such as `jwt`, can refer to a Secret.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct KeySources {
    secret_ref: Option<IgnoredAny>,
    ca_certificate_refs: Vec<Reference>,
}

impl KeySources {
    pub(crate) fn uses_secret(&self) -> bool {
        self.secret_ref.is_some()
            || self.ca_certificate_refs.iter().any(|reference| reference.has_kind("Secret"))
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct BackendTlsPolicySpec {
    pub(crate) target_refs: Vec<Reference>,
    pub(crate) validation: BackendValidation,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct BackendValidation {
    pub(crate) hostname: String,
    pub(crate) ca_certificate_refs: Vec<Reference>,
    #[serde(rename = "wellKnownCACertificates")]
    pub(crate) well_known_ca_certificates: Option<String>,
    pub(crate) subject_alt_names: Vec<SubjectAltName>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct SubjectAltName {
    #[serde(rename = "type")]
    pub(crate) type_: String,
    pub(crate) hostname: String,
    pub(crate) uri: String,
}

/// The fields with which a TrafficPolicy or one of Istio's security kinds selects its targets.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PolicyTargets {
    pub(crate) selector: WorkloadSelector,
    target_refs: Vec<Reference>,
    target_ref: Option<Reference>,
}

impl PolicyTargets {
    /// Iterates over the entries of `targetRefs`, and the single `targetRef` of Istio's older
    /// manifests.
    pub(crate) fn references(&self) -> impl Iterator<Item = &Reference> {
        self.target_refs.iter().chain(&self.target_ref)
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct WorkloadSelector {
    pub(crate) match_labels: StringMap,
}

/// The fields of a Gateway, a route or an Ingress that matter to the policies that target it.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct TargetSpec {
    pub(crate) listeners: Vec<Section>,
    rules: Vec<Section>,
    pub(crate) parent_refs: Vec<Reference>,
}

impl TargetSpec {
    /// Returns whether the target has a listener or rule with this name. The empty name stands for
    /// the whole object, so it always matches.
    pub(crate) fn has_section(&self, name: &str) -> bool {
        let mut sections = self.listeners.iter().chain(&self.rules);
        name.is_empty() || sections.any(|section| section.name == name)
    }
}

/// A listener or a rule.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Section {
    pub(crate) name: String,
    /// The protocol of a listener.
    pub(crate) protocol: String,
}
