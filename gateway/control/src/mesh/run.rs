//! Runs the mesh's watches and writes.
//!
//! The oldest ready process writes. All would write the same, so two for a moment do no harm.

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

use super::model::Model;
use super::status::plan_writes;
use super::table::Table;
use crate::kind::{Key, Kind};
use crate::objects::Objects;
use crate::watch::{AWAIT_DATA, AWAIT_WARNING, TRIM_EVENTS, TRIM_PAUSE, Watch, watch};
use crate::writer::Writer;

/// The kinds that are always watched. Istio's are watched while they have a definition.
pub(super) const KINDS: &[Kind] = &[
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
/// Events that share one new table, if they arrive together.
const BATCH: usize = 128;

/// Configuration of one node's loop.
pub struct Config {
    /// The name of the node.
    pub node: String,
    /// The name of the process's pod. Without one it writes no status.
    pub pod: Option<String>,
}

/// Sends each new table, forever. The first waits for all lists, or a pod could lack its guards.
pub async fn run(
    client: Client,
    config: Config,
    directory: Directory,
    table_tx: Sender<Option<Arc<Table>>>,
) {
    let mut pods_rx = directory.changes();
    let mut state = State {
        watches: KINDS.iter().map(|&kind| watch(&client, kind)).collect(),
        optional: HashMap::new(),
        objects: Objects::default(),
        model: Model::new(&config.node, directory.clone()),
        writer: Writer::new(client.clone()),
        leads: false,
        held_until: None,
        pod: config.pod,
        directory,
        table_tx,
    };
    let mut untrimmed = 0_usize;
    loop {
        // Every arm is cancel-safe.
        tokio::select! {
            Some(first) = state.watches.next() => {
                let more = std::iter::from_fn(|| state.watches.next().now_or_never().flatten());
                for (kind, change) in std::iter::once(first).chain(more).take(BATCH) {
                    state.objects.apply(kind, change);
                    untrimmed = untrimmed.saturating_add(1);
                }
                state.follow_definitions(&client);
                state.apply_changes(false);
            }
            Ok(()) = pods_rx.changed() => state.apply_changes(true),
            () = skiff_clock::sleep_until(state.held_until) => state.apply_changes(false),
            () = state.writer.ready(), if state.held_until.is_none() => state.start_writes(),
            () = sleep(TRIM_PAUSE), if untrimmed >= TRIM_EVENTS => {
                untrimmed = 0;
                skiff_malloc::trim();
            }
        }
    }
}

struct State {
    watches: SelectAll<Watch>,
    /// The running watches of Istio's kinds.
    optional: HashMap<Kind, AbortHandle>,
    objects: Objects,
    model: Model,
    writer: Writer,
    leads: bool,
    /// The end of a new table's wait for a ConfigMap.
    held_until: Option<Instant>,
    pod: Option<String>,
    directory: Directory,
    table_tx: Sender<Option<Arc<Table>>>,
}

impl State {
    fn follow_definitions(&mut self, client: &Client) {
        for &kind in Kind::ISTIO {
            let [_, group, _, plural] = kind.names();
            let definition =
                self.objects.get(&Key::new(Kind::Definition, "", &format!("{plural}.{group}")));
            if definition
                .is_some_and(|it| conditions::is_true(conditions::of(&it.status()), "Established"))
            {
                self.optional.entry(kind).or_insert_with(|| {
                    let (events, handle) = abortable(watch(client, kind));
                    self.watches.push(events.boxed());
                    handle
                });
            } else if let Some(handle) = self.optional.remove(&kind) {
                handle.abort();
                self.objects.apply(kind, Change::Listed([].into()));
            }
        }
    }

    fn apply_changes(&mut self, has_new_pods: bool) {
        let held_until = self.held_until.take();
        let mut kinds = KINDS.iter().chain(self.optional.keys());
        let is_complete =
            self.directory.is_synced() && kinds.all(|kind| self.objects.is_listed(*kind));
        if !is_complete && self.table_tx.borrow().is_none() {
            return;
        }
        let changes = std::mem::take(&mut self.objects.changes);
        let stale = self.model.update(&self.objects, changes, has_new_pods);
        self.queue(stale);

        let now = Instant::now();
        let until = held_until.unwrap_or_else(|| skiff_clock::after(now, AWAIT_DATA));
        if now < until
            && self.model.missing.values().flatten().any(|key| key.kind == Kind::ConfigMap)
        {
            self.held_until = Some(until);
            return;
        }
        self.model.missing.clear();
        let new = &self.model.table;
        self.table_tx.send_if_modified(|table| {
            table.replace(new.clone()).is_none_or(|old| !Arc::ptr_eq(&old, new))
        });
    }

    fn queue(&mut self, mut stale: Vec<Key>) {
        let has_led = self.leads;
        self.leads = self
            .directory
            .processes()
            .first()
            .is_some_and(|it| Some(&it.name) == self.pod.as_ref());
        if !self.leads {
            return;
        }
        if !has_led {
            stale.extend(KINDS.iter().chain(Kind::ISTIO).flat_map(|kind| self.objects.keys(*kind)));
        }
        for key in stale {
            let is_istio = Kind::ISTIO.contains(&key.kind);
            let policy = self.model.policies.traffic.get(&key);
            if is_istio || policy.and_then(|it| it.mesh.as_ref()?.problem.as_ref()).is_some() {
                self.writer.postpone(key.clone(), AWAIT_WARNING);
            }
            if is_istio || policy.is_some() || Kind::MESH_ROUTES.contains(&key.kind) {
                self.writer.queue.insert(key);
            }
        }
    }

    fn start_writes(&mut self) {
        if !self.leads {
            return self.writer.queue.clear();
        }
        let now = skiff_api::meta::rfc3339(jiff::Timestamp::now());
        self.writer.start(&|key| plan_writes(&self.objects, &self.model, key, &now));
    }
}
