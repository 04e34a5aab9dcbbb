//! Runs one gateway: its watches, its proxy and its writes.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt as _, stream};
use jiff::Timestamp;
use kube::Client;
use skiff_api::gateway::ADMIN_PORT;
use skiff_gateway::server::{Options, Proxy};
use skiff_gateway::table::{Dialler, Port};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use crate::kind::{Key, Kind};
use crate::member::Membership;
use crate::model::{HostPorts, Model};
use crate::objects::{Changes, Objects};
use crate::publish::address::{BALANCER, Bound, Reach, explain_in_use};
use crate::publish::{Pod, View, host_ports_of, ready_pods};
use crate::settings::Settings;
use crate::shutdown::{Awaited, Shutdown};
use crate::startup_probe::Started;
use crate::translation::{Frontend, service_key};
use crate::watch::{AWAIT_DATA, AWAIT_WARNING, TRIM_EVENTS, TRIM_PAUSE, watch};
use crate::writer::Writer;

/// Pause before another attempt at a busy port. The kernel does not tell when it is free.
const REBIND: Duration = Duration::from_secs(5);
/// Time for a busy old pod to hand over its admin port. After that, it counts as unable to do so.
const AWAIT_HANDOVER: Duration = Duration::from_secs(15);
/// Longest wait for a busy admin port. It covers the old pod's whole grace period.
const AWAIT_ADMIN_PORT: Duration = Duration::from_secs(60);
/// Time for running requests at a stop.
const DRAIN: Duration = Duration::from_secs(10);
/// The same after a change of address, with which most connections have died.
const DRAIN_AFTER_MOVE: Duration = Duration::from_secs(1);

/// Configuration of one gateway.
pub struct Config {
    /// The node's addresses, one for each family. The admin port is on the first.
    pub addresses: Vec<IpAddr>,
    /// The name of its pod. Without one it writes no Service and no status.
    pub pod: Option<String>,
    /// The token of the admin port. Without one that port stays closed.
    pub token: Option<String>,
    /// Whether it logs every request.
    pub access_log: bool,
}

/// Serves until `stop` has ended and other gateways have taken over, then lets running requests
/// finish.
pub async fn run(client: Client, config: Config, stop: BoxFuture<'static, ()>) -> io::Result<()> {
    run_until_moved(client, config, stop).await.map(drop)
}

/// Like [`run`]. If it ends because the node has other addresses, it returns them.
pub async fn run_until_moved(
    client: Client,
    config: Config,
    stop: BoxFuture<'static, ()>,
) -> io::Result<Option<Vec<IpAddr>>> {
    let address = *config.addresses.first().ok_or(io::ErrorKind::AddrNotAvailable)?;
    let admin = SocketAddr::new(address, ADMIN_PORT);
    let (scale_tx, scale_rx) = mpsc::channel(256);
    let proxy = Proxy::start(Options {
        access_log: config.access_log,
        handover_secret: config.pod.as_ref().and(config.token.clone()),
        scale_tx: Some(scale_tx),
        ..Options::default()
    })?;
    let mut shutdown = Shutdown::new(stop);
    let mut started = Started::default();
    if let Some(token) = &config.token {
        // An old pod that cannot hand over its ports frees them only after this pod is ready.
        let when_busy = || started.signal(config.pod.as_deref());
        tokio::select! {
            _ = shutdown.signalled() => return Ok(None),
            served = serve_admin(&proxy, admin, token, when_busy) => served?,
        }
        // If the probe has not run yet, it can now wait for the first table after all.
        started = Started::default();
    }
    info!(addresses = ?config.addresses, "the gateway starts");
    let mut tasks = JoinSet::new();
    tasks.spawn(crate::scale::run(client.clone(), scale_rx).boxed());
    let watches = stream::select_all(Kind::ALL.iter().map(|&kind| watch(&client, kind)));
    // Events that arrive together share one new table.
    let mut batches = watches.ready_chunks(128);
    let (objects, model, pods, bound, ingress_reach) = Default::default();
    let mut state = State {
        config,
        admin,
        proxy,
        membership: Membership::new(client.clone()),
        writer: Writer::new(client),
        objects,
        model,
        pods,
        host_ports: HostPorts::new(),
        bound,
        ingress_reach,
        rebind_at: None,
        held: None,
        started,
    };
    let mut untrimmed = 0;
    loop {
        let held_until = state.held.as_ref().map(|held| held.until);
        let awaited = || Awaited::of(&state.objects, &state.model, state.config.pod.as_deref());
        // Every arm is cancel-safe.
        tokio::select! {
            () = shutdown.due(awaited) => break,
            Some(batch) = batches.next() => {
                for (kind, change) in batch {
                    // A Secret of the ingress CA is as large as hundreds of routes.
                    untrimmed += if kind == Kind::Secret { TRIM_EVENTS } else { 1 };
                    state.objects.apply(kind, change);
                }
                if state.objects.is_complete()
                    && let Some(joining) = state.membership.follow(&state.objects)
                {
                    let awaited = Awaited::of(&state.objects, &state.model, state.config.pod.as_deref());
                    tokio::select! {
                        () = shutdown.due(|| awaited) => break,
                        dialler = joining => state.proxy.set_dialler(dialler),
                    }
                }
                state.apply_changes();
            }
            () = state.membership.leave() => state.proxy.set_dialler(Dialler::default()),
            () = skiff_clock::sleep_until(held_until) => {
                state.apply_changes();
            }
            () = skiff_clock::sleep_until(state.rebind_at), if held_until.is_none() => {
                state.apply_table();
                state.queue_frontends();
            }
            () = state.writer.ready(), if held_until.is_none() => {}
            () = sleep(TRIM_PAUSE), if untrimmed >= TRIM_EVENTS => {
                untrimmed = 0;
                skiff_malloc::trim();
            }
        }
        if let Some(addresses) = state.new_addresses() {
            info!(?addresses, "the node has other addresses");
            state.proxy.drain(DRAIN_AFTER_MOVE).await;
            let is_stopping = shutdown.signalled().now_or_never().is_some();
            return Ok((!is_stopping).then_some(addresses));
        }
        if state.held.is_none() {
            state.start_writes();
        }
    }
    info!("closing the ports");
    state.proxy.drain(DRAIN).await;
    Ok(None)
}

/// Opens the admin port. While another process has it, tries again, and after some time also calls
/// `when_busy`.
async fn serve_admin(
    proxy: &Proxy,
    admin: SocketAddr,
    token: &str,
    mut when_busy: impl FnMut(),
) -> io::Result<()> {
    let began = Instant::now();
    loop {
        match proxy.serve_admin(admin, token.to_owned()) {
            Ok(_) => return Ok(()),
            Err(error)
                if error.kind() == io::ErrorKind::AddrInUse
                    && began.elapsed() < AWAIT_ADMIN_PORT =>
            {
                if began.elapsed() >= AWAIT_HANDOVER {
                    when_busy();
                }
                sleep(Duration::from_millis(200)).await;
            }
            Err(error) => {
                let message = format!("cannot listen on the admin port {ADMIN_PORT}: {error}");
                return Err(io::Error::other(message));
            }
        }
    }
}

struct State {
    config: Config,
    admin: SocketAddr,
    proxy: Proxy,
    membership: Membership,
    writer: Writer,
    objects: Objects,
    model: Model,
    pods: Vec<Pod>,
    /// The own pod's, kept while that pod is not among the ready ones.
    host_ports: HostPorts,
    bound: Vec<Bound>,
    ingress_reach: Reach,
    rebind_at: Option<Instant>,
    held: Option<Held>,
    started: Started,
}

/// Changes that are in the model, but not yet in the table and the statuses.
struct Held {
    changes: Changes,
    translated: Vec<Key>,
    until: Instant,
}

impl State {
    /// The addresses in the pod's status, if the sockets have others.
    fn new_addresses(&self) -> Option<Vec<IpAddr>> {
        self.own_pod().map(|own| &own.addresses).filter(|it| **it != self.config.addresses).cloned()
    }

    fn own_pod(&self) -> Option<&Pod> {
        self.pods.iter().find(|pod| Some(&pod.name) == self.config.pod.as_ref())
    }

    /// Translates the changes. Returns all unapplied ones, unless they wait for missing data.
    fn translate(&mut self, now: Instant) -> Option<Held> {
        let changes = std::mem::take(&mut self.objects.changes);
        let translated = self.model.update(&self.objects, &changes, Timestamp::now().as_second());
        let mut held = Held { changes, translated, until: skiff_clock::after(now, AWAIT_DATA) };
        if let Some(earlier) = self.held.take() {
            held.changes.touched.extend(earlier.changes.touched);
            held.changes.endpoints.extend(earlier.changes.endpoints);
            held.translated.extend(earlier.translated);
            held.until = earlier.until;
        }
        if !self.model.missing.is_empty() && now < held.until {
            self.held = Some(held);
            return None;
        }
        let incomplete = std::mem::take(&mut self.model.missing).into_keys();
        for key in incomplete.filter(|key| key.kind == Kind::Ingress) {
            self.writer.postpone(key, AWAIT_WARNING);
        }
        Some(held)
    }

    fn apply_changes(&mut self) {
        if !self.objects.is_complete() {
            return;
        }
        self.proxy.configure(self.objects.settings.edge().0);
        let since = Instant::now();
        let Some(Held { changes, translated, .. }) = self.translate(since) else { return };
        let has_changed_pods = changes.touched.iter().any(|key| key.kind == Kind::Pod);
        if has_changed_pods {
            self.update_pods();
        }
        // The first table must already spare these ports, although the pod is not ready yet.
        let own_name = self.config.pod.as_deref().filter(|_| has_changed_pods);
        let new_ports = own_name.and_then(|name| host_ports_of(&self.objects, name));
        let new_ports = new_ports.filter(|ports| *ports != self.host_ports);
        if !translated.is_empty() || new_ports.is_some() {
            if let Some(ports) = new_ports {
                self.host_ports = ports;
            }
            self.apply_table();
            debug!(objects = translated.len(), took = ?since.elapsed(), "new table");
            self.queue_kinds(&[Kind::BackendTlsPolicy, Kind::TrafficPolicy]);
        }
        // The first table is applied, so the old pod on this node may stop.
        self.started.signal(self.config.pod.as_deref());
        let has_new_address = self.model.frontends.iter().any(|frontend| {
            let service = service_key(&frontend.key);
            changes.touched.contains(&service) || changes.endpoints.contains(&service)
        });
        if !translated.is_empty() || has_changed_pods || has_new_address {
            self.queue_frontends();
        }
        self.writer.queue.extend(changes.touched.into_iter().chain(translated).filter(has_status));
    }

    fn apply_table(&mut self) {
        let (table, placements) =
            self.model.plan_table(&self.objects, &self.config.addresses, &self.host_ports);
        let results = self.proxy.apply(&table);
        let is_retry = self.rebind_at.is_some_and(|at| at <= Instant::now());
        let had_failed = self.rebind_at.take().is_some();
        for (socket, result) in table.sockets.iter().zip(&results) {
            let Err(error) = result else { continue };
            self.rebind_at = Some(skiff_clock::after(Instant::now(), REBIND));
            if !had_failed {
                warn!(address = %socket.bind, %error, "cannot listen, will try again");
            }
        }
        // A Service's port is freed a moment after its change, so it is named until the next retry.
        let earlier = |port: &Port| {
            let same = self.bound.iter().filter(|it| !is_retry && it.port.number == port.number);
            same.filter_map(|it| it.unavailable.clone()).find(|why| why.starts_with(BALANCER))
        };
        let explain = |error: &io::Error, port: &Port| match error.kind() {
            io::ErrorKind::AddrInUse => earlier(port)
                .unwrap_or_else(|| explain_in_use(&self.objects, &self.config.addresses, port)),
            _ => error.to_string(),
        };
        let bound = placements.into_iter().map(|placed| Bound {
            frontend: placed.frontend,
            port: placed.port.clone(),
            private: placed
                .private
                .filter_map(|index| results[index].as_ref().ok().copied())
                .collect(),
            unavailable: match placed.node {
                Ok(sockets) => results[sockets]
                    .iter()
                    .find_map(|result| Some(explain(result.as_ref().err()?, &placed.port))),
                Err(reason) => Some(reason.to_string()),
            },
        });
        self.bound = bound.collect();
    }

    fn update_pods(&mut self) {
        let pods = ready_pods(&self.objects);
        if pods == self.pods {
            return;
        }
        if pods.first() != self.pods.first() {
            self.queue_kinds(Kind::ALL);
        }
        self.pods = pods;
        if self.config.token.is_some() {
            let addresses = self.pods.iter().filter_map(|pod| pod.addresses.first());
            let all = addresses.map(|address| SocketAddr::new(*address, ADMIN_PORT));
            self.proxy.set_peers(self.admin, all.collect());
        }
    }

    fn queue_frontends(&mut self) {
        self.queue_kinds(&[Kind::Gateway, Kind::ListenerSet]);
        let key = Frontend::ingress_key();
        let reach = self
            .model
            .frontend(&key)
            .map(|frontend| Reach::of(&self.objects, &self.pods, frontend))
            .unwrap_or_default();
        self.writer.queue.insert(key);
        if reach != self.ingress_reach {
            self.ingress_reach = reach;
            self.queue_kinds(&[Kind::Ingress]);
        }
    }

    fn queue_kinds(&mut self, kinds: &[Kind]) {
        self.writer
            .queue
            .extend(kinds.iter().flat_map(|kind| self.objects.keys(*kind)).filter(has_status));
    }

    fn start_writes(&mut self) {
        let Self { objects, model, pods, bound, ingress_reach, writer, config, .. } = self;
        let Some(own) = pods.iter().find(|pod| Some(&pod.name) == config.pod.as_ref()) else {
            // The pod's readiness queues its work again.
            return writer.queue.clear();
        };
        let view = View {
            objects,
            model,
            pods,
            own,
            bound,
            ingress_reach,
            now: skiff_api::meta::rfc3339(Timestamp::now()),
        };
        writer.start(&|key| view.plan_writes(key));
    }
}

/// Whether the object can get a status or Events.
fn has_status(key: &Key) -> bool {
    key.kind >= Kind::Gateway || (key.kind == Kind::ConfigMap && *key == Settings::key())
}
