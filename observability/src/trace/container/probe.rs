//! Compares a container's probes with their results and with the pod's sockets.

use skiff_api::messages::{self, LIVENESS, READINESS, STARTUP};
use skiff_api::reasons;

use super::{PATIENCE_SECONDS, Subject};
use crate::facts::Reach;
use crate::object::{Probe, ProbeTarget};
use crate::trace::advice::{Finding, has_any, listed};
use crate::trace::foreign::{runtime, system};
use crate::trace::{Stage, State, Step};

/// A probe's delay from which it was probably meant in milliseconds.
const LONG_DELAY_SECONDS: i64 = 600;

impl Subject<'_> {
    /// The probe that keeps a running container from being ready, or is going to restart it.
    pub(super) fn probes(&self) -> Option<Step> {
        let step = self.step(Stage::Probe);
        let name = &self.spec.name;
        if self.status.ready {
            let probe = self.spec.liveness_probe.as_ref()?;
            let Some(found) = target(probe).and_then(|to| self.misdirected("livenessProbe", to))
            else {
                return self.failing_liveness(probe);
            };
            let message =
                format!("Liveness probe of container {name} cannot pass. {}", found.cause);
            return Some(step.warning(&message, &found.remedy));
        }
        let (word, probe) = match self.status.started {
            false => (STARTUP, self.spec.startup_probe.as_ref()?),
            true => (READINESS, self.spec.readiness_probe.as_ref()?),
        };
        let waiting = format!("{word} probe of container {name} has not passed yet");
        if let Some(found) = target(probe).and_then(|to| self.misdirected(&field(word), to)) {
            return self.failed_probe(word, probe).or_else(|| Some(found.explains(step, &waiting)));
        }
        let delay = probe.initial_delay_seconds;
        if delay > PATIENCE_SECONDS && self.uptime().is_some_and(|up| up < delay) {
            let message = format!("{waiting}: initialDelaySeconds holds it back for {delay} s");
            return Some(match delay {
                ..LONG_DELAY_SECONDS => step.waiting(&message),
                _ => step.warning(&message, "Lower initialDelaySeconds; it counts seconds."),
            });
        }
        // Probes may fail while a program starts; a startup probe exists for that.
        let result = self.event(reasons::UNHEALTHY, word).map_or("", |event| &event.message);
        let is_early = word == STARTUP || self.uptime().is_some_and(|up| up < PATIENCE_SECONDS);
        let is_rejected = matches!(messages::http_status_in(result), Some(400..500));
        let is_starting = is_early && self.status.restart_count == 0 && !is_rejected;
        let has_opened = has_any(result, system::REFUSED)
            && target(probe).and_then(|to| self.reach(to)) == Some(Reach::Open);
        let failure = self.failed_probe(word, probe).filter(|_| !is_starting && !has_opened);
        failure.or_else(|| Some(step.waiting(&waiting)))
    }

    /// A liveness probe whose last run has failed, before the first restart.
    fn failing_liveness(&self, probe: &Probe) -> Option<Step> {
        let event =
            self.event(reasons::UNHEALTHY, LIVENESS).filter(|_| !self.status.is_restarted())?;
        let age = self.answers.seconds_since(event.last_timestamp)?;
        let is_current = age <= probe.period_seconds + probe.timeout_seconds;
        let has_opened = has_any(&event.message, system::REFUSED)
            && target(probe).and_then(|to| self.reach(to)) == Some(Reach::Open);
        let step = self.failed_probe(LIVENESS, probe).filter(|_| is_current && !has_opened)?;
        Some(Step { state: State::Warning, ..step })
    }

    /// The probe for which the node has stopped the container.
    pub(super) fn fatal_probe(&self) -> Option<Step> {
        let probes = [(LIVENESS, &self.spec.liveness_probe), (STARTUP, &self.spec.startup_probe)];
        probes.into_iter().find_map(|(word, probe)| {
            self.event(reasons::KILLING, &messages::stopped_for_probe(&self.spec.name, word))?;
            self.failed_probe(word, probe.as_ref()?)
        })
    }

    fn failed_probe(&self, word: &str, probe: &Probe) -> Option<Step> {
        let event = self.event(reasons::UNHEALTHY, word)?;
        let step = self.step(Stage::Probe).at_creation(event);
        let field = field(word);
        let has = |parts: &[&str]| has_any(&event.message, parts);
        let longer = format!(
            "Raise {field}.timeoutSeconds above {}, or make the check faster.",
            probe.timeout_seconds
        );
        let Some(to) = target(probe) else {
            let (result, remedy) = if has(&[messages::COMMAND_TIMED_OUT]) {
                ("timed out", longer)
            } else if has(runtime::NO_PROGRAM) {
                (
                    "was not found",
                    format!(
                        "Use a program that the image contains in {field}.exec.command, with each word as an item of its own."
                    ),
                )
            } else {
                (
                    "did not succeed",
                    format!(
                        "Compare {field}.exec.command with its output in the events: {}",
                        super::advice::describe(self.pod)
                    ),
                )
            };
            return Some(
                step.failed(&format!("{word} probe failed: its command {result}"), &remedy),
            );
        };
        let message = event.message.lines().next().unwrap_or_default();
        if let Some(found) = self.misdirected(&field, to) {
            return Some(found.explains(step, message));
        }
        let path = &to.path;
        let status = messages::http_status_in(&event.message);
        let remedy = if matches!(status, Some(404 | 405)) {
            format!("Set {field}.httpGet.path to a path that the program serves; it has no {path}.")
        } else if matches!(status, Some(401 | 403)) {
            format!(
                "The program denies {path}. Set {field}.httpGet.path to a path that needs no login."
            )
        } else if status.is_some() {
            format!(
                "The program answers {path} with an error; read its log: {}",
                self.log_command()
            )
        } else if has(system::REFUSED) {
            self.closed_port_remedy(word, to)
        } else if to.scheme == "HTTPS" {
            format!("Remove {field}.httpGet.scheme unless the program speaks TLS on this port.")
        } else if has(&[messages::TIMEOUT, messages::DEADLINE]) {
            longer
        } else {
            format!("Check that the port speaks the protocol of {field}; tcpSocket works with any.")
        };
        Some(step.failed(message, &remedy))
    }

    /// Finds a probe that goes where the program does not listen.
    fn misdirected(&self, field: &str, to: &ProbeTarget) -> Option<Finding> {
        if matches!(&*to.host, "localhost" | "127.0.0.1") && !self.pod.spec.host_network {
            return Some(Finding::new(
                format!("The node sends probes, so {} is the node", to.host),
                format!("Remove host from {field}."),
            ));
        }
        let Some(port) = self.port(to) else {
            return Some(Finding::new(
                format!("The container has no port named {}", to.port),
                format!("Give one of its ports this name, or use a number in {field}."),
            ));
        };
        let reach = self.reach(to)?;
        if let Reach::Only(socket) = reach {
            return Some(Finding::new(
                format!("The pod listens on {socket} only"),
                reach.remedy()?,
            ));
        }
        let mut open = self.answers.facts.sockets(self.pod).ok()?.ports("TCP");
        let others = self.pod.containers().filter(|one| one.name != self.spec.name);
        let foreign =
            Vec::from_iter(others.flat_map(|one| &one.ports).map(|one| one.container_port));
        open.retain(|port| !foreign.contains(&i64::from(*port)));
        (reach != Reach::Open && !open.is_empty() && !self.may_yet_open(port)).then(|| {
            Finding::new(
                format!("The pod listens on {}, not on {port}", listed(&open, ", ")),
                format!("Set the port of {field} to {}.", listed(&open, " or ")),
            )
        })
    }

    /// A program may open another port, such as that of its metrics, before a declared one.
    /// It has the time that its probes grant to its first start.
    fn may_yet_open(&self, port: i64) -> bool {
        let probes = [&self.spec.readiness_probe, &self.spec.liveness_probe];
        let delay = probes.into_iter().flatten().map(|probe| probe.initial_delay_seconds).max();
        let is_starting = self.spec.startup_probe.is_some() && !self.status.started
            || self.uptime().is_some_and(|up| Some(up) < delay);
        is_starting
            && self.status.restart_count == 0
            && self.spec.ports.iter().any(|one| one.container_port == port)
    }

    /// For a refused connection while no socket shows a better port.
    fn closed_port_remedy(&self, word: &str, to: &ProbeTarget) -> String {
        let port = self.port(to).unwrap_or_default();
        let field = field(word);
        let declared = Vec::from_iter(self.spec.ports.iter().map(|one| one.container_port));
        if !declared.is_empty() && !declared.contains(&port) {
            return format!(
                "Check the port of {field}: the container declares {}, not {port}.",
                listed(&declared, ", ")
            );
        }
        let further = match word {
            LIVENESS => {
                "A program that starts slowly needs a startupProbe or a longer initialDelaySeconds."
                    .into()
            }
            STARTUP => "A program that starts slowly needs a higher failureThreshold.".into(),
            _ => format!("Its log: {}", self.log_command()),
        };
        let goal =
            if to.path.is_empty() { "listen".into() } else { format!("answer GET {}", to.path) };
        format!(
            "Make container {} {goal} on port {port}, or correct the port of its {field}. {further}",
            self.spec.name
        )
    }

    fn port(&self, to: &ProbeTarget) -> Option<i64> {
        let named = self.spec.ports.iter().find(|port| to.port == port.name);
        to.port.as_i64().or(named.map(|port| port.container_port))
    }

    fn reach(&self, to: &ProbeTarget) -> Option<Reach> {
        self.status.state.running.as_ref().filter(|_| to.host.is_empty())?;
        let sockets = self.answers.facts.sockets(self.pod).ok()?;
        Some(sockets.reach("TCP", self.port(to)?, &self.pod.status.pod_ip))
    }
}

/// `None` for a probe that runs a command.
fn target(probe: &Probe) -> Option<&ProbeTarget> {
    probe.http_get.as_ref().or(probe.tcp_socket.as_ref()).or(probe.grpc.as_ref())
}

fn field(word: &str) -> String {
    format!("{}Probe", word.to_lowercase())
}
