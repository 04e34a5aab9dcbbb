//! The interface of a running server, for the program around it.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use skiff_api::cluster_settings::ClusterSettings;
use skiff_panics::keep_running;

use super::ApiServer;
use crate::additions::scheduled_backups::{self, Nodes, Settings};
use crate::additions::scheduling::Explain;
use crate::additions::slow_motion::{CurrentPass, SlowMotion};
use crate::bootstrap;
use crate::masters::cluster_settings;
use crate::pki::Pki;
use crate::request::user::UserInfo;
use crate::server::handler::{ApiService, ServerState};

impl ApiServer {
    /// Sets the scheduler that explains its decisions, while this master leads.
    pub fn set_scheduler(&self, explain: Option<Explain>) {
        self.service.0.scheduling.set_local_scheduler(explain);
    }

    /// Makes the scheduled backups of the master `name`, whose store is in `store_dir`. Never
    /// returns.
    pub async fn back_up(&self, settings: Settings, name: &str, store_dir: PathBuf) {
        self.back_up_with(settings, name, store_dir, None).await;
    }

    /// Like [`Self::back_up`], with the thresholds and the volumes of `nodes`.
    pub async fn back_up_with(
        &self,
        settings: Settings,
        name: &str,
        store_dir: PathBuf,
        nodes: Option<&dyn Nodes>,
    ) {
        let client = self.unreviewed_client(UserInfo::loopback());
        let ServerState { registry, reports, config, .. } = &*self.service.0;
        let own_dirs = [config.data_dir.clone(), store_dir];
        scheduled_backups::run(settings, own_dirs, name, &registry.store, reports, client, nodes)
            .await;
    }

    /// The store's quota, if the cluster has fixed its default, as that of a small machine has.
    pub fn fixed_quota(&self) -> Option<u64> {
        let quota = &self.service.0.registry.store_quota;
        quota.recorded_default_quota().map(|_| quota.quota_bytes())
    }

    /// Lets administrators pause the scheduler, the controllers and the agents. For labs.
    pub fn allow_slow_motion(&self, current_pass: CurrentPass) {
        let ServerState { registry, scheduling, slow_motion, .. } = &*self.service.0;
        slow_motion
            .get_or_init(|| SlowMotion::new(registry.clone(), scheduling.clone(), current_pass));
    }

    /// Warns clients that `hostPath` is the disk of the computer that runs all nodes. For labs.
    pub fn warn_of_host_paths(&self) {
        self.service.0.registry.admission.add_lab_plugin();
    }

    /// Names the node that runs in this process, and so is in reach without a network. Call this
    /// before [`Self::bootstrap`].
    pub fn set_own_node(&self, name: &str) {
        self.masters.own_node.get_or_init(|| name.to_owned());
    }

    /// Whether the cluster has no other master, and at most one node.
    pub fn is_only_machine(&self) -> bool {
        let objects = &self.service.0.registry.admission.objects;
        self.masters.voter_addresses().len() == 1 && objects.list_shared("", "nodes", "").len() <= 1
    }

    /// Updates the endpoints of `default/kubernetes` after a change of masters.
    pub async fn ensure_masters(&self) -> Result<(), kube::Error> {
        let client = self.unreviewed_client(UserInfo::loopback());
        let endpoints = self.masters.as_endpoints(&self.masters.healthy_addresses().await);
        bootstrap::ensure_kubernetes_service(&client, &self.service.0.config, &endpoints).await
    }

    /// Addresses of the masters' API servers, in the same order on every master. Never
    /// empty.
    pub fn masters(&self) -> Vec<SocketAddr> {
        self.masters.voter_addresses()
    }

    /// Waits until [`ApiServer::masters`] may have changed since this call.
    pub fn masters_changed(&self) -> impl Future<Output = ()> + Send + use<> {
        self.masters.wait_for_change()
    }

    /// Keeps the settings for nodes published, with the present masters. Never returns.
    pub async fn publish_settings(&self, settings: &ClusterSettings, client: kube::Client) {
        cluster_settings::keep_published(&self.masters, settings, client).await;
    }

    /// Gets the address of a master whose store has replaced this one's, as by a restore. Only
    /// the leader notices that.
    pub fn successor(&self) -> tokio::sync::watch::Receiver<Option<SocketAddr>> {
        self.masters.successor_tx.subscribe()
    }

    /// Asks for this master's vote, and waits for it. A master that fails with a vote can cost
    /// the quorum, so call this once all else runs. Beside five voters it only leaves the request,
    /// which the leader grants when a place is free.
    pub async fn obtain_vote(&self) -> Result<(), skiff_store::StoreError> {
        crate::additions::members::obtain_vote(&self.masters.store).await
    }

    /// Makes this master known to the others on its etcd. The built-in store needs no call.
    pub fn register(&self) {
        let masters = self.masters.clone();
        self.spawn(async move { keep_running("registration", || masters.stay_registered()).await });
    }

    /// A client that acts as `user` without a connection.
    pub fn client(&self, user: UserInfo) -> kube::Client {
        self.service.client(user)
    }

    /// Like [`ApiServer::client`], but past webhooks and admission policies. For objects
    /// without which nodes cannot work.
    pub fn unreviewed_client(&self, user: UserInfo) -> kube::Client {
        self.service.client_bypassing_webhooks(user)
    }

    /// The service itself, for other transports. The caller sets the user as a
    /// [`UserInfo`] in the request's extensions.
    pub fn service(&self) -> ApiService {
        self.service.clone()
    }

    /// The address on which the server listens.
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// The admin's kubeconfig.
    pub fn kubeconfig(&self) -> &Path {
        &self.kubeconfig
    }

    /// The cluster's keys and certificates.
    pub fn pki(&self) -> &Arc<Pki> {
        &self.pki
    }

    /// Ends watches, waits for requests in progress, and stops the server.
    pub async fn shutdown(self) {
        self.cancel.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}
