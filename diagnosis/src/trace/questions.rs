//! The information that `skiffctl trace` needs in addition to API objects, such as container logs
//! and the traffic reports of nodes.
//!
//! `Questions` lists the information that is needed. The API server fetches it, and returns it as
//! `Answers`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use skiff_api::scheduling::Explanation;

use super::{Clock, MAX_NODES, Scope, network};
use crate::cluster::Cluster;
use crate::facts::{Facts, Wanted};
use crate::kind::Kind;
use crate::traffic::{self, Reports, Revisions};

/// Maps the kind and name of each missing object to the other namespaces that contain such an
/// object.
pub type Elsewhere = BTreeMap<(Kind, String), Vec<String>>;

/// The information needed for one `skiffctl trace` report, such as scheduling explanations and
/// container logs. The API server must fetch it from the scheduler and the nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Questions {
    /// The pods whose placement the scheduler should explain.
    pub pods: Vec<PodQuestion>,
    /// The names of the nodes to ask for traffic reports.
    pub nodes: Vec<String>,
    /// The store revisions of the latest changes to the traced Services and their EndpointSlices. A
    /// node's forwarding rules are up to date if they include these changes.
    pub revisions: Revisions,
    /// The pods whose listening ports and images are needed. The API server should ask the nodes
    /// for them.
    pub facts: Wanted,
    /// The container logs to read. Each item contains the pod's name, the container's name, and
    /// whether to read the log of the container's previous run.
    pub logs: Vec<(String, String, bool)>,
    /// The kinds and names of missing objects, which should be searched for in other namespaces.
    pub missing: Vec<(Kind, String)>,
}

/// Identifies a pod whose placement the scheduler should explain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodQuestion {
    /// The pod's name.
    pub name: String,
    /// The pod's UID, which is also the key in [`Answers::explanations`].
    pub uid: String,
    /// The pod's revision if the pod has no node yet, or `None` if it is scheduled. When a pending
    /// pod changes, this value changes too, so that the scheduler is asked for a new explanation.
    pub pending_at: Option<u64>,
}

/// The information that the API server has fetched for a `skiffctl trace` report, such as container
/// logs and the scheduler's explanations. [`Questions`] lists what to fetch. Any part may be
/// missing or outdated.
#[derive(Debug, Default)]
pub struct Answers {
    /// The scheduler's explanation for each pod, keyed by the pod's UID.
    pub explanations: BTreeMap<String, Explanation>,
    /// The nodes' reports about their Service rules and traffic.
    pub reports: Reports,
    /// The listening sockets and the images of pods, as their nodes report them.
    pub facts: Facts,
    /// The last lines of container logs, keyed by pod name and container name. The map contains
    /// only logs that the user may read.
    pub logs: BTreeMap<(String, String), String>,
    /// The traced objects may refer to objects that do not exist in their namespace. For each such
    /// reference, this map lists the other namespaces that have an object of that kind and name.
    /// Only objects that the user may see are included.
    pub elsewhere: Elsewhere,
    /// The IP address of the cluster's DNS Service.
    pub dns: Option<IpAddr>,
    /// Whether the API server is still fetching new information, because the report's needs (see
    /// [`Questions`]) no longer match this struct.
    pub is_pending: bool,
    /// The current time.
    pub clock: Clock,
}

impl Answers {
    /// Returns whether these answers from a poll of the nodes lead to the same diagnosis of the
    /// objects in `cluster` as the `earlier` answers, except for the packet counts. `wanted` has
    /// the revisions of the diagnosed Services.
    pub fn confirm(&self, earlier: &Self, cluster: &Cluster, wanted: Revisions) -> bool {
        self.has_same_findings(earlier)
            && traffic::reports_confirm(&self.reports, &earlier.reports, cluster, wanted)
    }

    /// Returns whether each Service in `cluster` has the same packet counts in both answers.
    pub fn has_same_packet_counts(&self, earlier: &Self, cluster: &Cluster) -> bool {
        cluster.list(Kind::Service, "").all(|service| {
            traffic::packets_by_endpoint(&self.reports, service)
                == traffic::packets_by_endpoint(&earlier.reports, service)
        })
    }

    /// Compares everything that a poll fetches, except for the traffic reports and the scheduler's
    /// explanations.
    pub(super) fn has_same_findings(&self, earlier: &Self) -> bool {
        // No `..` here: each new field gets a decision.
        let Self {
            facts,
            logs,
            elsewhere,
            dns,
            explanations: _,
            reports: _,
            is_pending: _,
            clock: _,
        } = self;
        *facts == earlier.facts
            && *logs == earlier.logs
            && *elsewhere == earlier.elsewhere
            && *dns == earlier.dns
    }

    /// Replaces the fetched information by `new`, but keeps the scheduler's explanations.
    ///
    /// A node's report says when the node loaded each version of its Service rules. If the previous
    /// report already listed a version, the load time that was computed then is kept.
    pub fn update(&mut self, mut new: Self) {
        for (node, report) in &mut new.reports {
            if let Ok(report) = report
                && let Some(Ok(earlier)) = self.reports.get(node)
            {
                report.copy_rule_load_times_from(earlier);
            }
        }
        *self = Self { explanations: std::mem::take(&mut self.explanations), ..new };
    }
}

impl Scope<'_> {
    /// Lists the information that the `skiffctl trace` report needs in addition to API objects,
    /// such as container logs and the traffic reports of nodes.
    pub fn questions(&self) -> Questions {
        let pods = self.pods_shown_in_trace().map(|pod| PodQuestion {
            name: pod.name().to_owned(),
            uid: pod.metadata.uid.clone(),
            pending_at: pod.spec.node_name.is_empty().then_some(pod.marks.modified.revision),
        });
        let facts = network::pods_to_query_for_sockets_and_images(self);
        let mut questions = Questions { pods: pods.collect(), facts, ..Questions::default() };
        questions.missing =
            [network::missing_network_objects(self), self.missing_referenced_objects()].concat();
        questions.logs = self.logs_to_read();
        for service in self.services.iter().filter(|service| service.cluster_ip().is_some()) {
            let of_service = network::required_rule_revisions(self.cluster, service);
            questions.revisions = questions.revisions.including(of_service);
        }
        if questions.revisions != Revisions::default() || self.root.kind.is_route() {
            let hosts = self.pods_shown_in_trace().map(|pod| pod.spec.node_name.as_str());
            let hosts: BTreeSet<&str> = hosts.filter(|node| !node.is_empty()).collect();
            // At most `MAX_NODES` nodes are asked for traffic reports, so put the nodes that run
            // the traced pods first.
            let (mut nodes, others): (Vec<_>, Vec<_>) =
                self.cluster.agents().partition(|node| hosts.contains(node));
            // If the user may not list Nodes, the cache contains none. In that case, use the node
            // names from the pods' `spec.nodeName`.
            if self.cluster.list(Kind::Node, "").next().is_none() {
                nodes.extend(hosts);
            }
            questions.nodes =
                nodes.into_iter().chain(others).take(MAX_NODES).map(str::to_owned).collect();
        }
        questions
    }
}
