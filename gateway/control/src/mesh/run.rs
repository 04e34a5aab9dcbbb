//! The main loop of the mesh's control plane. It watches objects, sends out routing tables, and
//! writes statuses.
//!
//! Only the oldest ready mesh proxy, the leader, writes to the API server. All proxies would write
//! the same content, so it does no harm if two of them act as the leader for a moment.

use std::collections::HashMap;
use std::sync::Arc;

use futures::stream::{AbortHandle, SelectAll, abortable};
use futures::{FutureExt as _, StreamExt as _};
use kube::Client;
use skiff_api::conditions;
use skiff_client::Change;
use skiff_mesh_identity::directory::Directory;
use tokio::sync::watch::Sender;
use tokio::time::{Instant, sleep};

use super::model::{MeshModel, PodCache};
use super::status::plan_status_and_event_writes;
use super::table::Table;
use crate::kind::{Kind, ObjectKey};
use crate::objects::WatchedObjects;
use crate::resources::Conditions;
use crate::watch::{
    MISSING_DATA_TIMEOUT, TRIM_EVENTS, TRIM_PAUSE, WARNING_DELAY, WatchEventStream, watch_kind,
};
use crate::writer::ApiServerWriter;

/// The kinds that the mesh always watches. Each of Istio's kinds is watched only while its CRD
/// exists.
pub(super) const ALWAYS_WATCHED_KINDS: &[Kind] = &[
    Kind::Namespace,
    Kind::Node,
    Kind::Service,
    Kind::EndpointSlice,
    Kind::ConfigMap,
    Kind::HttpRoute,
    Kind::GrpcRoute,
    Kind::TcpRoute,
    Kind::ReferenceGrant,
    Kind::TrafficPolicy,
    Kind::Definition,
];
/// Watch events that arrive together are combined into one new routing table. This is the maximum
/// number of events for one table.
const MAX_EVENTS_PER_TABLE: usize = 128;

/// The configuration of the mesh's control plane on one node.
pub struct Config {
    /// The name of the node.
    pub node: String,
    /// The name of the mesh proxy's pod. If it is `None`, this process writes no status.
    pub pod: Option<String>,
}

/// Sends each new routing table to `table_tx`, and never returns.
///
/// The first table is sent only after all kinds have been listed. Otherwise a pod's access rules
/// could be missing from it.
pub async fn run(
    client: Client,
    config: Config,
    directory: Directory,
    table_tx: Sender<Option<Arc<Table>>>,
) {
    let mut pods_rx = directory.changes();
    let mut state = MeshState {
        watches: ALWAYS_WATCHED_KINDS.iter().map(|&kind| watch_kind(&client, kind)).collect(),
        istio_watches: HashMap::new(),
        objects: WatchedObjects::default(),
        model: MeshModel::new(&config.node, directory.clone()),
        writer: ApiServerWriter::new(client.clone()),
        is_leader: false,
        delayed_until: None,
        pod: config.pod,
        directory,
        table_tx,
    };
    let mut events_since_trim = 0_usize;
    loop {
        // Wait for the next event. `select!` drops the futures of the other branches, which loses
        // nothing because all of them are cancel-safe.
        tokio::select! {
            Some(first) = state.watches.next() => {
                let more = std::iter::from_fn(|| state.watches.next().now_or_never().flatten());
                for (kind, change) in std::iter::once(first).chain(more).take(MAX_EVENTS_PER_TABLE) {
                    state.objects.apply_event(kind, change);
                    events_since_trim = events_since_trim.saturating_add(1);
                }
                state.update_istio_watches(&client);
                state.update_and_send_routing_table(PodCache::Unchanged);
            }
            Ok(()) = pods_rx.changed() => state.update_and_send_routing_table(PodCache::Changed),
            () = skiff_util::clock::sleep_until(state.delayed_until) => {
                state.update_and_send_routing_table(PodCache::Unchanged);
            }
            () = state.writer.wait_for_work(), if state.delayed_until.is_none() => state.start_writes(),
            () = sleep(TRIM_PAUSE), if events_since_trim >= TRIM_EVENTS => {
                events_since_trim = 0;
                skiff_util::malloc::trim();
            }
        }
    }
}

struct MeshState {
    watches: SelectAll<WatchEventStream>,
    /// The running watches of Istio's kinds.
    istio_watches: HashMap<Kind, AbortHandle>,
    objects: WatchedObjects,
    model: MeshModel,
    writer: ApiServerWriter,
    is_leader: bool,
    /// If a ConfigMap is missing, a new routing table is delayed until this time.
    delayed_until: Option<Instant>,
    pod: Option<String>,
    directory: Directory,
    table_tx: Sender<Option<Arc<Table>>>,
}

impl MeshState {
    /// Starts or stops the watch of each Istio kind, depending on whether its CRD is established.
    fn update_istio_watches(&mut self, client: &Client) {
        for &kind in Kind::ISTIO {
            let [_, group, _, plural] = kind.names();
            let definition = self.objects.get(&ObjectKey::new(
                Kind::Definition,
                "",
                &format!("{plural}.{group}"),
            ));
            if definition.is_some_and(|crd| {
                conditions::is_true(&crd.decode_status::<Conditions>().conditions, "Established")
            }) {
                self.istio_watches.entry(kind).or_insert_with(|| {
                    let (events, handle) = abortable(watch_kind(client, kind));
                    self.watches.push(events.boxed());
                    handle
                });
            } else if let Some(handle) = self.istio_watches.remove(&kind) {
                handle.abort();
                self.objects.apply_event(kind, Change::Listed([].into()));
            }
        }
    }

    fn update_and_send_routing_table(&mut self, pods: PodCache) {
        let delayed_until = self.delayed_until.take();
        let mut kinds = ALWAYS_WATCHED_KINDS.iter().chain(self.istio_watches.keys());
        let is_complete = self.directory.is_synced()
            && kinds.all(|kind| self.objects.has_received_initial_list(*kind));
        if !is_complete && self.table_tx.borrow().is_none() {
            return;
        }
        let changes = std::mem::take(&mut self.objects.changes);
        let stale = self.model.update(&self.objects, changes, pods);
        self.queue_writes_if_leader(stale);

        // If an object refers to a missing ConfigMap, wait briefly before sending the new routing
        // table to the proxy. ConfigMaps have their own watch, so the ConfigMap may be about to
        // arrive.
        let now = Instant::now();
        let until =
            delayed_until.unwrap_or_else(|| skiff_util::clock::after(now, MISSING_DATA_TIMEOUT));
        if now < until
            && self.model.missing.values().flatten().any(|key| key.kind == Kind::ConfigMap)
        {
            self.delayed_until = Some(until);
            return;
        }
        self.model.missing.clear();
        let new = &self.model.table;
        self.table_tx.send_if_modified(|table| {
            table.replace(new.clone()).is_none_or(|old| !Arc::ptr_eq(&old, new))
        });
    }

    /// Finds out whether this mesh proxy is the leader, which alone writes to the API server. If
    /// so, it queues the routes and policies in `stale`, so that their statuses and Events are
    /// updated.
    fn queue_writes_if_leader(&mut self, mut stale: Vec<ObjectKey>) {
        let was_leader = self.is_leader;
        self.is_leader = self
            .directory
            .processes()
            .first()
            .is_some_and(|process| Some(&process.name) == self.pod.as_ref());
        if !self.is_leader {
            return;
        }
        if !was_leader {
            stale.extend(
                ALWAYS_WATCHED_KINDS
                    .iter()
                    .chain(Kind::ISTIO)
                    .flat_map(|kind| self.objects.keys(*kind)),
            );
        }
        for key in stale {
            let is_istio = Kind::ISTIO.contains(&key.kind);
            let policy = self.model.policies.traffic.get(&key);
            let mesh_problem = policy.and_then(|plan| plan.mesh.as_ref()?.problem.as_ref());
            if is_istio || mesh_problem.is_some() {
                self.writer.postpone(key.clone(), WARNING_DELAY);
            }
            if is_istio || policy.is_some() || Kind::MESH_ROUTES.contains(&key.kind) {
                self.writer.queue.insert(key);
            }
        }
    }

    fn start_writes(&mut self) {
        if !self.is_leader {
            return self.writer.queue.clear();
        }
        let now = skiff_api::meta::rfc3339(jiff::Timestamp::now());
        self.writer.start_next_batch(&|key| {
            plan_status_and_event_writes(&self.objects, &self.model, key, &now)
        });
    }
}
