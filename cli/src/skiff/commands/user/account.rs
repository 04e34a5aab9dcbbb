//! Creates, lists and removes users through the API. Each step is safe to repeat.
//!
//! A purge deletes a namespace only if the namespace has the label of that user.

use std::collections::BTreeSet;

use anyhow::{Context, bail, ensure};
use k8s_openapi::api::core::v1::{LimitRange, Namespace, ResourceQuota, ServiceAccount};
use k8s_openapi::api::rbac::v1::RoleBinding;
use kube::api::{ApiResource, DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::core::{GroupVersion, Resource};
use kube::{Client, ResourceExt as _};
use serde_json::{Map, Value, json};
use skiff_client::Api;
use skiff_util::files::progress::size;

use super::grants::{AllRoleBindings, UserInRoleBindings};
use super::objects::{self, ACCOUNTS, LABEL, LISTED_QUOTA_RESOURCES, OBJECT_NAME};
use crate::claim_usage;
use crate::skiff::access::ignore_status_code;
use crate::skiffctl::shared::output::align_columns;

/// The maximum number of attempts to empty the RoleBindings of a namespace. A client in the
/// namespace may keep creating new bindings.
const MAX_EMPTYING_PASSES: usize = 20;

/// The settings that `skiff user add` applies to a new or an existing user.
pub(super) struct UserChanges {
    /// The new limits for `spec.hard` of the user's ResourceQuota.
    pub(super) hard: Map<String, Value>,
    /// The new limit on the number of pods, if one was given. It is also an entry in `hard`.
    pub(super) pods: Option<u32>,
    /// Whether to invalidate all tokens that the user has received so far.
    pub(super) revoke: bool,
}

/// Fails if a namespace with the name `user` exists but does not belong to that user, or is being
/// deleted. Otherwise returns whether the user's namespace already exists.
pub(super) async fn check_name_is_available(client: &Client, user: &str) -> anyhow::Result<bool> {
    let Some(namespace) = namespace_api(client).get_opt(user).await? else { return Ok(false) };
    ensure!(
        is_user_namespace(&namespace),
        "each user gets a namespace with the user's name, but namespace {user} exists and does \
         not belong to a user; choose another name"
    );
    ensure!(
        namespace.meta().deletion_timestamp.is_none(),
        "namespace {user} is being deleted; add the user when it is gone"
    );
    Ok(true)
}

/// Creates the objects that all accounts from `skiff user add` share, unless they exist. These are
/// the namespace for their ServiceAccounts, and a read-only ClusterRole with its binding.
pub(super) async fn ensure_objects_shared_by_users(client: &Client) -> anyhow::Result<()> {
    for object in &objects::objects_shared_by_all_users() {
        create_if_missing(client, object).await?;
    }
    Ok(())
}

/// Creates the objects that a user does not have yet, and applies the `changes`.
pub(super) async fn create_or_update_user(
    client: &Client,
    user: &str,
    changes: &UserChanges,
) -> anyhow::Result<()> {
    if changes.revoke {
        ignore_status_code(
            404,
            service_account_api(client).delete(user, &DeleteParams::default()).await,
        )?;
    }
    for object in &objects::objects_of_user(user) {
        create_if_missing(client, object).await?;
    }
    let params = PatchParams::default();
    let mut hard = Map::new();
    if let Some(pods) = changes.pods {
        let quota = quota_api(client, user).get(OBJECT_NAME).await?;
        hard = objects::plan_raised_limits(&json!(quota.spec.and_then(|spec| spec.hard)), pods);
    }
    hard.extend(changes.hard.clone());
    // A quota on disk space counts only pods that have a disk limit. So add a default disk limit to
    // the user's LimitRange. The stored LimitRange of an existing user may lack that limit.
    if changes.hard.contains_key(objects::DISK_QUOTA_RESOURCE) {
        let ranges = Api::<LimitRange>::namespaced(client.clone(), user);
        let limits = json!(ranges.get(OBJECT_NAME).await?.spec.map(|spec| spec.limits));
        let range = json!({"spec": {"limits": objects::with_disk_defaults(limits)}});
        ranges.patch(OBJECT_NAME, &params, &Patch::Merge(range)).await?;
    }
    if !hard.is_empty() {
        let quota = Patch::Merge(json!({"spec": {"hard": hard}}));
        quota_api(client, user).patch(OBJECT_NAME, &params, &quota).await?;
    }
    // Reset the user's RoleBinding to its original content. The user may have edited it, and
    // `skiff user remove` deletes its subjects.
    //
    // Try a patch before a create request. If the quota is full, a create request is rejected even
    // if the binding already exists.
    let binding = objects::admin_role_binding(user);
    match role_binding_api(client, user)
        .patch(OBJECT_NAME, &params, &Patch::Merge(binding.clone()))
        .await
    {
        Err(kube::Error::Api(status)) if status.code == 404 => {
            create_if_missing(client, &binding).await
        }
        patched => patched.map(drop).with_context(|| {
            format!(
                "cannot restore the user's RoleBinding; run `skiffctl -n {user} delete \
                 rolebinding {OBJECT_NAME}` first"
            )
        }),
    }
}

/// Creates an object unless it already exists, so that the administrator's changes to it are kept.
async fn create_if_missing(client: &Client, object: &Value) -> anyhow::Result<()> {
    let text = |key: &str| object[key].as_str().unwrap_or_default();
    let kind = text("apiVersion").parse::<GroupVersion>()?.with_kind(text("kind"));
    let namespace = object["metadata"]["namespace"].as_str().unwrap_or_default();
    let ApiResource { group, version, plural, .. } = ApiResource::from_gvk(&kind);
    let api: Api<Value> = Api::of_resource(client.clone(), &group, &version, &plural, namespace);
    let created = api.create(&PostParams::default(), object).await.map(drop);
    Ok(ignore_status_code(409, created)?)
}

/// Issues a token for `user`. The token is valid for `days`, or until the user's ServiceAccount is
/// deleted.
pub(super) async fn issue_token(client: &Client, user: &str, days: u32) -> anyhow::Result<String> {
    let request = json!({"spec": {"expirationSeconds": days * 24 * 60 * 60}});
    let response: Value = service_account_api(client)
        .create_subresource("token", user, &PostParams::default(), &request)
        .await?;
    Ok(response["status"]["token"].as_str().context("the master has issued no token")?.to_owned())
}

/// Fails if `user` has neither a ServiceAccount nor a namespace.
pub(super) async fn check_user_exists(client: &Client, user: &str) -> anyhow::Result<()> {
    ensure!(
        find_user_namespace(client, user).await?.is_some()
            || service_account_api(client).get_opt(user).await?.is_some(),
        "there is no user {user}; `skiff user list` shows the existing users"
    );
    Ok(())
}

/// Revokes a user's access, and removes the user from the bindings in `grants`. A `purge` also
/// deletes the user's namespace.
pub(super) async fn remove(
    client: &Client,
    user: &str,
    purge: bool,
    grants: &AllRoleBindings,
) -> anyhow::Result<()> {
    ignore_status_code(
        404,
        service_account_api(client).delete(user, &DeleteParams::default()).await,
    )?;
    let namespace = namespace_api(client).get_opt(user).await?;
    let is_foreign = namespace.as_ref().is_some_and(|namespace| !is_user_namespace(namespace));
    let holder = UserInRoleBindings { user, owns_namespace: !is_foreign };
    // Remove the user from all RoleBindings and ClusterRoleBindings before the user's namespace is
    // deleted. While the namespace exists, Skiff still knows the user, so the command can be
    // repeated if this step fails.
    grants.remove_user_from_all_bindings(client, holder).await?;
    let Some(namespace) = namespace.filter(is_user_namespace) else { return Ok(()) };
    if purge && namespace.meta().deletion_timestamp.is_none() {
        ignore_status_code(
            404,
            namespace_api(client).delete(user, &DeleteParams::default()).await,
        )?;
    }
    clear_role_binding_subjects(client, user).await
}

/// Removes all subjects from the RoleBindings in the user's namespace. This revokes rights that the
/// user has passed on, for example to a ServiceAccount whose token the user has.
///
/// Deleting the bindings would not be enough, because a binding with a finalizer stays in effect.
async fn clear_role_binding_subjects(client: &Client, user: &str) -> anyhow::Result<()> {
    let api = role_binding_api(client, user);
    let nobody = Patch::Merge(json!({"subjects": null}));
    for _ in 0..MAX_EMPTYING_PASSES {
        let mut granting = api.list(&ListParams::default()).await?;
        granting.retain(|binding| binding.subjects.iter().flatten().next().is_some());
        if granting.is_empty() {
            return Ok(());
        }
        for binding in granting {
            let name = binding.name_any();
            let emptied = api.patch(&name, &PatchParams::default(), &nobody).await;
            ignore_status_code(404, emptied.map(drop))?;
            for subject in binding.subjects.iter().flatten().filter(|_| name != OBJECT_NAME) {
                println!(
                    "skiff: took {} {:?} out of RoleBinding {name:?}",
                    subject.kind, subject.name
                );
                if let Some(subject_namespace) = &subject.namespace {
                    let account = format!("{subject_namespace}:{}", subject.name);
                    let binding = format!("{user}/{name}");
                    eprintln!(
                        "warning: pods of {account:?} lose the rights of {binding:?}; adding \
                         {user} again does not restore them"
                    );
                }
            }
        }
    }
    bail!(
        "a program keeps granting rights in namespace {user}; stop that program, or erase the \
         namespace and its volumes with --purge"
    )
}

/// Prints a table of all users, which shows how much of its quota each user has used, and how
/// much the user's claims really hold.
pub(super) async fn print_user_table(client: &Client) -> anyhow::Result<()> {
    let mut rows = vec![
        ["NAME", "ACCESS", "PODS", "CPU", "MEMORY", "STORAGE", "WRITTEN"]
            .map(String::from)
            .to_vec(),
    ];
    let mut users = user_namespaces(client).await?;
    let active = service_account_api(client).list(&ListParams::default()).await?;
    let active: BTreeSet<String> = active.iter().map(ServiceAccount::name_any).collect();
    users.extend(active.iter().filter(|name| *name != "default").cloned());
    let claims = claim_usage::measure(client, &users).await?;
    for user in users {
        let sizes = claims.iter().filter(|claim| claim.namespace == user).map(|claim| claim.bytes);
        let written = sizes.sum::<Option<u64>>().map_or_else(|| "<unknown>".to_owned(), size);
        let quota = quota_api(client, &user).get_opt(OBJECT_NAME).await?.unwrap_or_default();
        let used = quota.status.and_then(|status| status.used).unwrap_or_default();
        let hard = quota.spec.and_then(|spec| spec.hard).unwrap_or_default();
        let amount = |resource: &str| match hard.get(resource) {
            Some(hard) => format!("{}/{}", used.get(resource).map_or("0", |used| &used.0), hard.0),
            None => "-".to_owned(),
        };
        let access = if active.contains(&user) { "active" } else { "removed" };
        rows.push(
            [user, access.to_owned()]
                .into_iter()
                .chain(LISTED_QUOTA_RESOURCES.map(amount))
                .chain([written])
                .collect(),
        );
    }
    print!("{}", align_columns(&rows));
    Ok(())
}

/// Returns the names of the namespaces that `skiff user add` has created for users. This includes
/// users whose access was removed later.
pub(crate) async fn user_namespaces(client: &Client) -> kube::Result<BTreeSet<String>> {
    let labelled = namespace_api(client).list(&ListParams::default().labels(LABEL)).await?;
    Ok(labelled
        .iter()
        .filter(|namespace| is_user_namespace(namespace))
        .map(Namespace::name_any)
        .collect())
}

async fn find_user_namespace(client: &Client, user: &str) -> kube::Result<Option<Namespace>> {
    Ok(namespace_api(client).get_opt(user).await?.filter(is_user_namespace))
}

fn is_user_namespace(namespace: &Namespace) -> bool {
    namespace.labels().get(LABEL) == Some(&namespace.name_any())
}

fn namespace_api(client: &Client) -> Api<Namespace> {
    Api::all(client.clone())
}

pub(super) fn service_account_api(client: &Client) -> Api<ServiceAccount> {
    Api::namespaced(client.clone(), ACCOUNTS)
}

fn quota_api(client: &Client, user: &str) -> Api<ResourceQuota> {
    Api::namespaced(client.clone(), user)
}

fn role_binding_api(client: &Client, user: &str) -> Api<RoleBinding> {
    Api::namespaced(client.clone(), user)
}
