//! Provides a short notation for the default roles and bindings, and converts it to API objects.

use serde_json::{Value, json};
use skiff_api::untyped::Place as _;

use crate::authz::rbac::Rule;

/// If a default role or binding has this annotation with the value `false`, it is not repaired
/// automatically.
pub(super) const AUTOUPDATE_ANNOTATION: &str = "rbac.authorization.kubernetes.io/autoupdate";
pub(super) const GROUP: &str = "rbac.authorization.k8s.io";
pub(super) const READ: &str = "get list watch";

/// The definition of one default ClusterRole.
#[derive(Debug, Clone)]
pub(crate) struct RoleSpec {
    /// Name of the role.
    pub name: String,
    /// The role's rules.
    pub rules: Vec<Rule>,
    /// The keys of this role's labels. Aggregated roles select this role by these labels. Each
    /// label has the value `true`.
    pub labels: Vec<&'static str>,
    /// An aggregated role collects the rules of the roles that have this label. It is set only for
    /// an aggregated role.
    pub aggregates: Option<&'static str>,
}

/// The definition of one default ClusterRoleBinding.
#[derive(Debug, Clone)]
pub(crate) struct BindingSpec {
    /// The name of the binding, which is also the name of the role that it grants.
    pub name: String,
    /// Users and groups that get the role.
    pub subjects: Vec<Subject>,
}

/// A user, group or ServiceAccount that gets the role of a binding.
#[derive(Debug, Clone)]
pub(crate) enum Subject {
    /// The user with this name.
    User(&'static str),
    /// The group with this name.
    Group(&'static str),
    /// The ServiceAccount with this name in the namespace `kube-system`.
    Account(&'static str),
}

/// Builds an RBAC rule for API resources. Each argument is a list of words separated by spaces. The
/// word `core` stands for the core API group.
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

/// Builds an RBAC rule that applies only to the objects whose names are listed in `names`.
pub(super) fn named_rule(verbs: &str, groups: &str, resources: &str, names: &str) -> Rule {
    Rule { resource_names: split_words(names), ..rule(verbs, groups, resources) }
}

/// Builds an RBAC rule for URL paths that are not API resources, such as `/healthz`.
pub(super) fn path_rule(verbs: &str, paths: &str) -> Rule {
    Rule { verbs: split_words(verbs), non_resource_urls: split_words(paths), ..Rule::default() }
}

/// Returns the RBAC rule that lets a component write Events.
pub(super) fn events_rule() -> Rule {
    rule("create patch update", "core events.k8s.io", "events")
}

fn split_words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

/// Builds an ordinary role, which takes no part in aggregation.
pub(super) fn role(name: &str, rules: Vec<Rule>) -> RoleSpec {
    RoleSpec { name: name.to_owned(), rules, labels: Vec::new(), aggregates: None }
}

/// Builds a binding that grants `role` to `subjects`. The binding has the same name as the role.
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
