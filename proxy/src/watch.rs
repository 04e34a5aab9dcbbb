//! The main loop of the proxy, which updates the rules whenever Services or endpoints change.
//!
//! In a busy cluster, changes can arrive faster than `nft` can apply them one by one. The loop
//! therefore collects all available watch events into a batch, and applies the batch in one
//! transaction. A single change is applied immediately. The events that arrive during the
//! transaction form the next batch. The loop has no periodic timer, so it does no work in an idle
//! cluster.
//!
//! Another process can damage the proxy's table, for example with `nft flush ruleset`. The kernel
//! reports this through netlink, and the loop then loads the whole table again.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::FutureExt;
use futures::future::join_all;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::core::PartialObjectMeta;
use kube::runtime::watcher::Config;
use kube::{Client, ResourceExt};
use parking_lot::RwLock;
use skiff_client::{Api, Change, Reflector, chain, warnings};
use skiff_network_host::nft::NftError;
use skiff_network_host::notices::TableNotices;
use skiff_network_host::pace::Pace;
use skiff_network_host::passes;
use skiff_util::ip::Family;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::external_ips::ExternalIpConflictResolver;
use crate::health::HealthChecks;
use crate::host::{self, DEBOUNCE_DELAY};
use crate::loopback;
use crate::rules::TABLE;
use crate::sync::Rules;
use crate::view::{ObjectName, View, read_service, read_slice};

/// The delay after a failed transaction, before the whole table is loaded again. The delay doubles
/// after each further failure.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The maximum delay before the proxy tries again to load its nftables rules after a failure.
const LONGEST_RETRY_DELAY: Duration = Duration::from_secs(60);

/// The maximum number of watch events in one batch.
const MAX_BATCH_SIZE: usize = 4096;

/// The label that specifies the zone of a Node.
const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

/// The channels that the main loop uses to report the progress of the proxy's start.
pub(crate) struct StartupProgressSenders {
    /// Becomes true when the proxy's cache contains all Services and EndpointSlices.
    pub(crate) listed_tx: tokio::sync::watch::Sender<bool>,
    /// Becomes true when the kernel has the rules of all Services.
    pub(crate) ready_tx: tokio::sync::watch::Sender<bool>,
}

/// The proxy's watches on the API server. They write each change into the cache of Services and
/// endpoints, and record which Services are affected.
struct ClusterWatches {
    /// The cache that the watches update, and that the DNS server also reads.
    view: Arc<RwLock<View>>,
    /// The watch on the metadata of this node's Node object.
    node: Reflector<PartialObjectMeta<Node>>,
    /// The watch on all Services.
    services: Reflector<Service, ObjectName>,
    /// The watch on all EndpointSlices.
    slices: Reflector<EndpointSlice, ObjectName>,
    /// Decides which ports at their external IPs the Services do not get.
    external_ips: ExternalIpConflictResolver,
    /// The highest revisions of Services and EndpointSlices that were received. Traces use them.
    newest_revisions: passes::Revisions,
    /// The Services that have changed since the last update of the nftables rules.
    dirty: BTreeSet<ObjectName>,
    /// The zone of this node, from the Node's label.
    zone: Option<String>,
}

impl ClusterWatches {
    fn new(client: Client, node_name: &str, view: Arc<RwLock<View>>) -> Self {
        let only_this_node = Config::default().fields(&format!("metadata.name={node_name}"));
        let services = Reflector::new(Api::all(client.clone()), Config::default());
        let slices = Reflector::new(Api::all(client.clone()), Config::default());
        Self {
            view,
            external_ips: ExternalIpConflictResolver::new(client.clone()),
            node: Reflector::new(Api::all(client), only_this_node).logging(warnings!()),
            services: services.keyed(object_name).logging(warnings!()),
            slices: slices.keyed(object_name).logging(warnings!()),
            newest_revisions: passes::Revisions::default(),
            dirty: BTreeSet::new(),
            zone: None,
        }
    }

    /// Waits for a watch event, and writes it into the cache of Services and endpoints. Other
    /// events that have already arrived are written too. This method is cancel-safe.
    async fn receive_batch(&mut self) {
        self.receive_change().await;
        for _ in 1..MAX_BATCH_SIZE {
            // `now_or_never` returns `None` instead of waiting if no change is available.
            let received = self.receive_change().now_or_never();
            if received.is_none() {
                break;
            }
        }
        self.update_denied_external_ports();
    }

    /// Decides again which ports at its external IPs each Service does not get. If the result for a
    /// Service changes, marks its rules for an update.
    fn update_denied_external_ports(&mut self) {
        let mut view = self.view.write();
        self.external_ips.update_denied_ports(&mut view, &mut self.dirty);
    }

    /// Waits until any watch delivers one change, and records that change.
    async fn receive_change(&mut self) {
        tokio::select! {
            change = self.node.next() => if let Change::Put(node) = change {
                self.zone = node.labels().get(ZONE_LABEL).cloned();
            },
            change = self.services.next() => self.record_service_change(change),
            change = self.slices.next() => self.record_slice_change(change),
            () = self.external_ips.wait_for_change() => {}
        }
    }

    /// Writes a change of Services into the cache, and records which Services need new rules.
    fn record_service_change(&mut self, change: Change<Service, ObjectName>) {
        record_newest_revision(&mut self.newest_revisions.services, &change);

        let mut view = self.view.write();
        match change {
            Change::Listing => {}
            Change::Put(service) => {
                let name = object_name(&service);
                let has_changed = view.put_service(&name, read_service(&service));
                if has_changed {
                    self.dirty.insert(name);
                }
            }
            Change::Delete(service) => {
                let name = object_name(&service);
                let existed = view.remove_service(&name);
                if existed {
                    self.dirty.insert(name);
                }
            }
            Change::Listed(names) => {
                let removed = view.retain_services(&names);
                self.dirty.extend(removed);
            }
        }
    }

    /// Writes a change of EndpointSlices into the cache, and records which Services need new rules.
    fn record_slice_change(&mut self, change: Change<EndpointSlice, ObjectName>) {
        record_newest_revision(&mut self.newest_revisions.slices, &change);

        let mut view = self.view.write();
        match change {
            Change::Listing => {}
            Change::Put(slice) => {
                let name = object_name(&slice);
                if let Some((service, slice)) = read_slice(&slice) {
                    let affected = view.put_slice(&name, &service, slice);
                    self.dirty.extend(affected);
                } else {
                    // The slice lacks the label with a Service's name, so no Service uses it.
                    let affected = view.remove_slice(&name);
                    self.dirty.extend(affected);
                }
            }
            Change::Delete(slice) => {
                let affected = view.remove_slice(&object_name(&slice));
                self.dirty.extend(affected);
            }
            Change::Listed(names) => {
                let affected = view.retain_slices(&names);
                self.dirty.extend(affected);
            }
        }
    }

    /// Returns whether all Services and EndpointSlices have been listed, which is enough for DNS.
    fn are_services_and_slices_synced(&self) -> bool {
        self.services.is_synced() && self.slices.is_synced()
    }

    /// Returns whether all objects that the rules depend on have been listed.
    fn are_all_watches_synced(&self) -> bool {
        self.are_services_and_slices_synced()
            && self.node.is_synced()
            && self.external_ips.is_synced()
    }
}

/// Sets `newest` to the revision of the changed object, if that revision is higher. Traces use the
/// revision to find out whether the proxy has applied a change.
fn record_newest_revision<K: kube::Resource>(newest: &mut u64, change: &Change<K, ObjectName>) {
    if let Change::Put(object) | Change::Delete(object) = change {
        let version = object.meta().resource_version.as_deref().unwrap_or_default();
        let revision: u64 = version.parse().unwrap_or(0);
        *newest = revision.max(*newest);
    }
}

fn object_name<K: kube::Resource>(object: &K) -> ObjectName {
    ObjectName::new(&object.namespace().unwrap_or_default(), &object.name_any())
}

/// Keeps `view`, the cache of Services and endpoints, up to date without changing nftables. A
/// master uses this function when it serves DNS for kubelets. `listed` becomes true when the cache
/// contains all Services.
pub(crate) async fn follow_services(
    client: Client,
    view: Arc<RwLock<View>>,
    listed: tokio::sync::watch::Sender<bool>,
) -> std::convert::Infallible {
    let mut watches = ClusterWatches::new(client, "", view);
    loop {
        tokio::select! {
            change = watches.services.next() => watches.record_service_change(change),
            change = watches.slices.next() => watches.record_slice_change(change),
        }
        watches.dirty.clear();
        listed.send_replace(watches.are_services_and_slices_synced());
    }
}

/// Runs the main loop of the proxy until it is cancelled. `tables` contains one table for each IP
/// family.
pub(crate) async fn run(
    node_name: &str,
    tables: Vec<Rules>,
    health: HealthChecks,
    view: Arc<RwLock<View>>,
    client: Client,
    signals: StartupProgressSenders,
    cancel: CancellationToken,
) -> anyhow::Result<()> {
    // Subscribe to changes in the cluster and in the kernel.
    let watches = ClusterWatches::new(client, node_name, Arc::clone(&view));
    let mut table_notices = TableNotices::subscribe(TABLE).context(
        "cannot listen for changed nftables tables: subscribing to the kernel's \
         notifications failed",
    )?;
    let service_ranges = tables.iter().map(Rules::service_cidr).collect();
    let mut network_notices = host::subscribe_to_route_changes(service_ranges)?;

    let schedule = RuleUpdateSchedule::new();
    let mut proxy =
        ProxyState { watches, signals, view, health, tables, schedule, routed_ips: None };
    proxy.refresh_host_networks().await;

    loop {
        proxy.report_applied_revisions();

        // Wait for changed objects, a changed host network, a damaged table, or the end of a
        // pause. Every arm is cancel-safe.
        tokio::select! {
            () = cancel.cancelled() => return Ok(()),
            () = proxy.watches.receive_batch() => proxy.handle_changed_objects(),
            changed = network_notices.changed() => {
                changed.context("cannot receive the kernel's notifications about changed routes")?;
                proxy.handle_changed_network().await;
            }
            touched = table_notices.changed() => {
                let touched = touched
                    .context("cannot receive the kernel's notifications about nftables tables")?;
                if !touched.own {
                    // The changed nftables table belongs to another process, so the proxy has
                    // nothing to repair.
                    continue;
                }
                proxy.handle_damaged_table()?;
            }
            () = skiff_util::clock::sleep_until(proxy.schedule.paused_until) => {
                proxy.schedule.paused_until = None;
            }
        }

        // Update the routes and the nftables rules. This work is outside `select!`, so it is never
        // interrupted.
        if proxy.watches.are_all_watches_synced() {
            ensure_routes_to_local_services(&proxy.tables, &proxy.view, &mut proxy.routed_ips)
                .await;
        }
        if proxy.is_rule_update_due() {
            proxy.update_nftables_rules().await?;
        }
    }
}

/// The state that the main loop keeps from one iteration to the next.
struct ProxyState {
    /// The watches on the API server, which update the cache of Services and record which Services
    /// have changed.
    watches: ClusterWatches,
    /// The channels that report the progress of the proxy's start.
    signals: StartupProgressSenders,
    /// The cache of Services and EndpointSlices.
    view: Arc<RwLock<View>>,
    /// The health check node ports, at which load balancers check this node.
    health: HealthChecks,
    /// The nftables table of each IP family.
    tables: Vec<Rules>,
    /// The delays before retries and repairs.
    schedule: RuleUpdateSchedule,
    /// This machine serves some cluster IPs itself, such as the DNS address, and needs a route to
    /// each. This field has the addresses from the last attempt to add the routes. `None` means
    /// that the kernel's routes are unknown, and must be checked again.
    routed_ips: Option<Vec<IpAddr>>,
}

/// Delays the next update of the nftables rules after a failed update, or after another process has
/// changed the proxy's rules.
struct RuleUpdateSchedule {
    /// The earliest time for the next update of the nftables rules, or `None` if an update may
    /// start now.
    paused_until: Option<Instant>,
    /// The length of the pause after the next failed transaction.
    retry_delay: Duration,
    /// Whether another process has changed or deleted the proxy's nftables rules, and the proxy has
    /// not restored them yet.
    needs_repair: bool,
    /// The growing delay before the proxy restores its nftables rules, in case another process
    /// keeps changing them.
    repair_back_off: Pace,
}

impl RuleUpdateSchedule {
    fn new() -> Self {
        Self {
            paused_until: None,
            retry_delay: FIRST_RETRY_DELAY,
            needs_repair: false,
            repair_back_off: Pace::new("rules of table skiff-proxy"),
        }
    }

    /// Schedules an update that restores the proxy's nftables rules after another process has
    /// changed them. The update waits at least for a short time, because such changes come in
    /// bursts.
    fn schedule_nftables_repair(&mut self) {
        self.needs_repair = true;

        let now = Instant::now();
        let back_off_ends = self.repair_back_off.next(now);
        let burst_ends = skiff_util::clock::after(now, DEBOUNCE_DELAY);
        let repair_time = back_off_ends.max(burst_ends);

        // If rule updates are already paused until a later time, keep that time.
        self.paused_until = self.paused_until.max(Some(repair_time));
    }

    /// Pauses the updates of the nftables rules after an update has failed, and doubles the length
    /// of the next pause.
    fn pause_after_failure(&mut self) {
        self.paused_until = Some(skiff_util::clock::after(Instant::now(), self.retry_delay));
        self.retry_delay = (self.retry_delay * 2).min(LONGEST_RETRY_DELAY);
    }
}

impl ProxyState {
    /// Reacts to new watch events. Passes the node's zone to the rules of each IP family, and tells
    /// the DNS server whether all Services have been listed.
    fn handle_changed_objects(&mut self) {
        for rules in &mut self.tables {
            rules.set_zone(self.watches.zone.clone());
        }
        self.signals.listed_tx.send_replace(self.watches.are_services_and_slices_synced());
    }

    /// Updates everything that depends on the host's addresses and routes.
    async fn handle_changed_network(&mut self) {
        self.routed_ips = None;
        self.refresh_host_networks().await;
        self.watches.update_denied_external_ports();
    }

    /// Prepares to restore the proxy's nftables tables after another process has changed or deleted
    /// one of them.
    fn handle_damaged_table(&mut self) -> anyhow::Result<()> {
        // The kernel setting `route_localnet` would let other machines reach the host's loopback
        // addresses, but the chain `loopback-guard` blocks them. That chain may be missing now, so
        // turn the setting off until the table is repaired.
        if self.has_ipv4_table() {
            loopback::close_loopback()?;
        }
        self.request_reload_of_all_rules();
        self.schedule.schedule_nftables_repair();
        Ok(())
    }

    /// Returns whether the rules need an update, and no pause delays the update.
    fn is_rule_update_due(&self) -> bool {
        if self.schedule.paused_until.is_some() {
            return false;
        }
        // A repair of the nftables table does not wait for the list of Services. The rules that do
        // not depend on Services can be restored without that list.
        if self.schedule.needs_repair {
            return true;
        }
        if !self.watches.are_all_watches_synced() {
            return false;
        }
        !self.watches.dirty.is_empty() || self.tables.iter().any(Rules::is_stale)
    }

    /// Applies the pending changes to the kernel. A failed transaction is retried later, and does
    /// not make this method return an error.
    async fn update_nftables_rules(&mut self) -> anyhow::Result<()> {
        let started = Instant::now();

        // Take the changed Services. `None` means that some objects have not been listed yet.
        let dirty = if self.watches.are_all_watches_synced() {
            Some(std::mem::take(&mut self.watches.dirty))
        } else {
            None
        };

        // Update the tables concurrently, so that one IP family does not wait for the `nft`
        // process of the other family.
        let mut updates = Vec::new();
        for rules in &mut self.tables {
            updates.push(apply_rules_for_ip_family(rules, &self.view, dirty.clone()));
        }
        let results = join_all(updates).await;
        let result: Result<(), NftError> = results.into_iter().collect();

        // Update the health checks after the rules, so that a load balancer sends no packets
        // before the rules exist.
        self.health.update_health_check_servers(&self.view.read(), dirty.iter().flatten());

        // After a failure, the content of the tables is unknown. Load them again after a pause.
        if let Err(err) = result {
            let warning = format!(
                "cannot apply the rules for Services, will load all rules again: {}",
                chain(&err)
            );
            // A single failure is usually a race with another program, and needs no Event.
            let has_failed_before = self.schedule.retry_delay > FIRST_RETRY_DELAY;
            if has_failed_before {
                skiff_client::machine_problems::warn("ServiceRulesFailed", warning);
            } else {
                tracing::warn!("{warning}");
            }
            passes::failed();
            self.request_reload_of_all_rules();
            self.schedule.pause_after_failure();
            return Ok(());
        }
        self.schedule.retry_delay = FIRST_RETRY_DELAY;

        if self.schedule.needs_repair {
            self.finish_repair()?;
        }

        // The proxy is ready when it has loaded the rules of all Services for the first time.
        if !self.watches.are_all_watches_synced() {
            return Ok(());
        }
        let was_ready = self.signals.ready_tx.send_replace(true);
        if !was_ready {
            info!(took = ?started.elapsed(), "the rules and DNS names of all Services are ready");
        }
        Ok(())
    }

    /// Records that the proxy's nftables tables are restored. Also turns the kernel setting
    /// `route_localnet` on again, which was unsafe while the rules were damaged.
    fn finish_repair(&mut self) -> anyhow::Result<()> {
        self.schedule.needs_repair = false;
        if self.has_ipv4_table() {
            loopback::open_loopback()?;
        }
        self.schedule.repair_back_off.repaired(Instant::now());
        if let Some(warning) = self.schedule.repair_back_off.conflict_warning() {
            skiff_client::machine_problems::report("NetworkRulesRemoved", warning);
        }
        Ok(())
    }

    /// Records the newest revisions of Services and EndpointSlices, if the kernel has the rules for
    /// all received changes. `skiffctl trace` uses these revisions to find out whether the proxy
    /// has applied a change.
    fn report_applied_revisions(&self) {
        let is_idle = self.watches.dirty.is_empty() && self.schedule.paused_until.is_none();
        if is_idle && *self.signals.ready_tx.borrow() {
            passes::applied(self.watches.newest_revisions);
        }
    }

    /// Makes the next update load the proxy's whole nftables table in each IP family.
    fn request_reload_of_all_rules(&mut self) {
        for rules in &mut self.tables {
            rules.distrust();
        }
    }

    /// Reads the host's networks and addresses for the nftables table of each IP family. The
    /// families are read concurrently.
    async fn refresh_host_networks(&mut self) {
        join_all(self.tables.iter_mut().map(Rules::refresh_host_networks)).await;
    }

    fn has_ipv4_table(&self) -> bool {
        self.tables.iter().any(|rules| rules.family() == Family::V4)
    }
}

/// Ensures that the host has routes to the cluster IPs that this machine serves itself.
/// `routed_ips` remembers the addresses of the previous call. The kernel is contacted only if the
/// addresses have changed.
async fn ensure_routes_to_local_services(
    tables: &[Rules],
    view: &RwLock<View>,
    routed_ips: &mut Option<Vec<IpAddr>>,
) {
    let mut desired = Vec::new();
    for rules in tables {
        let ips = rules.locally_served_ips(&view.read());
        desired.extend(ips);
    }
    if routed_ips.as_ref() == Some(&desired) {
        return;
    }

    // Remember the desired cluster IPs even if adding their routes fails. A failed attempt is then
    // repeated only after these IPs or the host's network have changed.
    let desired = routed_ips.insert(desired);
    if let Err(err) = host::ensure_local_service_routes(desired).await {
        warn!(
            error = chain(&err),
            "cannot update the routes to the cluster IPs of DNS and the API, so a change of \
             network may stall this host's clients of the API"
        );
    }
}

/// Updates the rules of the Services in `dirty` in one table. If `dirty` is `None`, the lists from
/// the API server are still incomplete, so only the base rules are loaded.
async fn apply_rules_for_ip_family(
    rules: &mut Rules,
    view: &RwLock<View>,
    dirty: Option<BTreeSet<ObjectName>>,
) -> Result<(), NftError> {
    match dirty {
        Some(dirty) => rules.apply(view, dirty).await,
        None => rules.apply_base().await,
    }
}
