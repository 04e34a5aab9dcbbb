//! The authenticated user of a request, and the groups with a built-in meaning.

use std::collections::BTreeMap;

/// Group of superusers, independent of RBAC. It can repair a broken RBAC policy.
pub const MASTERS: &str = "system:masters";
/// Group of all nodes.
pub const NODES: &str = "system:nodes";
/// Group of all clients with a bootstrap token.
pub const BOOTSTRAPPERS: &str = "system:bootstrappers";
/// Group of clients with a token for masters.
pub const JOINING_MASTERS: &str = "system:bootstrappers:skiff-masters";
/// Group of all authenticated users.
pub const AUTHENTICATED: &str = "system:authenticated";
/// Group of clients without credentials.
pub const UNAUTHENTICATED: &str = "system:unauthenticated";
/// User of clients without credentials.
pub const ANONYMOUS: &str = "system:anonymous";
/// User of the controllers.
pub(crate) const CONTROLLER_MANAGER: &str = "system:kube-controller-manager";

/// An authenticated user, as Kubernetes' `user.Info`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Hash)]
pub struct UserInfo {
    /// Name, such as `system:node:node-1`.
    pub name: String,
    /// Unique id, which is not reused with the name; may be empty.
    pub uid: String,
    /// Groups, such as `system:masters`.
    pub groups: Vec<String>,
    /// Additional attributes from the authenticator.
    pub extra: BTreeMap<String, Vec<String>>,
}

/// User of the API server itself.
const LOOPBACK_USER: &str = "system:apiserver";

/// Attribute of a user whose writes are bound to a leader's term.
const TERM_ATTRIBUTE: &str = "skiff.io/term";

impl UserInfo {
    /// A user with only a name and groups.
    pub fn new<'a>(name: &str, groups: impl IntoIterator<Item = &'a str>) -> Self {
        Self {
            name: name.to_owned(),
            groups: groups.into_iter().map(str::to_owned).collect(),
            ..Self::default()
        }
    }

    /// The user of the API server itself: bootstrap and loopback work.
    pub fn loopback() -> Self {
        Self::new(LOOPBACK_USER, [MASTERS, AUTHENTICATED])
    }

    /// Whether this is [`UserInfo::loopback`].
    pub(crate) fn is_loopback(&self) -> bool {
        self.name == LOOPBACK_USER && self.in_group(MASTERS)
    }

    /// Binds the user's writes to a leader's `term`: they are refused once another
    /// master leads. The attribute can only restrict a user, so it does no harm if a
    /// client sets it by impersonation.
    pub fn in_term(mut self, term: u64) -> Self {
        self.extra.insert(TERM_ATTRIBUTE.to_owned(), vec![term.to_string()]);
        self
    }

    /// The term set by [`UserInfo::in_term`].
    pub(crate) fn leader_term(&self) -> Option<u64> {
        self.extra.get(TERM_ATTRIBUTE)?.first()?.parse().ok()
    }

    /// The node to which, or to whose pod, the user's token is bound.
    pub(crate) fn node_of_token(&self) -> Option<&str> {
        Some(self.extra.get("authentication.kubernetes.io/node-name")?.first()?)
    }

    /// Whether this is the account of the gateway or the mesh, whose tokens every node can get.
    pub(crate) fn is_built_in_proxy(&self) -> bool {
        [skiff_api::gateway::USER, skiff_api::mesh::USER].contains(&&*self.name)
    }

    /// Whether the user is in `group`.
    pub fn in_group(&self, group: &str) -> bool {
        self.groups.iter().any(|g| g == group)
    }
}
