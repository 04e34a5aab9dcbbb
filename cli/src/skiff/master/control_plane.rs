//! Control plane of a master: store, API server, and the leader's tasks.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use skiff_agent::address;
use skiff_api::cluster_settings::ClusterSettings;
use skiff_apiserver::ApiServer;
use skiff_apiserver::pki::{self, Pki};
use skiff_hostnet::survey::Used;
use skiff_ip::{Family, Ips};
use skiff_store::{Contact, PeerConfig, Store, StoreConfig};
use tracing::{info, warn};

use super::leader::Leader;
use super::ranges::Ranges;
use super::recovery_hint::RecoveryHint;
use super::stale_store::{self, JoinFlags};
use super::store_marker::{self, Backend, Marker, store_dir};
use super::{api_only, volume_restore};
use crate::skiff::args::etcd_url::open_store;
use crate::skiff::args::master::MasterOptions;
use crate::skiff::args::{ClusterArgs, CommonArgs, ServerArgs};
use crate::skiff::preflight::overlaps;
use crate::skiff::supervise::Supervisor;

/// File in the data directory of a master whose cluster has IPv6 as its primary family.
/// The store knows that too, but opens only with the master's address.
const IPV6_MARKER: &str = "primary-ipv6";

/// Part of the machine's memory that the store's watch history may take.
const HISTORY_PART: u64 = 32;

/// Bytes of a small store's quota for each ended pod that it keeps.
const QUOTA_PER_ENDED_POD: u64 = 64 << 10;

/// The addresses of a master, that of the cluster's primary family first. `named` is
/// that family according to the command line.
pub(crate) fn own_ips(common: &CommonArgs, named: Option<Family>) -> anyhow::Result<Ips> {
    let noted = common.data_dir.join(IPV6_MARKER).exists().then_some(Family::V6);
    let family = named.or(noted).unwrap_or(Family::V4);
    Ok(match common.node_ip {
        Some(given) => given.get(family).map_or(given, |first| Ips::from(first).with(given.iter())),
        None => address::own_in(family)?.into(),
    })
}

/// A running control plane.
pub(crate) struct ControlPlane {
    pub(crate) api: Arc<ApiServer>,
    /// Settings that it publishes to the nodes.
    pub(crate) info: ClusterSettings,
    store: Store,
    backend: Backend,
    data_dir: PathBuf,
    address: IpAddr,
    name: String,
    options: MasterOptions,
}

/// Identity of this master among the others.
pub(crate) struct Identity {
    pub(crate) name: String,
    pub(crate) address: IpAddr,
    /// Id that it was assigned when it joined.
    pub(crate) joined_as: Option<u64>,
    pub(crate) join: Option<JoinFlags>,
    /// See [`StoreConfig::force_new_group`].
    pub(crate) force_new_group: bool,
    /// New addresses of other masters, by id.
    pub(crate) moved: Vec<(u64, String)>,
}

/// The inputs of the steps of [`ControlPlane::start`].
struct Startup<'a> {
    data_dir: &'a Path,
    identity: Identity,
    cluster: &'a ClusterArgs,
    options: MasterOptions,
    backend: Backend,
    hint: RecoveryHint,
}

impl ControlPlane {
    /// Opens the store and serves the API. Requests may fail until there is a
    /// quorum; see [`ControlPlane::ready`].
    pub(crate) async fn start(
        data_dir: &Path,
        identity: Identity,
        args: &ServerArgs,
        options: MasterOptions,
        supervisor: &mut Supervisor,
    ) -> anyhow::Result<Self> {
        let (address, cluster) = (identity.address, &args.cluster);
        // With a wrong address a master may never get a quorum, so the watch begins first.
        if args.common.node_ip.is_none() {
            supervisor.watch_address(address, address::own_moved(address));
        }
        let used = if options.is_api_only { Vec::new() } else { overlaps::used().await? };
        let hint = RecoveryHint { dir: store_dir(data_dir), joined_as: identity.joined_as };
        let backend = if cluster.store.store.is_some() { Backend::Etcd } else { Backend::BuiltIn };
        let startup = Startup { data_dir, identity, cluster, options, backend, hint };
        let mut config = startup.api_config(&used)?;

        // A data directory that is refused gets no new keys.
        let marker = store_marker::check(data_dir, backend, &startup.hint)?;
        stale_store::check_saved(&startup.hint)?;
        let keys = read_keys(data_dir)?;
        let addresses = address::all();
        let mut pki = skiff_apiserver::open_pki_with(&config, addresses.clone())?;
        let store = startup.open_store(&pki, keys, marker.is_some()).await?;
        let store = startup.accept_store(store, &pki, marker).await?;
        supervisor.spawn_cancellable("store", watch_store(store.clone(), startup.hint.clone()));

        // Only the open store knows the ranges of an existing cluster.
        let before = config.api_service_ip();
        let info = startup.apply_ranges(&mut config, &store, &used)?;
        if config.api_service_ip() != before {
            // The certificate includes that address.
            pki = skiff_apiserver::open_pki_with(&config, addresses.clone())?;
        }
        let follow = follow_addresses(pki.clone(), addresses);
        supervisor.spawn_cancellable("certificate's address watch", follow);

        volume_restore::hold(data_dir, &store).await?;
        let api = Arc::new(startup.serve(config, pki, store.clone(), supervisor).await?);
        let Startup { identity: Identity { name, .. }, options, .. } = startup;
        let data_dir = data_dir.to_owned();
        Ok(Self { api, info, store, backend, data_dir, address, name, options })
    }

    /// Waits until the cluster's initial objects exist, which needs a quorum.
    /// Then runs the leader's tasks whenever this master leads. `None` if a
    /// signal arrives first.
    pub(crate) async fn ready(
        &self,
        common: &CommonArgs,
        supervisor: &mut Supervisor,
    ) -> anyhow::Result<Option<()>> {
        let bootstrap = async { Ok(self.api.bootstrap().await?) };
        if supervisor.wait_until(bootstrap).await?.is_none() {
            return Ok(None);
        }
        store_marker::write(&common.data_dir, self.backend, &self.store)?;
        self.api.register();
        if let Some(settings) = self.options.backups.clone() {
            let (dir, name, api) = (store_dir(&self.data_dir), self.name.clone(), self.api.clone());
            supervisor.spawn_cancellable("scheduled backups", async move {
                api.back_up(settings, &name, dir).await;
                Ok(())
            });
        }
        if self.options.is_api_only {
            return Ok(Some(()));
        }
        volume_restore::spawn(&common.data_dir, &self.api, supervisor)?;
        let default = skiff_controllers::Config::default();
        let fitting = self.api.fixed_quota().map_or(u64::MAX, |bytes| bytes / QUOTA_PER_ENDED_POD);
        let leader = Leader {
            api: self.api.clone(),
            info: self.info.clone(),
            store: self.store.clone(),
            address: self.address,
            without: self.options.without.clone(),
            ready_at: Instant::now(),
            config: skiff_controllers::Config {
                cluster_cidr: self.info.cluster_cidr,
                ca_pem: self.api.pki().ca_pem().to_owned(),
                node_monitor_grace: Duration::from_secs(common.node_lease_seconds.into()),
                terminated_pods_kept: default.terminated_pods_kept.min(fitting as usize),
                ..default
            },
        };
        let lead = leader.lead(self.store.leadership(), supervisor.cancel.clone());
        supervisor.spawn("leader's tasks", lead);
        Ok(Some(()))
    }

    /// Stops the daemon's tasks and the API server, and closes the store; all acknowledged
    /// writes are on disk. If this master leads, it transfers the leadership first.
    pub(crate) async fn stop(self, supervisor: Supervisor) -> anyhow::Result<()> {
        let stopped = supervisor.stop().await;
        // A failed store cannot transfer its leadership.
        let _ = self.store.hand_over().await;
        match Arc::try_unwrap(self.api) {
            Ok(api) => api.shutdown().await,
            Err(_) => warn!("a task still holds the API server"),
        }
        if self.backend == Backend::BuiltIn {
            // The marker of the start guards, too, if this fails.
            let _ = store_marker::write(&self.data_dir, self.backend, &self.store);
        }
        stopped.and(self.store.close().await.context("the store did not close cleanly"))
    }
}

impl Startup<'_> {
    /// The API server's settings, with the ranges that a new cluster would get.
    fn api_config(&self, used: &[Used]) -> anyhow::Result<skiff_apiserver::Config> {
        let (address, cluster) = (self.identity.address, self.cluster);
        let bind = self.options.bind.unwrap_or(Family::of(address).unspecified());
        let listen = SocketAddr::new(bind, cluster.api_port);
        let ranges = Ranges::plan(cluster.ranges, None, used)?;
        let config = skiff_apiserver::Config {
            names: cluster.tls_san.clone(),
            cluster_cidr: ranges.cluster,
            service_cidr: ranges.service,
            deny_service_external_ips: cluster.deny_service_external_ips,
            audit_policy_file: cluster.audit_policy_file.clone(),
            audit_log_path: cluster.audit_log_path.clone(),
            otlp_endpoint: cluster.otlp_endpoint.clone(),
            ..skiff_apiserver::Config::new(self.data_dir, listen, address)
        };
        config.validate()?;
        Ok(config)
    }

    /// Opens the built-in store as a member of its group, or connects to etcd.
    async fn open_store(&self, pki: &Pki, keys: Keys, has_cluster: bool) -> anyhow::Result<Store> {
        let Self { identity, cluster, options, .. } = self;
        let contact = Contact {
            address: SocketAddr::new(identity.address, cluster.api_port).to_string(),
            name: identity.name.clone(),
            promote: false,
        };
        let tls = pki.peer_client_config()?;
        let mut store = StoreConfig {
            peers: Some(PeerConfig { contact, tls, moved: identity.moved.clone() }),
            joined_as: identity.joined_as,
            force_new_group: identity.force_new_group,
            ..StoreConfig::new(store_dir(self.data_dir), keys.current)
        };
        if let Some(memory) = options.limits.memory_bytes {
            store.history_bytes = store.history_bytes.min((memory / HISTORY_PART) as usize);
        }
        let timeout = options.election_timeout;
        let opened = open_store(store, &keys.others, &cluster.store, has_cluster, timeout);
        opened.await.map_err(|error| self.hint.add_to(error))
    }

    /// Closes and refuses a store that is outdated or of another cluster; notes any other.
    async fn accept_store(
        &self,
        store: Store,
        pki: &Pki,
        marker: Option<Marker>,
    ) -> anyhow::Result<Store> {
        let checked = async {
            marker.map_or(Ok(()), |own| own.check_cluster(self.data_dir, self.backend, &store))?;
            stale_store::check(&store, pki, self.identity.join.as_ref(), &self.hint).await
        };
        if let Err(error) = checked.await {
            // The refusal is the useful error.
            let _ = store.close().await;
            return Err(error);
        }
        api_only::note(self.data_dir, self.options.is_api_only)?;
        // A member votes before it has a cluster; etcd is noted once it holds one.
        if self.backend == Backend::BuiltIn {
            store_marker::write(self.data_dir, self.backend, &store)?;
        }
        Ok(store)
    }

    /// Puts the cluster's final ranges into `config`, and returns the settings for the nodes.
    fn apply_ranges(
        &self,
        config: &mut skiff_apiserver::Config,
        store: &Store,
        used: &[Used],
    ) -> anyhow::Result<ClusterSettings> {
        let kept = skiff_apiserver::cluster_settings::stored(store).map(|kept| Ranges::of(&kept));
        let ranges = Ranges::plan(self.cluster.ranges, kept, used)?;
        info!(pods = %ranges.cluster, services = %ranges.service, "address ranges");
        overlaps::log(ranges, used);
        if ranges.service.family() == Family::V6 {
            // The endpoints of the Service `kubernetes` are the masters' addresses.
            let address = self.identity.address;
            anyhow::ensure!(
                address.is_ipv6(),
                "the cluster's primary family is IPv6, but this master has {address}; give an IPv6 address with --node-ip"
            );
            store_marker::write_durably(&self.data_dir.join(IPV6_MARKER), b"")
                .context("cannot note the cluster's primary family")?;
        }
        config.cluster_cidr = ranges.cluster;
        config.service_cidr = ranges.service;
        Ok(ClusterSettings {
            cluster_cidr: ranges.cluster,
            service_cidr: ranges.service,
            cluster_dns: config.dns_service_ip(),
            cluster_domain: config.cluster_domain.clone(),
            masters: Vec::new(),
        })
    }

    /// Serves the API, and ends the daemon if the server finds a successor of the store.
    async fn serve(
        &self,
        mut config: skiff_apiserver::Config,
        pki: Arc<Pki>,
        store: Store,
        supervisor: &mut Supervisor,
    ) -> anyhow::Result<ApiServer> {
        let api = if self.options.is_api_only {
            skiff_apiserver::serve_alone(config, self.options.limits, pki, store).await?
        } else {
            config.bundled = skiff_gateway_control::bundled;
            skiff_apiserver::serve_with(config, self.options.limits, pki, store).await?
        };
        let watch = stale_store::watch_successor(api.successor(), self.hint.clone());
        supervisor.spawn_cancellable("master", watch);
        if skiff_lab::is_machine() {
            api.allow_slow_motion(skiff_controllers::current_pass);
            api.warn_of_host_paths();
        }
        Ok(api)
    }
}

/// The keys that encrypt Secrets.
struct Keys {
    current: [u8; 32],
    others: Vec<[u8; 32]>,
}

/// Reads the keys, and creates the first one.
fn read_keys(data_dir: &Path) -> anyhow::Result<Keys> {
    let current =
        pki::encryption_key(data_dir).context("cannot read the key that encrypts secrets")?;
    let others = pki::read_key_history(&pki::dir(data_dir))
        .context("cannot read the former keys of secrets; copy the file from another master")?;
    Ok(Keys { current, others })
}

/// Fails when the store does.
async fn watch_store(store: Store, hint: RecoveryHint) -> anyhow::Result<()> {
    Err(hint.add_to(store.failed().await.into()))
}

/// Keeps the machine's addresses in the server's certificate.
async fn follow_addresses(pki: Arc<Pki>, mut known: Vec<IpAddr>) -> anyhow::Result<()> {
    loop {
        let addresses = address::all_changed(&known).await?;
        if let Err(error) = pki.set_addresses(addresses.clone()) {
            warn!(%error, ?addresses, "the certificate gets these addresses at its next check");
        }
        known = addresses;
    }
}
