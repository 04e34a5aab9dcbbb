//! Background tasks that run from the start of the server.

use std::sync::Arc;

use futures::FutureExt as _;
use skiff_util::panics::keep_running;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::ApiServer;
use crate::additions::key_rotation::master::KeyRotationParticipant;
use crate::additions::raft::leader_event;
use crate::additions::{observability, recovery, revocations};
use crate::authz::aggregation as role_aggregation;
use crate::config::ServerMode;
use crate::extensions::aggregation;
use crate::extensions::crds;
use crate::masters::leader_tasks::run_while_leading;
use crate::masters::{self, Masters};
use crate::pki::signer;
use crate::request::user::UserInfo;
use crate::server::handler::{ApiService, ServerState};

impl ApiServer {
    /// Spawns a task that runs until it finishes or the server stops.
    pub(super) fn spawn(
        &self,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> JoinHandle<Option<()>> {
        self.tasks.spawn(self.cancel.clone().run_until_cancelled_owned(task.boxed()))
    }

    /// Runs `work` in each term while this master is the leader. The function `client` creates an
    /// API client for that term, and `work` receives this client.
    pub(super) fn spawn_while_leading<W: Future<Output = ()> + Send + 'static>(
        &self,
        client: fn(&ApiService, UserInfo) -> kube::Client,
        work: impl Fn(Arc<ServerState>, kube::Client) -> W + Send + Sync + 'static,
    ) {
        let service = self.service.clone();
        let state = Arc::clone(&self.service.0);
        let client_for_term = move |term| client(&service, UserInfo::loopback().in_term(term));
        let work = move |client| work(Arc::clone(&state), client);
        let leadership = self.masters.store.leadership();
        self.tasks.spawn(run_while_leading(client_for_term, work, leadership, self.cancel.clone()));
    }

    /// Keeps the caches of RBAC rules and custom kinds up to date, until the token `drained` is
    /// cancelled.
    pub(super) fn start_updating_rbac_and_crd_caches(&self, drained: &CancellationToken) {
        let state = Arc::clone(&self.service.0);
        let until = drained.clone();
        self.tasks
            .spawn(async move { state.authorizer.policy_cache().follow(until).await }.boxed());
        let state = Arc::clone(&self.service.0);
        let until = drained.clone();
        self.tasks.spawn(async move { state.registry.kinds.follow_store(until).await }.boxed());
    }

    /// Opens the API to all users as soon as this master has caught up with the store. If this
    /// master is the only voter, that happens before this function returns.
    pub(super) fn start_catching_up_with_store(&self) {
        let state = Arc::clone(&self.service.0);
        if tokio::task::unconstrained(state.catch_up_with_other_masters()).now_or_never().is_none()
        {
            self.spawn(async move { state.catch_up_with_other_masters().await });
        }
    }

    /// Starts the tasks that keep this master's revocations and those in the store equal.
    pub(super) fn start_following_revocations(&self) {
        // Begin to refuse the stored revocations before the first request arrives.
        self.pki.add_revocations(&revocations::read_from_store(&self.masters.store));
        let state = Arc::clone(&self.service.0);
        let pki = Arc::clone(&self.pki);
        let address = self.local_addr;
        let client = self.unreviewed_client(UserInfo::loopback());
        self.spawn(async move {
            let store = &state.registry.store;
            let reports = &state.additions.reports;
            let changes = || state.authorizer.policy_cache().changes().revocations.subscribe();
            let apply =
                || revocations::apply_stored_revocations(store, changes(), &pki, address, reports);
            let publish =
                || revocations::store_missing_revocations(store, changes(), &pki, &client);
            tokio::join!(keep_running("revocations", apply), keep_running("revocations", publish));
        });
    }

    /// Starts the task that keeps this master's recovery key and the key in the store equal.
    pub(super) fn start_following_recovery_key(&self) {
        let state = Arc::clone(&self.service.0);
        self.spawn(async move {
            state.catch_up_with_other_masters().await;
            let store = &state.registry.store;
            let data_dir = &state.config.data_dir;
            keep_running("recovery key", || recovery::follow_shared_key(store, data_dir)).await;
        });
    }

    /// Starts the controllers that are part of the API server.
    pub(super) fn start_leader_tasks(&self) {
        self.spawn_while_leading(ApiService::client, |state, client| async move {
            aggregation::maintain_available_conditions(&state.aggregation, client).await;
        });
        if let Some(endpoint) = self.service.0.config.otlp_endpoint.clone() {
            self.spawn_while_leading(ApiService::client, move |state, _| {
                observability::export::run(
                    Arc::clone(&state.additions.observability),
                    endpoint.clone(),
                )
            });
        }
        self.spawn_while_leading(ApiService::client, |state, client| {
            role_aggregation::run(Arc::clone(state.authorizer.policy_cache()), client)
        });
        self.spawn_while_leading(ApiService::client, |state, client| {
            crds::run_crd_controller(Arc::clone(&state.registry.kinds), client)
        });
        if self.service.0.config.mode == ServerMode::Cluster {
            let pki = Arc::clone(&self.pki);
            self.spawn_while_leading(ApiService::client, move |state, client| {
                let store = state.registry.store.clone();
                let ips = move || {
                    masters::known_masters(&store)
                        .iter()
                        .map(|(_, address, _)| address.ip())
                        .collect()
                };
                signer::run_signer(Arc::clone(&pki), ips, client)
            });
        }
    }

    /// Starts the tasks that serve the stream `/skiff/raft` and record the elections.
    pub(super) fn start_reporting_on_raft(&self) {
        let state = Arc::clone(&self.service.0);
        // A webhook may have been lost together with the previous leader's machine.
        let client = self.unreviewed_client(UserInfo::loopback());
        self.spawn(async move {
            let store = &state.registry.store;
            let observe = || state.additions.raft.run();
            let record = || leader_event::record_won_elections(store, client.clone());
            tokio::join!(keep_running("Raft stream", observe), keep_running("elections", record));
        });
    }

    /// Starts the tasks that take part in rotations of the encryption key and renew the
    /// certificates.
    pub(super) fn start_key_rotation_and_renewal(&self) {
        let Masters { store, local_address: own_address, pki, .. } = self.masters.clone();
        let dir = self.service.0.config.data_dir.clone();
        let rotate = move || KeyRotationParticipant::new(store.clone(), &dir, own_address).run();
        self.spawn(keep_running("key rotation", rotate));
        let address = self.local_addr;
        let cancel = self.cancel.clone();
        let renewal = async move {
            keep_running("certificates", || pki.keep_fresh(address, cancel.clone())).await;
        };
        self.tasks.spawn(renewal.boxed());
    }
}
