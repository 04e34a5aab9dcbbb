//! Reasons why a node ends a pod, with their status messages.

use std::time::Duration;

use jiff::Timestamp;
use skiff_api::{messages, reasons};

use crate::config::thresholds::EVICTION_GRACE;

/// Status reason of an evicted pod.
pub const EVICTED: &str = reasons::EVICTED;
/// Status reason of a pod that was preempted by a critical one.
pub const PREEMPTED: &str = reasons::PREEMPTING;
/// Status reason of a pod whose machine shut down.
pub const TERMINATED: &str = reasons::TERMINATED;

/// Reason why a node ends a pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Disruption {
    /// Resource pressure, or a disk limit that the pod exceeded.
    Evicted {
        /// The message.
        message: String,
        /// Maximum grace period.
        grace: Duration,
    },
    /// Preempted by a critical pod.
    Preempted,
    /// The machine shuts down.
    Shutdown {
        /// End of the pod's turn; `None` if the agent restarted and does not know it.
        until: Option<Timestamp>,
    },
}

/// Status message for a shutdown; as in the kubelet.
const SHUTDOWN_MESSAGE: &str = "Pod was terminated in response to imminent node shutdown.";

/// Status message of a preempted pod, and the message of its condition before; as in
/// the kubelet.
const PREEMPTED_MESSAGE: &str = "Preempted in order to admit critical pod";
const PREEMPTED_CONDITION: &str = "Pod was preempted by Kubelet to accommodate a critical pod.";

impl Disruption {
    /// The disruption for the message of a pod's condition.
    pub fn from_condition(message: &str) -> Self {
        match message {
            PREEMPTED_CONDITION => Self::Preempted,
            SHUTDOWN_MESSAGE => Self::Shutdown { until: None },
            other => Self::Evicted { message: other.to_owned(), grace: EVICTION_GRACE },
        }
    }

    /// The reason in the pod's status.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Evicted { .. } => EVICTED,
            Self::Preempted => PREEMPTED,
            Self::Shutdown { .. } => TERMINATED,
        }
    }

    /// The message in the pod's status.
    pub fn message(&self) -> &str {
        match self {
            Self::Evicted { message, .. } => message,
            Self::Preempted => PREEMPTED_MESSAGE,
            Self::Shutdown { .. } => SHUTDOWN_MESSAGE,
        }
    }

    /// Whether the pod has exceeded a disk limit of its own. It then gets no condition
    /// `DisruptionTarget`: a Job that ignores disruptions would repeat it forever.
    pub(crate) fn is_caused_by_disk_limit(&self) -> bool {
        messages::is_over_disk_limit(self.message())
    }

    /// The message of the condition `DisruptionTarget` while the pod ends.
    pub fn condition(&self) -> &str {
        match self {
            Self::Preempted => PREEMPTED_CONDITION,
            other => other.message(),
        }
    }
}
