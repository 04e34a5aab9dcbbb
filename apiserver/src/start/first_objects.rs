//! Creates the objects that every cluster starts with, and restores them if they are later deleted
//! or changed.

use std::sync::Arc;
use std::time::Duration;

use kube::core::Status;
use skiff_util::panics::keep_running;

use super::ApiServer;
use crate::authz::{self, aggregation as role_aggregation};
use crate::bootstrap;
use crate::bootstrap::attempt;
use crate::config::ServerMode;
use crate::error::ApiError;
use crate::masters::Masters;
use crate::registry::{ObjectRegistry, kind_check};
use crate::request::user::UserInfo;
use crate::server::handler::{ApiService, ServerState};

/// Startup waits at most this long until the rules of aggregated ClusterRoles are filled in.
const AGGREGATION_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum time that startup waits for the StorageClass `local` to pass admission.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(2);

/// The delay after startup before unused memory is returned to the operating system. It gives the
/// controllers time for their initial lists. After these lists, about half of the heap is free.
const HEAP_TRIM_DELAY: Duration = Duration::from_secs(2);

impl ApiServer {
    /// Creates the objects that every cluster starts with, unless they already exist. Waits until
    /// the store has a quorum. If an object is rejected, a background task keeps trying to create
    /// it.
    pub async fn bootstrap(&self) -> Result<(), kube::Error> {
        let service = self.service.clone();
        let masters = self.masters.clone();
        let ensure = move || ensure_essential_objects(service.clone(), masters.clone());
        match attempt::retry_until_quorum(&self.service.0.registry.store, &ensure).await {
            Ok(()) => {}
            Err(error) if attempt::lacks_quorum(&error) => return Err(error),
            Err(_) => {
                let retry = move || attempt::retry_until_accepted(ensure.clone());
                drop(self.spawn(keep_running("initial objects", retry)));
            }
        }
        self.service.0.catch_up_with_other_masters().await;
        if self.service.0.config.mode == ServerMode::Cluster {
            self.install_add_on_objects().await;
        }
        // Wait until the aggregated ClusterRoles have their rules. Before that, requests from users
        // with the roles `admin`, `edit` and `view` may be rejected.
        role_aggregation::settled(self.service.0.authorizer.policy_cache(), AGGREGATION_TIMEOUT)
            .await;
        // Start the task that records when each store revision is written, for `skiffctl trace`. It
        // starts only now, when this master has received all earlier writes. Otherwise old
        // revisions would get the time of their arrival here.
        let registry = Arc::clone(&self.service.0.registry);
        self.spawn(async move {
            keep_running("times of revisions", || {
                registry.marks.record_revision_times(&registry.store)
            })
            .await;
        });
        let authenticator = Arc::clone(&self.service.0.authenticator);
        let client = self.client(UserInfo::loopback());
        self.spawn(async move {
            keep_running("used tokens", || authenticator.record_last_use_of_tokens(client.clone()))
                .await;
        });
        self.service.0.health.set_bootstrapped();
        self.start_restoring_kubernetes_service();
        self.spawn(async {
            tokio::time::sleep(HEAP_TRIM_DELAY).await;
            skiff_util::malloc::trim();
        });
        Ok(())
    }

    /// Installs the objects of Skiff's add-ons, and starts the tasks that maintain them.
    async fn install_add_on_objects(&self) {
        // Create the built-in StorageClasses with an ordinary client, so that admission policies
        // and webhooks apply. A rejection is acceptable here, because the cluster also works
        // without these StorageClasses.
        let client = self.client(UserInfo::loopback());
        let storage_class_task = self.spawn(async move {
            let write = || bootstrap::storage_classes::ensure_storage_classes(&client);
            keep_running("StorageClasses", || attempt::retry_until_accepted(write)).await;
        });
        let _ = tokio::time::timeout(ADMISSION_TIMEOUT, storage_class_task).await;
        let crd_keys = self.install_bundled_objects().await;
        self.start_restoring_preinstalled_objects(crd_keys);
        self.start_publishing_cluster_info();
    }

    /// Installs the objects that are bundled with Skiff, and returns the store keys of the
    /// installed CRDs. A failure is only logged, because the cluster works without these objects.
    async fn install_bundled_objects(&self) -> Vec<skiff_store::Key> {
        let mut keys = Vec::new();
        let ObjectRegistry { store, kinds, .. } = &*self.service.0.registry;
        for batch in (self.service.0.config.bundled)() {
            while let Err(error) = bootstrap::bundled::ensure_bundled_objects(store, kinds, &batch)
                .await
                .map(|more| keys.extend(more))
            {
                tracing::warn!(error = error.message, "cannot install the bundled CRDs");
                let mut leadership = store.leadership();
                // Try again only if a change of leader can have caused the error (503 or 504).
                // First wait until the store has a leader again.
                if !matches!(u16::from(error.code), 503 | 504)
                    || leadership.has_changed().is_err()
                    || leadership.wait_for(|now| now.leader.is_some()).await.is_err()
                {
                    return keys;
                }
            }
        }
        keys
    }

    /// While this master is the leader, publishes the `cluster-info` ConfigMap that `kubeadm join`
    /// reads.
    fn start_publishing_cluster_info(&self) {
        let masters = self.masters.clone();
        self.spawn_while_leading(ApiService::client_bypassing_webhooks, move |state, client| {
            let masters = masters.clone();
            async move {
                let objects = &state.registry.admission.objects;
                bootstrap::kubeadm::maintain_kubeadm_objects(
                    &masters,
                    objects,
                    &state.config,
                    client,
                )
                .await;
            }
        });
    }

    /// While this master is the leader, recreates some objects whenever they are deleted. These are
    /// the namespace `kube-node-lease`, and the objects that Skiff preinstalls instead of add-ons,
    /// such as CRDs.
    fn start_restoring_preinstalled_objects(&self, keys: Vec<skiff_store::Key>) {
        self.spawn_while_leading(ApiService::client_bypassing_webhooks, move |state, client| {
            let registry = Arc::clone(&state.registry);
            bootstrap::restore::restore_deleted_objects(
                registry,
                state.config.bundled,
                keys.clone(),
                client,
            )
        });
    }

    /// While this master is the leader, restores the Service `default/kubernetes` and its endpoints
    /// whenever they are changed or deleted.
    fn start_restoring_kubernetes_service(&self) {
        let masters = self.masters.clone();
        self.spawn_while_leading(ApiService::client_bypassing_webhooks, move |state, client| {
            let masters = masters.clone();
            async move {
                bootstrap::kubernetes_service::maintain_kubernetes_service(
                    &masters,
                    &state.config,
                    client,
                )
                .await
            }
        });
    }
}

/// Creates the objects that every cluster needs in order to work, unless they already exist.
async fn ensure_essential_objects(
    service: ApiService,
    masters: Masters,
) -> Result<(), kube::Error> {
    let client = service.client_bypassing_webhooks(UserInfo::loopback());
    let ServerState { registry, config, .. } = &*service.0;
    // This is the first access to the store, so it also reveals whether the store has a quorum.
    let prepare = async {
        kind_check::repair_stored_kinds(&registry.store).await?;
        registry.store_quota.fit_default_quota_to_memory().await
    };
    prepare.await.map_err(|error| {
        if !registry.store.is_etcd() && registry.store.members().is_empty() {
            tracing::warn!(
                "waiting for the leading master to connect to this master at {}; if the leading \
                 master cannot reach that address, start again with --join, --token and another \
                 --node-ip",
                masters.local_address
            );
        }
        let ApiError { message, reason, code, .. } = &error.into();
        kube::Error::Api(Status::failure(message, reason).with_code(code.as_u16()).boxed())
    })?;
    // A single master publishes its own endpoint. If there are several masters, the leader
    // publishes their endpoints, because it knows which of them are healthy.
    let all_masters = masters.voter_addresses();
    let addresses = if all_masters == [masters.local_address] { all_masters } else { Vec::new() };
    let endpoints = masters.as_endpoints(&addresses);
    let objects =
        bootstrap::ensure_initial_objects(&client, config, &masters.pki, &endpoints).await;
    authz::bootstrap::ensure(&client, config.mode).await.and(objects)
}
