//! Worker of one pod: observes, plans, runs jobs, and reports the status.
//!
//! The worker wakes for changes in the API, events of the runtime, probe results,
//! finished jobs and deadlines, and plans again each time. Slow steps run as `jobs`, so
//! a pod can be deleted while it pulls an image for minutes. Messages that arrive
//! meanwhile are kept in the [`super::inbox::Inbox`].
//!
//! Each pass of the loop has four steps: `observe` updates what the worker knows, `plan`
//! decides, `act` starts jobs, whose `results` come back later, and `report` writes the status.
//!
//! Invariants:
//!
//! - Only the worker changes its state. A job gets copies and returns a `JobResult`. Of that
//!   state, jobs share just the pod's tokens, the pending creations and the running containers.
//! - A plan depends on the pod, the observed state, the add-ons and the time, never on what woke
//!   the worker. So messages may be merged, and a new worker can adopt an old one's containers.
//! - A container or sandbox that a job changes is in `observed.busy` until the job's result is
//!   handled. The plan leaves it alone, except to abandon a start or to shorten a stop.
//! - At most one status write is in flight, so an older status never overtakes a newer one.
//! - If the API has the pod, it gets the final status before the clean-up removes the containers.
//!   The worker deletes the pod's object only after the clean-up.
//! - While the runtime is down, the plan is empty: containers are unknown, not gone.
//! - If a job panics, so does the worker; `recover` then replaces it.

mod act;
mod add_ons;
mod mirror;
mod observe;
mod paced;
mod recover;
mod results;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::{Arc, PoisonError};

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinError, JoinSet};
use tokio_util::sync::CancellationToken;

use super::admit::Refusal;
use super::apply::Shared;
use super::context::Context;
use super::inbox::Inbox;
use super::model::{Disruption, Observed, back_off, waits_until};
use super::plan::{Plan, outcome, plan_pod_with};
use super::report::Reported;
use super::resize::{self, Pending};
use super::status::disruption_of;
use crate::add_on::{Companion, Wishes};
use crate::events::Severity;
use crate::publish::publish;
use crate::runtime::Container;
use crate::volume::Volumes;

use mirror::Mirror;
pub(super) use results::JobResult;
use skiff_api::pod::{spec, uid};
use skiff_clock::WallTimer;

/// Back-off after a failed step.
#[derive(Default)]
pub(super) struct Retry {
    failed_at: Option<Timestamp>,
    count: u32,
}

impl Retry {
    fn failed(&mut self, now: Timestamp) {
        self.count += 1;
        self.failed_at = Some(now);
    }

    fn succeeded(&mut self) {
        *self = Self::default();
    }

    pub(super) fn waits_until(&self, now: Timestamp) -> Option<Timestamp> {
        // Starts with short delays, because most failures are a restart of some
        // component.
        let wait = back_off(self.count).as_secs() / 10;
        waits_until(self.failed_at?, SignedDuration::from_secs(wait.max(1)), now)
    }

    pub(super) fn waits(&self, now: Timestamp) -> bool {
        self.waits_until(now).is_some()
    }
}

/// The worker of one pod.
pub struct Worker {
    pub(super) ctx: Arc<Context>,
    inbox: Arc<Inbox>,
    /// The pod in the API.
    pub(super) pod: Arc<Pod>,
    /// The pod as it should run; while a resize waits, with its current resources.
    desired: Arc<Pod>,
    /// Whether the API, or the manifest of a static pod, no longer has the pod.
    pub(super) gone: bool,
    mirror: Mirror,
    mirror_retry: Retry,
    pub(super) observed: Observed,
    /// `None` until this worker has prepared them.
    volumes: Option<Volumes>,
    pub(super) companions: Vec<Box<dyn Companion>>,
    /// The wishes of all companions together.
    wishes: Wishes,
    /// State shared by its jobs.
    shared: Shared,
    /// Ids of running containers, for stops that wait for others.
    running_tx: watch::Sender<BTreeSet<String>>,
    /// The last status that the API accepted.
    pub(super) reported: Option<Reported>,
    /// Whether a status write is in flight.
    pub(super) reporting: bool,
    /// Arrival of the pod, until its start is measured.
    pub(super) arrived: Option<std::time::Instant>,
    pub(super) report_retry: Retry,
    /// Time until which a status is held back for further changes.
    pub(super) report_deferred_until: Option<Timestamp>,
    /// Back-off of clean-up and deletion.
    end_retry: Retry,
    /// Whether a source of the volumes may have changed since their last refresh.
    volumes_stale: bool,
    volumes_retry: Retry,
    /// The running refresh of volumes.
    refreshing: Option<AbortHandle>,
    jobs: JoinSet<JobResult>,
    /// Jobs by container that can be aborted.
    starting: BTreeMap<String, AbortHandle>,
    /// Running stops by container; a replaced job no longer counts.
    stopping: BTreeMap<String, AbortHandle>,
    /// Ids of the containers that are being probed.
    probed: BTreeSet<String>,
    /// Whether this worker has deleted the pod's object.
    pub(super) deleted: bool,
    /// The runtime is down. Nothing is planned until its containers are listed again.
    runtime_lost: bool,
    /// Started before the last plan.
    timer: WallTimer,
}

impl Worker {
    /// Creates a worker for `pod`. `found` are its containers on this node; `refused`
    /// is set if it was not admitted.
    pub fn new(
        ctx: Arc<Context>,
        inbox: Arc<Inbox>,
        pod: Arc<Pod>,
        gone: bool,
        found: Vec<Container>,
        refused: Option<Refusal>,
    ) -> Self {
        let mut observed = Observed::new(found);
        // Other sandboxes are set up again to get their address.
        let is_found = observed.live_sandbox().is_some() && spec(&pod).host_network == Some(true);
        observed.disruption = disruption_of(&pod);
        observed.refused = refused;
        if let Some(Refusal { reason, message }) = &observed.refused {
            ctx.recorder.pod(&pod, None, Severity::Warning, reason, message.clone());
        }
        Self {
            companions: add_ons::companions(&ctx, &inbox),
            ctx,
            inbox,
            desired: pod.clone(),
            mirror: Mirror::of(&pod),
            mirror_retry: Retry::default(),
            pod,
            gone,
            observed,
            volumes: None,
            wishes: Wishes::default(),
            shared: Shared::default(),
            running_tx: watch::Sender::default(),
            reported: None,
            reporting: false,
            arrived: Some(std::time::Instant::now()),
            report_retry: Retry::default(),
            report_deferred_until: None,
            end_retry: Retry::default(),
            // Tokens and objects may have changed while no agent was running.
            volumes_stale: is_found,
            volumes_retry: Retry::default(),
            refreshing: None,
            jobs: JoinSet::new(),
            starting: BTreeMap::new(),
            stopping: BTreeMap::new(),
            probed: BTreeSet::new(),
            deleted: false,
            runtime_lost: false,
            timer: WallTimer::start(),
        }
    }

    /// The loop of the worker. Ends with the pod, or when cancelled.
    async fn reconcile(&mut self, cancel: &CancellationToken) {
        self.read_details().await;
        loop {
            // Observe: complete the picture that messages and finished jobs have left.
            let now = self.read_clock();
            self.note_deletion(now);
            self.restore_addresses(now);
            self.ask_add_ons(now);
            self.admit_resize();
            self.publish_running();
            self.forget_probes().await;
            // Registered first, so that a new container is not started before its
            // startup probe.
            self.watch_probes().await;

            // Plan: compare the pod with its containers.
            let plan = if self.runtime_lost { Plan::default() } else { self.plan(now) };

            // Apply: start each step as a job.
            self.release_devices(now);
            let again = self.act(&plan, now).await;

            // Report: write the status if it has changed.
            self.ensure_mirror(now);
            self.report(now);
            self.inbox.set_over(self.has_shut_down());

            if again {
                continue;
            }
            if self.gone && self.observed.cleaned {
                return self.release_all().await;
            }
            if self.wait(self.due(&plan, now), cancel).await.is_break() {
                return;
            }
        }
    }

    fn plan(&self, now: Timestamp) -> Plan {
        plan_pod_with(&self.desired, self.gone, &self.observed, self.wishes.restart_grace, now)
    }

    /// The time for a plan. If the clock was set back, the pod's tokens are not valid yet, and
    /// so they are due.
    fn read_clock(&mut self) -> Timestamp {
        let jump = std::mem::replace(&mut self.timer, WallTimer::start()).jump();
        if jump.is_negative() {
            self.observed.shift_stops(jump);
            let mut tokens = self.shared.tokens.lock().unwrap_or_else(PoisonError::into_inner);
            tokens.values_mut().for_each(|token| token.renew_at = Timestamp::MIN);
            self.volumes_stale |= !tokens.is_empty();
        }
        skiff_clock::now()
    }

    /// The time of the next plan, if nothing happens before.
    fn due(&self, plan: &Plan, now: Timestamp) -> Option<Timestamp> {
        let due = [
            plan.deadline,
            self.volumes_due(now),
            self.end_retry.waits_until(now),
            self.report_retry.waits_until(now),
            self.report_deferred_until,
            self.wishes.due,
            self.observed.settled_at(now),
            self.mirror_retry.waits_until(now),
        ];
        due.into_iter().flatten().min()
    }

    /// Waits for a message, a finished job or the time `due`, and takes in what has come. Breaks
    /// when cancelled.
    async fn wait(
        &mut self,
        due: Option<Timestamp>,
        cancel: &CancellationToken,
    ) -> ControlFlow<()> {
        let sleep = self.timer.wait_until(due.unwrap_or(Timestamp::MAX));
        let inbox = self.inbox.clone();
        tokio::select! {
            () = cancel.cancelled() => return ControlFlow::Break(()),
            () = inbox.wake.notified() => self.read_inbox().await,
            Some(done) = self.jobs.join_next(), if !self.jobs.is_empty() => self.on_job_joined(done).await,
            () = sleep => {}
        }
        // Handles all finished jobs at once.
        while let Some(done) = self.jobs.try_join_next() {
            self.on_job_joined(done).await;
        }
        ControlFlow::Continue(())
    }

    /// Releases the pod's devices when no container can use them any more: before its
    /// end is reported or its object deleted, because the next pod may need them then.
    fn release_devices(&self, now: Timestamp) {
        let quiet = self.observed.busy.is_empty() && self.observed.running().next().is_none();
        let over = quiet && outcome(&self.pod, &self.observed, now).is_some();
        if over || self.observed.cleaned {
            self.ctx.devices.release(uid(&self.pod));
        }
    }

    /// Informs running stops about the remaining containers.
    fn publish_running(&self) {
        let running = self.observed.running().map(|(_, attempt)| attempt.id().to_owned());
        publish(&self.running_tx, running.collect());
    }

    /// Records when the pod's deletion was noticed, and whether a Service selected it
    /// then.
    fn note_deletion(&mut self, now: Timestamp) {
        if self.pod.metadata.deletion_timestamp.is_some() && self.observed.ending_since.is_none() {
            self.observed.ending_since = Some(now);
            self.observed.served = self.ctx.objects.is_served(&self.pod);
        }
    }

    /// Takes the addresses of an adopted pod that ends from its status. It is not set up
    /// again, but its hooks and its last status need them.
    fn restore_addresses(&mut self, now: Timestamp) {
        let unknown = self.observed.live_sandbox().is_some() && self.observed.ips.is_empty();
        let deleted = self.gone || self.observed.ending_since.is_some();
        if unknown && (deleted || outcome(&self.pod, &self.observed, now).is_some()) {
            self.observed.ips = self.known_addresses();
        }
    }

    /// Decides which resources the pod gets: the requested ones or, if they do not fit,
    /// its current ones.
    fn admit_resize(&mut self) {
        // Judge a request that differs from the status and is not under way yet.
        let given = self.reported.as_ref().map(|own| &own.status).or(self.pod.status.as_ref());
        let asked = given.filter(|given| resize::is_asked(&self.pod, given));
        let refused = asked.filter(|_| !self.inbox.resizes(&self.pod)).and_then(|given| {
            // Locked, so that concurrent resizes do not use the same room.
            let _one = self.ctx.pods.resizing.lock();
            let pods = self.ctx.pods.pods_and_resizes();
            let others = pods.iter().map(|(pod, resizes)| (pod.as_ref(), *resizes));
            let room = &self.ctx.allocatable;
            let used = resize::used_by_others(&self.pod, others, room);
            let refused = resize::judge(&self.pod, room, &used);
            if refused.is_none() {
                self.inbox.begin_resize(&self.pod);
            }
            Some((refused?, given))
        });

        // A refused pod is planned with the resources that it has.
        let desired = match &refused {
            Some((_, given)) => Arc::new(resize::as_given(&self.pod, given)),
            None => self.pod.clone(),
        };
        // Volumes may contain requests and limits.
        self.volumes_stale |= desired.spec != self.desired.spec;
        self.desired = desired;
        let pending = refused.map(|(pending, _)| pending);
        self.inbox.wait_for_room(pending.as_ref().is_some_and(Pending::is_deferred));
        self.observed.resize_pending = pending;
    }

    /// Ends the pod for this reason. Ignored if the pod is already ending, except that
    /// a restarted agent learns the deadline.
    fn disrupt(&mut self, why: Disruption) {
        match (&self.observed.disruption, &why) {
            (None, Disruption::Evicted { .. } | Disruption::Preempted) => {
                self.warn(None, why.reason(), why.message().to_owned());
            }
            (None | Some(Disruption::Shutdown { .. }), Disruption::Shutdown { .. }) => {}
            // The new reason is more urgent.
            (
                Some(Disruption::Evicted { message, grace }),
                Disruption::Evicted { grace: now, .. },
            ) if now < grace => {
                let message = message.clone();
                let grace = *now;
                self.observed.disruption = Some(Disruption::Evicted { message, grace });
                return;
            }
            (Some(_), _) => return,
        }
        self.observed.disruption = Some(why);
    }

    /// Whether the pod has ended because its machine shuts down, and its status was
    /// reported or the API is unavailable.
    fn has_shut_down(&self) -> bool {
        matches!(self.observed.disruption, Some(Disruption::Shutdown { .. }))
            && self.observed.busy.is_empty()
            && self.observed.running().next().is_none()
            && !self.reporting
    }

    async fn on_job_joined(&mut self, joined: Result<JobResult, JoinError>) {
        match joined {
            Ok(done) => self.on_job_result(done).await,
            // The job has left unknown state behind, so the worker starts anew.
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // Aborted, or replaced by a more urgent stop.
            Err(_) => {}
        }
    }

    async fn forget_all_probes(&mut self) {
        for id in std::mem::take(&mut self.probed) {
            self.ctx.probes.forget(&id).await;
        }
    }

    /// Gives back what the pod holds outside its containers.
    async fn release_all(&mut self) {
        self.ctx.pods.stopped(&self.inbox);
        self.remove_mirror().await;
        self.forget_all_probes().await;
        crate::metrics::probes::forget(uid(&self.pod));
        self.ctx.objects.release(uid(&self.pod));
        self.ctx.devices.release(uid(&self.pod));
    }
}
