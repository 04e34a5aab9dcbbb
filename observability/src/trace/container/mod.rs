//! Steps of one container: image, start, probes and settings.
//!
//! The output of programs may be confidential, so steps never quote logs, termination messages
//! or the output of probe commands. `trace/logs.rs` puts excerpts of logs beside them.

mod image;

mod exit;
mod log;
mod peers;
mod probe;
mod settings;
mod variables;

use skiff_api::reasons;

use super::advice::{self, Finding};
use super::references::Lookup;
use super::{Answers, PATIENCE_SECONDS, RECENT_SECONDS, Stage, State, Step, count, logs};
use crate::cluster::Cluster;
use crate::kind::Kind;
use crate::marks::{Mark, Milestone};
use crate::object::{Container, ContainerStatus, Object, StateDetails, Volume};

pub(super) use peers::named_services;

/// Time after which an init container probably waits for something.
const LONG_INIT_SECONDS: i64 = 60;

/// `must_end` is true for init containers other than sidecars.
pub(super) fn steps(
    lookup: Lookup<'_>,
    spec: &Container,
    must_end: bool,
    events: &[&Object],
) -> Vec<Step> {
    let Lookup { cluster, answers, user: pod } = lookup;
    let unreported = ContainerStatus::default();
    let status = pod.container_statuses().find(|one| one.name == spec.name).unwrap_or(&unreported);
    let path = format!("{{{}}}", spec.name);
    let events =
        events.iter().copied().filter(|event| event.involved_object.field_path.ends_with(&path));
    let log = logs::log_of(answers, pod, &spec.name);
    let is_previous = logs::reads_previous(pod, status);
    let container =
        Subject { cluster, answers, pod, spec, status, log, is_previous, events: events.collect() };
    let mut image = container.image();
    if image.blocks() {
        return vec![image];
    }
    let start = container.start(must_end);
    // Events are written in the background and may arrive after the status.
    if start.exact && image.time.is_none_or(|time| Some(time) > start.time) {
        image.time = start.time;
    }
    let has_completed = start.state == State::Done && status.state.terminated.is_some();
    let mut steps = vec![image, start];
    if status.state.running.is_some() {
        steps.extend(container.earlier_exit());
        steps.extend(container.probes().filter(|_| !must_end));
    }
    if !has_completed {
        steps.extend(container.warnings(&steps));
    }
    steps
}

struct Subject<'a> {
    cluster: &'a Cluster,
    answers: &'a Answers,
    pod: &'a Object,
    spec: &'a Container,
    status: &'a ContainerStatus,
    /// The end of its log, if the user may read it, and whether that is its previous instance's.
    log: Option<&'a str>,
    is_previous: bool,
    /// The newest first.
    events: Vec<&'a Object>,
}

impl Subject<'_> {
    fn start(&self, must_end: bool) -> Step {
        let step = self.step(Stage::Container);
        let name = &self.spec.name;
        let status = self.status;
        if let Some(running) = &status.state.running {
            let step = step.at(self.start_mark(), running.started_at);
            return match status.restart_count {
                _ if must_end => self.running_init(step),
                0 => step.done(&format!("Container {name} started")),
                restarts => step.done(&format!(
                    "Container {name} started, after {}",
                    count(restarts, "restart")
                )),
            };
        }
        let may_end = must_end || self.pod.spec.restart_policy != "Always";
        match (&status.state.terminated, self.obstacle(), &status.last_state.terminated) {
            (Some(ended), ..)
                if may_end && ended.exit_code == 0 || self.pod.status.phase == "Succeeded" =>
            {
                step.at(self.start_mark(), ended.started_at)
                    .done(&format!("Container {name} ran and completed"))
            }
            (Some(ended), ..) => self.exit(ended),
            (_, Some(waiting), Some(ended)) if waiting.reason == reasons::CRASH_LOOP_BACK_OFF => {
                self.exit(ended)
            }
            (_, Some(waiting), _) => self.not_started(&waiting.message),
            _ => step.waiting(&format!("Creating container {name}")),
        }
    }

    /// Tells an init container that works from one that cannot end.
    fn running_init(&self, step: Step) -> Step {
        let message = format!(
            "Init container {} is running, and the other containers wait for its end",
            self.spec.name
        );
        let is_long = self.uptime() >= Some(PATIENCE_SECONDS);
        let serves = || {
            let is_alone =
                self.pod.container_statuses().filter(|one| one.state.running.is_some()).count()
                    == 1;
            let port = *self.answers.facts.sockets(self.pod).ok()?.ports("TCP").first()?;
            let remedy = "If it is a sidecar, give it restartPolicy: Always.";
            (is_alone && !self.pod.spec.host_network)
                .then(|| Finding::new(format!("It listens on {port}"), remedy))
        };
        let suspicion = || self.logged_error().or_else(serves).filter(|_| is_long);
        match self.wrong_peer(is_long).or_else(|| self.last_error()).or_else(suspicion) {
            Some(found) => self.with_log(found).explains(step, &message),
            None => Step {
                state: if self.uptime() < Some(LONG_INIT_SECONDS) {
                    State::Waiting
                } else {
                    State::Warning
                },
                advice: Some(format!("See what it does: {}", self.log_command())),
                ..step.waiting(&message)
            },
        }
    }

    /// The cause of a recent restart.
    fn earlier_exit(&self) -> Option<Step> {
        self.events.first().filter(|_| self.uptime() < Some(RECENT_SECONDS))?;
        // The log of the running instance says nothing about that exit.
        let log = self.log.filter(|_| self.is_previous);
        let events = self.events.clone();
        let earlier = Subject { log, is_previous: true, events, ..*self };
        let step = earlier.exit(self.status.last_state.terminated.as_ref()?);
        let id = format!("{}/earlier", step.id);
        let message = format!("Before the restart: {}", step.message);
        Some(Step { id, message, state: State::Warning, ..step })
    }

    /// The findings whose remedy none of `steps` has given.
    fn warnings(&self, steps: &[Step]) -> Vec<Step> {
        let name = &self.spec.name;
        let in_trouble = steps.iter().any(|step| step.state == State::Failed);
        let called = ("peer", self.wrong_peer(in_trouble).or_else(|| self.last_error()));
        let is_new = |found: &Finding| {
            !steps.iter().flat_map(|step| &step.advice).any(|given| given.contains(&found.remedy))
        };
        let warning = |(part, found): (&str, Option<Finding>)| {
            let Finding { cause, remedy } = found.filter(is_new)?;
            let step = Step::new(Stage::Container, self.pod, &format!("{name}/{part}"));
            Some(step.warning(&format!("Container {name}: {cause}"), &remedy))
        };
        self.settings().into_iter().chain([called]).filter_map(warning).collect()
    }

    fn start_mark(&self) -> Option<&Mark> {
        let restarts = self.status.restart_count;
        let reported = self.pod.marks.of(&Milestone::Started(self.spec.name.clone(), restarts));
        // The status may lag behind the event, which was created at the first start.
        let event = self.event(reasons::STARTED, "").filter(|_| restarts == 0);
        event
            .map(|event| &event.marks.created)
            .into_iter()
            .chain(reported)
            .min_by_key(|mark| mark.revision)
    }

    /// Seconds since the start of a running container.
    fn uptime(&self) -> Option<i64> {
        self.answers.seconds_since(self.status.state.running.as_ref()?.started_at)
    }

    /// The waiting state, unless it is part of a normal start.
    fn obstacle(&self) -> Option<&StateDetails> {
        let waiting = self.status.state.waiting.as_ref();
        waiting.filter(|one| {
            !matches!(one.reason.as_str(), reasons::CONTAINER_CREATING | reasons::POD_INITIALIZING)
        })
    }

    fn step(&self, stage: Stage) -> Step {
        Step::new(stage, self.pod, &self.spec.name)
    }

    fn event(&self, reason: &str, prefix: &str) -> Option<&Object> {
        self.events
            .iter()
            .copied()
            .find(|event| event.reason == reason && event.message.starts_with(prefix))
    }

    fn words(&self) -> impl Iterator<Item = &str> {
        self.spec.command.iter().chain(&self.spec.args).map(String::as_str)
    }

    fn volume(&self, name: &str) -> Option<&Volume> {
        self.pod.spec.volumes.iter().find(|volume| volume.name == name)
    }

    fn find(&self, kind: Kind, name: &str) -> Option<&Object> {
        self.cluster.find(kind, &self.pod.metadata.namespace, name)
    }

    fn lookup(&self) -> Lookup<'_> {
        Lookup { cluster: self.cluster, answers: self.answers, user: self.pod }
    }
}
