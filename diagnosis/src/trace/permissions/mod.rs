//! Explains why the API server forbids a request of a pod's ServiceAccount.
//!
//! A permission needs a chain of three links: the pod names a ServiceAccount, a binding names that
//! account and a role, and a rule of the role covers the request. The API server accepts each link
//! even if it leads nowhere. This module looks for a chain in which one link is almost right.
//!
//! It reads roles and bindings only if the user may list them. The request comes from a container's
//! log, which can contain any text. So the advice never includes a command that grants a
//! permission.

mod binding;
mod request;
mod rules;

use k8s_openapi::api::rbac::v1::{ClusterRole, Role};

use self::binding::{Binding, BoundRole};
use super::correction::Correction;
use crate::cluster::Cluster;
use crate::kind::Kind;
use crate::object::Object;
use crate::reader::name_in;

pub(super) use request::ForbiddenRequest;

/// Every cluster has these ClusterRoles, so advice can name them to a user who may not list
/// ClusterRoles.
const STANDARD_CLUSTER_ROLES: &[&str] = &["view", "edit", "admin"];

/// The bindings that could give a pod's ServiceAccount the permission for one request.
pub(super) struct PermissionCheck<'a> {
    cluster: &'a Cluster,
    namespace: &'a str,
    account: &'a str,
    /// The forbidden request, or `None` if the log shows only the status 403.
    request: Option<ForbiddenRequest>,
    /// The RoleBindings of the pod's namespace, followed by the ClusterRoleBindings.
    bindings: Vec<Binding>,
}

impl<'a> PermissionCheck<'a> {
    pub(super) fn new(
        cluster: &'a Cluster,
        pod: &'a Object,
        request: Option<ForbiddenRequest>,
    ) -> Self {
        let namespace = &pod.metadata.namespace;
        let account = &pod.spec.service_account_name;
        let bindings = Binding::read_all(cluster, namespace);
        Self { cluster, namespace, account, request, bindings }
    }

    /// Returns whether the permission was granted after the request had been forbidden.
    pub(super) fn is_allowed_now(&self) -> bool {
        self.request.is_some()
            && self.own_bindings().any(|binding| {
                self.covers_namespace_of_request(binding) && self.has_role_for_request(binding)
            })
    }

    /// Returns advice that names the wrong link, or else the missing permission.
    pub(super) fn remedy(&self) -> String {
        let correction = self
            .correct_scope()
            .or_else(|| self.correct_role_reference())
            .or_else(|| self.correct_subject())
            .or_else(|| self.correct_rule())
            .or_else(|| self.correct_account_of_pod())
            .or_else(|| self.bind_existing_role());
        let advice = correction.unwrap_or_else(|| self.describe_missing_permission());
        let Self { namespace, account, .. } = self;
        format!(
            "{advice} To see the current permissions, run `skiffctl auth can-i --list -n \
             {namespace} --as system:serviceaccount:{namespace}:{account}`."
        )
    }

    /// Finds a RoleBinding with the right role, if the request goes beyond the binding's namespace.
    fn correct_scope(&self) -> Option<String> {
        let request = self.request.as_ref()?;
        let binding = self.own_bindings().find(|binding| self.has_role_for_request(binding))?;
        let namespace = self.namespace;
        let limit = format!("{} applies only in namespace {namespace}", binding.title());
        let role = &binding.role_ref;
        let widen = match role.kind.as_str() {
            "ClusterRole" => format!("Bind ClusterRole {} with a ClusterRoleBinding", role.name),
            _ => "Use a ClusterRole with a ClusterRoleBinding".to_owned(),
        };
        Some(match request.namespace.as_str() {
            "" if request.is_for_cluster_scoped_resource() => format!(
                "{limit}, but {} belong to no namespace. {widen} instead.",
                request.resource
            ),
            "" => format!(
                "{limit}, but the request is for the whole cluster. {widen} instead, or let the \
                 program ask only for namespace {namespace}."
            ),
            other => format!(
                "{limit}. Change the namespace in the program's request from {other} to \
                 {namespace}, or create the role and the binding in namespace {other}."
            ),
        })
    }

    /// Finds a binding of the account whose role does not exist.
    fn correct_role_reference(&self) -> Option<String> {
        let binding = self
            .own_bindings()
            .find(|binding| matches!(binding.role(self.cluster), BoundRole::Missing))?;
        let kind = &binding.role_ref.kind;
        let name = &binding.role_ref.name;

        let roles: Vec<Role> = self.cluster.read_all(self.namespace).unwrap_or_default();
        let cluster_roles: Vec<ClusterRole> = self.cluster.read_all("").unwrap_or_default();
        let role_names = || roles.iter().map(|role| name_in(&role.metadata));
        let cluster_role_names = || cluster_roles.iter().map(|role| name_in(&role.metadata));

        let is_cluster_role = STANDARD_CLUSTER_ROLES.contains(&name.as_str())
            || cluster_role_names().any(|other| other == name);
        let change = if kind == "Role" && is_cluster_role {
            "Change its roleRef.kind from Role to ClusterRole".to_owned()
        } else if kind == "ClusterRole" && role_names().any(|other| other == name) {
            "Use a RoleBinding, and change its roleRef.kind from ClusterRole to Role".to_owned()
        } else {
            // A cluster has dozens of ClusterRoles, so a list of them would not help.
            let correction = match kind.as_str() {
                "Role" => Correction::find(name, role_names()),
                _ => Correction::find_similar(name, cluster_role_names()),
            };
            match correction {
                Some(correction) => {
                    correction.advise_or("its roleRef.name", &format!("create {kind} {name}"))
                }
                None => format!("Create {kind} {name}, or correct roleRef.name"),
            }
        };
        Some(format!(
            "{} refers to {kind} {name}, which does not exist. {change}. A roleRef cannot be \
             edited, so delete the binding and create it again.",
            binding.title()
        ))
    }

    /// Finds a binding with the right role, whose subject is almost the pod's account.
    fn correct_subject(&self) -> Option<String> {
        let Self { namespace, account, .. } = *self;
        for binding in self.other_bindings() {
            for subject in &binding.subjects {
                let name = subject.name.as_str();
                let subject_namespace = binding.namespace_of(subject);
                let change = if subject.kind != "ServiceAccount" {
                    if name != account {
                        continue;
                    }
                    format!(
                        "change the subject's kind from {} to ServiceAccount, remove its \
                         apiGroup, and set its namespace to {namespace}",
                        subject.kind
                    )
                } else if name == account {
                    format!(
                        "change the subject's namespace from {subject_namespace} to {namespace}"
                    )
                } else if subject_namespace == namespace && self.is_account_missing(name) {
                    format!("change the subject's name from {name} to {account}")
                } else {
                    continue;
                };
                // Every namespace has an account `default`, so this name is weak evidence.
                let is_too_risky = account == "default" && self.has_role_with_wildcard(binding);
                if self.has_role_for_request(binding) && !is_too_risky {
                    let title = binding.title();
                    return Some(format!("If {title} is meant for this pod, {change}."));
                }
            }
        }
        None
    }

    /// Finds a rule in one of the account's roles that almost covers the request.
    fn correct_rule(&self) -> Option<String> {
        let mut corrections = Vec::new();
        for binding in self.own_bindings() {
            // The API server restores its built-in roles, so editing one of them does not help.
            let BoundRole::Found { rules, is_built_in: false } = binding.role(self.cluster) else {
                continue;
            };
            for rule in &rules {
                let changes = match &self.request {
                    Some(request) => rules::changes_to_cover(rule, request),
                    None => rules::changes_to_name_real_resources(rule),
                };
                if !changes.is_empty() {
                    corrections.push((changes, binding));
                }
            }
        }
        let (changes, binding) = corrections.iter().min_by_key(|(changes, _)| changes.len())?;
        let role = &binding.role_ref;
        Some(format!("In the rule of {} {}, {}.", role.kind, role.name, changes.join(", and ")))
    }

    /// Finds another ServiceAccount of the namespace that has the permission. It never suggests an
    /// account whose role has a wildcard, because the pod would get far more than it needs.
    fn correct_account_of_pod(&self) -> Option<String> {
        // Without the request, any other account would seem to be suitable.
        if self.request.is_none() && self.account != "default" {
            return None;
        }
        let mut accounts = Vec::new();
        for binding in self.other_bindings() {
            let local_accounts = binding.subjects.iter().filter(|subject| {
                subject.kind == "ServiceAccount" && binding.namespace_of(subject) == self.namespace
            });
            let names: Vec<&str> = local_accounts.map(|subject| subject.name.as_str()).collect();
            if !names.is_empty() && self.has_role_for_request(binding) {
                accounts.extend(names);
            }
        }
        accounts.retain(|account| !self.is_bound_to_wildcard(account));
        let correction = Correction::find(self.account, accounts)?;
        Some(format!(
            "If {} is meant for this pod, change the pod's serviceAccountName from {}. Otherwise, \
             add ServiceAccount {} to the subjects of a binding.",
            correction.choices(),
            correction.wrong_to_chosen(),
            self.account
        ))
    }

    /// Finds a Role that covers the request, but is not bound to the account.
    fn bind_existing_role(&self) -> Option<String> {
        let request =
            self.request.as_ref().filter(|request| request.namespace == self.namespace)?;
        let roles: Vec<Role> = self.cluster.read_all(self.namespace)?;
        let role = roles.iter().find(|role| {
            let rules = role.rules.as_deref().unwrap_or_default();
            rules.iter().any(|rule| rules::covers(rule, request))
                && !rules.iter().any(rules::has_wildcard)
        })?;
        Some(format!(
            "Role {} allows the request, but is not bound to ServiceAccount {}. Create a \
             RoleBinding for them.",
            name_in(&role.metadata),
            self.account
        ))
    }

    fn describe_missing_permission(&self) -> String {
        let Some(request) = &self.request else {
            let current_rules = self.describe_rules();
            return format!("{current_rules}Grant the permission with a Role and a RoleBinding.");
        };
        let objects = match request.namespace.as_str() {
            "" => "a ClusterRole and a ClusterRoleBinding".to_owned(),
            namespace => format!("a Role and a RoleBinding in namespace {namespace}"),
        };
        let ForbiddenRequest { verb, resource, group, .. } = request;
        format!(
            "Grant the permission with {objects}. The role needs the rule {{apiGroups: \
             [{group:?}], resources: [{resource}], verbs: [{verb}]}}."
        )
    }

    /// Says what the first role of the account allows, so that the user can compare it with the
    /// program's request. The result is empty if no such role is known.
    fn describe_rules(&self) -> String {
        for binding in self.own_bindings() {
            if let BoundRole::Found { rules, is_built_in: false } = binding.role(self.cluster) {
                let allowed: Vec<String> = rules.iter().take(3).map(rules::describe).collect();
                let role = &binding.role_ref;
                return format!("{} {} allows {}. ", role.kind, role.name, allowed.join("; "));
            }
        }
        String::new()
    }

    fn own_bindings(&self) -> impl Iterator<Item = &Binding> {
        self.bindings.iter().filter(|binding| binding.applies_to(self.namespace, self.account))
    }

    /// Returns the bindings that could grant the request if they applied to the pod's account.
    fn other_bindings(&self) -> impl Iterator<Item = &Binding> {
        self.bindings.iter().filter(|binding| {
            !binding.applies_to(self.namespace, self.account)
                && self.covers_namespace_of_request(binding)
        })
    }

    fn covers_namespace_of_request(&self, binding: &Binding) -> bool {
        let request = self.request.as_ref();
        binding.is_cluster_wide()
            || request.is_none_or(|request| request.namespace == self.namespace)
    }

    /// Returns whether the binding's role covers the request. If the request is unknown, any
    /// existing role counts.
    fn has_role_for_request(&self, binding: &Binding) -> bool {
        let BoundRole::Found { rules, .. } = binding.role(self.cluster) else { return false };
        let request = self.request.as_ref();
        request.is_none_or(|request| rules.iter().any(|rule| rules::covers(rule, request)))
    }

    /// Returns whether any role of the ServiceAccount `account` has a wildcard.
    fn is_bound_to_wildcard(&self, account: &str) -> bool {
        self.bindings.iter().any(|binding| {
            binding.applies_to(self.namespace, account) && self.has_role_with_wildcard(binding)
        })
    }

    fn has_role_with_wildcard(&self, binding: &Binding) -> bool {
        let BoundRole::Found { rules, .. } = binding.role(self.cluster) else { return false };
        rules.iter().any(rules::has_wildcard)
    }

    fn is_account_missing(&self, name: &str) -> bool {
        let account = self.cluster.get_by_kind_and_name(Kind::ServiceAccount, self.namespace, name);
        self.cluster.may_read(Kind::ServiceAccount) && account.is_none()
    }
}
