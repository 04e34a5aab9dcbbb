//! Writes the objects that every cluster starts with, and restores them later.

use std::sync::Arc;
use std::time::Duration;

use kube::core::Status;
use skiff_panics::keep_running;

use super::ApiServer;
use crate::authz::{self, aggregation as role_aggregation};
use crate::bootstrap;
use crate::bootstrap::attempt;
use crate::config::Mode;
use crate::error::ApiError;
use crate::masters::Masters;
use crate::registry::{Registry, kind_check};
use crate::request::user::UserInfo;
use crate::server::handler::{ApiService, State};

/// Time that the start waits for the rules of aggregated roles.
const AGGREGATION_TIMEOUT: Duration = Duration::from_secs(5);

/// Time that the start waits for the admission of the StorageClass `local`.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(2);

/// Time for the controllers' first lists. After them, about half of the heap is free.
const SETTLING: Duration = Duration::from_secs(2);

impl ApiServer {
    /// Creates the missing ones of the objects that every cluster starts with. Waits
    /// until the store has a quorum. Objects that are refused are written later.
    pub async fn bootstrap(&self) -> Result<(), kube::Error> {
        let service = self.service.clone();
        let masters = self.masters.clone();
        let ensure = move || ensure_essentials(service.clone(), masters.clone());
        match attempt::with_quorum(&self.service.0.registry.store, &ensure).await {
            Ok(()) => {}
            Err(closed) if attempt::lacks_quorum(&closed) => return Err(closed),
            Err(_) => {
                let retry = move || attempt::until_accepted(ensure.clone());
                drop(self.spawn(keep_running("initial objects", retry)));
            }
        }
        self.service.0.catch_up().await;
        if self.service.0.mode == Mode::Cluster {
            self.install_own_objects().await;
        }
        // Until then, users with the roles `admin`, `edit` and `view` may be refused.
        role_aggregation::settled(self.service.0.authorizer.policy_cache(), AGGREGATION_TIMEOUT)
            .await;
        // The store has caught up, so new revisions get their true times.
        let registry = Arc::clone(&self.service.0.registry);
        self.spawn(async move {
            keep_running("times of revisions", || registry.marks.follow(&registry.store)).await;
        });
        let authenticator = Arc::clone(&self.service.0.authenticator);
        let client = self.client(UserInfo::loopback());
        self.spawn(async move {
            keep_running("used tokens", || authenticator.label_used_tokens(client.clone())).await;
        });
        self.service.0.health.set_bootstrapped();
        self.keep_masters();
        self.spawn(async {
            tokio::time::sleep(SETTLING).await;
            skiff_malloc::trim();
        });
        Ok(())
    }

    /// Installs and keeps the objects of Skiff's add-ons.
    async fn install_own_objects(&self) {
        // The cluster works without these classes, so its policies and webhooks have a say.
        let client = self.client(UserInfo::loopback());
        let class = self.spawn(async move {
            let write = || bootstrap::storage_classes::ensure(&client);
            keep_running("StorageClasses", || attempt::until_accepted(write)).await;
        });
        let _ = tokio::time::timeout(ADMISSION_TIMEOUT, class).await;
        self.keep_stand_ins(self.install_bundled().await);
        self.keep_cluster_info();
    }

    /// Installs the bundled objects. The cluster works without them, so a failure is logged.
    /// Returns the keys of the definitions.
    async fn install_bundled(&self) -> Vec<skiff_store::Key> {
        let mut keys = Vec::new();
        let Registry { store, kinds, .. } = &*self.service.0.registry;
        for batch in (self.service.0.config.bundled)() {
            while let Err(error) =
                bootstrap::bundled::ensure(store, kinds, &batch).await.map(|more| keys.extend(more))
            {
                tracing::warn!(error = error.message, "cannot install the bundled definitions");
                let mut leadership = store.leadership();
                // Only a change of the leader is worth another attempt.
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

    /// Publishes the cluster to kubeadm, while this master leads.
    fn keep_cluster_info(&self) {
        let masters = self.masters.clone();
        self.lead(ApiService::unreviewed_client, move |state, client| {
            let masters = masters.clone();
            async move {
                let objects = &state.registry.admission.objects;
                bootstrap::kubeadm::keep(&masters, objects, &state.config, client).await;
            }
        });
    }

    /// Restores the stand-ins for add-ons and the namespace of leases, while this master leads.
    fn keep_stand_ins(&self, keys: Vec<skiff_store::Key>) {
        self.lead(ApiService::unreviewed_client, move |state, client| {
            let registry = Arc::clone(&state.registry);
            bootstrap::restore::keep(registry, state.config.bundled, keys.clone(), client)
        });
    }

    /// Restores the Service `default/kubernetes` and its endpoints whenever they are
    /// changed or deleted, while this master leads.
    fn keep_masters(&self) {
        let masters = self.masters.clone();
        self.lead(ApiService::unreviewed_client, move |state, client| {
            let masters = masters.clone();
            async move { bootstrap::kubernetes_service::keep(&masters, &state.config, client).await }
        });
    }
}

/// Writes the objects without which no cluster works.
async fn ensure_essentials(service: ApiService, masters: Masters) -> Result<(), kube::Error> {
    let client = service.unreviewed_client(UserInfo::loopback());
    let State { registry, config, mode, .. } = &*service.0;
    // As the first step, this also finds out whether there is a quorum.
    let prepare = async {
        kind_check::repair(&registry.store).await?;
        registry.store_quota.fit_to_memory().await
    };
    prepare.await.map_err(|error| {
        if !registry.store.is_etcd() && registry.store.members().is_empty() {
            tracing::warn!(
                "waiting for the leading master to connect to {}; if it cannot reach that \
                 address, start again with --join, --token and another --node-ip",
                masters.own
            );
        }
        let ApiError { message, reason, code, .. } = &error.into();
        kube::Error::Api(Status::failure(message, reason).with_code(code.as_u16()).boxed())
    })?;
    // The endpoints of several masters are left to the leader, which knows their health.
    let alone = Some(masters.all()).filter(|all| *all == [masters.own]).unwrap_or_default();
    let alone = masters.as_endpoints(&alone);
    let objects = bootstrap::ensure(&client, config, &masters.pki, &alone, *mode).await;
    authz::bootstrap::ensure_for(&client, *mode).await.and(objects)
}
