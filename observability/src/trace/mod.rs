//! Traces: the steps from a request to packets, and advice where they stop.
//!
//! A [`Scope`] finds the objects that belong together. Some facts are in no object,
//! so the caller answers the scope's [`Questions`]: the scheduler's reasons, logs, and the
//! sockets, images, rules and packet counts of nodes.

mod questions;
mod step;
mod wire;

mod progress;
mod related;
mod workload;

mod container;
mod network;
mod pod;

mod advice;
mod blame;
mod excerpt;
mod foreign;
mod logs;
mod references;

use std::cmp::Reverse;
use std::collections::BTreeSet;

use jiff::Timestamp;
use skiff_api::reasons;

use crate::cluster::{Cluster, Key};
use crate::kind::Kind;
use crate::object::Object;

pub use logs::{Diagnosis, Excerpt, LogSources};
pub use network::DNS_REMEDY;
pub use questions::{Answers, Elsewhere, PodQuestion, Questions};
pub use step::{Stage, State, Step, Trace};

/// Number of pods that a trace follows unless told otherwise.
pub const DEFAULT_PODS: usize = 3;
/// Time for which a start, or the end of one container before another, raises no suspicion.
const PATIENCE_SECONDS: i64 = 10;
/// Time for which a past failure is worth a warning.
const RECENT_SECONDS: i64 = 300;
/// Greatest number of logs that a trace reads, and of missing objects that it searches for.
const MAX_SEARCHES: usize = 8;
/// Greatest number of Services, and of routes, in a trace.
const MAX_SERVICES: usize = 10;
/// Greatest number of nodes that are asked for rules and packets.
pub const MAX_NODES: usize = 16;

/// The objects of one trace.
pub struct Scope<'a> {
    cluster: &'a Cluster,
    root: &'a Object,
    /// The current ReplicaSet of a Deployment, or the last Job of a CronJob.
    intermediate: Option<&'a Object>,
    /// All pods: those in trouble first, then the newest.
    pods: Vec<&'a Object>,
    max_pods: usize,
    services: Vec<&'a Object>,
}

impl Answers {
    fn seconds_since(&self, time: Option<Timestamp>) -> Option<i64> {
        Some(self.now?.as_second() - time?.as_second())
    }

    /// Whether an object was written lately.
    fn is_recent(&self, object: &Object) -> bool {
        let written = object.marks.modified.time.or(object.last_timestamp);
        self.seconds_since(written).is_some_and(|age| age < RECENT_SECONDS)
    }
}

impl Trace {
    /// The trace of an object that does not exist.
    pub fn absent(key: &Key) -> Self {
        let object = format!("{}/{}", key.kind.name().to_lowercase(), key.name);
        let summary = format!("{object} does not exist in namespace {}.", key.namespace);
        Self { object, summary, state: State::Waiting, ..Self::default() }
    }
}

impl<'a> Scope<'a> {
    /// Finds the objects below `key`. Only `max_pods` of its pods get steps.
    pub fn of(cluster: &'a Cluster, key: &Key, max_pods: usize) -> Option<Self> {
        let root = cluster.get(key)?;
        let list = |kind| cluster.list(kind, &root.metadata.namespace);
        let intermediate = root.kind.intermediate().and_then(|kind| {
            cluster.children(root, kind).max_by_key(|child| {
                (
                    child.metadata.annotations.revision.parse::<u64>().ok(),
                    child.marks.created.revision,
                )
            })
        });
        let backends = match root.kind {
            Kind::Service => BTreeSet::from([root.name()]),
            _ => root.backends().map(|(name, _)| name).collect(),
        };
        let named = list(Kind::Service).filter(|service| backends.contains(service.name()));
        let mut services: Vec<_> = named.take(MAX_SERVICES).collect();
        let mut pods: Vec<_> = match root.kind {
            Kind::Pod => vec![root],
            Kind::PersistentVolumeClaim
            | Kind::PodDisruptionBudget
            | Kind::HorizontalPodAutoscaler => related::pods(cluster, root),
            _ if services.is_empty() => {
                cluster.children(intermediate.unwrap_or(root), Kind::Pod).collect()
            }
            _ => {
                list(Kind::Pod).filter(|pod| services.iter().any(|one| one.selects(pod))).collect()
            }
        };
        if root.kind != Kind::Pod {
            // A failed pod is history once another one has taken its place.
            let has_others = pods.iter().any(|pod| pod.status.phase != "Failed");
            let is_replaced = has_others && !intermediate.unwrap_or(root).is("Failed");
            pods.retain(|pod| !(pod.is_deleting() || is_replaced && pod.status.phase == "Failed"));
        }
        pods.sort_by_cached_key(|pod| Reverse((pod_status(pod).0, pod.marks.created.revision)));
        if backends.is_empty() {
            let selects =
                |service: &&Object| pods.iter().take(max_pods).any(|pod| service.selects(pod));
            services = list(Kind::Service).filter(selects).take(MAX_SERVICES).collect();
            // A Service of the same name that selects nothing was probably meant for these pods.
            let is_stray = |service: &&Object| {
                !pods.is_empty()
                    && service.selector().next().is_some()
                    && !list(Kind::Pod).any(|pod| service.selects(pod))
            };
            services
                .extend(cluster.find(Kind::Service, &key.namespace, &key.name).filter(is_stray));
        }
        Some(Self { cluster, root, intermediate, pods, max_pods, services })
    }

    /// The objects that are referred to, but are not in the namespace.
    fn missing(&self) -> Vec<(Kind, String)> {
        let refusal = self.intermediate.unwrap_or(self.root).condition("ReplicaFailure");
        let refused = refusal.and_then(|condition| references::not_found(&condition.message));
        let named = BTreeSet::from_iter(
            self.shown().flat_map(|pod| references::of_pod(self.cluster, pod)).chain(refused),
        );
        let missing = named.into_iter().filter(|(kind, name)| {
            self.cluster.may_read(*kind)
                && self.cluster.find(*kind, &self.root.metadata.namespace, name).is_none()
        });
        missing.map(|(kind, name)| (kind, name.to_owned())).take(MAX_SEARCHES).collect()
    }

    /// Computes the trace.
    pub fn trace(&self, answers: &Answers) -> Trace {
        let steps = self.steps(answers);
        let is_served = self.has_sound_service(&steps);
        self.conclude(steps, |step| self.blames_neighbour(step) && !self.cuts_off(step, is_served))
    }

    /// The trace for a card, whose state no neighbour's fault changes.
    pub(crate) fn own_trace(&self, answers: &Answers) -> Trace {
        self.conclude(self.steps(answers), |step| self.blames_neighbour(step))
    }

    fn steps(&self, answers: &Answers) -> Vec<Step> {
        let mut steps = workload::steps(self, answers);
        steps.extend(progress::steps(self, answers));
        steps.extend(related::steps(self, answers));
        for pod in self.shown() {
            steps.extend(pod::steps(self, pod, answers));
        }
        steps.extend(pod::undeleted(self, answers));
        steps.extend(network::steps(self, answers));
        order(&mut steps);
        steps.iter_mut().for_each(|step| self.address_advice(step));
        steps
    }

    /// Derives the state from the steps. Those that are set aside become warnings.
    fn conclude(&self, steps: Vec<Step>, is_aside: impl Fn(&Step) -> bool) -> Trace {
        let (of_neighbours, mut steps): (Vec<_>, Vec<_>) = steps.into_iter().partition(is_aside);
        let state =
            steps.last().filter(|last| !last.is_idle()).map_or(State::Done, |last| last.state);
        let mut summary = self.summary();
        if let Some(step) = of_neighbours.last().filter(|_| state < State::Warning) {
            summary += &format!(" See the warning about {}.", step.object);
        }
        // The object's own faults stay last.
        let own_faults = steps.split_off(steps.partition_point(|step| step.state < State::Warning));
        steps.extend(of_neighbours.into_iter().map(|step| Step { state: State::Warning, ..step }));
        steps.extend(own_faults);
        let object = self.root.title();
        let uid = self.root.metadata.uid.clone();
        Trace { object, uid, state, summary, steps }
    }

    fn shown(&self) -> impl Iterator<Item = &'a Object> {
        self.pods.iter().copied().take(self.max_pods)
    }

    /// The pods of a Deployment's earlier revisions.
    fn earlier_pods(&self) -> Vec<&'a Object> {
        let sets = self.cluster.children(self.root, Kind::ReplicaSet);
        let earlier =
            sets.filter(|set| self.intermediate.is_some_and(|new| new.name() != set.name()));
        let pods = earlier.flat_map(|set| self.cluster.children(set, Kind::Pod));
        pods.filter(|pod| {
            !pod.is_deleting() && !skiff_api::pod::is_terminal_phase(&pod.status.phase)
        })
        .collect()
    }

    fn summary(&self) -> String {
        let earlier = self.earlier_pods();
        let all = self.pods.len() + earlier.len();
        let ready = self.pods.iter().chain(&earlier).filter(|pod| pod.is("Ready")).count();
        let completed = self.pods.iter().filter(|pod| pod.status.phase == "Succeeded").count();
        let mut text = match (all, completed) {
            (0, _) => "No pods.".to_owned(),
            (_, 0) => format!("{ready} of {} ready.", count(all, "pod")),
            _ => format!("{completed} of {} completed.", count(all, "pod")),
        };
        if !earlier.is_empty() {
            let ready = self.pods.iter().filter(|pod| pod.is("Ready")).count();
            text += &format!(" The new revision has {} of them, {ready} ready.", self.pods.len());
        }
        if self.pods.len() > self.max_pods {
            text += &format!(" The trace follows {} of them.", self.max_pods);
        }
        text
    }
}

/// Sorts the steps, and measures each from the last request before it.
fn order(steps: &mut [Step]) {
    steps.sort_by_key(|step| {
        // With its pods failing, a controller's failure is a consequence.
        let cause = (step.state != State::Done)
            .then_some((step.stage != Stage::Controller, Reverse(step.stage)));
        (step.state, cause, step.time.is_none(), step.time, step.stage)
    });
    let mut requested = None;
    for step in steps.iter_mut().filter(|step| step.state == State::Done) {
        let time = step.time.filter(|_| step.exact).map(|time| time.as_millisecond());
        if step.stage == Stage::Request {
            requested = time;
        }
        step.elapsed_millis = time.zip(requested).map(|(time, requested)| time - requested);
    }
}

/// A number with its noun.
fn count(number: impl ToString, noun: &str) -> String {
    let number = number.to_string();
    format!("{number} {noun}{}", if number == "1" { "" } else { "s" })
}

#[cfg(test)]
mod blame_tests;
#[cfg(test)]
mod log_tests;
#[cfg(test)]
pub(crate) mod tests;
#[cfg(test)]
mod workload_tests;

/// The state of a pod, with one word for it.
pub(crate) fn pod_status(pod: &Object) -> (State, &str) {
    let trouble = pod.container_statuses().find_map(|one| {
        let crashed = one.state.terminated.as_ref().filter(|ended| ended.exit_code != 0);
        let reason = one.state.waiting.as_ref().or(crashed)?.reason.as_str();
        (!matches!(reason, reasons::CONTAINER_CREATING | reasons::POD_INITIALIZING))
            .then_some(reason)
    });
    let refused = pod.condition("PodScheduled").filter(|condition| condition.status == "False");
    match (
        pod.status.phase.as_str(),
        trouble.or(refused.map(|condition| condition.reason.as_str())),
    ) {
        _ if pod.is_deleting() => (State::Waiting, "Terminating"),
        ("Succeeded", _) => (State::Done, "Completed"),
        (_, Some(reason)) => (State::Failed, reason),
        ("Failed", _) => (State::Failed, "Failed"),
        _ if pod.is("Ready") => (State::Done, "Running"),
        ("Running", _) => (State::Warning, "Not ready"),
        _ => (State::Waiting, "Pending"),
    }
}
