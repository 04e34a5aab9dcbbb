//! Finds a user among the subjects of RoleBindings and ClusterRoleBindings.
//!
//! RBAC binds a role to a name, not to a UID. If a binding remains after a user is removed, it also
//! applies to the next user with that name. It applies to the ServiceAccounts in that user's new
//! namespace too.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use skiff_api::meta;

use super::ACCOUNTS;

/// The API group of RoleBindings and ClusterRoleBindings.
pub const RBAC_GROUP: &str = "rbac.authorization.k8s.io";
/// The two resources that bind roles.
pub const BINDINGS: [&str; 2] = ["clusterrolebindings", "rolebindings"];

/// The parts that a RoleBinding and a ClusterRoleBinding have in common.
#[derive(Debug)]
pub struct Binding {
    /// The binding's name.
    pub name: String,
    /// The binding's namespace. It is empty for a ClusterRoleBinding.
    pub namespace: String,
    /// The users, groups and ServiceAccounts that get the binding's role.
    pub subjects: Vec<Subject>,
    role: String,
}

/// A user, a group or a ServiceAccount in a binding.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Subject {
    kind: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    api_group: Option<String>,
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    namespace: Option<String>,
}

/// The fields that are deserialized from a RoleBinding or a ClusterRoleBinding.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Fields {
    subjects: Option<Vec<Subject>>,
    role_ref: RoleRef,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RoleRef {
    name: String,
}

impl Subject {
    /// Whether this subject is the user with this name.
    pub fn is_user(&self, name: &str) -> bool {
        self.kind == "User" && self.name == name
    }
}

impl Binding {
    /// Reads a RoleBinding or a ClusterRoleBinding from its JSON object.
    pub fn of(object: &Value) -> Self {
        let fields = Fields::deserialize(object).unwrap_or_default();
        Self {
            name: meta::name(object).to_owned(),
            namespace: meta::namespace(object).to_owned(),
            subjects: fields.subjects.unwrap_or_default(),
            role: fields.role_ref.name,
        }
    }

    /// Whether `subject` is the account of `user`.
    pub fn is_account(&self, subject: &Subject, user: &str) -> bool {
        self.service_account(subject) == Some((ACCOUNTS, user))
    }

    /// Whether `subject` is a ServiceAccount in `namespace`, or the group of all ServiceAccounts in
    /// that namespace.
    pub fn is_of_namespace(&self, subject: &Subject, namespace: &str) -> bool {
        if subject.kind == "Group" {
            return subject.name.strip_prefix("system:serviceaccounts:") == Some(namespace);
        }
        self.service_account(subject)
            .is_some_and(|(account_namespace, _)| account_namespace == namespace)
    }

    /// Returns the binding's kind, name and role as text for a message.
    pub fn describe(&self) -> String {
        let role = quote_untrusted_name(&self.role);
        if self.namespace.is_empty() {
            return format!(
                "ClusterRoleBinding {} (role {role})",
                quote_untrusted_name(&self.name)
            );
        }
        let name = format!("{}/{}", self.namespace, self.name);
        format!("RoleBinding {} (role {role})", quote_untrusted_name(&name))
    }

    /// Returns the `skiffctl edit` command for this RoleBinding or ClusterRoleBinding. Returns
    /// `None` if the binding's name contains characters that would need quotes in a shell.
    pub(super) fn skiffctl_edit_command(&self) -> Option<String> {
        let name = &self.name;
        let is_plain = |symbol: char| symbol.is_ascii_alphanumeric() || "-.:_".contains(symbol);
        if name.starts_with('-') || !name.chars().all(is_plain) {
            return None;
        }
        Some(match self.namespace.as_str() {
            "" => format!("skiffctl edit clusterrolebinding {name}"),
            namespace => format!("skiffctl edit rolebinding {name} -n {namespace}"),
        })
    }

    /// Returns the kind and the name of one of the binding's subjects as text for a message.
    pub fn describe_subject(&self, subject: &Subject) -> String {
        match self.service_account(subject) {
            Some((namespace, name)) => {
                format!("ServiceAccount {}", quote_untrusted_name(&format!("{namespace}:{name}")))
            }
            None => format!("{} {}", subject.kind, quote_untrusted_name(&subject.name)),
        }
    }

    /// If the subject is a ServiceAccount, returns its namespace and name. Otherwise returns
    /// `None`.
    pub(crate) fn service_account<'a>(
        &'a self,
        subject: &'a Subject,
    ) -> Option<(&'a str, &'a str)> {
        let name = subject.name.as_str();
        match (subject.kind.as_str(), subject.namespace.as_deref()) {
            ("ServiceAccount", None | Some("")) => Some((self.namespace.as_str(), name)),
            ("ServiceAccount", Some(namespace)) => Some((namespace, name)),
            ("User", _) => name.strip_prefix("system:serviceaccount:")?.split_once(':'),
            _ => None,
        }
    }
}

/// Puts a name that a user has chosen into quotes. Backticks are escaped, because text in backticks
/// would look like a command that Skiff recommends.
fn quote_untrusted_name(name: &str) -> String {
    format!("{name:?}").replace('`', r"\u{60}")
}
