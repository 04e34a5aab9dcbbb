//! The observed state of a pod on this node.
//!
//! To decide what to do next, a worker must know which containers exist, what has failed recently,
//! and which jobs are still running. [`Observed`] collects these facts as plain data.
//! [`super::plan`] and [`super::status`] read that data, so they never have to call the container
//! runtime. This module imports no other part of [`super`].
//!
//! A restart does not reuse the old container. It creates a new container in the runtime, which is
//! called an [`Attempt`]. This module also computes the back-off between two attempts.
//!
//! Facts that must survive a restart of the agent are stored in the labels of the containers, or in
//! a file (see `apply/stop_record.rs`). Other facts, such as the number of failed image pulls, are
//! lost in a restart. The only effect is that a failed step is retried at another time.

mod disruption;
pub(super) mod fields;
mod refusal;
mod resize;

use std::collections::BTreeMap;
use std::net::IpAddr;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{
    Container as ContainerSpec, ContainerState, ContainerStateTerminated, ContainerStatus, Pod,
};
use skiff_api::reasons;
use skiff_util::clock::later;

use crate::probe::{Health, KillCause, KillRequest};
use crate::runtime::{Container, State, User, labels};

pub(crate) use disruption::{Disruption, EVICTED, PREEMPTED, TERMINATED};
pub use refusal::Refusal;
pub(crate) use resize::{PendingResize, restart_key};

/// The `status.reason` of a pod that has run for longer than its `activeDeadlineSeconds`.
pub(crate) const DEADLINE_EXCEEDED: &str = reasons::DEADLINE_EXCEEDED;

/// The recorded reason when a container is killed after a failed postStart hook.
pub(super) const FAILED_HOOK: &str = reasons::FAILED_POST_START_HOOK;

/// The exit code of a process that was killed by `SIGKILL`: 128 plus the signal's number 9.
pub(super) const SIGKILL_EXIT_CODE: i32 = 137;

/// Everything that a worker has observed about its pod on this node.
#[derive(Debug, Clone, Default)]
pub(crate) struct Observed {
    /// The pod's newest sandbox, which may be running or may have exited.
    pub sandbox: Option<Attempt>,
    /// The pod's IP addresses. The list is empty until the pod is connected to the network.
    pub ips: Vec<IpAddr>,
    /// All runs of each container, by container name. Each restart adds a new run. The oldest run
    /// comes first.
    pub containers: BTreeMap<String, Vec<Attempt>>,
    /// The last failure to start each container, by container name.
    pub failures: BTreeMap<String, Failure>,
    /// The last failure to set up the pod's volumes, sandbox or network.
    pub setup_failure: Option<Failure>,
    /// The results of probes and postStart hooks, by container id.
    pub health: BTreeMap<String, Health>,
    /// The reason why the node has refused to admit the pod, if any.
    pub refused: Option<Refusal>,
    /// The reason why the node is stopping the pod, if any. An example is an eviction.
    pub disruption: Option<Disruption>,
    /// The reason why a requested resize of the pod cannot happen now, if any.
    pub resize_pending: Option<PendingResize>,
    /// The last failure to change the resource limits of each container, by container name.
    pub resize_failures: BTreeMap<String, Failure>,
    /// The operation in progress for each container, by container name. Examples are a start and a
    /// stop. The key [`labels::SANDBOX`] is for an operation on the sandbox, the volumes, the
    /// network or the whole pod.
    pub busy: BTreeMap<String, Work>,
    /// The time at which this node noticed that the pod is terminating.
    pub ending_since: Option<Timestamp>,
    /// Whether the pod is behind a Service. The value is determined once, when the agent notices
    /// that the pod is terminating.
    pub served: bool,
    /// Whether the pod was completely removed from this node.
    pub cleaned: bool,
}

/// One run of a container. Each restart of the container is a new attempt.
#[derive(Debug, Clone, PartialEq)]
pub struct Attempt {
    /// The Docker container for this run of the pod's container, as the container runtime reports
    /// it.
    pub container: Container,
    /// The number of earlier attempts of the same container.
    pub number: u32,
    /// The number of times in a row that the container has crashed and restarted before this run.
    /// The delay before the next restart grows with this number.
    pub crashes: u32,
    /// Identifies the sandbox in which this container was started. A pod's first sandbox has the
    /// number 0, and each replacement gets a higher number.
    pub sandbox: u32,
    /// The termination message that the container has left. It is empty until the worker has read
    /// it.
    pub message: String,
    /// The user of the container's first process, or `None` if the user is not known yet.
    pub user: Option<User>,
}

/// The kind of job that is running for a container or for the sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Work {
    /// The agent is starting the container, or is setting up the pod's sandbox.
    Starting,
    /// The agent is changing the container's resource limits.
    Resizing,
    /// The agent is stopping the container. The timestamp is the end of the grace period.
    Stopping(Timestamp),
    /// The agent is removing the pod's sandbox or the whole pod. This variant is also used while
    /// the agent updates the files in the pod's volumes.
    Clearing,
}

/// The last failure of a step that the worker retries, such as an image pull.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failure {
    /// The reason as Kubernetes spells it, such as `ErrImagePull`.
    pub reason: &'static str,
    /// The error message of the failed operation, such as an image pull or a container's start.
    pub message: String,
    /// The time at which the operation, such as an image pull, last failed.
    pub at: Timestamp,
    /// The number of times in a row that the operation, such as an image pull, has failed.
    pub count: u32,
}

/// The length of the quiet period, without a crash, that resets a container's restart delay. If a
/// container runs for this long, its earlier crashes no longer count for the back-off.
pub const QUIET: SignedDuration = SignedDuration::from_mins(10);
/// The back-off after the first failure.
pub(crate) const BACK_OFF_MIN: SignedDuration = SignedDuration::from_secs(10);
/// The longest back-off, however many failures there were.
pub(crate) const BACK_OFF_MAX: SignedDuration = SignedDuration::from_mins(5);
/// After a failed image pull or postStart hook, the status shows the error for this long. Then the
/// status shows the back-off.
pub(crate) const PULL_ERROR_SHOWN: SignedDuration = SignedDuration::from_secs(3);

/// A container without a probe must run for this long before it counts as ready.
///
/// The kubelet has no such setting, but it polls containers only once a second. So it reports
/// `Ready` up to a second after the start, and hardly ever for a container that exits at once.
/// Deployments rely on that delay. Without it, a broken image that is ready for a few milliseconds
/// would replace a working pod. The phase `Running` and the status field `started` are not delayed.
pub(crate) const SETTLED: SignedDuration = SignedDuration::from_secs(1);

/// The rules for the back-off before a container is restarted.
#[derive(Clone, Copy)]
struct BackOffRules {
    /// If a container runs for this long, its earlier crashes no longer count.
    reset_after: SignedDuration,
    /// Whether the back-off doubles with each crash.
    delay_doubles: bool,
    /// Whether it counts as a crash if somebody kills the container with `kill -9`.
    kill_is_crash: bool,
}

impl BackOffRules {
    /// The default rules for the delay before a crashed container restarts. They are the same as in
    /// Kubernetes.
    const KUBERNETES: Self = Self { reset_after: QUIET, delay_doubles: true, kill_is_crash: true };
    /// The restart delay rules for a container that must restart quickly, such as the mesh proxy.
    /// The delay stays steady instead of doubling. A container selects these rules with the label
    /// value [`labels::STEADY`].
    const STEADY: Self = Self {
        reset_after: SignedDuration::from_secs(1),
        delay_doubles: false,
        kill_is_crash: false,
    };
}

/// Returns the back-off after `count` consecutive failures. It starts at 10 seconds, and doubles
/// with each failure up to 5 minutes.
pub(crate) fn back_off(count: u32) -> SignedDuration {
    if count == 0 {
        return SignedDuration::ZERO;
    }
    let factor = 2i32.saturating_pow(count - 1);
    let delay = BACK_OFF_MIN.checked_mul(factor).unwrap_or(BACK_OFF_MAX);
    delay.min(BACK_OFF_MAX)
}

/// Returns the end of a delay that started at `since` and lasts for `wait`. Returns `None` if the
/// delay is over.
///
/// If `since` is in the future, the clock was set back. The delay then counts as over, because
/// waiting for the clock to catch up could take days.
pub(crate) fn waits_until(
    since: Timestamp,
    wait: SignedDuration,
    now: Timestamp,
) -> Option<Timestamp> {
    if since > now {
        return None;
    }
    let end = later(since, wait);
    if end > now { Some(end) } else { None }
}

impl Failure {
    /// Returns whether this is a failure to get a container's image, such as a failed pull or an
    /// invalid image name. An Event about such a failure has already been recorded.
    pub(crate) fn is_of_image(&self) -> bool {
        matches!(
            self.reason,
            reasons::ERR_IMAGE_PULL | reasons::ERR_IMAGE_NEVER_PULL | reasons::INVALID_IMAGE_NAME
        )
    }

    /// Returns the time when the failed operation may be retried, or `None` if it may be retried
    /// now. Examples are an image pull and a container's start.
    ///
    /// Image pulls use the full back-off. Other operations are retried at least every 20 seconds,
    /// because a change in the API or on the node may remove the cause.
    pub(crate) fn waits_until(&self, now: Timestamp) -> Option<Timestamp> {
        let wait = match self.reason {
            reasons::ERR_IMAGE_PULL | reasons::INVALID_IMAGE_NAME => back_off(self.count),
            _ => back_off(self.count).min(SignedDuration::from_secs(20)),
        };
        waits_until(self.at, wait, now)
    }
}

impl Attempt {
    /// Returns the runtime's error message if this run of the container has failed to start.
    pub(super) fn start_error(&self) -> Option<&str> {
        match &self.container.state {
            State::Exited { started: None, error, .. } if !error.is_empty() => Some(error),
            _ => None,
        }
    }

    /// Describes `container` as one run of a pod's container. The run's number, its count of
    /// crashes and its sandbox's number are read from the container's labels.
    pub fn new(container: Container) -> Self {
        let number_in_label = |key| container.label(key).parse().unwrap_or(0);
        Self {
            number: number_in_label(labels::ATTEMPT),
            crashes: number_in_label(labels::CRASHES),
            sandbox: number_in_label(labels::SANDBOX_ATTEMPT),
            message: String::new(),
            user: None,
            container,
        }
    }

    /// Returns the ID that the container runtime has given to this container.
    pub fn id(&self) -> &str {
        &self.container.id
    }

    /// Returns the entry of the pod's status that describes this run of the container. Returns
    /// `None` if there is no entry, or if the entry has the container ID of another run.
    pub(super) fn status_in<'a>(&self, pod: &'a Pod) -> Option<&'a ContainerStatus> {
        let status = container_status_in_api(pod, self.container.label(labels::CONTAINER))?;
        let id_in_status = status.container_id.as_ref()?.strip_prefix("docker://")?;
        if id_in_status == self.id() { Some(status) } else { None }
    }

    /// Returns the state that the pod's status reports for this run of the container, if any.
    pub(super) fn state_in<'a>(&self, pod: &'a Pod) -> Option<&'a ContainerState> {
        self.status_in(pod)?.state.as_ref()
    }

    /// Returns whether this container is currently running.
    pub fn is_running(&self) -> bool {
        self.container.is_running()
    }

    /// Returns whether `other` is an outdated view of the same container. It is outdated if it
    /// shows the container as running, while this value shows an exit. This happens if the
    /// runtime's event about the exit arrives before the response to an earlier request.
    fn is_newer_than(&self, other: &Self) -> bool {
        match (&self.container.state, &other.container.state) {
            (State::Exited { finished, .. }, State::Running { started, .. }) => {
                self.id() == other.id() && started <= finished
            }
            _ => false,
        }
    }

    /// Returns the time at which the container started, or `None` if the container is not running.
    pub fn started(&self) -> Option<Timestamp> {
        match self.container.state {
            State::Running { started, .. } => Some(started),
            State::Created | State::Exited { .. } => None,
        }
    }

    /// Returns the time at which the container exited, or `None` if it has not exited.
    pub(super) fn finished(&self) -> Option<Timestamp> {
        match self.container.state {
            State::Exited { finished, .. } => Some(finished),
            State::Created | State::Running { .. } => None,
        }
    }

    /// Returns the container's exit code, or `None` if the container has not exited.
    pub fn exit_code(&self) -> Option<i32> {
        match self.container.state {
            State::Exited { exit_code, .. } => Some(exit_code),
            State::Created | State::Running { .. } => None,
        }
    }

    /// Returns whether this run of the container resets the restart delay, so that earlier crashes
    /// no longer count. A long enough run does so. A `SIGKILL` does so too, unless the container's
    /// back-off rules treat it as a crash.
    fn resets_back_off(&self) -> bool {
        let rules = self.restart_delay_rules();
        let State::Exited { exit_code, oom_killed, started, finished, .. } = self.container.state
        else {
            return false;
        };

        let was_killed = exit_code == SIGKILL_EXIT_CODE && !oom_killed;
        if was_killed && !rules.kill_is_crash {
            return true;
        }
        started.is_some_and(|started| finished.duration_since(started) >= rules.reset_after)
    }

    /// Returns the rules for the delay before this container restarts. They are Kubernetes' rules,
    /// unless the container's label `labels::BACK_OFF` asks for a short delay that does not grow.
    fn restart_delay_rules(&self) -> BackOffRules {
        match self.container.label(labels::BACK_OFF) {
            labels::STEADY => BackOffRules::STEADY,
            _ => BackOffRules::KUBERNETES,
        }
    }

    /// Returns whether this Docker container was created from the given version of the container's
    /// spec. If not, the spec has changed since, and the earlier crashes no longer count for the
    /// restart delay.
    pub(crate) fn is_made_from(&self, container: &ContainerSpec) -> bool {
        self.container.label(labels::SPEC_HASH) == spec_hash(container)
    }

    /// Returns the count of consecutive crashes that the container will have in its next run. This
    /// count determines the restart delay. `next` is the container's spec for that run.
    pub(crate) fn crashes_of_next(&self, next: &ContainerSpec) -> u32 {
        // If the container's spec has changed, for example to a new image, forget its earlier
        // crashes.
        if !self.is_made_from(next) {
            return 0;
        }
        if self.resets_back_off() || !self.restart_delay_rules().delay_doubles {
            return 1;
        }
        self.crashes + 1
    }

    /// Returns the back-off between the exit of this container and its restart with the spec
    /// `next`.
    fn delay_before_successor(&self, next: &ContainerSpec) -> SignedDuration {
        if !self.is_made_from(next) || self.resets_back_off() {
            return SignedDuration::ZERO;
        }
        back_off(self.crashes)
    }
}

impl Observed {
    /// Creates the observed state from a pod's Docker containers. They are grouped by their name in
    /// the pod's spec. Each group is sorted from the oldest run to the newest.
    pub(crate) fn new(containers: impl IntoIterator<Item = Container>) -> Self {
        let mut observed = Self::default();
        for container in containers {
            observed.insert(container);
        }
        observed
    }

    /// Adds a container, or updates the state of a known container. An outdated state is ignored.
    pub(crate) fn insert(&mut self, container: Container) {
        let name = container.label(labels::CONTAINER).to_owned();
        let attempt = Attempt::new(container);
        if name == labels::SANDBOX {
            self.insert_sandbox(attempt);
        } else {
            self.insert_container_run(name, attempt);
        }
    }

    /// Records `sandbox` as the pod's current sandbox. Does nothing if a newer sandbox, or a newer
    /// state of the same sandbox, is already recorded.
    fn insert_sandbox(&mut self, sandbox: Attempt) {
        if let Some(known) = &self.sandbox
            && (known.number > sandbox.number || known.is_newer_than(&sandbox))
        {
            return;
        }
        self.sandbox = Some(sandbox);
    }

    /// Adds one run of the container `name` to the list of its runs. If that run is already in the
    /// list, updates its state instead.
    fn insert_container_run(&mut self, name: String, attempt: Attempt) {
        let attempts = self.containers.entry(name).or_default();
        let Some(known) = attempts.iter_mut().find(|known| known.id() == attempt.id()) else {
            attempts.push(attempt);
            attempts.sort_by_key(|attempt| attempt.number);
            return;
        };
        if known.is_newer_than(&attempt) {
            return;
        }

        // Update the container's state, but keep its termination message and its user. The new data
        // from the runtime lacks these two values, because the agent reads them separately.
        let message = std::mem::take(&mut known.message);
        let user = known.user.take();
        *known = Attempt { message, user, ..attempt };
    }

    /// Forgets the container or sandbox with this id, because it no longer exists in the runtime.
    pub(crate) fn remove(&mut self, id: &str) {
        if self.sandbox.as_ref().is_some_and(|sandbox| sandbox.id() == id) {
            self.sandbox = None;
            self.ips.clear();
        }
        for attempts in self.containers.values_mut() {
            attempts.retain(|attempt| attempt.id() != id);
        }
        self.containers.retain(|_, attempts| !attempts.is_empty());
        self.health.remove(id);
    }

    /// Forgets all failures to set up the pod, and to start or resize its containers. These
    /// operations are then retried at once, without a back-off.
    pub(crate) fn forget_failures(&mut self) {
        self.failures.clear();
        self.resize_failures.clear();
        self.setup_failure = None;
    }

    /// Finds the run of a container that has the Docker ID `id`. Returns the container's name in
    /// the pod's spec, together with that run.
    pub(crate) fn find(&self, id: &str) -> Option<(&str, &Attempt)> {
        for (name, attempts) in &self.containers {
            if let Some(attempt) = attempts.iter().find(|attempt| attempt.id() == id) {
                return Some((name.as_str(), attempt));
            }
        }
        None
    }

    /// Returns the most recent run of the container `name`. Each restart is a new run.
    pub(crate) fn latest(&self, name: &str) -> Option<&Attempt> {
        self.containers.get(name)?.last()
    }

    /// Returns the exit code from the most recent run of the container `name`, or `None` if that
    /// run has not exited.
    pub(super) fn exit_code(&self, pod: &Pod, name: &str) -> Option<i32> {
        if let Some(attempt) = self.latest(name) {
            return attempt.exit_code();
        }
        // If a user has removed the container, the pod's status still shows how it exited.
        let (_, exit_code) = known_end(pod, name)?;
        Some(exit_code)
    }

    /// Call this after the system clock was set back by `jump`. It moves the deadlines of the
    /// containers that are being stopped by the same amount. Otherwise these deadlines would seem
    /// too late, and the agent would begin the stops again, including the preStop hooks.
    pub(super) fn shift_stop_deadlines(&mut self, jump: SignedDuration) {
        for work in self.busy.values_mut() {
            if let Work::Stopping(until) = work {
                *until = later(*until, jump);
            }
        }
    }

    /// Returns the run of the container `name` that came before its most recent restart.
    pub(crate) fn previous(&self, name: &str) -> Option<&Attempt> {
        self.containers.get(name)?.iter().rev().nth(1)
    }

    /// Returns the pod's sandbox if the sandbox is running.
    pub(crate) fn live_sandbox(&self) -> Option<&Attempt> {
        self.sandbox.as_ref().filter(|sandbox| sandbox.is_running())
    }

    /// Returns the newest attempt of the container `name`, if it was started in the currently
    /// running sandbox.
    pub(crate) fn current(&self, name: &str) -> Option<&Attempt> {
        let sandbox = self.live_sandbox()?;
        self.latest(name).filter(|attempt| attempt.sandbox == sandbox.number)
    }

    /// Returns all running containers of the pod, each with its name in the pod's spec. The sandbox
    /// is not included.
    pub(crate) fn running(&self) -> impl Iterator<Item = (&str, &Attempt)> {
        self.containers.iter().flat_map(|(name, attempts)| {
            attempts
                .iter()
                .filter(|attempt| attempt.is_running())
                .map(move |attempt| (name.as_str(), attempt))
        })
    }

    /// Whether any container of the pod is running. The sandbox does not count.
    pub(super) fn has_running_containers(&self) -> bool {
        self.running().next().is_some()
    }

    /// Returns whether the agent is currently starting one of the pod's containers, or setting up
    /// its sandbox.
    pub(super) fn has_start_job(&self) -> bool {
        self.busy.values().any(|work| *work == Work::Starting)
    }

    /// Returns the back-off between the exit of `attempt` and the next run of `container`.
    pub(super) fn restart_delay(
        &self,
        container: &ContainerSpec,
        attempt: &Attempt,
    ) -> SignedDuration {
        let delay_after_crash = attempt.delay_before_successor(container);
        let was_stopped_by_agent =
            self.kill_request(attempt).is_some() && !self.has_failed_hook(attempt);
        if !was_stopped_by_agent || delay_after_crash.is_zero() {
            return delay_after_crash;
        }

        // After a failed probe, the kubelet decides on the back-off while the container is still
        // running. So it sees only the exit before this one. As a result, its back-off is one step
        // shorter, and there is none if that earlier exit is long enough ago.
        let delay = back_off(attempt.crashes.saturating_sub(1));
        let previous_exit = self.previous(&container.name).and_then(Attempt::finished);
        match previous_exit.zip(attempt.finished()) {
            Some((previous, latest)) if latest.duration_since(previous) >= delay => {
                SignedDuration::ZERO
            }
            _ => delay,
        }
    }

    /// Returns the agent's reason for stopping this run of a container, such as a failed liveness
    /// probe. Returns `None` if the run continues, or has ended by itself.
    pub(super) fn kill_request(&self, attempt: &Attempt) -> Option<&KillRequest> {
        self.health.get(attempt.id())?.kill_request.as_ref()
    }

    /// Whether the postStart hook of this run has failed.
    pub(super) fn has_failed_hook(&self, attempt: &Attempt) -> bool {
        self.kill_request(attempt).is_some_and(|request| request.cause == KillCause::FailedHook)
    }

    /// Whether the container is running, but its postStart hook has not succeeded yet.
    pub(super) fn is_hook_pending(&self, attempt: &Attempt) -> bool {
        let health = self.health.get(attempt.id());
        attempt.is_running() && health.is_some_and(|health| health.hook_pending)
    }

    /// Whether this is the first run of a container, and its postStart hook has not succeeded yet.
    /// Such a container still counts as being created.
    pub(super) fn is_in_first_hook(&self, attempt: &Attempt) -> bool {
        attempt.number == 0 && self.is_hook_pending(attempt)
    }

    /// Whether the container is running, and has passed its postStart hook and its startup probe.
    pub(crate) fn is_started(&self, attempt: &Attempt) -> bool {
        if !attempt.is_running() {
            return false;
        }
        let Some(health) = self.health.get(attempt.id()) else { return true };
        let passed_startup_probe = health.started.unwrap_or(true);
        passed_startup_probe && !health.hook_pending
    }

    /// Whether the container is ready for requests. It must have started and pass its readiness
    /// probe. Without probes, it must have run for the time [`SETTLED`].
    pub(crate) fn is_ready(&self, attempt: &Attempt, now: Timestamp) -> bool {
        let health = self.health.get(attempt.id());
        let passes_readiness_probe = health.and_then(|health| health.ready).unwrap_or(true);
        self.is_started(attempt)
            && passes_readiness_probe
            && self.readiness_delay_end(attempt, now).is_none()
    }

    /// Returns the time at which a running container without probes becomes ready. Returns `None`
    /// if that time has passed, or if the container has a readiness or startup probe.
    fn readiness_delay_end(&self, attempt: &Attempt, now: Timestamp) -> Option<Timestamp> {
        if let Some(health) = self.health.get(attempt.id())
            && (health.ready.is_some() || health.started.is_some())
        {
            return None;
        }
        waits_until(attempt.started()?, SETTLED, now)
    }

    /// A container without probes becomes ready when it has "settled", which means that it has run
    /// for [`SETTLED`]. Returns the next time at which this happens to one of the pod's containers.
    pub(crate) fn settled_at(&self, now: Timestamp) -> Option<Timestamp> {
        self.running().filter_map(|(_, attempt)| self.readiness_delay_end(attempt, now)).min()
    }
}

/// Returns the status of the container `name` as the pod's status in the API shows it.
fn container_status_in_api<'a>(pod: &'a Pod, name: &str) -> Option<&'a ContainerStatus> {
    fields::container_statuses(pod.status.as_ref()?).find(|status| status.name == name)
}

/// Returns the terminated state for a container whose exit the agent did not see. The reason, the
/// message and the exit code are the same as in the kubelet.
pub(super) fn unknown_termination_state() -> ContainerState {
    let terminated = ContainerStateTerminated {
        exit_code: SIGKILL_EXIT_CODE,
        message: Some("The container could not be located when the pod was terminated".to_owned()),
        reason: Some("ContainerStatusUnknown".to_owned()),
        ..Default::default()
    };
    ContainerState { terminated: Some(terminated), ..Default::default() }
}

/// Returns the state of a container that was removed from the runtime, based on its last `status`.
/// If the container was last seen running, it counts as failed.
fn state_of_removed_container(status: &ContainerStatus) -> Option<ContainerState> {
    let last_seen = status.state.as_ref()?;
    if last_seen.running.is_some() {
        return Some(unknown_termination_state());
    }
    Some(last_seen.clone())
}

/// Finds out how a container has ended, after a user has removed it from Docker. Returns the
/// container's entry in the pod's status, and its exit code. Returns `None` if that entry shows the
/// container neither as running nor as terminated.
pub(crate) fn known_end<'a>(pod: &'a Pod, name: &str) -> Option<(&'a ContainerStatus, i32)> {
    let status = container_status_in_api(pod, name)?;
    let terminated = state_of_removed_container(status)?.terminated?;
    Some((status, terminated.exit_code))
}

/// Returns the restart count and the last terminated state of a container that a user has removed
/// from the runtime. Returns `None` if the container has never run.
pub(crate) fn known_restarts(pod: &Pod, name: &str) -> Option<(u32, ContainerState)> {
    let status = container_status_in_api(pod, name)?;
    let newest_first = [state_of_removed_container(status), status.last_state.clone()];
    let terminated = newest_first.into_iter().flatten().find(|state| state.terminated.is_some())?;
    let restart_count = u32::try_from(status.restart_count).ok()?;
    Some((restart_count, terminated))
}

/// Returns a hash of the parts of the container's spec whose change requires a restart. These are
/// the container's name, its image, and the resources that cannot be resized without a restart.
pub(crate) fn spec_hash(container: &ContainerSpec) -> String {
    use sha2::{Digest, Sha256};
    let mut hash = Sha256::new();
    hash.update(container.name.as_bytes());
    hash.update([0]);
    hash.update(container.image.as_deref().unwrap_or_default().as_bytes());
    hash.update(restart_key(container).as_bytes());
    hash.finalize().iter().take(8).map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outdated_job_results_do_not_replace_the_end() {
        let at = |second| Timestamp::from_second(second).unwrap();
        for name in [labels::SANDBOX, "app"] {
            let container = |state| Container {
                id: "c".into(),
                name: String::new(),
                labels: BTreeMap::from([(labels::CONTAINER.into(), name.into())]),
                image: String::new(),
                image_id: String::new(),
                created: at(0),
                state,
                limits: crate::runtime::Limits::default(),
                user: None,
            };
            let running = |second| container(State::Running { pid: 7, started: at(second) });
            let exited = container(State::Exited {
                exit_code: 137,
                oom_killed: false,
                error: String::new(),
                started: Some(at(1)),
                finished: at(5),
            });
            let mut observed = Observed::new(vec![exited]);
            let is_running = |observed: &Observed| {
                let attempt = observed.sandbox.as_ref().or_else(|| observed.latest(name));
                attempt.unwrap().is_running()
            };
            observed.insert(running(1));
            assert!(!is_running(&observed), "{name}: an older state replaced the end");
            observed.insert(running(6));
            assert!(is_running(&observed), "{name}: restarted by a user");
        }
    }

    #[test]
    fn setting_the_clock_back_ends_a_delay() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let wait = SignedDuration::from_secs(10);
        let cases = [
            (at(100), Some(at(110))),
            (at(109), Some(at(110))),
            (at(110), None),
            (at(99), None),
            (at(0), None),
        ];
        for (now, expected) in cases {
            assert_eq!(waits_until(at(100), wait, now), expected, "at {now}");
        }
    }

    #[test]
    fn a_steady_container_restarts_at_once_unless_it_fails_at_its_start() {
        use crate::pod::testing::{at, container};
        let next = ContainerSpec { name: "proxy".into(), ..ContainerSpec::default() };
        for (rule, exit_code, run_seconds, expected) in [
            (labels::STEADY, 137, 0, None),
            (labels::STEADY, 1, 2, None),
            (labels::STEADY, 1, 0, Some(at(10))),
            ("", 137, 0, Some(at(10))),
        ] {
            let started = Some(at(0));
            let finished = at(run_seconds);
            let error = String::new();
            let state = State::Exited { exit_code, oom_killed: false, error, started, finished };
            let mut exited = container("proxy", 1, state);
            exited.labels.insert(labels::BACK_OFF.into(), rule.into());
            exited.labels.insert(labels::CRASHES.into(), "1".into());
            let observed = Observed::new([exited]);
            let delay = observed.latest("proxy").unwrap().delay_before_successor(&next);
            let due = waits_until(finished, delay, finished);
            assert_eq!(due, expected, "{rule} {exit_code} {run_seconds}");
        }
    }

    #[test]
    fn back_off_doubles_to_five_minutes() {
        let cases = [
            (0, 0),
            (1, 10),
            (2, 20),
            (3, 40),
            (4, 80),
            (5, 160),
            (6, 300),
            (7, 300),
            (31, 300),
            (500, 300),
        ];
        for (count, seconds) in cases {
            assert_eq!(back_off(count), SignedDuration::from_secs(seconds), "after {count}");
        }
    }
}
