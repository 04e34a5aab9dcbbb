//! Supervisor: lists the controllers, starts them, and stops them together.

use std::sync::Arc;

use anyhow::bail;
use skiff_panics::{Backoff, Work, guard, subtask};

use kube::Client;
use skiff_client::{Recorder, RecorderOptions};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::info;

use crate::Config;
use crate::autoscaler::Autoscalers;
use crate::context::{Caches, Context};
use crate::cronjob::CronJobs;
use crate::daemonset::DaemonSets;
use crate::deployment::Deployments;
use crate::disruption::{Disruptions, StaleDisruptions};
use crate::endpoints::{LegacyEndpoints, Mirror, Slices};
use crate::expiry::Expiry;
use crate::gateway::{Authority, Gateways};
use crate::gc::Collector;
use crate::job::Jobs;
use crate::load_balancer::LoadBalancers;
use crate::mesh::Mesh;
use crate::namespace::{NamespaceDefaults, Namespaces};
use crate::node::{NodeAddresses, NodeLifecycle, TaintEvictions};
use crate::podgc::PodCollector;
use crate::queue::Queue;
use crate::replicaset::ReplicaSets;
use crate::resource_quota::{self, ResourceQuotas};
use crate::runner::{self, Controller};
use crate::statefulset::StatefulSets;
use crate::token_secrets::{IssueToken, TokenSecrets};
use crate::volume::{
    Attacher, ClaimProtection, EphemeralVolumes, VolumeBinder, VolumeProtection,
    report_external_resizes,
};

/// Like [`run_with_tokens`], for a caller that cannot sign tokens: token Secrets stay as they are.
pub async fn run(client: Client, config: Config, cancel: CancellationToken) -> anyhow::Result<()> {
    run_with_tokens(client, config, None, cancel).await
}

/// Runs all controllers until cancelled. Run it beside the store's leader and cancel
/// it when the leader moves. Two sets of controllers would break nothing, since every
/// write is conditional, but they would do the work twice.
///
/// A controller that ends without being cancelled stops all of them with an error. A pass
/// that panics is retried. After any other panic, all start again with new caches.
pub async fn run_with_tokens(
    client: Client,
    config: Config,
    issue: Option<IssueToken>,
    cancel: CancellationToken,
) -> anyhow::Result<()> {
    let mask = config.node_cidr_mask;
    if let Some(cluster) = config.cluster_cidr.get(skiff_ip::Family::V4)
        && (mask < cluster.prefix_len() || mask > 30)
    {
        bail!("the node CIDR mask is {mask}, it must be from {} to 30", cluster.prefix_len());
    }
    let mut backoff = Backoff::default();
    loop {
        let all = run_once(client.clone(), config.clone(), issue.clone(), &cancel);
        if let Ok(ended) = guard(Work::Controller, || "all controllers".into(), all).await {
            return ended;
        }
        // A change of the leader waits for this function.
        if cancel.run_until_cancelled(tokio::time::sleep(backoff.failed())).await.is_none() {
            return Ok(());
        }
    }
}

async fn run_once(
    client: Client,
    config: Config,
    issue: Option<IssueToken>,
    cancel: &CancellationToken,
) -> anyhow::Result<()> {
    // The child token stops every task when one fails; the caller's token stops them
    // too.
    let cancel = cancel.child_token();
    let options = RecorderOptions { warns: true, ..RecorderOptions::default() };
    let (recorder, write_events) = Recorder::new(client.clone(), options);
    let caches = Arc::new(Caches::new());
    let context = Context { client, caches, events: recorder, config: Arc::new(config) };

    // Triggers are set before the caches start, so no change is missed. Passes start
    // after the caches are filled, so none acts on a part of the state.
    let controllers = controllers(&context, issue, &cancel);
    let mut tasks = JoinSet::new();
    let sending = cancel.clone().run_until_cancelled_owned(write_events);
    let name = || "events of controllers".to_owned();
    tasks.spawn(subtask(Work::Controller, name, async move {
        sending.await;
        Ok(())
    }));
    context.caches.start(&context.client, &mut tasks, &cancel);
    tokio::select! {
        () = cancel.cancelled() => {}
        // A cache that panics in its first list is never filled.
        Some(Err(err)) = tasks.join_next() => std::panic::resume_unwind(err.try_into_panic()?),
        () = context.caches.synced() => {
            info!(controllers = controllers.len(), "caches are filled, controllers start");
            controllers.into_iter().for_each(|start| start(&mut tasks));
        }
    }
    supervise(tasks, cancel).await
}

/// Starts the passes of one controller.
type Start = Box<dyn FnOnce(&mut JoinSet<anyhow::Result<()>>) + Send>;

/// All controllers, with their triggers set. A new one is one line here.
fn controllers(
    context: &Context,
    issue: Option<IssueToken>,
    cancel: &CancellationToken,
) -> Vec<Start> {
    fn start<C: Controller>(made: (Arc<C>, Queue<C::Key>), cancel: &CancellationToken) -> Start {
        let ((controller, queue), cancel) = (made, cancel.clone());
        Box::new(move |tasks| {
            tasks.spawn(subtask(
                Work::Controller,
                || C::NAME.into(),
                runner::run(controller, queue, cancel),
            ));
        })
    }
    let caches = &context.caches;
    let quotas = ResourceQuotas::new(context);
    let recount = resource_quota::on_deletion(&quotas.1, &caches.resource_quotas);
    let namespaces = Namespaces::new(context);
    // Only the garbage collector sees the deletions of every kind.
    let (queue, known) = (namespaces.1.clone(), caches.namespaces.clone());
    let deleted: resource_quota::Deleted = Arc::new(move |group, plural, namespace| {
        recount(group, plural, namespace);
        if Namespaces::is_terminating(&known, namespace) {
            queue.add(namespace.to_owned());
        }
    });
    report_external_resizes(context);
    let mut controllers = vec![
        start(quotas, cancel),
        start(ReplicaSets::new(context, &caches.replica_sets), cancel),
        start(ReplicaSets::new(context, &caches.replication_controllers), cancel),
        start(Deployments::new(context), cancel),
        start(DaemonSets::new(context), cancel),
        start(StatefulSets::new(context), cancel),
        start(Jobs::new(context), cancel),
        start(CronJobs::new(context), cancel),
        start(Autoscalers::new(context), cancel),
        start(Slices::new(context), cancel),
        start(LegacyEndpoints::new(context), cancel),
        start(Mirror::new(context), cancel),
        start(LoadBalancers::new(context), cancel),
        start(namespaces, cancel),
        start(NamespaceDefaults::new(context), cancel),
        start(NodeAddresses::new(context), cancel),
        start(NodeLifecycle::new(context), cancel),
        start(TaintEvictions::new(context), cancel),
        start(PodCollector::new(context), cancel),
        start(Disruptions::new(context), cancel),
        start(StaleDisruptions::new(context), cancel),
        start(VolumeBinder::new(context), cancel),
        start(crate::volume::SharedVolumes::new(context), cancel),
        start(EphemeralVolumes::new(context), cancel),
        start(crate::volume::VolumePreparer::new(context), cancel),
        start(ClaimProtection::new(context), cancel),
        start(Attacher::new(context), cancel),
        start(VolumeProtection::new(context), cancel),
        start(Expiry::new(context, &caches.events), cancel),
        start(Expiry::new(context, &caches.bootstrap_tokens), cancel),
        start(Expiry::new(context, &caches.signing_requests), cancel),
        start(Mesh::new(context), cancel),
    ];
    controllers.extend(issue.map(|issue| start(TokenSecrets::new(context, issue), cancel)));
    let gateways = Gateways::new(context);
    let watches = Arc::clone(&gateways.0).watch(cancel.clone());
    controllers.push(start(Authority::new(&gateways.0), cancel));
    controllers.push(start(gateways, cancel));
    controllers.push(Box::new(|tasks| {
        tasks.spawn(subtask(Work::Controller, || "watches of routes".into(), watches));
    }));
    // The garbage collector starts in its own way: it first watches the other kinds.
    let (collector, cancel) = (Arc::new(Collector::new(context, deleted)), cancel.clone());
    controllers.push(Box::new(move |tasks| {
        tasks.spawn(subtask(
            Work::Controller,
            || "garbage collector".into(),
            collector.run(cancel),
        ));
    }));
    controllers
}

/// Waits until cancelled or until a task ends on its own, then stops all.
async fn supervise(
    mut tasks: JoinSet<anyhow::Result<()>>,
    cancel: CancellationToken,
) -> anyhow::Result<()> {
    let ended = tokio::select! {
        () = cancel.cancelled() => Ok(()),
        Some(ended) = tasks.join_next() => match ended {
            // The cancellation and the end of a task may arrive in either order.
            Ok(Ok(())) if cancel.is_cancelled() => Ok(()),
            Ok(Ok(())) => Err(anyhow::anyhow!("a controller task ended unexpectedly")),
            Ok(Err(err)) => Err(err.context("a controller failed")),
            // Dropping `tasks` ends the others.
            Err(err) if err.is_panic() => std::panic::resume_unwind(err.into_panic()),
            Err(err) => Err(anyhow::Error::new(err).context("a controller was aborted")),
        },
    };
    cancel.cancel();
    // Every task watches the token, so this is a matter of milliseconds.
    while tasks.join_next().await.is_some() {}
    ended
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_cache_that_panics_before_it_is_filled_starts_again() {
        skiff_panics::plant(Work::Controller, "cache of jobs");
        let (client, asked) = crate::testing::server([500]);
        let running = run(client, Config::default(), CancellationToken::new());
        assert!(tokio::time::timeout(Duration::from_secs(2), running).await.is_err());
        assert!(asked.lock().unwrap().iter().any(|request| request.0.ends_with("/jobs")));
    }
}
