//! An in-memory cache of the data that authorization needs. It contains the RBAC roles and
//! bindings, and the objects that each node's pods refer to. A watch keeps the cache up to date.
//!
//! One watch covers the whole store, not only the relevant keys. So the cache knows exactly which
//! revision it has reached, and [`PolicyCache::catch_up`] can wait for a given revision. For an
//! irrelevant event, the cache only has to look at the key.
//!
//! The same watch also reports the changes that can take access away (`AccessChanges`).

use std::{sync::Arc, time::Duration};

use k8s_openapi::api::core::v1::Pod;
use parking_lot::RwLock;
use skiff_store::{Entry, Event, KeyRange, Revision, Snapshot, Store, StoreError};
use skiff_util::panics::{Work, catch};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{
    Attributes, Decision, gateway,
    node::{self, NodeGraph},
    rbac::{self, Policy},
};
use crate::pki::revocation::storage::is_revocation_secret;
use crate::request::user::MASTERS;
use crate::stored::decode;
use crate::stored::object_keys::split;

const CLUSTER_ROLE_KEY_PREFIX: &str = "/rbac.authorization.k8s.io/clusterroles/";
/// The stored JSON of an object contains these bytes if the object is being deleted.
const DELETION_MARK: &[u8] = b"\"deletionTimestamp\"";

/// The roles, the bindings and the objects that pods refer to, at one revision of the store.
#[derive(Debug, Default)]
struct AuthorizationState {
    policy: Policy,
    nodes: NodeGraph,
}

impl AuthorizationState {
    fn from_snapshot(snapshot: &Snapshot) -> Self {
        let mut state = Self::default();
        for entry in snapshot.range(&KeyRange::all()) {
            state.apply_catching_panic(&entry.key, Some(entry));
        }
        state
    }

    /// Updates the state for a changed store entry. `entry` is `None` for a deletion. If processing
    /// the object causes a panic, the object is treated as deleted, so that it grants no
    /// permissions.
    fn apply_catching_panic(&mut self, key: &str, entry: Option<&Arc<Entry>>) {
        let name = || format!("authorization by {key}");
        if catch(Work::Controller, name, || self.apply_change(key, entry)).is_err() {
            self.apply_change(key, None);
        }
    }

    fn apply_change(&mut self, key: &str, entry: Option<&Arc<Entry>>) {
        let Some((group, resource, namespace, name)) = split(key) else { return };
        let object = || entry.and_then(|entry| decode(entry));
        match (group, resource) {
            (rbac::GROUP, _) => self.policy.apply(resource, namespace, name, object().as_ref()),
            ("", "pods") => {
                let pod = entry.and_then(|entry| decode_bound_pod(entry));
                self.nodes.apply_pod(namespace, name, pod.as_ref());
            }
            ("", "persistentvolumeclaims" | "persistentvolumes") => {
                self.nodes.apply(resource, namespace, name, object().as_ref());
            }
            _ => {}
        }
    }
}

/// Parses a stored pod directly into its type. This runs for every change of a pod, and is faster
/// than building untyped JSON first.
///
/// Returns `None` without parsing if the stored JSON does not contain `"nodeName"`. Such a pod has
/// no node, so it does not affect the permissions of any node.
fn decode_bound_pod(entry: &Entry) -> Option<Pod> {
    memchr::memmem::find(&entry.value, b"\"nodeName\"")?;
    let text = std::str::from_utf8(&entry.value).ok()?;
    skiff_codec::parse_pod(text).ok()
}

/// Signals for the changes in the store that can take access away from a client.
#[derive(Default)]
pub(crate) struct AccessChanges {
    /// A role or a binding was changed or deleted.
    pub(crate) permissions: watch::Sender<()>,
    /// A Secret was changed, or another object on which tokens depend is being deleted.
    pub(crate) token_objects: watch::Sender<()>,
    /// A revocation was stored or deleted.
    pub(crate) revocations: watch::Sender<()>,
}

impl AccessChanges {
    fn report(&self, key: &str, event: &Event) {
        let Some((group, resource, namespace, name)) = split(key) else { return };
        let is_new = event.previous.is_none();
        let is_being_deleted = || {
            let is_marked =
                |entry: &Arc<Entry>| memchr::memmem::find(&entry.value, DELETION_MARK).is_some();
            event.entry.as_ref().is_none_or(is_marked)
        };
        let signal = match (group, resource) {
            ("", "secrets") if is_revocation_secret(namespace, name) => &self.revocations,
            _ if is_new => return,
            (rbac::GROUP, _) => &self.permissions,
            ("", "secrets") => &self.token_objects,
            ("", "serviceaccounts" | "pods" | "nodes") if is_being_deleted() => &self.token_objects,
            _ => return,
        };
        signal.send_replace(());
    }

    fn report_everything(&self) {
        for signal in [&self.permissions, &self.token_objects, &self.revocations] {
            signal.send_replace(());
        }
    }
}

/// Caches the RBAC roles and bindings, and the objects that pods refer to. Also tracks the store
/// revision that the cache has reached.
pub struct PolicyCache {
    store: Store,
    state: RwLock<AuthorizationState>,
    seen_revision: watch::Sender<Revision>,
    roles_changed: watch::Sender<Revision>,
    changes: AccessChanges,
}

impl PolicyCache {
    /// Reads the store's current state; [`PolicyCache::follow`] applies later changes.
    pub fn new(store: Store) -> Self {
        let snapshot = store.snapshot();
        let state = RwLock::new(AuthorizationState::from_snapshot(&snapshot));
        let revision = snapshot.revision();
        Self {
            store,
            state,
            seen_revision: watch::Sender::new(revision),
            roles_changed: watch::Sender::new(revision),
            changes: AccessChanges::default(),
        }
    }

    /// Watches the store and keeps the cache up to date, until `cancel` is cancelled or the store
    /// has stopped.
    pub async fn follow(&self, cancel: CancellationToken) {
        loop {
            tokio::select! {
                () = cancel.cancelled() => return,
                ended = self.watch_until_error() => match ended {
                    error @ (StoreError::Compacted { .. } | StoreError::Future { .. }) => {
                        tracing::info!(
                            %error,
                            "the authorization cache lost its watch and is reloaded"
                        );
                        let snapshot = self.store.snapshot();
                        let state = AuthorizationState::from_snapshot(&snapshot);
                        *self.state.write() = state;
                        self.seen_revision.send_replace(snapshot.revision());
                        self.roles_changed.send_replace(snapshot.revision());
                        self.changes.report_everything();
                    }
                    _ => return,
                },
            }
        }
    }

    async fn watch_until_error(&self) -> StoreError {
        let after = *self.seen_revision.borrow();
        let mut watch = match self.store.watch(KeyRange::all(), after) {
            Ok(watch) => watch,
            Err(error) => return error,
        };
        loop {
            let batch = match watch.advance().await {
                Ok(batch) => batch,
                Err(error) => return error,
            };
            let mut roles_changed = false;
            {
                let mut state = self.state.write();
                for event in &batch {
                    if let Some(entry) = event.entry.as_ref().or(event.previous.as_ref()) {
                        roles_changed |= entry.key.starts_with(CLUSTER_ROLE_KEY_PREFIX);
                        state.apply_catching_panic(&entry.key, event.entry.as_ref());
                        self.changes.report(&entry.key, event);
                    }
                }
            }
            self.seen_revision.send_replace(watch.revision());
            if roles_changed {
                self.roles_changed.send_replace(watch.revision());
            }
        }
    }

    /// Whether the cache contains all writes that the store has committed so far.
    pub fn is_current(&self) -> bool {
        *self.seen_revision.borrow() >= self.store.revision()
    }

    /// Waits until the cache contains all writes that the store has committed so far, but no longer
    /// than `limit`.
    pub async fn catch_up(&self, limit: Duration) {
        let wanted = self.store.revision();
        let mut seen = self.seen_revision.subscribe();
        // Ignore a timeout or a shutdown. The caller then uses the state that the cache has
        // reached.
        let _ = tokio::time::timeout(limit, seen.wait_for(|seen| *seen >= wanted)).await;
    }

    /// Decides whether an access is allowed, using only the cached state.
    pub fn decide(&self, access: &Attributes<'_>) -> Decision {
        if access.user.in_group(MASTERS) {
            return Decision::Allow(String::new());
        }
        if let Some(why) = gateway::unconditional_denial_reason(access) {
            return Decision::Deny(why.into());
        }
        let state = self.state.read();
        let mut reason = String::new();
        if let Some(node) = node::node_name(access.user) {
            match node::decide(&state.nodes, node, access) {
                Decision::Allow(why) => return Decision::Allow(why),
                Decision::Deny(why) => reason = why,
            }
        }
        match state.policy.allows(access) {
            Some(why) => Decision::Allow(why),
            None => Decision::Deny(reason),
        }
    }

    pub(super) fn node_runs_service_account(
        &self,
        node: &str,
        namespace: &str,
        account: &str,
    ) -> bool {
        let state = self.state.read();
        state.nodes.refers_to_object(node, "serviceaccounts", namespace, account)
    }

    /// Calls `read` with the cached roles and bindings, while a read lock is held. `read` should be
    /// fast, because updates of the cache wait for the lock.
    pub fn policy<T>(&self, read: impl FnOnce(&Policy) -> T) -> T {
        read(&self.state.read().policy)
    }

    pub(crate) fn changes(&self) -> &AccessChanges {
        &self.changes
    }

    /// Returns a receiver that is notified whenever a ClusterRole has changed.
    pub(crate) fn role_changes(&self) -> watch::Receiver<Revision> {
        self.roles_changed.subscribe()
    }
}
