//! Describes the authenticated user of a request, and lists the users and groups that have a
//! built-in meaning.

use std::collections::BTreeMap;

/// The group of superusers, who may do everything regardless of RBAC. Its members can therefore
/// repair a broken RBAC policy.
pub(crate) const MASTERS: &str = "system:masters";
/// The group to which all nodes belong.
pub(crate) const NODES: &str = "system:nodes";
/// The group of all clients that authenticate with a bootstrap token.
pub(crate) const BOOTSTRAPPERS: &str = "system:bootstrappers";
/// The group of clients whose join token allows them to join as a master.
pub(crate) const JOINING_MASTERS: &str = "system:bootstrappers:skiff-masters";
/// The group of all authenticated users.
pub(crate) const AUTHENTICATED: &str = "system:authenticated";
/// The group of clients that send no credentials.
pub(crate) const UNAUTHENTICATED: &str = "system:unauthenticated";
/// The user name of clients that send no credentials.
pub(crate) const ANONYMOUS: &str = "system:anonymous";
/// The controllers make their requests with this user name.
pub(crate) const CONTROLLER_MANAGER: &str = "system:kube-controller-manager";

/// An authenticated user. This type corresponds to `user.Info` in Kubernetes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Hash)]
pub struct UserInfo {
    /// The user's name, such as `system:node:node-1`.
    pub name: String,
    /// The user's unique id, which may be empty. A later user with the same name has a different
    /// id.
    pub uid: String,
    /// The groups to which the user belongs, such as `system:masters`.
    pub groups: Vec<String>,
    /// Additional attributes from the authenticator.
    pub extra: BTreeMap<String, Vec<String>>,
}

/// The user name of the API server itself.
const LOOPBACK_USER: &str = "system:apiserver";

/// This key in `UserInfo::extra` contains a Raft term. If a user has this key, the user's writes
/// are accepted only during that term.
const TERM_ATTRIBUTE: &str = "skiff.io/term";

impl UserInfo {
    /// Creates a user that has only a name and groups.
    pub fn new<'a>(name: &str, groups: impl IntoIterator<Item = &'a str>) -> Self {
        Self {
            name: name.to_owned(),
            groups: groups.into_iter().map(str::to_owned).collect(),
            ..Self::default()
        }
    }

    /// Returns the user that the API server uses for requests to itself, for example during
    /// bootstrap.
    pub fn loopback() -> Self {
        Self::new(LOOPBACK_USER, [MASTERS, AUTHENTICATED])
    }

    /// Returns whether this user is the API server itself. See [`UserInfo::loopback`].
    pub(crate) fn is_loopback(&self) -> bool {
        self.name == LOOPBACK_USER && self.in_group(MASTERS)
    }

    /// Makes the user's writes valid only during the Raft term `term`, which is the period of one
    /// leader. The writes are rejected as soon as another master has become the leader.
    ///
    /// The term is stored in `extra`, which a client can also set through impersonation. This does
    /// no harm, because a term can only restrict a user.
    pub fn in_term(mut self, term: u64) -> Self {
        self.extra.insert(TERM_ATTRIBUTE.to_owned(), vec![term.to_string()]);
        self
    }

    /// Returns the Raft term if this user may write only during that one term. A term is the period
    /// of one leading master.
    pub(crate) fn leader_term(&self) -> Option<u64> {
        self.extra.get(TERM_ATTRIBUTE)?.first()?.parse().ok()
    }

    /// Returns the name of the node that the user's token is bound to, if any. The token may be
    /// bound to the node itself, or to a pod on the node.
    pub(crate) fn node_of_token(&self) -> Option<&str> {
        Some(self.extra.get("authentication.kubernetes.io/node-name")?.first()?)
    }

    /// Returns whether this user is the ServiceAccount of the gateway or of the mesh. Every node
    /// can obtain tokens for these two accounts.
    pub(crate) fn is_built_in_proxy(&self) -> bool {
        [skiff_api::gateway::USER, skiff_api::mesh::USER].contains(&&*self.name)
    }

    /// Whether the user is in `group`.
    pub fn in_group(&self, group: &str) -> bool {
        self.groups.iter().any(|g| g == group)
    }
}
