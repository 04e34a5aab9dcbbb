//! Builds the entries of the `skiffctl trace` report for objects that are related to a workload:
//! PersistentVolumeClaims, HorizontalPodAutoscalers and PodDisruptionBudgets.

use skiff_api::messages::BLOCKING_CLAIM;
use skiff_api::reasons;
use skiff_api::selector::LabelSelector;

use super::advice::{self, join_as_truncated_list};
use super::correction::Correction;
use super::labels::correct_selector;
use super::references::ReferenceLookup;
use super::workload::is_scaled_to_zero_by_policy;
use super::{Answers, Scope, Stage, Step, count_with_noun, storage};
use crate::cluster::Cluster;
use crate::kind::Kind;
use crate::names::nearest;
use crate::object::{Object, array_items};

/// During this time after its creation, it is normal that a pod has no metrics yet.
const FIRST_METRICS_SECONDS: i64 = 90;

/// Checks the traced object's PersistentVolumeClaims, PodDisruptionBudgets and
/// HorizontalPodAutoscalers. Returns the results as entries for the `skiffctl trace` report.
pub(super) fn steps(scope: &Scope<'_>, answers: &Answers) -> Vec<Step> {
    let cluster = scope.cluster;
    let root = scope.root;
    let list = |kind| cluster.list(kind, &root.metadata.namespace);
    let is_root = |object: &Object| std::ptr::eq(object, root);
    let concerns_trace = |object: &&Object| {
        is_root(object) || scope.pods_shown_in_trace().any(|pod| applies_to_pod(object, pod))
    };
    let scales_root = |autoscaler: &&Object| {
        let target = &autoscaler.spec.scale_target_ref;
        let is_target_missing = Kind::named(&target.kind).is_none_or(|kind| {
            cluster.may_read(kind) && !list(kind).any(|workload| workload.name() == target.name)
        });
        // If the autoscaler's `scaleTargetRef` points to no existing object, it may be meant for
        // the traced workload. Assume so if the autoscaler has the workload's name, or if its
        // target has the same or a similar name.
        let is_meant_for_root = || {
            [autoscaler.name(), &target.name].contains(&root.name())
                || nearest(&target.name, [root.name()]).is_some()
        };
        is_root(autoscaler)
            || (target.kind == root.kind.name() && target.name == root.name())
            || (is_target_missing && root.spec.replicas.is_some() && is_meant_for_root())
    };
    let claims = list(Kind::PersistentVolumeClaim)
        .filter(concerns_trace)
        .filter_map(|claim| claim_step(scope, answers, claim));
    let budgets = list(Kind::PodDisruptionBudget)
        .filter(concerns_trace)
        .map(|budget| diagnose_disruption_budget(scope, budget));
    let autoscalers = list(Kind::HorizontalPodAutoscaler)
        .filter(scales_root)
        .map(|autoscaler| diagnose_autoscaler(scope, answers, autoscaler));
    claims.chain(budgets).chain(autoscalers).collect()
}

/// Returns the pods that belong to the object `root`, depending on its kind:
/// - for a PersistentVolumeClaim, the pods that use it;
/// - for a PodDisruptionBudget, the pods that it selects;
/// - for a HorizontalPodAutoscaler, the pods of the workload that it scales.
pub(super) fn pods_related_to<'a>(cluster: &'a Cluster, root: &'a Object) -> Vec<&'a Object> {
    let namespace = &root.metadata.namespace;
    let target_ref = &root.spec.scale_target_ref;
    let target = Kind::named(&target_ref.kind)
        .and_then(|kind| cluster.get_by_kind_and_name(kind, namespace, &target_ref.name));
    cluster
        .list(Kind::Pod, namespace)
        .filter(|pod| applies_to_pod(target.unwrap_or(root), pod))
        .collect()
}

/// If `object` is a claim, returns whether `pod` uses it. Otherwise, returns whether the label
/// selector of `object` matches `pod`.
fn applies_to_pod(object: &Object, pod: &Object) -> bool {
    match object.kind {
        Kind::PersistentVolumeClaim => pod.claim_names().any(|name| name == object.name()),
        _ => {
            let selector = LabelSelector::from_value(&object.spec.selector);
            !object.spec.selector.is_null()
                && selector
                    .is_ok_and(|selector| selector.matches_labels(Some(&pod.metadata.labels)))
        }
    }
}

fn claim_step(scope: &Scope<'_>, answers: &Answers, claim: &Object) -> Option<Step> {
    let step = Step::new(Stage::Volume, claim, "");
    let pods = scope.cluster.list(Kind::Pod, &claim.metadata.namespace);
    let users = join_as_truncated_list(
        pods.filter(|pod| applies_to_pod(claim, pod)).map(Object::name),
        ", ",
    );
    if claim.is_terminating() && !users.is_empty() {
        return Some(step.warning(
            &format!("The claim was deleted, and is kept only while pods use it: {users}"),
            "Save its data if you still need the data, because the claim is removed as soon as \
             these pods are deleted.",
        ));
    }
    let events = scope.cluster.events_about(claim);
    let newest_event = events.first();
    let warning = newest_event.filter(|event| event.r#type == "Warning");
    let recreate_remedy = "Fix the cause of this error, or create the claim again with another \
                           spec or StorageClass: skiffctl get storageclasses";
    // The claim needs no entry of its own if it keeps a pod from being scheduled. The report then
    // already shows the scheduler's explanation. That explanation is more helpful, because the
    // scheduler knows the StorageClasses and volumes.
    let is_explained_by_scheduler = || {
        scope.pods_shown_in_trace().any(|pod| {
            let explanation = answers.explanations.get(&pod.metadata.uid);
            explanation.is_some_and(|explanation| explanation.message.contains(BLOCKING_CLAIM))
        })
    };
    let correction = || storage::correct_claim(scope.cluster, claim);
    Some(match (claim.status.phase.as_str(), warning) {
        ("Bound", Some(event))
            if answers.was_written_recently(event)
                && event.marks.modified.revision > claim.marks.modified.revision =>
        {
            step.warning(&event.message, "")
        }
        ("Bound", _) => step
            .with_creation_time_of(claim)
            .done_with_message(&format!("Bound to volume {}", claim.spec.volume_name)),
        ("Lost", _) => step.failed(
            "The claim's PersistentVolume no longer exists",
            "Create the PersistentVolume again, or replace the claim.",
        ),
        _ if is_explained_by_scheduler() => return None,
        (_, Some(event)) => {
            step.failed(&event.message, correction().as_deref().unwrap_or(recreate_remedy))
        }
        _ => match newest_event {
            Some(event) if event.reason == reasons::FAILED_BINDING => {
                let remedy = "Create the claim again with another StorageClass, or create a \
                              PersistentVolume with the claim's StorageClass, its access modes \
                              and enough capacity.";
                step.failed(&event.message, correction().as_deref().unwrap_or(remedy))
            }
            Some(event) if event.reason == reasons::WAIT_FOR_FIRST_CONSUMER && users.is_empty() => {
                step.mark_as_waiting(
                    "The claim gets its volume when a pod uses it, and no pod uses it yet",
                )
            }
            _ => {
                let message = newest_event.map_or("Waiting for a volume", |event| &event.message);
                match correction() {
                    Some(advice) => step.warning(message, &advice),
                    None => step.mark_as_waiting(message),
                }
            }
        },
    })
}

fn diagnose_disruption_budget(scope: &Scope<'_>, budget: &Object) -> Step {
    let step = Step::new(Stage::Controller, budget, "");
    let status = &budget.status;
    let requirement = format!(
        "{} of {} must stay available",
        status.desired_healthy,
        count_with_noun(status.expected_pods, "pod")
    );
    let overlaps = |other: &&Object| {
        other.name() != budget.name()
            && scope
                .pods_shown_in_trace()
                .any(|pod| applies_to_pod(budget, pod) && applies_to_pod(other, pod))
    };
    if let Some(other) = scope.cluster.list(budget.kind, &budget.metadata.namespace).find(overlaps)
    {
        return step.warning(
            &format!(
                "Budget {} selects the same pods, and a pod with two budgets cannot be evicted",
                other.name()
            ),
            "Make sure that only one PodDisruptionBudget selects each pod.",
        );
    }
    match budget.condition("DisruptionAllowed") {
        _ if scope.pods.is_empty() => step.warning(
            "The budget's selector matches no pod",
            &unmatched_budget_remedy(scope.cluster, budget),
        ),
        Some(condition) if condition.reason == reasons::SYNC_FAILED => {
            step.warning(&condition.message, "")
        }
        _ if status.expected_pods == 0 => {
            step.mark_as_waiting("The budget has counted no pods yet")
        }
        _ if status.desired_healthy >= status.expected_pods => step.warning(
            &format!(
                "The budget allows no eviction, so a node drain can never finish: {requirement}"
            ),
            "Run more replicas than minAvailable, or set maxUnavailable: 1 instead.",
        ),
        _ => step
            .with_creation_time_of(budget)
            .done_with_message(&format!("During a node drain, {requirement}")),
    }
}

/// Returns advice for a PodDisruptionBudget whose selector matches no pod.
fn unmatched_budget_remedy(cluster: &Cluster, budget: &Object) -> String {
    let pods: Vec<&Object> = cluster.list(Kind::Pod, &budget.metadata.namespace).collect();
    let selector = LabelSelector::from_value(&budget.spec.selector).ok();
    let change = match selector.and_then(|selector| correct_selector(&selector, &pods)) {
        Some(correction) => correction.advise("spec.selector"),
        None => "Set spec.selector to the pods' labels".to_owned(),
    };
    format!("{change}, unless the pods' workload is scaled to zero.")
}

fn diagnose_autoscaler(scope: &Scope<'_>, answers: &Answers, autoscaler: &Object) -> Step {
    let step = Step::new(Stage::Controller, autoscaler, "");
    let target_ref = &autoscaler.spec.scale_target_ref;
    let false_condition =
        |name| autoscaler.condition(name).filter(|condition| condition.status == "False");
    let target = scope.cluster.get_by_kind_and_name(
        Kind::Deployment,
        &autoscaler.metadata.namespace,
        &target_ref.name,
    );
    if target_ref.kind == "Deployment"
        && target.is_some_and(|target| is_scaled_to_zero_by_policy(scope.cluster, target))
    {
        return step.mark_as_unchecked(
            "The autoscaler is inactive while a TrafficPolicy keeps its target scaled to zero",
        );
    }
    if let Some(condition) = false_condition("AbleToScale") {
        let is_absent = |kind: &Kind| {
            scope
                .cluster
                .get_by_kind_and_name(*kind, &autoscaler.metadata.namespace, &target_ref.name)
                .is_none()
        };
        let lookup = ReferenceLookup { cluster: scope.cluster, answers, referrer: autoscaler };
        let hint = match Kind::named(&target_ref.kind) {
            Some(kind) if is_absent(&kind) => {
                Some(lookup.missing_object_remedy(kind, &target_ref.name))
            }
            Some(kind) => correct_api_version(kind, &target_ref.api_version),
            None => Correction::find_similar(&target_ref.kind, ["Deployment", "StatefulSet"])
                .map(|correction| correction.advise("the kind") + "."),
        };
        let remedy = format!(
            "Check apiVersion, kind and name in scaleTargetRef. {}",
            hint.unwrap_or_default()
        );
        return step.warning(&condition.message, &remedy);
    }
    let missing_request = scope
        .pods_shown_in_trace()
        .find_map(|pod| Some((pod, find_missing_resource_request(autoscaler, pod)?)));
    if let Some((pod, (container, resource))) = missing_request {
        let workload = scope.cluster.top_level_owner(pod);
        return step.attributed_to(workload).warning(
            &format!(
                "Autoscaler {} cannot scale: container {container} has no {resource} request",
                autoscaler.name()
            ),
            &format!(
                "Set resources.requests.{resource} in each container of {}, because utilization \
                 is measured as a percentage of the request.",
                workload.kind_and_name()
            ),
        );
    }
    let is_young = |pod: &Object| {
        !answers.clock.has_passed(FIRST_METRICS_SECONDS, pod.metadata.creation_timestamp)
    };
    if let Some(condition) = false_condition("ScalingActive") {
        let remedy = match condition.reason.as_str() {
            reasons::FAILED_GET_RESOURCE_METRIC | reasons::FAILED_GET_CONTAINER_RESOURCE_METRIC
                if scope.pods_shown_in_trace().any(is_young) =>
            {
                return step.mark_as_waiting("Waiting for the first metrics of new pods");
            }
            reasons::AMBIGUOUS_SELECTOR => {
                "Use only one autoscaler for these pods. One autoscaler can have several metrics."
                    .into()
            }
            reasons::SCALING_DISABLED => {
                "Scale the autoscaler's target to at least one replica.".into()
            }
            reasons::FAILED_GET_PODS_METRIC
            | reasons::FAILED_GET_OBJECT_METRIC
            | reasons::FAILED_GET_EXTERNAL_METRIC => {
                "Check the metric's name, and check that a metrics adapter serves it: skiffctl \
                 get apiservices"
                    .into()
            }
            _ => format!("See the autoscaler's metrics: {}", advice::describe_command(autoscaler)),
        };
        return step.warning(&condition.message, &remedy);
    }
    match autoscaler.condition("ScalingLimited") {
        Some(limit) if limit.reason == reasons::TOO_MANY_REPLICAS => step.warning(
            "The load needs more replicas than the autoscaler's maximum allows",
            "Raise maxReplicas.",
        ),
        Some(_) => step.with_creation_time_of(autoscaler).done_with_message(
            "The autoscaler sets the number of replicas, and overrides any other change of \
             that number",
        ),
        None => step.mark_as_waiting("The autoscaler has not measured the load yet"),
    }
}

/// Returns advice if the `apiVersion` of an autoscaler's target has the wrong API group.
fn correct_api_version(kind: Kind, api_version: &str) -> Option<String> {
    let is_in_apps = matches!(kind, Kind::Deployment | Kind::StatefulSet | Kind::ReplicaSet);
    if !is_in_apps || api_version.starts_with("apps/") {
        return None;
    }
    Some(match api_version {
        "" => "Set apiVersion to apps/v1.".to_owned(),
        wrong => format!("Change apiVersion from {wrong} to apps/v1."),
    })
}

/// The autoscaler needs resource requests to compute utilization. Finds a container that lacks such
/// a request, and returns the names of the container and the resource.
fn find_missing_resource_request<'a>(
    scaler: &'a Object,
    pod: &'a Object,
) -> Option<(&'a str, &'a str)> {
    let metrics = array_items(&scaler.spec.metrics).map(|metric| &metric["resource"]);
    metrics.filter(|metric| metric["target"]["type"] == "Utilization").find_map(|metric| {
        let resource = metric["name"]
            .as_str()
            .filter(|name| !pod.spec.resources.requests.contains_key(*name))?;
        let sidecars = pod
            .spec
            .init_containers
            .iter()
            .filter(|container| container.restart_policy == "Always");
        let mut running = pod.spec.containers.iter().chain(sidecars);
        let container =
            running.find(|container| !container.resources.requests.contains_key(resource))?;
        Some((&*container.name, resource))
    })
}
