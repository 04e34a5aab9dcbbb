//! Describes the health of one container, as its probes and its `postStart` hook have found it.
//!
//! The runtime only knows whether a container's process is running. The pod worker also needs to
//! know whether the container is ready, and whether it must be killed.

/// The health of a running container, according to its probes and its `postStart` hook.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Health {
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
pub struct KillRequest {
    /// The message of the Event that tells the user why the container is killed.
    pub message: String,
    /// The failed probe's `terminationGracePeriodSeconds`. If it is set, it replaces the pod's
    /// grace period.
    pub grace_seconds: Option<i64>,
}

impl KillRequest {
    /// The suffix of the Event message about a container that is killed after a failed probe. The
    /// pod worker removes the suffix if the container will not restart.
    ///
    /// A separate field in `KillRequest` would be simpler. But the struct is part of this crate's
    /// published API, so a new field would break code that uses the crate.
    pub(crate) const WILL_RESTART: &str = ", will be restarted";
}
