//! Steps of the objects beside a workload: claims, autoscalers and disruption budgets.

use skiff_api::messages::BLOCKING_CLAIM;
use skiff_api::reasons;
use skiff_api::selector::LabelSelector;

use super::advice::{self, listed};
use super::references::Lookup;
use super::workload::sleeps;
use super::{Answers, Scope, Stage, Step, count};
use crate::cluster::Cluster;
use crate::kind::Kind;
use crate::names::nearest;
use crate::object::{Object, items};

/// Time in which a new pod has no metrics yet.
const FIRST_METRICS_SECONDS: i64 = 90;

pub(super) fn steps(scope: &Scope<'_>, answers: &Answers) -> Vec<Step> {
    let cluster = scope.cluster;
    let root = scope.root;
    let list = |kind| cluster.list(kind, &root.metadata.namespace);
    let is_root = |object: &Object| std::ptr::eq(object, root);
    let concerns =
        |object: &&Object| is_root(object) || scope.shown().any(|pod| applies_to(object, pod));
    let scales = |one: &&Object| {
        let to = &one.spec.scale_target_ref;
        let is_lost = Kind::named(&to.kind).is_none_or(|kind| {
            cluster.may_read(kind) && !list(kind).any(|one| one.name() == to.name)
        });
        let was_meant = || {
            [one.name(), &to.name].contains(&root.name())
                || nearest(&to.name, [root.name()]).is_some()
        };
        is_root(one)
            || (to.kind == root.kind.name() && to.name == root.name())
            || (is_lost && root.spec.replicas.is_some() && was_meant())
    };
    let claims = list(Kind::PersistentVolumeClaim)
        .filter(concerns)
        .filter_map(|one| claim(scope, answers, one));
    let budgets = list(Kind::PodDisruptionBudget).filter(concerns).map(|one| budget(scope, one));
    let autoscalers = list(Kind::HorizontalPodAutoscaler)
        .filter(scales)
        .map(|one| autoscaler(scope, answers, one));
    claims.chain(budgets).chain(autoscalers).collect()
}

/// The pods of a claim, a budget or an autoscaler's target.
pub(super) fn pods<'a>(cluster: &'a Cluster, root: &'a Object) -> Vec<&'a Object> {
    let namespace = &root.metadata.namespace;
    let to = &root.spec.scale_target_ref;
    let target = Kind::named(&to.kind).and_then(|kind| cluster.find(kind, namespace, &to.name));
    cluster
        .list(Kind::Pod, namespace)
        .filter(|pod| applies_to(target.unwrap_or(root), pod))
        .collect()
}

/// Whether a pod uses a claim, or another object selects it.
fn applies_to(object: &Object, pod: &Object) -> bool {
    match object.kind {
        Kind::PersistentVolumeClaim => pod.claims().any(|name| name == object.name()),
        _ => {
            let selector = LabelSelector::from_value(&object.spec.selector);
            !object.spec.selector.is_null()
                && selector.is_ok_and(|one| one.matches_labels(Some(&pod.metadata.labels)))
        }
    }
}

fn claim(scope: &Scope<'_>, answers: &Answers, claim: &Object) -> Option<Step> {
    let step = Step::new(Stage::Volume, claim, "");
    let pods = scope.cluster.list(Kind::Pod, &claim.metadata.namespace);
    let users = listed(pods.filter(|pod| applies_to(claim, pod)).map(Object::name), ", ");
    if claim.is_deleting() && !users.is_empty() {
        return Some(step.warning(
            &format!("The claim is deleted, and stays only while pods use it: {users}"),
            "Save its data if you need it; it goes when these pods are deleted.",
        ));
    }
    let events = scope.cluster.events(claim);
    let last = events.first();
    let warning = last.filter(|event| event.r#type == "Warning");
    let again = "Remove that cause, or create the claim again with another spec or class: skiffctl get storageclasses";
    Some(match (claim.status.phase.as_str(), warning) {
        ("Bound", Some(event)) if answers.is_recent(event) && event.marks.modified.revision > claim.marks.modified.revision => {
            step.warning(&event.message, "")
        }
        ("Bound", _) => step.at_creation(claim).done(&format!("Bound to volume {}", claim.spec.volume_name)),
        ("Lost", _) => step.failed("Its volume is gone", "Create its PersistentVolume again, or replace the claim."),
        // The scheduler's step has the same cause, and knows the classes and volumes.
        _ if scope.shown().any(|pod| answers.explanations.get(&pod.metadata.uid).is_some_and(|why| why.message.contains(BLOCKING_CLAIM))) => return None,
        (_, Some(event)) => step.failed(&event.message, again),
        _ => match last {
            Some(event) if event.reason == reasons::FAILED_BINDING => step.failed(
                &event.message,
                "Create a PersistentVolume with its class, its access modes and enough capacity, or the claim again with another class.",
            ),
            Some(event) if event.reason == reasons::WAIT_FOR_FIRST_CONSUMER && users.is_empty() => {
                step.waiting("It gets its volume when a pod uses it, and none does yet")
            }
            _ => step.waiting(last.map_or("Waiting for a volume", |event| &event.message)),
        },
    })
}

fn budget(scope: &Scope<'_>, budget: &Object) -> Step {
    let step = Step::new(Stage::Controller, budget, "");
    let status = &budget.status;
    let needs =
        format!("{} of {} must stay", status.desired_healthy, count(status.expected_pods, "pod"));
    let overlaps = |other: &&Object| {
        other.name() != budget.name()
            && scope.shown().any(|pod| applies_to(budget, pod) && applies_to(other, pod))
    };
    if let Some(other) = scope.cluster.list(budget.kind, &budget.metadata.namespace).find(overlaps)
    {
        return step.warning(
            &format!("Budget {} selects its pods too, so they cannot be evicted", other.name()),
            "Keep one budget for each pod.",
        );
    }
    match budget.condition("DisruptionAllowed") {
        _ if scope.pods.is_empty() => step.warning(
            "Its selector matches no pod",
            "Set spec.selector to the pods' labels, unless they are scaled to zero.",
        ),
        Some(condition) if condition.reason == reasons::SYNC_FAILED => {
            step.warning(&condition.message, "")
        }
        _ if status.expected_pods == 0 => step.waiting("The budget has counted no pods yet"),
        _ if status.desired_healthy >= status.expected_pods => step.warning(
            &format!("The budget allows no eviction, so a drain never ends: {needs}"),
            "Run more replicas than minAvailable, or set maxUnavailable: 1 instead.",
        ),
        _ => step.at_creation(budget).done(&format!("In a drain {needs}")),
    }
}

fn autoscaler(scope: &Scope<'_>, answers: &Answers, scaler: &Object) -> Step {
    let step = Step::new(Stage::Controller, scaler, "");
    let to = &scaler.spec.scale_target_ref;
    let failing = |name| scaler.condition(name).filter(|one| one.status == "False");
    let target = scope.cluster.find(Kind::Deployment, &scaler.metadata.namespace, &to.name);
    if to.kind == "Deployment" && target.is_some_and(|target| sleeps(scope.cluster, target)) {
        return step.unchecked("The autoscaler rests while its target sleeps");
    }
    if let Some(condition) = failing("AbleToScale") {
        let is_absent =
            |kind: &Kind| scope.cluster.find(*kind, &scaler.metadata.namespace, &to.name).is_none();
        let lookup = Lookup { cluster: scope.cluster, answers, user: scaler };
        let hint =
            Kind::named(&to.kind).filter(is_absent).map(|kind| lookup.absent(kind, &to.name));
        let remedy = format!(
            "Check apiVersion, kind and name in scaleTargetRef. {}",
            hint.unwrap_or_default()
        );
        return step.warning(&condition.message, &remedy);
    }
    let absent = scope.shown().find_map(|pod| Some((pod, absent_request(scaler, pod)?)));
    if let Some((pod, (container, resource))) = absent {
        let workload = scope.cluster.top(pod);
        return step.about(workload).warning(
            &format!("Autoscaler {} cannot scale: container {container} has no {resource} request", scaler.name()),
            &format!("Set resources.requests.{resource} in each container of {}; utilization is a percentage of it.", workload.title()),
        );
    }
    let is_young = |pod: &Object| {
        answers.seconds_since(pod.metadata.creation_timestamp) < Some(FIRST_METRICS_SECONDS)
    };
    if let Some(condition) = failing("ScalingActive") {
        let remedy = match condition.reason.as_str() {
            reasons::FAILED_GET_RESOURCE_METRIC | reasons::FAILED_GET_CONTAINER_RESOURCE_METRIC
                if scope.shown().any(is_young) =>
            {
                return step.waiting("Waiting for the first metrics of new pods");
            }
            reasons::AMBIGUOUS_SELECTOR => {
                "Keep one autoscaler for these pods; it can have several metrics.".into()
            }
            reasons::SCALING_DISABLED => "Scale its target to at least one replica.".into(),
            reasons::FAILED_GET_PODS_METRIC
            | reasons::FAILED_GET_OBJECT_METRIC
            | reasons::FAILED_GET_EXTERNAL_METRIC => {
                "Check the metric's name, and that an adapter serves it: skiffctl get apiservices"
                    .into()
            }
            _ => format!("See its metrics: {}", advice::describe(scaler)),
        };
        return step.warning(&condition.message, &remedy);
    }
    match scaler.condition("ScalingLimited") {
        Some(limit) if limit.reason == reasons::TOO_MANY_REPLICAS => step.warning(
            "The load calls for more replicas than the autoscaler may run",
            "Raise maxReplicas.",
        ),
        Some(_) => step
            .at_creation(scaler)
            .done("The autoscaler sets the replicas, and overrides other changes of them"),
        None => step.waiting("The autoscaler has not measured yet"),
    }
}

/// A container without the request that a target of utilization needs, and the resource.
fn absent_request<'a>(scaler: &'a Object, pod: &'a Object) -> Option<(&'a str, &'a str)> {
    let metrics = items(&scaler.spec.metrics).map(|metric| &metric["resource"]);
    metrics.filter(|metric| metric["target"]["type"] == "Utilization").find_map(|metric| {
        let resource = metric["name"]
            .as_str()
            .filter(|name| !pod.spec.resources.requests.contains_key(*name))?;
        let sidecars = pod.spec.init_containers.iter().filter(|one| one.restart_policy == "Always");
        let mut running = pod.spec.containers.iter().chain(sidecars);
        Some((&*running.find(|one| !one.resources.requests.contains_key(resource))?.name, resource))
    })
}
