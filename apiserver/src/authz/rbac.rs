//! Evaluates RBAC roles and bindings. This module does no I/O.
//!
//! [`Policy`] keeps all roles and bindings in memory, and indexes the bindings by subject. So the
//! cost of a decision depends on the number of the user's bindings, not on the number of bindings
//! in the cluster.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use k8s_openapi::api::rbac::v1::{self as api, AggregationRule};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use skiff_api::selector::{LabelSelector, SelectorError};

use super::{Attributes, typed};
use crate::request::user::UserInfo;

/// API group of roles and bindings.
pub(crate) const GROUP: &str = "rbac.authorization.k8s.io";

/// One rule of a Role or ClusterRole. Kubernetes calls this type `PolicyRule`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Rule {
    /// The API groups that the rule applies to. `*` matches all groups.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "list")]
    pub api_groups: Vec<String>,
    /// The resources that the rule applies to, such as `pods`, `pods/log`, `*/scale` or `*`.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "list")]
    pub resources: Vec<String>,
    /// The object names that the rule applies to. An empty list matches all names.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "list")]
    pub resource_names: Vec<String>,
    /// The URL paths that the rule applies to, for requests that are not for a resource. A path
    /// that ends with `*` matches every path with that prefix.
    #[serde(
        rename = "nonResourceURLs",
        skip_serializing_if = "Vec::is_empty",
        deserialize_with = "list"
    )]
    pub non_resource_urls: Vec<String>,
    /// The verbs that the rule allows. `*` matches all verbs.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "list")]
    pub verbs: Vec<String>,
}

/// The fields of a Role or ClusterRole that determine its permissions.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct RoleFields {
    #[serde(deserialize_with = "list")]
    pub(crate) rules: Vec<Rule>,
    pub(crate) aggregation_rule: Option<AggregationRule>,
}

/// The fields of a RoleBinding or ClusterRoleBinding that determine who gets which role.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct BindingFields {
    pub(crate) role_ref: api::RoleRef,
    #[serde(deserialize_with = "list")]
    pub(crate) subjects: Vec<api::Subject>,
}

/// Deserializes a list, and treats `null` as an empty list.
fn list<'de, D, T>(deserializer: D) -> Result<Vec<T>, D::Error>
where
    D: serde::Deserializer<'de>,
    T: Deserialize<'de>,
{
    Ok(Option::<Vec<T>>::deserialize(deserializer)?.unwrap_or_default())
}

impl Rule {
    /// Whether the rule allows an access.
    pub fn allows(&self, access: &Attributes<'_>) -> bool {
        if !contains_value_or_wildcard(&self.verbs, access.verb) {
            return false;
        }
        if !access.resource_request {
            return self.non_resource_urls.iter().any(|url| path_matches(url, access.path));
        }
        contains_value_or_wildcard(&self.api_groups, access.group)
            && self
                .resources
                .iter()
                .any(|rule| resource_matches(rule, access.resource, access.subresource))
            && (self.resource_names.is_empty()
                || self.resource_names.iter().any(|name| name == access.name))
    }
}

fn contains_value_or_wildcard(values: &[String], requested: &str) -> bool {
    values.iter().any(|value| value == "*" || value == requested)
}

fn resource_matches(rule: &str, resource: &str, subresource: &str) -> bool {
    if rule == "*" {
        return true;
    }
    if subresource.is_empty() {
        return rule == resource;
    }
    match rule.split_once('/') {
        Some(("*", sub)) => sub == subresource,
        Some((res, sub)) => res == resource && sub == subresource,
        None => false,
    }
}

fn path_matches(rule: &str, path: &str) -> bool {
    rule == "*"
        || rule == path
        || rule.strip_suffix('*').is_some_and(|prefix| path.starts_with(prefix))
}

/// The role that a binding grants.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum RoleRef {
    /// The name of a ClusterRole.
    Cluster(String),
    /// The name of a Role in the binding's namespace.
    Namespaced(String),
}

impl RoleRef {
    /// Converts the field `roleRef` of a binding. Returns `None` if the kind is unknown.
    fn new(reference: api::RoleRef) -> Option<Self> {
        match reference.kind.as_str() {
            "ClusterRole" => Some(Self::Cluster(reference.name)),
            "Role" => Some(Self::Namespaced(reference.name)),
            _ => None,
        }
    }
}

/// A user or group that gets the role of a binding. A ServiceAccount is represented by its user
/// name.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum RoleBindingSubject {
    User(String),
    Group(String),
}

impl RoleBindingSubject {
    fn new(subject: api::Subject, namespace: &str) -> Option<Self> {
        let name = subject.name;
        match subject.kind.as_str() {
            "User" => Some(Self::User(name)),
            "Group" => Some(Self::Group(name)),
            "ServiceAccount" => {
                let namespace = subject.namespace.as_deref().unwrap_or(namespace);
                Some(Self::User(format!("system:serviceaccount:{namespace}:{name}")))
            }
            _ => None,
        }
    }
}

#[derive(Debug, Clone)]
struct Binding {
    role: RoleRef,
    subjects: HashSet<RoleBindingSubject>,
}

#[derive(Debug, Clone, Default)]
struct ClusterRole {
    rules: Vec<Rule>,
    labels: BTreeMap<String, String>,
    /// The label selectors of the role's `aggregationRule`. The list is empty if the role is not
    /// aggregated. An invalid selector selects no role.
    selectors: Vec<Result<LabelSelector, SelectorError>>,
}

/// All RBAC roles and bindings, indexed by namespace and name. Cluster-scoped objects have an empty
/// namespace.
#[derive(Debug, Default)]
pub struct Policy {
    cluster_roles: HashMap<String, ClusterRole>,
    roles: HashMap<(String, String), Vec<Rule>>,
    bindings: HashMap<(String, String), Binding>,
    /// Maps a namespace and a subject to the names of the bindings that list this subject.
    bindings_by_subject: HashMap<(String, RoleBindingSubject), HashSet<String>>,
}

impl Policy {
    /// Updates the policy for a role or binding that was created or changed. `object` is `None` if
    /// the object was deleted. An object that cannot be decoded counts as deleted. Other resources
    /// are ignored.
    pub fn apply(&mut self, resource: &str, namespace: &str, name: &str, object: Option<&Value>) {
        let key = (namespace.to_owned(), name.to_owned());
        match resource {
            "clusterroles" => match object.and_then(read_cluster_role) {
                Some(role) => drop(self.cluster_roles.insert(key.1, role)),
                None => drop(self.cluster_roles.remove(name)),
            },
            "roles" => match object.and_then(|role| typed::decode::<RoleFields>(role).ok()) {
                Some(role) => drop(self.roles.insert(key, role.rules)),
                None => drop(self.roles.remove(&key)),
            },
            "clusterrolebindings" | "rolebindings" => {
                if let Some(old) = self.bindings.remove(&key) {
                    for subject in old.subjects {
                        let slot = (key.0.clone(), subject);
                        if let Some(names) = self.bindings_by_subject.get_mut(&slot) {
                            names.remove(name);
                            if names.is_empty() {
                                self.bindings_by_subject.remove(&slot);
                            }
                        }
                    }
                }
                if let Some(binding) = object.and_then(|object| read_binding(object, namespace)) {
                    for subject in &binding.subjects {
                        let slot = (key.0.clone(), subject.clone());
                        self.bindings_by_subject.entry(slot).or_default().insert(key.1.clone());
                    }
                    self.bindings.insert(key, binding);
                }
            }
            _ => {}
        }
    }

    /// Checks whether RBAC allows an access. Returns a text that says which binding allows it, or
    /// `None` if no binding does.
    pub fn allows(&self, access: &Attributes<'_>) -> Option<String> {
        let mut reason = None;
        self.for_each_role_binding_of_user(
            access.user,
            access.namespace,
            &mut |namespace, binding, rules| {
                if rules.iter().any(|rule| rule.allows(access)) {
                    reason = Some(match namespace {
                        "" => format!("RBAC: allowed by ClusterRoleBinding {binding:?}"),
                        namespace => {
                            format!("RBAC: allowed by RoleBinding \"{namespace}/{binding}\"")
                        }
                    });
                }
                reason.is_none()
            },
        );
        reason
    }

    /// Returns all rules that apply to a user in `namespace`. If `namespace` is empty, returns only
    /// the rules that apply in the whole cluster.
    pub(crate) fn rules_for(&self, user: &UserInfo, namespace: &str) -> Vec<Rule> {
        let mut all = Vec::new();
        self.for_each_role_binding_of_user(user, namespace, &mut |_, _, rules| {
            all.extend_from_slice(rules);
            true
        });
        all
    }

    /// Returns the namespaces that have a RoleBinding for the user or for one of the user's groups.
    pub(crate) fn namespaces_with_bindings(&self, user: &UserInfo) -> BTreeSet<String> {
        let names_user = |subject: &RoleBindingSubject| match subject {
            RoleBindingSubject::User(name) => *name == user.name,
            RoleBindingSubject::Group(name) => user.in_group(name),
        };
        self.bindings_by_subject
            .keys()
            .filter(|(namespace, subject)| !namespace.is_empty() && names_user(subject))
            .map(|(namespace, _)| namespace.clone())
            .collect()
    }

    /// Returns the rules of the role that a binding in `namespace` refers to, or `None` if the role
    /// does not exist.
    pub fn role(&self, role: &RoleRef, namespace: &str) -> Option<&[Rule]> {
        match role {
            RoleRef::Cluster(name) => {
                self.cluster_roles.get(name).map(|role| role.rules.as_slice())
            }
            RoleRef::Namespaced(name) => {
                self.roles.get(&(namespace.to_owned(), name.clone())).map(Vec::as_slice)
            }
        }
    }

    /// Returns the name and the desired rules of each aggregated ClusterRole that is out of date.
    /// The desired rules are the rules of all roles that it selects, without duplicates.
    pub(crate) fn plan_aggregation(&self) -> Vec<(String, Vec<Rule>)> {
        let mut names: Vec<&String> = self.cluster_roles.keys().collect();
        names.sort();
        let mut plan = Vec::new();
        for (&name, role) in names.iter().map(|name| (name, &self.cluster_roles[*name])) {
            if role.selectors.is_empty() {
                continue;
            }
            // If a selected role is itself aggregated, follow its selectors instead of copying its
            // stored rules. Otherwise, roles that select each other would pass a removed rule back
            // and forth forever.
            let mut desired = Vec::new();
            let mut visited = HashSet::new();
            let mut to_visit = vec![name];
            while let Some(next) = to_visit.pop() {
                let selected_role = &self.cluster_roles[next];
                if selected_role.selectors.is_empty() {
                    for rule in &selected_role.rules {
                        if !desired.contains(rule) {
                            desired.push(rule.clone());
                        }
                    }
                } else if visited.insert(next) {
                    to_visit.extend(names.iter().rev().copied().filter(|other| {
                        let labels = &self.cluster_roles[*other].labels;
                        let mut selectors = selected_role.selectors.iter().flatten();
                        selectors.any(|selector| selector.matches_labels(Some(labels)))
                    }));
                }
            }
            if desired != role.rules {
                plan.push((name.clone(), desired));
            }
        }
        plan
    }

    /// Calls `visitor` for each binding that applies to the user in `namespace`, until `visitor`
    /// returns `false`. The arguments are the binding's namespace, the binding's name and the rules
    /// of its role.
    fn for_each_role_binding_of_user(
        &self,
        user: &UserInfo,
        namespace: &str,
        visitor: &mut dyn FnMut(&str, &str, &[Rule]) -> bool,
    ) {
        let subjects = std::iter::once(RoleBindingSubject::User(user.name.clone()))
            .chain(user.groups.iter().cloned().map(RoleBindingSubject::Group));
        let scopes: &[&str] = if namespace.is_empty() { &[""] } else { &["", namespace] };
        for subject in subjects {
            for scope in scopes {
                let slot = ((*scope).to_owned(), subject.clone());
                for name in self.bindings_by_subject.get(&slot).into_iter().flatten() {
                    let rules = self
                        .bindings
                        .get(&(slot.0.clone(), name.clone()))
                        .and_then(|binding| self.role(&binding.role, scope));
                    // A binding whose role does not exist grants nothing.
                    let Some(rules) = rules else { continue };
                    if !visitor(scope, name, rules) {
                        return;
                    }
                }
            }
        }
    }
}

fn read_cluster_role(object: &Value) -> Option<ClusterRole> {
    let RoleFields { rules, aggregation_rule } = typed::decode::<RoleFields>(object).ok()?;
    let labels = typed::decode_metadata(object).ok()?.labels.unwrap_or_default();
    let selectors = aggregation_rule.and_then(|rule| rule.cluster_role_selectors);
    let selectors = selectors.iter().flatten().map(LabelSelector::from_object).collect();
    Some(ClusterRole { rules, labels, selectors })
}

fn read_binding(object: &Value, namespace: &str) -> Option<Binding> {
    let BindingFields { role_ref, subjects } = typed::decode::<BindingFields>(object).ok()?;
    let subjects = subjects
        .into_iter()
        .filter_map(|subject| RoleBindingSubject::new(subject, namespace))
        .collect();
    Some(Binding { role: RoleRef::new(role_ref)?, subjects })
}

/// Returns the two rules that together allow every request: one for all resources, and one for all
/// other URL paths.
pub(crate) fn allow_all_rules() -> [Rule; 2] {
    let all = || vec!["*".to_owned()];
    [
        Rule { verbs: all(), api_groups: all(), resources: all(), ..Rule::default() },
        Rule { verbs: all(), non_resource_urls: all(), ..Rule::default() },
    ]
}

#[cfg(test)]
#[path = "rbac_tests.rs"]
mod tests;
