//! Observed state of a pod on this node: the input of [`super::plan`] and
//! [`super::status`].
//!
//! State that must survive a restart of the agent is stored in the containers' labels.
//! The rest, such as the number of failed pulls, is lost, which only causes an earlier
//! retry.

mod disruption;

use std::collections::BTreeMap;
use std::net::IpAddr;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{
    Container as ContainerSpec, ContainerState, ContainerStateTerminated, ContainerStatus, Pod,
};
use skiff_api::reasons;
use skiff_clock::later;

use super::admit::Refusal;
use super::resize::{Pending, restart_key};
use crate::pod::fields;
use crate::probe::Health;
use crate::runtime::{Container, State, User, labels};

pub use disruption::{Disruption, EVICTED, PREEMPTED, TERMINATED};

/// Status reason of a pod that exceeded its active deadline.
pub const DEADLINE_EXCEEDED: &str = reasons::DEADLINE_EXCEEDED;

/// Reason for killing a container whose postStart hook failed.
pub(super) const FAILED_HOOK: &str = reasons::FAILED_POST_START_HOOK;

/// The exit code of a process that was killed by `SIGKILL`: 128 plus the signal's number 9.
pub(super) const SIGKILL_EXIT_CODE: i32 = 137;

/// Observed state of one pod.
#[derive(Debug, Clone, Default)]
pub struct Observed {
    /// The newest sandbox, running or ended.
    pub sandbox: Option<Attempt>,
    /// The pod's addresses, once it is connected to the network.
    pub ips: Vec<IpAddr>,
    /// Containers by name, oldest attempt first.
    pub containers: BTreeMap<String, Vec<Attempt>>,
    /// Last failures to start a container, by its name.
    pub failures: BTreeMap<String, Failure>,
    /// The last failure to set up volumes, sandbox or network.
    pub setup_failure: Option<Failure>,
    /// Results of probes and hooks, by container id.
    pub health: BTreeMap<String, Health>,
    /// Set if the node refused the pod.
    pub refused: Option<Refusal>,
    /// Set if the node ends the pod.
    pub disruption: Option<Disruption>,
    /// Set if a requested resize must wait.
    pub resize_pending: Option<Pending>,
    /// Last failures to change a container's limits, by its name.
    pub resize_failures: BTreeMap<String, Failure>,
    /// Running jobs by container name; [`labels::SANDBOX`] stands for the sandbox with
    /// volumes and network, and for the pod as a whole.
    pub busy: BTreeMap<String, Work>,
    /// Time at which this node noticed the pod's deletion.
    pub ending_since: Option<Timestamp>,
    /// Whether a Service selected the pod then.
    pub served: bool,
    /// Whether the pod was completely removed from this node.
    pub cleaned: bool,
}

/// One run of a container; each restart is a new attempt.
#[derive(Debug, Clone, PartialEq)]
pub struct Attempt {
    /// The container in the runtime.
    pub container: Container,
    /// Number of earlier attempts.
    pub number: u32,
    /// Number of consecutive restarts before it.
    pub crashes: u32,
    /// Number of the sandbox that it joined.
    pub sandbox: u32,
    /// Its termination message.
    pub message: String,
    /// The user of its first process, once known.
    pub user: Option<User>,
}

/// Type of a job for a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// Starts the container.
    Starting,
    /// Changes its limits.
    Resizing,
    /// Stops the container, at this time at the latest.
    Stopping(Timestamp),
    /// Removes its remains.
    Clearing,
}

/// A failed attempt to do something.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// Reason as Kubernetes spells it, such as `ErrImagePull`.
    pub reason: &'static str,
    /// The error message.
    pub message: String,
    /// Time of the failure.
    pub at: Timestamp,
    /// Number of consecutive failures.
    pub count: u32,
}

/// Running time after which earlier crashes are forgotten.
pub const QUIET: SignedDuration = SignedDuration::from_mins(10);
/// First delay of a restart.
pub const BACK_OFF_MIN: SignedDuration = SignedDuration::from_secs(10);
/// Maximum delay of a restart.
pub const BACK_OFF_MAX: SignedDuration = SignedDuration::from_mins(5);
/// Time for which a failed pull or start shows its error before it shows the back-off.
pub const PULL_ERROR_SHOWN: SignedDuration = SignedDuration::from_secs(3);

/// Time that a container without a probe must run before it is ready.
///
/// The kubelet has no such setting, but it polls containers once a second: it reports
/// `Ready` up to a second after the start, and hardly ever for a container that ends at
/// once. Deployments rely on that: otherwise a broken image that is ready for some
/// milliseconds would replace the working pod. The phase `Running` and `started` do not
/// wait.
pub const SETTLED: SignedDuration = SignedDuration::from_secs(1);

/// The rules for the delay before a restart.
#[derive(Clone, Copy)]
struct BackOffRules {
    /// Running time after which earlier crashes are forgotten.
    reset_after: SignedDuration,
    /// Whether the delay doubles with each crash.
    delay_doubles: bool,
    /// Whether somebody's `kill -9` counts as a crash.
    kill_is_crash: bool,
}

impl BackOffRules {
    const KUBERNETES: Self = Self { reset_after: QUIET, delay_doubles: true, kill_is_crash: true };
    /// See [`labels::STEADY`].
    const STEADY: Self = Self {
        reset_after: SignedDuration::from_secs(1),
        delay_doubles: false,
        kill_is_crash: false,
    };
}

/// Delay after `count` failures: 10 s, doubling, at most 5 min.
pub fn back_off(count: u32) -> SignedDuration {
    if count == 0 {
        return SignedDuration::ZERO;
    }
    let factor = 2i32.saturating_pow(count - 1);
    let delay = BACK_OFF_MIN.checked_mul(factor).unwrap_or(BACK_OFF_MAX);
    delay.min(BACK_OFF_MAX)
}

/// End of a delay that started at `since`; `None` if it is over. A start in the future
/// means that the clock was set back; then the delay ends, because waiting for the
/// clock to catch up could take days.
pub fn waits_until(since: Timestamp, wait: SignedDuration, now: Timestamp) -> Option<Timestamp> {
    if since > now {
        return None;
    }
    let end = later(since, wait);
    if end > now { Some(end) } else { None }
}

impl Failure {
    /// Whether an image is missing; events have already reported that.
    pub fn is_of_image(&self) -> bool {
        matches!(
            self.reason,
            reasons::ERR_IMAGE_PULL | reasons::ERR_IMAGE_NEVER_PULL | reasons::INVALID_IMAGE_NAME
        )
    }

    /// Time of the next attempt; `None` for now. Pulls back off; errors that a
    /// change in the API or on the node may resolve are retried more often.
    pub fn waits_until(&self, now: Timestamp) -> Option<Timestamp> {
        let wait = match self.reason {
            reasons::ERR_IMAGE_PULL | reasons::INVALID_IMAGE_NAME => back_off(self.count),
            _ => back_off(self.count).min(SignedDuration::from_secs(20)),
        };
        waits_until(self.at, wait, now)
    }
}

impl Attempt {
    /// The error of a start that has just failed, and the time until which the status shows it.
    pub(super) fn recent_start_error(&self, now: Timestamp) -> Option<(&str, Timestamp)> {
        let State::Exited { started: None, error, finished, .. } = &self.container.state else {
            return None;
        };
        let shown_until = waits_until(*finished, PULL_ERROR_SHOWN, now)?;
        Some((error, shown_until))
    }

    /// Creates an attempt from a container and its labels.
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

    /// The runtime's id.
    pub fn id(&self) -> &str {
        &self.container.id
    }

    /// Its status in the API, unless that describes another attempt.
    pub(super) fn status_in<'a>(&self, pod: &'a Pod) -> Option<&'a ContainerStatus> {
        let status = container_status_in_api(pod, self.container.label(labels::CONTAINER))?;
        let id_in_status = status.container_id.as_ref()?.strip_prefix("docker://")?;
        if id_in_status == self.id() { Some(status) } else { None }
    }

    /// Whether it is running.
    pub fn is_running(&self) -> bool {
        self.container.is_running()
    }

    /// Whether `other` is an older state of the same container. A job may report an
    /// older state than an event.
    fn is_newer_than(&self, other: &Self) -> bool {
        match (&self.container.state, &other.container.state) {
            (State::Exited { finished, .. }, State::Running { started, .. }) => {
                self.id() == other.id() && started <= finished
            }
            _ => false,
        }
    }

    /// Start time, if it is running.
    pub fn started(&self) -> Option<Timestamp> {
        match self.container.state {
            State::Running { started, .. } => Some(started),
            State::Created | State::Exited { .. } => None,
        }
    }

    /// Exit code, if it has ended.
    pub fn exit_code(&self) -> Option<i32> {
        match self.container.state {
            State::Exited { exit_code, .. } => Some(exit_code),
            State::Created | State::Running { .. } => None,
        }
    }

    /// Whether it ran long enough to forget earlier crashes.
    fn resets_back_off(&self) -> bool {
        let rules = self.back_off_rules();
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

    fn back_off_rules(&self) -> BackOffRules {
        match self.container.label(labels::BACK_OFF) {
            labels::STEADY => BackOffRules::STEADY,
            _ => BackOffRules::KUBERNETES,
        }
    }

    /// Whether it was created from this spec. Crashes of a container with another spec
    /// do not count.
    pub fn is_made_from(&self, container: &ContainerSpec) -> bool {
        self.container.label(labels::SPEC_HASH) == spec_hash(container)
    }

    /// Number of consecutive restarts for the next attempt.
    pub fn crashes_of_next(&self, next: &ContainerSpec) -> u32 {
        // A changed spec starts without a back-off.
        if !self.is_made_from(next) {
            return 0;
        }
        if self.resets_back_off() || !self.back_off_rules().delay_doubles {
            return 1;
        }
        self.crashes + 1
    }

    /// Earliest start of the next attempt; `None` for now, or if this one has not
    /// ended.
    pub fn successor_waits_until(&self, next: &ContainerSpec, now: Timestamp) -> Option<Timestamp> {
        let State::Exited { finished, .. } = self.container.state else { return None };
        if !self.is_made_from(next) {
            return None;
        }
        let wait =
            if self.resets_back_off() { SignedDuration::ZERO } else { back_off(self.crashes) };
        waits_until(finished, wait, now)
    }
}

impl Observed {
    /// Groups a pod's containers by name and attempt.
    pub fn new(containers: impl IntoIterator<Item = Container>) -> Self {
        let mut observed = Self::default();
        for container in containers {
            observed.insert(container);
        }
        observed
    }

    /// Adds a container or updates its state.
    pub fn insert(&mut self, container: Container) {
        let name = container.label(labels::CONTAINER).to_owned();
        let attempt = Attempt::new(container);
        if name == labels::SANDBOX {
            self.insert_sandbox(attempt);
        } else {
            self.insert_attempt(name, attempt);
        }
    }

    /// Replaces the known sandbox by `sandbox`, unless the known sandbox is newer.
    fn insert_sandbox(&mut self, sandbox: Attempt) {
        if let Some(known) = &self.sandbox
            && (known.number > sandbox.number || known.is_newer_than(&sandbox))
        {
            return;
        }
        self.sandbox = Some(sandbox);
    }

    /// Adds an attempt of the container `name`, or updates the attempt if it is already known.
    fn insert_attempt(&mut self, name: String, attempt: Attempt) {
        let attempts = self.containers.entry(name).or_default();
        let Some(known) = attempts.iter_mut().find(|known| known.id() == attempt.id()) else {
            attempts.push(attempt);
            attempts.sort_by_key(|attempt| attempt.number);
            return;
        };
        if known.is_newer_than(&attempt) {
            return;
        }

        // The worker reads the termination message and the user separately, so keep both.
        let message = std::mem::take(&mut known.message);
        let user = known.user.take();
        *known = Attempt { message, user, ..attempt };
    }

    /// Removes a container.
    pub fn remove(&mut self, id: &str) {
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

    /// Makes failed steps retry at once.
    pub fn forget_failures(&mut self) {
        self.failures.clear();
        self.resize_failures.clear();
        self.setup_failure = None;
    }

    /// The container with this id, with its name.
    pub fn find(&self, id: &str) -> Option<(&str, &Attempt)> {
        for (name, attempts) in &self.containers {
            if let Some(attempt) = attempts.iter().find(|attempt| attempt.id() == id) {
                return Some((name.as_str(), attempt));
            }
        }
        None
    }

    /// The newest attempt of a container.
    pub fn latest(&self, name: &str) -> Option<&Attempt> {
        self.containers.get(name)?.last()
    }

    /// Exit code of the newest attempt, even if a user has removed it.
    pub(super) fn exit_code(&self, pod: &Pod, name: &str) -> Option<i32> {
        if let Some(attempt) = self.latest(name) {
            return attempt.exit_code();
        }
        // If a user has removed the container, the pod's status still shows how it exited.
        let (_, exit_code) = known_end(pod, name)?;
        Some(exit_code)
    }

    /// Moves the ends of running stops with a clock that was set back. Otherwise they would
    /// seem too late, and begin again with their hooks.
    pub(super) fn shift_stop_deadlines(&mut self, jump: SignedDuration) {
        for work in self.busy.values_mut() {
            if let Work::Stopping(until) = work {
                *until = later(*until, jump);
            }
        }
    }

    /// The attempt before the newest.
    pub fn previous(&self, name: &str) -> Option<&Attempt> {
        self.containers.get(name)?.iter().rev().nth(1)
    }

    /// The sandbox, if it is running.
    pub fn live_sandbox(&self) -> Option<&Attempt> {
        self.sandbox.as_ref().filter(|sandbox| sandbox.is_running())
    }

    /// The newest attempt, if it belongs to the running sandbox.
    pub fn current(&self, name: &str) -> Option<&Attempt> {
        let sandbox = self.live_sandbox()?;
        self.latest(name).filter(|attempt| attempt.sandbox == sandbox.number)
    }

    /// All running containers with their names.
    pub fn running(&self) -> impl Iterator<Item = (&str, &Attempt)> {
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

    /// Whether a job is starting a container or is setting up the sandbox.
    pub(super) fn has_start_job(&self) -> bool {
        self.busy.values().any(|work| *work == Work::Starting)
    }

    /// Whether a running container has passed its startup probe and postStart hook.
    pub fn is_started(&self, attempt: &Attempt) -> bool {
        if !attempt.is_running() {
            return false;
        }
        let Some(health) = self.health.get(attempt.id()) else { return true };
        let passed_startup_probe = health.started.unwrap_or(true);
        passed_startup_probe && !health.hook_pending
    }

    /// Whether a container is ready.
    pub fn is_ready(&self, attempt: &Attempt, now: Timestamp) -> bool {
        let health = self.health.get(attempt.id());
        let passes_readiness_probe = health.and_then(|health| health.ready).unwrap_or(true);
        self.is_started(attempt)
            && passes_readiness_probe
            && self.readiness_delay_end(attempt, now).is_none()
    }

    /// Time until which a running container without probes is not ready; `None` after
    /// that, or if a probe decides.
    fn readiness_delay_end(&self, attempt: &Attempt, now: Timestamp) -> Option<Timestamp> {
        if let Some(health) = self.health.get(attempt.id())
            && (health.ready.is_some() || health.started.is_some())
        {
            return None;
        }
        waits_until(attempt.started()?, SETTLED, now)
    }

    /// Time at which the next container becomes ready by running long enough.
    pub fn settled_at(&self, now: Timestamp) -> Option<Timestamp> {
        self.running().filter_map(|(_, attempt)| self.readiness_delay_end(attempt, now)).min()
    }
}

/// Status of a container in the API.
fn container_status_in_api<'a>(pod: &'a Pod, name: &str) -> Option<&'a ContainerStatus> {
    fields::container_statuses(pod.status.as_ref()?).find(|status| status.name == name)
}

/// The state of a container whose end nobody saw. Reason, message and exit code are the
/// kubelet's.
pub(super) fn unknown_termination_state() -> ContainerState {
    let terminated = ContainerStateTerminated {
        exit_code: SIGKILL_EXIT_CODE,
        message: Some("The container could not be located when the pod was terminated".to_owned()),
        reason: Some("ContainerStatusUnknown".to_owned()),
        ..Default::default()
    };
    ContainerState { terminated: Some(terminated), ..Default::default() }
}

/// The state of a removed container. One that was last seen running has failed.
fn state_of_removed_container(status: &ContainerStatus) -> Option<ContainerState> {
    let last_seen = status.state.as_ref()?;
    if last_seen.running.is_some() {
        return Some(unknown_termination_state());
    }
    Some(last_seen.clone())
}

/// Status in the API and exit code of a container that a user has removed.
pub fn known_end<'a>(pod: &'a Pod, name: &str) -> Option<(&'a ContainerStatus, i32)> {
    let status = container_status_in_api(pod, name)?;
    let terminated = state_of_removed_container(status)?.terminated?;
    Some((status, terminated.exit_code))
}

/// Restart count and last terminated state of a container that a user has removed; `None`
/// if it has never run.
pub fn known_restarts(pod: &Pod, name: &str) -> Option<(u32, ContainerState)> {
    let status = container_status_in_api(pod, name)?;
    let newest_first = [state_of_removed_container(status), status.last_state.clone()];
    let terminated = newest_first.into_iter().flatten().find(|state| state.terminated.is_some())?;
    let restart_count = u32::try_from(status.restart_count).ok()?;
    Some((restart_count, terminated))
}

/// Hash that identifies the spec of a container. It covers the mutable fields: the
/// image, and resources whose change restarts the container.
pub fn spec_hash(container: &ContainerSpec) -> String {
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
            let due = observed.latest("proxy").unwrap().successor_waits_until(&next, finished);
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
