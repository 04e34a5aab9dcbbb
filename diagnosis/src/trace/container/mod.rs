//! Builds the trace steps of one container: its image, its start, its probes and its settings.
//!
//! The output of an application may be confidential. Steps therefore never quote termination
//! messages, the output of probe commands or whole lines of a log. They take only single names and
//! numbers from a log, which `log.rs` lists. `trace/logs.rs` attaches log excerpts separately.

mod image;

mod access;
mod exit;
mod files;
mod log;
mod peers;
mod probe;
mod programs;
mod settings;
mod variables;

use skiff_api::reasons;

use super::advice::{self, Finding};
use super::references::ReferenceLookup;
use super::{
    Answers, NORMAL_DELAY_SECONDS, RECENT_FAILURE_SECONDS, Stage, State, Step, count_with_noun,
    logs,
};
use crate::cluster::Cluster;
use crate::kind::Kind;
use crate::marks::{Mark, Milestone};
use crate::object::{Container, ContainerStatus, Object, StateDetails, Volume};

pub(super) use peers::{
    Place, REFERS_TO_LOCALHOST, configured_addresses, has_other_meaning, referenced_service_names,
};
pub(super) use probe::LISTENS_ELSEWHERE;

/// The reasons of a container that has exited, and that waits for its next run.
const RESTART_REASONS: [&str; 2] = [reasons::CRASH_LOOP_BACK_OFF, "PostStartHookError"];
/// If an init container runs longer than this, it is probably stuck, and the trace shows a warning.
const LONG_INIT_SECONDS: i64 = 60;

/// Returns the entries of the `skiffctl trace` report for one container: its image, its start, its
/// probes and any warnings. `is_regular_init` is true for an init container that must exit before
/// the pod continues. It is false for a sidecar or an application container.
pub(super) fn build_container_trace_steps(
    lookup: ReferenceLookup<'_>,
    spec: &Container,
    is_regular_init: bool,
    events: &[&Object],
) -> Vec<Step> {
    let ReferenceLookup { cluster, answers, referrer: pod } = lookup;
    let unreported = ContainerStatus::default();
    let status =
        pod.all_container_statuses().find(|status| status.name == spec.name).unwrap_or(&unreported);
    // An Event about a container has a field path such as `spec.containers{web}`.
    let field_path_suffix = format!("{{{}}}", spec.name);
    let events = events
        .iter()
        .copied()
        .filter(|event| event.involved_object.field_path.ends_with(&field_path_suffix));
    let log = logs::container_log(answers, pod, &spec.name);
    let is_previous_log = logs::needs_previous_log(pod, status);
    let container = TracedContainer {
        cluster,
        answers,
        pod,
        spec,
        status,
        log,
        is_previous_log,
        events: events.collect(),
    };
    let mut image = container.diagnose_container_image();
    if image.is_waiting_or_failed() {
        return vec![image];
    }
    let start = container.diagnose_container_start(is_regular_init);
    // The agent writes Events in the background, so the Event of the image pull may arrive after
    // the pod's status. Correct the time of the pull, so that the report never shows it after the
    // container's start.
    if start.exact && image.time.is_none_or(|time| Some(time) > start.time) {
        image.time = start.time;
    }
    let has_completed = start.state == State::Done && status.state.terminated.is_some();
    let mut steps = vec![image, start];
    if status.state.running.is_some() {
        steps.extend(container.recent_restart_warning());
        steps.extend(container.diagnose_container_probes().filter(|_| !is_regular_init));
    }
    if !has_completed {
        steps.extend(container.additional_warnings(&steps));
    }
    steps
}

/// One container of a pod, with everything that `skiffctl trace` needs to diagnose it: its spec,
/// status, log and Events.
struct TracedContainer<'a> {
    cluster: &'a Cluster,
    answers: &'a Answers,
    pod: &'a Object,
    spec: &'a Container,
    status: &'a ContainerStatus,
    /// The last lines of the container's log, if the user may read them.
    log: Option<&'a str>,
    /// Whether `log` comes from the container's previous run.
    is_previous_log: bool,
    /// The Events about this container, newest first.
    events: Vec<&'a Object>,
}

impl TracedContainer<'_> {
    /// Returns the entry of the `skiffctl trace` report that says whether the container has
    /// started, has exited or cannot start.
    fn diagnose_container_start(&self, is_regular_init: bool) -> Step {
        let step = self.new_trace_step_for_container(Stage::Container);
        let name = &self.spec.name;
        let status = self.status;
        if let Some(running) = &status.state.running {
            let step =
                step.with_time(self.earliest_record_of_container_start(), running.started_at);
            return match status.restart_count {
                _ if is_regular_init => self.running_init_container_step(step),
                0 => step.done_with_message(&format!("Container {name} started")),
                restarts => step.done_with_message(&format!(
                    "Container {name} started, after {}",
                    count_with_noun(restarts, "restart")
                )),
            };
        }
        let may_exit = is_regular_init || self.may_exit_without_restart();
        match (
            &status.state.terminated,
            self.abnormal_waiting_state(),
            &status.last_state.terminated,
        ) {
            (Some(ended), ..)
                if may_exit && ended.exit_code == 0 || self.pod.status.phase == "Succeeded" =>
            {
                step.with_time(self.earliest_record_of_container_start(), ended.started_at)
                    .done_with_message(&format!("Container {name} ran and completed"))
            }
            (Some(ended), ..) => self.diagnose_container_exit(ended),
            (_, Some(waiting), Some(ended)) if RESTART_REASONS.contains(&&*waiting.reason) => {
                self.diagnose_container_exit(ended)
            }
            (_, Some(waiting), _) => self.diagnose_container_start_failure(&waiting.message),
            _ if self.is_in_post_start_hook() => step.mark_as_waiting(&format!(
                "Container {name} has started, but its postStart hook has not ended yet"
            )),
            _ => step.mark_as_waiting(&format!("Creating container {name}")),
        }
    }

    fn is_in_post_start_hook(&self) -> bool {
        let waiting = self.status.state.waiting.as_ref();
        waiting.is_some_and(|waiting| waiting.message == skiff_api::messages::IN_POST_START_HOOK)
    }

    /// Returns whether the container stays terminated after it has exited successfully.
    fn may_exit_without_restart(&self) -> bool {
        if self.pod.spec.restart_policy == "Always" {
            return false;
        }
        // A sidecar is restarted until the pod's main containers have ended.
        let mut main_containers = self.pod.status.container_statuses.iter();
        self.spec.restart_policy != "Always"
            || main_containers.all(|status| status.state.terminated.is_some())
            || self.pod.status.phase == "Failed"
    }

    /// Fills in the report entry `step` for an init container that is still running.
    ///
    /// If there is evidence that the container will never exit, the entry is marked as failed.
    /// Otherwise it is marked as waiting, and becomes a warning once the container has run for
    /// `LONG_INIT_SECONDS`.
    fn running_init_container_step(&self, step: Step) -> Step {
        let message = format!(
            "Init container {} is running, and the other containers wait for it to exit",
            self.spec.name
        );
        let has_run_long = self.has_had_time_to_start();
        // An init container that listens on a port is probably a server, which never exits.
        let listening_finding = || {
            let is_alone = self
                .pod
                .all_container_statuses()
                .filter(|status| status.state.running.is_some())
                .count()
                == 1;
            let port =
                *self.answers.facts.current_sockets_of(self.pod).ok()?.ports("TCP").first()?;
            let remedy = "If this container is a sidecar, give it restartPolicy: Always.";
            (is_alone && !self.pod.spec.host_network)
                .then(|| Finding::new(format!("The container listens on port {port}"), remedy))
        };
        let suspicion =
            || self.find_error_in_log().or_else(listening_finding).filter(|_| has_run_long);
        match self
            .find_unreachable_host(has_run_long)
            .or_else(|| self.find_current_configuration_error())
            .or_else(suspicion)
        {
            Some(finding) => {
                self.append_log_command(finding).into_failed_trace_step(step, &message)
            }
            None => Step {
                state: if self.has_run_for(LONG_INIT_SECONDS) {
                    State::Warning
                } else {
                    State::Waiting
                },
                advice: Some(format!("See what the container is doing: {}", self.log_command())),
                ..step.mark_as_waiting(&message)
            },
        }
    }

    /// Returns a warning that explains the container's last exit, if the container was restarted
    /// recently.
    fn recent_restart_warning(&self) -> Option<Step> {
        self.events.first().filter(|_| !self.has_run_for(RECENT_FAILURE_SECONDS))?;
        // Use the log only if it comes from the previous run. The current log cannot explain the
        // earlier exit.
        let log = self.log.filter(|_| self.is_previous_log);
        let events = self.events.clone();
        let previous_run = TracedContainer { log, is_previous_log: true, events, ..*self };
        let step =
            previous_run.diagnose_container_exit(self.status.last_state.terminated.as_ref()?);
        let id = format!("{}/earlier", step.id);
        let message = format!("Before the restart: {}", step.message);
        Some(Step { id, message, state: State::Warning, ..step })
    }

    /// Returns warnings about the container's settings and the hosts that it connects to. A warning
    /// is left out if one of `steps` already gives the same advice.
    fn additional_warnings(&self, steps: &[Step]) -> Vec<Step> {
        let name = &self.spec.name;
        let has_failed = steps.iter().any(|step| step.state == State::Failed);
        let peer_finding = (
            "peer",
            self.find_unreachable_host(has_failed)
                .or_else(|| self.find_current_configuration_error()),
        );
        let is_new = |finding: &Finding| {
            !steps.iter().flat_map(|step| &step.advice).any(|given| given.contains(&finding.remedy))
        };
        let warning = |(part, finding): (&str, Option<Finding>)| {
            let Finding { cause, remedy } = finding.filter(is_new)?;
            let step = Step::new(Stage::Container, self.pod, &format!("{name}/{part}"));
            Some(step.warning(&format!("Container {name}: {cause}"), &remedy))
        };
        self.check_settings().into_iter().chain([peer_finding]).filter_map(warning).collect()
    }

    /// Finds the first write to the store that recorded the start of the container's current run.
    /// This is either the creation of the `Started` Event or an update of the pod's status.
    fn earliest_record_of_container_start(&self) -> Option<&Mark> {
        let restarts = self.status.restart_count;
        let reported = self
            .pod
            .marks
            .write_that_reached_milestone(&Milestone::Started(self.spec.name.clone(), restarts));
        // The `Started` Event may be written before the pod's status, so consider the Event too. Do
        // this only if the container has never restarted. The Event's creation time is always the
        // time of the first start.
        let event = self.newest_event(reasons::STARTED, "").filter(|_| restarts == 0);
        event
            .map(|event| &event.marks.created)
            .into_iter()
            .chain(reported)
            .min_by_key(|mark| mark.revision)
    }

    /// Returns when the container started, or `None` if it is not running.
    fn running_since(&self) -> Option<jiff::Timestamp> {
        self.status.state.running.as_ref()?.started_at
    }

    /// Returns whether the container is running, and started at least `seconds` ago.
    fn has_run_for(&self, seconds: i64) -> bool {
        self.answers.clock.has_passed(seconds, self.running_since())
    }

    /// Returns whether the container is running, and started less than `seconds` ago.
    fn has_started_within(&self, seconds: i64) -> bool {
        self.answers.clock.is_within(seconds, self.running_since())
    }

    /// Returns whether the container has been running for as long as a normal start may take.
    fn has_had_time_to_start(&self) -> bool {
        self.has_run_for(NORMAL_DELAY_SECONDS)
    }

    /// Returns the `runAsUser` of the container or its pod, unless that user is root.
    fn non_root_user(&self) -> Option<i64> {
        let pod_user = self.pod.spec.security_context.run_as_user;
        self.spec.security_context.run_as_user.or(pod_user).filter(|user| *user != 0)
    }

    /// Returns the container's `waiting` state, unless that state is a normal part of starting.
    fn abnormal_waiting_state(&self) -> Option<&StateDetails> {
        let waiting = self.status.state.waiting.as_ref();
        waiting.filter(|state| {
            !matches!(
                state.reason.as_str(),
                reasons::CONTAINER_CREATING | reasons::POD_INITIALIZING
            )
        })
    }

    fn new_trace_step_for_container(&self, stage: Stage) -> Step {
        Step::new(stage, self.pod, &self.spec.name)
    }

    /// Returns the container's newest Event that has this reason, and whose message begins with
    /// `prefix`.
    fn newest_event(&self, reason: &str, prefix: &str) -> Option<&Object> {
        self.events
            .iter()
            .copied()
            .find(|event| event.reason == reason && event.message.starts_with(prefix))
    }

    fn command_and_args(&self) -> impl Iterator<Item = &str> {
        self.spec.command.iter().chain(&self.spec.args).map(String::as_str)
    }

    fn find_volume(&self, name: &str) -> Option<&Volume> {
        self.pod.spec.volumes.iter().find(|volume| volume.name == name)
    }

    fn find_in_namespace(&self, kind: Kind, name: &str) -> Option<&Object> {
        self.cluster.get_by_kind_and_name(kind, &self.pod.metadata.namespace, name)
    }

    fn reference_lookup(&self) -> ReferenceLookup<'_> {
        ReferenceLookup { cluster: self.cluster, answers: self.answers, referrer: self.pod }
    }
}
