//! Authorization: decides whether a user is allowed to send a request.
//!
//! The group `system:masters` may do everything. The Node authorizer ([`node`])
//! decides for nodes, and RBAC ([`rbac`]) for all users; one approval is enough.
//!
//! Decisions read memory only: [`policy_cache`] follows the store's watch and keeps
//! roles, bindings and the references of each node's pods. It lags writes by a
//! moment. So before a refusal [`Authorizer::authorize`] waits until the cache has
//! all writes committed so far: a client that has seen a new role can use it.

pub mod aggregation;
pub mod bootstrap;
pub mod coverage;
pub(crate) mod gateway;
pub(crate) mod grant;
pub mod node;
pub mod policy_cache;
pub mod rbac;
pub mod review;

use std::{sync::Arc, time::Duration};

use crate::error::ApiError;
use crate::request::info::RequestInfo;
use crate::request::user::UserInfo;
use policy_cache::PolicyCache;

pub use crate::compat::authz::*;

/// Time that a refusal waits for the newest roles.
pub(crate) const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);

/// One access to authorize.
#[derive(Debug, Clone, Copy)]
pub struct Attributes<'a> {
    /// The user.
    pub user: &'a UserInfo,
    /// `get`, `create`, `impersonate`…
    pub verb: &'a str,
    /// API group; empty for the core group.
    pub group: &'a str,
    /// API version.
    pub version: &'a str,
    /// Plural resource name.
    pub resource: &'a str,
    /// Subresource; empty for the object itself.
    pub subresource: &'a str,
    /// Namespace; empty for the whole cluster.
    pub namespace: &'a str,
    /// Object name; empty for collections.
    pub name: &'a str,
    /// Value of `spec.nodeName` in the field selector; see [`RequestInfo::node`].
    pub node: &'a str,
    /// Path of a non-resource request.
    pub path: &'a str,
    /// Whether the access is to a resource and not to `path`.
    pub resource_request: bool,
}

impl<'a> Attributes<'a> {
    /// The access of a request.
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

    /// The 403 error for a refused access.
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
    /// Allowed, with a reason that may be empty.
    Allow(String),
    /// Not allowed; the reason may be empty.
    Deny(String),
}

/// Authorizes requests. Cheap to clone.
#[derive(Clone)]
pub struct Authorizer {
    policy_cache: Arc<PolicyCache>,
}

impl Authorizer {
    /// Decides from `policy_cache`.
    pub fn new(policy_cache: Arc<PolicyCache>) -> Self {
        Self { policy_cache }
    }

    /// The policy on which decisions are based.
    pub fn policy_cache(&self) -> &Arc<PolicyCache> {
        &self.policy_cache
    }

    /// Decides on one access.
    pub async fn authorize(&self, attributes: &Attributes<'_>) -> Decision {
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

    /// Whether a pod on `node` has this ServiceAccount. Mirror pods do not count.
    pub(crate) async fn node_runs_service_account(
        &self,
        node: &str,
        namespace: &str,
        account: &str,
    ) -> bool {
        self.policy_cache.catch_up(CATCH_UP_TIMEOUT).await;
        self.policy_cache.node_runs_service_account(node, namespace, account)
    }

    /// Fails with a 403 unless the access is allowed.
    pub async fn require(&self, attributes: &Attributes<'_>) -> Result<(), ApiError> {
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
                "pods is forbidden: User \"jane\" cannot list resource \"pods\" in API group \"\" in the namespace \"a\"",
            ),
            (
                "/api/v1/nodes/n",
                "nodes \"n\" is forbidden: User \"jane\" cannot get resource \"nodes\" in API group \"\" at the cluster scope",
            ),
            (
                "/apis/apps/v1/namespaces/a/deployments/d/scale",
                "deployments.apps \"d\" is forbidden: User \"jane\" cannot get resource \"deployments/scale\" in API group \"apps\" in the namespace \"a\"",
            ),
            ("/metrics", "forbidden: User \"jane\" cannot get path \"/metrics\""),
        ];
        for (uri, message) in cases {
            let info = get_request(uri);
            assert_eq!(Attributes::new(&user, &info).forbidden("").message, message);
        }
    }
}
