//! Runs liveness, readiness and startup probes.
//!
//! One task schedules all probes of the node with a heap, and sleeps until the next one
//! is due. Each probe runs in its own task, so a slow one does not delay others.
//!
//! Other probes start after the startup probe has succeeded. Results go to the pod's
//! worker, which acts on them.
//!
//! Network probes dial from the node, to any `host` that they name. Only admission refuses a
//! `host`, through a Pod Security level from v1.34 on.

mod check;
pub mod exec;
mod grpc;
mod health;
pub mod http;
mod state;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, ContainerStatus, Probe};
use rand::Rng;
use skiff_api::{messages, reasons};
use skiff_clock::after;
use skiff_panics::{Work, catch, guard};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::events::{About, Recorder, Severity};
use crate::metrics::probes;
use crate::runtime::Runtime;
use check::{Check, Outcome};
pub use health::{Health, KillRequest};
use state::{Change, Machine};

/// Capacity of the command queue. Senders wait when it is full.
const QUEUE: usize = 256;

/// Age until which a container that is not ready is probed every second. The kubelet does
/// so with the status updates that follow a start.
const YOUNG: Duration = Duration::from_secs(2);

/// Longest period for a container that is not ready. The kubelet probes it with each of
/// its periodic passes over the pod.
const UNREADY_PERIOD: Duration = Duration::from_secs(60);

/// Type of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Startup,
    Readiness,
    Liveness,
}

impl Kind {
    fn word(self) -> &'static str {
        match self {
            Self::Startup => messages::STARTUP,
            Self::Readiness => messages::READINESS,
            Self::Liveness => messages::LIVENESS,
        }
    }
}

/// A running container with its probes.
#[derive(Clone)]
pub struct Target {
    /// The container as the subject of events.
    pub about: About,
    /// Its spec.
    pub container: Container,
    /// The container's id in the runtime.
    pub id: String,
    /// Address for network probes.
    pub host: Option<IpAddr>,
    /// Its health before the agent restarted.
    pub known: Health,
    /// Time since its start. `initialDelaySeconds` counts from there.
    pub age: Duration,
}

/// Receives a container's health: pod UID, container id, health.
pub type Report = Arc<dyn Fn(&str, &str, Health) + Send + Sync>;

/// The probes of this node; cheap to clone.
#[derive(Clone)]
pub struct Probes {
    commands_tx: mpsc::Sender<Command>,
}

enum Command {
    Watch(Box<Target>),
    End(String),
    Forget(String),
}

impl Probes {
    /// Creates the probes and the task that runs them.
    pub fn new(
        runtime: Arc<dyn Runtime>,
        recorder: Recorder,
        report: Report,
        cancel: CancellationToken,
    ) -> (Self, impl Future<Output = ()> + Send) {
        let (commands_tx, commands_rx) = mpsc::channel(QUEUE);
        let task = Task {
            runtime,
            recorder,
            report,
            targets: HashMap::new(),
            due: BinaryHeap::new(),
            running: JoinSet::new(),
            next_token: 0,
        };
        (Self { commands_tx }, task.run(commands_rx, cancel))
    }

    /// Starts probing a container.
    pub async fn watch(&self, target: Target) {
        // The queue is closed while the agent stops.
        drop(self.commands_tx.send(Command::Watch(Box::new(target))).await);
    }

    /// Stops the liveness probes of a container that is being stopped. Readiness probes
    /// continue.
    pub async fn end(&self, id: &str) {
        drop(self.commands_tx.send(Command::End(id.to_owned())).await);
    }

    /// Stops probing a container.
    pub async fn forget(&self, id: &str) {
        drop(self.commands_tx.send(Command::Forget(id.to_owned())).await);
    }
}

/// Health of a container before its first probe. `known` is its status in the API, from
/// an earlier agent.
pub fn initial_health(container: &Container, known: Option<&ContainerStatus>) -> Health {
    let was_ready = known.is_some_and(|known| known.ready);
    let was_started = known.is_some_and(|known| known.started == Some(true));
    Health {
        ready: container.readiness_probe.as_ref().map(|_| was_ready),
        started: container.startup_probe.as_ref().map(|_| was_started),
        ..Health::default()
    }
}

struct Task {
    runtime: Arc<dyn Runtime>,
    recorder: Recorder,
    report: Report,
    targets: HashMap<String, Entry>,
    due: BinaryHeap<Reverse<(Instant, u64, String, Kind)>>,
    running: JoinSet<Finished>,
    next_token: u64,
}

/// Result of one probe run.
struct Finished {
    id: String,
    kind: Kind,
    token: u64,
    /// Its start time, from which the next period counts.
    since: Instant,
    outcome: Outcome,
}

struct Entry {
    target: Target,
    /// Time at which probing started.
    since: Instant,
    health: Health,
    machines: BTreeMap<Kind, Machine>,
    /// Distinguishes this registration from an earlier one of the same container.
    token: u64,
}

impl Task {
    async fn run(mut self, mut commands_rx: mpsc::Receiver<Command>, cancel: CancellationToken) {
        loop {
            let next = self.due.peek().map(|Reverse((at, ..))| *at);
            tokio::select! {
                () = cancel.cancelled() => return,
                command = commands_rx.recv() => match command {
                    Some(Command::Watch(target)) => self.watch(*target),
                    Some(Command::End(id)) => {
                        if let Some(entry) = self.targets.get_mut(&id) {
                            entry.machines.retain(|kind, _| *kind == Kind::Readiness);
                        }
                    }
                    Some(Command::Forget(id)) => {
                        self.targets.remove(&id);
                    }
                    None => return,
                },
                Some(ended) = self.running.join_next(), if !self.running.is_empty() => {
                    if let Ok(finished) = ended {
                        self.take(finished);
                    }
                }
                () = skiff_clock::sleep_until(next) => self.start_due(),
            }
        }
    }

    fn watch(&mut self, target: Target) {
        let machines =
            [Kind::Startup, Kind::Readiness, Kind::Liveness].into_iter().filter_map(|kind| {
                let probe = probe_of(&target.container, kind)?;
                Some((kind, Machine::new(probe, initial(kind, &target.known))))
            });
        let machines: BTreeMap<_, _> = machines.collect();
        self.next_token += 1;
        let token = self.next_token;
        let id = target.id.clone();
        let health = target.known.clone();
        let starting = machines.contains_key(&Kind::Startup) && health.started != Some(true);
        let since = Instant::now();
        for (kind, machine) in &machines {
            if starting == (*kind == Kind::Startup) {
                let wait = machine.initial_delay().saturating_sub(target.age);
                self.schedule(&id, *kind, token, after(since, wait));
            }
        }
        self.targets.insert(id, Entry { target, since, health, machines, token });
    }

    fn schedule(&mut self, id: &str, kind: Kind, token: u64, at: Instant) {
        self.due.push(Reverse((at, token, id.to_owned(), kind)));
    }

    fn start_due(&mut self) {
        let now = Instant::now();
        while self.due.peek().is_some_and(|Reverse((at, ..))| *at <= now) {
            let Some(Reverse((_, token, id, kind))) = self.due.pop() else { return };
            let Some(entry) = self.targets.get(&id).filter(|entry| entry.token == token) else {
                continue;
            };
            let probe = probe_of(&entry.target.container, kind);
            let Some(probe) = probe.filter(|_| entry.machines.contains_key(&kind)) else {
                continue;
            };
            let name = format!("probe of container {id}");
            let check = catch(Work::Pod, || name.clone(), || Check::of(probe, &entry.target));
            let runtime = self.runtime.clone();
            self.running.spawn(async move {
                let run =
                    async { guard(Work::Pod, || name.clone(), check?.run(runtime.as_ref())).await };
                let outcome = run.await.unwrap_or_else(|bug| Outcome::Unknown(bug.to_string()));
                Finished { id, kind, token, since: now, outcome }
            });
        }
    }

    /// Handles a probe's result and schedules the next run.
    fn take(&mut self, finished: Finished) {
        let Finished { id, kind, token, since, outcome } = finished;
        let id = id.as_str();
        let Some(entry) = self.targets.get_mut(id).filter(|entry| entry.token == token) else {
            return;
        };
        let Some(machine) = entry.machines.get_mut(&kind) else { return };
        let before = entry.health.clone();
        let name = entry.target.container.name.clone();
        probes::count(&entry.target.about.uid, &name, kind.word(), outcome.word());
        if let Some((reason, text)) = event(kind, &outcome) {
            self.recorder.about(entry.target.about.clone(), Severity::Warning, reason, text);
        }
        let age = entry.target.age.saturating_add(since.duration_since(entry.since));
        let mut period = machine.period();
        // A postStart hook may have taken longer than the initial delay.
        let is_first = age < machine.initial_delay().max(entry.target.age).saturating_add(period);
        let mut others: Vec<Kind> = Vec::new();
        let mut more = true;
        let change = match outcome {
            Outcome::Success(_) => machine.step(true),
            // The kubelet's first probe comes up to a period later than ours, and
            // programs rely on that time to start.
            Outcome::Failure(_) if is_first && kind != Kind::Readiness => None,
            Outcome::Failure(_) if age < YOUNG && kind == Kind::Readiness => {
                period = Duration::from_secs(1);
                machine.step(false)
            }
            Outcome::Failure(_) => machine.step(false),
            // The last result stays.
            Outcome::Unknown(_) => None,
        };
        match (change, kind) {
            (None, _) => {}
            (Some(Change::Healthy), Kind::Readiness) => entry.health.ready = Some(true),
            (Some(Change::Unhealthy), Kind::Readiness) => entry.health.ready = Some(false),
            (Some(Change::Healthy), Kind::Startup) => {
                entry.health.started = Some(true);
                // The startup probe is done; the other probes start.
                more = false;
                others.extend(entry.machines.keys().filter(|other| **other != Kind::Startup));
            }
            (Some(Change::Unhealthy), Kind::Startup | Kind::Liveness) => {
                more = false;
                entry.health.kill_request = Some(KillRequest {
                    message: messages::stopped_for_probe(&name, kind.word())
                        + KillRequest::WILL_RESTART,
                    grace_seconds: probe_of(&entry.target.container, kind)
                        .and_then(|probe| probe.termination_grace_period_seconds),
                });
            }
            (Some(Change::Healthy), Kind::Liveness) => {}
        }
        // Only changes are reported to the pod.
        if entry.health != before {
            (self.report)(&entry.target.about.uid, id, entry.health.clone());
        }
        if kind == Kind::Readiness && entry.health.ready == Some(false) {
            period = period.min(UNREADY_PERIOD);
        }
        let now = Instant::now();
        if more {
            // A probe that took longer than its period runs again at once.
            self.schedule(id, kind, token, after(since, period).max(now));
        }
        for other in others {
            let Some(entry) = self.targets.get(id) else { return };
            let age = entry.target.age.saturating_add(entry.since.elapsed());
            let machine = entry.machines.get(&other);
            let wait = machine.map_or(Duration::ZERO, |machine| first_wait(machine, age));
            self.schedule(id, other, token, after(now, wait));
        }
    }
}

/// Reason and message of the event for a probe's result.
fn event(kind: Kind, outcome: &Outcome) -> Option<(&'static str, String)> {
    let word = kind.word();
    match outcome {
        Outcome::Failure(message) => {
            Some((reasons::UNHEALTHY, format!("{word} probe failed: {message}")))
        }
        Outcome::Unknown(message) => {
            let text = format!("{word} probe errored and resulted in unknown state: {message}");
            Some((reasons::UNHEALTHY, text))
        }
        Outcome::Success(Some(warning)) => {
            Some(("ProbeWarning", format!("{word} probe warning: {warning}")))
        }
        Outcome::Success(None) => None,
    }
}

/// Delay of the first probe after the startup probe's success, in a container that has
/// run for `age`. Randomized, so that pods started together are not probed together.
fn first_wait(machine: &Machine, age: Duration) -> Duration {
    let delay = machine.initial_delay().saturating_sub(age);
    if delay.is_zero() {
        (machine.period() / 10).min(Duration::from_secs(1)).mul_f64(rand::rng().random())
    } else {
        delay
    }
}

/// The assumed result before the first run.
fn initial(kind: Kind, known: &Health) -> bool {
    match kind {
        Kind::Startup => known.started == Some(true),
        Kind::Readiness => known.ready == Some(true),
        Kind::Liveness => true,
    }
}

fn probe_of(container: &Container, kind: Kind) -> Option<&Probe> {
    match kind {
        Kind::Startup => container.startup_probe.as_ref(),
        Kind::Readiness => container.readiness_probe.as_ref(),
        Kind::Liveness => container.liveness_probe.as_ref(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use serde_json::json;

    use super::*;
    use crate::pod::fake_api::FakeApi;
    use crate::pod::testing::typed;
    use crate::runtime::ContainerSpec;
    use crate::runtime::fake::FakeRuntime;

    /// A runtime with a running container, and the container's id.
    async fn running() -> (Arc<FakeRuntime>, String) {
        let runtime = Arc::new(FakeRuntime::new());
        runtime.add_image("img:1");
        let spec =
            ContainerSpec { name: "c".into(), image: "img:1".into(), ..ContainerSpec::default() };
        let id = runtime.create(&spec).await.unwrap();
        runtime.start(&id).await.unwrap();
        (runtime, id)
    }

    #[tokio::test(start_paused = true)]
    async fn stopping_containers_have_only_readiness_probes() {
        let (runtime, id) = running().await;
        let cancel = CancellationToken::new();
        let (recorder, _events) =
            Recorder::new(FakeApi::new().client(), "n1".into(), cancel.clone());
        let (health_tx, mut health_rx) = mpsc::unbounded_channel();
        let report: Report = Arc::new(move |_: &str, _: &str, health| drop(health_tx.send(health)));
        let (probes, task) = Probes::new(runtime.clone(), recorder, report, cancel.clone());
        let task = tokio::spawn(task);
        let probe = |command: &str| json!({"exec": {"command": [command]}, "periodSeconds": 1, "failureThreshold": 1});
        let container: Container = typed(json!({
            "name": "c", "readinessProbe": probe("ready"), "livenessProbe": probe("live"),
        }));
        let known = initial_health(&container, None);
        let about = About::default();
        probes
            .watch(Target {
                about,
                container,
                id: id.clone(),
                host: None,
                known,
                age: Duration::ZERO,
            })
            .await;
        while health_rx.recv().await.unwrap().ready != Some(true) {}
        probes.end(&id).await;
        let codes = BTreeMap::from([("ready", 1), ("live", 1)]);
        codes.into_iter().for_each(|(program, code)| runtime.set_exec_code(program, code));
        let mut last = health_rx.recv().await.unwrap();
        while last.ready != Some(false) {
            last = health_rx.recv().await.unwrap();
        }
        tokio::time::sleep(Duration::from_secs(3)).await;
        assert_eq!(last.kill_request, None);
        assert!(health_rx.try_recv().is_err(), "nothing else is found out");
        cancel.cancel();
        task.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_first_failure_neither_kills_nor_costs_a_long_period() {
        let (runtime, id) = running().await;
        let (health_tx, mut health_rx) = mpsc::unbounded_channel();
        let report: Report = Arc::new(move |_: &str, _: &str, health| drop(health_tx.send(health)));
        let (probes, task) =
            Probes::new(runtime.clone(), Recorder::silent(), report, CancellationToken::new());
        tokio::spawn(task);
        let probe =
            json!({"exec": {"command": ["ask"]}, "periodSeconds": 600, "failureThreshold": 1});
        let container: Container =
            typed(json!({"name": "c", "readinessProbe": probe, "livenessProbe": probe}));
        let known = initial_health(&container, None);
        let about = About::default();
        let age = Duration::from_secs(900);
        let since = Instant::now();
        runtime.set_exec_code("ask", 1);
        probes.watch(Target { about, container, id, host: None, known, age }).await;
        tokio::time::sleep(Duration::from_secs(5)).await;
        runtime.set_exec_code("ask", 0);
        assert_eq!(health_rx.recv().await, Some(Health { ready: Some(true), ..Health::default() }));
        assert_eq!(since.elapsed().as_secs(), 60);
    }

    #[tokio::test(start_paused = true)]
    async fn only_changed_results_are_reported() {
        let (runtime, id) = running().await;
        let heard = Arc::new(AtomicUsize::new(0));
        let report: Report = {
            let heard = heard.clone();
            Arc::new(move |_, _, _| {
                heard.fetch_add(1, Ordering::Relaxed);
            })
        };
        let cancel = CancellationToken::new();
        let (probes, task) =
            Probes::new(runtime.clone(), Recorder::silent(), report, cancel.clone());
        let task = tokio::spawn(task);
        let container: Container = typed(json!({"name": "c", "readinessProbe":
            {"exec": {"command": ["ask"]}, "periodSeconds": 10, "failureThreshold": 2}}));
        let known = initial_health(&container, None);
        let about = About::default();
        let age = Duration::ZERO;
        probes.watch(Target { about, container, id, host: None, known, age }).await;
        let asked = || runtime.calls().iter().filter(|call| call.starts_with("exec ")).count();
        tokio::time::sleep(Duration::from_secs(95)).await;
        assert_eq!((asked(), heard.load(Ordering::Relaxed)), (10, 1), "it became ready");
        runtime.set_exec_code("ask", 1);
        tokio::time::sleep(Duration::from_secs(50)).await;
        assert_eq!((asked(), heard.load(Ordering::Relaxed)), (15, 2), "it is no longer ready");
        cancel.cancel();
        task.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn probes_keep_their_period_and_count_their_delay_from_the_containers_start() {
        let (runtime, id) = running().await;
        let cancel = CancellationToken::new();
        let (killed_tx, mut killed_rx) = mpsc::unbounded_channel();
        let report: Report = Arc::new(move |_: &str, _: &str, health: Health| {
            if health.kill_request.is_some() {
                killed_tx.send(Instant::now()).unwrap();
            }
        });
        let (probes, task) =
            Probes::new(runtime.clone(), Recorder::silent(), report, cancel.clone());
        let task = tokio::spawn(task);
        // The program hangs, so each probe runs into its time-out.
        let container: Container = typed(json!({"name": "c", "livenessProbe":
            {"exec": {"command": ["sleep"]}, "initialDelaySeconds": 60, "periodSeconds": 5,
             "timeoutSeconds": 5, "failureThreshold": 3}}));
        let known = initial_health(&container, None);
        let about = About::default();
        let age = Duration::from_secs(50);
        let since = Instant::now();
        probes.watch(Target { about, container, id, host: None, known, age }).await;
        let took = killed_rx.recv().await.unwrap() - since;
        assert_eq!(took.as_secs(), 10 + (1 + 3) * 5, "the first failure does not count");
        cancel.cancel();
        task.await.unwrap();
    }
}
