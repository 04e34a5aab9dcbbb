//! Describes the health of one container, as its probes and its `postStart` hook have found it.
//!
//! The runtime only knows whether a container's process is running. The pod worker also needs to
//! know whether the container is ready, and whether it must be killed.

/// The health of a running container, according to its probes and its `postStart` hook.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Health {
    /// Whether the readiness probe considers the container ready. `None` if the container has no
    /// readiness probe.
    pub ready: Option<bool>,
    /// Whether the startup probe has succeeded. `None` if the container has no startup probe.
    pub started: Option<bool>,
    /// Whether the container's `postStart` hook is still running or has failed.
    pub hook_pending: bool,
    /// The request to kill the container, if a probe or the hook has failed and requires that.
    pub kill_request: Option<KillRequest>,
}

/// A request to the pod worker to kill a container, because a probe or hook has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KillRequest {
    /// The message that tells the user why the container is killed.
    pub message: String,
    /// The kind of failure. It decides whether and when the container restarts.
    pub cause: KillCause,
    /// The failed probe's `terminationGracePeriodSeconds`. If it is set, it replaces the pod's
    /// grace period.
    pub grace_seconds: Option<i64>,
}

/// The reason why a container is killed although its pod keeps running.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KillCause {
    /// A startup or liveness probe has failed too often.
    FailedProbe,
    /// The `postStart` hook has failed.
    FailedHook,
    /// The agent has already begun to stop the container in order to restart it.
    BegunRestart,
}
