//! Keeps a pod worker's observed state up to date.
//!
//! The plan can only be right if the worker knows the current state of the pod and its containers.
//! Asking the container runtime in every pass would be slow. So the worker keeps its own copy of
//! that state, and updates the copy from the messages in its inbox.
//!
//! An event of the runtime tells only which container has changed. The worker then inspects that
//! container to get its new state. If one of the worker's jobs has caused the change, the worker
//! waits for the job's result instead.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use skiff_api::pod::{container_named, spec};
use tracing::debug;

use super::super::apply;
use super::super::model::{Attempt, Disruption, Observed, Work};
use super::super::status::user_in;
use super::{JobResult, Worker};
use crate::cgroup::controllers;
use crate::probe::Health;
use crate::revision::revision_of;
use crate::runtime::{Container, RuntimeError, State, labels};

impl Worker {
    /// Updates the worker's state from all messages that have arrived in the inbox.
    pub(super) async fn read_inbox(&mut self) {
        let messages = self.inbox.take_messages();

        // Handle the messages about the pod itself, such as a new version of the pod or its
        // deletion.
        if let Some(pod) = messages.pod {
            self.observe_changed_pod(pod);
        }
        self.gone |= messages.gone;
        if let Some(disruption) = messages.disruption {
            self.observe_disruption(disruption);
        }
        if let Some(mirror) = messages.mirror {
            self.observe_mirror_pod(mirror);
        }

        // Handle the news from the container runtime. A complete list of containers comes first,
        // because the unread events about single containers are newer than the list.
        if let Some(containers) = messages.containers {
            self.is_runtime_down = false;
            // An outage of the runtime may have caused the recent failures, so retry at once.
            self.observed.forget_failures();
            self.observe_container_list(containers).await;
        }
        self.is_runtime_down |= messages.runtime_lost;
        for id in messages.exited_or_removed {
            self.observe_exit_event(&id).await;
        }
        for id in messages.started {
            self.observe_start_event(&id).await;
        }

        // Handle the new results of the probes.
        for (id, health) in messages.health {
            self.observe_probe_results(id, health);
        }

        // Handle a change in the source object of a volume or an environment variable.
        if messages.objects_changed {
            self.on_referenced_object_changed();
        }
    }

    /// Replaces the worker's pod by a new version, and resets the state that the change affects.
    fn observe_changed_pod(&mut self, pod: Arc<Pod>) {
        // Volumes and environment variables may contain the pod's labels or annotations.
        if pod.metadata.labels != self.pod.metadata.labels
            || pod.metadata.annotations != self.pod.metadata.annotations
        {
            self.volumes.is_stale = true;
            self.forget_config_errors();
        }

        // A new ephemeral container may mount volumes that are not prepared yet.
        if spec(&pod).ephemeral_containers != spec(&self.pod).ephemeral_containers {
            self.volumes.prepared = None;
            self.volumes.is_stale = true;
        }

        // A changed spec may remove the cause of a failure, such as a wrong image name. So resizes
        // and changed containers do not wait for their back-off.
        if pod.metadata.generation != self.pod.metadata.generation {
            self.observed.resize_failures.clear();
            self.observed
                .failures
                .retain(|name, _| container_named(&pod, name) == container_named(&self.pod, name));
        }

        // An older revision means that a restore has undone the last status write. Forget that
        // write, so that the status is written again.
        if revision_of(&pod.metadata) < revision_of(&self.pod.metadata) {
            self.reporting.last_accepted = None;
        }

        self.pod = pod;
    }

    /// Records a disruption, which is the node's decision to stop the pod, for example by an
    /// eviction. If a disruption is already recorded, it is kept. A later disruption can change
    /// only the time that the pod has left to stop.
    fn observe_disruption(&mut self, disruption: Disruption) {
        let Some(first) = &mut self.observed.disruption else {
            if matches!(disruption, Disruption::Evicted { .. } | Disruption::Preempted) {
                let message = disruption.message().to_owned();
                self.record_warning_event(None, disruption.reason(), message);
            }
            self.observed.disruption = Some(disruption);
            return;
        };

        match (first, disruption) {
            // Update the deadline of the node's shutdown. An agent that has restarted during the
            // shutdown learns this deadline again.
            (Disruption::Shutdown { until }, Disruption::Shutdown { until: new_until }) => {
                *until = new_until;
            }
            // A more urgent eviction shortens the grace period.
            (Disruption::Evicted { grace, .. }, Disruption::Evicted { grace: new_grace, .. }) => {
                *grace = new_grace.min(*grace);
            }
            _ => {}
        }
    }

    /// Handles the runtime's event that the container `id` has exited or was removed.
    async fn observe_exit_event(&mut self, id: &str) {
        // Inspect the container, unless one of the worker's background tasks is stopping or
        // removing it. That task will report the container's new state itself.
        if !self.will_job_report_exit(id) {
            self.inspect_container(id).await;
        }
    }

    /// Handles the runtime's event that the container `id` was started.
    async fn observe_start_event(&mut self, id: &str) {
        // If the worker is starting containers in the background, an unknown container is one of
        // those. Its state will arrive with the result of that start, so it needs no inspection.
        // But inspect a known container that was not running, because a user may have started it
        // again.
        let is_from_start_job = !self.jobs.starts.is_empty() && self.observed.find(id).is_none();
        if !is_from_start_job && !self.is_known_to_run(id) {
            self.inspect_container(id).await;
        }
    }

    /// Stores the new probe results of the container `id`.
    fn observe_probe_results(&mut self, id: String, results: Health) {
        // A probe also fails if its container has exited. That failure must not cause a restart.
        if !self.is_known_to_run(&id) {
            return;
        }

        // Merge the probe results into the container's stored health. Keep the state of the
        // postStart hook, because the probes know nothing about it. If a failed probe or hook has
        // already asked to kill the container, keep that request too.
        let health = self.observed.health.entry(id).or_default();
        let hook_pending = health.hook_pending;
        let first_kill_request = health.kill_request.take();
        let kill_request = first_kill_request.or(results.kill_request);
        *health = Health { hook_pending, kill_request, ..results };
    }

    /// Refreshes the volumes and retries failed steps, after an object that the pod refers to has
    /// changed.
    fn on_referenced_object_changed(&mut self) {
        self.volumes.is_stale = true;

        // The pod's set-up or removal may have failed because an object or a volume driver was
        // missing. The change may have created it, so retry at once, without a back-off.
        self.removal.retry.reset();
        self.observed.setup_failure = None;
        self.forget_config_errors();
    }

    /// Forgets each `CreateContainerConfigError`, so that the affected containers are retried at
    /// once.
    fn forget_config_errors(&mut self) {
        let failures = &mut self.observed.failures;
        failures.retain(|_, failure| failure.reason != "CreateContainerConfigError");
    }

    /// Replaces the observed containers by a new list from the container runtime. The running jobs,
    /// the failures and the probe results are kept.
    pub(super) async fn observe_container_list(&mut self, listed: Vec<Container>) {
        let Observed { sandbox, containers, .. } = Observed::new(listed);

        // The pod's addresses belong to the sandbox, so they are lost if the sandbox has changed.
        let new_sandbox_id = sandbox.as_ref().map(Attempt::id);
        let old_sandbox_id = self.observed.sandbox.as_ref().map(Attempt::id);
        if new_sandbox_id != old_sandbox_id {
            self.observed.ips.clear();
        }
        self.observed.sandbox = sandbox;
        self.observed.containers = containers;

        // The next pass decides again whether a resize has to wait.
        self.observed.resize_pending = None;
        self.read_container_details().await;
        self.read_stop_records().await;
    }

    /// Finds the containers that an earlier run of the agent has begun to stop for a restart. The
    /// worker then completes these restarts.
    pub(super) async fn read_stop_records(&mut self) {
        let names: Vec<String> = self.observed.containers.keys().cloned().collect();
        for name in names {
            let Some(attempt) = self.observed.latest(&name) else { continue };
            let id = attempt.id().to_owned();
            if let Some((cause, message)) =
                apply::read_stop_record(&self.ctx, &self.pod, &name, &id).await
            {
                self.record_kill_request(&id, cause, &message);
            }
        }
    }

    /// Whether the observed state shows the container or sandbox with this id as running.
    fn is_known_to_run(&self, id: &str) -> bool {
        let is_live_sandbox = self.observed.live_sandbox().is_some_and(|live| live.id() == id);
        is_live_sandbox || self.observed.running().any(|(_, attempt)| attempt.id() == id)
    }

    /// Whether one of the worker's background tasks is stopping or removing the container `id`.
    /// That task will report the container's new state.
    fn will_job_report_exit(&self, id: &str) -> bool {
        let busy = &self.observed.busy;
        if busy.get(labels::SANDBOX) == Some(&Work::Clearing) {
            return true;
        }
        let Some((name, _)) = self.observed.find(id) else { return false };
        matches!(busy.get(name), Some(Work::Stopping(_)))
    }

    /// Adds the details that the container runtime's list of containers lacks: facts about cgroups,
    /// termination messages and users.
    pub(super) async fn read_container_details(&mut self) {
        let missing_controllers = self.ctx.cgroups.missing();
        for attempt in self.observed.containers.values_mut().flatten() {
            controllers::record_missing_in_labels(&mut attempt.container, &missing_controllers);
            self.ctx.cgroups.observe(&mut attempt.container);
        }
        self.read_termination_messages().await;
        self.read_container_users().await;
    }

    /// Finds out which Linux user each container was started as. The user is read only once for
    /// each run of a container. A later reading could show another user, because the process may
    /// have switched.
    async fn read_container_users(&mut self) {
        let reported_status =
            self.reporting.last_accepted.as_ref().map(|last_write| &last_write.status);
        let statuses = [reported_status, self.pod.status.as_ref()];
        for attempt in self.observed.containers.values_mut().flatten() {
            if attempt.user.is_some() || attempt.container.state == State::Created {
                continue;
            }
            // Take the container's Linux user from an earlier pod status if possible. Otherwise ask
            // the container runtime.
            let user_in_status =
                statuses.into_iter().flatten().find_map(|status| user_in(status, attempt.id()));
            attempt.user = match user_in_status {
                Some(user) => Some(user),
                None => self.ctx.runtime.user(&attempt.container).await,
            };
        }
    }

    /// Reads the termination message of each exited container whose message is not known yet.
    async fn read_termination_messages(&mut self) {
        for (name, attempts) in &mut self.observed.containers {
            for attempt in attempts {
                let has_exited = attempt.exit_code().is_some();
                if has_exited && attempt.message.is_empty() {
                    attempt.message =
                        apply::termination_message(&self.ctx, &self.pod, name, attempt).await;
                }
            }
        }
    }

    /// Asks the container runtime for the state of the container `id`, and records that state.
    pub(super) async fn inspect_container(&mut self, id: &str) {
        match self.ctx.runtime.inspect(id).await {
            Ok(container) => self.observe_container(container).await,
            Err(RuntimeError::NotFound(_)) => self.observed.remove(id),
            // The runtime is down. When it is back, the worker gets a new list of all containers.
            Err(_) if self.is_runtime_down => {}
            // Inspect the container again in a second. The runtime reports each change of a
            // container only once, so without a retry the worker could miss the container's exit.
            Err(error) => {
                debug!(%error, id, "cannot inspect the container, will try again");
                let retry = JobResult::Inspect(id.to_owned());
                self.spawn_job(async move {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                    retry
                });
            }
        }
    }

    /// Records the new state of one container or of the sandbox.
    pub(super) async fn observe_container(&mut self, container: Container) {
        let old_sandbox_state = self.state_of_started_sandbox(&container.id);
        self.observed.insert(container);

        // A sandbox that was started before may now be running with a changed state. That means
        // that somebody has used `docker restart` on it. The sandbox then has new, empty
        // namespaces. Kill the sandbox, so that the worker replaces it like any lost sandbox.
        if let Some(old_state) = old_sandbox_state
            && let Some(live) = self.observed.live_sandbox()
            && live.container.state != old_state
            && let Err(error) = self.ctx.runtime.kill(live.id(), "SIGKILL").await
        {
            tracing::warn!(
                %error,
                id = live.id(),
                "cannot kill a sandbox that was restarted outside Skiff"
            );
        }
        self.read_container_details().await;
    }

    /// Returns the observed state of the sandbox, if the sandbox has this id and was ever started.
    fn state_of_started_sandbox(&self, id: &str) -> Option<State> {
        let sandbox = &self.observed.sandbox.as_ref()?.container;
        if sandbox.id != id || sandbox.state == State::Created {
            return None;
        }
        Some(sandbox.state.clone())
    }
}
