//! The scheduler's explanation of its decision about one pod.
//!
//! These types form the response to `GET …/pods/NAME/scheduling`, which `skiffctl why` prints.

use serde::{Deserialize, Serialize};

/// The scheduler suggests changes that would let an unschedulable pod run. If it knows no specific
/// fix for a problem, its suggestion consists of these words, followed by the problem.
pub const SOLVE_THIS: &str = "solve this";

/// Explains why the scheduler chose a pod's node, or why the pod has no node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Explanation {
    /// The scheduling state of the pod.
    pub verdict: Verdict,
    /// A summary in one or two sentences. For an unschedulable pod, this is the message of the
    /// pod's Event.
    pub message: String,
    /// The node that the pod is bound to, or the node where preemption is making room for the pod.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The time of the scheduler's decision, in RFC 3339 format.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub decided_at: Option<String>,
    /// The total number of nodes in the cluster.
    pub nodes: usize,
    /// The number of suitable nodes that the scheduler had found when it stopped searching.
    pub fitting: usize,
    /// The nodes with the highest scores, in descending order. The first is the chosen node.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ranking: Vec<RankedNode>,
    /// All nodes that cannot run the pod, each with the reasons.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub refused: Vec<RefusedNode>,
    /// Suggested changes that would allow the pod to run. Each change is sufficient on its own.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<String>,
}

/// State of a pod, as the scheduler sees it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// The pod is bound to a node.
    Scheduled,
    /// The pod does not fit on any node.
    Unschedulable,
    /// The pod fits on a node now, but only the scheduler's next attempt will decide.
    Schedulable,
    /// Other pods are terminating to make room for the pod.
    Preempting,
    /// The pod has scheduling gates, so it cannot be scheduled yet.
    Gated,
    /// This scheduler ignores the pod, because the pod needs no decision or belongs to another
    /// scheduler.
    #[default]
    Ignored,
}

/// A node that fits the pod, together with the node's score.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RankedNode {
    /// The node's name.
    pub name: String,
    /// The node's total score, which is the weighted sum of its points from all scoring rules.
    pub score: i64,
    /// The points that each scoring rule gave to the node.
    pub points: Vec<Points>,
}

/// The points, from 0 to 100, that one scoring rule gave to a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Points {
    /// The name of the Kubernetes scheduler plug-in that corresponds to the scoring rule.
    pub plugin: String,
    /// The rule's points are multiplied by this factor in the node's score.
    pub weight: i64,
    /// The points, from 0 to 100, that one of the scheduler's scoring rules gave to a node. They
    /// are not yet multiplied by the rule's weight.
    pub points: i64,
}

/// A node that cannot run the pod.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusedNode {
    /// The node's name.
    pub name: String,
    /// All reasons why the pod cannot run on this node.
    pub reasons: Vec<Reason>,
}

/// The reason why one of the scheduler's filters rejects a node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Reason {
    /// The name of the Kubernetes scheduler plug-in that corresponds to the filter.
    pub plugin: String,
    /// Why the pod cannot run on the node, in the same words as in the scheduler's Events.
    pub message: String,
    /// A suggested change that would remove this obstacle to running the pod on the node.
    pub change: String,
}
