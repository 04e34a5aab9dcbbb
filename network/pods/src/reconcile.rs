//! Restores the pod network when other programs change the host's network.
//!
//! systemd-networkd removes unknown routes, a link that goes down loses its routes,
//! `nft flush ruleset` removes every table, and Docker and ufw rebuild theirs. Netlink
//! reports all these changes. Each pass compares and restores what is missing; a pass
//! without differences changes nothing, so it does not trigger itself.
//!
//! While routes are missing, packets for pods must not leave by the default route. So
//! the catch-all route is restored at once, and everything else after the burst of
//! changes.

use std::collections::BTreeMap;
use std::fs::File;
use std::time::Duration;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use kube::Client;
use kube::runtime::watcher;
use netlink_packet_route::route::RouteMessage;
use skiff_client::{Api, Reflector, chain, warnings};
use skiff_clock::after;
use skiff_hostnet::local_sets::LocalSets;
use skiff_hostnet::nft;
use skiff_hostnet::notices::{Interest, RouteNotices, TableNotices};
use skiff_hostnet::pace::Pace;
use skiff_hostnet::route::{self, destination, gateway};
use skiff_ip::{Family, Ips};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::TABLE;
use super::firewall::ensure_accepts;
use super::netlink::{
    InterfaceAddress, Link, ROUTE_PROTOCOL, addresses, all_routes, links, our_routes,
};
use super::nodes::NodeView;
use super::probe::{PROBE_PORT, Prober, probe_address};
use super::routes::{NextHop, Peer, apply_step, plan_next_hops, plan_routes};
use super::rules::{plan_nodes, plan_table};
use super::stack::Stack;
use super::tunnel::{ensure_host_address, ensure_tunnel};
use super::veth::{VethPair, ensure_veth_pair, repair_veth_pair};
use super::{NetworkError, PodNetwork, sysctl};

/// Delay between the first change of a burst and the pass.
const QUIET: Duration = Duration::from_millis(50);

/// Delay after a failed pass; doubled after each further failure, up to the maximum.
const RETRY_DELAY: Duration = Duration::from_secs(2);
const LONGEST_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Schedule of one reconciled part.
struct Keeping {
    what: &'static str,
    pace: Pace,
    due: Option<Instant>,
    retry_delay: Duration,
}

impl Keeping {
    /// Starts with a pass, since changes may have happened before the subscription.
    fn new(what: &'static str) -> Self {
        let pace = Pace::new(what);
        Self { what, pace, due: Some(Instant::now()), retry_delay: RETRY_DELAY }
    }

    /// Notes a change. Returns true for the first one of a burst.
    fn notice(&mut self) -> bool {
        let now = Instant::now();
        let next = self.pace.next(now).max(after(now, QUIET));
        let first = self.due.is_none() && next == after(now, QUIET);
        self.due = Some(self.due.map_or(next, |at| at.min(next)));
        first
    }

    /// Whether a pass is due.
    fn begin(&mut self) -> bool {
        self.due.take_if(|at| *at <= Instant::now()).is_some()
    }

    /// Notes the result of a pass: whether something was restored.
    fn end(&mut self, mended: Result<bool, NetworkError>) {
        match mended {
            Ok(mended) => {
                self.retry_delay = RETRY_DELAY;
                if mended {
                    self.pace.repaired(Instant::now());
                }
            }
            Err(err) => {
                warn!(error = chain(&err), "cannot restore {}, will retry", self.what);
                let next = after(Instant::now(), self.retry_delay);
                self.due = Some(self.due.map_or(next, |at| at.min(next)));
                self.retry_delay = (self.retry_delay * 2).min(LONGEST_RETRY_DELAY);
            }
        }
    }
}

/// State of the routes to other nodes between passes.
pub(super) struct Routing {
    /// The next hops that this process has set.
    laid: BTreeMap<IpNet, NextHop>,
    prober: Prober,
}

impl Routing {
    pub(super) fn new(own: Ips) -> Self {
        Self { laid: BTreeMap::new(), prober: Prober::new(own.primary()) }
    }
}

impl PodNetwork {
    /// Reconciles routes, rules and the accept rules in the host's firewall for the
    /// current nodes, until cancelled.
    pub async fn keep(
        &self,
        client: Client,
        cancel: CancellationToken,
    ) -> Result<(), NetworkError> {
        self.keep_for(Reflector::new(Api::all(client), watcher::Config::default()), cancel).await
    }

    pub(super) async fn keep_for(
        &self,
        nodes: Reflector<Node>,
        cancel: CancellationToken,
    ) -> Result<(), NetworkError> {
        let socket = |source| NetworkError::Socket { source };
        let interest = Interest {
            protocol: route::POD_PROTOCOL,
            networks: self.config.cluster_cidr.iter().collect(),
            comes_and_goes: |name| VethPair::key_in_name(name).is_some(),
        };
        let mut route_notices = RouteNotices::subscribe(interest).map_err(socket)?;
        let mut table_notices = TableNotices::subscribe(TABLE).map_err(socket)?;
        let mut nodes = nodes.logging(warnings!());
        let mut view = NodeView::default();
        let mut transit = false;
        let mut routing = Routing::new(self.config.node_ips);
        let mut routes = Keeping::new("routes of the pod network");
        let mut table = Keeping::new("rules of table skiff-network");
        let mut firewall = Keeping::new("the pods' accept rules in the host's firewall");
        // The table was loaded at the start, but may have been removed.
        table.due = None;
        for family in self.config.cluster_cidr.families() {
            if nft::observe(&["list", "chain", family.nft(), TABLE, "saved"]).await?.is_none() {
                table.notice();
            }
        }
        loop {
            let next = [routes.due, table.due, firewall.due].into_iter().flatten().min();
            let mut nodes_changed = false;
            // Every arm is cancel-safe. A pass, once begun, finishes.
            tokio::select! {
                () = cancel.cancelled() => return Ok(()),
                change = nodes.next() => nodes_changed = view.observe(change),
                () = routing.prober.changed() => nodes_changed = true,
                changed = route_notices.changed() => {
                    changed.map_err(socket)?;
                    if routes.notice() {
                        for stack in &self.stacks {
                            if let Err(err) = stack.ensure_catch_all(&self.node).await {
                                warn!(error = chain(&err), "no catch-all route");
                            }
                        }
                    }
                }
                touched = table_notices.changed() => {
                    let touched = touched.map_err(socket)?;
                    if touched.own {
                        table.notice();
                    }
                    if touched.others {
                        firewall.notice();
                    }
                }
                () = skiff_clock::sleep_until(next) => {}
            }
            if nodes_changed {
                let synced = self.sync_routes(&view, &mut routing).await;
                // Changes caused by nodes do not count as repairs.
                routes.end(synced.map(|_| false));
                if !transit && view.peers().len() > 1 {
                    transit = true;
                    firewall
                        .end(ensure_accepts(self.config.cluster_cidr, true).await.map(|_| false));
                }
            }
            if routes.begin() {
                routes.end(self.sync_routes(&view, &mut routing).await);
            }
            if table.begin() {
                table.end(self.reload_tables().await);
            }
            if firewall.begin() {
                firewall.end(ensure_accepts(self.config.cluster_cidr, transit).await);
            }
        }
    }

    /// Loads our tables again.
    async fn reload_tables(&self) -> Result<bool, NetworkError> {
        for stack in &self.stacks {
            let table = stack.table.lock().await;
            nft::apply(plan_table(&table)).await?;
        }
        Ok(true)
    }

    /// One pass over all routes to pods. Returns whether something was missing.
    pub(super) async fn sync_routes(
        &self,
        view: &NodeView,
        routing: &mut Routing,
    ) -> Result<bool, NetworkError> {
        let links = links(&self.node).await?;
        // One pod or family that fails must not affect the others.
        let mut outcome = self.repair_veth_pairs(&links).await;
        // Only addresses of links that are up can be used.
        let is_up = |index| links.iter().any(|link: &Link| link.index == index && link.up);
        let mut local = addresses(&self.node).await?;
        local.retain(|address| is_up(address.link));
        for stack in &self.stacks {
            let mended = self.sync_family(stack, view, &local, routing).await;
            outcome = outcome.and_then(|earlier| Ok(earlier | mended?));
        }
        outcome
    }

    async fn sync_family(
        &self,
        stack: &Stack,
        view: &NodeView,
        local: &[InterfaceAddress],
        Routing { laid, prober }: &mut Routing,
    ) -> Result<bool, NetworkError> {
        let Stack { family, cluster_cidr, .. } = *stack;
        let node = &self.node;
        let own = self.config.node_ips;
        let mut mended = stack.ensure_catch_all(node).await?;
        mended |= sysctl::forwarding(family).apply()?;
        let needed = own.get(family).unwrap_or(own.primary());
        let has_needed = local.iter().any(|address| address.net.addr() == needed);
        if own.get(family).is_none() {
            ensure_host_address(node, stack.pod_cidr.network(), local).await?;
        } else if family == own.family() && (!has_needed || needed.is_loopback()) {
            ensure_host_address(node, family.offline(), local).await?;
        }
        let routes = all_routes(node, family).await?;
        // The table may be missing for a moment, which must not delay the routes.
        let has_local = stack.ensure_local(LocalSets::of(&routes)).await;
        // Without its address or link this node reaches no other node. Netlink reports
        // when either returns.
        if !view.is_listed() || !has_needed {
            return has_local.map(|()| mended);
        }
        let (observed, foreign): (Vec<_>, Vec<_>) = (routes.into_iter())
            .filter(route::is_main)
            .partition(|route| route.header.protocol == ROUTE_PROTOCOL);
        let mut desired = self.next_hops(family, view, local, &observed, prober).await;
        // A route that the host had before ours stays.
        for net in foreign.iter().filter_map(destination) {
            let was_ours = laid.contains_key(&net)
                || observed.iter().any(|route| destination(route) == Some(net));
            if !was_ours && desired.remove(&net).is_some() {
                warn!(%net, "this machine has its own route to a node's pods; delete it if they do not answer");
            }
        }
        let mut tunnel = None;
        if desired.values().any(|next_hop| matches!(next_hop, NextHop::Tunnel(_))) {
            let pod_cidr = self.config.pod_cidr;
            tunnel = Some(ensure_tunnel(node, own.primary(), pod_cidr, self.mtu, local).await?);
        }
        let steps = plan_routes(&desired, &observed, laid, cluster_cidr);
        mended |= !steps.is_empty();
        let mut first_failure = Ok(());
        for step in steps {
            // One unreachable node must not affect the others.
            first_failure = first_failure.and(apply_step(node, step, tunnel.as_ref()).await);
        }
        let mut addresses = view.addresses(family);
        for peer in view.peers() {
            let next_hop = peer.pod_cidr.get(family).and_then(|net| desired.get(&net));
            if let (Some(NextHop::Tunnel(_)), Some(ip)) = (next_hop, peer.ips.get(family)) {
                addresses.remove(&ip);
            }
        }
        addresses.extend(own.get(family));
        let mut table = stack.table.lock().await;
        if table.nodes != addresses {
            nft::apply(plan_nodes(family, &addresses)).await?;
            table.nodes = addresses;
        }
        first_failure?;
        laid.retain(|net, _| Family::of(*net) != family);
        laid.extend(desired);
        has_local.map(|()| mended)
    }

    /// The desired next hops of one family. Probes run in the primary family, and their
    /// verdicts apply to both.
    async fn next_hops(
        &self,
        family: Family,
        view: &NodeView,
        local: &[InterfaceAddress],
        observed: &[RouteMessage],
        prober: &mut Prober,
    ) -> BTreeMap<IpNet, NextHop> {
        let own = self.config.node_ips;
        let mut peers = view.peers();
        // The own Node may still show an earlier address.
        peers.retain(|peer| {
            peer.pod_cidr.primary() != self.config.pod_cidr.primary()
                || peer.ips.primary() == own.primary()
        });
        let mut paths = BTreeMap::new();
        let mut desired = BTreeMap::new();
        if family == own.family() {
            if peers.iter().filter(|peer| peer.ips.primary() == own.primary()).count() > 1 {
                warn!(
                    address = %own.primary(),
                    "another Node has this address, so its pods are unreachable; give each \
                     machine its own with --node-ip, or delete the Node of one that is gone"
                );
            }
            for (net, next_hop) in plan_next_hops(family, &peers, own, local) {
                let address = match next_hop {
                    NextHop::Direct { address, .. } => address,
                    NextHop::Tunnel(end) => {
                        paths.insert(end.node, (None, false));
                        continue;
                    }
                };
                let target = probe_address(net);
                let has_failed = observed.iter().any(|route| {
                    destination(route) == Some(target.into()) && gateway(route) == Some(address)
                });
                paths.insert(address, (Some(target), has_failed));
                desired.insert(IpNet::from(target), next_hop);
            }
            if let Err(error) = prober.follow(paths).await {
                warn!(%error, port = PROBE_PORT, "cannot probe whether this subnet needs the tunnel");
            }
        }
        let failed = prober.tunnelled();
        desired.retain(|net, _| failed.values().any(|target| *target == Some(net.addr())));
        let peers = peers.into_iter().map(|peer| Peer {
            needs_tunnel: peer.needs_tunnel || peer.ips.iter().any(|ip| failed.contains_key(&ip)),
            ..peer
        });
        desired.extend(plan_next_hops(family, &peers.collect(), own, local));
        desired
    }

    /// Restores veth pairs that are deleted or lack a route. Returns whether there were
    /// any.
    async fn repair_veth_pairs(&self, links: &[Link]) -> Result<bool, NetworkError> {
        if self.unrouted_veth_pairs(links).await?.is_empty()
            && self.deleted_veth_pairs(links).is_empty()
        {
            return Ok(false);
        }
        // A pair that is being attached or detached looks the same.
        let _nobody_plugs = self.plugging.write().await;
        let links = super::netlink::links(&self.node).await?;
        let mut outcome = Ok(false);
        for (link, key, ips) in self.unrouted_veth_pairs(&links).await? {
            let repaired = repair_veth_pair(&self.node, key, link, ips).await;
            outcome = outcome.and(repaired).map(|()| true);
        }
        for (uid, namespace, ips) in self.deleted_veth_pairs(&links) {
            warn!(pod = uid, "the pod's interface was deleted, creating it again");
            let pair = VethPair::of(&uid);
            let created = ensure_veth_pair(&self.node, &pair, &uid, namespace, ips, self.mtu).await;
            outcome = outcome.and(created).map(|()| true);
        }
        outcome
    }

    /// Pairs of attached pods without a route, with keys and addresses.
    async fn unrouted_veth_pairs<'a>(
        &self,
        links: &'a [Link],
    ) -> Result<Vec<(&'a Link, &'a str, Ips)>, NetworkError> {
        let mut routed = Vec::new();
        for stack in &self.stacks {
            routed
                .extend(our_routes(&self.node, stack.family).await?.iter().filter_map(destination));
        }
        let loose = links.iter().filter_map(|link| {
            let key = VethPair::key_in_name(&link.name)?;
            let ips = self.held(key)?;
            ips.iter().any(|ip| !routed.contains(&ip.into())).then_some((link, key, ips))
        });
        Ok(loose.collect())
    }

    /// Attached pods whose sandbox runs without a pair: UID, namespace and addresses.
    fn deleted_veth_pairs(&self, links: &[Link]) -> Vec<(String, File, Ips)> {
        let attached = self.attached.lock();
        let deleted = attached.iter().filter_map(|(uid, namespace)| {
            let pair = VethPair::of(uid);
            if links.iter().any(|link| link.name == pair.name) {
                return None;
            }
            Some((uid.clone(), namespace.reopen()?, self.held(&pair.key)?))
        });
        deleted.collect()
    }
}
