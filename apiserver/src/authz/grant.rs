//! Authorizes a node's watch of a Secret or ConfigMap again before each change is sent.
//!
//! Other watches are authorized once, as in Kubernetes. A node's right ends with its pod,
//! and the Secret that replaces a stolen one must not reach the thief.

use std::sync::Arc;

use super::{Attributes, Authorizer, CATCH_UP_TIMEOUT, node};
use crate::error::ApiError;
use crate::request::info::RequestInfo;
use crate::request::user::UserInfo;

/// An access that was allowed when its watch began.
pub(crate) struct WatchGrant {
    authorizer: Arc<Authorizer>,
    user: UserInfo,
    info: RequestInfo,
}

impl WatchGrant {
    /// The access of a request, if it has to be checked again.
    pub(crate) fn if_reauthorization_needed(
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

    /// Fails with a 403 unless the newest state still allows the access.
    pub(crate) async fn reauthorize(&self) -> Result<(), ApiError> {
        self.authorizer.policy_cache().catch_up(CATCH_UP_TIMEOUT).await;
        self.authorizer.require(&Attributes::new(&self.user, &self.info)).await
    }
}
