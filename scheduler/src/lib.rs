//! The scheduler assigns a node to every pending pod, or reports why no node fits the pod.
//!
//! A new pod usually has no node, and no agent starts the pod until it has one. The scheduler first
//! *filters* out the nodes on which the pod cannot run. Then it *scores* the other nodes, and
//! *binds* the pod to the node with the highest score.
//!
//! The scheduler watches pods, nodes, namespaces, Services, PodDisruptionBudgets, claims, volumes
//! and StorageClasses. If the cluster needs them, it also watches the kinds of CSI, the Events
//! about claims, and NetworkPolicies.
//!
//! The scheduler writes bindings and Events. For an unschedulable pod, it writes the condition
//! `PodScheduled` and the nominated node. For a claim that waits for its first pod, it writes the
//! chosen volume or node. It also deletes the pods that are preempted.
//!
//! The code that decides does no I/O:
//!
//! - [`place::Placer`] takes a pod and the cached state of the cluster ([`cluster::Cluster`]). It
//!   returns the best node with its points, or the reasons why the nodes refuse the pod.
//! - [`filter`] and `assessment` contain the requirements, and [`score`] contains the preferences.
//! - [`preempt`] chooses the pods to evict for a pod that fits on no node.
//!
//! Three modules connect these decisions to the cluster:
//!
//! - `run` updates the cache from watches, and takes pods from the scheduling queue.
//! - `bind` writes the decisions to the API.
//! - `explain` tells a user why a pod has its node, or why it has no node.
//!
//! Two shortcuts keep decisions fast. A decision checks again only the nodes that have changed
//! (`assessment`). In a large cluster, it checks only a sample of the nodes (`sampling`).

#![cfg_attr(not(test), warn(clippy::arithmetic_side_effects))]

mod run;

pub mod cluster;
mod node_info;
mod pod_info;
mod resources;

pub mod place;

mod filter;
mod score;

mod assessment;
mod sampling;
mod topology;

mod affinity;
mod images;
mod network_policies;
mod resource_claims;
mod services;
mod spread;
mod volumes;

mod budgets;
pub mod preempt;

mod bind;
mod changes;
mod explain;
mod metrics;
mod queue;
mod remedy;
mod rollout;
#[cfg(test)]
mod testing;

pub use explain::explain_absence;
pub use run::{Explainer, Questions, run};

/// The name by which a pod selects this scheduler in `spec.schedulerName`.
pub(crate) const SCHEDULER_NAME: &str = "default-scheduler";
