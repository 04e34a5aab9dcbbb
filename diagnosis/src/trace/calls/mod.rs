//! Follows the calls that the traced pods make to other applications.
//!
//! A learner traces the application in which a symptom appears. But the cause is often in a Service
//! that this application calls, or in a Service behind that one. So the trace checks each call: its
//! name, its port, the Service's endpoints, and the NetworkPolicies on both sides. It then continues
//! with the calls of the called application.
//!
//! Read the modules in this order:
//!
//! 1. [`observations`] describes what a node has seen of a pod's DNS queries and connections.
//! 2. [`targets`] finds the Service behind a name or an address.
//! 3. [`collect`] lists the calls of one pod.
//! 4. This file builds the [`CallGraph`], which contains all applications that the calls lead to.
//! 5. [`check`] checks each call, with help from [`names`], [`ports`] and [`service`].
//! 6. [`report`] adds the results to the trace.
//!
//! The code does no I/O. A graph is built from the information that the API server has so far, and
//! its [`CallQuestions`] say what is still needed. Each answer can reveal more calls, so the API
//! server repeats these steps until the questions stay the same.
//!
//! Each namespace has its own [`Cluster`], which the API server loads with the user's permissions
//! for that namespace. So the graph cannot contain anything that the user may not read.
//!
//! Left out: the routes and policies of the service mesh. `skiffctl why connect` evaluates them.

mod observations;
mod targets;

mod collect;

mod check;
mod names;
mod ports;
mod service;

mod report;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::network::{live_pods_selected_by, template_matches_selector};
use super::{Answers, Clock, DEFAULT_PODS, MAX_LOOKUPS, MAX_NODES, Questions, Scope};
use crate::cluster::{Cluster, Key};
use crate::kind::Kind;
use crate::object::Object;
use collect::Call;
use targets::{Namespaces, Target};

pub use observations::PodObservations;
pub(super) use ports::wrong_port_remedy;

/// The maximum number of called Services that one trace examines, over all tiers.
const MAX_CALLED_SERVICES: usize = 16;
/// The maximum number of traced pods whose calls are followed.
const MAX_CALLING_PODS: usize = 10;

/// The information that is needed to follow the calls of the traced pods.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CallQuestions {
    /// The other namespaces that the calls may lead to. Some of them may not exist.
    pub namespaces: BTreeSet<String>,
    /// The addresses that pods call in vain, and that belong to no known object. If such an address
    /// is the cluster IP of a Service, then that Service's namespace is needed too.
    pub unknown_addresses: BTreeSet<IpAddr>,
    /// The pods whose lookups and connections are needed.
    pub observed_pods: BTreeSet<ObservedPod>,
    /// The information that is needed to check the calls and the called Services, by namespace.
    pub by_namespace: BTreeMap<String, Questions>,
}

/// Identifies a pod whose node should be asked for the pod's lookups and connections.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObservedPod {
    /// The name of the pod's node.
    pub node: String,
    /// The pod's namespace.
    pub namespace: String,
    /// The pod's UID, which is also the key in [`CallAnswers::observations`].
    pub uid: String,
}

/// The information that the API server has fetched for [`CallQuestions`]. Any part may be missing
/// or outdated.
#[derive(Debug, Default)]
pub struct CallAnswers {
    /// The lookups and connections of each pod, by the pod's UID.
    pub observations: BTreeMap<String, PodObservations>,
    /// The answers to [`CallQuestions::by_namespace`].
    pub by_namespace: BTreeMap<String, Answers>,
}

impl CallAnswers {
    /// Returns whether these answers lead to the same diagnosis as the `earlier` answers.
    pub fn confirm(&self, earlier: &Self) -> bool {
        let is_confirmed = |(namespace, answers): (&String, &Answers)| {
            earlier.by_namespace.get(namespace).is_some_and(|earlier| {
                answers.explanations == earlier.explanations && answers.has_same_findings(earlier)
            })
        };
        self.observations == earlier.observations
            && self.by_namespace.len() == earlier.by_namespace.len()
            && self.by_namespace.iter().all(is_confirmed)
    }
}

/// The traced application, and all applications that it calls directly or through other tiers.
pub struct CallGraph<'a> {
    traced: &'a Scope<'a>,
    /// The calls of the traced pods.
    calls: Vec<Call<'a>>,
    /// The application behind each called Service, by the Service's UID.
    called: BTreeMap<&'a str, Application<'a>>,
    namespaces: Namespaces<'a>,
    answers: &'a CallAnswers,
    clock: Clock,
}

/// The pods behind a called Service, and their own calls.
struct Application<'a> {
    /// The scope of the trace that shows whether the application works.
    scope: Scope<'a>,
    calls: Vec<Call<'a>>,
}

impl<'a> CallGraph<'a> {
    /// Follows the calls of the pods in `traced`. `other_namespaces` contains the objects of those
    /// [`CallQuestions::namespaces`] in which the user may read pods, Services and EndpointSlices.
    pub fn new(
        traced: &'a Scope<'a>,
        other_namespaces: BTreeMap<&'a str, &'a Cluster>,
        answers: &'a CallAnswers,
        clock: Clock,
    ) -> Self {
        let mut clusters = other_namespaces;
        clusters.insert(&traced.root.metadata.namespace, traced.cluster);
        let namespaces = Namespaces::new(traced.cluster, clusters);
        let mut graph =
            Self { traced, calls: Vec::new(), called: BTreeMap::new(), namespaces, answers, clock };
        if !traced.cluster.may_read(Kind::Service) {
            return graph;
        }
        graph.calls = graph.collect_calls(traced.cluster, &graph.traced_callers());

        // Add one tier after the other, so that the limit leaves out the most distant Services.
        let mut tier = called_services(&graph.calls);
        while !tier.is_empty() {
            for service in std::mem::take(&mut tier) {
                let uid = service.metadata.uid.as_str();
                if graph.called.contains_key(uid) || graph.called.len() == MAX_CALLED_SERVICES {
                    continue;
                }
                let Some(scope) = graph.scope_of_application(service) else { continue };
                let calls = graph.collect_calls(scope.cluster, &callers_in(&scope));
                tier.extend(called_services(&calls));
                graph.called.insert(uid, Application { scope, calls });
            }
        }
        graph
    }

    /// Lists the information that is needed for the calls that are known so far.
    pub fn questions(&self) -> CallQuestions {
        let mut questions = CallQuestions::default();
        if !self.traced.cluster.may_read(Kind::Service) {
            return questions;
        }
        questions.namespaces = self.namespaces.wanted.clone();
        questions.namespaces.remove(&self.traced.root.metadata.namespace);
        questions.observed_pods = self.pods_to_observe();

        for application in self.called.values() {
            let namespace = application.scope.root.metadata.namespace.clone();
            add_questions_about(
                &application.scope,
                questions.by_namespace.entry(namespace).or_default(),
            );
        }
        // If a name or an address is unknown, its Service may be in another namespace.
        let calls_of_called = self.called.values().flat_map(|application| &application.calls);
        for call in self.calls.iter().chain(calls_of_called) {
            if matches!(call.target, Target::UnknownAddress) {
                let address = call.connection.map(|connection| connection.destination.ip());
                questions.unknown_addresses.extend(address);
            }
            let is_unknown_name = match call.target {
                Target::UnknownName => true,
                Target::Hidden { .. } => call.has_failed_lookup(),
                _ => false,
            };
            if is_unknown_name && names::may_mean_service(&call.host, &self.namespaces) {
                let namespace = call.pod.metadata.namespace.clone();
                let service = (Kind::Service, names::first_label(&call.host).to_owned());
                questions.by_namespace.entry(namespace).or_default().missing.push(service);
            }
        }
        for of_namespace in questions.by_namespace.values_mut() {
            of_namespace.missing.sort();
            of_namespace.missing.dedup();
            of_namespace.missing.truncate(2 * MAX_LOOKUPS);
        }
        questions
    }

    /// Returns the traced pods whose calls are followed.
    fn traced_callers(&self) -> Vec<&'a Object> {
        // An Ingress can lead to several workloads, although the trace shows the pods of only one.
        let mut workloads = BTreeSet::new();
        let mut callers = Vec::new();
        for (index, pod) in self.traced.pods.iter().enumerate() {
            let workload = &self.traced.cluster.top_level_owner(pod).metadata.uid;
            if workloads.insert(workload) || index < self.traced.max_pods {
                callers.push(*pod);
            }
            if callers.len() == MAX_CALLING_PODS {
                break;
            }
        }
        callers
    }

    fn collect_calls(&mut self, cluster: &'a Cluster, pods: &[&'a Object]) -> Vec<Call<'a>> {
        let nothing_observed = PodObservations::default();
        let mut calls = Vec::new();
        for pod in pods {
            let observations = self.answers.observations.get(&pod.metadata.uid);
            let observations = observations.unwrap_or(&nothing_observed);
            calls.extend(collect::calls_of(
                pod,
                cluster,
                &mut self.namespaces,
                observations,
                &self.clock,
            ));
        }
        calls
    }

    /// Returns the scope of the trace that explains the state of a called Service.
    fn scope_of_application(&self, service: &'a Object) -> Option<Scope<'a>> {
        let namespace = &service.metadata.namespace;
        let cluster = self.namespaces.get(namespace)?;
        let scope_of = |object: &Object| {
            Scope::of(cluster, &Key::new(object.kind, namespace, object.name()), 1)
        };
        let service_scope = scope_of(service)?;
        if live_pods_selected_by(&service_scope, service).next().is_some()
            || service.selector_labels().next().is_none()
        {
            return Some(service_scope);
        }

        // The Service has no pods. If a workload should have created them, then the trace of that
        // workload has the cause.
        let kinds = [Kind::Deployment, Kind::StatefulSet, Kind::DaemonSet].into_iter();
        let kinds =
            kinds.filter(|kind| kind.intermediate().is_none_or(|next| cluster.may_read(next)));
        let workload = kinds.flat_map(|kind| cluster.list(kind, namespace)).find(|workload| {
            workload.spec.replicas != Some(0) && template_matches_selector(workload, service)
        });
        workload.map_or(Some(service_scope), scope_of)
    }

    /// Returns the pods that may have made calls, and whose node is ready to report them.
    fn pods_to_observe(&self) -> BTreeSet<ObservedPod> {
        let called_pods =
            self.called.values().flat_map(|application| callers_in(&application.scope));
        let mut nodes = BTreeSet::new();
        let mut pods = BTreeSet::new();
        for pod in self.traced_callers().into_iter().chain(called_pods) {
            let node_name = &pod.spec.node_name;
            let node = self.traced.cluster.get_by_kind_and_name(Kind::Node, "", node_name);
            let is_node_ready = node.is_none_or(|node| node.has_true_condition("Ready"));
            let has_own_address = !pod.status.pod_ip.is_empty() && !pod.spec.host_network;
            if is_node_ready
                && has_own_address
                && (nodes.len() < MAX_NODES || nodes.contains(node_name))
            {
                nodes.insert(node_name);
                let namespace = pod.metadata.namespace.clone();
                let uid = pod.metadata.uid.clone();
                pods.insert(ObservedPod { node: node_name.clone(), namespace, uid });
            }
        }
        pods
    }
}

/// Returns the pods of a called application whose calls are followed. One pod is not enough,
/// because the requests that cause a call may have gone to another replica.
fn callers_in<'a>(scope: &Scope<'a>) -> Vec<&'a Object> {
    scope.pods.iter().copied().take(DEFAULT_PODS).collect()
}

fn called_services<'a>(calls: &[Call<'a>]) -> Vec<&'a Object> {
    let service_of = |call: &Call<'a>| match call.target {
        Target::Service { service, .. } => Some(service),
        _ => None,
    };
    calls.iter().filter_map(service_of).collect()
}

/// Adds the questions for the trace of a called application to `all`. Logs and the scheduler's
/// reasons are needed only if a pod is not ready, so a healthy application costs little.
fn add_questions_about(scope: &Scope<'_>, all: &mut Questions) {
    let Questions { pods, facts, logs, missing, .. } = scope.questions();
    for (node, pods) in facts {
        if all.facts.len() < MAX_NODES || all.facts.contains_key(&node) {
            all.facts.entry(node).or_default().extend(pods);
        }
    }
    if scope.pods.is_empty()
        || !scope.pods_shown_in_trace().all(|pod| pod.has_true_condition("Ready"))
    {
        all.pods.extend(pods.into_iter().filter(|pod| pod.pending_at.is_some()));
        all.logs.extend(logs);
        all.missing.extend(missing);
    }
}

#[cfg(test)]
mod tests;
