//! Supervisor: lists the controllers, starts them, and stops them together.

use std::sync::Arc;

use anyhow::bail;
use skiff_panics::{Backoff, Work, guard, subtask};

use futures::FutureExt;
use futures::future::BoxFuture;
use kube::Client;
use skiff_client::{Recorder, RecorderOptions};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::info;

use crate::Config;
use crate::additions::gateway::{Authority, Gateways};
use crate::additions::load_balancer::LoadBalancers;
use crate::additions::mesh::Mesh;
use crate::endpoints::{KubeletDns, LegacyEndpoints, MasterDns, Mirror, Slices};
use crate::expiry::Expiry;
use crate::framework::context::{Caches, Context};
use crate::framework::countdown::Watched;
use crate::framework::queue::Queue;
use crate::framework::runner::{self, Controller};
use crate::gc::Collector;
use crate::namespace::{NamespaceDefaults, Namespaces};
use crate::node::{NodeAddresses, NodeLifecycle, TaintEvictions};
use crate::podgc::PodCollector;
use crate::resource_quota::{self, ResourceQuotas};
use crate::token_secrets::{IssueToken, TokenSecrets};
use crate::volume::{
    Attacher, ClaimProtection, EphemeralVolumes, VolumeBinder, VolumeProtection,
    report_external_resizes,
};
use crate::without::{Without, controller_name};
use crate::workloads::autoscaler::Autoscalers;
use crate::workloads::cronjob::CronJobs;
use crate::workloads::daemonset::DaemonSets;
use crate::workloads::deployment::Deployments;
use crate::workloads::disruption::{Disruptions, StaleDisruptions};
use crate::workloads::job::Jobs;
use crate::workloads::replicaset::ReplicaSets;
use crate::workloads::statefulset::StatefulSets;

/// Selects the controllers that run.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct Options {
    /// Signs the tokens of token Secrets. Without it they stay as they are.
    pub issue: Option<IssueToken>,
    /// Serves DNS to kubelets' pods. Without it the Service `kube-dns` gets no endpoint.
    pub dns: Option<MasterDns>,
    /// The controllers to leave out.
    pub without: Without,
    /// Lets the waits for lost nodes continue after a change of the leader.
    pub watched: Watched,
    /// A client that bypasses webhooks, whose pods may wait for the release of a restored volume.
    pub unreviewed: Option<Client>,
}

/// Like [`run_with_tokens`], for a caller that cannot sign tokens: token Secrets stay as they are.
pub async fn run(client: Client, config: Config, cancel: CancellationToken) -> anyhow::Result<()> {
    run_with_tokens(client, config, None, cancel).await
}

/// Like [`run_with`], with no option but [`Options::issue`].
pub async fn run_with_tokens(
    client: Client,
    config: Config,
    issue: Option<IssueToken>,
    cancel: CancellationToken,
) -> anyhow::Result<()> {
    run_with(client, config, Options { issue, ..Options::default() }, cancel).await
}

/// Runs the controllers until cancelled. Run it beside the store's leader and cancel
/// it when the leader moves. Two sets of controllers would break nothing, since every
/// write is conditional, but they would do the work twice.
///
/// A controller that ends without being cancelled stops all of them with an error. A pass
/// that panics is retried. After any other panic, all start again with new caches.
pub async fn run_with(
    client: Client,
    config: Config,
    options: Options,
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
        let all = run_once(client.clone(), config.clone(), options.clone(), &cancel);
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
    options: Options,
    cancel: &CancellationToken,
) -> anyhow::Result<()> {
    // The child token stops every task when one fails; the caller's token stops them
    // too.
    let cancel = cancel.child_token();
    let recording =
        RecorderOptions { warns: true, is_rate_limited: true, ..RecorderOptions::default() };
    let (recorder, write_events) = Recorder::new(client.clone(), recording);
    let caches = Arc::new(Caches::new());
    let config = Arc::new(config);
    let watched = options.watched.clone();
    let context = Context { client, caches, events: recorder, config, watched };

    // Triggers are set before the caches start, so no change is missed. Passes start
    // after the caches are filled, so none acts on a part of the state.
    let controllers = controllers(&context, options, &cancel);
    let mut tasks = JoinSet::new();
    let sending = cancel.clone().run_until_cancelled_owned(write_events);
    let name = || "events of controllers".to_owned();
    let sending = subtask(Work::Controller, name, sending).map(|_| Ok(()));
    tasks.spawn(sending.boxed());
    context.caches.start(&context.client, &mut tasks, &cancel);
    tokio::select! {
        () = cancel.cancelled() => {}
        // A cache that panics in its first list is never filled.
        Some(Err(err)) = tasks.join_next() => std::panic::resume_unwind(err.try_into_panic()?),
        () = context.caches.synced() => {
            info!(controllers = controllers.len(), "caches are filled, controllers start");
            for Start { name, work } in controllers {
                tasks.spawn(subtask(Work::Controller, move || name.into(), work).boxed());
            }
        }
    }
    supervise(tasks, cancel).await
}

/// The task of one controller, not yet started.
struct Start {
    name: &'static str,
    work: BoxFuture<'static, anyhow::Result<()>>,
}

/// Makes the [`Start`] of each controller.
struct Starter<'a> {
    without: &'a Without,
    cancel: &'a CancellationToken,
}

impl Starter<'_> {
    /// A controller that is left out gets no passes. It exists all the same, since others
    /// share its queue or its watches.
    fn of<C: Controller>(&self, (controller, queue): (Arc<C>, Queue<C::Key>)) -> Start {
        debug_assert!(controller_name(C::NAME).is_some(), "--without lacks {}", C::NAME);
        let cancel = self.cancel.clone();
        if self.without.controller(C::NAME) {
            task(C::NAME, runner::discard(queue.untyped, cancel))
        } else {
            task(C::NAME, runner::run(controller, queue, cancel))
        }
    }
}

fn task(
    name: &'static str,
    work: impl Future<Output = anyhow::Result<()>> + Send + 'static,
) -> Start {
    Start { name, work: Box::pin(work) }
}

/// All controllers, with their triggers set. A new one is one line here.
fn controllers(context: &Context, options: Options, cancel: &CancellationToken) -> Vec<Start> {
    let Options { issue, dns, without, unreviewed, .. } = options;
    let client = unreviewed.unwrap_or_else(|| context.client.clone());
    let starter = Starter { without: &without, cancel };
    let caches = &context.caches;
    let quotas = ResourceQuotas::new(context);
    let recount = quotas.0.on_deletion(&quotas.1);
    let namespaces = Namespaces::new(context);
    // Only the garbage collector sees the deletions of every kind.
    let queue = namespaces.1.clone();
    let known = caches.namespaces.clone();
    let deleted: resource_quota::Deleted = Arc::new(move |group, plural, namespace| {
        recount(group, plural, namespace);
        if Namespaces::is_terminating(&known, namespace) {
            queue.add(namespace.to_owned());
        }
    });
    if !without.manager() {
        report_external_resizes(context);
    }
    let mut controllers = vec![
        starter.of(quotas),
        starter.of(ReplicaSets::new(context, &caches.replica_sets)),
        starter.of(ReplicaSets::new(context, &caches.replication_controllers)),
        starter.of(Deployments::new(context)),
        starter.of(DaemonSets::new(context)),
        starter.of(StatefulSets::new(context)),
        starter.of(Jobs::new(context)),
        starter.of(CronJobs::new(context)),
        starter.of(Autoscalers::new(context)),
        starter.of(Slices::new(context)),
        starter.of(LegacyEndpoints::new(context)),
        starter.of(Mirror::new(context)),
        starter.of(LoadBalancers::new(context)),
        starter.of(namespaces),
        starter.of(NamespaceDefaults::new(context)),
        starter.of(NodeAddresses::new(context)),
        starter.of(NodeLifecycle::new(context)),
        starter.of(TaintEvictions::new(context)),
        starter.of(PodCollector::new(context)),
        starter.of(Disruptions::new(context)),
        starter.of(StaleDisruptions::new(context)),
        starter.of(crate::volume::SharedVolumes::new(context)),
        starter.of(EphemeralVolumes::new(context)),
        starter.of(crate::volume::VolumePreparer::new(context)),
        starter.of(crate::volume::VolumeRecorder::new(context)),
        starter.of(crate::volume::VolumeHolds::new(&Context { client, ..context.clone() })),
        starter.of(ClaimProtection::new(context)),
        starter.of(Attacher::new(context)),
        starter.of(VolumeProtection::new(context)),
        starter.of(Expiry::new(context, &caches.events)),
        starter.of(Expiry::new(context, &caches.bootstrap_tokens)),
        starter.of(Expiry::new(context, &caches.signing_requests)),
        starter.of(Mesh::new(context)),
    ];
    controllers.extend(issue.map(|issue| starter.of(TokenSecrets::new(context, issue))));
    let gateways = Gateways::new(context);
    let watches = Arc::clone(&gateways.0).watch(cancel.clone());
    controllers.push(starter.of(Authority::new(&gateways.0)));
    controllers.push(starter.of(gateways));
    controllers.push(task("watches of routes", watches));
    controllers.extend(dns.map(|dns| starter.of(KubeletDns::new(context, dns))));
    // Another program may bind volumes, but only Skiff provisions those of its classes.
    let (binder, queue) = VolumeBinder::new(context, !without.controller(VolumeBinder::NAME));
    controllers.push(task(VolumeBinder::NAME, runner::run(binder, queue, cancel.clone())));
    // The garbage collector starts in its own way: it first watches the other kinds.
    let collector = Arc::new(Collector::new(context, deleted));
    let collects = !without.controller(Collector::NAME);
    controllers.push(task("garbage collector", collector.run(collects, cancel.clone())));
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
        assert!(asked.lock().iter().any(|request| request.0.ends_with("/jobs")));
    }
}
