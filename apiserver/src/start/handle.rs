//! The rest of Skiff uses these methods to control a running API server.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use skiff_api::cluster_settings::ClusterSettings;
use skiff_util::panics::keep_running;

use super::ApiServer;
use crate::additions::scheduled_backups::{self, Master, Nodes, Settings};
use crate::additions::scheduling::Explain;
use crate::additions::slow_motion::{ComponentPauser, CurrentPass};
use crate::masters::cluster_settings;
use crate::pki::Pki;
use crate::request::user::UserInfo;
use crate::server::handler::{Additions, ApiService, ServerState};

impl ApiServer {
    /// Sets or clears the callback that explains the scheduler's decisions. The callback is set
    /// while this master is the leader.
    pub fn set_scheduler(&self, explain: Option<Explain>) {
        self.service.0.additions.scheduling.set_local_scheduler(explain);
    }

    /// Makes the scheduled backups of this master. `name` is the master's name, and `store_dir` is
    /// the directory of its store. Through `nodes`, the backup task reads this machine's eviction
    /// thresholds and backs up volumes. This function never returns.
    pub async fn back_up(
        &self,
        settings: Settings,
        name: &str,
        store_dir: PathBuf,
        nodes: &dyn Nodes,
    ) {
        let ServerState { registry, additions, config, .. } = &*self.service.0;
        let master = Master {
            name,
            store: &registry.store,
            client: self.unreviewed_client(UserInfo::loopback()),
            reports: &additions.reports,
            offers: &additions.volume_offers,
            ca_pem: self.pki.ca_pem().to_owned(),
        };
        let own_dirs = [config.data_dir.clone(), store_dir];
        scheduled_backups::run(settings, own_dirs, master, nodes).await;
    }

    /// Returns the store's size limit in bytes, but only if this cluster has saved its own default
    /// for that limit. For example, a cluster that was created on a machine with little memory
    /// saves such a default. Returns `None` for all other clusters.
    pub fn fixed_quota(&self) -> Option<u64> {
        let quota = &self.service.0.registry.store_quota;
        quota.recorded_default_quota().map(|_| quota.quota_bytes())
    }

    /// Enables slow motion, in which administrators can pause the scheduler, the controllers and
    /// the agents. This is meant for labs.
    pub fn allow_slow_motion(&self, current_pass: CurrentPass) {
        let ServerState { registry, additions, .. } = &*self.service.0;
        let Additions { scheduling, slow_motion, .. } = additions;
        slow_motion.get_or_init(|| {
            ComponentPauser::new(registry.clone(), scheduling.clone(), current_pass)
        });
    }

    /// Makes the server warn clients that use `hostPath` volumes. This is meant for labs. In a lab,
    /// one computer runs all nodes, and a pod may expect that computer's files at such a path.
    pub fn warn_of_host_paths(&self) {
        self.service.0.registry.admission.enable_warnings_about_host_paths();
    }

    /// Tells the server the name of the node that runs in this process. The server can reach this
    /// node's agent without the network. Call this before [`Self::bootstrap`].
    pub fn set_own_node(&self, name: &str) {
        self.masters.own_node.get_or_init(|| name.to_owned());
    }

    /// Whether the cluster has no other master, and at most one node.
    pub fn is_only_machine(&self) -> bool {
        let objects = &self.service.0.registry.admission.objects;
        self.masters.voter_addresses().len() == 1 && objects.list_shared("", "nodes", "").len() <= 1
    }

    /// Publishes the cluster settings that nodes read, and keeps the list of masters in them up to
    /// date. This function never returns.
    pub async fn publish_settings(&self, settings: &ClusterSettings, client: kube::Client) {
        cluster_settings::keep_cluster_settings_published(&self.masters, settings, client).await;
    }

    /// Returns a channel that reports when this master's data has become obsolete. The data is
    /// obsolete if the cluster now continues from another master's store. This can happen after a
    /// restore from a backup. The channel receives the address of that other master. Only the
    /// leader detects this situation.
    pub fn successor(&self) -> tokio::sync::watch::Receiver<Option<SocketAddr>> {
        self.masters.successor_tx.subscribe()
    }

    /// Requests that this master becomes a voter in the Raft group, and waits until it is a voter.
    ///
    /// Call this only after everything else has started. A voter counts towards the quorum, so a
    /// voter that fails during its start could leave the cluster without a quorum.
    ///
    /// If the group already has five voters, this function only records the request. The leader
    /// grants it when a voter leaves.
    pub async fn obtain_vote(&self) -> Result<(), skiff_store::StoreError> {
        crate::additions::members::request_promotion_to_voter(&self.masters.store).await
    }

    /// Registers this master in etcd, so that the other masters on the same etcd know about it.
    /// With the built-in store, this call is not needed.
    pub fn register(&self) {
        let masters = self.masters.clone();
        self.spawn(async move {
            keep_running("registration", || masters.keep_master_registered_in_etcd()).await
        });
    }

    /// Returns an in-process client that makes requests as `user`, without a network connection.
    pub fn client(&self, user: UserInfo) -> kube::Client {
        self.service.client(user)
    }

    /// Like [`ApiServer::client`], but the client's requests skip webhooks and admission policies.
    /// Use it for the objects that nodes need in order to work.
    pub fn unreviewed_client(&self, user: UserInfo) -> kube::Client {
        self.service.client_bypassing_webhooks(user)
    }

    /// Returns the server's HTTP service, so that requests can be passed to it over another
    /// transport. The caller must put the user into each request's extensions as a [`UserInfo`].
    pub fn service(&self) -> ApiService {
        self.service.clone()
    }

    /// The address on which the server listens.
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// Returns the path of the administrator's kubeconfig file.
    pub fn kubeconfig(&self) -> &Path {
        &self.kubeconfig
    }

    /// The cluster's keys and certificates.
    pub fn pki(&self) -> &Arc<Pki> {
        &self.pki
    }

    /// Closes all watches, waits for the requests in progress to finish, and stops the server.
    pub async fn shutdown(self) {
        self.cancel.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}
