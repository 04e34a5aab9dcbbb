//! Checks and remembers the permissions on which one trace or dashboard is based.
//!
//! Every user may request these streams, so the server's usual check of open requests does not
//! notice a lost permission. A stream therefore ends by itself if one of its permissions is lost.
//! Its client then asks again, and gets only what the user may still read.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skiff_diagnosis::kind::Kind;

use crate::authz::Attributes;
use crate::error::ApiError;
use crate::registry::ObjectRegistry;
use crate::request::user::UserInfo;

/// The shortest time between two checks of one stream. It limits the cost of a burst of changes.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The permission to use a verb on all objects of a resource.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Permission {
    pub(super) verb: &'static str,
    pub(super) group: &'static str,
    pub(super) resource: &'static str,
    pub(super) subresource: &'static str,
    /// An empty string means the whole cluster.
    pub(super) namespace: String,
}

impl Permission {
    pub(super) fn on_kind(verb: &'static str, kind: Kind, namespace: &str) -> Self {
        let namespace = if kind.is_namespaced() { namespace } else { "" };
        let group = kind.group();
        let resource = kind.plural();
        Self { verb, group, resource, subresource: "", namespace: namespace.to_owned() }
    }

    pub(super) fn to_get_from_pods(subresource: &'static str, namespace: &str) -> Self {
        Self { subresource, ..Self::on_kind("get", Kind::Pod, namespace) }
    }

    /// Fails unless `user` has this permission now.
    pub(super) async fn check(
        &self,
        registry: &ObjectRegistry,
        user: &UserInfo,
    ) -> Result<(), ApiError> {
        let attributes = Attributes {
            user,
            verb: self.verb,
            group: self.group,
            version: "v1",
            resource: self.resource,
            subresource: self.subresource,
            namespace: &self.namespace,
            name: "",
            node: "",
            path: "",
            resource_request: true,
        };
        registry.authorizer.require(&attributes).await
    }
}

/// The permissions that one request has used so far. Clones share the same set.
#[derive(Clone, Default)]
pub(super) struct UsedPermissions(Arc<Mutex<BTreeSet<Permission>>>);

impl UsedPermissions {
    pub(super) fn add(&self, permission: Permission) {
        self.0.lock().insert(permission);
    }

    pub(super) async fn wait_until_one_is_lost(&self, registry: &ObjectRegistry, user: &UserInfo) {
        let mut changes = registry.authorizer.policy_cache().changes().permissions.subscribe();
        loop {
            let permissions = self.0.lock().clone();
            for permission in permissions {
                // The future of a check is large, and is needed only for a moment.
                if Box::pin(permission.check(registry, user)).await.is_err() {
                    return;
                }
            }
            let next_check = tokio::time::sleep(MIN_CHECK_INTERVAL);
            if changes.changed().await.is_err() {
                return;
            }
            next_check.await;
        }
    }
}
