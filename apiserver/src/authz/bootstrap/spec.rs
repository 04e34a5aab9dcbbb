//! Short notation for roles and bindings, and its conversion to API objects.

use serde_json::{Value, json};
use skiff_api::untyped::Place as _;

use crate::authz::rbac::Rule;

/// Annotation that excludes an object from automatic repair with the value `false`.
pub(super) const AUTOUPDATE_ANNOTATION: &str = "rbac.authorization.kubernetes.io/autoupdate";
pub(super) const GROUP: &str = "rbac.authorization.k8s.io";
pub(super) const READ: &str = "get list watch";

/// One ClusterRole of the table.
#[derive(Debug, Clone)]
pub struct RoleSpec {
    /// Name of the role.
    pub name: String,
    /// The role's rules.
    pub rules: Vec<Rule>,
    /// Labels by which aggregated roles select this one.
    pub labels: Vec<&'static str>,
    /// Label of the roles that this one aggregates.
    pub aggregates: Option<&'static str>,
}

/// One ClusterRoleBinding of the table.
#[derive(Debug, Clone)]
pub struct BindingSpec {
    /// Name of the binding and of its role.
    pub name: String,
    /// Users and groups that get the role.
    pub subjects: Vec<Subject>,
}

/// Subject of a binding.
#[derive(Debug, Clone)]
pub enum Subject {
    /// A user.
    User(&'static str),
    /// A group.
    Group(&'static str),
    /// A ServiceAccount in kube-system.
    Account(&'static str),
}

/// A rule for resources. Lists are separated by spaces; `core` is the core group.
pub(super) fn rule(verbs: &str, groups: &str, resources: &str) -> Rule {
    Rule {
        verbs: split_words(verbs),
        api_groups: split_words(groups)
            .into_iter()
            .map(|group| if group == "core" { String::new() } else { group })
            .collect(),
        resources: split_words(resources),
        ..Rule::default()
    }
}

/// A rule for objects with these names.
pub(super) fn named_rule(verbs: &str, groups: &str, resources: &str, names: &str) -> Rule {
    Rule { resource_names: split_words(names), ..rule(verbs, groups, resources) }
}

/// A rule for non-resource paths.
pub(super) fn path_rule(verbs: &str, paths: &str) -> Rule {
    Rule { verbs: split_words(verbs), non_resource_urls: split_words(paths), ..Rule::default() }
}

/// The rule that lets components write events.
pub(super) fn events_rule() -> Rule {
    rule("create patch update", "core events.k8s.io", "events")
}

fn split_words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

/// A role without aggregation.
pub(super) fn role(name: &str, rules: Vec<Rule>) -> RoleSpec {
    RoleSpec { name: name.to_owned(), rules, labels: Vec::new(), aggregates: None }
}

/// A binding with the name of its role.
pub(super) fn bind(role: &str, subjects: &[Subject]) -> BindingSpec {
    BindingSpec { name: role.to_owned(), subjects: subjects.to_vec() }
}

impl RoleSpec {
    pub(super) fn to_value(&self) -> Value {
        let mut metadata = default_metadata(&self.name);
        for label in &self.labels {
            metadata.put(&["labels", label], "true");
        }
        let mut value = json!({
            "apiVersion": format!("{GROUP}/v1"),
            "kind": "ClusterRole",
            "metadata": metadata,
            "rules": self.rules,
        });
        if let Some(label) = self.aggregates {
            value.put(
                &["aggregationRule"],
                json!({ "clusterRoleSelectors": [{ "matchLabels": { label: "true" } }] }),
            );
        }
        value
    }
}

impl BindingSpec {
    pub(super) fn to_value(&self) -> Value {
        let subjects: Vec<Value> = self
            .subjects
            .iter()
            .map(|subject| match subject {
                Subject::User(name) => json!({ "kind": "User", "apiGroup": GROUP, "name": name }),
                Subject::Group(name) => json!({ "kind": "Group", "apiGroup": GROUP, "name": name }),
                Subject::Account(name) => {
                    json!({ "kind": "ServiceAccount", "namespace": "kube-system", "name": name })
                }
            })
            .collect();
        json!({
            "apiVersion": format!("{GROUP}/v1"),
            "kind": "ClusterRoleBinding",
            "metadata": default_metadata(&self.name),
            "roleRef": { "apiGroup": GROUP, "kind": "ClusterRole", "name": self.name },
            "subjects": subjects,
        })
    }
}

fn default_metadata(name: &str) -> Value {
    json!({
        "name": name,
        "labels": { "kubernetes.io/bootstrapping": "rbac-defaults" },
        "annotations": { AUTOUPDATE_ANNOTATION: "true" },
    })
}
