//! Computes the report of `skiffctl trace`, which is called a trace. A trace is a list of steps. It
//! begins with the API request that created an object, and ends with the packets that reach its
//! pods. If a step fails, the trace gives advice.
//!
//! A [`Scope`] finds the objects that belong to one trace. A trace also needs information that no
//! object stores. This includes the scheduler's reasons and container logs. It also includes the
//! nodes' sockets, images, Service rules and packet counts. The scope lists what it needs as
//! [`Questions`], and the caller must fetch that information.
//!
//! A [`CallGraph`] continues a trace in the Services that the traced pods call.

mod clock;
mod questions;
mod step;
mod wire;

mod progress;
mod related;
mod workload;

mod calls;
mod container;
mod network;
mod pod;

mod admission;
mod lost_volumes;
mod permissions;
mod scheduling;
mod storage;

mod correction;
mod labels;

mod advice;
mod blame;
mod excerpt;
mod foreign;
mod logs;
mod references;

use std::cmp::Reverse;
use std::collections::BTreeSet;

use skiff_api::reasons;

use crate::cluster::{Cluster, Key};
use crate::kind::Kind;
use crate::object::Object;

pub use calls::{CallAnswers, CallGraph, CallQuestions, ObservedPod, PodObservations};
pub use clock::Clock;
pub use logs::{Diagnosis, Excerpt, LogSources};
pub use network::DNS_REMEDY;
pub use questions::{Answers, Elsewhere, PodQuestion, Questions};
pub use step::{Stage, State, Step, Trace};

/// Default number of pods that `skiffctl trace` reports on in detail.
pub const DEFAULT_PODS: usize = 3;
/// `skiffctl trace` does not report a delay of up to this many seconds as a problem. For example, a
/// container may need this long to start, or may exit this long before another container.
const NORMAL_DELAY_SECONDS: i64 = 10;
/// A trace warns about a past failure only if the failure is at most this old.
const RECENT_FAILURE_SECONDS: i64 = 300;
/// Maximum number of container logs that one `skiffctl trace` report reads. The same limit applies
/// to missing objects that pods refer to: at most this many are searched for in other namespaces.
const MAX_LOOKUPS: usize = 8;
/// Maximum number of Services in a trace. The same limit applies to routes.
const MAX_SERVICES: usize = 10;
/// Maximum number of nodes that a trace asks for Service rules and packet counts.
pub const MAX_NODES: usize = 16;

/// The objects that one `skiffctl trace` report examines: the object that the user asked about, its
/// pods and its Services.
pub struct Scope<'a> {
    cluster: &'a Cluster,
    /// The object whose trace the user has requested.
    root: &'a Object,
    /// The current ReplicaSet of a Deployment, or the last Job of a CronJob.
    intermediate: Option<&'a Object>,
    /// All pods that belong to the traced object. The pods in the worst state come first, and among
    /// equal states, the newest pods.
    pods: Vec<&'a Object>,
    /// The pods that are left out of `pods` because they are terminating.
    terminating_pods: Vec<&'a Object>,
    /// Maximum number of pods that the `skiffctl trace` report describes in detail.
    max_pods: usize,
    services: Vec<&'a Object>,
}

impl Answers {
    /// Returns whether the last change to `object` happened less than `RECENT_FAILURE_SECONDS` ago.
    /// Returns false if the time is unknown.
    fn was_written_recently(&self, object: &Object) -> bool {
        let written = object.marks.modified.time.or(object.last_timestamp);
        self.clock.is_within(RECENT_FAILURE_SECONDS, written)
    }
}

impl Trace {
    /// Creates the trace of an object that does not exist.
    pub fn absent(key: &Key) -> Self {
        let object = format!("{}/{}", key.kind.name().to_lowercase(), key.name);
        let summary = format!("{object} does not exist in namespace {}.", key.namespace);
        Self { object, summary, state: State::Waiting, ..Self::default() }
    }
}

impl<'a> Scope<'a> {
    /// Creates the scope of a `skiffctl trace` report, by collecting the pods and Services that
    /// belong to the object `key`. The report describes at most `max_pods` pods in detail. Returns
    /// `None` if the object does not exist.
    pub fn of(cluster: &'a Cluster, key: &Key, max_pods: usize) -> Option<Self> {
        let root = cluster.get(key)?;
        let list = |kind| cluster.list(kind, &root.metadata.namespace);
        let intermediate = root.kind.intermediate().and_then(|kind| {
            cluster.owned_objects(root, kind).max_by_key(|child| {
                let rollout_revision = child.metadata.annotations.revision.parse::<u64>().ok();
                (rollout_revision, child.marks.created.revision)
            })
        });
        // If the user asked about a Service or a route, find the Services first: the Service
        // itself, or the route's backends. Their selectors then decide which pods are examined.
        let backend_names = match root.kind {
            Kind::Service => BTreeSet::from([root.name()]),
            _ => root.backend_services().map(|(name, _)| name).collect(),
        };
        let backends = list(Kind::Service).filter(|service| backend_names.contains(service.name()));
        let mut services: Vec<_> = backends.take(MAX_SERVICES).collect();
        let mut pods: Vec<_> = match root.kind {
            Kind::Pod => vec![root],
            Kind::PersistentVolumeClaim
            | Kind::PodDisruptionBudget
            | Kind::HorizontalPodAutoscaler => related::pods_related_to(cluster, root),
            _ if services.is_empty() => {
                cluster.owned_objects(intermediate.unwrap_or(root), Kind::Pod).collect()
            }
            _ => list(Kind::Pod)
                .filter(|pod| services.iter().any(|service| service.selects_pod(pod)))
                .collect(),
        };
        let mut terminating_pods = Vec::new();
        if root.kind != Kind::Pod {
            terminating_pods.extend(pods.iter().copied().filter(|pod| pod.is_terminating()));
            // Leave out terminating pods, and failed pods that another pod has replaced.
            let has_others = pods.iter().any(|pod| pod.status.phase != "Failed");
            let is_replaced =
                has_others && !intermediate.unwrap_or(root).has_true_condition("Failed");
            pods.retain(|pod| {
                !(pod.is_terminating() || is_replaced && pod.status.phase == "Failed")
            });
        }
        pods.sort_by_cached_key(|pod| Reverse((pod_status(pod).0, pod.marks.created.revision)));
        // If the user asked about a workload or a pod, no Services are known yet. Examine the
        // Services that select its pods.
        if backend_names.is_empty() {
            let selects_followed_pod =
                |service: &&Object| pods.iter().take(max_pods).any(|pod| service.selects_pod(pod));
            services =
                list(Kind::Service).filter(selects_followed_pod).take(MAX_SERVICES).collect();
            // A Service may have the same name as the traced object, but select no pod at all. It
            // was probably supposed to select that object's pods. Include this Service, so that the
            // user is told about its selector.
            let selects_nothing = |service: &&Object| {
                !pods.is_empty()
                    && service.selector_labels().next().is_some()
                    && !list(Kind::Pod).any(|pod| service.selects_pod(pod))
            };
            services.extend(
                cluster
                    .get_by_kind_and_name(Kind::Service, &key.namespace, &key.name)
                    .filter(selects_nothing),
            );
        }
        Some(Self { cluster, root, intermediate, pods, terminating_pods, max_pods, services })
    }

    /// Returns the namespace of the traced object.
    pub fn namespace(&self) -> &str {
        &self.root.metadata.namespace
    }

    /// Returns the kinds and names of the objects that the pods refer to, but that do not exist in
    /// the namespace.
    fn missing_referenced_objects(&self) -> Vec<(Kind, String)> {
        let failure = self.intermediate.unwrap_or(self.root).condition("ReplicaFailure");
        let missing_at_creation =
            failure.and_then(|condition| references::missing_object_in(&condition.message));
        let pod_references = self
            .pods_shown_in_trace()
            .flat_map(|pod| references::objects_needed_by(self.cluster, pod));
        let referenced = BTreeSet::from_iter(pod_references.chain(missing_at_creation));
        let missing = referenced.into_iter().filter(|(kind, name)| {
            self.cluster.may_read(*kind)
                && self
                    .cluster
                    .get_by_kind_and_name(*kind, &self.root.metadata.namespace, name)
                    .is_none()
        });
        missing.map(|(kind, name)| (kind, name.to_owned())).take(MAX_LOOKUPS).collect()
    }

    /// Computes the `skiffctl trace` report from the collected objects and from `answers`, which
    /// contains the information fetched from the scheduler and the nodes.
    pub fn trace(&self, answers: &Answers) -> Trace {
        let steps = self.collect_sorted_trace_steps(answers);
        let has_working_service = self.has_working_service(&steps);
        self.build_trace(steps, |step| {
            self.is_fault_of_neighbour(step) && !self.blocks_requests(step, has_working_service)
        })
    }

    /// Computes the trace for the object's card in the dashboard. A fault of a neighbouring object,
    /// such as a Service in front of a Deployment, never changes the state of this trace.
    pub(crate) fn trace_for_dashboard(&self, answers: &Answers) -> Trace {
        self.build_trace(self.collect_sorted_trace_steps(answers), |step| {
            self.is_fault_of_neighbour(step)
        })
    }

    fn collect_sorted_trace_steps(&self, answers: &Answers) -> Vec<Step> {
        let mut steps = workload::steps(self, answers);
        steps.extend(progress::steps(self, answers));
        steps.extend(related::steps(self, answers));
        for pod in self.pods_shown_in_trace() {
            steps.extend(pod::build_pod_trace_steps(self, pod, answers));
        }
        steps.extend(pod::diagnose_terminating_pod(self, answers));
        steps.extend(network::build_network_trace_steps(self, answers));
        sort_and_time_steps(&mut steps);
        steps.iter_mut().for_each(|step| self.prefix_advice_with_object(step));
        // A lost volume matters more than all other failures, so it becomes the last step with its
        // state. The sort is stable.
        steps.extend(lost_volumes::steps(self));
        steps.sort_by_key(|step| step.state);
        steps
    }

    /// Builds the `skiffctl trace` report from its sorted steps. `is_neighbour_fault` identifies
    /// the problems that belong to a related object, such as a Service in front of the traced
    /// Deployment. Such a problem becomes a warning, and does not affect the report's overall
    /// state.
    fn build_trace(&self, steps: Vec<Step>, is_neighbour_fault: impl Fn(&Step) -> bool) -> Trace {
        let (neighbour_faults, mut steps): (Vec<_>, Vec<_>) =
            steps.into_iter().partition(is_neighbour_fault);
        let state =
            steps.last().filter(|last| !last.is_idle()).map_or(State::Done, |last| last.state);
        let mut summary = self.summarize_pods();
        if let Some(step) = neighbour_faults.last().filter(|_| state < State::Warning) {
            summary += &format!(" See the warning about {}.", step.object);
        }
        // Clients show the last entry of the report as the cause of a failure. So insert the
        // problems of related objects, such as Services, before the traced object's own problems.
        let own_faults = steps.split_off(steps.partition_point(|step| step.state < State::Warning));
        steps.extend(
            neighbour_faults.into_iter().map(|step| Step { state: State::Warning, ..step }),
        );
        steps.extend(own_faults);
        let object = self.root.kind_and_name();
        let uid = self.root.metadata.uid.clone();
        Trace { object, uid, state, summary, steps }
    }

    /// Returns the pods that the `skiffctl trace` report describes in detail, which are the first
    /// `max_pods` pods.
    fn pods_shown_in_trace(&self) -> impl Iterator<Item = &'a Object> {
        self.pods.iter().copied().take(self.max_pods)
    }

    /// Returns the live pods that belong to a Deployment's old ReplicaSets.
    fn pods_of_old_revisions(&self) -> Vec<&'a Object> {
        let replica_sets = self.cluster.owned_objects(self.root, Kind::ReplicaSet);
        let old_replica_sets = replica_sets.filter(|replica_set| {
            self.intermediate.is_some_and(|current| current.name() != replica_set.name())
        });
        let is_live = |pod: &&Object| {
            !pod.is_terminating() && !skiff_api::pod::is_terminal_phase(&pod.status.phase)
        };
        old_replica_sets
            .flat_map(|replica_set| self.cluster.owned_objects(replica_set, Kind::Pod))
            .filter(is_live)
            .collect()
    }

    fn summarize_pods(&self) -> String {
        let old_pods = self.pods_of_old_revisions();
        let total = self.pods.len() + old_pods.len();
        let ready =
            self.pods.iter().chain(&old_pods).filter(|pod| pod.has_true_condition("Ready")).count();
        let completed = self.pods.iter().filter(|pod| pod.status.phase == "Succeeded").count();
        let mut text = match (total, completed) {
            (0, _) => "No pods.".to_owned(),
            (_, 0) => format!("{ready} of {} ready.", count_with_noun(total, "pod")),
            _ => format!("{completed} of {} completed.", count_with_noun(total, "pod")),
        };
        if !old_pods.is_empty() {
            let ready = self.pods.iter().filter(|pod| pod.has_true_condition("Ready")).count();
            text += &format!(
                " The new revision has {} of these pods, with {ready} ready.",
                self.pods.len()
            );
        }
        if self.pods.len() > self.max_pods {
            text += &format!(" The trace follows {} of these pods.", self.max_pods);
        }
        text
    }
}

/// Sorts the steps (the entries) of a `skiffctl trace` report. For each finished step, it also
/// computes the time since the last API request before that step.
fn sort_and_time_steps(steps: &mut [Step]) {
    steps.sort_by_key(|step| {
        // Sort the unfinished steps so that the most likely cause of the problem comes last. A
        // failure in an early stage usually causes the later failures, so the stages are sorted in
        // reverse. Controller steps are the exception. They come first, because failing pods make a
        // controller fail.
        let cause_rank = (step.state != State::Done)
            .then_some((step.stage != Stage::Controller, Reverse(step.stage)));
        (step.state, cause_rank, step.time.is_none(), step.time, step.stage)
    });
    let mut request_time = None;
    for step in steps.iter_mut().filter(|step| step.state == State::Done) {
        let time = step.time.filter(|_| step.exact).map(|time| time.as_millisecond());
        if step.stage == Stage::Request {
            request_time = time;
        }
        step.elapsed_millis =
            time.zip(request_time).map(|(time, request_time)| time - request_time);
    }
}

/// Formats a number with a noun in the singular or plural, such as `1 pod` or `3 pods`.
fn count_with_noun(number: impl ToString, noun: &str) -> String {
    let number = number.to_string();
    format!("{number} {noun}{}", if number == "1" { "" } else { "s" })
}

#[cfg(test)]
mod advice_tests;
#[cfg(test)]
mod blame_tests;
#[cfg(test)]
mod log_tests;
#[cfg(test)]
pub(crate) mod tests;
#[cfg(test)]
mod workload_tests;

/// Returns the state of a pod, and a short status text such as `Running` or `CrashLoopBackOff`.
pub(crate) fn pod_status(pod: &Object) -> (State, &str) {
    let container_problem = pod.all_container_statuses().find_map(|status| {
        // Even the exit code 0 is a problem if a container that should keep running exits again.
        let should_keep_running = pod.spec.restart_policy == "Always"
            && pod.spec.containers.iter().any(|container| container.name == status.name);
        let exits_repeatedly = should_keep_running && status.restart_count > 0;
        let exit = status.state.terminated.as_ref();
        let crashed = exit.filter(|exit| exit.exit_code != 0 || exits_repeatedly);
        let reason = status.state.waiting.as_ref().or(crashed)?.reason.as_str();
        let is_normal_start =
            matches!(reason, reasons::CONTAINER_CREATING | reasons::POD_INITIALIZING);
        (!is_normal_start).then_some(reason)
    });
    let unscheduled = pod.condition("PodScheduled").filter(|condition| condition.status == "False");
    let problem = container_problem.or(unscheduled.map(|condition| condition.reason.as_str()));
    match (pod.status.phase.as_str(), problem) {
        _ if pod.is_terminating() => (State::Waiting, "Terminating"),
        ("Succeeded", _) => (State::Done, "Completed"),
        (_, Some(reason)) => (State::Failed, reason),
        ("Failed", _) => (State::Failed, "Failed"),
        _ if pod.has_true_condition("Ready") => (State::Done, "Running"),
        ("Running", _) => (State::Warning, "Not ready"),
        _ => (State::Waiting, "Pending"),
    }
}
