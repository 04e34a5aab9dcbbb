//! The part of the pod network that exists once for each IP family.
//!
//! In a dual-stack cluster, each pod has an IPv4 and an IPv6 address, and the kernel treats the two
//! families separately. Each family therefore needs its own address pool, nftables table and kernel
//! settings. An `IpFamilyStack` sets these up for one family. It also keeps a copy of the table's
//! content, so that it can load the table again at any time.
//!
//! The agent may restart while pods are running. So the setup first reads the addresses and host
//! ports of existing pods from the kernel, and keeps them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use ipnet::IpNet;
use netlink_packet_route::route::RouteMessage;
use parking_lot::Mutex;
use rtnetlink::Handle;
use skiff_client::chain;
use skiff_network_host::local_sets::LocalSets;
use skiff_network_host::nft::Listing;
use skiff_network_host::route::{destination, output_interface};
use skiff_network_host::setting::{Setting, note_former, noted_former};
use skiff_network_host::survey::{self, Used};
use skiff_network_host::{flows, nft};
use skiff_util::ip::Family;
use tracing::{info, warn};

use super::TABLE;
use super::address::AddressPool;
use super::cluster_route::ensure_cluster_route;
use super::host_ports::{
    HostPortForward, HostPortsByPod, host_ports_in_listing, plan_host_port_update,
    valid_udp_destinations,
};
use super::netlink::{list_all_routes, list_links, list_pod_network_routes};
use super::rules::{
    DesiredTable, ensure_senders, load_table, parse_account_pods, parse_all_node_ips,
    parse_sysctls_saved_in_nft_table,
};
use super::senders::{RoutedSenders, Senders};
use super::veth::{VethPair, addresses_in_alias};
use super::{Config, HostPort, NetworkError, sysctl};

/// The address pool and the nftables table of the pod network, for either IPv4 or IPv6.
#[derive(Debug)]
pub(super) struct IpFamilyStack {
    pub(super) family: Family,
    /// The address range for the pods of this node.
    pub(super) pod_cidr: IpNet,
    /// The address range for all pods of the cluster.
    pub(super) cluster_cidr: IpNet,
    /// Whether the host had connections with other machines inside `cluster_cidr` when the agent
    /// started. If so, Skiff does not add its usual `unreachable` route for `cluster_cidr`, because
    /// that route would break these connections.
    has_conflicting_peers: bool,
    /// The addresses of this node's pods. The lock is held only to read or change an entry, and
    /// never across an `await`.
    pub(super) pool: Mutex<AddressPool>,
    /// The keys of the pods that belong to accounts. The lock is never held across an `await`.
    pub(super) account_pods: Mutex<BTreeSet<String>>,
    /// The content of the pod network's nftables table. The lock is held while the kernel's table
    /// is changed, so that only one change runs at a time.
    pub(super) table: tokio::sync::Mutex<DesiredTable>,
}

impl IpFamilyStack {
    /// Sets up the pod network for the IP family of `pod_cidr`. Pods that are already attached keep
    /// their addresses.
    pub(super) async fn open(
        handle: &Handle,
        config: &Config,
        pod_cidr: IpNet,
        cluster_cidr: IpNet,
    ) -> Result<Self, NetworkError> {
        let family = Family::of(pod_cidr);

        // Find the pods that were connected to the pod network before the agent restarted, and
        // their addresses.
        let adopted = observe_pod_addresses(handle, family).await?;
        info!(%pod_cidr, adopted = adopted.len(), "adopted the pods that are already attached");

        // Add an `unreachable` route for the whole cluster CIDR, so that packets for pods never
        // take the default route. Omit that route if the host has connections to other machines in
        // this range, because it would break them.
        let used_ranges = survey::used().await.map_err(|source| NetworkError::Socket { source })?;
        let has_conflicting_peers = used_ranges.iter().any(|used| match used {
            Used::Peer(ip) => cluster_cidr.contains(ip) && !pod_cidr.contains(ip),
            Used::Network(..) => false,
        });
        ensure_cluster_route(handle, cluster_cidr, has_conflicting_peers).await?;

        // Load the nftables table, and turn on packet forwarding.
        let routes = list_all_routes(handle, family).await?;
        let table =
            ensure_nftables_table_and_sysctls(config, pod_cidr, cluster_cidr, &adopted, &routes)
                .await?;

        Ok(Self {
            family,
            pod_cidr,
            cluster_cidr,
            has_conflicting_peers,
            pool: Mutex::new(AddressPool::new(pod_cidr, adopted)),
            account_pods: Mutex::new(table.senders.account_pods.clone()),
            table: tokio::sync::Mutex::new(table),
        })
    }

    /// Adds or deletes the `unreachable` route for the cluster CIDR as needed. This route rejects
    /// packets for pod addresses that have no more specific route. Returns whether the route was
    /// missing and had to be added.
    pub(super) async fn ensure_catch_all_route(
        &self,
        handle: &Handle,
    ) -> Result<bool, NetworkError> {
        ensure_cluster_route(handle, self.cluster_cidr, self.has_conflicting_peers).await
    }

    /// Updates the nftables sets that list this machine's addresses, if the addresses have changed.
    /// Host ports are open on these addresses.
    pub(super) async fn ensure_local_address_sets(
        &self,
        local_sets: LocalSets,
    ) -> Result<(), NetworkError> {
        let mut table = self.table.lock().await;
        if table.local_sets == local_sets {
            return Ok(());
        }

        let commands = local_sets.plan_refill(nft::Table::of(self.family, TABLE), self.family);
        nft::apply(commands).await?;
        table.local_sets = local_sets;

        // The machine may have just gained an IP address. UDP packets may have reached a host port
        // on that address before the sets were refilled. They were not redirected to the pod, and
        // conntrack remembers this. Delete such conntrack entries, so that later packets reach the
        // pod.
        delete_stale_udp_flows(self.family, &table.forwards, table.forwards.values().flatten())
            .await;
        Ok(())
    }

    /// Copies the pods that have an address into the nftables table. If several pods start at the
    /// same time, one run of `nft` adds them all.
    pub(super) async fn ensure_pods_in_table(&self) -> Result<(), NetworkError> {
        let mut table = self.table.lock().await;
        let pod_ips = self.pool.lock().assigned().clone();
        let account_pods = self.account_pods.lock().clone();
        let senders = Senders { pod_ips, account_pods, routed: table.senders.routed.clone() };
        Ok(ensure_senders(&mut table, senders).await?)
    }

    /// Updates the networks behind pods and Docker's bridges in the nftables table.
    pub(super) async fn ensure_routed_senders(
        &self,
        routed: RoutedSenders,
    ) -> Result<(), NetworkError> {
        let mut table = self.table.lock().await;
        let senders = Senders { routed, ..table.senders.clone() };
        Ok(ensure_senders(&mut table, senders).await?)
    }

    /// Replaces the host ports of one pod. `key` is the hash of the pod's UID. Does nothing if the
    /// pod has no address in this IP family.
    pub(super) async fn set_host_ports(
        &self,
        key: &str,
        ports: &[HostPort],
    ) -> Result<(), NetworkError> {
        let family = self.family;
        let Some(pod_ip) = self.pool.lock().address_of(key) else { return Ok(()) };

        // Select the host ports that apply to this IP family.
        let mut desired = Vec::new();
        for port in ports {
            if port.address.is_none_or(|ip| Family::of(ip) == family) {
                desired.push(HostPortForward { key: key.to_owned(), port: port.clone(), pod_ip });
            }
        }
        desired.sort();

        let mut table = self.table.lock().await;
        let observed = table.forwards.get(key).map(Vec::as_slice).unwrap_or_default();
        if observed == desired.as_slice() {
            return Ok(());
        }

        // Change a copy, so that `table` still matches the kernel's table if nftables fails.
        let mut new_table = table.clone();
        let previous = if desired.is_empty() {
            new_table.forwards.remove(key)
        } else {
            new_table.forwards.insert(key.to_owned(), desired.clone())
        };
        if let Err(err) = nft::apply(plan_host_port_update(family, &new_table.forwards)).await {
            // The update may have failed because other software removed Skiff's nftables table. So
            // try to create the table again with all its rules.
            warn!(
                error = chain(&err),
                "cannot update the rules for host ports, loading the whole nftables table instead"
            );
            load_table(&new_table).await?;
        }
        *table = new_table;

        // Existing UDP flows would keep their old destination, so delete their conntrack entries.
        let changed_ports = previous.iter().flatten().chain(&desired);
        delete_stale_udp_flows(family, &table.forwards, changed_ports).await;
        Ok(())
    }
}

/// Loads the pod network's nftables table, and changes the kernel settings that pods need. Returns
/// the content of the table.
///
/// `adopted` lists the pods that were already running before the agent restarted. These pods keep
/// their host ports. `routes` contains all routes of the IP family.
async fn ensure_nftables_table_and_sysctls(
    config: &Config,
    pod_cidr: IpNet,
    cluster_cidr: IpNet,
    adopted: &BTreeMap<String, IpAddr>,
    routes: &[RouteMessage],
) -> Result<DesiredTable, NetworkError> {
    let family = Family::of(pod_cidr);
    let desired_settings = sysctl::desired_settings(family);
    let old_listing = nft::observe(&["list", "table", family.nft(), TABLE]).await?;

    // Record the original kernel settings, so that a teardown can restore them. If no earlier run
    // of the agent has recorded them, the current values are still the original values.
    let settings_file = original_settings_file(family, &config.data_dir);
    let original_settings = match read_original_settings(old_listing.as_ref(), &settings_file) {
        Some(settings) => settings,
        None => observe_current_values(&desired_settings)?,
    };
    note_former(&settings_file, &original_settings)
        .map_err(|source| NetworkError::Note { path: settings_file, source })?;

    // Keep the host ports of the pods that are still attached.
    let old_forwards = old_listing.as_ref().map(host_ports_in_listing).unwrap_or_default();
    let mut forwards = old_forwards.clone();
    forwards.retain(|key, _| adopted.contains_key(key));
    for pod_forwards in forwards.values_mut() {
        pod_forwards.sort();
    }

    // The pods of accounts stay restricted, even if no master answers.
    let mut account_pods = old_listing.as_ref().map(parse_account_pods).unwrap_or_default();
    account_pods.retain(|key| adopted.contains_key(key));
    let routed = RoutedSenders::of(routes);

    // Load the pod network's nftables table. Its set of node addresses starts with this node alone.
    // The other nodes are added when their Node objects have been read.
    let table = DesiredTable {
        node_ips: config.node_ips,
        pod_cidr,
        cluster_cidr,
        direct_node_ips: config.node_ips.get(family).into_iter().collect(),
        // Keep the pods open to nodes, and closed to strangers, while no master answers.
        all_node_ips: old_listing.as_ref().and_then(parse_all_node_ips),
        trusted_networks: config.trusted_networks.clone(),
        senders: Senders { pod_ips: adopted.clone(), account_pods, routed },
        local_sets: LocalSets::of(routes),
        original_settings,
        forwards,
    };
    load_table(&table).await?;
    delete_stale_udp_flows(family, &table.forwards, old_forwards.values().flatten()).await;

    // Turn on packet forwarding.
    for setting in desired_settings {
        setting.apply()?;
    }
    Ok(table)
}

/// Returns the values that kernel settings had before Skiff changed them, if an earlier run of the
/// agent has recorded them.
///
/// The values are recorded both in Skiff's nftables table (`listing`) and in `settings_file`. The
/// file is read only if the table does not exist, because the file may be older.
fn read_original_settings(listing: Option<&Listing>, settings_file: &Path) -> Option<Vec<Setting>> {
    match listing {
        Some(listing) => Some(parse_sysctls_saved_in_nft_table(listing)),
        None => noted_former(settings_file),
    }
}

/// Reads the value that each of these kernel settings has now.
fn observe_current_values(settings: &[Setting]) -> Result<Vec<Setting>, NetworkError> {
    let mut observed = Vec::new();
    for setting in settings {
        observed.push(Setting::observe(&setting.name)?);
    }
    Ok(observed)
}

/// Deletes the conntrack entries of UDP flows to the `changed` host ports. A flow is kept if it
/// leads to the pod that has the port now. Errors are only logged, because a remaining entry only
/// makes its client wait for a timeout.
async fn delete_stale_udp_flows(
    family: Family,
    forwards: &HostPortsByPod,
    changed: impl Iterator<Item = &HostPortForward>,
) {
    let valid_destinations = valid_udp_destinations(forwards, changed);
    if let Err(err) = flows::forget(family, valid_destinations).await {
        warn!(
            error = chain(&err),
            "cannot delete the conntrack entries of a host port, so its UDP clients may keep \
             sending to a pod that no longer exists"
        );
    }
}

/// Removes the pod network's nftables table of one IP family, and restores the original kernel
/// settings.
pub(super) async fn remove_table_and_restore_settings(
    family: Family,
    data_dir: &Path,
) -> Result<(), NetworkError> {
    let listing = nft::observe(&["list", "table", family.nft(), TABLE]).await?;

    // Restore the sysctls that Skiff has changed. Do this before deleting the nftables table and
    // the settings file, because only those two record the original values.
    let settings_file = original_settings_file(family, data_dir);
    let original_settings =
        read_original_settings(listing.as_ref(), &settings_file).unwrap_or_default();
    sysctl::restore_settings(&original_settings)?;

    if listing.is_some() {
        let delete_table = nft::Table::of(family, TABLE).itself("delete");
        nft::apply(vec![delete_table]).await?;
    }

    match std::fs::remove_file(&settings_file) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            Err(NetworkError::Note { path: settings_file, source })
        }
        _ => Ok(()),
    }
}

/// Returns the path of the file that records the original values of kernel settings. The nftables
/// table records the same values, but other software may remove the table.
fn original_settings_file(family: Family, data_dir: &Path) -> PathBuf {
    let file_name = family.pick("agent-former-settings", "agent-former-settings-ipv6");
    data_dir.join("network").join(file_name)
}

/// Finds the pods that have a veth pair on this node, and reads their addresses from the kernel.
/// Returns a map from the hash of each pod's UID to the pod's address.
async fn observe_pod_addresses(
    handle: &Handle,
    family: Family,
) -> Result<BTreeMap<String, IpAddr>, NetworkError> {
    let routes = list_pod_network_routes(handle, family).await?;
    let links = list_links(handle).await?;

    let mut pod_addresses = BTreeMap::new();
    for link in &links {
        let Some(key) = VethPair::key_in_interface_name(&link.name) else { continue };

        // Both the route to the pod and the interface's alias contain the pod's address. Either
        // can be missing: other software may remove the route, and a running pod's interface may
        // have been created without an alias.
        let route = routes.iter().find(|route| output_interface(route) == Some(link.index));
        if let Some(pod_net) = route.and_then(destination) {
            pod_addresses.insert(key.to_owned(), pod_net.addr());
        } else if let Some(pod_ips) = addresses_in_alias(&link.alias)
            && let Some(pod_ip) = pod_ips.get(family)
        {
            pod_addresses.insert(key.to_owned(), pod_ip);
        }
    }
    Ok(pod_addresses)
}
