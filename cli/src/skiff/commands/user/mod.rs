//! `skiff user`: manages accounts for the students of a class. Each user gets a namespace, a quota
//! and a kubeconfig.
//!
//! An account is a ServiceAccount, because deleting a ServiceAccount invalidates its tokens.

mod account;
mod file;
mod grants;
mod objects;

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use clap::{Args, Subcommand};
use futures::{StreamExt, stream};
use kube::{Client, ResourceExt as _};
use serde_json::{Map, Value};
use skiff_api::quantity::Quantity;
use skiff_api::validation::names::dns1123_label;
use skiff_lifecycle::access::{self as revoked, Revocation};

use super::kubeconfig;
use crate::skiff::{access, cluster_dir, revocations};
use account::UserChanges;
pub(crate) use account::user_namespaces;
use file::UserKubeconfig;
use grants::AllRoleBindings;

/// The number of users that are added concurrently, so that the store can save their writes with
/// shared disk syncs.
const CONCURRENT_ADDITIONS: usize = 8;

/// Arguments of `skiff user`.
#[derive(Debug, Args)]
pub(crate) struct UserArgs {
    /// Directory of the master or the lab [default: found automatically]
    ///
    /// By default, Skiff uses the directory of the admin.kubeconfig in KUBECONFIG. If there is
    /// none, it uses this machine's cluster. Otherwise it uses this machine's lab.
    #[arg(long, alias = "dir", global = true, value_name = "DIR", env = "SKIFF_DATA_DIR")]
    data_dir: Option<PathBuf>,
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Add users and write NAME.kubeconfig; for existing users, renew the file and change the quota
    ///
    /// If a user already exists, the command writes a new token to the user's kubeconfig file, and
    /// applies the quota flags that you give.
    Add(Box<AddUsersArgs>),
    /// List the users, and how much of their quotas they use
    List,
    /// Revoke the access of users and remove them from all bindings, but keep their namespaces
    Remove {
        /// Names of the users to remove
        #[arg(required = true, value_parser = parse_user_name)]
        names: Vec<String>,
        /// Remove NAME-1 to NAME-N instead of NAME
        ///
        /// For example, `student --count 3` removes the users student-1, student-2 and student-3.
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
        count: Option<u32>,
        /// Also delete the users' namespaces with pods and volumes
        #[arg(long)]
        purge: bool,
    },
}

#[derive(Debug, Args)]
struct AddUsersArgs {
    /// Names of the users; each user gets a namespace with the same name
    #[arg(required = true, value_parser = parse_user_name)]
    names: Vec<String>,
    /// Add NAME-1 to NAME-N instead of NAME
    ///
    /// For example, `student --count 3` adds the users student-1, student-2 and student-3.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    count: Option<u32>,
    /// Invalidate the users' earlier kubeconfigs, for example if one was lost
    ///
    /// The users' RoleBindings are kept.
    #[arg(long)]
    revoke: bool,
    /// Directory in which to write the kubeconfigs
    #[arg(short, long, value_name = "DIR", default_value = ".")]
    output: PathBuf,
    /// URL at which the users reach the master [default: the master's address]
    ///
    /// For a lab, and for a master in Skiff's container, the default is the loopback address.
    #[arg(long, value_name = "URL", value_parser = kubeconfig::parse_server_url)]
    server: Option<http::Uri>,
    /// Days until the kubeconfig expires
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=3650))]
    days: u32,
    /// Maximum number of pods for each user [default: 16]
    #[arg(long, value_name = "N")]
    pods: Option<u32>,
    /// Limit for the sum of a user's CPU requests [default: 2]
    #[arg(long, value_name = "AMOUNT", value_parser = parse_amount)]
    cpu: Option<String>,
    /// Limit for the sum of a user's memory limits [default: 4Gi]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    memory: Option<String>,
    /// Limit for the total size of a user's claims [default: 10Gi]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    storage: Option<String>,
    /// Limit for the sum of a user's ephemeral storage limits [default: 32Gi for every 16 pods]
    ///
    /// The default grows with --pods: it is 32Gi for up to 16 pods, 64Gi for up to 32 pods, and so
    /// on.
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    ephemeral_storage: Option<String>,
}

pub(crate) async fn run(args: UserArgs) -> anyhow::Result<()> {
    // Prefer the cluster that KUBECONFIG selects to this machine's own master. Teachers' scripts
    // rely on this. Otherwise `skiff user remove --purge` could delete namespaces in the wrong
    // cluster.
    let dir = args.data_dir.unwrap_or_else(cluster_dir::find_cluster_dir_preferring_env);
    run_action(&dir, args.action).await
}

async fn run_action(dir: &Path, action: Action) -> anyhow::Result<()> {
    let client = access::admin_client(dir)?;
    match action {
        Action::Add(args) => add_users(dir, &client, *args).await,
        Action::List => {
            eprintln!("skiff: these are the users of the cluster in {}", dir.display());
            account::print_user_table(&client).await
        }
        Action::Remove { names, count, purge } => {
            remove_users(dir, &client, &expand_user_names(&names, count)?, purge).await
        }
    }
}

/// Whether `skiff user add` has created the user `name`, and the user has not been removed.
pub(super) async fn has_account(client: &Client, name: &str) -> kube::Result<bool> {
    let is_valid = dns1123_label(name).is_empty();
    Ok(is_valid && account::service_account_api(client).get_opt(name).await?.is_some())
}

/// Whether a RoleBinding or a ClusterRoleBinding has a subject of the kind `User` with this name.
pub(super) async fn is_named_in_binding(client: &Client, name: &str) -> anyhow::Result<bool> {
    Ok(AllRoleBindings::read(client).await?.has_user_subject(name))
}

async fn add_users(dir: &Path, client: &Client, args: AddUsersArgs) -> anyhow::Result<()> {
    let ca_pem = access::read_admin_credentials(dir)?.ca_pem;
    let users = expand_user_names(&args.names, args.count)?;
    // Check that every user name and its kubeconfig path can be used, before anything in the
    // cluster is changed.
    let mut files = Vec::new();
    let mut existing_count = 0;
    std::fs::create_dir_all(&args.output)
        .with_context(|| format!("cannot make the directory {}", args.output.display()))?;
    for user in &users {
        let has_namespace = account::check_name_is_available(client, user).await?;
        if account::service_account_api(client).get_opt(user).await?.is_some() {
            existing_count += 1;
        } else if has_namespace {
            eprintln!(
                "warning: {user} was removed earlier, but namespace {user} was kept, so the new \
                 file gives access to its pods, Secrets and volumes; if the file is for another \
                 person, erase that data with `skiff user remove {user} --purge`, and then add \
                 the user again"
            );
        } else if args.revoke {
            eprintln!("warning: {user} is new, so nothing was revoked; see `skiff user list`");
        }
        files.push(UserKubeconfig::choose_path(&args.output, user, &ca_pem)?);
    }
    let server = match args.server {
        Some(server) => server.to_string(),
        None => kubeconfig::advertised_url(dir).await?.to_string(),
    };
    let amounts = [args.pods.map(|pods| pods.to_string()), args.cpu, args.memory, args.storage];
    let hard: Map<_, _> = (objects::LISTED_QUOTA_RESOURCES.into_iter().zip(amounts))
        .chain([(objects::DISK_QUOTA_RESOURCE, args.ephemeral_storage)])
        .filter_map(|(resource, amount)| Some((resource.to_owned(), Value::from(amount?))))
        .collect();
    let changes = &UserChanges { hard, pods: args.pods, revoke: args.revoke };
    let days = args.days;

    let grants = AllRoleBindings::read(client).await?;
    users.iter().for_each(|user| grants.warn_of_extra_roles_of_new_user(user));
    account::ensure_objects_shared_by_users(client).await?;
    let added = stream::iter(&users).map(|user| async move {
        if changes.revoke {
            record_revocation(dir, client, user, revoked::Action::RevokeKubeconfigs).await?;
        }
        account::create_or_update_user(client, user, changes)
            .await
            .with_context(|| format!("cannot add {user}"))?;
        account::issue_token(client, user, days).await
    });
    let mut tokens =
        added.buffered(CONCURRENT_ADDITIONS).zip(stream::iter(users.iter().zip(files)));
    while let Some((token, (user, file))) = tokens.next().await {
        file.write(server.trim_end_matches('/'), &token?)?;
        println!("skiff: user {user} has namespace {user}, kubeconfig {}", file.path.display());
    }
    eprintln!(
        "skiff: {}",
        summarize_added_users(dir, users.len() - existing_count, existing_count, changes)
    );
    Ok(())
}

/// Describes what `add` has done for the `new` users and for the users that already existed.
fn summarize_added_users(dir: &Path, new: usize, existing: usize, changes: &UserChanges) -> String {
    let users =
        |number: usize| if number == 1 { "1 user".to_owned() } else { format!("{number} users") };
    let cluster = format!("the cluster in {}", dir.display());
    let earlier = if changes.revoke {
        "no longer work"
    } else {
        "still work; add --revoke to make them invalid"
    };
    let quota = if changes.hard.is_empty() { "is unchanged" } else { "has the new amounts" };
    let renewed = format!("renewed the kubeconfig of {}", users(existing));
    let details = format!("the quota {quota}, and earlier files {earlier}");
    match (new, existing) {
        (_, 0) => format!("added {} to {cluster}", users(new)),
        (0, _) => format!("{renewed} of {cluster}; {details}"),
        _ => format!("added {} to {cluster}, and {renewed}; {details}", users(new)),
    }
}

/// Returns the user names for a command line, without duplicates. With a `count`, each name is
/// expanded to `NAME-1` up to `NAME-count`.
fn expand_user_names(names: &[String], count: Option<u32>) -> anyhow::Result<Vec<String>> {
    let mut users = Vec::new();
    for given in names {
        let Some(count) = count else {
            users.push(given.clone());
            continue;
        };
        for user in (1..=count).map(|number| format!("{given}-{number}")) {
            users.push(
                parse_user_name(&user)
                    .with_context(|| format!("{user} is not a valid name for a user"))?,
            );
        }
    }
    let mut seen = std::collections::BTreeSet::new();
    users.retain(|user| seen.insert(user.clone()));
    Ok(users)
}

async fn remove_users(
    dir: &Path,
    client: &Client,
    names: &[String],
    purge: bool,
) -> anyhow::Result<()> {
    for user in names {
        account::check_user_exists(client, user)
            .await
            .with_context(|| format!("nobody was removed from the cluster in {}", dir.display()))?;
    }
    eprintln!("skiff: removing {} from the cluster in {}", names.join(", "), dir.display());
    let action = if purge { revoked::Action::PurgeUser } else { revoked::Action::RemoveUser };
    let grants = AllRoleBindings::read(client).await?;
    for user in names {
        record_revocation(dir, client, user, action).await?;
        let removed = account::remove(client, user, purge, &grants).await;
        removed.with_context(|| format!("cannot remove {user}"))?;
        let fate = if purge { "is being deleted" } else { "keeps its pods, Secrets and volumes" };
        println!("skiff: user {user} is removed; namespace {user} {fate}");
    }
    if !purge {
        eprintln!(
            "skiff: the next user with the same name gets the kept data; to erase that data, run \
             `skiff user remove {} --purge`",
            names.join(" ")
        );
    }
    Ok(())
}

/// Adds `user` to the cluster's list of revoked credentials. Call this for one user at a time, just
/// before revoking that user's access. If the command is interrupted, the remaining users are then
/// not wrongly listed as revoked.
async fn record_revocation(
    dir: &Path,
    client: &Client,
    user: &str,
    action: revoked::Action,
) -> anyhow::Result<()> {
    let account = account::service_account_api(client).get_opt(user).await?;
    let uid = account.and_then(|account| account.uid());
    revocations::record_revocation(dir, client, Revocation::new(action, user, uid)).await
}

fn parse_user_name(text: &str) -> anyhow::Result<String> {
    if !dns1123_label(text).is_empty() {
        bail!(
            "invalid user name: the name is also used for a namespace, so use up to 63 small \
             letters, digits and inner dashes"
        );
    }
    if text == "default" || text.starts_with("kube-") || text.starts_with("skiff-") {
        bail!(
            "the cluster keeps this name for itself; choose another that is not `default` and \
             does not start with `kube-` or `skiff-`"
        );
    }
    Ok(text.to_owned())
}

fn parse_amount(text: &str) -> anyhow::Result<String> {
    let is_amount = text.parse().is_ok_and(|amount: Quantity| !amount.is_negative());
    is_amount.then(|| text.to_owned()).context("expected an amount such as 2 or 500m")
}

/// Parses a size, which must be zero or at least 1 MB. This rejects mistakes such as `512m` and
/// `2`, which are valid quantities but mean only a few bytes or less.
fn parse_size(text: &str) -> anyhow::Result<String> {
    let is_size =
        text.parse().is_ok_and(|size: Quantity| size.is_zero() || size.bytes() >= 1_000_000);
    is_size.then(|| text.to_owned()).context("expected a size such as 512Mi or 2Gi")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_count_numbers_each_name() {
        let users = |names: &str, count| {
            let names = Vec::from_iter(names.split(' ').map(str::to_owned));
            expand_user_names(&names, count).ok().map(|users| users.join(" "))
        };
        assert_eq!(users("b a b", None).as_deref(), Some("b a"));
        assert_eq!(users("a b", Some(2)).as_deref(), Some("a-1 a-2 b-1 b-2"));
        assert_eq!(users("kube", Some(1)), None);
    }
}
