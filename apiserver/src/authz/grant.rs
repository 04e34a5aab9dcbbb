//! Authorizes a node's watch of a Secret or ConfigMap again before each change is sent to the node.
//!
//! All other watches are authorized only once, as in Kubernetes. But a node may read a Secret only
//! while it runs a pod that uses the Secret. Suppose that an attacker on the node steals the
//! Secret, and the Secret is then replaced. The open watch must not deliver the new value.

use std::sync::Arc;

use super::{Attributes, Authorizer, CATCH_UP_TIMEOUT, node};
use crate::error::ApiError;
use crate::request::info::RequestInfo;
use crate::request::user::UserInfo;

/// The data that is needed to authorize an open watch again: its user and its request. The user had
/// permission when the watch began, but may lose the permission later.
pub(crate) struct WatchReauthorizer {
    authorizer: Arc<Authorizer>,
    user: UserInfo,
    info: RequestInfo,
}

impl WatchReauthorizer {
    /// Creates the value that authorizes a watch again while the watch is open. This is needed only
    /// if a node watches Secrets or ConfigMaps. Returns `None` for all other watches.
    pub(crate) fn new_if_node_watches_sensitive_data(
        user: &UserInfo,
        info: &RequestInfo,
        authorizer: &Arc<Authorizer>,
    ) -> Option<Box<Self>> {
        let is_sensitive = matches!(&*info.resource, "secrets" | "configmaps");
        (is_sensitive && node::node_name(user).is_some()).then(|| {
            let authorizer = Arc::clone(authorizer);
            Box::new(Self { authorizer, user: user.clone(), info: info.clone() })
        })
    }

    /// Authorizes the watch again with the newest roles and pods. Returns the error 403 Forbidden
    /// if the access is no longer allowed.
    pub(crate) async fn reauthorize(&self) -> Result<(), ApiError> {
        self.authorizer.policy_cache().catch_up(CATCH_UP_TIMEOUT).await;
        self.authorizer.require(&Attributes::new(&self.user, &self.info)).await
    }
}
