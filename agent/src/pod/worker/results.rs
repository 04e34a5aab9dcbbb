//! Handles the results of a pod worker's background tasks, which are called jobs.
//!
//! A job runs in a separate task, so it must not change the worker's state. Instead it returns a
//! `JobResult`. The handlers in this file record what the job has achieved or why it has failed.
//! They also remove the job from the map of running jobs (`observed.busy`). The worker then decides
//! in a separate step how to continue, and whether to retry.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use skiff_api::pod::container_named;
use skiff_api::reasons;
use tracing::{debug, warn};

use super::super::apply::{self, Failed, Ready};
use super::super::model::{FAILED_HOOK, Failure};
use super::Worker;
use super::report::ReportedStatus;
use crate::error::describe;
use crate::events::Severity;
use crate::probe::KillCause;
use crate::revision::Revision;
use crate::runtime::{Container, RuntimeError, labels};
use crate::volume::Volumes;

/// The result of a pod worker's background task (a job). In the variants, `name` is the name of a
/// container in the pod's spec. `id` is the id of that container in the container runtime.
pub(super) enum JobResult {
    /// The result of setting up the pod's volumes, sandbox and network.
    SetUp(Result<Ready, Failed>),
    /// The result of refreshing the pod's volumes.
    Volumes(Result<Volumes, Failed>),
    /// The result of creating and starting a container.
    Start { name: String, result: Result<Container, Failed> },
    /// The result of stopping a container. `Ok(None)` means that the container no longer exists.
    Stop { name: String, id: String, result: Result<Option<Container>, RuntimeError> },
    /// The result of changing the resource limits of a container.
    Resize { name: String, id: String, result: anyhow::Result<Container> },
    /// The result of running the postStart hook of a container.
    PostStartHook { name: String, id: String, result: anyhow::Result<()> },
    /// The delay after a failed inspection is over, so the worker inspects the container with this
    /// id again.
    Inspect(String),
    /// The result of removing the sandbox and disconnecting the pod from the network.
    Released(anyhow::Result<()>),
    /// The result of removing everything that belongs to the pod from this node.
    Cleaned(anyhow::Result<()>),
    /// The result of deleting the Pod object from the API.
    Deleted(anyhow::Result<()>),
    /// The result of creating the mirror pod. `Ok(None)` means that a mirror pod already existed.
    Mirrored(anyhow::Result<Option<Arc<Pod>>>),
    /// The status that the job tried to write, and the result of that write. The result contains
    /// the pod's new revision, or `None` if the pod is gone.
    Reported(Box<PodStatus>, anyhow::Result<Option<Revision>>),
}

impl Worker {
    /// Passes the result of a finished job to the handler for that kind of job.
    pub(super) async fn on_job_result(&mut self, job_result: JobResult) {
        let now = skiff_util::clock::now();
        match job_result {
            JobResult::SetUp(result) => self.on_set_up_finished(result, now).await,
            JobResult::Volumes(result) => self.on_volumes_refreshed(result, now),
            JobResult::Start { name, result } => self.on_start_finished(&name, result, now).await,
            JobResult::Stop { name, id, result } => self.on_stop_finished(&name, &id, result).await,
            JobResult::Resize { name, id, result } => {
                self.on_resize_finished(&name, &id, result, now).await;
            }
            JobResult::PostStartHook { name, id, result } => {
                self.on_post_start_hook_finished(&name, &id, result);
            }
            JobResult::Inspect(id) => self.inspect_container(&id).await,
            JobResult::Released(result) => {
                if self.on_removal_step_finished(result, "cannot release the pod's sandbox", now) {
                    self.observed.sandbox = None;
                    self.observed.ips.clear();
                }
            }
            JobResult::Cleaned(result) => {
                if self.on_removal_step_finished(result, "cannot clean up the pod", now) {
                    self.observed.cleaned = true;
                }
            }
            JobResult::Deleted(result) => {
                if self.on_removal_step_finished(result, "cannot delete the Pod object", now) {
                    self.removal.has_deleted_object = true;
                }
            }
            JobResult::Mirrored(result) => self.on_mirror_created(result, now),
            JobResult::Reported(status, result) => {
                self.on_status_write_finished(*status, result, now)
            }
        }
    }

    /// Handles the result of the job that sets up the pod's volumes, sandbox and network.
    async fn on_set_up_finished(&mut self, result: Result<Ready, Failed>, now: Timestamp) {
        self.jobs.starts.remove(labels::SANDBOX);
        self.observed.busy.remove(labels::SANDBOX);
        match result {
            Ok(ready) => {
                self.observed.setup_failure = None;
                self.observed.ips = ready.ips;
                self.store_prepared_volumes(ready.volumes, now);
                self.observe_container(ready.sandbox).await;
            }
            Err(failed) => self.on_set_up_failed(failed, now).await,
        }
    }

    /// Records a failed set-up of the pod, so that the worker retries the set-up after a back-off.
    async fn on_set_up_failed(&mut self, failed: Failed, now: Timestamp) {
        let previous = self.observed.setup_failure.as_ref();
        let failure = new_counted_failure(previous, failed.reason, failed.message, now);

        // A failed image pull has already recorded its own Event.
        if !failure.is_of_image() {
            self.record_warning_event(None, failure.reason, failure.message.clone());
        }
        self.observed.setup_failure = Some(failure);

        // The pod's set-up may have started a sandbox before it failed, so list the containers
        // again.
        if let Ok(containers) = apply::containers_of(&self.ctx, &self.pod).await {
            self.observe_container_list(containers).await;
        }
    }

    /// Handles the result of the job that starts the container `name`.
    async fn on_start_finished(
        &mut self,
        name: &str,
        result: Result<Container, Failed>,
        now: Timestamp,
    ) {
        self.jobs.starts.remove(name);
        self.observed.busy.remove(name);
        match result {
            Ok(container) => {
                self.observed.failures.remove(name);
                let id = container.id.clone();
                self.observe_container(container).await;
                self.spawn_post_start_hook(name, id);
            }
            // The container was created, but could not be started. This counts as one run of the
            // container, and gets the same back-off as a crash.
            Err(Failed { container: Some(container), .. }) => {
                self.observed.failures.remove(name);
                self.observe_container(container).await;
            }
            // No container was created, for example because the image pull has failed.
            Err(failed) => {
                let previous = self.observed.failures.get(name);
                let failure = new_counted_failure(previous, failed.reason, failed.message, now);
                self.observed.failures.insert(name.to_owned(), failure);
            }
        }
    }

    /// Spawns the job that runs the postStart hook of a new container, if the container has such a
    /// hook.
    fn spawn_post_start_hook(&mut self, name: &str, id: String) {
        let hook = container_named(&self.pod, name)
            .and_then(|container| container.lifecycle.as_ref()?.post_start.clone());
        let Some(hook) = hook else { return };

        // The container does not count as started until the hook has succeeded.
        let health = self.observed.health.entry(id.clone()).or_default();
        health.hook_pending = true;

        let ctx = self.ctx.clone();
        let pod = self.pod.clone();
        let ips = self.observed.ips.clone();
        let name = name.to_owned();

        self.spawn_job(async move {
            let result = apply::run_hook(&ctx, &pod, &name, &id, &hook, &ips).await;
            JobResult::PostStartHook { name, id, result }
        });
    }

    /// Handles the result of a container's postStart hook. If the hook has failed, the container
    /// must be killed.
    fn on_post_start_hook_finished(&mut self, name: &str, id: &str, result: anyhow::Result<()>) {
        // A failed hook stays pending, so that the container never counts as started.
        let health = self.observed.health.entry(id.to_owned()).or_default();
        health.hook_pending = result.is_err();
        if let Err(error) = result {
            self.record_kill_request(id, KillCause::FailedHook, FAILED_HOOK);
            self.record_warning_event(
                Some(name),
                FAILED_HOOK,
                format!("PostStartHook failed: {}", describe(&error)),
            );
        }
    }

    /// Handles the result of the job that stops the container `name`.
    async fn on_stop_finished(
        &mut self,
        name: &str,
        id: &str,
        result: Result<Option<Container>, RuntimeError>,
    ) {
        self.jobs.stops.remove(name);
        self.observed.busy.remove(name);
        match result {
            Ok(Some(container)) => self.observe_container(container).await,
            Ok(None) => self.observed.remove(id),
            Err(error) => {
                self.record_warning_event(Some(name), reasons::FAILED_KILL_POD, error.to_string());
                // The worker will immediately try again to stop the container, so pause here to
                // avoid a busy loop.
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        }
    }

    /// Handles the result of the job that changes the resource limits of the container `name`.
    async fn on_resize_finished(
        &mut self,
        name: &str,
        id: &str,
        result: anyhow::Result<Container>,
        now: Timestamp,
    ) {
        self.observed.busy.remove(name);
        match result {
            Ok(container) => {
                self.observed.resize_failures.remove(name);
                self.observe_container(container).await;
            }
            Err(error) => {
                let previous = self.observed.resize_failures.get(name);
                let failure = new_counted_failure(previous, "Error", describe(&error), now);
                self.observed.resize_failures.insert(name.to_owned(), failure);
                // A failed resize does not return the container's state, so ask the runtime for
                // that state.
                self.inspect_container(id).await;
            }
        }
    }

    /// Handles the result of the job that writes the pod's status to the API.
    fn on_status_write_finished(
        &mut self,
        status: PodStatus,
        result: anyhow::Result<Option<Revision>>,
        now: Timestamp,
    ) {
        self.reporting.is_writing = false;
        match result {
            Ok(revision) => {
                self.reporting.retry.reset();
                self.reporting.last_accepted = Some(ReportedStatus { status, revision });
            }
            Err(error) => {
                debug!(error = describe(&error), "cannot write the pod's status, will try again");
                self.reporting.retry.record_failure(now);
            }
        }
    }

    /// Handles the result of one step in the removal of a pod. The steps are the release of the
    /// sandbox, the clean-up on the node, and the deletion of the Pod object.
    ///
    /// Returns `true` if the step has succeeded. Otherwise it logs `failure_message` and starts a
    /// back-off.
    fn on_removal_step_finished(
        &mut self,
        result: anyhow::Result<()>,
        failure_message: &str,
        now: Timestamp,
    ) -> bool {
        self.observed.busy.remove(labels::SANDBOX);
        let Err(error) = result else {
            self.removal.retry.reset();
            return true;
        };
        warn!(
            error = describe(&error),
            pod = self.pod.metadata.name,
            "{failure_message}, will try again"
        );
        self.removal.retry.record_failure(now);
        false
    }

    /// Records an Event of the type `Warning` for the pod, or for one of the pod's containers.
    pub(super) fn record_warning_event(
        &self,
        container: Option<&str>,
        reason: &str,
        message: String,
    ) {
        self.ctx.recorder.pod(&self.pod, container, Severity::Warning, reason, message);
    }
}

/// Creates the record of a failure to set up a pod, or to start or resize a container. `previous`
/// is the last failure of the same operation, and is used to count the failures in a row.
fn new_counted_failure(
    previous: Option<&Failure>,
    reason: &'static str,
    message: String,
    now: Timestamp,
) -> Failure {
    let count = match previous {
        Some(previous) => previous.count + 1,
        None => 1,
    };
    Failure { reason, message, at: now, count }
}
