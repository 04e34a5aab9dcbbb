//! Reads RoleBindings and ClusterRoleBindings in one common form, and looks up their roles.

use k8s_openapi::api::rbac::v1::{
    ClusterRole, ClusterRoleBinding, PolicyRule, Role, RoleBinding, RoleRef, Subject,
};

use crate::cluster::Cluster;

/// The label of the roles that the API server creates at its start.
const BUILT_IN_LABEL: &str = "kubernetes.io/bootstrapping";

/// A RoleBinding or a ClusterRoleBinding.
pub(super) struct Binding {
    name: String,
    /// The namespace of a RoleBinding. It is empty for a ClusterRoleBinding.
    namespace: String,
    pub(super) subjects: Vec<Subject>,
    pub(super) role_ref: RoleRef,
}

/// The result of looking up the role of a binding.
pub(super) enum BoundRole {
    Found {
        rules: Vec<PolicyRule>,
        is_built_in: bool,
    },
    Missing,
    /// The user may not list roles of this kind, so the role may or may not exist.
    Hidden,
}

impl Binding {
    /// Returns the RoleBindings of `namespace`, followed by the ClusterRoleBindings. A kind that
    /// the user may not list is left out.
    pub(super) fn read_all(cluster: &Cluster, namespace: &str) -> Vec<Self> {
        let mut bindings = Vec::new();
        for binding in cluster.read_all::<RoleBinding>(namespace).unwrap_or_default() {
            bindings.push(Self {
                name: binding.metadata.name.unwrap_or_default(),
                namespace: namespace.to_owned(),
                subjects: binding.subjects.unwrap_or_default(),
                role_ref: binding.role_ref,
            });
        }
        for binding in cluster.read_all::<ClusterRoleBinding>("").unwrap_or_default() {
            bindings.push(Self {
                name: binding.metadata.name.unwrap_or_default(),
                namespace: String::new(),
                subjects: binding.subjects.unwrap_or_default(),
                role_ref: binding.role_ref,
            });
        }
        bindings
    }

    pub(super) fn is_cluster_wide(&self) -> bool {
        self.namespace.is_empty()
    }

    /// Returns the kind and the name, such as `RoleBinding read-pods`.
    pub(super) fn title(&self) -> String {
        let kind = if self.is_cluster_wide() { "ClusterRoleBinding" } else { "RoleBinding" };
        format!("{kind} {}", self.name)
    }

    /// Returns the namespace of a subject that is a ServiceAccount. In a RoleBinding, the default
    /// is the binding's namespace.
    pub(super) fn namespace_of<'a>(&'a self, subject: &'a Subject) -> &'a str {
        subject.namespace.as_deref().filter(|name| !name.is_empty()).unwrap_or(&self.namespace)
    }

    /// Returns whether one of the subjects is the ServiceAccount `account` of `namespace`, or a
    /// group of ServiceAccounts that includes it.
    pub(super) fn applies_to(&self, namespace: &str, account: &str) -> bool {
        let user = format!("system:serviceaccount:{namespace}:{account}");
        let group = format!("system:serviceaccounts:{namespace}");
        self.subjects.iter().any(|subject| match subject.kind.as_str() {
            "ServiceAccount" => subject.name == account && self.namespace_of(subject) == namespace,
            "User" => subject.name == user,
            _ => subject.name == group || subject.name == "system:serviceaccounts",
        })
    }

    pub(super) fn role(&self, cluster: &Cluster) -> BoundRole {
        let name = &self.role_ref.name;
        let (may_list, role) = if self.role_ref.kind == "Role" {
            let role = cluster.read::<Role>(&self.namespace, name);
            let may_list = cluster.may_list::<Role>(&self.namespace);
            (may_list, role.map(|role| (role.metadata, role.rules)))
        } else {
            let role = cluster.read::<ClusterRole>("", name);
            let may_list = cluster.may_list::<ClusterRole>("");
            (may_list, role.map(|role| (role.metadata, role.rules)))
        };
        match role {
            Some((metadata, rules)) => BoundRole::Found {
                rules: rules.unwrap_or_default(),
                is_built_in: metadata.labels.unwrap_or_default().contains_key(BUILT_IN_LABEL),
            },
            None if may_list => BoundRole::Missing,
            None => BoundRole::Hidden,
        }
    }
}
