//! Starts and stops a master. This module opens the store and starts the API server as the flags
//! specify, and hands the master's tasks to the daemon's supervisor.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use futures::FutureExt as _;
use skiff_agent::address;
use skiff_api::cluster_settings::ClusterSettings;
use skiff_apiserver::config::ServerMode;
use skiff_apiserver::pki::{Leaf, Pki};
use skiff_apiserver::{ApiServer, recovery};
use skiff_controllers::Without;
use skiff_lifecycle::backup::{Generations, deliver};
use skiff_lifecycle::decision::Refused;
use skiff_lifecycle::disk::{self, store_dir};
use skiff_lifecycle::join::NotJoined;
use skiff_lifecycle::leader::Leader;
use skiff_lifecycle::ranges::Ranges;
use skiff_lifecycle::start::{self, Opened, Settings};
use skiff_store::Store;
use skiff_util::ip::Family;
use tracing::warn;

use super::args::backups::BackupPlan;
use super::args::{CommonArgs, ServerArgs, etcd_url};
use super::commands::agent::server_addresses;
use super::commands::status::cluster_creation_time;
use super::preflight::{overlaps, reachability};
use super::supervise::Supervisor;

/// Limits the number of terminated pods, so that they do not fill a small store. The limit is the
/// store's quota in bytes, divided by this value.
const QUOTA_PER_TERMINATED_POD: u64 = 64 << 10;

/// A running control plane.
pub(crate) struct ControlPlane {
    pub(crate) api: Arc<ApiServer>,
    /// The cluster's settings, which this master publishes to the nodes.
    pub(crate) info: ClusterSettings,
    store: Store,
    data_dir: PathBuf,
    address: IpAddr,
    name: String,
    is_api_only: bool,
    without: Without,
    backups: Option<BackupPlan>,
}

/// The name and the address that identify this master to the other masters.
pub(crate) struct MasterIdentity {
    pub(crate) name: String,
    pub(crate) address: IpAddr,
    /// Whether this process also runs a node, which has the same name as the master.
    pub(crate) runs_node: bool,
}

impl ControlPlane {
    /// Opens the store and serves the API. Requests may fail until the store has a quorum.
    /// [`ControlPlane::bootstrap_and_lead`] waits for that quorum. Returns `None` if a stop signal
    /// arrives first. Backups of this master include the `recovery_settings`.
    pub(crate) async fn start(
        data_dir: &Path,
        identity: MasterIdentity,
        args: &ServerArgs,
        mut recovery_settings: recovery::Settings,
        supervisor: &mut Supervisor,
    ) -> anyhow::Result<Option<Self>> {
        let settings = build_startup_settings_from_flags(data_dir, &identity, args).await?;
        let is_test_cluster = skiff_lab::is_machine() || args.api_only;
        let backups = args.cluster.backups.plan(data_dir, is_test_cluster)?;
        let MasterIdentity { name, address, runs_node } = identity;
        // Watch for a change of address before the store is opened, because a master with a wrong
        // address may never reach a quorum.
        if args.common.node_ip.is_none() {
            supervisor.watch_address(address, address::own_moved(address));
        }
        let Some(opened) = supervisor.wait_until(open_store(&settings)).await? else {
            return Ok(None);
        };
        let Opened { api: mut config, pki, store, info, .. } = opened;
        if runs_node && disk::has_joined(data_dir) {
            // Fail if the cluster's pod or Service address ranges overlap a network that this
            // machine uses. Check this before the API is served, while this master has no vote. The
            // quorum must not count a master that cannot start.
            overlaps::check_new_node_ranges(data_dir, Ranges::of(&info), &settings.used)
                .map_err(|error| note_in_error_if_not_yet_voter(&store, error))?;
        } else {
            overlaps::report_overlaps(Ranges::of(&info), &settings.used);
        }
        let follow = keep_certificate_addresses_current(pki.clone(), settings.addresses);
        supervisor.spawn_cancellable("certificate's address watch", follow);
        deliver::hold(data_dir, &store).await?;
        recovery_settings.master_name = name.clone();
        recovery_settings.node_name = runs_node.then(|| name.clone());
        recovery::attach(&store, data_dir, recovery_settings);

        if !args.api_only {
            config.bundled = skiff_gateway_control::bundled;
        }
        let api = skiff_apiserver::serve(config, pki, store.clone()).await?;
        if skiff_lab::is_machine() {
            api.allow_slow_motion(skiff_controllers::current_pass);
            api.warn_of_host_paths();
        }
        let api = Arc::new(api);
        let data_dir = data_dir.to_owned();
        if runs_node {
            api.set_own_node(&name);
        }
        if runs_node && args.common.node_ip.is_none() {
            // If the cluster has other machines, this master keeps its address during a network
            // outage.
            let api = api.clone();
            let moved = address::moved_alone(address, move || api.is_only_machine());
            supervisor.watch_address(address, moved);
        }
        let watch = start::watch(data_dir.clone(), store.clone(), api.successor());
        supervisor.spawn_cancellable("store", watch.map(Err));
        let is_api_only = args.api_only;
        let without = args.cluster.without.omitted_components().unwrap_or_default();
        Ok(Some(Self { api, info, store, data_dir, address, name, is_api_only, without, backups }))
    }

    /// Waits until the cluster's initial objects exist, which needs a quorum. From then on, the
    /// leader's tasks run whenever this master is the leader. Returns `None` if a stop signal
    /// arrives first.
    pub(crate) async fn bootstrap_and_lead(
        &self,
        common: &CommonArgs,
        supervisor: &mut Supervisor,
    ) -> anyhow::Result<Option<()>> {
        let bootstrap = async { Ok(self.api.bootstrap().await?) };
        if supervisor.wait_until(bootstrap).await?.is_none() {
            return Ok(None);
        }
        start::record(&self.data_dir, &self.store)?;
        self.api.register();
        let client = self.api.unreviewed_client(skiff_apiserver::user::UserInfo::loopback());
        if let Some(plan) = self.backups.clone() {
            let BackupPlan { mut settings, volume_backups, is_requested } = plan;
            let client = client.clone();
            let nodes = Generations::new(client.clone(), self.data_dir.clone(), volume_backups);
            let dir = store_dir(&self.data_dir);
            let name = self.name.clone();
            let api = self.api.clone();
            supervisor.spawn_cancellable("scheduled backups", async move {
                if !is_requested {
                    // A new cluster has nothing to save yet, so it waits for its first night. If
                    // the machine is off during that night, its next start makes the backup.
                    settings.first_after = cluster_creation_time(&client).await;
                }
                api.back_up(settings, &name, dir, &nodes).await;
                Ok(())
            });
        }
        if self.is_api_only {
            return Ok(Some(()));
        }
        if deliver::is_due(&self.data_dir) {
            let dir = self.data_dir.clone();
            let tunnels = crate::skiff::access::admin_client(&self.data_dir)?;
            supervisor.spawn_cancellable("restore of volumes", async move {
                deliver::run(&dir, client, tunnels).await?;
                std::future::pending().await
            });
        }
        let default = skiff_controllers::Config::default();
        let pods_within_quota =
            self.api.fixed_quota().map_or(u64::MAX, |bytes| bytes / QUOTA_PER_TERMINATED_POD);
        let leader = Leader {
            api: self.api.clone(),
            info: self.info.clone(),
            store: self.store.clone(),
            address: self.address,
            without: self.without.clone(),
            ready_at: Instant::now(),
            config: skiff_controllers::Config {
                cluster_cidr: self.info.cluster_cidr,
                ca_pem: self.api.pki().ca_pem().to_owned(),
                node_monitor_grace: Duration::from_secs(common.node_lease_seconds.into()),
                terminated_pods_kept: default.terminated_pods_kept.min(pods_within_quota as usize),
                ..default
            },
        };
        let lead = leader.lead(self.store.leadership(), supervisor.cancel.clone());
        supervisor.spawn("leader's tasks", lead);
        Ok(Some(()))
    }

    /// Returns a function that issues serving certificates for the node in this master's process.
    pub(crate) fn node_certificate_issuer(&self) -> skiff_agent::server::Issuer {
        let pki = self.api.pki().clone();
        let name = self.name.clone();
        Box::new(move |addresses| {
            let user = format!("system:node:{name}");
            let mut leaf = Leaf::server(&user, vec![name.clone()], addresses.to_vec());
            leaf.organizations = vec!["system:nodes".to_owned()];
            let issued = pki.ca().issue(&leaf, skiff_util::clock::now())?;
            Ok((issued.certificate_pem, issued.key_pem))
        })
    }

    pub(crate) fn has_vote(&self) -> bool {
        has_vote(&self.store)
    }

    /// If this master has joined the cluster but is not a voter yet, adds that fact to an error. A
    /// `Refused` error is returned unchanged.
    pub(crate) fn explain_error_of_joining_master(&self, error: anyhow::Error) -> anyhow::Error {
        match error.is::<Refused>() {
            true => error,
            false => note_in_error_if_not_yet_voter(&self.store, error),
        }
    }

    /// Stops the daemon's tasks and the API server, and closes the store. All acknowledged writes
    /// are then on disk. If this master is the leader, it first transfers the leadership to another
    /// master.
    pub(crate) async fn stop(self, supervisor: Supervisor) -> anyhow::Result<()> {
        let stopped = supervisor.stop().await;
        // The result is ignored, because a store that has failed cannot transfer its leadership.
        let _ = self.store.hand_over().await;
        match Arc::try_unwrap(self.api) {
            Ok(api) => api.shutdown().await,
            Err(_) => {
                warn!("cannot shut down the API server cleanly, because a task still uses it")
            }
        }
        if !self.store.is_etcd() {
            // Update `store.json`, which lets the next start detect an outdated store. Ignore a
            // failed write. This master also wrote the file when it started, and that version gives
            // such protection too.
            let _ = start::record(&self.data_dir, &self.store);
        }
        stopped.and(self.store.close().await.context("the store did not close cleanly"))
    }
}

/// Converts the master's flags into the start-up settings of the store and the API server.
async fn build_startup_settings_from_flags(
    data_dir: &Path,
    identity: &MasterIdentity,
    args: &ServerArgs,
) -> anyhow::Result<Settings> {
    let address = identity.address;
    let cluster = &args.cluster;
    let bind = args.common.bind_address.unwrap_or(Family::of(address).unspecified());
    let limits = cluster.limits.for_this_machine();
    let api = skiff_apiserver::Config {
        names: cluster.tls_san.clone(),
        deny_service_external_ips: cluster.deny_service_external_ips,
        audit_policy_file: cluster.audit_policy_file.clone(),
        audit_log_path: cluster.audit_log_path.clone(),
        otlp_endpoint: cluster.otlp_endpoint.clone(),
        limits,
        mode: if args.api_only { ServerMode::Standalone } else { ServerMode::Cluster },
        ..skiff_apiserver::Config::new(data_dir, SocketAddr::new(bind, cluster.api_port), address)
    };
    let mut settings = Settings::new(api, identity.name.clone());
    settings.runs_node = identity.runs_node;
    settings.is_api_only = args.api_only;
    settings.join = args.joining.join.clone();
    settings.token = args.joining.token.clone();
    settings.forces = args.raft_group.force_new_group;
    settings.moved = args.raft_group.peer.clone();
    settings.etcd = etcd_url::read_etcd_settings(&cluster.store)?;
    settings.ranges = cluster.ranges.requested_address_ranges();
    settings.memory_bytes = limits.memory_bytes;
    settings.election_timeout = cluster.election_timeout.unwrap_or_default();
    if !args.api_only {
        settings.used = overlaps::ranges_used_by_machine().await?;
    }
    Ok(settings)
}

/// Opens the store. If joining the cluster fails, checks whether the other masters can be reached,
/// and adds any problems to the error.
async fn open_store(settings: &Settings) -> anyhow::Result<Opened> {
    match (start::open(settings).await, &settings.join) {
        (Err(error), Some(urls)) if error.is::<NotJoined>() => {
            let problems = reachability::describe_unreachable_masters(
                &server_addresses(urls).unwrap_or_default(),
            )
            .await;
            Err(if problems.is_empty() { error } else { anyhow!("{error}; {problems}") })
        }
        (opened, _) => opened,
    }
}

fn has_vote(store: &Store) -> bool {
    store.is_etcd()
        || store.members().iter().any(|member| member.id == store.stats().member && member.voter)
}

fn note_in_error_if_not_yet_voter(store: &Store, error: anyhow::Error) -> anyhow::Error {
    let id = store.stats().member;
    if has_vote(store) {
        return error;
    }
    error.context(format!(
        "master {id} has failed after joining the cluster, before it became a voter (a master \
         that takes part in leader elections)"
    ))
}

/// Updates the API server's certificate whenever this machine's IP addresses change.
async fn keep_certificate_addresses_current(
    pki: Arc<Pki>,
    mut known: Vec<IpAddr>,
) -> anyhow::Result<()> {
    loop {
        let addresses = address::all_changed(&known).await?;
        if let Err(error) = pki.set_addresses(addresses.clone()) {
            warn!(
                %error,
                ?addresses,
                "cannot add these addresses to the API server's certificate now; they are added \
                 at its next check for renewal"
            );
        }
        known = addresses;
    }
}
