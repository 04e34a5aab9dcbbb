//! Starts jobs of a worker: steps of its plan, volume refreshes, and probes.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt as _, TryFutureExt as _};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use skiff_api::pod::{container_named, is_ready, spec, uid};
use skiff_clock::{elapsed, later, signed};
use tracing::{debug, warn};

use super::super::api;
use super::super::apply::{self, Turn};
use super::super::context::Context;
use super::super::model::{Attempt, Work};
use super::super::plan::{Action, Plan, outcome};
use super::paced::Job;
use super::{JobResult, Worker};
use crate::error::StepError;
use crate::events::{About, Severity};
use crate::probe::{KillRequest, Target, initial_health};
use crate::runtime::{Limits, labels};
use crate::volume;

/// Key for a refresh of volumes in `busy`. A slash cannot occur in a name.
pub(super) const VOLUMES: &str = "/volumes";

impl Worker {
    /// Starts the steps of the plan. Returns whether to plan again.
    pub(super) async fn act(&mut self, plan: &Plan, now: Timestamp) -> bool {
        for action in &plan.actions {
            match action {
                Action::SetUp { attempt } => self.set_up(*attempt),
                Action::Start { .. } if self.wishes.holds_starts => {}
                Action::Start { container, attempt, crashes } => {
                    self.start(container, *attempt, *crashes)
                }
                Action::Stop { container, id, grace, message, after } => {
                    self.ctx.probes.end(id).await;
                    let stop = apply::Stop {
                        name: container.clone(),
                        id: id.clone(),
                        grace: *grace,
                        message: message.clone(),
                        ips: self.observed.ips.clone(),
                        turn: Turn::new(after.clone(), self.running_tx.subscribe()),
                    };
                    self.stop(stop, now);
                }
                Action::Resize { container, id, limits } => {
                    self.resize(container, id, limits.clone());
                }
                Action::Remove { ids } => self.remove(ids).await,
                Action::Abandon => return self.abandon().await,
                // The end of the pod. After a failure, its steps wait for their retry.
                Action::ReleaseSandbox | Action::CleanUp | Action::DeleteObject
                    if self.end_retry.waits(now) => {}
                Action::ReleaseSandbox => self.release_sandbox(),
                Action::CleanUp => self.clean_up(now),
                Action::DeleteObject => self.delete_object(),
            }
        }
        self.ensure_volumes(plan, now)
    }

    /// Refreshes the volumes while the pod needs them. Returns whether to plan again.
    fn ensure_volumes(&mut self, plan: &Plan, now: Timestamp) -> bool {
        if self.needs_volumes(now) {
            if self.volumes_due(now).is_some_and(|due| due <= now) {
                self.refresh_volumes();
            }
            return false;
        }
        // A driver that hangs must not delay the pod's end.
        if let Some(refresh) = self.refreshing.take() {
            refresh.abort();
            self.observed.busy.remove(VOLUMES);
            return true;
        }
        // The plan releases nothing for a pod that has finished without a sandbox.
        let is_idle = plan.actions.is_empty() && self.observed.busy.is_empty();
        let may_act = is_idle && !self.runtime_lost && !self.end_retry.waits(now);
        if may_act && volume::has_drivers(&self.ctx.config.pod_dir(uid(&self.pod))) {
            self.release_sandbox();
        }
        false
    }

    /// Whether a container of the pod runs, or may still start.
    fn needs_volumes(&self, now: Timestamp) -> bool {
        let is_deleted = self.gone || self.pod.metadata.deletion_timestamp.is_some();
        self.observed.running().next().is_some()
            || (!is_deleted && outcome(&self.pod, &self.observed, now).is_none())
    }

    /// Removes unneeded containers, even if a user has started them again.
    async fn remove(&mut self, ids: &[String]) {
        for id in ids {
            let Some((name, attempt)) = self.observed.find(id) else { continue };
            match apply::discard(&self.ctx, &self.pod, name, attempt).await {
                Ok(()) => self.observed.remove(id),
                Err(error) => warn!(%error, id, "old container not removed"),
            }
        }
    }

    fn release_sandbox(&mut self) {
        let (ctx, pod, sandbox) = self.begin_clearing();
        let job = async move { apply::release_sandbox(&ctx, &pod, sandbox).await };
        self.spawn_job(self.pace(Job::Release).run(job.err_into().map(JobResult::Released)));
    }

    fn clean_up(&mut self, now: Timestamp) {
        self.ctx.pods.stopped(&self.inbox);
        if self.is_status_written(now) {
            let (ctx, pod, sandbox) = self.begin_clearing();
            let job = async move { apply::clean_up(&ctx, &pod, sandbox).await };
            self.spawn_job(self.pace(Job::CleanUp).run(job.err_into().map(JobResult::Cleaned)));
        }
    }

    fn delete_object(&mut self) {
        if !self.deleted && !self.reporting && !self.observed.busy.contains_key(labels::SANDBOX) {
            let (ctx, pod, _) = self.begin_clearing();
            let job = async move { api::delete_object(&ctx.client, &pod).await };
            self.spawn_job(job.err_into().map(JobResult::Deleted));
        }
    }

    /// Whether the API has the final status, which is necessary before the pod's
    /// remains are removed. True for a pod that is missing in the API.
    fn is_status_written(&mut self, now: Timestamp) -> bool {
        if self.gone {
            return true;
        }
        self.report(now);
        !self.reporting && !self.report_retry.waits(now)
    }

    /// Marks the pod as a whole as busy with its end. Returns the arguments of the job.
    fn begin_clearing(&mut self) -> (Arc<Context>, Arc<Pod>, Option<Attempt>) {
        self.observed.busy.insert(labels::SANDBOX.into(), Work::Clearing);
        (self.ctx.clone(), self.pod.clone(), self.observed.sandbox.clone())
    }

    fn set_up(&mut self, attempt: u32) {
        let changed = self.observed.sandbox.as_ref().is_some_and(|old| !old.is_running());
        if changed && self.observed.setup_failure.is_none() {
            let message = "Pod sandbox changed, it will be killed and re-created.";
            self.ctx.recorder.pod(&self.pod, None, Severity::Normal, "SandboxChanged", message);
        }
        self.observed.busy.insert(labels::SANDBOX.into(), Work::Starting);
        let ctx = self.ctx.clone();
        let pod = self.desired.clone();
        let old = self.observed.sandbox.clone();
        let shared = self.shared.clone();
        let known = self.volumes.clone().unwrap_or_default();
        let pace = self.pace(Job::SetUp);
        let handle = self.spawn_job(pace.run(async move {
            JobResult::SetUp(apply::set_up(&ctx, &pod, attempt, old, &shared, &known).await)
        }));
        self.starting.insert(labels::SANDBOX.into(), handle);
    }

    fn start(&mut self, name: &str, attempt: u32, crashes: u32) {
        let Some(sandbox) = self.observed.live_sandbox().cloned() else { return };
        // After a restart of the agent the volumes must be prepared once.
        let Some(volumes) = self.volumes.clone() else {
            self.volumes_stale = true;
            return self.refresh_volumes();
        };
        let start = apply::Start {
            name: name.to_owned(),
            attempt,
            crashes,
            sandbox,
            ips: self.observed.ips.clone(),
            volumes,
            target: self.target_of(name),
            shared: self.shared.clone(),
        };
        self.observed.busy.insert(name.to_owned(), Work::Starting);
        let ctx = self.ctx.clone();
        let pod = self.desired.clone();
        let pace = self.pace(Job::Start(name));
        let handle = self.spawn_job(pace.run(async move {
            let result = apply::start(&ctx, &pod, &start).await;
            JobResult::Start(start.name, result)
        }));
        self.starting.insert(name.to_owned(), handle);
    }

    /// The container whose process namespace an ephemeral container shares.
    fn target_of(&self, name: &str) -> Result<Option<String>, String> {
        let ephemeral = spec(&self.pod).ephemeral_containers.iter().flatten();
        let target = ephemeral.filter(|own| own.name == name).find_map(|own| {
            own.target_container_name.as_deref().filter(|target| !target.is_empty())
        });
        let Some(target) = target else { return Ok(None) };
        match self.observed.current(target) {
            Some(attempt) if attempt.is_running() => Ok(Some(attempt.id().to_owned())),
            Some(_) => Err(format!("container {target} is not running")),
            None => Err(format!("unable to find target container {target}")),
        }
    }

    fn resize(&mut self, name: &str, id: &str, limits: Limits) {
        self.observed.busy.insert(name.to_owned(), Work::Resizing);
        let ctx = self.ctx.clone();
        let pod = self.desired.clone();
        let name = name.to_owned();
        let id = id.to_owned();
        let pace = self.pace(Job::Resize(&name));
        self.spawn_job(pace.run(async move {
            let result = apply::resize(&ctx, &pod, &id, &limits).await;
            JobResult::Resize(name, id, result.map_err(StepError::from))
        }));
    }

    fn stop(&mut self, stop: apply::Stop, now: Timestamp) {
        // Only stops for a restart have a message.
        if !stop.message.is_empty() {
            self.request_kill(&stop.id, &stop.message);
        }
        let until = later(now, signed(stop.grace));
        let key = stop.name.clone();
        let id = stop.id.clone();
        self.observed.busy.insert(key.clone(), Work::Stopping(until));
        let ctx = self.ctx.clone();
        let pod = self.pod.clone();
        let name = key.clone();
        let pace = self.pace(Job::Stop(&name, &stop.message));
        let handle = self.spawn_job(pace.run(async move {
            let result = apply::stop(&ctx, &pod, stop).await;
            JobResult::Stop(name, id, result)
        }));
        if let Some(overtaken) = self.stopping.insert(key, handle) {
            overtaken.abort();
        }
    }

    /// Records the first reason for killing a container.
    pub(super) fn request_kill(&mut self, id: &str, message: &str) {
        let request = KillRequest { message: message.to_owned(), grace_seconds: None };
        self.observed.health.entry(id.to_owned()).or_default().kill_request.get_or_insert(request);
    }

    /// Aborts all starts and lists the containers that they created.
    async fn abandon(&mut self) -> bool {
        for (name, job) in std::mem::take(&mut self.starting) {
            job.abort();
            self.observed.busy.remove(&name);
        }
        self.shared.created().await;
        match apply::containers_of(&self.ctx, &self.pod).await {
            Ok(found) => self.observe_list(found).await,
            // The clean-up lists containers again.
            Err(error) => debug!(%error, "containers not listed"),
        }
        true
    }

    /// Time of the next volume refresh.
    pub(super) fn volumes_due(&self, now: Timestamp) -> Option<Timestamp> {
        let is_over = self.observed.cleaned || self.gone || !self.needs_volumes(now);
        if is_over || self.observed.live_sandbox().is_none() {
            return None;
        }
        // A refresh beside the pod's clean-up would mount the volumes again.
        if [VOLUMES, labels::SANDBOX].iter().any(|job| self.observed.busy.contains_key(*job)) {
            return None;
        }
        let stale = self.volumes_stale.then_some(now);
        let due = stale.or(self.volumes.as_ref().and_then(|volumes| volumes.renew_at));
        due.map(|due| self.volumes_retry.waits_until(now).map_or(due, |retry| retry.max(due)))
    }

    fn refresh_volumes(&mut self) {
        if self.observed.busy.contains_key(VOLUMES) || self.volumes_retry.waits(skiff_clock::now())
        {
            return;
        }
        self.volumes_stale = false;
        self.observed.busy.insert(VOLUMES.into(), Work::Clearing);
        let ctx = self.ctx.clone();
        let pod = self.desired.clone();
        let ips = self.observed.ips.clone();
        let tokens = self.shared.tokens.clone();
        let known = self.volumes.clone().unwrap_or_default();
        self.refreshing = Some(self.spawn_job(async move {
            JobResult::Volumes(apply::prepare_volumes(&ctx, &pod, &ips, &tokens, &known).await)
        }));
    }

    /// Starts probing all running containers.
    pub(super) async fn watch_probes(&mut self) {
        // Find the containers whose probes can begin: those past their postStart hook.
        let shown = self.api_pod();
        let mut targets = Vec::new();
        for (name, attempt) in self.observed.running() {
            let Some(container) = container_named(&self.pod, name) else { continue };
            let probes =
                [&container.liveness_probe, &container.readiness_probe, &container.startup_probe];
            let pending =
                self.observed.health.get(attempt.id()).is_some_and(|health| health.hook_pending);
            if self.probed.contains(attempt.id())
                || pending
                || probes.iter().all(|probe| probe.is_none())
            {
                continue;
            }
            let age =
                attempt.started().map_or(Duration::ZERO, |at| elapsed(at, skiff_clock::now()));
            let status = shown.as_ref().and_then(|shown| attempt.status_in(shown));
            targets.push((container.into_owned(), attempt.id().to_owned(), age, status));
        }

        // Start each from the health that the API has, which an earlier agent may have written.
        for (container, id, age, status) in targets {
            let mut known = initial_health(&container, status);
            // A pod that was marked as not ready while no agent ran must pass a probe first.
            known.ready = known.ready.map(|was| was && shown.as_deref().is_some_and(is_ready));
            if let Some(health) = self.observed.health.get(&id) {
                known.kill_request.clone_from(&health.kill_request);
            }
            self.observed.health.insert(id.clone(), known.clone());
            let host = if spec(&self.pod).host_network == Some(true) {
                self.ctx.node_ips.first().copied()
            } else {
                let reported_ip = || status.and_then(|_| self.known_addresses().first().copied());
                self.observed.ips.first().copied().or_else(reported_ip)
            };
            // An adopted pod may have no address until it is set up.
            if host.is_none() {
                continue;
            }
            self.probed.insert(id.clone());
            let about = About::pod(&self.pod, Some(&container.name));
            self.ctx.probes.watch(Target { about, container, id, host, known, age }).await;
        }
    }

    /// The pod's addresses in the API, from before the agent was restarted.
    pub(super) fn known_addresses(&self) -> Vec<IpAddr> {
        let ips = self.api_pod().and_then(|shown| shown.status.as_ref()?.pod_ips.clone());
        ips.iter().flatten().filter_map(|known| known.ip.parse().ok()).collect()
    }
}
