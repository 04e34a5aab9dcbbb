//! Supervisor: lists the controllers, starts them, and stops them together.

use std::sync::Arc;

use anyhow::bail;
use skiff_util::panics::{Backoff, Work, guard, subtask};

use futures::FutureExt;
use futures::future::BoxFuture;
use kube::Client;
use skiff_client::{Recorder, RecorderOptions};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::info;

use crate::Config;
use crate::additions::gateway::{GatewayController, IngressCaController};
use crate::additions::istio::TranslatedKinds;
use crate::additions::load_balancer::LoadBalancerController;
use crate::additions::mesh::MeshController;
use crate::additions::mesh_policies::MeshPolicyController;
use crate::endpoints::{
    EndpointSliceController, EndpointSliceMirroringController, KubeletDnsController,
    LegacyEndpointsController,
};
use crate::expiry::ExpiryController;
use crate::framework::context::{Caches, Context};
use crate::framework::queue::Queue;
use crate::framework::runner::{self, Controller};
use crate::gc::GarbageCollector;
use crate::namespace::{NamespaceController, NamespaceDefaultsController};
use crate::node::{NodeIpamController, NodeLifecycleController, TaintEvictionController};
use crate::podgc::PodCollector;
use crate::resource_quota::{self, ResourceQuotaController};
use crate::token_secrets::TokenSecrets;
use crate::volume::{
    AttachDetachController, ClaimProtectionController, EphemeralVolumeController, VolumeBinder,
    VolumeProtectionController, report_resizes_that_skiff_cannot_do,
};
use crate::without::{Without, canonical_controller_name};
use crate::workloads::autoscaler::Autoscalers;
use crate::workloads::cronjob::CronJobs;
use crate::workloads::daemonset::DaemonSets;
use crate::workloads::deployment::DeploymentController;
use crate::workloads::disruption::{DisruptionTargetResetController, Disruptions};
use crate::workloads::job::Jobs;
use crate::workloads::replicaset::ReplicaSetController;
use crate::workloads::statefulset::StatefulSets;

/// Runs the controllers until `cancel` is cancelled. Call this function on the master that leads
/// the store, and cancel it when another master becomes the leader. Two sets of controllers would
/// break nothing, because every write is conditional, but they would do the work twice.
///
/// If a controller exits without being cancelled, all controllers stop and an error is returned. A
/// pass that panics is retried. After any other panic, all controllers start again with new caches.
pub async fn run(client: Client, config: Config, cancel: CancellationToken) -> anyhow::Result<()> {
    let mask = config.node_cidr_mask;
    if let Some(cluster) = config.cluster_cidr.get(skiff_util::ip::Family::V4)
        && (mask < cluster.prefix_len() || mask > 30)
    {
        bail!("the node CIDR mask is {mask}, but it must be from {} to 30", cluster.prefix_len());
    }
    let mut backoff = Backoff::default();
    loop {
        let all_controllers = start_and_supervise(client.clone(), config.clone(), &cancel);
        if let Ok(result) =
            guard(Work::Controller, || "all controllers".into(), all_controllers).await
        {
            return result;
        }
        // Wait before the controllers restart, but return at once if `cancel` is cancelled. A
        // master that is no longer the leader waits for this function to return, and the back-off
        // must not delay that master.
        if cancel.run_until_cancelled(tokio::time::sleep(backoff.failed())).await.is_none() {
            return Ok(());
        }
    }
}

async fn start_and_supervise(
    client: Client,
    config: Config,
    cancel: &CancellationToken,
) -> anyhow::Result<()> {
    // When one task fails, cancelling this child token stops all other tasks. Cancelling the
    // caller's token also stops them.
    let cancel = cancel.child_token();
    let recording =
        RecorderOptions { warns: true, is_rate_limited: true, ..RecorderOptions::default() };
    let (recorder, write_events) = Recorder::new(client.clone(), recording);
    let caches = Arc::new(Caches::new());
    let config = Arc::new(config);
    let context = Context { client, caches, events: recorder, config };

    // The controllers subscribe to the caches before the caches start, so that no change is missed.
    // Passes start only after the caches are filled, so that no pass acts on incomplete state.
    let controllers = all_controllers(&context, &cancel);
    let mut tasks = JoinSet::new();
    let sending = cancel.clone().run_until_cancelled_owned(write_events);
    let name = || "events of controllers".to_owned();
    let sending = subtask(Work::Controller, name, sending).map(|_| Ok(()));
    tasks.spawn(sending.boxed());
    context.caches.start(&context.client, &mut tasks, &cancel);
    tokio::select! {
        () = cancel.cancelled() => {}
        // A cache that panics during its first list request is never filled. Pass the panic on
        // instead of waiting forever.
        Some(Err(err)) = tasks.join_next() => std::panic::resume_unwind(err.try_into_panic()?),
        () = context.caches.synced() => {
            info!(
                controllers = controllers.len(),
                "the caches are filled, starting the controllers"
            );
            for ControllerTask { name, work } in controllers {
                tasks.spawn(subtask(Work::Controller, move || name.into(), work).boxed());
            }
        }
    }
    supervise_controller_tasks(tasks, cancel).await
}

/// The task of one controller, not yet started.
struct ControllerTask {
    name: &'static str,
    work: BoxFuture<'static, anyhow::Result<()>>,
}

/// Builds the [`ControllerTask`] of each controller.
struct TaskBuilder<'a> {
    without: &'a Without,
    cancel: &'a CancellationToken,
}

impl TaskBuilder<'_> {
    /// Returns the task that runs the controller for each key in its work queue. If the controller
    /// is disabled, the task only empties the work queue. A disabled controller is still created,
    /// because other controllers share its queue or its watches.
    fn controller_task<C: Controller>(
        &self,
        (controller, queue): (Arc<C>, Queue<C::Key>),
    ) -> ControllerTask {
        debug_assert!(
            canonical_controller_name(C::NAME).is_some(),
            "--without does not know the controller {}",
            C::NAME
        );
        let cancel = self.cancel.clone();
        if self.without.controller(C::NAME) {
            named_task(C::NAME, runner::keep_work_queue_empty(queue, cancel))
        } else {
            named_task(C::NAME, runner::run(controller, queue, cancel))
        }
    }
}

fn named_task(
    name: &'static str,
    work: impl Future<Output = anyhow::Result<()>> + Send + 'static,
) -> ControllerTask {
    ControllerTask { name, work: Box::pin(work) }
}

/// Creates all controllers, subscribes them to the object caches, and returns one task for each
/// controller. A new controller must be added to the list `controllers` in this function.
fn all_controllers(context: &Context, cancel: &CancellationToken) -> Vec<ControllerTask> {
    let Config { issue_token, dns, without, unreviewed_client, .. } =
        Config::clone(&context.config);
    let client = unreviewed_client.unwrap_or_else(|| context.client.clone());
    let builder = TaskBuilder { without: &without, cancel };
    let caches = &context.caches;
    let quotas = ResourceQuotaController::new(context);
    let recount = quotas.0.deletion_callback(&quotas.1);
    let namespaces = NamespaceController::new(context);
    // Only the garbage collector sees the deletions of every kind. It reports them to the quota and
    // namespace controllers through the callback `deleted`.
    let queue = namespaces.1.clone();
    let namespace_cache = caches.namespaces.clone();
    let deleted: resource_quota::DeletionCallback = Arc::new(move |group, plural, namespace| {
        recount(group, plural, namespace);
        if NamespaceController::is_terminating(&namespace_cache, namespace) {
            queue.add(namespace.to_owned());
        }
    });
    if !without.manager() {
        report_resizes_that_skiff_cannot_do(context);
    }
    let mut controllers = vec![
        builder.controller_task(quotas),
        builder.controller_task(ReplicaSetController::new(context, &caches.replica_sets)),
        builder
            .controller_task(ReplicaSetController::new(context, &caches.replication_controllers)),
        builder.controller_task(DeploymentController::new(context)),
        builder.controller_task(DaemonSets::new(context)),
        builder.controller_task(StatefulSets::new(context)),
        builder.controller_task(Jobs::new(context)),
        builder.controller_task(CronJobs::new(context)),
        builder.controller_task(Autoscalers::new(context)),
        builder.controller_task(EndpointSliceController::new(context)),
        builder.controller_task(LegacyEndpointsController::new(context)),
        builder.controller_task(EndpointSliceMirroringController::new(context)),
        builder.controller_task(LoadBalancerController::new(context)),
        builder.controller_task(namespaces),
        builder.controller_task(NamespaceDefaultsController::new(context)),
        builder.controller_task(NodeIpamController::new(context)),
        builder.controller_task(NodeLifecycleController::new(context)),
        builder.controller_task(TaintEvictionController::new(context)),
        builder.controller_task(PodCollector::new(context)),
        builder.controller_task(Disruptions::new(context)),
        builder.controller_task(DisruptionTargetResetController::new(context)),
        builder.controller_task(crate::volume::SharedVolumeController::new(context)),
        builder.controller_task(EphemeralVolumeController::new(context)),
        builder.controller_task(crate::volume::VolumePreparationController::new(context)),
        builder.controller_task(crate::volume::VolumeRecorder::new(context)),
        builder.controller_task(crate::volume::RestoredVolumeUnblocker::new(&Context {
            client,
            ..context.clone()
        })),
        builder.controller_task(ClaimProtectionController::new(context)),
        builder.controller_task(AttachDetachController::new(context)),
        builder.controller_task(VolumeProtectionController::new(context)),
        builder.controller_task(ExpiryController::new(context, &caches.events)),
        builder.controller_task(ExpiryController::new(context, &caches.bootstrap_tokens)),
        builder.controller_task(ExpiryController::new(context, &caches.signing_requests)),
    ];
    controllers.extend(
        issue_token.map(|issue| builder.controller_task(TokenSecrets::new(context, issue))),
    );
    let istio = TranslatedKinds::new();
    controllers.push(builder.controller_task(MeshController::new(context, istio.clone())));
    let policies = MeshPolicyController::new(context, istio);
    let watches = Arc::clone(&policies.0).run_watches(cancel.clone());
    controllers.push(builder.controller_task(policies));
    controllers.push(named_task("watches of mesh policies", watches));
    let gateways = GatewayController::new(context);
    let watches = Arc::clone(&gateways.0).run_watches(cancel.clone());
    controllers.push(builder.controller_task(IngressCaController::new(&gateways.0)));
    controllers.push(builder.controller_task(gateways));
    controllers.push(named_task("watches of routes", watches));
    controllers
        .extend(dns.map(|dns| builder.controller_task(KubeletDnsController::new(context, dns))));
    // The volume binder always runs. An external controller may take over the binding, but only
    // Skiff can provision the volumes of Skiff's StorageClasses.
    let (binder, queue) = VolumeBinder::new(context);
    controllers.push(named_task(VolumeBinder::NAME, runner::run(binder, queue, cancel.clone())));
    // The garbage collector has its own start function, because it must first watch all other
    // kinds.
    let collector = Arc::new(GarbageCollector::new(context, deleted));
    controllers.push(named_task("garbage collector", collector.run(cancel.clone())));
    controllers
}

/// Waits until `cancel` is cancelled or a task exits by itself, and then stops all tasks.
async fn supervise_controller_tasks(
    mut tasks: JoinSet<anyhow::Result<()>>,
    cancel: CancellationToken,
) -> anyhow::Result<()> {
    let result = tokio::select! {
        () = cancel.cancelled() => Ok(()),
        Some(task_result) = tasks.join_next() => match task_result {
            // A task may exit because of the cancellation before this `select!` sees the
            // cancellation. That is not an error.
            Ok(Ok(())) if cancel.is_cancelled() => Ok(()),
            Ok(Ok(())) => Err(anyhow::anyhow!("a controller task exited unexpectedly")),
            Ok(Err(err)) => Err(err.context("a controller failed")),
            // The panic drops `tasks`, which aborts the other tasks.
            Err(err) if err.is_panic() => std::panic::resume_unwind(err.into_panic()),
            Err(err) => Err(anyhow::Error::new(err).context("a controller was aborted")),
        },
    };
    cancel.cancel();
    // Every task watches the cancellation token, so this wait takes only milliseconds.
    while tasks.join_next().await.is_some() {}
    result
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_cache_that_panics_before_it_is_filled_starts_again() {
        skiff_util::panics::plant(Work::Controller, "cache of jobs");
        let (client, requests) = crate::testing::fake_server([500]);
        let running = run(client, Config::default(), CancellationToken::new());
        assert!(tokio::time::timeout(Duration::from_secs(2), running).await.is_err());
        assert!(requests.lock().iter().any(|request| request.0.ends_with("/jobs")));
    }
}
