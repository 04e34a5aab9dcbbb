//! Steps of one container: image, start and probes.
//!
//! The output of programs may be confidential, so termination messages and the
//! output of probe commands stay out.

use super::{Stage, State, Step, advice, count};
use crate::marks::Milestone;
use crate::object::{Container, ContainerStatus, Object, Probe, StateDetails};

/// `must_end` is true for init containers other than sidecars.
pub(super) fn steps(
    pod: &Object,
    spec: &Container,
    must_end: bool,
    events: &[&Object],
) -> Vec<Step> {
    let unreported = ContainerStatus::default();
    let status = pod.container_statuses().find(|one| one.name == spec.name).unwrap_or(&unreported);
    let path = format!("{{{}}}", spec.name);
    let events =
        events.iter().copied().filter(|event| event.involved_object.field_path.ends_with(&path));
    let container = Subject { pod, spec, status, events: events.collect() };
    let mut image = container.image();
    if image.blocks() {
        return vec![image];
    }
    let start = container.start(must_end);
    // Events are written in the background and may arrive after the status.
    if start.exact && image.time.is_none_or(|time| Some(time) > start.time) {
        image.time = start.time;
    }
    let is_running = status.state.running.is_some() && !must_end;
    let later =
        [container.earlier_exit(), container.probes()].into_iter().flatten().filter(|_| is_running);
    [image, start].into_iter().chain(later).collect()
}

struct Subject<'a> {
    pod: &'a Object,
    spec: &'a Container,
    status: &'a ContainerStatus,
    /// The newest first.
    events: Vec<&'a Object>,
}

impl Subject<'_> {
    fn step(&self, stage: Stage) -> Step {
        Step::new(stage, self.pod, &self.spec.name)
    }

    fn event(&self, reason: &str, prefix: &str) -> Option<&Object> {
        self.events
            .iter()
            .copied()
            .find(|event| event.reason == reason && event.message.starts_with(prefix))
    }

    /// The waiting state, unless it is part of a normal start.
    fn obstacle(&self) -> Option<&StateDetails> {
        let waiting = self.status.state.waiting.as_ref();
        waiting
            .filter(|one| !matches!(one.reason.as_str(), "ContainerCreating" | "PodInitializing"))
    }

    fn image(&self) -> Step {
        let (step, image, state) = (self.step(Stage::Image), &self.spec.image, &self.status.state);
        if let Some(waiting) = self.obstacle().filter(|waiting| waiting.reason.contains("Image")) {
            let event = self.event("Failed", &format!("Failed to pull image \"{image}\""));
            let message = event.map_or(&waiting.message, |event| &event.message);
            return step.failed(message, &advice::image(&waiting.reason, message, image));
        }
        if let Some(pulled) = self.event("Pulled", "") {
            let is_local = pulled.message.contains("already present");
            let message =
                if is_local { &format!("{image} is on the node") } else { &pulled.message };
            return step.at_creation(pulled).done(message);
        }
        if state.running.is_some() || state.terminated.is_some() || self.obstacle().is_some() {
            return step.done(&format!("{image} is on the node"));
        }
        match self.event("Pulling", "") {
            Some(pulling) => step.at_creation(pulling).waiting(&pulling.message),
            None => Step::new(Stage::Node, self.pod, &self.spec.name)
                .waiting("Preparing volumes and network"),
        }
    }

    fn start(&self, must_end: bool) -> Step {
        let (step, name, status) = (self.step(Stage::Container), &self.spec.name, self.status);
        let reported = self.pod.marks.of(&Milestone::Started(name.clone(), status.restart_count));
        // The status may lag behind the event, which was created at the first start.
        let event = self.event("Started", "").filter(|_| status.restart_count == 0);
        let mark = event
            .map(|event| &event.marks.created)
            .into_iter()
            .chain(reported)
            .min_by_key(|mark| mark.revision);
        if let Some(running) = &status.state.running {
            let step = step.at(mark, running.started_at);
            return match status.restart_count {
                _ if must_end => step.waiting(&format!("Init container {name} is running")),
                0 => step.done(&format!("Container {name} started")),
                restarts => step.done(&format!(
                    "Container {name} started, after {}",
                    count(restarts, "restart")
                )),
            };
        }
        match (&status.state.terminated, self.obstacle(), &status.last_state.terminated) {
            (Some(ended), ..) if ended.exit_code == 0 || self.pod.status.phase == "Succeeded" => {
                step.at(mark, ended.started_at).done(&format!("Container {name} ran and completed"))
            }
            (Some(ended), ..) => self.exit(ended),
            (_, Some(waiting), Some(ended)) if waiting.reason == "CrashLoopBackOff" => {
                self.exit(ended)
            }
            (_, Some(waiting), _) => {
                step.failed(&waiting.message, &advice::not_started(&waiting.message, self.pod))
            }
            _ => step.waiting(&format!("Creating container {name}")),
        }
    }

    /// The cause of an exit.
    fn exit(&self, ended: &StateDetails) -> Step {
        let (step, name) = (self.step(Stage::Container), &self.spec.name);
        match ended.reason.as_str() {
            "StartError" => {
                return step.failed(&ended.message, &advice::not_started(&ended.message, self.pod));
            }
            "OOMKilled" => {
                return step.failed(
                    &format!("Container {name} ran out of memory"),
                    &advice::out_of_memory(self.spec),
                );
            }
            _ => {}
        }
        let killed_by = |word: &str, probe| {
            self.event("Killing", &format!("Container {name} failed {}", word.to_lowercase()))?;
            self.failed_probe(word, probe)
        };
        let probe = killed_by("Liveness", &self.spec.liveness_probe)
            .or_else(|| killed_by("Startup", &self.spec.startup_probe));
        probe.unwrap_or_else(|| match self.event("FailedPostStartHook", "") {
            Some(_) => step.failed(
                &format!("The postStart hook of container {name} failed"),
                "Correct or remove lifecycle.postStart.",
            ),
            None => {
                let message = format!("Container {name} exited with code {}", ended.exit_code);
                step.failed(&message, &advice::exited(ended.exit_code, self.pod, self.status))
            }
        })
    }

    /// The cause of the last restart, until its events expire.
    fn earlier_exit(&self) -> Option<Step> {
        self.events.first()?;
        let step = self.exit(self.status.last_state.terminated.as_ref()?);
        let (id, message) =
            (format!("{}/earlier", step.id), format!("Before the restart: {}", step.message));
        Some(Step { id, message, state: State::Warning, ..step })
    }

    /// The probe that keeps a running container from being ready.
    fn probes(&self) -> Option<Step> {
        let (word, probe) = match self.status {
            ContainerStatus { ready: true, .. } => return None,
            ContainerStatus { started: false, .. } => ("Startup", &self.spec.startup_probe),
            _ => ("Readiness", &self.spec.readiness_probe),
        };
        probe.as_ref()?;
        let waiting = format!("{word} probe of container {} has not passed yet", self.spec.name);
        self.failed_probe(word, probe).or_else(|| Some(self.step(Stage::Probe).waiting(&waiting)))
    }

    fn failed_probe(&self, word: &str, probe: &Option<Probe>) -> Option<Step> {
        let (probe, event) = (probe.as_ref()?, self.event("Unhealthy", word)?);
        let target = probe.http_get.as_ref().or(probe.tcp_socket.as_ref()).or(probe.grpc.as_ref());
        let message = match target {
            Some(_) => event.message.lines().next().unwrap_or_default(),
            None => &format!("{word} probe failed: its command did not succeed"),
        };
        Some(
            self.step(Stage::Probe)
                .at_creation(event)
                .failed(message, &advice::probe(word, target, &self.spec.name)),
        )
    }
}
