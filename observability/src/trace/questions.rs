//! The facts that a trace needs besides its objects. The API server gathers them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use skiff_api::scheduling::Explanation;

use super::{MAX_NODES, Scope, network};
use crate::facts::{Facts, Wanted};
use crate::kind::Kind;
use crate::traffic::{Reports, Revisions};

/// The other namespaces that have an object of some kind and name.
pub type Elsewhere = BTreeMap<(Kind, String), Vec<String>>;

/// Facts to get from the scheduler and the nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Questions {
    /// Pods for the scheduler to explain.
    pub pods: Vec<PodQuestion>,
    /// Nodes to ask for reports.
    pub nodes: Vec<String>,
    /// The revisions that their rules should have.
    pub revisions: Revisions,
    /// Pods to ask their nodes about.
    pub facts: Wanted,
    /// Logs to read: pod, container, and whether that of its previous run.
    pub logs: Vec<(String, String, bool)>,
    /// Objects to look for in other namespaces.
    pub missing: Vec<(Kind, String)>,
}

/// A pod for the scheduler to explain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodQuestion {
    /// Its name.
    pub name: String,
    /// Its UID, the key of the answer.
    pub uid: String,
    /// Its revision while it has no node: each change may change the answer.
    pub pending_at: Option<u64>,
}

/// Answers to [`Questions`]. Any may be missing or outdated.
#[derive(Debug, Default)]
pub struct Answers {
    /// The scheduler's reasons by pod UID.
    pub explanations: BTreeMap<String, Explanation>,
    /// The nodes' reports.
    pub reports: Reports,
    /// The sockets and images of pods.
    pub facts: Facts,
    /// The last lines of logs by pod and container, if the user may read them.
    pub logs: BTreeMap<(String, String), String>,
    /// The namespaces that have the missing objects, as far as the user may know.
    pub elsewhere: Elsewhere,
    /// The address of cluster DNS.
    pub dns: Option<IpAddr>,
    /// Whether the answers to newer questions are on their way.
    pub is_pending: bool,
    /// The current time.
    pub now: Option<jiff::Timestamp>,
}

impl Answers {
    /// Takes all of `new` but the explanations. Passes that were reported before keep their times.
    pub fn update(&mut self, mut new: Self) {
        for (node, report) in &mut new.reports {
            if let (Ok(report), Some(Ok(earlier))) = (report, self.reports.get(node)) {
                report.keep_pass_times_from(earlier);
            }
        }
        *self = Self { explanations: std::mem::take(&mut self.explanations), ..new };
    }
}

impl Scope<'_> {
    /// The facts that the trace needs besides objects.
    pub fn questions(&self) -> Questions {
        let pods = self.followed_pods().map(|pod| PodQuestion {
            name: pod.name().to_owned(),
            uid: pod.metadata.uid.clone(),
            pending_at: pod.spec.node_name.is_empty().then_some(pod.marks.modified.revision),
        });
        let facts = network::pods_needing_facts(self);
        let mut questions = Questions { pods: pods.collect(), facts, ..Questions::default() };
        questions.missing =
            [network::missing_network_objects(self), self.missing_referenced_objects()].concat();
        questions.logs = self.logs_to_read();
        for service in self.services.iter().filter(|service| service.cluster_ip().is_some()) {
            let of_service = network::required_rule_revisions(self.cluster, service);
            let newest = &mut questions.revisions;
            *newest = Revisions {
                services: newest.services.max(of_service.services),
                slices: newest.slices.max(of_service.slices),
            };
        }
        if questions.revisions != Revisions::default() || self.root.kind.is_route() {
            let hosts = self.followed_pods().map(|pod| pod.spec.node_name.as_str());
            let hosts: BTreeSet<&str> = hosts.filter(|node| !node.is_empty()).collect();
            let (mut nodes, others): (Vec<_>, Vec<_>) =
                self.cluster.agents().partition(|node| hosts.contains(node));
            // A user who may not list nodes still knows those of the pods.
            if self.cluster.list(Kind::Node, "").next().is_none() {
                nodes.extend(hosts);
            }
            questions.nodes =
                nodes.into_iter().chain(others).take(MAX_NODES).map(str::to_owned).collect();
        }
        questions
    }
}
