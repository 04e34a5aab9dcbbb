//! The reasons why a node stops a pod that nobody has deleted.
//!
//! A node stops a pod if resources run short, if a critical pod needs the room, or if the machine
//! shuts down. Kubernetes calls this a disruption. Users must be able to see why the pod stopped,
//! so each disruption has a reason and a message for the pod's status.

use std::time::Duration;

use jiff::Timestamp;
use skiff_api::{messages, reasons};

use crate::config::thresholds::EVICTION_GRACE;

/// The `status.reason` of a pod that the node has evicted.
pub(crate) const EVICTED: &str = reasons::EVICTED;
/// The `status.reason` of a pod that the node has stopped to make room for a critical pod.
pub(crate) const PREEMPTED: &str = reasons::PREEMPTING;
/// The `status.reason` of a pod that was stopped because its machine shut down.
pub(crate) const TERMINATED: &str = reasons::TERMINATED;

/// The reason why a node stops a pod that nobody has deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Disruption {
    /// The node is short of a resource, or the pod has exceeded one of its disk limits.
    Evicted {
        /// The message for the pod's status, which explains the eviction.
        message: String,
        /// The longest grace period that the pod's containers get.
        grace: Duration,
    },
    /// A critical pod needs the resources of this pod.
    Preempted,
    /// The machine is shutting down.
    Shutdown {
        /// The time by which the pod must have stopped. It is `None` if the agent has restarted and
        /// no longer knows that time.
        until: Option<Timestamp>,
    },
}

/// The `status.message` of a pod whose machine shuts down. The kubelet uses the same text.
const SHUTDOWN_MESSAGE: &str = "Pod was terminated in response to imminent node shutdown.";

/// The `status.message` of a preempted pod. The kubelet uses the same text.
const PREEMPTED_MESSAGE: &str = "Preempted in order to admit critical pod";
/// The message of a preempted pod's `DisruptionTarget` condition. The kubelet uses the same text.
const PREEMPTED_CONDITION: &str = "Pod was preempted by Kubelet to accommodate a critical pod.";

impl Disruption {
    /// Reconstructs the disruption from the message of a pod's `DisruptionTarget` condition.
    pub(crate) fn from_condition(message: &str) -> Self {
        match message {
            PREEMPTED_CONDITION => Self::Preempted,
            SHUTDOWN_MESSAGE => Self::Shutdown { until: None },
            other => Self::Evicted { message: other.to_owned(), grace: EVICTION_GRACE },
        }
    }

    /// Returns the value for the pod's `status.reason`.
    pub(crate) fn reason(&self) -> &'static str {
        match self {
            Self::Evicted { .. } => EVICTED,
            Self::Preempted => PREEMPTED,
            Self::Shutdown { .. } => TERMINATED,
        }
    }

    /// Returns the value for the pod's `status.message`.
    pub(crate) fn message(&self) -> &str {
        match self {
            Self::Evicted { message, .. } => message,
            Self::Preempted => PREEMPTED_MESSAGE,
            Self::Shutdown { .. } => SHUTDOWN_MESSAGE,
        }
    }

    /// Whether the pod is evicted because it has exceeded one of its own disk limits. Such a pod
    /// gets no `DisruptionTarget` condition. Otherwise, a Job that ignores disruptions would run
    /// the pod again forever.
    pub(crate) fn is_caused_by_disk_limit(&self) -> bool {
        messages::is_over_disk_limit(self.message())
    }

    /// Returns the message of the `DisruptionTarget` condition that the pod has while it is being
    /// stopped.
    pub(crate) fn condition(&self) -> &str {
        match self {
            Self::Preempted => PREEMPTED_CONDITION,
            other => other.message(),
        }
    }
}
