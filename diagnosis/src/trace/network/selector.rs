//! Finds out why a Service's selector matches no pod, or matches the wrong pods.

use std::collections::BTreeSet;

use super::{
    Answers, Scope, Stage, Step, is_live, join_sorted, list_in_namespace, other_namespace_with,
};
use crate::kind::Kind;
use crate::names::{is_typo, nearest};
use crate::object::{Object, StringMap};
use crate::trace::advice::command_arguments_for;
use crate::trace::labels::{correct_service_selector, is_generated};
use crate::trace::workload::is_scaled_to_zero_by_policy;

const WORKLOAD_KINDS: [Kind; 3] = [Kind::Deployment, Kind::StatefulSet, Kind::DaemonSet];

/// Returns the entry of the `skiffctl trace` report that explains why a Service's selector matches
/// no live pod.
pub(super) fn diagnose_service_without_pods(
    scope: &Scope<'_>,
    service: &Object,
    answers: &Answers,
) -> Step {
    let step = Step::new(Stage::Endpoint, service, "");
    let mut scaled_to_zero = list_in_namespace(scope, Kind::Deployment)
        .filter(|deployment| is_scaled_to_zero_by_policy(scope.cluster, deployment));
    let selected = scaled_to_zero.find(|deployment| template_matches_selector(deployment, service));
    if let Some(title) = selected.map(Object::kind_and_name) {
        return step.mark_as_unchecked(&format!(
            "{title} is scaled to zero until the gateway receives a request"
        ));
    }
    let selector =
        Vec::from_iter(service.selector_labels().map(|(key, value)| format!("{key}={value}")));
    let (cause, advice) = explain_unmatched_selector(scope, service, answers);
    let message = format!("The selector {} matches no pod{cause}", selector.join(","));
    step.failed(&message, &advice)
}

/// Warns about a Service that selects no pod, and that would select the pods of the traced workload
/// without a typo in its selector. A workload that already has a Service gets no such warning.
pub(super) fn mistyped_selector_warning(scope: &Scope<'_>) -> Option<Step> {
    if !scope.services.is_empty() || !WORKLOAD_KINDS.contains(&scope.root.kind) {
        return None;
    }
    let pod = scope.pods.first()?;
    let is_unused = |service: &&Object| {
        let mut workloads =
            WORKLOAD_KINDS.into_iter().flat_map(|kind| list_in_namespace(scope, kind));
        !list_in_namespace(scope, Kind::Pod).any(|other| service.selects_pod(other))
            && !workloads.any(|workload| template_matches_selector(workload, service))
    };
    let service = list_in_namespace(scope, Kind::Service)
        .filter(|service| misses_pod_by_one_typo(service, pod))
        .find(is_unused)?;

    let title = scope.root.kind_and_name();
    let message = format!("The selector matches no pod, but almost matches the pods of {title}");
    let correction = correct_service_selector(service, pod)?;
    let advice = format!("Check whether this Service is meant for {title}. {correction}");
    Some(Step::new(Stage::Endpoint, service, "").warning(&message, &advice))
}

/// Returns whether `pod` has all labels of the Service's selector, except for one mistyped label.
fn misses_pod_by_one_typo(service: &Object, pod: &Object) -> bool {
    /// Shorter words, such as `api` and `app`, often differ in one letter without a mistake.
    const MIN_WORD_BYTES: usize = 4;
    let is_mistyped = |written: &str, right: &str| {
        let has_long_last_word = right.rsplit('-').next().unwrap_or(right).len() >= MIN_WORD_BYTES;
        has_long_last_word && is_typo(written, right, 1)
    };

    let mut unmatched = service
        .selector_labels()
        .filter(|(key, value)| pod.metadata.labels.get(*key).is_none_or(|actual| actual != value));
    let (Some((key, value)), None) = (unmatched.next(), unmatched.next()) else { return false };
    pod.label_pairs().any(|(pod_key, pod_value)| {
        (key.as_str() == pod_key && is_mistyped(value, pod_value))
            || (value == pod_value && is_mistyped(key, pod_key))
    })
}

/// Guesses the kinds and names of the workload that a Service was meant for. The names come from
/// the values in the Service's selector and from the Service's name.
pub(super) fn likely_workload_names(service: &Object) -> impl Iterator<Item = (Kind, &str)> {
    let names = || service.selector_labels().map(|(_, value)| value).chain([service.name()]);
    WORKLOAD_KINDS
        .into_iter()
        .chain([Kind::Pod])
        .flat_map(move |kind| names().map(move |name| (kind, name)))
}

pub(in crate::trace) fn template_matches_selector(workload: &Object, service: &Object) -> bool {
    let labels = &workload.spec.template.metadata.labels;
    service
        .selector_labels()
        .all(|(key, value)| labels.get(key).is_some_and(|actual| actual == value))
}

/// Finds out why a Service selects no live pod. Returns the text that continues the message "The
/// selector ... matches no pod", and the advice.
fn explain_unmatched_selector(
    scope: &Scope<'_>,
    service: &Object,
    answers: &Answers,
) -> (String, String) {
    let workloads = || WORKLOAD_KINDS.into_iter().flat_map(|kind| list_in_namespace(scope, kind));
    if let Some(workload) =
        workloads().find(|workload| template_matches_selector(workload, service))
    {
        let title = workload.kind_and_name();
        return if workload.spec.replicas == Some(0) {
            let advice =
                format!("Run `skiffctl scale {} --replicas=1`.", command_arguments_for(workload));
            (format!(": {title} is scaled to 0"), advice)
        } else {
            (
                format!(": {title} has no running pods"),
                format!("`skiffctl trace {}` shows why.", command_arguments_for(workload)),
            )
        };
    }
    if list_in_namespace(scope, Kind::Pod).any(|pod| service.selects_pod(pod)) {
        return (" that still runs".into(), String::new());
    }
    if let Some(workload) = workloads().find(|workload| service.selects_pod(workload)) {
        let labels = format_labels(workload.spec.template.metadata.labels.iter());
        let advice =
            format!("Set spec.selector to the labels in the workload's pod template: {labels}.");
        return (format!(", only {} itself", workload.kind_and_name()), advice);
    }
    // No workload matches. Suggest the most similar pod, or a workload in another namespace.
    let namespace = &service.metadata.namespace;
    let advice = format!("Set spec.selector to the labels of pods in namespace {namespace}.");
    let wanted: StringMap =
        service.selector_labels().map(|(key, value)| (key.clone(), value.to_owned())).collect();
    let score = |pod: &Object| {
        label_similarity(&wanted, pod)
            + usize::from(scope.cluster.top_level_owner(pod).name() == service.name())
    };
    let pods = Vec::from_iter(list_in_namespace(scope, Kind::Pod).filter(|pod| is_live(pod)));
    let best = pods.iter().max_by_key(|pod| score(pod));
    let in_other_namespace = likely_workload_names(service).find_map(|(kind, name)| {
        Some((kind.name(), name, other_namespace_with(answers, kind, name)?))
    });
    let advice = match (best, in_other_namespace) {
        (Some(pod), _)
            if score(pod) > 0
                || in_other_namespace.is_none() && owning_workloads(scope, &pods).len() == 1 =>
        {
            let labels = format_labels(user_defined_labels(pod));
            let correction = correct_service_selector(service, pod).unwrap_or(advice);
            format!("Pod {} has {labels}. {correction}", pod.name())
        }
        (_, Some((kind, name, other_namespace))) => format!(
            "A Service selects only pods in its own namespace. {kind} {name} is in namespace \
             {other_namespace}. If the Service is meant for it, create the Service there."
        ),
        (Some(_), None) => {
            format!("{advice} `skiffctl get pods --show-labels -n {namespace}` lists them.")
        }
        (None, None) => format!(
            "Namespace {namespace} has no pods. Create the Service's pods in this namespace."
        ),
    };
    (String::new(), advice)
}

/// Rates how similar a pod's labels are to the `wanted` labels. The result is 0 if they have
/// nothing in common.
fn label_similarity(wanted: &StringMap, pod: &Object) -> usize {
    let rate = |(key, value): (&String, &String)| match pod.metadata.labels.get(key) {
        Some(actual) if actual == value => 3,
        _ if pod.metadata.labels.values().any(|actual| actual == value) => 2,
        actual => usize::from(nearest(value, actual.map(String::as_str)).is_some()),
    };
    wanted.iter().map(rate).sum()
}

/// Warns if a Service selects the pods of several workloads that have no image in common. Tags are
/// ignored, because versions of the same application differ only in their tags. A canary release is
/// an example.
pub(super) fn mixed_workloads_warning(
    scope: &Scope<'_>,
    service: &Object,
    pods: &[&Object],
) -> Option<Step> {
    let first = pods.iter().find(|pod| scope.cluster.top_level_owner(pod).name() == service.name());
    let first = first.or(pods.first())?;
    let first_owner = scope.cluster.top_level_owner(first).kind_and_name();
    let first_images = short_image_names(first);
    let (others, intended): (Vec<&Object>, Vec<&Object>) = pods.iter().partition(|pod| {
        scope.cluster.top_level_owner(pod).kind_and_name() != first_owner
            && short_image_names(pod).is_disjoint(&first_images)
    });
    let other = others.first()?;
    let message = format!(
        "The Service's connections go to different programs: {first_owner} ({}) and {} ({})",
        join_sorted(first_images),
        scope.cluster.top_level_owner(other).kind_and_name(),
        join_sorted(short_image_names(other))
    );
    let advice = advice_to_exclude_pods_from_selector(scope, &intended, &others);
    Some(Step::new(Stage::Endpoint, service, "mixed").warning(&message, &advice))
}

/// Returns the names of a pod's images, without their registry and tag.
fn short_image_names(pod: &Object) -> BTreeSet<&str> {
    let names =
        pod.spec.containers.iter().filter_map(|container| container.image.rsplit('/').next());
    names.filter_map(|name| name.split([':', '@']).next()).collect()
}

/// Returns advice on how to narrow a Service's selector. If possible, it suggests a label that all
/// pods in `keep` have, and that no pod in `exclude` has.
pub(super) fn advice_to_exclude_pods_from_selector(
    scope: &Scope<'_>,
    keep: &[&Object],
    exclude: &[&Object],
) -> String {
    let separates = |&(key, value): &(&String, &String)| {
        let has = |pod: &&Object| pod.metadata.labels.get(key) == Some(value);
        keep.iter().all(has) && !exclude.iter().any(has)
    };
    let label = keep.first().and_then(|pod| user_defined_labels(pod).find(separates));
    let change = match label {
        Some((key, value)) => format!("add {key}={value} to the Service's selector"),
        None => "give the remaining pods an additional label, and add that label to the Service's \
             selector"
            .into(),
    };
    format!("To leave out {}, {change}.", join_sorted(owning_workloads(scope, exclude)))
}

/// Returns the top-level workloads that own these pods, each in the form `deployment/web`.
pub(super) fn owning_workloads(scope: &Scope<'_>, pods: &[&Object]) -> BTreeSet<String> {
    pods.iter().map(|pod| scope.cluster.top_level_owner(pod).kind_and_name()).collect()
}

/// Returns the labels that the user gave to a pod. It omits the labels that controllers add,
/// because these change with each pod or revision.
pub(super) fn user_defined_labels(pod: &Object) -> impl Iterator<Item = (&String, &String)> {
    pod.metadata.labels.iter().filter(|(key, _)| !is_generated(key))
}

pub(super) fn format_labels<'a>(labels: impl Iterator<Item = (&'a String, &'a String)>) -> String {
    let pairs = Vec::from_iter(labels.map(|(key, value)| format!("{key}={value}")));
    if pairs.is_empty() { "no labels".into() } else { pairs.join(",") }
}
