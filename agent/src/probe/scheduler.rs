//! Decides when each probe runs, and updates the health of containers with the results.
//!
//! One task keeps the next run of every probe in a queue, and sleeps until the earliest run is due.
//! Each run gets its own task, so a slow probe does not delay the others.
//!
//! The time during which a pod is paused does not exist for its probes. A pause postpones all
//! scheduled runs by its length, and a run that overlaps a pause is repeated.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use skiff_util::clock::after;
use skiff_util::panics::{Work, catch, guard};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::check::{Outcome, PreparedProbe};
use super::events::{kill_request_for, record_metric_and_event};
use super::state::{Change, ProbeState};
use super::{Health, ProbeKind, Report, Target, probe_spec};
use crate::events::Recorder;
use crate::runtime::Runtime;

/// Until a container has this age, a failed readiness probe is repeated after one second. The
/// kubelet does the same during the status updates that follow a container's start.
const FAST_READINESS_RETRY_AGE: Duration = Duration::from_secs(2);

/// The longest interval between the readiness probes of a container that is not ready. The kubelet
/// also probes such a container in each of its periodic passes over the pod.
const MAX_PERIOD_WHILE_NOT_READY: Duration = Duration::from_secs(60);

/// A request from a [`super::Probes`] handle to the [`ProbeScheduler`].
pub(super) enum Command {
    /// Starts the probes of a container.
    StartProbing(Box<Target>),
    /// Stops the startup and liveness probes of the container with this id.
    KeepOnlyReadinessProbe(String),
    /// Stops all probes of the container with this id.
    StopProbing(String),
}

/// The task that decides when each probe on the node runs, and that handles the results.
pub(super) struct ProbeScheduler {
    runtime: Arc<dyn Runtime>,
    recorder: Recorder,
    /// Tells a pod worker that the health of one of its containers has changed.
    report_health: Report,
    /// The containers that are being probed, by their id in the runtime.
    containers: HashMap<String, ProbedContainer>,
    /// The probe runs that wait until they are due.
    queue: ScheduledProbeQueue,
    /// The probe runs that are in progress, each in its own task.
    running: JoinSet<FinishedProbeRun>,
    /// A counter that grows by one each time the probing of a container begins. The container gets
    /// the new value as its unique `registration` number.
    last_registration: u64,
}

impl ProbeScheduler {
    pub(super) fn new(
        runtime: Arc<dyn Runtime>,
        recorder: Recorder,
        report_health: Report,
    ) -> Self {
        Self {
            runtime,
            recorder,
            report_health,
            containers: HashMap::new(),
            queue: ScheduledProbeQueue::default(),
            running: JoinSet::new(),
            last_registration: 0,
        }
    }

    /// Handles commands, results and due probes until the agent shuts down.
    pub(super) async fn run(
        mut self,
        mut commands_rx: mpsc::Receiver<Command>,
        cancel: CancellationToken,
    ) {
        loop {
            let next_due_at = self.queue.next_due_at();
            tokio::select! {
                () = cancel.cancelled() => return,
                command = commands_rx.recv() => match command {
                    Some(command) => self.handle_command(command),
                    None => return,
                },
                Some(joined) = self.running.join_next(), if !self.running.is_empty() => {
                    if let Ok(finished) = joined {
                        self.handle_probe_result(finished);
                    }
                }
                () = skiff_util::clock::sleep_until(next_due_at) => self.start_due_probes(),
            }
        }
    }

    /// Starts or stops probes. The runs of a stopped probe stay in the queue, and are skipped when
    /// they are due.
    fn handle_command(&mut self, command: Command) {
        match command {
            Command::StartProbing(target) => self.register_container(*target),
            Command::KeepOnlyReadinessProbe(id) => {
                if let Some(probed) = self.containers.get_mut(&id) {
                    probed.probe_states.retain(|kind, _| *kind == ProbeKind::Readiness);
                }
            }
            Command::StopProbing(id) => {
                self.containers.remove(&id);
            }
        }
    }

    /// Starts probing a container. If the container is already being probed, its probes start again
    /// with a fresh state.
    fn register_container(&mut self, target: Target) {
        self.last_registration += 1;
        let probed = ProbedContainer::new(target, self.last_registration);
        probed.schedule_first_probes(&mut self.queue);
        self.containers.insert(probed.target.id.clone(), probed);
    }

    /// Starts all probe runs that are due.
    fn start_due_probes(&mut self) {
        let now = Instant::now();
        while let Some(scheduled) = self.queue.pop_if_due(now) {
            self.start_run(scheduled, now);
        }
    }

    /// Spawns the task that runs one probe once.
    fn start_run(&mut self, scheduled: ScheduledRun, now: Instant) {
        let kind = scheduled.kind;

        // Skip the run if its probe was stopped or replaced after the run was scheduled.
        let Some(probed) = self.containers.get(&scheduled.container_id) else { return };
        if probed.registration != scheduled.registration || !probed.probe_states.contains_key(&kind)
        {
            return;
        }
        let Some(probe) = probe_spec(&probed.target.container, kind) else { return };

        // Prepare and run the probe inside the helpers `catch` and `guard`, which turn a panic into
        // an error. A bug then affects only this one execution of the probe.
        let name = format!("probe of container {}", scheduled.container_id);
        let prepared =
            catch(Work::Pod, || name.clone(), || PreparedProbe::new(probe, &probed.target));
        let runtime = self.runtime.clone();
        let pause_gate = probed.target.pause_gate.clone();
        let run = async move {
            let result = match prepared {
                Ok(probe) => guard(Work::Pod, || name.clone(), probe.run(runtime.as_ref())).await,
                Err(panicked) => Err(panicked),
            };
            result.unwrap_or_else(|panicked| Outcome::Unknown(panicked.to_string()))
        };
        self.running.spawn(async move {
            let outcome = pause_gate.run_unless_paused(scheduled.paused_time, Box::pin(run)).await;
            FinishedProbeRun { scheduled, started_at: now, outcome }
        });
    }

    /// Updates a container's health with the result of a probe run, and schedules the next run.
    fn handle_probe_result(&mut self, finished: FinishedProbeRun) {
        let FinishedProbeRun { scheduled, started_at, outcome } = finished;
        let ScheduledRun { due_at, registration, container_id, kind, paused_time } = scheduled;

        // Ignore the result if the probe was stopped or replaced while it ran.
        let Some(probed) = self.containers.get_mut(&container_id) else { return };
        if probed.registration != registration {
            return;
        }
        let Some(outcome) = outcome else {
            // Postpone the run by the time that the pod has been paused since it was scheduled.
            let delay = probed.paused_time_since(paused_time);
            self.queue.schedule_run(probed, kind, after(due_at, delay));
            return;
        };
        let age = probed.age_at(started_at);
        let Some(state) = probed.probe_states.get_mut(&kind) else { return };
        record_metric_and_event(&self.recorder, &probed.target, kind, &outcome);

        // Find out whether this result comes from the first time that the probe ran. A probe
        // normally first runs after its initial delay. But if the container's `postStart` hook took
        // longer than that delay, the probe first runs when the hook has finished.
        let mut period = state.period();
        let age_at_first_run = state.initial_delay().max(probed.target.age);
        let is_first_run = age < age_at_first_run.saturating_add(period);

        // Count the result towards the probe's success or failure threshold.
        let change = match outcome {
            Outcome::Success(_) => state.step(true),
            // Do not count a failure in the first run of a startup or liveness probe. The kubelet
            // runs its first probe up to one period later than Skiff. Applications rely on that
            // extra time to start.
            Outcome::Failure(_) if is_first_run && kind != ProbeKind::Readiness => None,
            Outcome::Failure(_) => state.step(false),
            // A probe that could not run says nothing about the container.
            Outcome::Unknown(_) => None,
        };

        // If the probe has reached its success or failure threshold, update the container's health.
        // Tell the pod worker only if that health has changed.
        if let Some(change) = change {
            let old_health = probed.health.clone();
            probed.update_health(kind, change);
            if probed.health != old_health {
                (self.report_health)(
                    &probed.target.about.uid,
                    &container_id,
                    probed.health.clone(),
                );
            }
        }

        // Schedule the next run of this probe, or the first runs of the other probes if the startup
        // probe has succeeded.
        if kind == ProbeKind::Readiness {
            period = readiness_period(period, &outcome, age, &probed.health);
        }
        let now = Instant::now();
        match (kind, change) {
            // The startup probe has done its job, so the other probes begin.
            (ProbeKind::Startup, Some(Change::Healthy)) => {
                probed.schedule_runs_after_startup(&mut self.queue, now);
            }
            // The container will be killed, so this probe does not run again.
            (ProbeKind::Startup | ProbeKind::Liveness, Some(Change::Unhealthy)) => {}
            // The period counts from the start of the last run. So if that run took longer than
            // the period, the next run starts at once.
            _ => self.queue.schedule_run(probed, kind, after(started_at, period).max(now)),
        }
    }
}

/// A container that is being probed, with the current state of its probes.
struct ProbedContainer {
    target: Target,
    /// The time at which the probing of this container began.
    registered_at: Instant,
    /// The pod's total paused time at `registered_at`.
    paused_time_at_registration: Duration,
    /// A unique number that the container got when its probing began. Each scheduled probe carries
    /// a copy of this number. If the probing begins again, the container gets a new number, so that
    /// outdated probes can be recognized and ignored.
    registration: u64,
    /// The container's health according to the probe results so far.
    health: Health,
    /// The state of each probe that the container has. A probe that was stopped has no entry.
    probe_states: BTreeMap<ProbeKind, ProbeState>,
}

impl ProbedContainer {
    fn new(target: Target, registration: u64) -> Self {
        let mut probe_states = BTreeMap::new();
        for kind in [ProbeKind::Startup, ProbeKind::Readiness, ProbeKind::Liveness] {
            if let Some(probe) = probe_spec(&target.container, kind) {
                let is_healthy = is_initially_healthy(kind, &target.known);
                probe_states.insert(kind, ProbeState::new(probe, is_healthy));
            }
        }
        let health = target.known.clone();
        let registered_at = Instant::now();
        let paused_time_at_registration = target.pause_gate.paused_time();
        Self {
            target,
            registered_at,
            paused_time_at_registration,
            registration,
            health,
            probe_states,
        }
    }

    /// Returns how long the container has been running at `time`, without its pauses.
    fn age_at(&self, time: Instant) -> Duration {
        let age = self.target.age.saturating_add(time.duration_since(self.registered_at));
        age.saturating_sub(self.paused_time_since(self.paused_time_at_registration))
    }

    /// Returns how long the pod has been paused since its total paused time was `earlier_total`.
    fn paused_time_since(&self, earlier_total: Duration) -> Duration {
        self.target.pause_gate.paused_time().saturating_sub(earlier_total)
    }

    /// Schedules the first run of the startup probe if the container is still starting. Otherwise,
    /// schedules the first runs of the readiness and liveness probes.
    fn schedule_first_probes(&self, queue: &mut ScheduledProbeQueue) {
        let has_startup_probe = self.probe_states.contains_key(&ProbeKind::Startup);
        let is_starting = has_startup_probe && self.health.started != Some(true);
        for (&kind, state) in &self.probe_states {
            let begins_now = match kind {
                ProbeKind::Startup => is_starting,
                ProbeKind::Readiness | ProbeKind::Liveness => !is_starting,
            };
            if begins_now {
                let delay = state.initial_delay().saturating_sub(self.target.age);
                queue.schedule_run(self, kind, after(self.registered_at, delay));
            }
        }
    }

    /// Schedules the first runs of the readiness and liveness probes, after the startup probe has
    /// succeeded.
    fn schedule_runs_after_startup(&self, queue: &mut ScheduledProbeQueue, now: Instant) {
        for (&kind, state) in &self.probe_states {
            if kind != ProbeKind::Startup {
                let delay = delay_after_startup(state, self.age_at(Instant::now()));
                queue.schedule_run(self, kind, after(now, delay));
            }
        }
    }

    /// Updates the container's health after a probe has reached its success or failure threshold.
    fn update_health(&mut self, kind: ProbeKind, change: Change) {
        match (kind, change) {
            (ProbeKind::Readiness, Change::Healthy) => self.health.ready = Some(true),
            (ProbeKind::Readiness, Change::Unhealthy) => self.health.ready = Some(false),
            (ProbeKind::Startup, Change::Healthy) => self.health.started = Some(true),
            (ProbeKind::Liveness, Change::Healthy) => {}
            (ProbeKind::Startup | ProbeKind::Liveness, Change::Unhealthy) => {
                self.health.kill_request = Some(kill_request_for(&self.target.container, kind));
            }
        }
    }
}

/// The probe runs that wait until they are due, with the earliest run first.
#[derive(Default)]
struct ScheduledProbeQueue {
    /// `BinaryHeap` returns its greatest item first, so `Reverse` makes it return the earliest run.
    heap: BinaryHeap<Reverse<ScheduledRun>>,
}

impl ScheduledProbeQueue {
    /// Adds an entry to the queue, so that the container's probe of this `kind` runs at `due_at`.
    fn schedule_run(&mut self, probed: &ProbedContainer, kind: ProbeKind, due_at: Instant) {
        let container_id = probed.target.id.clone();
        let registration = probed.registration;
        let paused_time = probed.target.pause_gate.paused_time();
        let run = ScheduledRun { due_at, registration, container_id, kind, paused_time };
        self.heap.push(Reverse(run));
    }

    /// Returns the time at which the next probe must run, or `None` if the queue is empty.
    fn next_due_at(&self) -> Option<Instant> {
        self.heap.peek().map(|Reverse(earliest)| earliest.due_at)
    }

    /// Removes the earliest scheduled probe from the queue and returns it, if that probe is due at
    /// `now`.
    fn pop_if_due(&mut self, now: Instant) -> Option<ScheduledRun> {
        if self.next_due_at()? > now {
            return None;
        }
        self.heap.pop().map(|Reverse(earliest)| earliest)
    }
}

/// One future run of a probe. Runs are ordered by `due_at`, so that field must be the first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ScheduledRun {
    due_at: Instant,
    /// The number that the container got when its probing began. If the container has another
    /// number when the probe is due, the probe is outdated and is skipped.
    registration: u64,
    container_id: String,
    kind: ProbeKind,
    /// The pod's total paused time when the run was scheduled.
    paused_time: Duration,
}

/// The result of one run of a probe.
struct FinishedProbeRun {
    scheduled: ScheduledRun,
    /// The time at which this execution of the probe started. The probe's period counts from this
    /// time.
    started_at: Instant,
    /// This is `None` if a pause of the pod has prevented or disturbed the run.
    outcome: Option<Outcome>,
}

/// Returns the time between a run of the readiness probe and the next run. This can be shorter than
/// the probe's `period`, so that the agent soon notices when a container becomes ready.
fn readiness_period(
    period: Duration,
    outcome: &Outcome,
    container_age: Duration,
    health: &Health,
) -> Duration {
    if matches!(outcome, Outcome::Failure(_)) && container_age < FAST_READINESS_RETRY_AGE {
        return Duration::from_secs(1);
    }
    if health.ready == Some(false) {
        return period.min(MAX_PERIOD_WHILE_NOT_READY);
    }
    period
}

/// Returns the time between the success of the startup probe and the first run of another probe.
fn delay_after_startup(state: &ProbeState, container_age: Duration) -> Duration {
    let remaining_initial_delay = state.initial_delay().saturating_sub(container_age);
    if !remaining_initial_delay.is_zero() {
        return remaining_initial_delay;
    }

    // Wait for a short random time, so that pods that started together are not probed together.
    let max_delay = (state.period() / 10).min(Duration::from_secs(1));
    max_delay.mul_f64(rand::rng().random())
}

/// Whether a probe counts as successful before its first run, given the container's known health.
fn is_initially_healthy(kind: ProbeKind, known_health: &Health) -> bool {
    match kind {
        ProbeKind::Startup => known_health.started == Some(true),
        ProbeKind::Readiness => known_health.ready == Some(true),
        ProbeKind::Liveness => true,
    }
}
