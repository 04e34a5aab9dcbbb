//! The generators for Roles, ClusterRoles, RoleBindings and ClusterRoleBindings.

use anyhow::{Context, bail};
use clap::Args;
use serde_json::{Map, Value, json};
use skiff_api::untyped::Place as _;

use super::{ObjectGenerator, parse_unique_key_values};
use crate::skiffctl::shared::connect::{Session, warn};

const RBAC_GROUP: &str = "rbac.authorization.k8s.io";
const RBAC_API_VERSION: &str = "rbac.authorization.k8s.io/v1";
const AUTHORIZATION_ONLY_RESOURCES: [&str; 5] =
    ["users", "groups", "uids", "userextras", "signers"];
const STANDARD_VERBS: &str =
    "* get list watch create update patch delete deletecollection proxy use bind escalate";
const SPECIAL_VERBS: [&str; 4] = ["impersonate", "approve", "sign", "attest"];

#[derive(Debug, Args)]
pub(super) struct Role {
    /// Verbs that the role allows, such as get,list,watch
    #[arg(long, required = true, value_delimiter = ',')]
    verb: Vec<String>,
    /// Resources that the role covers, such as pods,deployments.apps,pods/log
    #[arg(long, required = true, value_delimiter = ',')]
    resource: Vec<String>,
    /// Limit the role to objects with these names
    #[arg(long, value_delimiter = ',', value_name = "NAME")]
    resource_name: Vec<String>,
}

/// Builds the rules that allow `verbs` on `resources`, with one rule for each API group.
async fn build_policy_rules(
    session: &Session,
    verbs: &[String],
    resources: &[String],
    names: &[String],
) -> anyhow::Result<Vec<Value>> {
    let kinds = session.kinds().await?;
    for verb in verbs {
        if !STANDARD_VERBS.split(' ').chain(SPECIAL_VERBS).any(|known| known == verb) {
            warn(&format!("'{verb}' is not a standard resource verb"));
        }
    }
    let mut groups: Vec<(String, Vec<String>)> = Vec::new();
    for word in resources {
        let (resource, subresource) = word.split_once('/').unwrap_or((word, ""));
        let (name, group) = resource.split_once('.').unwrap_or((resource, ""));
        // Resources such as `users` exist only in authorization rules. The server does not list
        // them, so they cannot be looked up. The same is true for the wildcard `*`.
        let is_authorization_only = AUTHORIZATION_ONLY_RESOURCES.contains(&name)
            && verbs.iter().all(|verb| SPECIAL_VERBS.contains(&verb.as_str()));
        let (group, mut plural) = if name == "*" || is_authorization_only {
            (group.to_owned(), name.to_owned())
        } else {
            let kind = kinds.find(resource)?;
            (kind.group.clone(), kind.plural.clone())
        };
        if !subresource.is_empty() {
            plural = format!("{plural}/{subresource}");
        }
        match groups.iter_mut().find(|(known, _)| *known == group) {
            Some((_, resources)) => resources.push(plural),
            None => groups.push((group, vec![plural])),
        }
    }
    groups.sort();
    let rule = |(group, resources): (String, Vec<String>)| {
        let mut rule = json!({"apiGroups": [group], "resources": resources, "verbs": verbs});
        if !names.is_empty() {
            rule.put(&["resourceNames"], json!(names));
        }
        rule
    };
    Ok(groups.into_iter().map(rule).collect())
}

impl ObjectGenerator for Role {
    async fn generate_object(&self, session: &Session, name: &str) -> anyhow::Result<Value> {
        let rules =
            build_policy_rules(session, &self.verb, &self.resource, &self.resource_name).await?;
        Ok(
            json!({"apiVersion": RBAC_API_VERSION, "kind": "Role", "metadata": {"name": name}, "rules": rules}),
        )
    }
}

#[derive(Debug, Args)]
pub(super) struct ClusterRole {
    /// Verbs that the role allows, such as get,list,watch
    #[arg(long, value_delimiter = ',')]
    verb: Vec<String>,
    /// Resources that the role covers, such as nodes,deployments.apps,pods/log
    #[arg(long, value_delimiter = ',')]
    resource: Vec<String>,
    /// Limit the role to objects with these names
    #[arg(long, value_delimiter = ',', value_name = "NAME")]
    resource_name: Vec<String>,
    /// URL paths that are not resources, such as /metrics
    #[arg(long = "non-resource-url", value_delimiter = ',')]
    url: Vec<String>,
    /// Combine the rules of all ClusterRoles that have these labels
    #[arg(long, value_delimiter = ',', conflicts_with_all = ["verb", "resource", "url"])]
    aggregation_rule: Vec<String>,
}

impl ObjectGenerator for ClusterRole {
    async fn generate_object(&self, session: &Session, name: &str) -> anyhow::Result<Value> {
        let mut role = json!({"apiVersion": RBAC_API_VERSION, "kind": "ClusterRole", "metadata": {"name": name}});
        if !self.resource_name.is_empty() && self.resource.is_empty() {
            bail!("--resource-name needs --resource");
        }
        if !self.aggregation_rule.is_empty() {
            let labels: Map<String, Value> = parse_unique_key_values(&self.aggregation_rule)?;
            role.put(
                &["aggregationRule"],
                json!({"clusterRoleSelectors": [{"matchLabels": labels}]}),
            );
            role.put(&["rules"], json!([]));
            return Ok(role);
        }
        if self.verb.is_empty() || (self.resource.is_empty() && self.url.is_empty()) {
            bail!(
                "at least one --verb, and one --resource or --non-resource-url, must be specified"
            );
        }
        let mut role_rules = Vec::new();
        if !self.resource.is_empty() {
            role_rules =
                build_policy_rules(session, &self.verb, &self.resource, &self.resource_name)
                    .await?;
        }
        if !self.url.is_empty() {
            role_rules.push(json!({"nonResourceURLs": self.url, "verbs": self.verb}));
        }
        role.put(&["rules"], role_rules);
        Ok(role)
    }
}

/// The flags that specify the users, groups and ServiceAccounts to which a binding grants its role.
#[derive(Debug, Args)]
struct SubjectFlags {
    /// Users that get the role; you can also write --user
    #[arg(long, value_name = "USER")]
    subject_user: Vec<String>,
    /// Groups that get the role
    #[arg(long)]
    group: Vec<String>,
    /// ServiceAccounts that get the role, as NAMESPACE:NAME
    #[arg(long = "serviceaccount", value_delimiter = ',')]
    account: Vec<String>,
}

/// Converts users, groups and ServiceAccounts into the `subjects` of a binding.
pub(crate) fn build_subjects(
    users: &[String],
    groups: &[String],
    accounts: &[String],
) -> anyhow::Result<Vec<Value>> {
    let mut subjects = Vec::new();
    for (kind, values) in [("User", users), ("Group", groups)] {
        for value in values {
            // Commas separate several names, except in an LDAP distinguished name such as
            // `cn=ops,ou=staff`, which is one name.
            let names = value.split(|character: char| character == ',' && !value.contains('='));
            subjects.extend(
                names.map(|name| json!({"kind": kind, "name": name, "apiGroup": RBAC_GROUP})),
            );
        }
    }
    for account in accounts {
        let (namespace, name) = account
            .split_once(':')
            .filter(|(namespace, name)| !namespace.is_empty() && !name.is_empty())
            .with_context(|| {
                format!("serviceaccount must be <namespace>:<name>, not {account:?}")
            })?;
        subjects.push(json!({"kind": "ServiceAccount", "name": name, "namespace": namespace}));
    }
    Ok(subjects)
}

fn build_binding(
    kind: &str,
    name: &str,
    role: (&str, &str),
    subject_flags: &SubjectFlags,
) -> anyhow::Result<Value> {
    let (role_kind, role_name) = role;
    Ok(json!({
        "apiVersion": RBAC_API_VERSION, "kind": kind, "metadata": {"name": name},
        "roleRef": {"apiGroup": RBAC_GROUP, "kind": role_kind, "name": role_name},
        "subjects": build_subjects(&subject_flags.subject_user, &subject_flags.group, &subject_flags.account)?
    }))
}

#[derive(Debug, Args)]
pub(super) struct RoleBinding {
    /// Name of the ClusterRole to grant
    #[arg(long = "clusterrole", value_name = "NAME")]
    cluster_role: Option<String>,
    /// Name of the Role to grant
    #[arg(long, value_name = "NAME")]
    role: Option<String>,
    #[command(flatten)]
    subjects: SubjectFlags,
}

impl ObjectGenerator for RoleBinding {
    async fn generate_object(&self, _: &Session, name: &str) -> anyhow::Result<Value> {
        let role = match (&self.cluster_role, &self.role) {
            (Some(role), None) => ("ClusterRole", role.as_str()),
            (None, Some(role)) => ("Role", role.as_str()),
            _ => bail!("exactly one of clusterrole or role must be specified"),
        };
        build_binding("RoleBinding", name, role, &self.subjects)
    }
}

#[derive(Debug, Args)]
pub(super) struct ClusterRoleBinding {
    /// Name of the ClusterRole to grant
    #[arg(long = "clusterrole", value_name = "NAME")]
    cluster_role: String,
    #[command(flatten)]
    subjects: SubjectFlags,
}

impl ObjectGenerator for ClusterRoleBinding {
    async fn generate_object(&self, _: &Session, name: &str) -> anyhow::Result<Value> {
        build_binding(
            "ClusterRoleBinding",
            name,
            ("ClusterRole", &self.cluster_role),
            &self.subjects,
        )
    }
}
