//! Simulates many nodes in one process. These hollow nodes run no containers, and only report a
//! status.
//!
//! In this way, the scheduler and the controllers see thousands of nodes on a machine that could
//! run only a few real ones. A pod becomes Running and Ready as soon as it is bound, and the pod of
//! a Job then succeeds. A deleted pod is removed immediately.
//!
//! Like real agents, hollow nodes write their Nodes, their Leases and the status of their pods. The
//! pod status is computed by the same code ([`crate::pod::status`]).
//!
//! Each renewal of a Lease costs the masters a write. Therefore the Leases of hollow nodes last for
//! minutes. They are renewed in batches of a few hundred, which the store syncs to disk together.

mod node;
mod pod;

use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, future::join_all};
use futures::{StreamExt, stream};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use kube::Client;
use kube::api::{Patch, PatchParams, PostParams};
use kube::runtime::watcher::Config;
use serde_json::json;
use skiff_client::{Api, Change, Reflector, chain};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

pub(crate) use self::node::MAX_NODES;
pub use self::node::name;
use self::node::{new_node, ready_node_status};
use self::pod::{PodAddressAllocator, PodReport, plan_pod_status_report};
use crate::error::describe;
use crate::node::new_lease;
use crate::pod::api::{delete_object, write_status};

/// Maximum number of concurrent requests that register nodes or report their status.
const CONCURRENCY: usize = 64;
/// Maximum number of concurrent requests that update or delete the pods of simulated nodes. The
/// limit is low. In a burst of new pods, the scheduler's bindings then reach the API server before
/// the status updates. Real nodes have the same order, because they need time to start containers.
const MAX_CONCURRENT_POD_REPORTS: usize = 8;
/// The duration of a simulated node's Lease. The masters consider a node lost if its Lease is not
/// renewed within this time.
const LEASE_DURATION: Duration = Duration::from_secs(300);
/// The period in which every Lease is renewed once.
const RENEWAL_PERIOD: Duration = Duration::from_secs(100);
/// The Leases are renewed in this number of equal batches, which are spread over the renewal
/// period.
const RENEWAL_BATCHES: u32 = 20;
/// Delay before a failed request is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Simulated nodes run no containers. They report a Job's pod as running for this time, and then as
/// succeeded.
const JOB_RUN_TIME: Duration = Duration::from_secs(1);

/// Runs `count` hollow nodes until cancelled.
pub async fn run(client: Client, count: u32, cancel: CancellationToken) {
    let nodes = HollowNodes { client, count: count.min(MAX_NODES) };
    let work = async {
        // Start to report the status of pods while the nodes are still being registered. The
        // scheduler may bind pods to the first nodes before the last node exists.
        tokio::join!(nodes.run_pods(), async {
            nodes.register_all_nodes().await;
            info!(nodes = nodes.count, "hollow nodes registered");
            nodes.renew_leases().await;
        })
    };
    tokio::select! {
        () = cancel.cancelled() => {}
        _ = work => {}
    }
}

struct HollowNodes {
    client: Client,
    count: u32,
}

impl HollowNodes {
    fn nodes(&self) -> Api<Node> {
        Api::all(self.client.clone())
    }

    fn leases(&self) -> Api<Lease> {
        Api::namespaced(self.client.clone(), "kube-node-lease")
    }

    async fn register_all_nodes(&self) {
        let all = stream::iter(1..=self.count);
        all.for_each_concurrent(CONCURRENCY, async |number| {
            while let Err(error) = self.register_node(number).await {
                debug!(
                    node = name(number),
                    error = chain(&error),
                    "cannot register the hollow node; it will be tried again"
                );
                tokio::time::sleep(RETRY_DELAY).await;
            }
        })
        .await;
    }

    /// Creates one Node and its Lease. If they already exist from an earlier start, they are
    /// updated instead.
    async fn register_node(&self, number: u32) -> kube::Result<()> {
        let name = name(number);
        let now = Timestamp::now();
        let node = match self.nodes().create(&PostParams::default(), &new_node(number, now)).await {
            Err(kube::Error::Api(status)) if status.is_already_exists() => {
                self.report_ready(number).await?
            }
            created => Some(created?),
        };
        let Some(node) = node else { return Ok(()) };
        let lease = new_lease(&name, node.metadata.uid, LEASE_DURATION);
        match self.leases().create(&PostParams::default(), &lease).await {
            Err(kube::Error::Api(status)) if status.is_already_exists() => {
                self.renew_lease(number).await
            }
            created => created.map(drop),
        }
    }

    /// Reports the node as ready, and returns the updated Node. Returns `None` if the Node was
    /// deleted.
    async fn report_ready(&self, number: u32) -> kube::Result<Option<Node>> {
        let patch =
            Patch::Strategic(json!({ "status": ready_node_status(number, Timestamp::now()) }));
        match self.nodes().patch_status(&name(number), &PatchParams::default(), &patch).await {
            Err(kube::Error::Api(status)) if status.is_not_found() => Ok(None),
            patched => patched.map(Some),
        }
    }

    async fn renew_leases(&self) {
        let mut has_missed_renewals = false;
        for batch in (0..RENEWAL_BATCHES).cycle() {
            tokio::time::sleep(RENEWAL_PERIOD / RENEWAL_BATCHES).await;
            let numbers = (1..=self.count).filter(|number| number % RENEWAL_BATCHES == batch);
            let renewed = join_all(numbers.map(|number| self.renew_lease(number))).await;
            if let Some(error) = renewed.into_iter().find_map(Result::err) {
                if !std::mem::replace(&mut has_missed_renewals, true) {
                    warn!(
                        error = chain(&error),
                        "cannot renew the Leases of hollow nodes (simulated nodes that run no \
                         containers); they will be tried again"
                    );
                }
            } else if has_missed_renewals {
                // The Leases can be renewed again after a failure, but the masters may have marked
                // the nodes as lost in the meantime. Report all nodes as ready.
                let all = stream::iter(1..=self.count).map(|number| self.report_ready(number));
                let reported: Vec<_> = all.buffer_unordered(CONCURRENCY).collect().await;
                has_missed_renewals = reported.iter().any(Result::is_err);
            }
        }
    }

    /// Renews a node's Lease, or creates the Lease again if it is missing. If the Node itself was
    /// deleted, nothing is created.
    async fn renew_lease(&self, number: u32) -> kube::Result<()> {
        let now = MicroTime(Timestamp::now());
        let patch = Patch::Merge(json!({ "spec": { "renewTime": now } }));
        let params = PatchParams::default();
        match self.leases().patch(&name(number), &params, &patch).await {
            Err(kube::Error::Api(status)) if status.is_not_found() => {}
            patched => return patched.map(drop),
        }
        let Some(node) = self.report_ready(number).await? else { return Ok(()) };
        let lease = new_lease(&name(number), node.metadata.uid, LEASE_DURATION);
        self.leases().create(&PostParams::default(), &lease).await.map(drop)
    }

    /// Watches the pods that are bound to the simulated nodes, and reports a status for each pod as
    /// if it were running. This function never returns.
    async fn run_pods(&self) {
        let bound = Config::default().fields("spec.nodeName!=");
        let mut pods = Reflector::new(Api::<Pod>::all(self.client.clone()), bound);
        let mut addresses = PodAddressAllocator::default();
        let statuses = Semaphore::new(MAX_CONCURRENT_POD_REPORTS);
        let deletions = Semaphore::new(MAX_CONCURRENT_POD_REPORTS);
        let mut tasks = JoinSet::new();
        let slots = Arc::new(ReportLimits { statuses, deletions });
        loop {
            let change = pods.next().await;
            while tasks.try_join_next().is_some() {}
            if let Change::Delete(pod) = &change {
                addresses.release_address(pod);
            }
            let Change::Put(pod) = change else { continue };
            let Some(number) =
                node::hollow_node_number(&pod).filter(|number| *number <= self.count)
            else {
                continue;
            };
            let address = addresses.reserve_address(&pod, number);
            let Some(report) = plan_pod_status_report(&pod, address, Timestamp::now()) else {
                continue;
            };
            tasks.spawn(
                send_pod_report(self.client.clone(), Arc::clone(&slots), pod, report).boxed(),
            );
        }
    }
}

/// Limits the number of concurrent API requests that update a pod's status or delete a pod.
/// Deletions have a separate limit, so that they do not wait behind a burst of status updates.
struct ReportLimits {
    statuses: Semaphore,
    deletions: Semaphore,
}

/// Sends a report about a pod, and retries until the API server accepts it.
async fn send_pod_report(client: Client, slots: Arc<ReportLimits>, pod: Pod, report: PodReport) {
    if matches!(report, PodReport::Completed(_)) {
        tokio::time::sleep(JOB_RUN_TIME).await;
    }
    loop {
        let queue =
            if matches!(report, PodReport::Gone) { &slots.deletions } else { &slots.statuses };
        let slot = queue.acquire().await;
        let sent = match &report {
            PodReport::Gone => delete_object(&client, &pod).await,
            PodReport::Running(status) | PodReport::Completed(status) => {
                write_status(&client, &pod, status).await.map(drop)
            }
        };
        drop(slot);
        let Err(error) = sent else { return };
        debug!(
            error = describe(&error),
            "cannot report the pod's state; the report will be sent again"
        );
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
