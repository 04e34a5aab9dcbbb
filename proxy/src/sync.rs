//! Applies the planned ruleset to the kernel.
//!
//! After a failed transaction, or when another program removed something, the current
//! table is unknown. Then the next pass loads everything in one transaction, so that
//! packets always see a complete table.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{PoisonError, RwLock};

use ipnet::IpNet;
use serde_json::Value as Json;
use skiff_client::chain;
use skiff_hostnet::flows::{self, Judged};
use skiff_hostnet::local_sets::LocalSets;
use skiff_hostnet::nft::{self, NftError, Table};
use skiff_ip::Family;
use tracing::{debug, warn};

use crate::applied::{Applied, judge_all, plan_all};
use crate::host;
use crate::rules::base::{BaseConfig, hide, plan_base, spare};
use crate::rules::reserved::{api_service, observe_masters};
use crate::rules::reserved::{needs_late_chains, plan_socket_rule};
use crate::rules::service::NodeContext;
use crate::rules::{Chain, Fragment, SetType, TABLE, plan_changes, plan_reload, plan_replacement};
use crate::view::{ObjectName, View};

/// The desired table of one IP family and the last applied one.
#[derive(Debug)]
pub struct Rules {
    base: BaseConfig,
    node: NodeContext,
    /// The host's own networks within the service range.
    spared: Vec<IpNet>,
    /// The host's addresses; `None` until they are read.
    local: Option<LocalSets>,
    /// `None` if everything must be loaded.
    applied: Option<Applied>,
}

/// The complete ruleset for a view.
pub fn plan_ruleset(view: &View, base: &BaseConfig, node: &NodeContext) -> Fragment {
    let (fragment, _) = plan_all(view, base, node);
    fragment
}

impl Rules {
    /// Creates the state before the first load.
    pub fn new(base: BaseConfig, node: NodeContext) -> Self {
        Self { base, node, spared: Vec::new(), local: None, applied: None }
    }

    /// Whether the next pass loads everything.
    pub fn is_stale(&self) -> bool {
        self.applied.is_none()
    }

    /// The IP family of the table.
    pub fn family(&self) -> Family {
        self.node.family()
    }

    /// Sets the node's zone. A change makes the next pass load everything.
    pub fn set_zone(&mut self, zone: Option<String>) {
        if self.node.zone != zone {
            self.node.zone = zone;
            self.distrust();
        }
    }

    pub(crate) fn service_cidr(&self) -> IpNet {
        self.base.service_cidr
    }

    /// Reads the host's networks and addresses. A change makes the next pass load everything,
    /// and so delete the UDP flows that began before the rules knew an address.
    pub(crate) async fn follow_host(&mut self) {
        let (networks, local) = match host::observe(self.base.service_cidr).await {
            Ok(observed) => observed,
            Err(err) => return warn!(error = chain(&err), "cannot read the host's networks"),
        };
        let is_first = self.local.is_none();
        if networks == self.spared && self.local.as_ref() == Some(&local) {
            return;
        }
        (self.spared, self.local) = (networks, Some(local));
        self.distrust();
        if is_first && self.spared.is_empty() {
            return;
        }
        // That pass waits for the masters, which may be in one of these networks.
        if let Err(err) = self.apply_base().await {
            warn!(error = chain(&err), "cannot load the host's networks yet");
        }
    }

    /// The service addresses that lead to this machine only, and that no network of the host has.
    pub(crate) fn own_services(&self, view: &View) -> Vec<IpAddr> {
        let is_here = observe_masters(view).iter().all(|master| self.node.has(master.ip()));
        let api = view.entry(&api_service()).and_then(|entry| entry.service.as_ref());
        let api = api.and_then(|api| api.cluster_ips.first().copied()).filter(|_| is_here);
        let is_free = |ip: &IpAddr| !self.spared.iter().any(|net| net.contains(ip));
        let is_served = |ip: &IpAddr| self.service_cidr().contains(ip);
        api.into_iter().chain([self.node.cluster_dns]).filter(is_served).filter(is_free).collect()
    }

    /// Makes the next pass load everything.
    pub fn distrust(&mut self) {
        self.applied = None;
    }

    /// Loads the base before any Service is known, so that DNS works and unknown VIPs
    /// are rejected. A table from an earlier run stays in place; only its rules for the
    /// DNS server, the loopback and the host's networks and addresses are updated.
    pub async fn apply_base(&self) -> Result<(), NftError> {
        let family = self.node.family();
        let base = spare(plan_base(&self.base), &self.spared);
        if nft::observe(&["list", "chain", family.nft(), TABLE, "saved"]).await?.is_none() {
            return self.apply_with_addresses(plan_replacement(family, &base)).await;
        }
        // The table may have this chain under either name; see `spare`.
        let dns = plan_base(&self.base).chains.remove_entry("dns");
        let mut commands = Vec::new();
        let table = Table::of(family, TABLE);
        let mut observed = Fragment::default();
        let mut desired = Fragment::default();
        for (name, chain) in base.chains.into_iter().chain(dns) {
            let refuses = matches!(&*name, "refuse" | "rejection") && !self.spared.is_empty();
            if name.starts_with("dns") || name == "loopback-guard" || refuses {
                commands.push(table.add_chain(&name, None));
                observed.chains.insert(name.clone(), Chain::default());
                desired.chains.insert(name, chain);
            }
        }
        commands.extend(plan_changes(family, &observed, &desired));
        commands.extend(self.local.iter().flat_map(|local| local.plan_refill(table, family)));
        nft::apply(commands).await
    }

    /// Applies changes of the services in `dirty`, or loads everything if the current
    /// table is unknown.
    pub async fn apply(
        &mut self,
        view: &RwLock<View>,
        dirty: BTreeSet<ObjectName>,
    ) -> Result<(), NftError> {
        if self.local.is_none() {
            self.follow_host().await;
        }
        // The lock is held only for planning, so that DNS can read during the
        // transaction.
        let lock = || view.read().unwrap_or_else(PoisonError::into_inner);
        let is_late = needs_late_chains(&lock());
        let (applied, judged) = match self.applied.take().filter(|it| it.has_late_chains == is_late)
        {
            Some(mut applied) => {
                let change = applied.plan_update(&lock(), &self.node, dirty);
                nft::apply(change.commands).await?;
                (applied, change.judged)
            }
            None => {
                let (whole, applied) = plan_all(&lock(), &self.base, &self.node);
                let whole = hide(spare(whole, &self.spared), &host::vpn_addresses(self.family()));
                self.load(&whole).await?;
                if is_late && let Err(err) = nft::apply(plan_socket_rule(self.family())).await {
                    debug!(
                        error = chain(&err),
                        "new servers are found only when a Service changes"
                    );
                }
                (applied, judge_all(&whole, &self.node))
            }
        };
        self.applied = Some(applied);
        forget(self.node.family(), judged).await;
        Ok(())
    }

    /// Loads the whole table. Session affinity from an earlier table is kept.
    async fn load(&self, whole: &Fragment) -> Result<(), NftError> {
        let family = self.family();
        let remembers = whole.sets.values().any(|set| matches!(set, SetType::Clients(_)));
        if remembers
            && let Some(earlier) =
                nft::observe(&["-t", "list", "table", family.nft(), TABLE]).await?
        {
            match self.apply_with_addresses(plan_reload(family, whole, &earlier)).await {
                Ok(()) => return Ok(()),
                // For example a set of an earlier version with another type.
                Err(err) => warn!(error = chain(&err), "session affinity is reset"),
            }
        }
        self.apply_with_addresses(plan_replacement(family, whole)).await
    }

    /// Runs commands that make the sets anew, and fills in the host's addresses.
    async fn apply_with_addresses(&self, mut commands: Vec<Json>) -> Result<(), NftError> {
        let table = Table::of(self.family(), TABLE);
        commands.extend(self.local.iter().flat_map(|local| local.plan_fill(table)));
        nft::apply(commands).await
    }
}

/// Best effort: a remaining flow only costs its client a time-out.
async fn forget(family: Family, judged: Judged) {
    match flows::forget(family, judged).await {
        Ok(0) => {}
        Ok(count) => debug!(count, "deleted outdated UDP flows"),
        Err(err) => warn!(error = chain(&err), "cannot delete outdated UDP flows"),
    }
}
