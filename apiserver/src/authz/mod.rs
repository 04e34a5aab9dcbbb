//! Authorization: decides whether a user is allowed to send a request.
//!
//! The group `system:masters` may do everything. The Node authorizer ([`node`]) decides for nodes,
//! and RBAC ([`rbac`]) decides for all users. A request is allowed if either of them allows it.
//!
//! Decisions use only data in memory. [`policy_cache`] watches the store. It keeps the roles, the
//! bindings and the objects that each node's pods refer to. This cache lags slightly behind the
//! store. So before [`Authorizer::authorize`] denies a request, it waits briefly for the cache to
//! catch up with this master's copy of the store. A client that has seen a new role on this master
//! can therefore use it at once.
//!
//! The authorizers read objects as Rust types; see the module `typed`. An object that cannot be
//! decoded grants nothing.

pub(crate) mod aggregation;
pub(crate) mod bootstrap;
pub(crate) mod coverage;
pub(crate) mod gateway;
pub(crate) mod grant;
pub mod node;
pub mod policy_cache;
pub(crate) mod rbac;
pub(crate) mod review;
pub(crate) mod typed;

use std::{sync::Arc, time::Duration};

use crate::error::ApiError;
use crate::request::info::RequestInfo;
use crate::request::user::UserInfo;
use policy_cache::PolicyCache;

/// Before a request is denied, the server waits at most this long for the RBAC cache to catch up
/// with the store.
pub(crate) const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);

/// Describes an access that must be authorized: who wants to perform which verb on which resource
/// or URL path.
#[derive(Debug, Clone, Copy)]
pub struct Attributes<'a> {
    /// The user who requests the access.
    pub user: &'a UserInfo,
    /// The requested verb, such as `get`, `create` or `impersonate`.
    pub verb: &'a str,
    /// The API group of the resource. It is empty for the core group.
    pub group: &'a str,
    /// The API version of the resource, such as `v1`.
    pub version: &'a str,
    /// The plural name of the resource, such as `pods`.
    pub resource: &'a str,
    /// The subresource, such as `status`. It is empty for an access to the object itself.
    pub subresource: &'a str,
    /// The namespace. It is empty for an access to the whole cluster.
    pub namespace: &'a str,
    /// The name of the object. It is empty for an access to a collection, such as a list request.
    pub name: &'a str,
    /// The node name that the request's field selector requires in `spec.nodeName`; see
    /// [`RequestInfo::node`].
    pub node: &'a str,
    /// The URL path of a request that is not for a resource, such as `/metrics`.
    pub path: &'a str,
    /// Whether the access is to an API resource. If it is not, the field `path` describes the
    /// access.
    pub resource_request: bool,
}

impl<'a> Attributes<'a> {
    /// Describes the access that `user` needs for the request `info`.
    pub fn new(user: &'a UserInfo, info: &'a RequestInfo) -> Self {
        Self {
            user,
            verb: info.verb,
            group: &info.api_group,
            version: &info.api_version,
            resource: &info.resource,
            subresource: &info.subresource,
            namespace: &info.namespace,
            name: &info.name,
            node: &info.node,
            path: &info.path,
            resource_request: info.is_resource_request,
        }
    }

    /// Builds the error 403 Forbidden for a denied access.
    fn forbidden(&self, reason: &str) -> ApiError {
        let user = &self.user.name;
        let verb = self.verb;
        let mut why = if self.resource_request {
            let mut resource = self.resource.to_owned();
            if !self.subresource.is_empty() {
                resource = format!("{resource}/{}", self.subresource);
            }
            let group = self.group;
            let scope = match self.namespace {
                "" => "at the cluster scope".to_owned(),
                namespace => format!("in the namespace {namespace:?}"),
            };
            format!(
                "User {user:?} cannot {verb} resource {resource:?} in API group {group:?} {scope}"
            )
        } else {
            format!("User {user:?} cannot {verb} path {:?}", self.path)
        };
        if !reason.is_empty() {
            why = format!("{why}: {reason}");
        }
        if self.resource_request {
            ApiError::forbidden(self.group, self.resource, self.name, &why)
        } else {
            ApiError::forbidden("", "", "", &why)
        }
    }
}

/// Result of authorization.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    /// The access is allowed. The string gives the reason, and may be empty.
    Allow(String),
    /// The access is denied. The string gives the reason, and may be empty.
    Deny(String),
}

/// Authorizes requests. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Authorizer {
    policy_cache: Arc<PolicyCache>,
}

impl Authorizer {
    /// Creates an authorizer. It uses the RBAC roles, bindings and pod data in `policy_cache` to
    /// decide whether requests are allowed.
    pub(crate) fn new(policy_cache: Arc<PolicyCache>) -> Self {
        Self { policy_cache }
    }

    /// Returns the cache that this authorizer uses to decide whether requests are allowed. It
    /// contains the RBAC roles and bindings, and the objects that pods refer to.
    pub(crate) fn policy_cache(&self) -> &Arc<PolicyCache> {
        &self.policy_cache
    }

    /// Decides whether an access is allowed. If the cache denies the access but is stale, waits for
    /// the cache and decides again.
    pub(crate) async fn authorize(&self, attributes: &Attributes<'_>) -> Decision {
        match self.policy_cache.decide(attributes) {
            Decision::Deny(reason) if !self.policy_cache.is_current() => {
                self.policy_cache.catch_up(CATCH_UP_TIMEOUT).await;
                match self.policy_cache.decide(attributes) {
                    Decision::Deny(_) => Decision::Deny(reason),
                    allowed => allowed,
                }
            }
            decision => decision,
        }
    }

    /// Whether a pod on `node` uses the ServiceAccount `account`. Mirror pods do not count.
    pub(crate) async fn node_runs_service_account(
        &self,
        node: &str,
        namespace: &str,
        account: &str,
    ) -> bool {
        self.policy_cache.catch_up(CATCH_UP_TIMEOUT).await;
        self.policy_cache.node_runs_service_account(node, namespace, account)
    }

    /// Returns the error 403 Forbidden unless the access is allowed.
    pub(crate) async fn require(&self, attributes: &Attributes<'_>) -> Result<(), ApiError> {
        match self.authorize(attributes).await {
            Decision::Allow(_) => Ok(()),
            Decision::Deny(reason) => Err(attributes.forbidden(&reason)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forbidden_messages_match_kubernetes() {
        let user = UserInfo::new("jane", []);
        let get_request = |uri: &str| RequestInfo::parse(&http::Method::GET, &uri.parse().unwrap());
        let cases = [
            (
                "/api/v1/namespaces/a/pods",
                "pods is forbidden: User \"jane\" cannot list resource \"pods\" in API group \"\" \
                 in the namespace \"a\"",
            ),
            (
                "/api/v1/nodes/n",
                "nodes \"n\" is forbidden: User \"jane\" cannot get resource \"nodes\" in API \
                 group \"\" at the cluster scope",
            ),
            (
                "/apis/apps/v1/namespaces/a/deployments/d/scale",
                "deployments.apps \"d\" is forbidden: User \"jane\" cannot get resource \
                 \"deployments/scale\" in API group \"apps\" in the namespace \"a\"",
            ),
            ("/metrics", "forbidden: User \"jane\" cannot get path \"/metrics\""),
        ];
        for (uri, message) in cases {
            let info = get_request(uri);
            assert_eq!(Attributes::new(&user, &info).forbidden("").message, message);
        }
    }
}
