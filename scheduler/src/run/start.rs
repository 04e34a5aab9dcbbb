//! Starts the scheduler with its watches, and again with empty caches after a panic.

use kube::runtime::watcher;
use kube::{Client, Resource};
use serde::de::DeserializeOwned;
use skiff_client::{Api, Change, Reflector};
use skiff_panics::{Backoff, Work, guard};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::quarantine::Quarantine;
use super::writes::Task;
use super::{EVENT_QUEUE, Questions, Rebuild, Scheduler, Update};
use crate::volumes::csi::CsiChange;

/// Schedules until cancelled.
pub async fn run(
    client: Client,
    mut questions: Questions,
    cancel: CancellationToken,
) -> anyhow::Result<()> {
    let mut quarantine = Quarantine::default();
    let mut backoff = Backoff::default();
    let schedule = async {
        loop {
            match run_once(client.clone(), &mut questions, &quarantine).await {
                Rebuild::Without(subject) => quarantine.add(subject),
                Rebuild::WithReleased => quarantine.release(),
                Rebuild::AfterWrites => {}
                Rebuild::AfterPause => tokio::time::sleep(backoff.failed()).await,
            }
        }
    };
    cancel.run_until_cancelled(schedule).await;
    Ok(())
}

/// Lists the cluster, and schedules until the cached state has to be rebuilt.
async fn run_once(client: Client, questions: &mut Questions, quarantine: &Quarantine) -> Rebuild {
    let (updates_tx, updates_rx) = mpsc::channel(EVENT_QUEUE);
    let mut tasks = JoinSet::new();
    // Finished pods neither wait nor use resources.
    let pods = watcher::Config::default().fields("status.phase!=Succeeded,status.phase!=Failed");
    let all = watcher::Config::default;
    tasks.spawn(forward(client.clone(), pods, Update::Pod, updates_tx.clone()));
    tasks.spawn(forward(client.clone(), all(), Update::Node, updates_tx.clone()));
    tasks.spawn(forward(client.clone(), all(), Update::Namespace, updates_tx.clone()));
    tasks.spawn(forward(client.clone(), all(), Update::Claim, updates_tx.clone()));
    tasks.spawn(forward(client.clone(), all(), Update::Volume, updates_tx.clone()));
    tasks.spawn(forward(client.clone(), all(), Update::Class, updates_tx.clone()));
    tasks.spawn(forward(client.clone(), all(), Update::Budget, updates_tx.clone()));
    tasks.spawn(forward(client.clone(), all(), Update::ResourceClaim, updates_tx.clone()));
    tasks.spawn(forward(client.clone(), all(), Update::ClaimTemplate, updates_tx.clone()));
    tasks.spawn(forward(client.clone(), all(), Update::Service, updates_tx.clone()));
    let asked_tx = updates_tx.clone();
    let questions = async {
        while let Some(question) = questions.0.recv().await {
            if asked_tx.send(Update::Question(question)).await.is_err() {
                return;
            }
        }
        // All who could ask are gone.
        std::future::pending().await
    };
    let mut scheduler = Scheduler::new(client.clone(), updates_tx.clone());
    let needs_csi = scheduler.needs_csi.clone();
    let needs_events = scheduler.needs_events.clone();
    tasks.spawn(when(needs_csi, forward_csi(client.clone(), updates_tx.clone())));
    let about_claims = all().fields("involvedObject.kind=PersistentVolumeClaim");
    tasks.spawn(when(needs_events, async move {
        forward(client, about_claims, Update::ClaimEvent, updates_tx).await;
    }));
    let work = scheduler.work(updates_rx, quarantine);
    let rebuild = tokio::select! {
        ended = guard(Work::Scheduling, || "the main loop".into(), work) => ended.ok(),
        () = questions => None,
        _ = tasks.join_next() => None,
    };
    // The next lists must show the bindings that are under way.
    while scheduler.writes.join_next().await.is_some() {}
    rebuild.unwrap_or(Rebuild::AfterPause)
}

/// Starts `watch` once it is `needed`.
fn when(needed: CancellationToken, watch: impl Future<Output = ()> + Send + 'static) -> Task {
    Box::pin(async move {
        needed.cancelled().await;
        watch.await;
    })
}

/// Passes the changes of CSI's kinds to the main loop.
async fn forward_csi(client: Client, tx: mpsc::Sender<Update>) {
    use CsiChange::{Attachment, Capacity, Driver, Node};
    let all = watcher::Config::default;
    tokio::select! {
        () = forward(client.clone(), all(), |it| Update::Csi(Driver(it)), tx.clone()) => {}
        () = forward(client.clone(), all(), |it| Update::Csi(Node(it)), tx.clone()) => {}
        () = forward(client.clone(), all(), |it| Update::Csi(Capacity(it)), tx.clone()) => {}
        () = forward(client, all(), |it| Update::Csi(Attachment(it)), tx) => {}
    }
}

/// Passes the changes of one kind to the main loop.
fn forward<K>(
    client: Client,
    config: watcher::Config,
    wrap: fn(Box<Change<K>>) -> Update,
    updates_tx: mpsc::Sender<Update>,
) -> Task
where
    K: Resource<DynamicType = ()> + DeserializeOwned + Send + 'static,
{
    let mut reflector = Reflector::new(Api::all(client), config);
    let watch = async move {
        while updates_tx.send(wrap(Box::new(reflector.next().await))).await.is_ok() {}
    };
    guarded(K::plural(&()).into_owned(), Box::pin(watch))
}

/// Ends after a panic of the watch, which restarts the scheduler.
fn guarded(plural: String, watch: Task) -> Task {
    Box::pin(async move {
        let _ = guard(Work::Scheduling, || format!("watch of {plural}"), watch).await;
    })
}
