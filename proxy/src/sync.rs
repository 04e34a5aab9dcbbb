//! Keeps the proxy's nftables table in the kernel equal to the planned ruleset.
//!
//! Loading the rules of all Services after every change would be slow in a large cluster. So
//! [`Rules`] remembers what it has loaded, and an update normally applies only the difference.
//!
//! This works only while the content of the table is known. The content is unknown after a failed
//! transaction, or after another process has removed something from the table. The next update then
//! does a *full load*: it replaces all rules and map elements in one transaction. The first update
//! after the agent's start is a full load too.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use parking_lot::RwLock;
use serde_json::Value as Json;
use skiff_client::chain;
use skiff_network_host::flows::{self, ValidEndpoints};
use skiff_network_host::local_sets::LocalSets;
use skiff_network_host::nft::{self, NftError, Table};
use skiff_util::ip::Family;
use tracing::{debug, warn};

use crate::applied::{
    AppliedRules, CompleteRulesetPlan, plan_full_udp_conntrack_cleanup, plan_rules_for_all_services,
};
use crate::host;
use crate::rules::base::{
    BaseConfig, allow_packets_to_host_networks, masquerade_vpn_addresses, plan_base,
};
use crate::rules::reserved::{api_service, observe_masters};
use crate::rules::service::NodeContext;
use crate::rules::{Chain, Fragment, TABLE, plan_changes, plan_table_content};
use crate::view::{ObjectName, View};

/// Manages the proxy's nftables table of one IP family. Contains the parameters for planning the
/// table, and a record of the rules that were applied last.
#[derive(Debug)]
pub struct Rules {
    /// The parameters for planning the base chains. These nftables chains exist even if there are
    /// no Services.
    base_config: BaseConfig,
    /// The settings of this node that are needed to plan the rules of Services, such as its name,
    /// zone and addresses.
    node: NodeContext,
    /// The networks of the host that lie within the service range.
    host_networks: Vec<IpNet>,
    /// The IP addresses of the host, or `None` if they have not been read yet.
    host_addresses: Option<LocalSets>,
    /// The rules that are in the kernel, or `None` if the next pass must load the whole table.
    applied: Option<AppliedRules>,
}

impl Rules {
    /// Creates the manager of the proxy's nftables table for one IP family. No rules are loaded
    /// yet.
    pub fn new(base: BaseConfig, node: NodeContext) -> Self {
        Self {
            base_config: base,
            node,
            host_networks: Vec::new(),
            host_addresses: None,
            applied: None,
        }
    }

    /// Returns whether the next update must load the proxy's whole nftables table, instead of
    /// applying only the changes.
    pub fn is_stale(&self) -> bool {
        self.applied.is_none()
    }

    /// Returns the IP family of the table.
    pub fn family(&self) -> Family {
        self.node.family()
    }

    /// Sets the node's topology zone. If the zone has changed, the next update replaces the
    /// nftables rules of all Services.
    pub(crate) fn set_zone(&mut self, zone: Option<String>) {
        if self.node.zone != zone {
            self.node.zone = zone;
            self.distrust();
        }
    }

    pub(crate) fn service_cidr(&self) -> IpNet {
        self.base_config.service_cidr
    }

    /// Reads the host's networks and addresses from the kernel.
    ///
    /// If they have changed, the next pass loads the whole table. That pass also deletes the UDP
    /// flows that began before a new address was in the rules.
    pub(crate) async fn refresh_host_networks(&mut self) {
        let (networks, addresses) =
            match host::observe_host_networks(self.base_config.service_cidr).await {
                Ok(observed) => observed,
                Err(err) => return warn!(error = chain(&err), "cannot read the host's networks"),
            };
        if networks == self.host_networks && self.host_addresses.as_ref() == Some(&addresses) {
            return;
        }

        // Store the host's new networks and addresses, and make the next update load the whole
        // nftables table.
        let is_first_read = self.host_addresses.is_none();
        self.host_networks = networks;
        self.host_addresses = Some(addresses);
        self.distrust();
        if is_first_read && self.host_networks.is_empty() {
            return;
        }

        // The whole table can be loaded only after a master has sent the list of Services. But the
        // masters may be in a host network within the service range, and the rules would block that
        // network. So update the rules for the host's networks now, to keep the masters reachable.
        if let Err(err) = self.apply_base().await {
            warn!(
                error = chain(&err),
                "cannot load the host's networks into the nftables rules yet"
            );
        }
    }

    /// Returns the cluster IPs whose connections never leave this machine.
    ///
    /// These are the DNS address and, if this machine is the only master, the address of the API.
    /// An address is left out if it belongs to another IP family or to a network of the host.
    pub(crate) fn locally_served_ips(&self, view: &View) -> Vec<IpAddr> {
        let masters = observe_masters(view);
        let all_masters_are_local = masters.iter().all(|master| self.node.has_address(master.ip()));

        let mut ips = Vec::new();
        if all_masters_are_local
            && let Some(api) = view.service(&api_service())
            && let Some(api_ip) = api.cluster_ips.first()
        {
            ips.push(*api_ip);
        }
        ips.push(self.node.cluster_dns);

        ips.retain(|ip| {
            let is_in_host_network = self.host_networks.iter().any(|network| network.contains(ip));
            self.service_cidr().contains(ip) && !is_in_host_network
        });
        ips
    }

    /// Forgets which rules are in the kernel, so that the next pass loads the whole table.
    pub(crate) fn distrust(&mut self) {
        self.applied = None;
    }

    /// Loads the base rules, which do not depend on any Service. They make DNS work, and reject
    /// connections to unknown cluster IPs, even before the Services have been listed.
    ///
    /// If a table already exists, for example from an earlier run, the table is kept. Only its
    /// rules for the DNS server, the loopback, and the host's networks and addresses are updated.
    pub async fn apply_base(&self) -> Result<(), NftError> {
        let family = self.family();
        let mut base = plan_base(&self.base_config);
        allow_packets_to_host_networks(&mut base, &self.host_networks);

        // Check whether the proxy's table exists by looking for the chain `saved`, which the table
        // always contains.
        let table_exists =
            nft::observe(&["list", "chain", family.nft(), TABLE, "saved"]).await?.is_some();
        if table_exists {
            nft::apply(self.plan_host_rules_update(base)).await
        } else {
            self.load_table(&base).await
        }
    }

    /// Plans the commands that update an existing nftables table of the proxy. Only the chains and
    /// sets that depend on this host are changed. `base` contains the desired chains.
    fn plan_host_rules_update(&self, base: Fragment) -> Vec<Json> {
        let family = self.family();
        let table = Table::of(family, TABLE);

        // Ensure that each chain exists. Its current rules are unknown, so record the chain as
        // empty in `observed`. `plan_changes` then sees a difference, flushes the chain and adds
        // the desired rules.
        let mut commands = Vec::new();
        let mut observed = Fragment::default();
        let mut desired = Fragment::default();
        for (name, chain) in base.chains {
            if self.is_host_specific_chain(&name) {
                commands.push(table.add_chain(&name, None));
                observed.chains.insert(name.clone(), Chain::default());
                desired.chains.insert(name, chain);
            }
        }
        commands.extend(plan_changes(family, &observed, &desired));

        // Refill the nftables sets that list the host's own addresses.
        if let Some(addresses) = &self.host_addresses {
            commands.extend(addresses.plan_refill(table, family));
        }
        commands
    }

    /// Returns whether the rules of this nftables chain depend on the host's configuration.
    /// `apply_base` updates only such chains in an existing table.
    fn is_host_specific_chain(&self, name: &str) -> bool {
        match name {
            "dns" | "loopback-guard" => true,
            "refuse" | "rejection" => !self.host_networks.is_empty(),
            _ => false,
        }
    }

    /// Updates the nftables rules of the changed Services in `dirty`. If the kernel's current rules
    /// are unknown, loads the proxy's whole nftables table instead.
    pub async fn apply(
        &mut self,
        view: &RwLock<View>,
        dirty: BTreeSet<ObjectName>,
    ) -> Result<(), NftError> {
        if self.host_addresses.is_none() {
            self.refresh_host_networks().await;
        }

        // `self.applied` remembers which rules are in the kernel. Take the value out, and put it
        // back only if the nftables transaction succeeds. After a failure, the next update then
        // loads the whole table.
        let previous = self.applied.take();

        // Update the nftables table.
        let flows_to_check = match previous {
            Some(applied) => self.apply_changed_service_rules(applied, view, dirty).await?,
            None => self.load_all_service_rules(view).await?,
        };

        // New rules do not affect existing UDP flows, so delete the flows that are now wrong.
        delete_outdated_flows(self.family(), flows_to_check).await;
        Ok(())
    }

    /// Updates only the rules of the changed Services in `dirty`. Returns the Service addresses
    /// whose UDP flows (conntrack entries) may now lead to a wrong endpoint.
    async fn apply_changed_service_rules(
        &mut self,
        mut applied: AppliedRules,
        view: &RwLock<View>,
        dirty: BTreeSet<ObjectName>,
    ) -> Result<ValidEndpoints, NftError> {
        // The cache of Services is locked only while planning. The lock is released before `nft`
        // applies the commands.
        let change = applied.plan_update(&view.read(), &self.node, dirty);

        nft::apply(change.commands).await?;
        self.applied = Some(applied);
        Ok(change.flows_to_check)
    }

    /// Plans and loads the rules of all Services. Returns the valid endpoints of each UDP Service
    /// address, so that the caller can delete outdated conntrack entries.
    async fn load_all_service_rules(
        &mut self,
        view: &RwLock<View>,
    ) -> Result<ValidEndpoints, NftError> {
        // Plan the ruleset, and adapt it to the networks of this host.
        let CompleteRulesetPlan { mut ruleset, applied } =
            plan_rules_for_all_services(&view.read(), &self.base_config, &self.node);
        allow_packets_to_host_networks(&mut ruleset, &self.host_networks);
        masquerade_vpn_addresses(&mut ruleset, &host::vpn_addresses(self.family()));

        self.load_table(&ruleset).await?;

        let flows_to_check = plan_full_udp_conntrack_cleanup(&ruleset, &self.node);
        self.applied = Some(applied);
        Ok(flows_to_check)
    }

    /// Replaces the content of the proxy's nftables table by `ruleset` and the host's addresses.
    /// For session affinity, the table remembers which client uses which endpoint. This data is
    /// kept if possible.
    async fn load_table(&self, ruleset: &Fragment) -> Result<(), NftError> {
        let family = self.family();
        let table = Table::of(family, TABLE);
        let plan_content = || {
            let mut commands = plan_table_content(family, ruleset);
            if let Some(addresses) = &self.host_addresses {
                commands.extend(addresses.plan_fill(table));
            }
            commands
        };
        nft::load_table(table, plan_content).await
    }
}

/// Deletes the conntrack entries of UDP flows that do not lead to a valid endpoint. A failure is
/// only logged, because the worst effect of an outdated flow is a time-out for its client.
async fn delete_outdated_flows(family: Family, flows_to_check: ValidEndpoints) {
    match flows::forget(family, flows_to_check).await {
        Ok(0) => {}
        Ok(count) => debug!(count, "deleted outdated UDP flows"),
        Err(err) => warn!(
            error = chain(&err),
            "cannot delete outdated UDP flows from the kernel's connection tracking table, so \
             some UDP clients of Services may time out"
        ),
    }
}
