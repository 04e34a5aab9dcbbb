//! Describes why the node's admission checks have rejected a pod.

use std::borrow::Cow;

/// The reason why this node rejects a pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// The reason for the pod's status, spelled as in Kubernetes, such as `OutOfcpu`.
    pub reason: Cow<'static, str>,
    /// The explanation for the user, which appears in the pod's status.
    pub message: String,
}

impl Refusal {
    /// Creates a refusal with this reason and message.
    pub fn new(reason: impl Into<Cow<'static, str>>, message: impl Into<String>) -> Self {
        Self { reason: reason.into(), message: message.into() }
    }
}
