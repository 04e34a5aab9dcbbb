//! Builds the entries of the `skiffctl trace` report about the service mesh. They show whether the
//! pods are in the mesh, and which policies and VirtualServices in the namespace apply to them.
//!
//! Policies and VirtualServices are shown only if one of the traced pods is a member of Skiff's
//! mesh. Objects that belong to an Istio installation are then listed too. DestinationRules are not
//! shown.

use serde_json::Value;
use skiff_api::mesh::{CONDITION, LEAVING, NAME, NAMESPACE};

use super::{MAX_SERVICES, Scope, Stage, Step, route};
use crate::kind::Kind;
use crate::object::{Object, array_items};

pub(in crate::trace) fn steps(scope: &Scope<'_>) -> Vec<Step> {
    let mut steps =
        Vec::from_iter(scope.pods_shown_in_trace().filter_map(diagnose_mesh_membership));
    // Show the mesh policies for only one pod that is in the mesh, because the other traced pods
    // are similar to it.
    let Some(pod) = scope.pods_shown_in_trace().find(|pod| pod.has_true_condition(CONDITION))
    else {
        return steps;
    };
    let objects =
        Kind::MESH.iter().flat_map(|kind| scope.cluster.list(*kind, &pod.metadata.namespace));
    let objects_with_step = objects.filter_map(|object| match object.kind {
        Kind::VirtualService => Some((object, virtual_service_step(scope, object)?)),
        _ => Some((object, describe_mesh_policy_effect(scope, object, pod)?)),
    });
    for (object, step) in objects_with_step.take(MAX_SERVICES) {
        steps.push(step);
        steps.extend(route::warning_event_steps(scope, object));
    }
    steps
}

fn diagnose_mesh_membership(pod: &Object) -> Option<Step> {
    let has_ended = matches!(&*pod.status.phase, "Succeeded" | "Failed");
    let condition = pod.condition(CONDITION).filter(|_| !has_ended)?;
    let step = Step::new(Stage::Node, pod, "mesh");
    Some(if pod.has_true_condition(CONDITION) {
        step.done_with_message(
            "In the mesh: TCP connections to and from other members use mutual TLS",
        )
    } else if condition.reason == LEAVING {
        step.mark_as_waiting("The pod is leaving the mesh")
    } else {
        step.warning(
            &format!("Not in the mesh yet ({}): {}", condition.reason, condition.message),
            &format!(
                "If this does not change, run `skiffctl -n {NAMESPACE} trace daemonset/{NAME}`."
            ),
        )
    })
}

/// Returns an entry for the `skiffctl trace` report if the VirtualService `object` routes the
/// mesh's traffic to one of the Services in `scope`.
fn virtual_service_step(scope: &Scope<'_>, object: &Object) -> Option<Step> {
    let mut gateways = array_items(&object.spec.gateways);
    if gateways.len() > 0 && !gateways.any(|name| name == "mesh") {
        return None;
    }
    let service = scope.services.iter().find(|service| {
        // A host such as `web` or `web.shop.svc` begins with the Service's name and namespace.
        let expected_parts = [service.name(), &service.metadata.namespace];
        let mut hosts = array_items(&object.spec.hosts).filter_map(Value::as_str);
        hosts.any(|host| {
            host.split('.').zip(expected_parts).all(|(part, expected)| part == expected)
        })
    })?;
    let message = format!(
        "The VirtualService has routes for mesh members that call Service {}",
        service.name()
    );
    Some(Step::new(Stage::Route, object, "").done_with_message(&message))
}

/// Returns an entry for the `skiffctl trace` report that describes the effect of a mesh policy on
/// `pod`. Returns `None` if the policy has no effect on the pod.
fn describe_mesh_policy_effect(scope: &Scope<'_>, policy: &Object, pod: &Object) -> Option<Step> {
    let spec = &policy.spec;
    let mode = spec.mutual_tls.as_str().or(spec.mtls["mode"].as_str());
    let mut effects =
        Vec::from_iter(mode.map(|mode| format!("mutual TLS {}", mode.to_lowercase())));
    if policy.kind == Kind::AuthorizationPolicy || spec.authorization.is_some() {
        effects.push("authorization".into());
    }
    effects.extend((policy.kind == Kind::RequestAuthentication).then(|| "token checks".into()));
    let message = format!(
        "The policy sets {} for pod {}; `skiffctl why connect POD HOST:PORT` checks a specific \
         client",
        effects.join(" and "),
        pod.name()
    );
    (!effects.is_empty() && policy_applies_to_pod(scope, policy, pod))
        .then(|| Step::new(Stage::Rule, policy, "").mark_as_unchecked(&message))
}

fn policy_applies_to_pod(scope: &Scope<'_>, policy: &Object, pod: &Object) -> bool {
    let mut targets = array_items(&policy.spec.target_refs);
    if targets.len() == 0 {
        let mut wanted = policy.spec.selector["matchLabels"].as_object().into_iter().flatten();
        return wanted.all(|(key, value)| {
            pod.metadata.labels.get(key).is_some_and(|actual| value == actual)
        });
    }
    targets.any(|target| {
        let name = target["name"].as_str().unwrap_or_default();
        let service =
            scope.cluster.get_by_kind_and_name(Kind::Service, &pod.metadata.namespace, name);
        target["kind"] == "Namespace"
            || (target["kind"] == "Service"
                && service.is_some_and(|service| service.selects_pod(pod)))
    })
}
