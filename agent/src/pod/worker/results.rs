//! Handles finished worker jobs.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use skiff_api::pod::container_named;
use tracing::{debug, warn};

use super::super::apply::{self, Failed, Ready};
use super::super::model::{FAILED_HOOK, Failure};
use super::super::report::Reported;
use super::Worker;
use super::act::VOLUMES;
use crate::events::Severity;
use crate::revision::Revision;
use crate::runtime::{Container, RuntimeError, labels};
use crate::volume::Volumes;

pub(in crate::pod) enum JobResult {
    SetUp(Result<Ready, Failed>),
    Volumes(Result<Volumes, Failed>),
    Start(String, Result<Container, Failed>),
    Stop(String, String, Result<Option<Container>, RuntimeError>),
    Resize(String, String, Result<Container, String>),
    Hook(String, String, Result<(), String>),
    Inspect(String),
    Released(Result<(), String>),
    Cleaned(Result<(), String>),
    Deleted(Result<(), String>),
    Mirrored(Result<Option<Arc<Pod>>, String>),
    Reported(Box<PodStatus>, Result<Option<Revision>, String>),
}

impl Worker {
    pub(super) async fn take_done(&mut self, done: JobResult) {
        let now = skiff_clock::now();
        match done {
            JobResult::SetUp(result) => self.take_set_up(result, now).await,
            JobResult::Volumes(result) => self.take_volumes(result, now),
            JobResult::Start(name, result) => self.take_started(&name, result, now).await,
            JobResult::Stop(name, id, result) => self.take_stopped(&name, &id, result).await,
            JobResult::Resize(name, id, result) => self.take_resized(&name, &id, result, now).await,
            JobResult::Hook(name, id, result) => self.take_hooked(&name, &id, result),
            JobResult::Inspect(id) => self.inspect(&id).await,
            JobResult::Released(result) => {
                self.observed.busy.remove(labels::SANDBOX);
                self.ended(result, "sandbox not released", now, |worker| {
                    worker.observed.sandbox = None;
                    worker.observed.ips.clear();
                });
            }
            JobResult::Cleaned(result) => {
                self.observed.busy.remove(labels::SANDBOX);
                self.ended(result, "pod not cleaned up", now, |worker| {
                    worker.observed.cleaned = true
                });
            }
            JobResult::Deleted(result) => {
                self.observed.busy.remove(labels::SANDBOX);
                self.ended(result, "pod's object not deleted", now, |worker| worker.deleted = true);
            }
            JobResult::Mirrored(result) => self.take_mirrored(result, now),
            JobResult::Reported(status, result) => self.take_reported(*status, result, now),
        }
    }

    async fn take_set_up(&mut self, result: Result<Ready, Failed>, now: Timestamp) {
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
                    self.take_containers(found).await;
                }
            }
        }
    }

    fn take_volumes(&mut self, result: Result<Volumes, Failed>, now: Timestamp) {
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

    async fn take_started(
        &mut self,
        name: &str,
        result: Result<Container, Failed>,
        now: Timestamp,
    ) {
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
        let (ctx, pod, ips, name) =
            (self.ctx.clone(), self.pod.clone(), self.observed.ips.clone(), name.to_owned());
        self.spawn_job(async move {
            let result = apply::run_hook(&ctx, &pod, &name, &id, &hook, &ips).await;
            JobResult::Hook(name, id, result)
        });
    }

    fn take_hooked(&mut self, name: &str, id: &str, result: Result<(), String>) {
        // After a failure the container never counts as started.
        self.observed.health.entry(id.to_owned()).or_default().hook_pending = result.is_err();
        if let Err(error) = result {
            self.request_kill(id, FAILED_HOOK);
            self.warn(Some(name), FAILED_HOOK, format!("PostStartHook failed: {error}"));
        }
    }

    async fn take_stopped(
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
                self.warn(Some(name), "FailedKillPod", error.to_string());
                // The next plan would retry at once.
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        }
    }

    async fn take_resized(
        &mut self,
        name: &str,
        id: &str,
        result: Result<Container, String>,
        now: Timestamp,
    ) {
        self.observed.busy.remove(name);
        match result {
            Ok(container) => {
                self.observed.resize_failures.remove(name);
                self.observe(container).await;
            }
            Err(message) => {
                let failures = &mut self.observed.resize_failures;
                let count = failures.get(name).map_or(1, |old| old.count + 1);
                let failed = Failure { reason: "Error", message, at: now, count };
                failures.insert(name.to_owned(), failed);
                self.inspect(id).await;
            }
        }
    }

    fn take_reported(
        &mut self,
        status: PodStatus,
        result: Result<Option<Revision>, String>,
        now: Timestamp,
    ) {
        self.reporting = false;
        match result {
            Ok(revision) => {
                self.report_retry.succeeded();
                self.reported = Some(Reported { status, revision });
            }
            Err(error) => {
                debug!(error, "status not written, will be tried again");
                self.report_retry.failed(now);
            }
        }
    }

    /// Handles the result of a step of the pod's end.
    fn ended(
        &mut self,
        result: Result<(), String>,
        what: &str,
        now: Timestamp,
        then: impl FnOnce(&mut Self),
    ) {
        match result {
            Ok(()) => {
                self.end_retry.succeeded();
                then(self);
            }
            Err(error) => {
                warn!(error, pod = self.pod.metadata.name, "{what}, will be tried again");
                self.end_retry.failed(now);
            }
        }
    }

    /// Records a warning event.
    fn warn(&self, container: Option<&str>, reason: &str, message: String) {
        self.ctx.recorder.pod(&self.pod, container, Severity::Warning, reason, message);
    }
}

fn failure(failed: Failed, count: u32, at: Timestamp) -> Failure {
    Failure { reason: failed.reason, message: failed.message, at, count }
}
