//! Keeps the pod network correct while nodes join and leave, and while other software changes the
//! host's network.
//!
//! Setting up routes and rules once is not enough. Each new node needs a route. Besides, existing
//! routes and rules can disappear. systemd-networkd removes routes that it does not know. An
//! interface loses its routes when it goes down. `nft flush ruleset` removes every table. Docker
//! and ufw rebuild their tables.
//!
//! So one loop watches the Nodes, and listens to the kernel, which reports all these changes
//! through netlink. After a change, a *pass* compares the desired state with the observed state,
//! and restores what is missing. There are separate passes for the routes, for the pod network's
//! nftables table, and for the accept rules in the host's firewall. A pass that finds no difference
//! changes nothing, so it does not trigger another pass.
//!
//! Changes often come in bursts, so a pass starts after a short delay. The catch-all route is the
//! exception, and is restored at once. Without it, packets for pods would leave through the default
//! route while the other routes are missing.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use kube::Client;
use kube::runtime::watcher;
use netlink_packet_route::route::RouteMessage;
use skiff_client::{Api, Reflector, chain, machine_problems, warnings};
use skiff_network_host::local_sets::LocalSets;
use skiff_network_host::nft;
use skiff_network_host::notices::{Interest, RouteNotices, TableNotices};
use skiff_network_host::pace::Pace;
use skiff_network_host::route::{self, destination, gateway};
use skiff_util::clock::after;
use skiff_util::ip::{Family, Ips};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::TABLE;
use super::firewall::{Transit, ensure_accept_rules};
use super::netlink::{
    InterfaceAddress, NetworkInterface, ROUTE_PROTOCOL, list_addresses, list_all_routes,
    list_links, list_pod_network_routes,
};
use super::nodes::NodeCache;
use super::probe::{PROBE_PORT, PeerToProbe, Prober, address_to_probe};
use super::routes::{NextHop, Peer, apply_route_step, plan_next_hops, plan_routes};
use super::rules::{ensure_node_sets, load_table};
use super::senders::RoutedSenders;
use super::stack::IpFamilyStack;
use super::tunnel::{ensure_host_address, ensure_tunnel};
use super::veth::{VethPair, ensure_veth_pair, repair_veth_pair};
use super::{NetworkError, PodNetwork, sysctl};

/// Changes to the host's network often come in bursts. Skiff waits this long after the first change
/// before it restores missing routes and rules. It can then handle the whole burst at once.
const BURST_DELAY: Duration = Duration::from_millis(50);

/// The delay before a failed repair is tried again. It doubles after each further failure.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The longest delay between two attempts at a repair that keeps failing.
const LONGEST_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Decides when one part of the pod network, such as its routes, is checked and repaired next.
struct RepairSchedule {
    /// Names the routes or rules that this schedule is for, such as "routes of the pod network".
    /// Used in log messages.
    description: &'static str,
    /// Delays restoring the routes or rules if other software keeps removing them.
    back_off: Pace,
    /// When the routes or rules must next be checked and repaired, or `None` if no check is needed.
    next_pass: Option<Instant>,
    /// The time to wait before a retry, if the next pass fails.
    retry_delay: Duration,
}

impl RepairSchedule {
    /// Creates a timer for checking and repairing one part of the pod network. The first check is
    /// due at once. The network may have changed before the agent subscribed to the kernel's
    /// notifications.
    fn new(description: &'static str) -> Self {
        Self {
            description,
            back_off: Pace::new(description),
            next_pass: Some(Instant::now()),
            retry_delay: FIRST_RETRY_DELAY,
        }
    }

    /// Schedules a repair of the routes or rules, because the kernel has reported a change. Returns
    /// `true` if no repair was scheduled yet and no back-off delays the new repair.
    fn schedule_repair_after_change(&mut self) -> bool {
        let now = Instant::now();
        let end_of_burst = after(now, BURST_DELAY);
        let pass_time = self.back_off.next(now).max(end_of_burst);

        let starts_burst = self.next_pass.is_none() && pass_time == end_of_burst;
        self.schedule_no_later_than(pass_time);
        starts_burst
    }

    /// Schedules a repair of the routes or rules at `time`, unless one is already scheduled for an
    /// earlier time.
    fn schedule_no_later_than(&mut self, time: Instant) {
        if self.next_pass.is_none_or(|scheduled| time < scheduled) {
            self.next_pass = Some(time);
        }
    }

    /// If it is time for the scheduled repair of the routes or rules, clears the scheduled time and
    /// returns `true`. The caller must then do the repair.
    fn take_due_repair(&mut self) -> bool {
        self.next_pass.take_if(|scheduled| *scheduled <= Instant::now()).is_some()
    }

    /// Records the result of checking and repairing the routes or rules, and schedules a retry
    /// after an error. `Ok(true)` means that something had to be restored.
    fn record_repair_result(&mut self, outcome: Result<bool, NetworkError>) {
        match outcome {
            Ok(has_repaired) => {
                self.retry_delay = FIRST_RETRY_DELAY;
                if has_repaired {
                    self.back_off.repaired(Instant::now());
                    if let Some(warning) = self.back_off.conflict_warning() {
                        machine_problems::report("NetworkRulesRemoved", warning);
                    }
                }
            }
            Err(err) => {
                let warning =
                    format!("cannot restore {}, will retry: {}", self.description, chain(&err));
                // A single failure is usually a race with another program, and needs no Event.
                let has_failed_before = self.retry_delay > FIRST_RETRY_DELAY;
                if has_failed_before {
                    machine_problems::warn("PodNetworkFailed", warning);
                } else {
                    warn!("{warning}");
                }
                let retry_time = after(Instant::now(), self.retry_delay);
                self.schedule_no_later_than(retry_time);
                self.retry_delay = (self.retry_delay * 2).min(LONGEST_RETRY_DELAY);
            }
        }
    }
}

/// The state of the routes to other nodes. It is kept from one update of the routing table to the
/// next.
pub(super) struct RoutingState {
    /// The next hop that this process has set for each destination network.
    applied_next_hops: BTreeMap<IpNet, NextHop>,
    /// Finds out which other nodes can be reached only through the tunnel.
    prober: Prober,
}

impl RoutingState {
    pub(super) fn new(node_ips: Ips) -> Self {
        Self { applied_next_hops: BTreeMap::new(), prober: Prober::new(node_ips.primary()) }
    }
}

impl PodNetwork {
    /// Keeps the pod network up to date until `cancel` is triggered.
    ///
    /// This method adds and removes routes when nodes join and leave. It also restores routes,
    /// nftables rules and the accept rules in the host's firewall if other software removes them.
    pub async fn keep(
        &self,
        client: Client,
        cancel: CancellationToken,
    ) -> Result<(), NetworkError> {
        let nodes = Reflector::new(Api::all(client), watcher::Config::default());
        self.reconcile_until_cancelled(nodes, cancel).await
    }

    /// Runs the loop that keeps the pod network up to date. `nodes` is the watch of all Nodes.
    pub(super) async fn reconcile_until_cancelled(
        &self,
        nodes: Reflector<Node>,
        cancel: CancellationToken,
    ) -> Result<(), NetworkError> {
        // Subscribe to the kernel's notifications about routes and nftables, and watch the Nodes.
        let socket_error = |source| NetworkError::Socket { source };
        // A route to any network matters, because an administrator may route it to a pod.
        let all_addresses = |family: Family| IpNet::new_assert(family.unspecified(), 0);
        let interest = Interest {
            protocol: route::POD_PROTOCOL,
            networks: self.config.cluster_cidr.families().map(all_addresses).collect(),
            comes_and_goes: |name| VethPair::key_in_interface_name(name).is_some(),
        };
        let mut route_notices = RouteNotices::subscribe(interest).map_err(socket_error)?;
        let mut table_notices = TableNotices::subscribe(TABLE).map_err(socket_error)?;
        let mut nodes = nodes.logging(warnings!());

        let mut node_cache = NodeCache::default();
        let mut routing = RoutingState::new(self.config.node_ips);
        let mut transit = Transit::NotNeeded;

        let mut route_repair = RepairSchedule::new("routes of the pod network");
        let mut table_repair = RepairSchedule::new("rules of table skiff-network");
        let mut firewall_repair =
            RepairSchedule::new("the pods' accept rules in the host's firewall");

        // `PodNetwork::open` has already loaded the nftables table. So schedule a reload only if
        // the table has been removed since then.
        table_repair.next_pass = None;
        for family in self.config.cluster_cidr.families() {
            let listing = nft::observe(&["list", "chain", family.nft(), TABLE, "saved"]).await?;
            if listing.is_none() {
                table_repair.schedule_repair_after_change();
            }
        }

        loop {
            // Wait until a Node or the host's network changes, or until the earliest scheduled
            // repair is due. Every branch of the `select!` is cancel-safe. Repairs run outside it,
            // so they are never interrupted.
            let pass_times =
                [route_repair.next_pass, table_repair.next_pass, firewall_repair.next_pass];
            let first_pass_time = pass_times.into_iter().flatten().min();
            let mut nodes_changed = false;
            tokio::select! {
                () = cancel.cancelled() => return Ok(()),
                change = nodes.next() => nodes_changed = node_cache.apply_change(change),
                () = routing.prober.run_until_tunnel_peers_change() => nodes_changed = true,
                notice = route_notices.changed() => {
                    notice.map_err(socket_error)?;
                    let starts_burst = route_repair.schedule_repair_after_change();
                    if starts_burst {
                        self.restore_catch_all_routes().await;
                    }
                }
                notice = table_notices.changed() => {
                    let changed_tables = notice.map_err(socket_error)?;
                    if changed_tables.own {
                        table_repair.schedule_repair_after_change();
                    }
                    if changed_tables.others {
                        firewall_repair.schedule_repair_after_change();
                    }
                }
                () = skiff_util::clock::sleep_until(first_pass_time) => {}
            }

            // Update the routes at once when the Nodes have changed. Such an update is not a repair
            // of damage, so report `false` to the repair schedules. Otherwise they would start a
            // back-off.
            if nodes_changed {
                let outcome = self.sync_routes(&node_cache, &mut routing).await;
                route_repair.record_repair_result(outcome.map(|_| false));

                // As soon as there is a second node, pod traffic may pass through this node.
                if transit == Transit::NotNeeded && node_cache.peers().len() > 1 {
                    transit = Transit::Needed;
                    let outcome = ensure_accept_rules(self.config.cluster_cidr, transit).await;
                    firewall_repair.record_repair_result(outcome.map(|_| false));
                }
            }

            // Repair the routes, the nftables table and the firewall rules, each only if its
            // scheduled time has come.
            if route_repair.take_due_repair() {
                let outcome = self.sync_routes(&node_cache, &mut routing).await;
                route_repair.record_repair_result(outcome);
            }
            if table_repair.take_due_repair() {
                let outcome = self.reload_nftables_tables().await;
                table_repair.record_repair_result(outcome);
            }
            if firewall_repair.take_due_repair() {
                let outcome = ensure_accept_rules(self.config.cluster_cidr, transit).await;
                firewall_repair.record_repair_result(outcome);
            }
        }
    }

    /// Restores the `unreachable` route for the cluster CIDR in each IP family. This route rejects
    /// packets for pod addresses that have no more specific route. Errors are only logged, because
    /// the next update of the routes tries again.
    async fn restore_catch_all_routes(&self) {
        for stack in &self.stacks {
            if let Err(err) = stack.ensure_catch_all_route(&self.netlink).await {
                warn!(
                    error = chain(&err),
                    "cannot restore the catch-all route of the pod network, which rejects \
                     packets for pod addresses that have no other route"
                );
            }
        }
    }

    /// Loads the pod network's nftables tables into the kernel again. On success, returns
    /// `Ok(true)`, which means that something was repaired. The value is never `false`, because the
    /// rules are replaced without comparing them first.
    async fn reload_nftables_tables(&self) -> Result<bool, NetworkError> {
        for stack in &self.stacks {
            let table = stack.table.lock().await;
            load_table(&table).await?;
        }
        Ok(true)
    }

    /// Reconciles the routes to all pods, both on this node and on other nodes. Returns whether
    /// anything had to be repaired.
    pub(super) async fn sync_routes(
        &self,
        node_cache: &NodeCache,
        routing: &mut RoutingState,
    ) -> Result<bool, NetworkError> {
        // Repair the connections to this node's own pods. An error is returned only at the end,
        // so that one failing pod or IP family does not affect the others.
        let links = list_links(&self.netlink).await?;
        let mut outcome = self.repair_veth_pairs(&links).await;

        // Find the node's usable addresses. An address is usable only if its interface is up.
        let mut local_addresses = list_addresses(&self.netlink).await?;
        local_addresses
            .retain(|address| links.iter().any(|link| link.index == address.link && link.up));

        for stack in &self.stacks {
            let family_outcome =
                self.sync_ip_family(stack, node_cache, &local_addresses, routing).await;
            outcome = combine_repair_results(outcome, family_outcome);
        }
        outcome
    }

    /// Reconciles the kernel settings, addresses and routes of one IP family. Returns whether
    /// anything had to be repaired.
    async fn sync_ip_family(
        &self,
        stack: &IpFamilyStack,
        node_cache: &NodeCache,
        local_addresses: &[InterfaceAddress],
        routing: &mut RoutingState,
    ) -> Result<bool, NetworkError> {
        // Restore the `unreachable` route that rejects packets for pod addresses without another
        // route. Also make sure that the kernel forwards packets.
        let mut has_repaired = stack.ensure_catch_all_route(&self.netlink).await?;
        has_repaired |= sysctl::forwarding_setting(stack.family).apply()?;

        // Check that the node still has the address that it uses to reach other nodes.
        let node_ips = self.config.node_ips;
        let node_ip = node_ips.get(stack.family).unwrap_or(node_ips.primary());
        let has_node_ip = local_addresses.iter().any(|address| address.net.addr() == node_ip);
        self.ensure_fallback_node_address(stack, has_node_ip, local_addresses).await?;

        // Copy the node's current addresses and the host's routes into the nftables table. An error
        // here, such as a table that is missing for a moment, must not delay the routes. So the
        // error is returned only at the end of this function.
        let routes = list_all_routes(&self.netlink, stack.family).await?;
        let address_sets_result = stack.ensure_local_address_sets(LocalSets::of(&routes)).await;
        let senders_result = stack.ensure_routed_senders(RoutedSenders::of(&routes)).await;

        // Update the routes to other nodes only if this node's address is on an interface that is
        // up. Otherwise no other node can be reached. When the address or the interface returns,
        // the kernel's notification triggers a new update.
        if node_cache.has_all_nodes() && has_node_ip {
            has_repaired |= self
                .sync_routes_to_peers(stack, node_cache, local_addresses, routes, routing)
                .await?;
        }

        address_sets_result?;
        senders_result?;
        Ok(has_repaired)
    }

    /// Makes sure that the node has an IP address for reaching its own pods. If the node has no
    /// usable InternalIP in this IP family, a fallback address is added. `has_node_ip` says whether
    /// the InternalIP is on an interface that is up.
    async fn ensure_fallback_node_address(
        &self,
        stack: &IpFamilyStack,
        has_node_ip: bool,
        local_addresses: &[InterfaceAddress],
    ) -> Result<(), NetworkError> {
        let Some(node_ip) = self.config.node_ips.get(stack.family) else {
            // The node has no InternalIP of this family, but it needs an address to reach its
            // own pods. It uses the first address of its podCIDR.
            let first_address = stack.pod_cidr.network();
            return ensure_host_address(&self.netlink, first_address, local_addresses).await;
        };

        // If the node is not connected to any network, give it the constant address
        // `Family::offline` in place of its InternalIP.
        let is_primary_family = stack.family == self.config.node_ips.family();
        let is_offline = !has_node_ip || node_ip.is_loopback();
        if is_primary_family && is_offline {
            ensure_host_address(&self.netlink, stack.family.offline(), local_addresses).await?;
        }
        Ok(())
    }

    /// Reconciles the routes to the pods of other nodes, in one IP family. `routes` contains all
    /// existing routes of that family. Returns whether any route had to be changed.
    async fn sync_routes_to_peers(
        &self,
        stack: &IpFamilyStack,
        node_cache: &NodeCache,
        local_addresses: &[InterfaceAddress],
        routes: Vec<RouteMessage>,
        routing: &mut RoutingState,
    ) -> Result<bool, NetworkError> {
        let family = stack.family;
        let RoutingState { applied_next_hops, prober } = routing;

        // Observe: separate the pod network's routes from the host's other routes.
        let (observed, host_routes): (Vec<_>, Vec<_>) = routes
            .into_iter()
            .filter(route::is_main)
            .partition(|route| route.header.protocol == ROUTE_PROTOCOL);

        // Plan: choose the next hop for each node's podCIDR, and compare with the observed routes.
        let mut desired =
            self.desired_next_hops(family, node_cache, local_addresses, &observed, prober).await;
        remove_conflicts_with_host_routes(&mut desired, &host_routes, &observed, applied_next_hops);

        // Tell nftables which nodes pods can reach without masquerading, and which machines are
        // nodes. Do this first, so that a new node can connect even if the tunnel fails.
        let direct_node_ips = self.directly_reachable_node_ips(family, node_cache, &desired);
        let all_node_ips = node_cache.node_ips(family);
        let node_sets_result =
            ensure_node_sets(&mut *stack.table.lock().await, direct_node_ips, all_node_ips).await;

        let tunnel = self.ensure_tunnel_if_needed(&desired, local_addresses).await?;
        let steps = plan_routes(&desired, &observed, applied_next_hops, stack.cluster_cidr);
        let has_changes = !steps.is_empty();

        // Apply all planned route changes, and keep only the first error. In this way, one
        // unreachable node does not affect the routes to other nodes.
        let mut steps_result = Ok(());
        for step in steps {
            let result = apply_route_step(&self.netlink, step, tunnel.as_ref()).await;
            steps_result = steps_result.and(result);
        }

        // If all route changes have succeeded, remember their next hops for the next update of the
        // routes.
        node_sets_result?;
        steps_result?;
        applied_next_hops.retain(|net, _| Family::of(*net) != family);
        applied_next_hops.extend(desired);
        Ok(has_changes)
    }

    /// Sets up the VXLAN tunnel if one of the desired routes uses it. Returns the tunnel's
    /// interface, or `None` if no route needs the tunnel.
    async fn ensure_tunnel_if_needed(
        &self,
        desired: &BTreeMap<IpNet, NextHop>,
        local_addresses: &[InterfaceAddress],
    ) -> Result<Option<NetworkInterface>, NetworkError> {
        let is_needed = desired.values().any(|next_hop| matches!(next_hop, NextHop::Tunnel(_)));
        if !is_needed {
            return Ok(None);
        }

        let node_ip = self.config.node_ips.primary();
        let pod_cidr = self.config.pod_cidr;
        let tunnel =
            ensure_tunnel(&self.netlink, node_ip, pod_cidr, self.mtu, local_addresses).await?;
        Ok(Some(tunnel))
    }

    /// Returns the addresses of this node and of all nodes that are not reached through the tunnel.
    fn directly_reachable_node_ips(
        &self,
        family: Family,
        node_cache: &NodeCache,
        next_hops: &BTreeMap<IpNet, NextHop>,
    ) -> BTreeSet<IpAddr> {
        let mut direct_ips = node_cache.node_ips(family);
        for peer in node_cache.peers() {
            if let Some(pod_cidr) = peer.pod_cidr.get(family)
                && let Some(NextHop::Tunnel(_)) = next_hops.get(&pod_cidr)
                && let Some(peer_ip) = peer.ips.get(family)
            {
                direct_ips.remove(&peer_ip);
            }
        }
        direct_ips.extend(self.config.node_ips.get(family));
        direct_ips
    }

    /// Returns the desired next hop for each destination network of one IP family, and tells
    /// `prober` which nodes to probe. Probes run only in the primary IP family, but their results
    /// apply to both families.
    async fn desired_next_hops(
        &self,
        family: Family,
        node_cache: &NodeCache,
        local_addresses: &[InterfaceAddress],
        observed: &[RouteMessage],
        prober: &mut Prober,
    ) -> BTreeMap<IpNet, NextHop> {
        let node_ips = self.config.node_ips;
        let mut peers = node_cache.peers();
        peers.retain(|peer| !self.is_this_node_with_old_address(peer));

        // Probe the other nodes, to find out whether direct routes to them work.
        let mut desired = BTreeMap::new();
        if family == node_ips.family() {
            warn_if_address_is_shared(node_ips.primary(), &peers);
            let unprobed_next_hops = plan_next_hops(family, &peers, node_ips, local_addresses);
            let ProbePlan { peers_to_probe, probe_routes } =
                plan_node_connectivity_probes(unprobed_next_hops, observed);
            if let Err(error) = prober.set_nodes_to_probe(peers_to_probe).await {
                let warning = format!(
                    "the agent cannot open UDP port {PROBE_PORT}, so it cannot test whether other \
                     nodes need the tunnel (VXLAN): {error}. Stop the program that uses this port"
                );
                machine_problems::warn("ProbePortUnavailable", warning);
            }
            desired = probe_routes;
        }

        // So far, `desired` has direct routes to the target addresses of the test datagrams. Keep
        // such a route only if that node's pods are reached through the VXLAN tunnel. Later tests
        // can then bypass the tunnel.
        let tunnel_peers = prober.peers_needing_tunnel();
        desired.retain(|net, _| tunnel_peers.values().any(|address| *address == Some(net.addr())));

        // Mark the nodes that need the VXLAN tunnel according to a network test. Then choose the
        // next hop for each node's podCIDR.
        let mut probed_peers = BTreeSet::new();
        for mut peer in peers {
            if peer.ips.iter().any(|ip| tunnel_peers.contains_key(&ip)) {
                peer.needs_tunnel = true;
            }
            probed_peers.insert(peer);
        }
        desired.extend(plan_next_hops(family, &probed_peers, node_ips, local_addresses));
        desired
    }

    /// Returns whether `peer` is this node's own Node object with a previous address of the node.
    /// Such an object must not be mistaken for another node.
    fn is_this_node_with_old_address(&self, peer: &Peer) -> bool {
        peer.pod_cidr.primary() == self.config.pod_cidr.primary()
            && peer.ips.primary() != self.config.node_ips.primary()
    }

    /// Restores the veth pairs of attached pods that were deleted or have lost their route. Returns
    /// whether any pair needed a repair.
    async fn repair_veth_pairs(&self, links: &[NetworkInterface]) -> Result<bool, NetworkError> {
        // Usually no veth pair is missing or lacks its route. Check that first without taking the
        // lock, so that pods can still be attached and detached.
        if self.find_unrouted_veth_pairs(links).await?.is_empty()
            && self.find_deleted_veth_pairs(links).is_empty()
        {
            return Ok(false);
        }

        // A veth pair also looks broken while it is being attached or detached. So wait until no
        // such operation is running, and list the interfaces again.
        let _repair_guard = self.veth_repair_lock.write().await;
        let links = list_links(&self.netlink).await?;

        // Try to repair each broken veth pair, even if an earlier repair has failed.
        let mut outcome = Ok(false);
        for UnroutedVethPair { node_end, key, pod_ips } in
            self.find_unrouted_veth_pairs(&links).await?
        {
            let result = repair_veth_pair(&self.netlink, key, node_end, pod_ips).await;
            outcome = combine_repair_results(outcome, result.map(|()| true));
        }
        for DeletedVethPair { uid, namespace, pod_ips } in self.find_deleted_veth_pairs(&links) {
            warn!(pod = uid, "the pod's interface was deleted, creating it again");
            let pair = VethPair::for_pod(&uid);
            let result =
                ensure_veth_pair(&self.netlink, &pair, &uid, namespace, pod_ips, self.mtu).await;
            outcome = combine_repair_results(outcome, result.map(|()| true));
        }
        outcome
    }

    /// Returns the veth pairs among `links` that lack a route from the node to one of the pod's
    /// addresses.
    async fn find_unrouted_veth_pairs<'a>(
        &self,
        links: &'a [NetworkInterface],
    ) -> Result<Vec<UnroutedVethPair<'a>>, NetworkError> {
        let mut routed_networks: Vec<IpNet> = Vec::new();
        for stack in &self.stacks {
            let routes = list_pod_network_routes(&self.netlink, stack.family).await?;
            routed_networks.extend(routes.iter().filter_map(destination));
        }

        let mut unrouted = Vec::new();
        for link in links {
            let Some(key) = VethPair::key_in_interface_name(&link.name) else { continue };
            let Some(pod_ips) = self.assigned_addresses(key) else { continue };
            let lacks_route = pod_ips.iter().any(|ip| !routed_networks.contains(&IpNet::from(ip)));
            if lacks_route {
                unrouted.push(UnroutedVethPair { node_end: link, key, pod_ips });
            }
        }
        Ok(unrouted)
    }

    /// Returns the attached pods whose sandbox is still running, but whose veth pair is missing
    /// from `links`.
    fn find_deleted_veth_pairs(&self, links: &[NetworkInterface]) -> Vec<DeletedVethPair> {
        let attached_pods = self.attached_pods.lock();
        let mut deleted = Vec::new();
        for (uid, namespace) in attached_pods.iter() {
            let pair = VethPair::for_pod(uid);
            if links.iter().any(|link| link.name == pair.name) {
                continue;
            }

            // Skip the pod if its sandbox has exited, because it then needs no new veth pair.
            let Some(namespace) = namespace.reopen() else { continue };
            let Some(pod_ips) = self.assigned_addresses(&pair.key) else { continue };
            deleted.push(DeletedVethPair { uid: uid.clone(), namespace, pod_ips });
        }
        deleted
    }
}

/// A pod's veth pair that exists, but lacks the route from the node to the pod.
struct UnroutedVethPair<'a> {
    /// The end of the veth pair that is in the node's network namespace.
    node_end: &'a NetworkInterface,
    /// The key of the veth pair, which identifies the pod.
    key: &'a str,
    pod_ips: Ips,
}

/// The data that is needed to create the deleted veth pair of a running pod again.
struct DeletedVethPair {
    /// The UID of the pod.
    uid: String,
    /// The open file that refers to the pod's network namespace.
    namespace: File,
    pod_ips: Ips,
}

/// The nodes whose network paths must be probed, and the routes that the probes may need.
struct ProbePlan {
    /// The nodes to probe, by their InternalIPs.
    peers_to_probe: BTreeMap<IpAddr, PeerToProbe>,
    /// For each tested node, a direct route to the target address of the test datagrams. These
    /// routes let the datagrams bypass the VXLAN tunnel.
    probe_routes: BTreeMap<IpNet, NextHop>,
}

/// Plans the tests that find out which other nodes can receive pod traffic without the VXLAN
/// tunnel.
///
/// `next_hops` says how each node's podCIDR would be reached if nothing were tested: directly or
/// through the tunnel. Only the direct routes need a test. `observed` contains the pod network's
/// existing routes.
fn plan_node_connectivity_probes(
    next_hops: BTreeMap<IpNet, NextHop>,
    observed: &[RouteMessage],
) -> ProbePlan {
    let mut peers_to_probe = BTreeMap::new();
    let mut probe_routes = BTreeMap::new();
    for (pod_cidr, next_hop) in next_hops {
        match next_hop {
            // It is already certain that this node uses the VXLAN tunnel. So no test is needed, and
            // the other node is only told to use the tunnel too.
            NextHop::Tunnel(end) => {
                let peer = PeerToProbe { probe_address: None, has_failed_before: false };
                peers_to_probe.insert(end.node_ip, peer);
            }
            NextHop::Direct { address: peer_ip, .. } => {
                let target_ip = address_to_probe(pod_cidr);
                let target_net = IpNet::from(target_ip);

                // A route to the single address `target_ip` is added only after a test of that
                // address has failed. So if the route exists, a restarted agent knows that the
                // earlier test failed.
                let has_failed_before = observed.iter().any(|route| {
                    destination(route) == Some(target_net) && gateway(route) == Some(peer_ip)
                });

                let peer = PeerToProbe { probe_address: Some(target_ip), has_failed_before };
                peers_to_probe.insert(peer_ip, peer);
                probe_routes.insert(target_net, next_hop);
            }
        }
    }
    ProbePlan { peers_to_probe, probe_routes }
}

/// Keeps Skiff from overriding the host's own routes. If the host has a route to a network and
/// Skiff has none yet, that network is removed from `desired`.
fn remove_conflicts_with_host_routes(
    desired: &mut BTreeMap<IpNet, NextHop>,
    host_routes: &[RouteMessage],
    observed: &[RouteMessage],
    applied_next_hops: &BTreeMap<IpNet, NextHop>,
) {
    for net in host_routes.iter().filter_map(destination) {
        let had_pod_route = applied_next_hops.contains_key(&net)
            || observed.iter().any(|route| destination(route) == Some(net));
        if had_pod_route {
            continue;
        }

        let was_desired = desired.remove(&net).is_some();
        if was_desired {
            let warning = format!(
                "this machine has its own route to another node's pods ({net}), so Skiff adds \
                 none; delete that route if the pods are unreachable"
            );
            machine_problems::warn("ConflictingRoute", warning);
        }
    }
}

/// Logs a warning and reports an Event if more than one Node has this node's address.
fn warn_if_address_is_shared(node_ip: IpAddr, peers: &BTreeSet<Peer>) {
    let nodes_with_address = peers.iter().filter(|peer| peer.ips.primary() == node_ip).count();
    if nodes_with_address > 1 {
        let warning = format!(
            "another Node has the same address as this node ({node_ip}), so this node cannot \
             reach the pods of that Node; give each machine its own address with --node-ip, or \
             delete the Node of a machine that no longer exists"
        );
        machine_problems::warn("DuplicateNodeAddress", warning);
    }
}

/// Combines the results of two attempts to repair routes or interfaces of the pod network. Returns
/// the first error, if there is one. Otherwise returns whether either attempt had to change
/// something.
fn combine_repair_results(
    earlier: Result<bool, NetworkError>,
    later: Result<bool, NetworkError>,
) -> Result<bool, NetworkError> {
    let has_repaired_earlier = earlier?;
    let has_repaired_later = later?;
    Ok(has_repaired_earlier || has_repaired_later)
}
