//! The pod worker, which is the task that manages one pod on this node.
//!
//! A pod's containers must match its spec, although containers can crash and users can change or
//! delete the pod at any time. The worker ensures this with the loop in `reconcile`. Each pass of
//! the loop has four steps:
//!
//! 1. Observe: complete the worker's knowledge of the pod and its containers.
//! 2. Plan: decide on the next steps (see [`super::plan`]).
//! 3. Apply: start the steps (`act.rs`).
//! 4. Report: write the pod's status to the API (`report.rs`).
//!
//! Then the worker sleeps until something happens. It wakes up for a deadline, for a finished job
//! (`results.rs`), or for a message in its [`super::inbox::Inbox`] (`observe.rs`). Messages report
//! changes in the API, events of the container runtime, and probe results.
//!
//! Slow steps run as *jobs*, which are separate tasks. So the worker can react to a deletion even
//! while an image pull takes minutes.
//!
//! The worker keeps these invariants:
//!
//! - Only the worker changes the worker's state. A job gets copies of the data that it needs, and
//!   returns a `JobResult`. Jobs share only the pod's tokens, the pending calls that create
//!   containers, and the list of running containers.
//! - A plan depends on the pod, the observed state, the add-ons and the time. It never depends on
//!   what woke the worker. So messages can be merged, and a new worker can adopt the containers of
//!   an old worker.
//! - While a job changes a container or the sandbox, that container or sandbox is listed in
//!   `observed.busy`, until the worker has handled the job's result. The plan does not touch it,
//!   except to abort a start or to shorten a stop.
//! - At most one status write is in progress, so an older status never overwrites a newer status.
//! - If the pod exists in the API, its final status is written before the clean-up removes the
//!   containers. The worker deletes the Pod object only after the clean-up.
//! - While the container runtime is down, the plan is empty. The containers are then unknown, which
//!   does not mean that they are gone.
//! - If a job panics, the worker panics too, and `recover.rs` replaces the worker.

mod act;
mod add_ons;
mod mirror;
mod observe;
mod paced;
mod probes;
mod recover;
mod report;
mod resize;
mod results;
mod retry;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::ControlFlow;
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinError, JoinSet};
use tokio_util::sync::CancellationToken;

use super::apply::Shared;
use super::context::Context;
use super::inbox::Inbox;
use super::model::{Disruption, Observed, Refusal};
use super::plan::{Plan, outcome, plan_pod};
use super::status::{disruption_of, next_back_off_shown_at};
use crate::add_on::{PodObserver, PodObserverRequests};
use crate::events::Severity;
use crate::publish::publish_if_changed;
use crate::runtime::Container;

use mirror::MirrorTracker;
use report::ReportedStatus;
use results::JobResult;
use retry::Retry;
use skiff_api::pod::{spec, uid};
use skiff_util::clock::WallTimer;
use volumes::VolumeState;

/// The worker that manages one pod on this node.
pub(crate) struct Worker {
    /// The services that all workers share, such as the API client and the container runtime.
    ctx: Arc<Context>,
    /// The messages that other parts of the agent send to this worker.
    inbox: Arc<Inbox>,

    /// The newest version of the pod that the worker has received.
    pod: Arc<Pod>,
    /// The pod as it should run now. It is the same as `pod`, except that it keeps the old
    /// resources while a resize has to wait.
    desired: Arc<Pod>,
    /// Whether the pod no longer exists in the API or, for a static pod, in its manifest file.
    gone: bool,

    /// The pod's containers on this node, with their probe results and recent failures.
    observed: Observed,
    /// Whether the container runtime is down. The worker then plans nothing until it gets a new
    /// list of the containers.
    is_runtime_down: bool,

    /// The mirror pod that shows a static pod in the API.
    mirror: MirrorTracker,
    /// The pod's prepared volumes, and the state of their refresh.
    volumes: VolumeState,
    /// The ids of the containers whose probes are running.
    probed_containers: BTreeSet<String>,
    /// The add-ons that follow this pod, and their requests.
    add_ons: AddOnState,

    // These fields track the worker's own progress.
    /// The state of the writes of the pod's status.
    reporting: StatusReporting,
    /// The state of the pod's removal from this node and from the API.
    removal: Removal,

    /// The background tasks that perform slow operations on the pod, such as starting or stopping a
    /// container.
    jobs: PodBackgroundJobs,
    /// The timer that wakes the worker for the next iteration of its loop. It also detects whether
    /// the system clock has jumped since the last iteration began.
    timer: WallTimer,
}

/// The state through which add-ons influence the plan for one pod (see `add_ons.rs`).
struct AddOnState {
    /// One observer for each optional feature, such as the service mesh, that needs to know this
    /// pod's state. The worker calls the observers each time before it decides on its next actions.
    observers: Vec<Box<dyn PodObserver>>,
    /// The latest requests of the pod's observers to the worker, combined into one value. An
    /// example is not to start containers until the pod has joined the mesh.
    requests: PodObserverRequests,
}

/// The state that `report.rs` uses to decide whether and when to write the pod's status.
#[derive(Default)]
struct StatusReporting {
    /// The last status of the pod that the API server has accepted.
    last_accepted: Option<ReportedStatus>,
    /// Whether a request that writes the pod's status to the API is in progress.
    is_writing: bool,
    /// The back-off after a failed write of the pod's status.
    retry: Retry,
    /// A new status is delayed until this time, so that one write can include more changes.
    deferred_until: Option<Timestamp>,
    /// The time at which the worker was created. It becomes `None` when the duration of the pod's
    /// start has been recorded in a metric.
    arrived_at: Option<std::time::Instant>,
}

/// The progress of the steps that remove a pod from this node and from the API.
#[derive(Default)]
struct Removal {
    /// The back-off after a failure to release the sandbox, to clean up, or to delete the object.
    retry: Retry,
    /// Whether this worker has deleted the Pod object from the API.
    has_deleted_object: bool,
}

/// The background tasks (jobs) that perform slow operations on one pod, such as starting a
/// container. Also contains the state that these tasks share.
#[derive(Default)]
struct PodBackgroundJobs {
    /// The data that all background tasks of the pod share. It caches the pod's service account
    /// tokens, and tracks the Docker calls that are still creating containers.
    shared: Shared,
    /// Publishes the IDs of the pod's running containers. The task that stops a sidecar watches
    /// these IDs, because it must wait until the other containers have exited.
    running_tx: watch::Sender<BTreeSet<String>>,
    /// All background tasks that are currently running for this pod.
    tasks: JoinSet<JobResult>,
    /// Handles for the tasks that are starting a container or the sandbox, by container name. These
    /// tasks are aborted if the pod should no longer run.
    starts: BTreeMap<String, AbortHandle>,
    /// For each container name, a handle for the newest task that stops the container. The task is
    /// aborted if a stop with a shorter grace period replaces it.
    stops: BTreeMap<String, AbortHandle>,
}

impl Worker {
    /// Creates a worker for `pod`.
    ///
    /// `gone` means that the pod no longer exists in the API. `containers` are the containers that
    /// the pod already has on this node. `refused` is set if the node has not admitted the pod.
    pub(crate) fn new(
        ctx: Arc<Context>,
        inbox: Arc<Inbox>,
        pod: Arc<Pod>,
        gone: bool,
        containers: Vec<Container>,
        refused: Option<Refusal>,
    ) -> Self {
        let mut observed = Observed::new(containers);
        observed.disruption = disruption_of(&pod);
        observed.refused = refused;
        if let Some(Refusal { reason, message }) = &observed.refused {
            ctx.recorder.pod(&pod, None, Severity::Warning, reason, message.clone());
        }

        // A pod may have been running before this agent started. The tokens, ConfigMaps and Secrets
        // in its volumes may then be outdated. Normally the agent repeats the pod's set-up to learn
        // its address, which also updates the volumes. It skips that set-up for a pod with
        // `hostNetwork`, so mark the volumes of such a pod as stale.
        let are_volumes_stale =
            observed.live_sandbox().is_some() && spec(&pod).host_network == Some(true);

        Self {
            add_ons: AddOnState {
                observers: add_ons::create_pod_observers(&ctx, &inbox),
                requests: PodObserverRequests::default(),
            },
            ctx,
            inbox,
            desired: pod.clone(),
            mirror: MirrorTracker::new(&pod),
            pod,
            gone,
            observed,
            is_runtime_down: false,
            volumes: VolumeState::new(are_volumes_stale),
            probed_containers: BTreeSet::new(),
            reporting: StatusReporting {
                arrived_at: Some(std::time::Instant::now()),
                ..StatusReporting::default()
            },
            removal: Removal::default(),
            jobs: PodBackgroundJobs::default(),
            timer: WallTimer::start(),
        }
    }

    /// Runs the worker's loop until the pod is removed from the API and from this node, or until
    /// `cancel` is cancelled.
    async fn reconcile(&mut self, cancel: &CancellationToken) {
        self.read_container_details().await;
        self.read_stop_records().await;
        loop {
            let now = self.read_clock();

            // Observe: complete the worker's knowledge of the pod and its containers.
            self.update_observed_pod_state(now).await;

            // Plan: compare the pod with its containers, and decide on the next steps.
            let plan = self.plan(now);

            // Apply: begin the planned actions, such as starting or stopping containers. Slow
            // actions continue in background tasks.
            self.release_unused_devices(now);
            let must_plan_again = self.act(&plan, now).await;

            // Report: write the pod's status to the API if the status has changed.
            self.ensure_mirror_pod(now);
            self.report_status(now);
            self.inbox.set_shut_down(self.has_shut_down());

            // If `act` has aborted background tasks, the pod's observed state has already changed.
            // Repeat the loop at once, instead of sleeping until the next event.
            if must_plan_again {
                continue;
            }

            // The work is done when the pod exists neither in the API nor on this node.
            if self.gone && self.observed.cleaned {
                self.release_remaining_resources().await;
                return;
            }

            // Sleep until a message arrives, a background task finishes or a deadline is reached.
            // Then repeat the loop.
            let deadline = self.next_wake_up_time(&plan, now);
            if self.wait_for_change(deadline, cancel).await.is_break() {
                return;
            }
        }
    }

    /// Updates the worker's knowledge of the pod, before the worker decides on its next actions.
    /// This covers the start of a deletion, the requests of features such as the mesh, a requested
    /// resize, and the probes.
    ///
    /// The function does not list the pod's containers. `wait_for_change` has already updated them
    /// from the messages and task results that woke the worker.
    async fn update_observed_pod_state(&mut self, now: Timestamp) {
        // To stop a pod, the worker needs the start of the grace period and the pod's addresses.
        self.record_start_of_deletion(now);
        self.read_ips_of_stopping_pod_from_status(now);

        // Check whether any action must wait. A feature such as the service mesh may delay the
        // start of containers, and a resize may not fit on the node.
        self.call_pod_observers(now);
        self.admit_resize();

        // Publish which containers are running now, for the tasks that are stopping sidecars. Then
        // stop and start probes to match. Do this before deciding on the next actions. Otherwise a
        // new container would count as started before it has passed its startup probe.
        self.publish_running_containers();
        self.stop_obsolete_probes().await;
        self.start_missing_probes().await;
    }

    /// Decides on the next steps for the pod.
    fn plan(&self, now: Timestamp) -> Plan {
        // While the container runtime is down, the states of the containers are unknown.
        if self.is_runtime_down {
            return Plan::default();
        }
        plan_pod(&self.desired, self.gone, &self.observed, self.add_ons.requests.restart_grace, now)
    }

    /// Returns the time for this pass. Also handles a clock that was set back since the last pass.
    fn read_clock(&mut self) -> Timestamp {
        let previous_timer = std::mem::replace(&mut self.timer, WallTimer::start());
        let jump = previous_timer.jump();
        if jump.is_negative() {
            self.on_clock_set_back(jump);
        }
        skiff_util::clock::now()
    }

    /// Call this after the system clock was set back by `jump`. It moves the deadlines of the pod's
    /// stopping containers, and has the pod's service account tokens renewed.
    fn on_clock_set_back(&mut self, jump: SignedDuration) {
        self.observed.shift_stop_deadlines(jump);

        // The clock was set back. So the pod's service account tokens may seem to be issued in the
        // future, and not valid yet. Renew the tokens at once.
        let mut tokens = self.jobs.shared.tokens.lock();
        for token in tokens.values_mut() {
            token.renew_at = Timestamp::MIN;
        }
        self.volumes.is_stale |= !tokens.is_empty();
    }

    /// Returns the time at which the agent must check this pod again, even if nothing has changed.
    /// This is the earliest of all deadlines and retry times.
    fn next_wake_up_time(&self, plan: &Plan, now: Timestamp) -> Option<Timestamp> {
        let deadlines = [
            plan.deadline,
            self.next_volume_refresh(now),
            self.removal.retry.waits_until(now),
            self.reporting.retry.waits_until(now),
            self.reporting.deferred_until,
            self.add_ons.requests.due,
            self.observed.settled_at(now),
            next_back_off_shown_at(&self.desired, &self.observed, now),
            self.mirror.retry.waits_until(now),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Sleeps until a message about the pod arrives, a background task finishes, or `deadline` is
    /// reached. Then updates the pod's observed state from the message or the task's result.
    /// Returns `Break` if `cancel` fires.
    async fn wait_for_change(
        &mut self,
        deadline: Option<Timestamp>,
        cancel: &CancellationToken,
    ) -> ControlFlow<()> {
        let sleep = self.timer.wait_until(deadline.unwrap_or(Timestamp::MAX));
        let inbox = self.inbox.clone();
        tokio::select! {
            () = cancel.cancelled() => return ControlFlow::Break(()),
            () = inbox.wake.notified() => self.read_inbox().await,
            Some(joined) = self.jobs.tasks.join_next(), if !self.jobs.tasks.is_empty() => {
                self.on_background_task_ended(joined).await;
            }
            () = sleep => {}
        }

        // Also handle the results of all other background tasks that have finished, so that one
        // iteration of the loop reacts to all of them.
        while let Some(joined) = self.jobs.tasks.try_join_next() {
            self.on_background_task_ended(joined).await;
        }
        ControlFlow::Continue(())
    }

    /// Releases the pod's devices, such as GPUs, if no container can use them any more. This must
    /// happen before the worker writes the final status or deletes the Pod object. After that, the
    /// next pod may need the devices.
    fn release_unused_devices(&self, now: Timestamp) {
        let has_finished = self.is_idle() && outcome(&self.pod, &self.observed, now).is_some();
        if has_finished || self.observed.cleaned {
            self.ctx.devices.release(uid(&self.pod));
        }
    }

    /// Whether no container is running, and no job is working on the containers, the sandbox or
    /// the volumes.
    fn is_idle(&self) -> bool {
        self.observed.busy.is_empty() && !self.observed.has_running_containers()
    }

    /// Publishes which of the pod's containers are still running. The task that stops a sidecar
    /// needs this, because it waits until the other containers have exited.
    fn publish_running_containers(&self) {
        let running_ids = self.observed.running().map(|(_, attempt)| attempt.id().to_owned());
        publish_if_changed(&self.jobs.running_tx, running_ids.collect());
    }

    /// If the pod has just become terminating, records the current time, which starts the grace
    /// period. Also records whether a Service selects the pod at this time.
    fn record_start_of_deletion(&mut self, now: Timestamp) {
        let is_terminating = self.pod.metadata.deletion_timestamp.is_some();
        if is_terminating && self.observed.ending_since.is_none() {
            self.observed.ending_since = Some(now);
            self.observed.served = self.ctx.objects.is_served(&self.pod);
        }
    }

    /// Reads the IP addresses of a deleted or finished pod from its status in the API. This is done
    /// only if the agent does not know them, because the pod was started before the agent
    /// restarted.
    ///
    /// The agent normally learns the addresses by setting up the sandbox again. It skips the set-up
    /// for such a pod, but the preStop hooks and the final status still need the addresses.
    fn read_ips_of_stopping_pod_from_status(&mut self, now: Timestamp) {
        let lacks_addresses =
            self.observed.live_sandbox().is_some() && self.observed.ips.is_empty();
        if !lacks_addresses {
            return;
        }

        let is_deleted = self.gone || self.observed.ending_since.is_some();
        if is_deleted || outcome(&self.pod, &self.observed, now).is_some() {
            self.observed.ips = self.addresses_in_api();
        }
    }

    /// Returns the addresses that the pod's status in the API shows. An earlier run of the agent
    /// may have written them.
    fn addresses_in_api(&self) -> Vec<IpAddr> {
        let pod_ips = self.api_pod().and_then(|pod| pod.status.as_ref()?.pod_ips.clone());
        pod_ips.iter().flatten().filter_map(|pod_ip| pod_ip.ip.parse().ok()).collect()
    }

    /// Whether the pod has stopped because its machine is shutting down. The write of the pod's
    /// status must have finished too. That write may have failed if the API server is unavailable.
    fn has_shut_down(&self) -> bool {
        let is_shutdown = matches!(self.observed.disruption, Some(Disruption::Shutdown { .. }));
        is_shutdown && self.is_idle() && !self.reporting.is_writing
    }

    /// Handles a job whose task has finished, has panicked or was aborted.
    async fn on_background_task_ended(&mut self, joined: Result<JobResult, JoinError>) {
        match joined {
            Ok(result) => self.on_job_result(result).await,
            // After a panic in a background task, the pod's state is unknown. So pass the panic on
            // to the task that manages the pod. `recover.rs` then replaces that task by a new one.
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The worker has aborted the job, for example to replace it by a more urgent stop job.
            Err(_) => {}
        }
    }

    /// Releases everything that the pod still has apart from its containers. This is the worker's
    /// last step.
    async fn release_remaining_resources(&mut self) {
        self.ctx.pods.unblock_waiting_pods(&self.inbox);
        self.delete_mirror_pod().await;
        self.stop_all_probes().await;
        crate::metrics::probes::forget_pod(uid(&self.pod));
        self.ctx.objects.release(uid(&self.pod));
        self.ctx.devices.release(uid(&self.pod));
    }
}
