//! Main loop of the proxy: applies batches of events in one transaction each.
//!
//! A batch contains all events that are available. A single change is applied at once;
//! events that arrive meanwhile form the next batch. There are no timers, so an idle
//! cluster costs nothing.
//!
//! Netlink reports when another program removes something from our table, for example
//! by `nft flush ruleset`; then everything is loaded again.

use std::collections::BTreeSet;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use anyhow::Context as _;
use futures::future::join_all;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::core::PartialObjectMeta;
use kube::runtime::watcher::{self, Event};
use kube::{Client, ResourceExt};
use serde::de::DeserializeOwned;
use skiff_client::{Api, chain};
use skiff_hostnet::nft::NftError;
use skiff_hostnet::notices::TableNotices;
use skiff_hostnet::pace::Pace;
use skiff_hostnet::passes;
use skiff_ip::Family;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::health::HealthChecks;
use crate::host::{self, QUIET, sleep_until};
use crate::progress;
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

enum Change {
    Node(Box<Event<PartialObjectMeta<Node>>>),
    Service(Box<Event<Service>>),
    Slice(Box<Event<EndpointSlice>>),
}

/// The objects received so far in a list.
#[derive(Debug, Default)]
struct Listing {
    listed: BTreeSet<ObjectName>,
    /// Whether a list was received completely.
    complete: bool,
}

/// Applies events to the view, and records the affected services.
struct Intake {
    view: Arc<RwLock<View>>,
    newest: passes::Revisions,
    services: Listing,
    slices: Listing,
    dirty: BTreeSet<ObjectName>,
    zone: Option<String>,
    knows_zone: bool,
}

impl Intake {
    fn take(&mut self, change: Change) {
        let view = Arc::clone(&self.view);
        let mut view = view.write().unwrap_or_else(PoisonError::into_inner);
        match change {
            Change::Node(event) => match *event {
                Event::Apply(node) | Event::InitApply(node) => {
                    self.zone = node.labels().get(ZONE).cloned();
                }
                Event::InitDone => self.knows_zone = true,
                Event::Init | Event::Delete(_) => {}
            },
            Change::Service(event) => self.take_service(&mut view, *event),
            Change::Slice(event) => self.take_slice(&mut view, *event),
        }
    }

    fn take_service(&mut self, view: &mut View, event: Event<Service>) {
        progress::note(&mut self.newest.services, &event);
        match event {
            Event::Init => self.services.listed.clear(),
            Event::InitApply(service) => {
                self.services.listed.insert(name_of(&service));
                self.put_service(view, &service);
            }
            Event::Apply(service) => self.put_service(view, &service),
            Event::InitDone => {
                self.dirty.extend(view.retain_services(&self.services.listed));
                self.services = Listing { complete: true, ..Listing::default() };
            }
            Event::Delete(service) => {
                let name = name_of(&service);
                if view.remove_service(&name) {
                    self.dirty.insert(name);
                }
            }
        }
    }

    fn take_slice(&mut self, view: &mut View, event: Event<EndpointSlice>) {
        progress::note(&mut self.newest.slices, &event);
        match event {
            Event::Init => self.slices.listed.clear(),
            Event::InitApply(slice) => {
                self.slices.listed.insert(name_of(&slice));
                self.put_slice(view, &slice);
            }
            Event::Apply(slice) => self.put_slice(view, &slice),
            Event::InitDone => {
                self.dirty.extend(view.retain_slices(&self.slices.listed));
                self.slices = Listing { complete: true, ..Listing::default() };
            }
            Event::Delete(slice) => self.dirty.extend(view.remove_slice(&name_of(&slice))),
        }
    }

    fn put_service(&mut self, view: &mut View, service: &Service) {
        let name = name_of(service);
        if view.put_service(&name, read_service(service)) {
            self.dirty.insert(name);
        }
    }

    fn put_slice(&mut self, view: &mut View, slice: &EndpointSlice) {
        let name = name_of(slice);
        match read_slice(slice) {
            Some((service, slice)) => self.dirty.extend(view.put_slice(&name, &service, slice)),
            // Without the label the slice belongs to no service.
            None => self.dirty.extend(view.remove_slice(&name)),
        }
    }

    fn is_complete(&self) -> bool {
        self.services.complete && self.slices.complete && self.knows_zone
    }
}

fn name_of<K: kube::Resource>(object: &K) -> ObjectName {
    ObjectName::new(&object.namespace().unwrap_or_default(), &object.name_any())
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
    let all = watcher::Config::default;
    let node =
        watch(client.clone(), all().fields(&format!("metadata.name={node_name}")), Change::Node);
    let services = watch(client.clone(), all(), Change::Service);
    let slices = watch(client, all(), Change::Slice);
    let changes = stream::select(node, stream::select(services, slices));
    let mut batches = Box::pin(changes.ready_chunks(BATCH));
    let has_ipv4 = tables.iter().any(|rules| rules.family() == Family::V4);

    let mut intake = Intake {
        view: Arc::clone(&view),
        newest: passes::Revisions::default(),
        services: Listing::default(),
        slices: Listing::default(),
        dirty: BTreeSet::new(),
        zone: None,
        knows_zone: false,
    };
    let mut notices = TableNotices::subscribe(TABLE).context("cannot listen for changed tables")?;
    let mut pace = Pace::new("rules of table skiff-proxy");
    let mut retry_delay = RETRY_DELAY;
    let mut removed = false;
    // Time before which nothing is applied.
    let mut not_before: Option<Instant> = None;
    loop {
        if intake.dirty.is_empty() && not_before.is_none() && *ready.borrow() {
            passes::applied(intake.newest);
        }
        // Every arm is cancel-safe. A pass, once begun, finishes.
        tokio::select! {
            () = cancel.cancelled() => return Ok(()),
            batch = batches.next() => {
                let Some(batch) = batch else { return Ok(()) };
                for change in batch {
                    match change {
                        Ok(change) => intake.take(change),
                        // The stream backs off and lists again by itself.
                        Err(err) => warn!(error = chain(&err), "a watch broke, will resume"),
                    }
                }
                tables.iter_mut().for_each(|rules| rules.set_zone(intake.zone.clone()));
                listed.send_replace(intake.services.complete && intake.slices.complete);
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
            () = sleep_until(not_before) => not_before = None,
        }
        let wanted = intake.is_complete()
            && (!intake.dirty.is_empty() || tables.iter().any(Rules::is_stale));
        if not_before.is_some() || !(wanted || removed) {
            continue;
        }
        let started = Instant::now();
        let dirty = intake.is_complete().then(|| std::mem::take(&mut intake.dirty));
        // Concurrently, so that one family does not wait for the other's `nft` to exit.
        let passes = tables.iter_mut().map(|rules| apply(rules, &view, dirty.clone()));
        let applied: Result<(), _> =
            join_all(passes.collect::<Vec<_>>()).await.into_iter().collect();
        // After the rules, so that a load balancer sends no packet before they exist.
        health.update(&view.read().unwrap_or_else(PoisonError::into_inner), dirty.iter().flatten());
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

/// Watches objects of one kind in all namespaces.
fn watch<K>(
    client: Client,
    config: watcher::Config,
    wrap: fn(Box<Event<K>>) -> Change,
) -> BoxStream<'static, watcher::Result<Change>>
where
    K: kube::Resource<DynamicType = ()> + DeserializeOwned + Send + 'static,
{
    let events = skiff_client::watch(Api::all(client), config);
    events.map_ok(move |event| wrap(Box::new(event))).boxed()
}
