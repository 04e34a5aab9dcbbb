//! The part of the pod network that exists once per IP family: the address pool, the
//! nftables table and the kernel settings.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use ipnet::IpNet;
use parking_lot::Mutex;
use rtnetlink::Handle;
use skiff_client::chain;
use skiff_hostnet::local_sets::LocalSets;
use skiff_hostnet::route::{destination, output_interface};
use skiff_hostnet::setting::{Setting, note_former, noted_former};
use skiff_hostnet::survey::{self, Used};
use skiff_hostnet::{flows, nft};
use skiff_ip::Family;
use tracing::{info, warn};

use super::TABLE;
use super::address::AddressPool;
use super::cluster_route::ensure_cluster_route;
use super::host_ports::{Forward, Forwards, judge_flows, observed_forwards, plan_forwards};
use super::netlink::{all_routes, links, our_routes};
use super::rules::{Desired, plan_table, saved_settings};
use super::veth::{VethPair, addresses_in_alias};
use super::{Config, HostPort, NetworkError, sysctl};

/// The pod network of one IP family.
#[derive(Debug)]
pub(super) struct Stack {
    pub(super) family: Family,
    pub(super) pod_cidr: IpNet,
    pub(super) cluster_cidr: IpNet,
    /// Whether the host had connections with other machines in `cluster_cidr` at the start.
    has_peers: bool,
    /// Held only to look up or change an entry, never across an await.
    pub(super) pool: Mutex<AddressPool>,
    /// Content of our nftables table. Locked during a change, so that changes are
    /// serialized.
    pub(super) table: tokio::sync::Mutex<Desired>,
}

impl Stack {
    /// Loads the rules, and adopts the addresses of attached pods.
    pub(super) async fn open(
        node: &Handle,
        config: &Config,
        pod_cidr: IpNet,
        cluster_cidr: IpNet,
    ) -> Result<Self, NetworkError> {
        let family = Family::of(pod_cidr);
        let adopted = observe_pods(node, family).await?;
        info!(%pod_cidr, adopted = adopted.len(), "pod addresses read");
        let used = survey::used().await.map_err(|source| NetworkError::Socket { source })?;
        let has_peers = used.iter().any(|used| {
            matches!(used, Used::Peer(ip) if cluster_cidr.contains(ip) && !pod_cidr.contains(ip))
        });
        ensure_cluster_route(node, cluster_cidr, has_peers).await?;
        let local = LocalSets::of(&all_routes(node, family).await?);
        let table = ensure_rules(config, pod_cidr, cluster_cidr, &adopted, local).await?.into();
        let pool = Mutex::new(AddressPool::new(pod_cidr, adopted));
        Ok(Self { family, pod_cidr, cluster_cidr, has_peers, pool, table })
    }

    /// Reconciles the catch-all route. Returns whether it was missing.
    pub(super) async fn ensure_catch_all(&self, node: &Handle) -> Result<bool, NetworkError> {
        ensure_cluster_route(node, self.cluster_cidr, self.has_peers).await
    }

    /// Loads the machine's addresses, at which host ports answer, if they have changed.
    pub(super) async fn ensure_local(&self, local: LocalSets) -> Result<(), NetworkError> {
        let mut table = self.table.lock().await;
        if table.local != local {
            nft::apply(local.plan_refill(nft::Table::of(self.family, TABLE), self.family)).await?;
            table.local = local;
            // A datagram that came before the change has left an entry without a translation.
            forget_flows(self.family, &table.forwards, table.forwards.values().flatten()).await;
        }
        Ok(())
    }

    /// Replaces the host ports of one pod.
    pub(super) async fn forward(&self, key: &str, ports: &[HostPort]) -> Result<(), NetworkError> {
        let family = self.family;
        let Some(pod) = self.pool.lock().held(key) else { return Ok(()) };
        let mut wanted: Vec<_> = ports
            .iter()
            .filter(|port| port.address.is_none_or(|ip| Family::of(ip) == family))
            .map(|port| Forward { key: key.to_owned(), port: port.clone(), pod })
            .collect();
        wanted.sort();
        let mut table = self.table.lock().await;
        if table.forwards.get(key).map_or(&[][..], Vec::as_slice) == wanted {
            return Ok(());
        }
        let mut changed = table.clone();
        let before = match wanted.is_empty() {
            true => changed.forwards.remove(key),
            false => changed.forwards.insert(key.to_owned(), wanted.clone()),
        };
        if let Err(err) = nft::apply(plan_forwards(family, &changed.forwards)).await {
            // Another program may have removed the table.
            warn!(error = chain(&err), "cannot change host ports alone, loading the whole table");
            nft::apply(plan_table(&changed)).await?;
        }
        *table = changed;
        let ports = before.iter().flatten().chain(&wanted);
        forget_flows(family, &table.forwards, ports).await;
        Ok(())
    }
}

/// Loads our rules and returns their content. Keeps the host ports of attached pods
/// from an earlier run.
async fn ensure_rules(
    config: &Config,
    pod_cidr: IpNet,
    cluster_cidr: IpNet,
    adopted: &BTreeMap<String, IpAddr>,
    local: LocalSets,
) -> Result<Desired, NetworkError> {
    let family = Family::of(pod_cidr);
    let settings = sysctl::desired(family);
    // Read before the stored note, which may be older.
    let earlier = nft::observe(&["list", "table", family.nft(), TABLE]).await?;
    let former = former_file(family, &config.data_dir);
    let saved = match earlier.as_ref().map(saved_settings).or_else(|| noted_former(&former)) {
        Some(saved) => saved,
        None => settings.iter().map(|one| Setting::observe(&one.name)).collect::<Result<_, _>>()?,
    };
    note_former(&former, &saved).map_err(|source| NetworkError::Note { path: former, source })?;
    let before = earlier.as_ref().map(observed_forwards).unwrap_or_default();
    let mut forwards = before.clone();
    forwards.retain(|key, _| adopted.contains_key(key));
    forwards.values_mut().for_each(|list| list.sort());
    let nodes = config.node_ips.get(family).into_iter().collect();
    let node_ip = config.node_ips.primary();
    let desired = Desired { node_ip, pod_cidr, cluster_cidr, nodes, local, saved, forwards };
    nft::apply(plan_table(&desired)).await?;
    forget_flows(family, &desired.forwards, before.values().flatten()).await;
    for setting in settings {
        setting.apply()?;
    }
    Ok(desired)
}

/// Deletes conntrack entries of UDP flows to changed host ports. Best effort: a
/// remaining entry costs its client a time-out.
async fn forget_flows(
    family: Family,
    forwards: &Forwards,
    changed: impl Iterator<Item = &Forward>,
) {
    if let Err(err) = flows::forget(family, judge_flows(forwards, changed)).await {
        warn!(error = chain(&err), "UDP clients of a host port may stay with a pod that is gone");
    }
}

/// Removes our table and restores kernel settings.
pub(super) async fn remove_rules(family: Family, data_dir: &Path) -> Result<(), NetworkError> {
    let table = nft::observe(&["list", "table", family.nft(), TABLE]).await?;
    let former = former_file(family, data_dir);
    let saved = table.as_ref().map(saved_settings).or_else(|| noted_former(&former));
    sysctl::restore(&saved.unwrap_or_default())?;
    if table.is_some() {
        nft::apply(vec![nft::Table::of(family, TABLE).itself("delete")]).await?;
    }
    match std::fs::remove_file(&former) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            Err(NetworkError::Note { path: former, source })
        }
        _ => Ok(()),
    }
}

/// File with earlier values of kernel settings. The table has them as well, but other
/// programs can remove it.
fn former_file(family: Family, data_dir: &Path) -> PathBuf {
    data_dir
        .join("network")
        .join(family.pick("agent-former-settings", "agent-former-settings-ipv6"))
}

/// Attached pods with their addresses. Interfaces of early versions have no alias;
/// there the route has the address.
async fn observe_pods(
    node: &Handle,
    family: Family,
) -> Result<BTreeMap<String, IpAddr>, NetworkError> {
    let routes = our_routes(node, family).await?;
    let routed = |link: u32| {
        let route = routes.iter().find(|route| output_interface(route) == Some(link))?;
        Some(destination(route)?.addr())
    };
    let links = links(node).await?;
    let pods = links.iter().filter_map(|link| {
        let key = VethPair::key_in_name(&link.name)?;
        let ip = routed(link.index).or_else(|| addresses_in_alias(&link.alias)?.get(family))?;
        Some((key.to_owned(), ip))
    });
    Ok(pods.collect())
}
