//! Main loop of the proxy: applies batches of events in one transaction each.
//!
//! A batch contains all events that are available. A single change is applied at once;
//! events that arrive meanwhile form the next batch. There are no timers, so an idle
//! cluster costs nothing.
//!
//! Netlink reports when another program removes something from our table, for example
//! by `nft flush ruleset`; then everything is loaded again.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use anyhow::Context as _;
use futures::FutureExt;
use futures::future::join_all;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::core::PartialObjectMeta;
use kube::runtime::watcher::Config;
use kube::{Client, ResourceExt};
use skiff_client::{Api, Change, Reflector, chain, warnings};
use skiff_hostnet::nft::NftError;
use skiff_hostnet::notices::TableNotices;
use skiff_hostnet::pace::Pace;
use skiff_hostnet::passes;
use skiff_ip::Family;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::external_ips::ExternalIps;
use crate::health::HealthChecks;
use crate::host::{self, QUIET};
use crate::rules::TABLE;
use crate::sync::Rules;
use crate::view::{ObjectName, View, read_service, read_slice};

/// Delay before everything is loaded again after a failed transaction; doubled after
/// each further failure, up to the maximum.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const LONGEST_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Maximum number of events in a batch.
const BATCH: usize = 4096;

/// Label of a node with its zone.
const ZONE: &str = "topology.kubernetes.io/zone";

/// Reports the stages of the start.
pub(crate) struct Stages {
    /// The view has all Services.
    pub(crate) listed: tokio::sync::watch::Sender<bool>,
    /// The kernel has their rules, too.
    pub(crate) ready: tokio::sync::watch::Sender<bool>,
}

/// Applies the changes of the watches to the view, and records the affected services.
struct Intake {
    view: Arc<RwLock<View>>,
    node: Reflector<PartialObjectMeta<Node>>,
    services: Reflector<Service, ObjectName>,
    slices: Reflector<EndpointSlice, ObjectName>,
    external_ips: ExternalIps,
    newest: passes::Revisions,
    dirty: BTreeSet<ObjectName>,
    zone: Option<String>,
}

impl Intake {
    fn new(client: Client, node_name: &str, view: Arc<RwLock<View>>) -> Self {
        let own = Config::default().fields(&format!("metadata.name={node_name}"));
        let services = Reflector::new(Api::all(client.clone()), Config::default());
        let slices = Reflector::new(Api::all(client.clone()), Config::default());
        Self {
            view,
            external_ips: ExternalIps::new(client.clone()),
            node: Reflector::new(Api::all(client), own).logging(warnings!()),
            services: services.keyed(name_of).logging(warnings!()),
            slices: slices.keyed(name_of).logging(warnings!()),
            newest: passes::Revisions::default(),
            dirty: BTreeSet::new(),
            zone: None,
        }
    }

    /// Waits for a change, and applies it and all that are available. Cancel-safe.
    async fn take_batch(&mut self) {
        self.take().await;
        for _ in 1..BATCH {
            let Some(()) = self.take().now_or_never() else { break };
        }
        self.rank_external_ips();
    }

    fn rank_external_ips(&mut self) {
        let mut view = self.view.write().unwrap_or_else(PoisonError::into_inner);
        self.external_ips.update(&mut view, &mut self.dirty);
    }

    async fn take(&mut self) {
        tokio::select! {
            change = self.node.next() => if let Change::Put(node) = change {
                self.zone = node.labels().get(ZONE).cloned();
            },
            change = self.services.next() => self.take_service(change),
            change = self.slices.next() => self.take_slice(change),
            () = self.external_ips.changed() => {}
        }
    }

    fn take_service(&mut self, change: Change<Service, ObjectName>) {
        note_revision(&mut self.newest.services, &change);
        let mut view = self.view.write().unwrap_or_else(PoisonError::into_inner);
        match change {
            Change::Listing => {}
            Change::Put(service) => {
                let name = name_of(&service);
                self.dirty.extend(view.put_service(&name, read_service(&service)).then_some(name));
            }
            Change::Delete(service) => {
                let name = name_of(&service);
                self.dirty.extend(view.remove_service(&name).then_some(name));
            }
            Change::Listed(names) => self.dirty.extend(view.retain_services(&names)),
        }
    }

    fn take_slice(&mut self, change: Change<EndpointSlice, ObjectName>) {
        note_revision(&mut self.newest.slices, &change);
        let mut view = self.view.write().unwrap_or_else(PoisonError::into_inner);
        match change {
            Change::Listing => {}
            Change::Put(slice) => match (name_of(&slice), read_slice(&slice)) {
                (name, Some((service, slice))) => {
                    self.dirty.extend(view.put_slice(&name, &service, slice));
                }
                // Without the label the slice belongs to no service.
                (name, None) => self.dirty.extend(view.remove_slice(&name)),
            },
            Change::Delete(slice) => self.dirty.extend(view.remove_slice(&name_of(&slice))),
            Change::Listed(names) => self.dirty.extend(view.retain_slices(&names)),
        }
    }

    fn has_services(&self) -> bool {
        self.services.is_synced() && self.slices.is_synced()
    }

    fn is_complete(&self) -> bool {
        self.has_services() && self.node.is_synced() && self.external_ips.is_synced()
    }
}

/// Raises `newest` to the revision of a change, for traces.
fn note_revision<K: kube::Resource>(newest: &mut u64, change: &Change<K, ObjectName>) {
    if let Change::Put(object) | Change::Delete(object) = change {
        let version = object.meta().resource_version.as_deref().unwrap_or_default();
        *newest = version.parse().unwrap_or(0).max(*newest);
    }
}

fn name_of<K: kube::Resource>(object: &K) -> ObjectName {
    ObjectName::new(&object.namespace().unwrap_or_default(), &object.name_any())
}

/// Keeps `view` current on a machine that is no node.
pub(crate) async fn follow_services(
    client: Client,
    view: Arc<RwLock<View>>,
    listed: tokio::sync::watch::Sender<bool>,
) -> std::convert::Infallible {
    let mut intake = Intake::new(client, "", view);
    loop {
        tokio::select! {
            change = intake.services.next() => intake.take_service(change),
            change = intake.slices.next() => intake.take_slice(change),
        }
        intake.dirty.clear();
        listed.send_replace(intake.has_services());
    }
}

/// Runs until cancelled.
pub(crate) async fn run(
    node_name: &str,
    mut tables: Vec<Rules>,
    mut health: HealthChecks,
    view: Arc<RwLock<View>>,
    client: Client,
    Stages { listed, ready }: Stages,
    cancel: CancellationToken,
) -> anyhow::Result<()> {
    let has_ipv4 = tables.iter().any(|rules| rules.family() == Family::V4);
    let mut intake = Intake::new(client, node_name, Arc::clone(&view));
    let mut notices = TableNotices::subscribe(TABLE).context("cannot listen for changed tables")?;
    let mut routes = host::route_notices(tables.iter().map(Rules::service_cidr).collect())?;
    join_all(tables.iter_mut().map(Rules::follow_host)).await;
    let mut pace = Pace::new("rules of table skiff-proxy");
    let mut retry_delay = RETRY_DELAY;
    let mut removed = false;
    // Time before which nothing is applied.
    let mut not_before: Option<Instant> = None;
    // `None` while the kernel's routes to DNS and the API are unknown.
    let mut own_routes = None;
    loop {
        if intake.dirty.is_empty() && not_before.is_none() && *ready.borrow() {
            passes::applied(intake.newest);
        }
        // Wait for changed Services, a damaged table or a retry. Every arm is cancel-safe.
        tokio::select! {
            () = cancel.cancelled() => return Ok(()),
            () = intake.take_batch() => {
                tables.iter_mut().for_each(|rules| rules.set_zone(intake.zone.clone()));
                listed.send_replace(intake.has_services());
            }
            changed = routes.changed() => {
                changed.context("the kernel no longer tells of routes")?;
                own_routes = None;
                join_all(tables.iter_mut().map(Rules::follow_host)).await;
                intake.rank_external_ips();
            }
            touched = notices.changed() => {
                if !touched.context("the kernel no longer tells of changed tables")?.own {
                    continue;
                }
                // The guard rules may be missing, so the setting that needs them is
                // reverted first.
                if has_ipv4 {
                    host::close_loopback()?;
                }
                tables.iter_mut().for_each(Rules::distrust);
                removed = true;
                let now = Instant::now();
                not_before = not_before.max(Some(pace.next(now).max(skiff_clock::after(now, QUIET))));
            }
            () = skiff_clock::sleep_until(not_before) => not_before = None,
        }
        if intake.is_complete() {
            route_own(&tables, &view, &mut own_routes).await;
        }
        let wanted = intake.is_complete()
            && (!intake.dirty.is_empty() || tables.iter().any(Rules::is_stale));
        if not_before.is_some() || !(wanted || removed) {
            continue;
        }
        // Apply the changes. A pass, once begun, finishes.
        let started = Instant::now();
        let dirty = intake.is_complete().then(|| std::mem::take(&mut intake.dirty));
        // Concurrently, so that one family does not wait for the other's `nft` to exit.
        let passes = tables.iter_mut().map(|rules| apply(rules, &view, dirty.clone()));
        let applied: Result<(), _> =
            join_all(passes.collect::<Vec<_>>()).await.into_iter().collect();
        // After the rules, so that a load balancer sends no packet before they exist.
        health.update(&view.read().unwrap_or_else(PoisonError::into_inner), dirty.iter().flatten());
        // Back off after a failure; otherwise report the repair and the start.
        if let Err(err) = applied {
            warn!(error = chain(&err), "cannot apply the rules, will load them all again");
            passes::failed();
            tables.iter_mut().for_each(Rules::distrust);
            not_before = Some(skiff_clock::after(Instant::now(), retry_delay));
            retry_delay = (retry_delay * 2).min(LONGEST_RETRY_DELAY);
            continue;
        }
        retry_delay = RETRY_DELAY;
        if std::mem::take(&mut removed) {
            if has_ipv4 {
                host::open_loopback()?;
            }
            pace.repaired(Instant::now());
        }
        if intake.is_complete() && !ready.send_replace(true) {
            info!(took = ?started.elapsed(), "rules and names of all services are served");
        }
    }
}

/// Changes the routes to the machine's own services if they differ from those that were `laid`.
async fn route_own(tables: &[Rules], view: &RwLock<View>, laid: &mut Option<Vec<IpAddr>>) {
    let read = || view.read().unwrap_or_else(PoisonError::into_inner);
    let desired = Vec::from_iter(tables.iter().flat_map(|rules| rules.own_services(&read())));
    if laid.as_ref() != Some(&desired)
        && let Err(err) = host::ensure_own_routes(laid.insert(desired)).await
    {
        warn!(error = chain(&err), "a change of network may stall this host's clients of the API");
    }
}

/// Applies the changed services, or only the base while they are unknown.
async fn apply(
    rules: &mut Rules,
    view: &RwLock<View>,
    dirty: Option<BTreeSet<ObjectName>>,
) -> Result<(), NftError> {
    match dirty {
        Some(dirty) => rules.apply(view, dirty).await,
        None => rules.apply_base().await,
    }
}
