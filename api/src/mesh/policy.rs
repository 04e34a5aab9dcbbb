//! Reads which pods an access policy is meant to protect. The policy is a TrafficPolicy for a
//! Service or namespace, or one of Istio's three security kinds.
//!
//! A policy whose rules cannot be decoded counts as a restriction.
//!
//! Left out: the rules themselves, which only the mesh proxy evaluates.

use std::collections::BTreeMap;
use std::fmt;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::{ENFORCED, ISTIO_ROOT_NAMESPACE, LAST_SELECTORS};
use crate::gateway::POLICY_GROUP;
use crate::untyped::view;
use crate::{conditions, messages, meta};

/// The labels of a pod, or the labels that a selector requires.
pub type Labels = BTreeMap<String, String>;

/// A kind of object that can restrict access to mesh members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PolicyKind {
    /// Skiff's own kind.
    TrafficPolicy,
    /// Istio's kind that requires mutual TLS.
    PeerAuthentication,
    /// Istio's kind that allows and denies requests.
    AuthorizationPolicy,
    /// Istio's kind that verifies tokens.
    RequestAuthentication,
}

/// A policy that restricts access to pods, and that only a mesh proxy can enforce.
#[derive(Debug)]
pub struct AccessPolicy {
    kind: PolicyKind,
    namespace: String,
    name: String,
    pub(super) targets: Vec<Target>,
    /// The last selector of each target Service, which the mesh has recorded in the status.
    pub(super) last_selectors: BTreeMap<String, LastSelector>,
}

#[derive(Debug, PartialEq)]
pub(super) enum Target {
    /// The pods of the policy's namespace that have these labels. Without labels, all its pods.
    Pods(Labels),
    /// The pods of the Service with this name.
    Service(String),
    /// The members that have these labels, in all namespaces.
    WholeMesh(Labels),
    /// A target at which no mesh proxy runs, such as `Gateway edge`.
    Unsupported(String),
}

#[derive(Debug, Deserialize)]
pub(super) struct LastSelector {
    pub(super) selector: Labels,
}

impl PolicyKind {
    /// All kinds, with Skiff's own kind first.
    pub const ALL: [Self; 4] = [
        Self::TrafficPolicy,
        Self::PeerAuthentication,
        Self::AuthorizationPolicy,
        Self::RequestAuthentication,
    ];

    /// Returns the kind's API group.
    pub fn group(self) -> &'static str {
        if self == Self::TrafficPolicy { POLICY_GROUP } else { "security.istio.io" }
    }

    /// Returns the kind's resource name.
    pub fn plural(self) -> &'static str {
        match self {
            Self::TrafficPolicy => "trafficpolicies",
            Self::PeerAuthentication => "peerauthentications",
            Self::AuthorizationPolicy => "authorizationpolicies",
            Self::RequestAuthentication => "requestauthentications",
        }
    }

    /// Returns the API versions that the kind's CRD may serve. The preferred version comes first.
    pub fn versions(self) -> &'static [&'static str] {
        if self == Self::TrafficPolicy { &["v1alpha1"] } else { &["v1", "v1beta1"] }
    }

    /// Returns the name of the CRD if this is one of Istio's kinds. The mesh obeys such a kind only
    /// while its CRD has the label [`super::ISTIO_LABEL`].
    pub fn istio_definition(self) -> Option<String> {
        (self != Self::TrafficPolicy).then(|| format!("{}.{}", self.plural(), self.group()))
    }
}

impl AccessPolicy {
    /// Reads a policy. Returns `None` if it restricts nobody, or if it is meant for the gateway.
    pub fn of(kind: PolicyKind, object: &Value) -> Option<Self> {
        let namespace = meta::namespace(object);
        let spec = object.get("spec").unwrap_or(&Value::Null);
        if !restricts_access(kind, object, spec) {
            return None;
        }
        // The CRDs have validated the types. If a CRD of somebody else has not, the default value
        // selects all pods of the namespace.
        let fields = TargetFields::deserialize(spec).unwrap_or_default();
        let targets = match kind {
            PolicyKind::TrafficPolicy => fields.of_traffic_policy(namespace),
            _ => fields.of_istio_policy(kind, namespace),
        };
        let record = status_condition(object, LAST_SELECTORS)
            .and_then(|condition| condition.get("message")?.as_str());
        let last_selectors = record.and_then(|json| serde_json::from_str(json).ok());
        (!targets.is_empty()).then(|| Self {
            kind,
            namespace: namespace.to_owned(),
            name: meta::name(object).to_owned(),
            targets,
            last_selectors: last_selectors.unwrap_or_default(),
        })
    }

    /// Returns the policy's namespace.
    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    /// Whether the policy protects the pods of the Service `name`.
    pub fn targets_service(&self, name: &str) -> bool {
        self.targets.iter().any(|target| matches!(target, Target::Service(own) if own == name))
    }
}

impl fmt::Display for AccessPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = format!("{:?}", self.kind);
        f.write_str(&messages::object(&kind, &self.namespace, &self.name))
    }
}

/// Returns the condition `type_` in the status of a policy.
pub fn status_condition<'a>(policy: &'a Value, type_: &str) -> Option<&'a Value> {
    conditions::find(conditions::of(policy.get("status")?), type_)
}

/// Returns the reason of a policy's condition [`ENFORCED`], or `None` without that condition.
pub fn enforcement_reason(policy: &Value) -> Option<&str> {
    status_condition(policy, ENFORCED)?.get("reason")?.as_str()
}

/// Whether the spec of a TrafficPolicy admits only some clients, for example by their address or
/// their password.
pub fn has_access_rule(spec: &Value) -> bool {
    lists_addresses(spec) || has_http_access_rule(spec)
}

/// Whether the spec of a TrafficPolicy admits only clients with certain addresses.
pub fn lists_addresses(spec: &Value) -> bool {
    view::<AddressRules>(spec).is_none_or(|rules| rules.allow.is_some() || rules.deny.is_some())
}

/// Whether the spec of a TrafficPolicy has an access rule that works only for HTTP, such as a
/// password check.
pub fn has_http_access_rule(spec: &Value) -> bool {
    let Some(rules) = view::<HttpRules>(spec) else { return true };
    let logins = [rules.basic_auth, rules.api_key, rules.jwt, rules.external_auth];
    let fixed_status = rules.fixed_response.and_then(|response| response.status);
    logins.iter().any(Option::is_some) || matches!(fixed_status, Some(401 | 403))
}

/// Whether a policy's `selector` asks for a label that Istio gives to the pods of its gateways.
pub fn selects_istio_gateway(selector: &Labels) -> bool {
    selector.iter().any(|(key, value)| match &**key {
        "istio" => value.starts_with("ingress"),
        "app" => value.starts_with("istio-ingress"),
        key => ["gateway.networking.k8s.io/gateway-name", "istio.io/gateway-name"].contains(&key),
    })
}

/// Whether the labels of an object include all of `selector`.
pub(super) fn selects(selector: &Labels, object: &ObjectMeta) -> bool {
    let label = |key| object.labels.as_ref()?.get(key);
    selector.iter().all(|(key, value)| label(key) == Some(value))
}

fn restricts_access(kind: PolicyKind, object: &Value, spec: &Value) -> bool {
    match kind {
        PolicyKind::TrafficPolicy => {
            let Some(rules) = view::<MeshRules>(spec) else { return true };
            let limits = [rules.rate_limits, rules.max_concurrent_per_client, rules.max_body_bytes];
            rules.mutual_tls == Some("Strict")
                || rules.authorization.is_some()
                || limits.iter().any(Option::is_some)
                || has_access_rule(spec)
        }
        PolicyKind::PeerAuthentication => {
            let Some(rules) = view::<PeerRules>(spec) else { return true };
            let of_ports = rules.port_level_mtls.unwrap_or_default().into_values().flatten();
            of_ports.chain(rules.mtls).any(|mtls| mtls.mode == Some("STRICT"))
        }
        PolicyKind::AuthorizationPolicy => {
            let dry_run = meta::annotation(object, "istio.io/dry-run").unwrap_or_default();
            let action = view::<AuthorizationRules>(spec).and_then(|rules| rules.action);
            !dry_run.eq_ignore_ascii_case("true") && action != Some("AUDIT")
        }
        PolicyKind::RequestAuthentication => {
            view::<TokenRules>(spec).is_none_or(|rules| rules.jwt_rules.is_some())
        }
    }
}

/// The rules of a TrafficPolicy about the client's address.
#[derive(Default, Deserialize)]
struct AddressRules {
    allow: Option<IgnoredAny>,
    deny: Option<IgnoredAny>,
}

/// The access rules of a TrafficPolicy that work only for HTTP.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct HttpRules {
    basic_auth: Option<IgnoredAny>,
    api_key: Option<IgnoredAny>,
    jwt: Option<IgnoredAny>,
    external_auth: Option<IgnoredAny>,
    fixed_response: Option<FixedResponse>,
}

#[derive(Default, Deserialize)]
struct FixedResponse {
    status: Option<u64>,
}

/// The other fields of a TrafficPolicy that restrict the clients of mesh members.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct MeshRules<'a> {
    #[serde(rename = "mutualTLS")]
    mutual_tls: Option<&'a str>,
    authorization: Option<IgnoredAny>,
    rate_limits: Option<IgnoredAny>,
    max_concurrent_per_client: Option<IgnoredAny>,
    max_body_bytes: Option<IgnoredAny>,
}

/// The spec of a PeerAuthentication. The mesh proxy treats a misspelt or newer field as a
/// restriction, so such a field must not decode.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct PeerRules<'a> {
    #[serde(rename = "selector")]
    _selector: Option<IgnoredAny>,
    #[serde(borrow)]
    mtls: Option<MutualTls<'a>>,
    #[serde(borrow)]
    port_level_mtls: Option<BTreeMap<&'a str, Option<MutualTls<'a>>>>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct MutualTls<'a> {
    mode: Option<&'a str>,
}

#[derive(Default, Deserialize)]
struct AuthorizationRules<'a> {
    action: Option<&'a str>,
}

/// The spec of a RequestAuthentication. An unknown field is a restriction, as in [`PeerRules`].
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct TokenRules {
    #[serde(rename = "selector")]
    _selector: Option<IgnoredAny>,
    #[serde(rename = "targetRef")]
    _target_ref: Option<IgnoredAny>,
    #[serde(rename = "targetRefs")]
    _target_refs: Option<IgnoredAny>,
    jwt_rules: Option<IgnoredAny>,
}

/// The fields of a policy's spec that choose its targets.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct TargetFields {
    selector: WorkloadSelector,
    target_ref: Option<TargetRef>,
    target_refs: Vec<TargetRef>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct WorkloadSelector {
    match_labels: Labels,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct TargetRef {
    kind: String,
    name: String,
    namespace: String,
}

impl TargetFields {
    fn of_traffic_policy(self, namespace: &str) -> Vec<Target> {
        let targets = self.target_refs.into_iter().filter_map(|target| match &*target.kind {
            "Service" => Some(Target::Service(target.name)),
            "Namespace" if target.name == namespace => Some(Target::Pods(Labels::new())),
            "Namespace" => Some(Target::Unsupported(format!("Namespace {}", target.name))),
            _ => None,
        });
        targets.collect()
    }

    fn of_istio_policy(self, kind: PolicyKind, namespace: &str) -> Vec<Target> {
        let references = self.target_refs.into_iter().chain(self.target_ref);
        let mut targets = Vec::from_iter(references.map(|target| {
            let is_local = ["", namespace].contains(&&*target.namespace);
            if target.kind == "Service" && is_local {
                return Target::Service(target.name);
            }
            Target::Unsupported(messages::object(&target.kind, &target.namespace, &target.name))
        }));
        let selector = self.selector.match_labels;
        // A PeerAuthentication with a selector applies only in its own namespace.
        let is_mesh_wide = namespace == ISTIO_ROOT_NAMESPACE
            && (selector.is_empty() || kind != PolicyKind::PeerAuthentication);
        if selects_istio_gateway(&selector) {
            targets.push(Target::Unsupported("Istio's ingress gateway".into()));
        } else if targets.is_empty() && is_mesh_wide {
            targets.push(Target::WholeMesh(selector));
        } else if targets.is_empty() || !selector.is_empty() {
            targets.push(Target::Pods(selector));
        }
        targets
    }
}
