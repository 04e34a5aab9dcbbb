//! Starts the actions that the planner has chosen for a pod, such as starting or stopping a
//! container.
//!
//! Most actions are slow: an image pull can take minutes, and a stop can take the whole grace
//! period. The task that manages the pod (the worker) must react to changes meanwhile. So it runs
//! each slow action in a background task, which is called a job.
//!
//! Each `spawn_*` function in this file follows the same pattern:
//!
//! 1. It records in `observed.busy` that the action is in progress, so that the planner does not
//!    choose it again.
//! 2. It copies the data that the action needs.
//! 3. It spawns a job, which does the work by calling `pod/apply` or the API server. `results.rs`
//!    handles the job's result later.

use jiff::Timestamp;
use skiff_api::pod::{spec, uid};
use skiff_util::clock::{later, signed};
use tracing::{debug, warn};

use super::super::api;
use super::super::apply::{self, Turn, UnavailableTarget};
use super::super::model::Work;
use super::super::plan::{Action, Plan};
use super::paced::NodeChangingJob;
use super::{JobResult, Worker};
use crate::events::Severity;
use crate::probe::{KillCause, KillRequest};
use crate::runtime::{Limits, labels};
use crate::volume;

impl Worker {
    /// Starts the actions in `plan`, such as starting or stopping containers, and keeps the pod's
    /// volumes up to date. Returns `true` if it has aborted background tasks. The caller must then
    /// compute a new plan at once.
    pub(super) async fn act(&mut self, plan: &Plan, now: Timestamp) -> bool {
        for action in &plan.actions {
            match action {
                Action::SetUp { attempt } => self.spawn_set_up(*attempt),
                // Skip the start while a feature such as the service mesh asks to delay all of the
                // pod's containers.
                Action::Start { .. } if self.add_ons.requests.holds_starts => {}
                Action::Start { container, attempt, crashes } => {
                    self.spawn_container_start(container, *attempt, *crashes)
                }
                Action::Stop { container, id, grace, message, after } => {
                    // A failing liveness probe no longer matters for a container that is being
                    // stopped.
                    self.ctx.probes.end(id).await;
                    let stop = apply::Stop {
                        name: container.clone(),
                        id: id.clone(),
                        grace: *grace,
                        message: message.clone(),
                        ips: self.observed.ips.clone(),
                        turn: Turn::new(after.clone(), self.jobs.running_tx.subscribe()),
                    };
                    self.spawn_stop(stop, now);
                }
                Action::Resize { container, id, limits } => {
                    self.spawn_resize(container, id, limits.clone());
                }
                Action::Remove { ids } => self.remove_containers(ids).await,
                Action::Abandon => {
                    self.abort_start_jobs().await;
                    return true;
                }
                // These three actions remove the pod's sandbox, its files or its Pod object. If one
                // of them has failed recently, do nothing until the back-off is over.
                Action::ReleaseSandbox | Action::CleanUp | Action::DeleteObject
                    if self.removal.retry.is_waiting(now) => {}
                Action::ReleaseSandbox => self.spawn_sandbox_release(),
                Action::CleanUp => self.spawn_pod_clean_up(now),
                Action::DeleteObject => self.spawn_object_deletion(),
            }
        }
        self.ensure_volumes(plan, now)
    }

    /// Tells the volume drivers to tear down the volumes of a pod that no longer needs them.
    ///
    /// Normally this happens when the pod's sandbox is removed. This function handles a pod that
    /// has finished without a sandbox.
    pub(super) fn release_leftover_volumes(&mut self, plan: &Plan, now: Timestamp) {
        let has_other_work = !plan.actions.is_empty() || !self.observed.busy.is_empty();
        if has_other_work || self.is_runtime_down || self.removal.retry.is_waiting(now) {
            return;
        }
        if volume::has_volumes_to_tear_down(&self.ctx.config.pod_dir(uid(&self.pod))) {
            self.spawn_sandbox_release();
        }
    }

    /// Removes containers that are no longer needed, even if a user has started them again. Unlike
    /// most actions on a pod, this one does not run in a background task, so the caller waits for
    /// it.
    async fn remove_containers(&mut self, ids: &[String]) {
        for id in ids {
            let Some((name, attempt)) = self.observed.find(id) else { continue };
            match apply::discard(&self.ctx, &self.pod, name, attempt).await {
                Ok(()) => self.observed.remove(id),
                Err(error) => warn!(%error, id, "cannot remove an old container"),
            }
        }
    }

    /// Spawns the job that removes the sandbox and disconnects the pod from the network.
    fn spawn_sandbox_release(&mut self) {
        self.observed.busy.insert(labels::SANDBOX.into(), Work::Clearing);

        let ctx = self.ctx.clone();
        let pod = self.pod.clone();
        let sandbox = self.observed.sandbox.clone();

        let gate = self.student_approval_gate(NodeChangingJob::ReleaseSandbox);
        self.spawn_job(gate.run(async move {
            let result = apply::release_sandbox(&ctx, &pod, sandbox).await;
            JobResult::Released(result)
        }));
    }

    /// Spawns the job that removes everything that belongs to the pod from this node.
    fn spawn_pod_clean_up(&mut self, now: Timestamp) {
        // All containers have stopped, so other pods no longer have to wait for this pod.
        self.ctx.pods.unblock_waiting_pods(&self.inbox);

        // Write the pod's final status before its containers are removed, because the status is
        // computed from them.
        if !self.ensure_final_status(now) {
            return;
        }
        self.observed.busy.insert(labels::SANDBOX.into(), Work::Clearing);

        let ctx = self.ctx.clone();
        let pod = self.pod.clone();
        let sandbox = self.observed.sandbox.clone();

        let gate = self.student_approval_gate(NodeChangingJob::CleanUp);
        self.spawn_job(gate.run(async move {
            let result = apply::clean_up(&ctx, &pod, sandbox).await;
            JobResult::Cleaned(result)
        }));
    }

    /// Starts writing the pod's final status if necessary. Returns `true` if the API already has
    /// that status, or if the pod no longer exists in the API.
    fn ensure_final_status(&mut self, now: Timestamp) -> bool {
        if self.gone {
            return true;
        }
        self.report_status(now);
        !self.reporting.is_writing && !self.reporting.retry.is_waiting(now)
    }

    /// Spawns the job that deletes the Pod object from the API. Does nothing if the object is
    /// already deleted, or if another job must finish first.
    fn spawn_object_deletion(&mut self) {
        let is_busy = self.reporting.is_writing || self.observed.busy.contains_key(labels::SANDBOX);
        if self.removal.has_deleted_object || is_busy {
            return;
        }
        self.observed.busy.insert(labels::SANDBOX.into(), Work::Clearing);

        let ctx = self.ctx.clone();
        let pod = self.pod.clone();

        self.spawn_job(async move {
            let result = api::delete_object(&ctx.client, &pod).await;
            JobResult::Deleted(result)
        });
    }

    /// Spawns the job that prepares the volumes, starts the sandbox and connects the sandbox to
    /// the network.
    fn spawn_set_up(&mut self, attempt: u32) {
        // If a sandbox is replaced, record an Event, but not again for each retry.
        let is_sandbox_lost = self.observed.sandbox.as_ref().is_some_and(|old| !old.is_running());
        if is_sandbox_lost && self.observed.setup_failure.is_none() {
            let message = "Pod sandbox changed, it will be killed and re-created.";
            self.ctx.recorder.pod(&self.pod, None, Severity::Normal, "SandboxChanged", message);
        }
        self.observed.busy.insert(labels::SANDBOX.into(), Work::Starting);

        let ctx = self.ctx.clone();
        let pod = self.desired.clone();
        let old_sandbox = self.observed.sandbox.clone();
        let shared = self.jobs.shared.clone();
        let volumes = self.volumes.prepared.clone().unwrap_or_default();

        let gate = self.student_approval_gate(NodeChangingJob::SetUp);
        let job = self.spawn_job(gate.run(async move {
            let result = apply::set_up(&ctx, &pod, attempt, old_sandbox, &shared, &volumes).await;
            JobResult::SetUp(result)
        }));
        self.jobs.starts.insert(labels::SANDBOX.into(), job);
    }

    /// Spawns the job that creates and starts a new attempt of the container `name`.
    fn spawn_container_start(&mut self, name: &str, attempt: u32, crashes: u32) {
        let Some(sandbox) = self.observed.live_sandbox().cloned() else { return };

        // The volumes may not be prepared yet, for example after a restart of the agent. In that
        // case, only prepare them now. The container is started in a later iteration of the
        // worker's loop.
        let Some(volumes) = self.volumes.prepared.clone() else {
            self.volumes.is_stale = true;
            self.spawn_volume_refresh();
            return;
        };

        let parameters = apply::Start {
            name: name.to_owned(),
            attempt,
            crashes,
            sandbox,
            ips: self.observed.ips.clone(),
            volumes,
            target: self.target_container_id(name),
            shared: self.jobs.shared.clone(),
        };
        self.observed.busy.insert(name.to_owned(), Work::Starting);

        let ctx = self.ctx.clone();
        let pod = self.desired.clone();

        let gate = self.student_approval_gate(NodeChangingJob::Start { name });
        let job = self.spawn_job(gate.run(async move {
            let result = apply::start(&ctx, &pod, &parameters).await;
            JobResult::Start { name: parameters.name, result }
        }));
        self.jobs.starts.insert(name.to_owned(), job);
    }

    /// An ephemeral container can share the process namespace of another container, its
    /// `targetContainerName`. Returns the ID of that target for the container `name`. Returns
    /// `Ok(None)` if there is no target, and an error if the target is not running.
    fn target_container_id(&self, name: &str) -> Result<Option<String>, UnavailableTarget> {
        let ephemeral_containers = spec(&self.pod).ephemeral_containers.iter().flatten();
        let target = ephemeral_containers
            .filter(|container| container.name == name)
            .filter_map(|container| container.target_container_name.as_deref())
            .find(|target| !target.is_empty());
        let Some(target) = target else { return Ok(None) };
        match self.observed.current(target) {
            Some(attempt) if attempt.is_running() => Ok(Some(attempt.id().to_owned())),
            Some(_) => Err(UnavailableTarget::NotRunning(target.to_owned())),
            None => Err(UnavailableTarget::NotFound(target.to_owned())),
        }
    }

    /// Spawns the job that changes the resource limits of the running container `name`.
    fn spawn_resize(&mut self, name: &str, id: &str, limits: Limits) {
        self.observed.busy.insert(name.to_owned(), Work::Resizing);

        let ctx = self.ctx.clone();
        let pod = self.desired.clone();
        let name = name.to_owned();
        let id = id.to_owned();

        let gate = self.student_approval_gate(NodeChangingJob::Resize { name: &name });
        self.spawn_job(gate.run(async move {
            // To change limits, runc may freeze and thaw the container.
            let _blocker = ctx.pause_gate(&pod).block_pauses().await;
            let result = apply::resize(&ctx, &pod, &id, &limits).await;
            JobResult::Resize { name, id, result }
        }));
    }

    /// Spawns the job that stops a container. It replaces an older stop job of that container.
    fn spawn_stop(&mut self, stop: apply::Stop, now: Timestamp) {
        // `stop.message` is set only if the container is stopped in order to restart it, for
        // example after a failed liveness probe. Record that reason, so that the container is
        // restarted even if it exits with the code 0.
        if !stop.message.is_empty() {
            self.record_kill_request(&stop.id, KillCause::BegunRestart, &stop.message);
        }
        let deadline = later(now, signed(stop.grace));
        self.observed.busy.insert(stop.name.clone(), Work::Stopping(deadline));

        let ctx = self.ctx.clone();
        let pod = self.pod.clone();
        let name = stop.name.clone();
        let id = stop.id.clone();
        let job_key = stop.name.clone();

        let gate = self
            .student_approval_gate(NodeChangingJob::Stop { name: &name, reason: &stop.message });
        let job = self.spawn_job(gate.run(async move {
            let result = apply::stop(&ctx, &pod, stop).await;
            JobResult::Stop { name, id, result }
        }));

        // If an earlier task is already stopping this container, abort that task. Its longer grace
        // period no longer applies.
        let older_job = self.jobs.stops.insert(job_key, job);
        if let Some(older_job) = older_job {
            older_job.abort();
        }
    }

    /// Records why the container `id` must be killed. If a reason is already recorded, the first
    /// reason is kept.
    pub(super) fn record_kill_request(&mut self, id: &str, cause: KillCause, message: &str) {
        let request = KillRequest { message: message.to_owned(), cause, grace_seconds: None };
        let health = self.observed.health.entry(id.to_owned()).or_default();
        health.kill_request.get_or_insert(request);
    }

    /// Aborts all jobs that are starting containers or the sandbox, and finds the containers that
    /// these jobs have already created.
    async fn abort_start_jobs(&mut self) {
        for (name, job) in std::mem::take(&mut self.jobs.starts) {
            job.abort();
            self.observed.busy.remove(&name);
        }

        // An aborted task may already have asked Docker to create a container, and Docker finishes
        // such a request anyway. Wait for these requests before listing the pod's containers, so
        // that the list is complete.
        self.jobs.shared.created().await;
        match apply::containers_of(&self.ctx, &self.pod).await {
            Ok(containers) => self.observe_container_list(containers).await,
            // This error does no harm, because the clean-up lists the containers again.
            Err(error) => debug!(%error, "cannot list the pod's containers"),
        }
    }
}
