//! Handles finished worker jobs.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use skiff_api::pod::container_named;
use skiff_api::reasons;
use tracing::{debug, warn};

use super::super::apply::{self, Failed, Ready};
use super::super::model::{FAILED_HOOK, Failure};
use super::super::report::Reported;
use super::Worker;
use super::act::VOLUMES;
use crate::error::StepError;
use crate::events::Severity;
use crate::revision::Revision;
use crate::runtime::{Container, RuntimeError, labels};
use crate::volume::Volumes;

pub(in crate::pod) enum JobResult {
    SetUp(Result<Ready, Failed>),
    Volumes(Result<Volumes, Failed>),
    Start(String, Result<Container, Failed>),
    Stop(String, String, Result<Option<Container>, RuntimeError>),
    Resize(String, String, Result<Container, StepError>),
    Hook(String, String, Result<(), StepError>),
    Inspect(String),
    Released(Result<(), StepError>),
    Cleaned(Result<(), StepError>),
    Deleted(Result<(), StepError>),
    Mirrored(Result<Option<Arc<Pod>>, StepError>),
    Reported(Box<PodStatus>, Result<Option<Revision>, StepError>),
}

impl Worker {
    pub(super) async fn on_job_result(&mut self, done: JobResult) {
        let now = skiff_clock::now();
        match done {
            JobResult::SetUp(result) => self.on_set_up(result, now).await,
            JobResult::Volumes(result) => self.on_volumes_refreshed(result, now),
            JobResult::Start(name, result) => self.on_started(&name, result, now).await,
            JobResult::Stop(name, id, result) => self.on_stopped(&name, &id, result).await,
            JobResult::Resize(name, id, result) => self.on_resized(&name, &id, result, now).await,
            JobResult::Hook(name, id, result) => self.on_post_start(&name, &id, result),
            JobResult::Inspect(id) => self.inspect(&id).await,
            JobResult::Released(result) => {
                if self.on_cleared(result, "sandbox not released", now) {
                    self.observed.sandbox = None;
                    self.observed.ips.clear();
                }
            }
            JobResult::Cleaned(result) => {
                self.observed.cleaned |= self.on_cleared(result, "pod not cleaned up", now);
            }
            JobResult::Deleted(result) => {
                self.deleted |= self.on_cleared(result, "pod's object not deleted", now);
            }
            JobResult::Mirrored(result) => self.on_mirror_created(result, now),
            JobResult::Reported(status, result) => self.on_status_written(*status, result, now),
        }
    }

    async fn on_set_up(&mut self, result: Result<Ready, Failed>, now: Timestamp) {
        self.starting.remove(labels::SANDBOX);
        self.observed.busy.remove(labels::SANDBOX);
        match result {
            Ok(ready) => {
                self.observed.setup_failure = None;
                self.observed.ips = ready.ips;
                self.keep_volumes(ready.volumes, now);
                self.observe(ready.sandbox).await;
            }
            Err(failed) => {
                let count = self.observed.setup_failure.take().map_or(1, |old| old.count + 1);
                let failure = failure(failed, count, now);
                if !failure.is_of_image() {
                    self.warn(None, failure.reason, failure.message.clone());
                }
                self.observed.setup_failure = Some(failure);
                // A sandbox may be running without a network.
                if let Ok(found) = apply::containers_of(&self.ctx, &self.pod).await {
                    self.observe_list(found).await;
                }
            }
        }
    }

    fn on_volumes_refreshed(&mut self, result: Result<Volumes, Failed>, now: Timestamp) {
        self.refreshing = None;
        self.observed.busy.remove(VOLUMES);
        match result {
            Ok(volumes) => self.keep_volumes(volumes, now),
            Err(failed) => {
                self.volumes_retry.failed(now);
                self.volumes_stale = true;
                self.warn(None, failed.reason, failed.message);
            }
        }
    }

    /// Stores the prepared volumes. Retries if one could not be updated.
    fn keep_volumes(&mut self, mut volumes: Volumes, now: Timestamp) {
        match volumes.failed.take() {
            None => self.volumes_retry.succeeded(),
            Some(error) => {
                self.volumes_retry.failed(now);
                self.volumes_stale = true;
                self.warn(None, error.reason(), error.to_string());
            }
        }
        self.volumes = Some(volumes);
    }

    async fn on_started(&mut self, name: &str, result: Result<Container, Failed>, now: Timestamp) {
        self.starting.remove(name);
        self.observed.busy.remove(name);
        match result {
            Ok(container) => {
                self.observed.failures.remove(name);
                let id = container.id.clone();
                self.observe(container).await;
                self.run_post_start(name, id);
            }
            Err(failed) => match failed.container.clone() {
                // Counts as an attempt and backs off like a crash.
                Some(container) => {
                    self.observed.failures.remove(name);
                    self.observe(container).await;
                }
                None => {
                    let count = self.observed.failures.get(name).map_or(1, |old| old.count + 1);
                    self.observed.failures.insert(name.to_owned(), failure(failed, count, now));
                }
            },
        }
    }

    fn run_post_start(&mut self, name: &str, id: String) {
        let hook = container_named(&self.pod, name)
            .and_then(|container| container.lifecycle.as_ref()?.post_start.clone());
        let Some(hook) = hook else { return };
        self.observed.health.entry(id.clone()).or_default().hook_pending = true;
        let ctx = self.ctx.clone();
        let pod = self.pod.clone();
        let ips = self.observed.ips.clone();
        let name = name.to_owned();
        self.spawn_job(async move {
            let result = apply::run_hook(&ctx, &pod, &name, &id, &hook, &ips).await;
            JobResult::Hook(name, id, result.map_err(StepError::from))
        });
    }

    fn on_post_start(&mut self, name: &str, id: &str, result: Result<(), StepError>) {
        // After a failure the container never counts as started.
        self.observed.health.entry(id.to_owned()).or_default().hook_pending = result.is_err();
        if let Err(error) = result {
            self.request_kill(id, FAILED_HOOK);
            self.warn(Some(name), FAILED_HOOK, format!("PostStartHook failed: {error}"));
        }
    }

    async fn on_stopped(
        &mut self,
        name: &str,
        id: &str,
        result: Result<Option<Container>, RuntimeError>,
    ) {
        self.stopping.remove(name);
        self.observed.busy.remove(name);
        match result {
            Ok(Some(container)) => self.observe(container).await,
            Ok(None) => self.observed.remove(id),
            Err(error) => {
                self.warn(Some(name), reasons::FAILED_KILL_POD, error.to_string());
                // The next plan would retry at once.
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        }
    }

    async fn on_resized(
        &mut self,
        name: &str,
        id: &str,
        result: Result<Container, StepError>,
        now: Timestamp,
    ) {
        self.observed.busy.remove(name);
        match result {
            Ok(container) => {
                self.observed.resize_failures.remove(name);
                self.observe(container).await;
            }
            Err(error) => {
                let failures = &mut self.observed.resize_failures;
                let count = failures.get(name).map_or(1, |old| old.count + 1);
                let failed = Failure { reason: "Error", message: error.into(), at: now, count };
                failures.insert(name.to_owned(), failed);
                self.inspect(id).await;
            }
        }
    }

    fn on_status_written(
        &mut self,
        status: PodStatus,
        result: Result<Option<Revision>, StepError>,
        now: Timestamp,
    ) {
        self.reporting = false;
        match result {
            Ok(revision) => {
                self.report_retry.succeeded();
                self.reported = Some(Reported { status, revision });
            }
            Err(error) => {
                debug!(error = error.to_string(), "status not written, will be tried again");
                self.report_retry.failed(now);
            }
        }
    }

    /// Handles the result of a step of the pod's end. Returns whether it has succeeded.
    fn on_cleared(&mut self, result: Result<(), StepError>, what: &str, now: Timestamp) -> bool {
        self.observed.busy.remove(labels::SANDBOX);
        let Err(error) = result.map_err(String::from) else {
            self.end_retry.succeeded();
            return true;
        };
        warn!(error, pod = self.pod.metadata.name, "{what}, will be tried again");
        self.end_retry.failed(now);
        false
    }

    /// Records a warning event.
    pub(super) fn warn(&self, container: Option<&str>, reason: &str, message: String) {
        self.ctx.recorder.pod(&self.pod, container, Severity::Warning, reason, message);
    }
}

fn failure(failed: Failed, count: u32, at: Timestamp) -> Failure {
    Failure { reason: failed.reason, message: failed.message, at, count }
}
