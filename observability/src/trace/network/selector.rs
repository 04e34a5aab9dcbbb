//! Finds out why a Service's selector matches no pod, or the wrong ones.

use std::collections::BTreeSet;

use super::{Answers, Scope, Stage, Step, all, home, is_live, listed};
use crate::kind::Kind;
use crate::names::nearest;
use crate::object::{Object, Strings};
use crate::trace::workload::sleeps;

const WORKLOADS: [Kind; 3] = [Kind::Deployment, Kind::StatefulSet, Kind::DaemonSet];

/// The step of a selector that matches no live pod.
pub(super) fn unmatched(scope: &Scope<'_>, service: &Object, answers: &Answers) -> Step {
    let step = Step::new(Stage::Endpoint, service, "");
    let mut asleep = all(scope, Kind::Deployment).filter(|it| sleeps(scope.cluster, it));
    if let Some(title) = asleep.find(|it| makes_pods(it, service)).map(Object::title) {
        return step.unchecked(&format!("{title} sleeps until the gateway gets a request"));
    }
    let selector = Vec::from_iter(service.selector().map(|(key, value)| format!("{key}={value}")));
    let (cause, advice) = explain(scope, service, answers);
    let message = format!("The selector {} matches no pod{cause}", selector.join(","));
    step.failed(&message, &advice)
}

/// The kinds and names that the workload of a Service may have.
pub(super) fn workload_names(service: &Object) -> impl Iterator<Item = (Kind, &str)> {
    let names = || service.selector().map(|(_, value)| value).chain([service.name()]);
    WORKLOADS.into_iter().chain([Kind::Pod]).flat_map(move |kind| names().map(move |it| (kind, it)))
}

fn makes_pods(workload: &Object, service: &Object) -> bool {
    let labels = &workload.spec.template.metadata.labels;
    service.selector().all(|(key, value)| labels.get(key).is_some_and(|own| own == value))
}

fn explain(scope: &Scope<'_>, service: &Object, answers: &Answers) -> (String, String) {
    let workloads = || WORKLOADS.into_iter().flat_map(|kind| all(scope, kind));
    if let Some(workload) = workloads().find(|workload| makes_pods(workload, service)) {
        let title = workload.title();
        return if workload.spec.replicas == Some(0) {
            let advice = format!("Run `skiffctl scale {title} --replicas=1`.");
            (format!(": {title} is scaled to 0"), advice)
        } else {
            (format!(": {title} has none"), format!("`skiffctl trace {title}` shows why."))
        };
    }
    if all(scope, Kind::Pod).any(|pod| service.selects(pod)) {
        return (" that still runs".into(), String::new());
    }
    if let Some(workload) = workloads().find(|workload| service.selects(workload)) {
        let labels = pairs(workload.spec.template.metadata.labels.iter());
        let advice = format!("Set spec.selector to the labels of its pod template: {labels}.");
        return (format!(", only {} itself", workload.title()), advice);
    }
    let namespace = &service.metadata.namespace;
    let advice = format!("Set spec.selector to the labels of pods in namespace {namespace}.");
    let wanted: Strings =
        service.selector().map(|(key, it)| (key.clone(), it.to_owned())).collect();
    let score = |pod: &Object| {
        similarity(&wanted, pod) + usize::from(scope.cluster.top(pod).name() == service.name())
    };
    let pods = Vec::from_iter(all(scope, Kind::Pod).filter(|pod| is_live(pod)));
    let best = pods.iter().max_by_key(|pod| score(pod));
    let abroad = workload_names(service)
        .find_map(|(kind, name)| Some((kind.name(), name, home(answers, kind, name)?)));
    let advice = match (best, abroad) {
        (Some(pod), _) if score(pod) > 0 || abroad.is_none() && owners(scope, &pods).len() == 1 => {
            format!("{advice} Pod {} has {}.", pod.name(), pairs(own_labels(pod)))
        }
        (_, Some((kind, name, other))) => format!(
            "A Service selects only in its own namespace. {kind} {name} is in namespace \
             {other}: if it is meant, create the Service there."
        ),
        (Some(_), None) => format!("{advice} `skiffctl get pods --show-labels` lists them."),
        (None, None) => format!("Namespace {namespace} has no pods. Create them there."),
    };
    (String::new(), advice)
}

/// Rates how close a pod's labels are to the wanted ones; 0 if they have nothing in common.
fn similarity(wanted: &Strings, pod: &Object) -> usize {
    let rate = |(key, value): (&String, &String)| match pod.metadata.labels.get(key) {
        Some(own) if own == value => 3,
        _ if pod.metadata.labels.values().any(|own| own == value) => 2,
        own => usize::from(nearest(value, own.map(String::as_str)).is_some()),
    };
    wanted.iter().map(rate).sum()
}

/// Warns of a selector that matches workloads without a common image. The versions of one
/// program, as in a canary release, differ only in their tags.
pub(super) fn mixed(scope: &Scope<'_>, service: &Object, pods: &[&Object]) -> Option<Step> {
    let first = pods.iter().find(|pod| scope.cluster.top(pod).name() == service.name());
    let first = first.or(pods.first())?;
    let its_owner = scope.cluster.top(first).title();
    let its_programs = programs(first);
    let (others, own): (Vec<&Object>, Vec<&Object>) = pods.iter().partition(|pod| {
        scope.cluster.top(pod).title() != its_owner && programs(pod).is_disjoint(&its_programs)
    });
    let other = others.first()?;
    let message = format!(
        "Connections go to different programs: {its_owner} ({}) and {} ({})",
        listed(its_programs),
        scope.cluster.top(other).title(),
        listed(programs(other))
    );
    let advice = narrower(scope, &own, &others);
    Some(Step::new(Stage::Endpoint, service, "mixed").warning(&message, &advice))
}

/// The names of a pod's images, without registry and tag.
fn programs(pod: &Object) -> BTreeSet<&str> {
    let names = pod.spec.containers.iter().filter_map(|one| one.image.rsplit('/').next());
    names.filter_map(|name| name.split([':', '@']).next()).collect()
}

/// Advises a label that all pods in `keep` have and none in `drop`.
pub(super) fn narrower(scope: &Scope<'_>, keep: &[&Object], drop: &[&Object]) -> String {
    let separates = |&(key, value): &(&String, &String)| {
        let has = |pod: &&Object| pod.metadata.labels.get(key) == Some(value);
        keep.iter().all(has) && !drop.iter().any(has)
    };
    let label = keep.first().and_then(|pod| own_labels(pod).find(separates));
    let change = match label {
        Some((key, value)) => format!("add {key}={value} to the Service's selector"),
        None => "give the other pods a further label, and add it to the Service's selector".into(),
    };
    format!("To leave out {}, {change}.", listed(owners(scope, drop)))
}

/// The titles of the workloads of pods.
pub(super) fn owners(scope: &Scope<'_>, pods: &[&Object]) -> BTreeSet<String> {
    pods.iter().map(|pod| scope.cluster.top(pod).title()).collect()
}

/// A pod's labels without those that controllers add, which change with each pod or revision.
pub(super) fn own_labels(pod: &Object) -> impl Iterator<Item = (&String, &String)> {
    let added = ["-hash", "-generation", "/pod-name", "/pod-index", "controller-uid"];
    pod.metadata.labels.iter().filter(move |(key, _)| !added.iter().any(|end| key.ends_with(end)))
}

pub(super) fn pairs<'a>(labels: impl Iterator<Item = (&'a String, &'a String)>) -> String {
    let pairs = Vec::from_iter(labels.map(|(key, value)| format!("{key}={value}")));
    if pairs.is_empty() { "no labels".into() } else { pairs.join(",") }
}
