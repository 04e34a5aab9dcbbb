//! Finds the pods that an AuthorizationPolicy or a RequestAuthentication protects.
//!
//! If the mesh cannot enforce a policy, all possible target pods of the policy refuse every
//! request.

use std::sync::Arc;

use serde_json::Value;
use skiff_api::gateway;
use skiff_api::mesh::ISTIO_ROOT_NAMESPACE;
use skiff_api::mesh::policy::selects_istio_gateway;
use skiff_api::messages::DOES_NOT_EXIST;
use skiff_gateway_dataplane::table::Policy;
use skiff_gateway_dataplane::table::policy::{Attribute, Authorization, Rule};
use skiff_mesh_identity::directory::Workload;

use super::fields::WarningCollector;
use crate::kind::{Kind, ObjectKey};
use crate::memo::Reader;
use crate::mesh::attachment::{Selector, selects_pod};
use crate::policies::LastKnownServiceSelectors;
use crate::resources::policy::PolicyTargets;
use crate::resources::service::ServiceSpec;
use crate::resources::{decode_and_check, fail_on_wrong_type};

pub(super) const PODS_REFUSE_EVERYTHING: &str =
    "the selected pods refuse all connections and requests";
const PODS_IN_SCOPE_REFUSE_EVERYTHING: &str =
    "all pods in the policy's scope refuse all connections and requests";

/// A policy, together with the namespace and the selectors of the pods that it protects.
pub(super) struct AccessPolicyForSelectedPods {
    /// The namespace of the protected pods, or `None` if the policy applies to the whole mesh.
    namespace: Option<Arc<str>>,
    selectors: Vec<Selector>,
    policy: Arc<Policy>,
    /// A policy that rejects requests from Skiff's gateway. It applies to the pods that `selectors`
    /// do not match.
    ///
    /// It is set only if the Istio object selects an Istio ingress gateway. The mesh cannot enforce
    /// the object at Skiff's gateway, so the pods behind the gateway would otherwise be
    /// unprotected.
    behind_gateway: Option<Arc<Policy>>,
}

impl AccessPolicyForSelectedPods {
    /// Combines `policy` with the pods that the Istio object's `spec` selects.
    ///
    /// If the object cannot be enforced, these pods reject all connections and requests instead.
    /// This happens if `policy` is `None`, or if `spec` has an unknown field that the caller has
    /// not handled with a warning. If the targets are unclear, all pods in the policy's scope do
    /// so.
    pub(super) fn new(
        reader: &Reader<'_>,
        last_selectors: &LastKnownServiceSelectors,
        spec: &Value,
        policy: Option<Policy>,
        report: &mut WarningCollector,
    ) -> Self {
        let key = reader.subject;
        let named = |policy| Arc::new(Policy { name: key.to_string(), ..policy });
        let targets = decode_targets(spec, PODS_IN_SCOPE_REFUSE_EVERYTHING, report);
        let selectors = targets
            .as_ref()
            .and_then(|targets| target_pod_selectors(reader, last_selectors, targets, report));
        let targets = targets.unwrap_or_default();
        let is_enforceable =
            !report.report_unknown_fields("spec", PODS_REFUSE_EVERYTHING) && selectors.is_some();
        let behind_gateway = selects_istio_gateway(&targets.selector.match_labels).then(|| {
            report.add_unsupported_field(
                "spec.selector for an ingress gateway",
                "all mesh members in the policy's scope refuse the gateway; replace the policy \
                 with a TrafficPolicy for the Gateway",
            );
            let account = format!("{}/{}", gateway::NAMESPACE, gateway::NAME);
            named(deny_policy(Rule::field(Attribute::ServiceAccount, &[account], &[]).ok()))
        });
        let is_global = &*key.namespace == ISTIO_ROOT_NAMESPACE
            && targets.references().all(|target| target.has_kind("GatewayClass"));
        Self {
            namespace: (!is_global).then(|| key.namespace.clone()),
            selectors: selectors.unwrap_or_else(|| vec![Selector::new()]),
            policy: named(policy.filter(|_| is_enforceable).unwrap_or_else(|| deny_policy(None))),
            behind_gateway,
        }
    }

    pub(super) fn policy_for_pod(&self, pod: &Workload) -> Option<Arc<Policy>> {
        if self.namespace.as_deref().is_some_and(|namespace| namespace != pod.namespace) {
            return None;
        }
        let is_selected = self.selectors.iter().any(|selector| selects_pod(selector, pod));
        if is_selected { Some(self.policy.clone()) } else { self.behind_gateway.clone() }
    }
}

/// Decodes the fields of `spec` that select pods. If one of them has the wrong type, the function
/// adds a warning with this `consequence`, and returns `None`.
pub(super) fn decode_targets(
    spec: &Value,
    consequence: &str,
    report: &mut WarningCollector,
) -> Option<PolicyTargets> {
    let (targets, wrong_types) = decode_and_check(spec, "spec");
    if let Err(error) = fail_on_wrong_type(&wrong_types) {
        report.add_warning("InvalidField", error.followed_by(consequence).message);
        return None;
    }
    Some(targets)
}

/// Returns a policy that denies the clients that match the rule `clients`. Without a rule, it
/// denies all clients.
fn deny_policy(clients: Option<Rule>) -> Policy {
    let mut policy = Policy::default();
    let deny = vec![Rule::All(Vec::from_iter(clients))];
    policy.access.authorization = Some(Authorization { deny, allow: None });
    policy
}

/// Returns the label selectors for the target pods of an Istio policy. They come from
/// `spec.selector`, and from the Services in `spec.targetRefs`. Returns `None` if the pods for an
/// entry of `targetRefs` cannot be determined.
///
/// If a Service was deleted or has lost its selector, its last known selector is used.
fn target_pod_selectors(
    reader: &Reader<'_>,
    last_selectors: &LastKnownServiceSelectors,
    targets: &PolicyTargets,
    report: &mut WarningCollector,
) -> Option<Vec<Selector>> {
    let spec_selector = &targets.selector.match_labels;
    let mut selectors = Vec::new();
    if targets.references().next().is_none() || !spec_selector.is_empty() {
        selectors.push(spec_selector.clone());
    }
    let namespace = &*reader.subject.namespace;
    for target in targets.references() {
        let key = ObjectKey::new(Kind::Service, namespace, &target.name);
        let current = reader.get::<ServiceSpec>(&key).map(|service| service.spec.selector);
        let kind = target.kind.as_deref().unwrap_or_default();
        let last = last_selectors.get(reader.subject, &key.name);
        let is_local = ["", namespace].contains(&target.namespace.as_deref().unwrap_or_default());
        let lacks_selector = current.as_ref().is_some_and(Selector::is_empty);
        if kind != "Service" || !is_local || (lacks_selector && last.is_none()) {
            report.add_unsupported_field(
                &format!("spec.targetRefs to {kind} {}", key.name),
                &format!(
                    "{PODS_IN_SCOPE_REFUSE_EVERYTHING}; use spec.selector, or a Service with a \
                     selector in this namespace"
                ),
            );
            return None;
        }
        if let Some(selector) = current.filter(|_| !lacks_selector) {
            selectors.push(selector);
            continue;
        }
        let cause = if lacks_selector { "has no selector" } else { DOES_NOT_EXIST };
        let effect = match last {
            Some(last) => last.describe_as_remembered(),
            None => "this target protects no pod".to_owned(),
        };
        report.add_warning("TargetNotFound", format!("spec.targetRefs: {key} {cause}; {effect}"));
        selectors.extend(last.map(|last| last.selector.clone()));
    }
    Some(selectors)
}
