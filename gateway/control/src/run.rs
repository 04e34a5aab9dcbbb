//! The main loop of one gateway. It watches objects, updates the proxy, and writes to the API
//! server.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt as _, stream};
use jiff::Timestamp;
use kube::Client;
use skiff_api::gateway::{ADMIN_PORT, METRICS_SOCKET, ROUTES_SOCKET};
use skiff_gateway_dataplane::server::{Options, Proxy};
use skiff_gateway_dataplane::table::{Dialler, Port};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use crate::kind::{Kind, ObjectKey};
use crate::member::Membership;
use crate::model::{GatewayModel, HostPorts};
use crate::objects::{ObjectChanges, WatchedObjects};
use crate::ports::PortUnavailable;
use crate::publish::address::{BoundPort, Reachability, explain_port_in_use};
use crate::publish::{GatewayPod, WritePlanner, host_ports_of, ready_pods};
use crate::settings::Settings;
use crate::shutdown::{Shutdown, ShutdownWaitReason};
use crate::startup_probe::StartupSignal;
use crate::translation::{FrontendPortGroup, key_of_exposing_service};
use crate::watch::{MISSING_DATA_TIMEOUT, TRIM_EVENTS, TRIM_PAUSE, WARNING_DELAY, watch_kind};
use crate::writer::ApiServerWriter;

/// The pause before the gateway tries again to listen on a port that is in use. It has to poll,
/// because the kernel does not announce that a port has become free.
const REBIND_PAUSE: Duration = Duration::from_secs(5);
/// The time that a slow old pod gets to hand over its admin port. After this time, the gateway
/// assumes that the old pod is unable to hand over its ports.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(15);
/// The longest time that a new gateway pod waits for its administration port to become free. The
/// previous gateway pod on the node may still use the port, so this time covers that pod's whole
/// grace period.
const ADMIN_PORT_TIMEOUT: Duration = Duration::from_secs(60);
/// The time that running requests get to finish when the gateway stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The time that running requests get to finish after the node's addresses have changed. It is
/// short, because that change has already broken most connections.
const DRAIN_TIMEOUT_AFTER_ADDRESS_CHANGE: Duration = Duration::from_secs(1);

/// Configuration of one gateway.
pub struct Config {
    /// The node's addresses, one for each IP family. The admin port listens on the first address.
    pub addresses: Vec<IpAddr>,
    /// The name of the gateway's pod. If it is `None`, the gateway writes no Service and no status.
    pub pod: Option<String>,
    /// The token that clients of the admin port must send. If it is `None`, the admin port is not
    /// opened.
    pub token: Option<String>,
    /// Whether the gateway logs every request.
    pub access_log: bool,
}

/// Runs the gateway until the future `stop` has completed and other gateways have taken over. Then
/// it lets the running requests finish.
///
/// The gateway also stops if the node's addresses change. It then returns the new addresses.
pub async fn run(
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
    let mut started = StartupSignal::default();
    if let Some(token) = &config.token {
        // During an update, the old gateway pod normally hands its ports over to this new pod. If
        // the old pod cannot do that, it frees the ports only when it stops. But it stops only
        // after this pod is ready. So if the admin port remains in use, let this pod's startup
        // probe succeed early.
        let when_busy = || started.let_probe_succeed(config.pod.as_deref());
        tokio::select! {
            _ = shutdown.wait_for_stop_signal() => return Ok(None),
            served = open_admin_port(&proxy, admin, token, when_busy) => served?,
        }
        // The startup probe may have been allowed to succeed while this pod waited for the admin
        // port. Undo that. If the probe has not run yet, it then waits for the first routing table
        // as usual.
        started = StartupSignal::default();
    }
    info!(addresses = ?config.addresses, "the gateway is starting");
    let mut tasks = JoinSet::new();
    tasks.spawn(crate::scale::serve_scale_requests(client.clone(), scale_rx).boxed());
    if config.pod.is_some() {
        tasks.spawn(proxy.offer_reports(METRICS_SOCKET, ROUTES_SOCKET).boxed());
    }
    let watches = stream::select_all(Kind::ALL.iter().map(|&kind| watch_kind(&client, kind)));
    // Read the events in batches, so that events that arrive together cause only one new routing
    // table.
    let mut batches = watches.ready_chunks(128);
    let mut state = GatewayState {
        config,
        admin,
        proxy,
        membership: Membership::new(client.clone()),
        writer: ApiServerWriter::new(client),
        objects: WatchedObjects::default(),
        model: GatewayModel::default(),
        pods: Vec::new(),
        host_ports: HostPorts::new(),
        bound: Vec::new(),
        ingress_reach: Reachability::default(),
        rebind_at: None,
        delayed: None,
        started,
    };
    let mut events_since_trim = 0;
    loop {
        let delayed_until = state.delayed.as_ref().map(|delayed| delayed.deadline);
        let awaited = || {
            ShutdownWaitReason::from_objects(
                &state.objects,
                &state.model,
                state.config.pod.as_deref(),
            )
        };
        // Every arm is cancel-safe.
        tokio::select! {
            () = shutdown.wait_until_ports_may_close(awaited) => break,
            Some(batch) = batches.next() => {
                for (kind, change) in batch {
                    // After `TRIM_EVENTS` watch events, the gateway returns unused heap memory to
                    // the operating system. One Secret counts as that many events, because a Secret
                    // of the ingress CA is as large as hundreds of routes.
                    events_since_trim += if kind == Kind::Secret { TRIM_EVENTS } else { 1 };
                    state.objects.apply_event(kind, change);
                }
                if state.objects.has_listed_all_kinds()
                    && let Some(joining) = state.membership.apply_changes_and_join_mesh_if_started(&state.objects)
                {
                    let awaited = ShutdownWaitReason::from_objects(&state.objects, &state.model, state.config.pod.as_deref());
                    tokio::select! {
                        () = shutdown.wait_until_ports_may_close(|| awaited) => break,
                        dialler = joining => state.proxy.set_dialler(dialler),
                    }
                }
                state.apply_object_changes_to_proxy();
            }
            () = state.membership.leave_mesh_when_it_stops() => state.proxy.set_dialler(Dialler::default()),
            () = skiff_util::clock::sleep_until(delayed_until) => {
                state.apply_object_changes_to_proxy();
            }
            () = skiff_util::clock::sleep_until(state.rebind_at), if delayed_until.is_none() => {
                state.apply_routing_table();
                state.queue_service_and_address_updates();
            }
            () = state.writer.wait_for_work(), if delayed_until.is_none() => {}
            () = sleep(TRIM_PAUSE), if events_since_trim >= TRIM_EVENTS => {
                events_since_trim = 0;
                skiff_util::malloc::trim();
            }
        }
        if let Some(addresses) = state.changed_node_addresses() {
            info!(?addresses, "the node's addresses have changed");
            state.proxy.drain(DRAIN_TIMEOUT_AFTER_ADDRESS_CHANGE).await;
            let is_stopping = shutdown.wait_for_stop_signal().now_or_never().is_some();
            return Ok((!is_stopping).then_some(addresses));
        }
        if state.delayed.is_none() {
            state.start_writes();
        }
    }
    info!("closing the ports");
    state.proxy.drain(DRAIN_TIMEOUT).await;
    Ok(None)
}

/// Opens the admin port, and retries while another process uses that port. Once `HANDOVER_TIMEOUT`
/// has passed, each retry also calls `when_busy`.
async fn open_admin_port(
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
                    && began.elapsed() < ADMIN_PORT_TIMEOUT =>
            {
                if began.elapsed() >= HANDOVER_TIMEOUT {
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

struct GatewayState {
    config: Config,
    admin: SocketAddr,
    proxy: Proxy,
    membership: Membership,
    writer: ApiServerWriter,
    objects: WatchedObjects,
    model: GatewayModel,
    /// The gateway's ready pods, oldest first.
    pods: Vec<GatewayPod>,
    /// The host ports that other pods use on this node. They are not stored in `pods`, which lists
    /// only ready pods, because they are also needed while this gateway's pod is not ready.
    host_ports: HostPorts,
    bound: Vec<BoundPort>,
    ingress_reach: Reachability,
    /// The time of the next attempt to listen on the ports that could not be opened.
    rebind_at: Option<Instant>,
    /// Changes of Kubernetes objects that are not applied to the proxy yet. They wait because an
    /// object refers to a Secret or ConfigMap that has not arrived.
    delayed: Option<UnappliedChanges>,
    started: StartupSignal,
}

/// Changes of Kubernetes objects that are already in the `GatewayModel`, but not yet in the proxy's
/// routing table or in the objects' statuses.
struct UnappliedChanges {
    changes: ObjectChanges,
    translated: Vec<ObjectKey>,
    /// The time at which the gateway stops waiting for missing Secrets and ConfigMaps, and updates
    /// the routing table without them.
    deadline: Instant,
}

impl GatewayState {
    /// Returns the node's addresses from the pod's status, if they differ from the gateway's
    /// listening addresses.
    fn changed_node_addresses(&self) -> Option<Vec<IpAddr>> {
        let addresses = &self.own_pod()?.addresses;
        (*addresses != self.config.addresses).then(|| addresses.clone())
    }

    fn own_pod(&self) -> Option<&GatewayPod> {
        self.pods.iter().find(|pod| Some(&pod.name) == self.config.pod.as_ref())
    }

    /// Updates the `GatewayModel` from the Kubernetes objects that have changed. Returns all
    /// changes that the proxy does not have yet, or `None` if they have to wait for a missing
    /// Secret or ConfigMap.
    fn translate_changes(&mut self, now: Instant) -> Option<UnappliedChanges> {
        let changes = std::mem::take(&mut self.objects.changes);
        let translated = self.model.update(&self.objects, &changes, Timestamp::now().as_second());
        let mut unapplied = UnappliedChanges {
            changes,
            translated,
            deadline: skiff_util::clock::after(now, MISSING_DATA_TIMEOUT),
        };
        if let Some(earlier) = self.delayed.take() {
            unapplied.changes.touched.extend(earlier.changes.touched);
            unapplied.changes.endpoints.extend(earlier.changes.endpoints);
            unapplied.translated.extend(earlier.translated);
            unapplied.deadline = earlier.deadline;
        }
        if !self.model.missing.is_empty() && now < unapplied.deadline {
            self.delayed = Some(unapplied);
            return None;
        }
        let incomplete = std::mem::take(&mut self.model.missing).into_keys();
        for key in incomplete.filter(|key| key.kind == Kind::Ingress) {
            self.writer.postpone(key, WARNING_DELAY);
        }
        Some(unapplied)
    }

    /// Brings the proxy up to date with the changed Kubernetes objects. It also queues the affected
    /// objects, so that their statuses, Events and Services are written to the API server.
    fn apply_object_changes_to_proxy(&mut self) {
        if !self.objects.has_listed_all_kinds() {
            return;
        }
        self.proxy.configure(self.objects.settings.front_proxy_settings().0);
        let started_at = Instant::now();
        let Some(UnappliedChanges { changes, translated, .. }) = self.translate_changes(started_at)
        else {
            return;
        };
        let has_changed_pods = changes.touched.iter().any(|key| key.kind == Kind::Pod);
        if has_changed_pods {
            self.update_ready_pods();
        }
        // The gateway must not listen on ports that other pods on this node use as `hostPort`. Read
        // these ports even if the gateway's own pod is not ready yet, because the first routing
        // table must already avoid them.
        let own_name = self.config.pod.as_deref().filter(|_| has_changed_pods);
        let new_ports = own_name.and_then(|name| host_ports_of(&self.objects, name));
        let new_ports = new_ports.filter(|ports| *ports != self.host_ports);
        if !translated.is_empty() || new_ports.is_some() {
            if let Some(ports) = new_ports {
                self.host_ports = ports;
            }
            self.apply_routing_table();
            debug!(
                objects = translated.len(),
                took = ?started_at.elapsed(),
                "applied a new routing table"
            );
            self.queue_writes_of_kinds(&[Kind::BackendTlsPolicy, Kind::TrafficPolicy]);
        }
        // The proxy now has a routing table, so let the startup probe succeed. During an update,
        // the previous gateway pod on this node is stopped only after this new pod has become
        // ready.
        self.started.let_probe_succeed(self.config.pod.as_deref());
        let has_new_address = self.model.frontends.iter().any(|frontend| {
            let service = key_of_exposing_service(&frontend.key);
            changes.touched.contains(&service) || changes.endpoints.contains(&service)
        });
        if !translated.is_empty() || has_changed_pods || has_new_address {
            self.queue_service_and_address_updates();
        }
        self.writer
            .queue
            .extend(changes.touched.into_iter().chain(translated).filter(may_get_status_or_events));
    }

    /// Plans a new routing table, gives it to the proxy, and records which sockets could be opened.
    fn apply_routing_table(&mut self) {
        let (table, placements) =
            self.model.plan_table(&self.objects, &self.config.addresses, &self.host_ports);
        let results = self.proxy.apply(&table);
        let is_retry = self.rebind_at.is_some_and(|retry_at| retry_at <= Instant::now());
        let had_failed = self.rebind_at.take().is_some();
        for (socket, result) in table.sockets.iter().zip(&results) {
            let Err(error) = result else { continue };
            self.rebind_at = Some(skiff_util::clock::after(Instant::now(), REBIND_PAUSE));
            if !had_failed {
                warn!(
                    address = %socket.bind,
                    %error,
                    "cannot listen on this address, will try again"
                );
            }
        }
        // A LoadBalancer Service can occupy a port of the node. The port becomes free only a moment
        // after that Service has changed. So if such a Service was the last reason for a busy port,
        // keep reporting this reason until the next retry.
        let earlier_reason = |port: &Port| {
            let same_port =
                self.bound.iter().filter(|bound| !is_retry && bound.port.number == port.number);
            let mut reasons = same_port.filter_map(|bound| bound.unavailable.clone());
            reasons.find(|reason| matches!(reason, PortUnavailable::HeldByBalancer(_)))
        };
        let explain = |error: &io::Error, port: &Port| match error.kind() {
            io::ErrorKind::AddrInUse => earlier_reason(port).unwrap_or_else(|| {
                explain_port_in_use(&self.objects, &self.config.addresses, port)
            }),
            _ => PortUnavailable::CannotListen(error.to_string()),
        };
        let bound = placements.into_iter().map(|placement| BoundPort {
            frontend: placement.frontend,
            port: placement.port.clone(),
            private: placement
                .private
                .filter_map(|index| results[index].as_ref().ok().copied())
                .collect(),
            unavailable: match placement.node {
                Ok(sockets) => results[sockets]
                    .iter()
                    .find_map(|result| Some(explain(result.as_ref().err()?, &placement.port))),
                Err(reason) => Some(reason),
            },
        });
        self.bound = bound.collect();
    }

    fn update_ready_pods(&mut self) {
        let pods = ready_pods(&self.objects);
        if pods == self.pods {
            return;
        }
        // The oldest ready gateway pod is the leader, which writes the statuses of Gateways, routes
        // and Ingresses. If the leader changes, queue all these objects, so that their statuses are
        // checked again.
        if pods.first() != self.pods.first() {
            self.queue_writes_of_kinds(Kind::ALL);
        }
        self.pods = pods;
        if self.config.token.is_some() {
            let addresses = self.pods.iter().filter_map(|pod| pod.addresses.first());
            let peers = addresses.map(|address| SocketAddr::new(*address, ADMIN_PORT));
            self.proxy.set_peers(self.admin, peers.collect());
        }
    }

    /// Queues all Gateways, all ListenerSets and the IngressClass, so that their Services and
    /// statuses are updated. It also queues all Ingresses if their addresses have changed.
    fn queue_service_and_address_updates(&mut self) {
        self.queue_writes_of_kinds(&[Kind::Gateway, Kind::ListenerSet]);
        let key = FrontendPortGroup::ingress_key();
        let reach = self
            .model
            .frontend(&key)
            .map(|frontend| {
                Reachability::from_service_and_endpoint_slices(&self.objects, &self.pods, frontend)
            })
            .unwrap_or_default();
        self.writer.queue.insert(key);
        if reach != self.ingress_reach {
            self.ingress_reach = reach;
            self.queue_writes_of_kinds(&[Kind::Ingress]);
        }
    }

    fn queue_writes_of_kinds(&mut self, kinds: &[Kind]) {
        self.writer.queue.extend(
            kinds.iter().flat_map(|kind| self.objects.keys(*kind)).filter(may_get_status_or_events),
        );
    }

    fn start_writes(&mut self) {
        let Self { objects, model, pods, bound, ingress_reach, writer, config, .. } = self;
        let Some(own_pod) = pods.iter().find(|pod| Some(&pod.name) == config.pod.as_ref()) else {
            // A gateway pod that is not ready writes nothing to the API server, so clear the queue
            // of pending writes. The objects are queued again when the pod is ready.
            return writer.queue.clear();
        };
        let view = WritePlanner {
            objects,
            model,
            pods,
            own_pod,
            bound,
            ingress_reach,
            now: skiff_api::meta::rfc3339(Timestamp::now()),
        };
        writer.start_next_batch(&|key| view.plan_api_writes_for_object(key));
    }
}

/// Returns whether the gateway may write a status or Events for the object.
fn may_get_status_or_events(key: &ObjectKey) -> bool {
    key.kind >= Kind::Gateway || (key.kind == Kind::ConfigMap && *key == Settings::key())
}
