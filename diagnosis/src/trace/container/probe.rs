//! Explains why a container's probes fail. It compares each probe with its reported results and
//! with the pod's listening sockets.

use skiff_api::messages::{self, LIVENESS, READINESS, STARTUP};
use skiff_api::reasons;

use super::{NORMAL_DELAY_SECONDS, TracedContainer};
use crate::facts::Reach;
use crate::object::{Port, Probe, ProbeTarget};
use crate::trace::advice::{Finding, contains_any_phrase, join_as_truncated_list};
use crate::trace::correction::Correction;
use crate::trace::foreign::{runtime, system};
use crate::trace::{Stage, State, Step};

/// The beginning of the cause for a probe that uses another address or port than the program.
pub(in crate::trace) const LISTENS_ELSEWHERE: &str = "The pod listens on";
/// If a probe's `initialDelaySeconds` is at least this large, the user probably meant milliseconds.
const LONG_DELAY_SECONDS: i64 = 600;

impl TracedContainer<'_> {
    /// Returns an entry for the `skiffctl trace` report about a running container's probe. The
    /// probe either keeps the container from being ready, or is going to restart it. Returns `None`
    /// if there is no such probe.
    pub(super) fn diagnose_container_probes(&self) -> Option<Step> {
        let step = self.new_trace_step_for_container(Stage::Probe);
        let name = &self.spec.name;
        if self.status.ready {
            let probe = self.spec.liveness_probe.as_ref()?;
            let Some(finding) = network_target_of(probe)
                .and_then(|target| self.find_wrong_probe_target("livenessProbe", target))
            else {
                return self.warn_if_liveness_probe_is_failing(probe);
            };
            let message =
                format!("Liveness probe of container {name} cannot pass. {}", finding.cause);
            return Some(step.warning(&message, &finding.remedy));
        }
        let (probe_type, probe) = match self.status.started {
            false => (STARTUP, self.spec.startup_probe.as_ref()?),
            true => (READINESS, self.spec.readiness_probe.as_ref()?),
        };
        let waiting = format!("{probe_type} probe of container {name} has not passed yet");
        if let Some(finding) = network_target_of(probe)
            .and_then(|target| self.find_wrong_probe_target(&probe_field_name(probe_type), target))
        {
            return self
                .diagnose_probe_failure(probe_type, probe)
                .or_else(|| Some(finding.into_failed_trace_step(step, &waiting)));
        }
        let delay = probe.initial_delay_seconds;
        if delay > NORMAL_DELAY_SECONDS && self.has_started_within(delay) {
            let message =
                format!("{waiting}: initialDelaySeconds delays the first check by {delay} s");
            return Some(match delay {
                ..LONG_DELAY_SECONDS => step.mark_as_waiting(&message),
                _ => step.warning(
                    &message,
                    "Lower initialDelaySeconds. Its unit is seconds, not milliseconds.",
                ),
            });
        }
        // Probes often fail while the application is still starting, and this is normal. So a
        // failure is not reported if it comes from a startup probe, or if the container has only
        // just started. There are two exceptions: the container has already been restarted, or the
        // probe's latest failure Event shows an HTTP status from 400 to 499.
        let result =
            self.newest_event(reasons::UNHEALTHY, probe_type).map_or("", |event| &event.message);
        let is_early = probe_type == STARTUP || self.has_started_within(NORMAL_DELAY_SECONDS);
        let is_rejected = matches!(messages::http_status_in(result), Some(400..500));
        let is_starting = is_early && self.status.restart_count == 0 && !is_rejected;
        // The last probe may have failed with "connection refused". Ignore that failure if the pod
        // has started to listen on the port since then.
        let has_opened = contains_any_phrase(result, system::REFUSED)
            && network_target_of(probe)
                .and_then(|target| self.check_pod_listens_on_probe_port(target))
                == Some(Reach::Open);
        let failure =
            self.diagnose_probe_failure(probe_type, probe).filter(|_| !is_starting && !has_opened);
        failure.or_else(|| Some(step.mark_as_waiting(&waiting)))
    }

    /// Returns a warning if the most recent run of the liveness probe has failed, but the container
    /// has not been restarted yet.
    fn warn_if_liveness_probe_is_failing(&self, probe: &Probe) -> Option<Step> {
        let event = self
            .newest_event(reasons::UNHEALTHY, LIVENESS)
            .filter(|_| !self.status.is_restarted())?;
        // The next probe has ended by then. One second is added, because Events have whole seconds.
        let lifetime = probe.period_seconds + probe.timeout_seconds + 1;
        let is_current = self.answers.clock.is_within(lifetime, event.last_timestamp);
        let has_opened = contains_any_phrase(&event.message, system::REFUSED)
            && network_target_of(probe)
                .and_then(|target| self.check_pod_listens_on_probe_port(target))
                == Some(Reach::Open);
        let step =
            self.diagnose_probe_failure(LIVENESS, probe).filter(|_| is_current && !has_opened)?;
        Some(Step { state: State::Warning, ..step })
    }

    /// If the node stopped the container because its liveness or startup probe failed, returns that
    /// failure as an entry for the `skiffctl trace` report.
    pub(super) fn diagnose_container_killed_by_probe(&self) -> Option<Step> {
        let probes = [(LIVENESS, &self.spec.liveness_probe), (STARTUP, &self.spec.startup_probe)];
        probes.into_iter().find_map(|(probe_type, probe)| {
            self.newest_event(
                reasons::KILLING,
                &messages::stopped_for_probe(&self.spec.name, probe_type),
            )?;
            self.diagnose_probe_failure(probe_type, probe.as_ref()?)
        })
    }

    /// Returns a failed step with advice if an Event reports that the probe has failed.
    /// `probe_type` is `Liveness`, `Readiness` or `Startup`.
    fn diagnose_probe_failure(&self, probe_type: &str, probe: &Probe) -> Option<Step> {
        let event = self.newest_event(reasons::UNHEALTHY, probe_type)?;
        let step = self.new_trace_step_for_container(Stage::Probe).with_creation_time_of(event);
        let field = probe_field_name(probe_type);
        let message_has = |parts: &[&str]| contains_any_phrase(&event.message, parts);
        let timeout_remedy = format!(
            "Raise {field}.timeoutSeconds above {}, or make the check faster.",
            probe.timeout_seconds
        );
        let Some(target) = network_target_of(probe) else {
            let (result, remedy) = if message_has(&[messages::COMMAND_TIMED_OUT]) {
                ("timed out", timeout_remedy)
            } else if message_has(runtime::NO_PROGRAM) {
                (
                    "was not found",
                    format!(
                        "In {field}.exec.command, use a program that the image contains, and \
                         write each word as a separate item."
                    ),
                )
            } else {
                (
                    "did not succeed",
                    format!(
                        "Compare {field}.exec.command with the command's output in the pod's \
                         Events: {}",
                        super::advice::describe_command(self.pod)
                    ),
                )
            };
            return Some(
                step.failed(&format!("{probe_type} probe failed: its command {result}"), &remedy),
            );
        };
        let message = event.message.lines().next().unwrap_or_default();
        if let Some(finding) = self.find_wrong_probe_target(&field, target) {
            return Some(finding.into_failed_trace_step(step, message));
        }
        let path = &target.path;
        let status = messages::http_status_in(&event.message);
        let remedy = if matches!(status, Some(404 | 405)) {
            self.wrong_probe_path_remedy(&field, path)
        } else if matches!(status, Some(401 | 403)) {
            format!(
                "The program denies access to {path}. Set {field}.httpGet.path to a path that \
                 needs no login."
            )
        } else if status.is_some() {
            format!(
                "The program responds to {path} with an error; read its log: {}",
                self.log_command()
            )
        } else if message_has(system::REFUSED) {
            self.advice_for_refused_probe_connection(probe_type, target)
        } else if target.scheme == "HTTPS" {
            format!(
                "Change {field}.httpGet.scheme from HTTPS to HTTP, unless the program serves TLS \
                 on this port."
            )
        } else if message_has(&[messages::TIMEOUT, messages::DEADLINE]) {
            timeout_remedy
        } else {
            format!(
                "Check that the port serves the protocol that {field} uses. A tcpSocket probe \
                 works with any protocol."
            )
        };
        Some(step.failed(message, &remedy))
    }

    /// Returns a finding if a probe connects to a host or port where the application does not
    /// listen.
    fn find_wrong_probe_target(&self, field: &str, target: &ProbeTarget) -> Option<Finding> {
        if matches!(&*target.host, "localhost" | "127.0.0.1") && !self.pod.spec.host_network {
            return Some(Finding::new(
                format!(
                    "Probes are sent by the node, so {} refers to the node instead of the pod",
                    target.host
                ),
                format!("Remove the field host from {field}."),
            ));
        }
        let Some(port) = self.probe_port_number(target) else {
            return Some(Finding::new(
                format!("The container has no port named {}", target.port),
                self.unknown_probe_port_remedy(field, target),
            ));
        };
        let reach = self.check_pod_listens_on_probe_port(target)?;
        if let Reach::Only(socket) = reach {
            return Some(Finding::new(
                format!("{LISTENS_ELSEWHERE} {socket} only"),
                reach.remedy()?,
            ));
        }
        // Suggest only open ports that no other container of the pod declares.
        let mut open = self.answers.facts.current_sockets_of(self.pod).ok()?.ports("TCP");
        let others = self.pod.all_containers().filter(|container| container.name != self.spec.name);
        let ports_of_others = Vec::from_iter(
            others.flat_map(|container| &container.ports).map(|declared| declared.container_port),
        );
        open.retain(|port| !ports_of_others.contains(&i64::from(*port)));
        (reach != Reach::Open && !open.is_empty() && !self.may_still_open_port(port)).then(|| {
            Finding::new(
                format!(
                    "{LISTENS_ELSEWHERE} {}, not on {port}",
                    join_as_truncated_list(&open, ", ")
                ),
                format!(
                    "Set the port of {field} to {} instead of {port}.",
                    join_as_truncated_list(&open, " or ")
                ),
            )
        })
    }

    /// Returns advice for a probe whose `path` the program does not serve.
    fn wrong_probe_path_remedy(&self, field: &str, path: &str) -> String {
        // A trace cannot know which paths the program serves. The best guesses are the paths of the
        // other probes, and the mounted files, which a web server may serve.
        let probes =
            [&self.spec.startup_probe, &self.spec.readiness_probe, &self.spec.liveness_probe];
        let targets = probes.into_iter().flatten().filter_map(|probe| probe.http_get.as_ref());
        let mut known_paths: Vec<String> = targets.map(|target| target.path.clone()).collect();
        for mount in self.mounts_in_manifest() {
            let files = self.files_in_volume(&mount.name);
            known_paths.extend(files.iter().map(|file| format!("/{file}")));
        }

        let field = format!("{field}.httpGet.path");
        match Correction::find_similar(path, known_paths.iter().map(String::as_str)) {
            Some(correction) => {
                format!("The program does not serve {path}. {}.", correction.advise(&field))
            }
            None => format!("Change {field} from {path} to a path that the program serves."),
        }
    }

    /// Returns advice for a probe whose port is a name that the container does not declare.
    fn unknown_probe_port_remedy(&self, field: &str, target: &ProbeTarget) -> String {
        let wrong = target.port.as_str().unwrap_or_default();
        let name_or_number = |port: &Port| match port.name.as_str() {
            "" => port.container_port.to_string(),
            name => name.to_owned(),
        };
        let declared: Vec<String> = self.spec.ports.iter().map(name_or_number).collect();
        let name_port = format!("give the name {wrong} to one of the container's ports.");
        match Correction::find(wrong, declared.iter().map(String::as_str)) {
            Some(correction) => correction.advise_or(&format!("the port of {field}"), &name_port),
            None => format!("Use a port number in {field}, or {name_port}"),
        }
    }

    /// Returns whether the container declares `port` and may still open it. This is possible while
    /// its probes still allow time for its first start. An application may open another port first,
    /// for example for its metrics.
    fn may_still_open_port(&self, port: i64) -> bool {
        let probes = [&self.spec.readiness_probe, &self.spec.liveness_probe];
        let delay = probes.into_iter().flatten().map(|probe| probe.initial_delay_seconds).max();
        let is_starting = self.spec.startup_probe.is_some() && !self.status.started
            || delay.is_some_and(|delay| self.has_started_within(delay));
        is_starting
            && self.status.restart_count == 0
            && self.spec.ports.iter().any(|declared| declared.container_port == port)
    }

    /// Returns advice for a probe whose connection was refused, if the pod's sockets do not suggest
    /// a better port.
    fn advice_for_refused_probe_connection(
        &self,
        probe_type: &str,
        target: &ProbeTarget,
    ) -> String {
        let port = self.probe_port_number(target).unwrap_or_default();
        let field = probe_field_name(probe_type);
        let declared =
            Vec::from_iter(self.spec.ports.iter().map(|declared| declared.container_port));
        if !declared.is_empty() && !declared.contains(&port) {
            return format!(
                "Check the port of {field}: the container declares {}, not {port}.",
                join_as_truncated_list(&declared, ", ")
            );
        }
        let further_advice = match probe_type {
            LIVENESS => {
                "A program that starts slowly needs a startupProbe or a longer initialDelaySeconds."
                    .into()
            }
            STARTUP => "A program that starts slowly needs a higher failureThreshold.".into(),
            _ => format!("Read the container's log: {}", self.log_command()),
        };
        let expected_action = if target.path.is_empty() {
            "listen".into()
        } else {
            format!("respond to GET {}", target.path)
        };
        format!(
            "Make container {} {expected_action} on port {port}, or correct the port of its \
             {field}. {further_advice}",
            self.spec.name
        )
    }

    fn probe_port_number(&self, target: &ProbeTarget) -> Option<i64> {
        let named = self.spec.ports.iter().find(|port| target.port == port.name);
        target.port.as_i64().or(named.map(|port| port.container_port))
    }

    /// Checks whether the pod listens on the probe's port. Returns `None` if this cannot be
    /// checked.
    fn check_pod_listens_on_probe_port(&self, target: &ProbeTarget) -> Option<Reach> {
        self.status.state.running.as_ref().filter(|_| target.host.is_empty())?;
        let sockets = self.answers.facts.current_sockets_of(self.pod).ok()?;
        Some(sockets.reach("TCP", self.probe_port_number(target)?, &self.pod.status.pod_ip))
    }
}

/// Returns the HTTP, TCP or gRPC target of a probe, or `None` if the probe runs a command.
fn network_target_of(probe: &Probe) -> Option<&ProbeTarget> {
    probe.http_get.as_ref().or(probe.tcp_socket.as_ref()).or(probe.grpc.as_ref())
}

/// Converts a probe's type, such as `Liveness`, to its field in the spec, such as `livenessProbe`.
fn probe_field_name(probe_type: &str) -> String {
    format!("{}Probe", probe_type.to_lowercase())
}
