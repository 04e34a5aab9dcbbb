//! Keeps the volumes of a running pod up to date.
//!
//! The set-up of a pod prepares its volumes once, but their contents can become outdated later. A
//! ConfigMap or Secret can change, and a service account token expires. So the worker runs a
//! refresh job whenever a source of the volumes may have changed, and whenever a volume is due for
//! renewal. A failed refresh is retried after a back-off.

use jiff::Timestamp;
use tokio::task::AbortHandle;

use super::retry::Retry;
use super::{JobResult, Worker};
use crate::pod::apply::{self, Failed};
use crate::pod::model::Work;
use crate::pod::plan::{Plan, outcome};
use crate::runtime::labels;
use crate::volume::Volumes;

/// The key of the volume refresh job in `observed.busy`. The other keys are container names, which
/// cannot contain a slash.
const REFRESH_JOB_KEY: &str = "/volumes";

/// A pod's prepared volumes, and the state of their refresh.
pub(super) struct VolumeState {
    /// The prepared volumes, or `None` if this worker still has to prepare them.
    pub(super) prepared: Option<Volumes>,
    /// Whether the volumes' source data may have changed since their last update. Examples are a
    /// ConfigMap and a Secret.
    pub(super) is_stale: bool,
    /// The back-off after a failure to update the contents of the pod's volumes.
    retry: Retry,
    /// The background task that updates the contents of the pod's volumes, while it is running.
    refresh_job: Option<AbortHandle>,
}

impl VolumeState {
    /// Creates the state of a new worker, which has not prepared any volumes yet.
    pub(super) fn new(is_stale: bool) -> Self {
        Self { prepared: None, is_stale, retry: Retry::default(), refresh_job: None }
    }
}

impl Worker {
    /// Keeps the volumes up to date while the pod needs them, and releases them afterwards. Returns
    /// `true` if this function has aborted a running update of the volumes. The worker must then
    /// decide on its next steps again at once.
    pub(super) fn ensure_volumes(&mut self, plan: &Plan, now: Timestamp) -> bool {
        if self.needs_volumes(now) {
            let is_refresh_due = self.next_volume_refresh(now).is_some_and(|time| time <= now);
            if is_refresh_due {
                self.spawn_volume_refresh();
            }
            return false;
        }

        // The pod is ending. Abort a running refresh, so that a volume driver that hangs cannot
        // delay the removal of the pod.
        if let Some(refresh_job) = self.volumes.refresh_job.take() {
            refresh_job.abort();
            self.observed.busy.remove(REFRESH_JOB_KEY);
            return true;
        }

        self.release_leftover_volumes(plan, now);
        false
    }

    /// Whether the pod still needs its volumes, because a container is running or may still start.
    fn needs_volumes(&self, now: Timestamp) -> bool {
        if self.observed.has_running_containers() {
            return true;
        }
        let is_deleted = self.gone || self.pod.metadata.deletion_timestamp.is_some();
        !is_deleted && outcome(&self.pod, &self.observed, now).is_none()
    }

    /// Returns the time of the next refresh of the volumes, or `None` if no refresh is planned.
    pub(super) fn next_volume_refresh(&self, now: Timestamp) -> Option<Timestamp> {
        let is_pod_ending = self.observed.cleaned || self.gone || !self.needs_volumes(now);
        if is_pod_ending || self.observed.live_sandbox().is_none() {
            return None;
        }

        // Do not update the volumes while an earlier update is running, or while the whole pod is
        // being set up or cleaned up. An update during the clean-up would mount the volumes again.
        let busy = &self.observed.busy;
        if busy.contains_key(REFRESH_JOB_KEY) || busy.contains_key(labels::SANDBOX) {
            return None;
        }

        // If the volumes' contents may be outdated, update them now. Otherwise update them when
        // some content, such as a service account token, must be renewed.
        let refresh_at =
            if self.volumes.is_stale { now } else { self.volumes.prepared.as_ref()?.renew_at? };

        // If the last update of the volumes has failed, do not schedule the next update before the
        // back-off ends.
        match self.volumes.retry.waits_until(now) {
            Some(retry_at) => Some(refresh_at.max(retry_at)),
            None => Some(refresh_at),
        }
    }

    /// Spawns the job that prepares the volumes again, unless such a job is already running or must
    /// wait for its back-off.
    pub(super) fn spawn_volume_refresh(&mut self) {
        let is_refreshing = self.observed.busy.contains_key(REFRESH_JOB_KEY);
        if is_refreshing || self.volumes.retry.is_waiting(skiff_util::clock::now()) {
            return;
        }
        self.volumes.is_stale = false;
        self.observed.busy.insert(REFRESH_JOB_KEY.into(), Work::Clearing);

        let ctx = self.ctx.clone();
        let pod = self.desired.clone();
        let ips = self.observed.ips.clone();
        let tokens = self.jobs.shared.tokens.clone();
        let volumes = self.volumes.prepared.clone().unwrap_or_default();

        let job = self.spawn_job(async move {
            let result = apply::prepare_volumes(&ctx, &pod, &ips, &tokens, &volumes).await;
            JobResult::Volumes(result)
        });
        self.volumes.refresh_job = Some(job);
    }

    /// Handles the result of the job that refreshes the volumes.
    pub(super) fn on_volumes_refreshed(&mut self, result: Result<Volumes, Failed>, now: Timestamp) {
        self.volumes.refresh_job = None;
        self.observed.busy.remove(REFRESH_JOB_KEY);
        match result {
            Ok(volumes) => self.store_prepared_volumes(volumes, now),
            Err(failed) => self.on_volume_failure(failed.reason, failed.message, now),
        }
    }

    /// Stores the volumes that a job has prepared. If the job could not update one of the volumes,
    /// the refresh is retried later.
    pub(super) fn store_prepared_volumes(&mut self, mut volumes: Volumes, now: Timestamp) {
        match volumes.failed.take() {
            None => self.volumes.retry.reset(),
            Some(error) => self.on_volume_failure(error.reason(), error.to_string(), now),
        }
        self.volumes.prepared = Some(volumes);
    }

    /// Schedules another refresh after a back-off, and records a warning Event for the failure.
    fn on_volume_failure(&mut self, reason: &str, message: String, now: Timestamp) {
        self.volumes.retry.record_failure(now);
        self.volumes.is_stale = true;
        self.record_warning_event(None, reason, message);
    }
}
