//! The step of NetworkPolicies that isolate the traced pods for ingress.

use skiff_api::selector::LabelSelector;

use super::{Scope, Stage, Step};
use crate::kind::Kind;
use crate::object::Object;

/// Looks at the first pod behind a Service; the others are alike.
pub(super) fn step(scope: &Scope<'_>) -> Option<Step> {
    let is_served = |pod: &&Object| scope.services.iter().any(|service| service.selects(pod));
    let pod = scope.shown().filter(|pod| !pod.spec.host_network).find(is_served)?;
    let isolates = |policy: &&Object| {
        let selector = LabelSelector::from_value(&policy.spec.pod_selector);
        // The first release stored a policy that selects all pods and has no rules without types.
        let types = &policy.spec.policy_types;
        (types.is_empty() || types.iter().any(|direction| direction == "Ingress"))
            && (policy.spec.pod_selector.is_null()
                || selector
                    .is_ok_and(|selector| selector.matches_labels(Some(&pod.metadata.labels))))
    };
    let policies = scope.cluster.list(Kind::NetworkPolicy, &pod.metadata.namespace);
    let policies = Vec::from_iter(policies.filter(isolates));
    let step = Step::new(Stage::Rule, policies.first()?, "");
    let names = Vec::from_iter(policies.iter().map(|policy| policy.name())).join(", ");
    Some(if policies.iter().all(|policy| policy.spec.ingress.is_empty()) {
        step.warning(
            &format!(
                "Only its own node may connect to pod {}: no rule in {names} allows more",
                pod.name()
            ),
            "Add an ingress rule for its clients; `skiffctl why connect POD HOST:PORT` checks one.",
        )
    } else {
        step.done(&format!("Clients of pod {} need a rule in {names}", pod.name()))
    })
}
