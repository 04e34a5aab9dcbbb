//! `skiff kubeconfig revoke`: locks out a kubeconfig, a user, all administrators or a node.
//!
//! The command stores the revocations in the cluster, and then asks each machine whether it refuses
//! the credentials ([`machines`]). Every step is safe to repeat.

mod file;
mod machines;
mod node;

use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args};
use jiff::Timestamp;
use kube::Client;
use skiff_apiserver::authz::node::{NODE_USER_PREFIX, user_name};
use skiff_apiserver::pki::ServiceAccountKey;
use skiff_apiserver::pki::revocation::{Revocation, Revocations, Target, is_used_by_masters};
use skiff_lifecycle::access::ACCOUNTS;
use skiff_util::console::print_advice;

use crate::skiff::commands::{lab, user};
use crate::skiff::{access, revocations};
pub(crate) use machines::is_agent_upgraded;
use node::StolenNode;

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("credentials").required(true).multiple(true))]
pub(crate) struct RevokeArgs {
    /// Kubeconfig whose certificates and tokens for this cluster are revoked
    #[arg(group = "credentials")]
    file: Option<PathBuf>,
    /// Revoke all certificates and tokens that this user has got until now
    ///
    /// NAME is an account of `skiff user add`, or a name that `kubectl auth whoami` shows. The
    /// files of `skiff kubeconfig` belong to the administrators, so use --admins for them.
    #[arg(long, group = "credentials", value_name = "NAME")]
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    user: Option<String>,
    /// Revoke all administrators' certificates that were issued until now
    ///
    /// These are the files of `skiff kubeconfig`, all copies of admin.kubeconfig, and all other
    /// certificates for the group system:masters. Each master writes a new admin.kubeconfig.
    #[arg(long, group = "credentials")]
    admins: bool,
    /// Lock out a stolen node, and list the Secrets that you must replace
    ///
    /// This revokes the node's certificates, the tokens of its pods and all join tokens. It also
    /// deletes the Node and its pods. The files of volumes are not deleted.
    #[arg(long, group = "credentials", value_name = "NAME")]
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    node: Option<String>,
}

/// Credentials that the command revokes, with their description for the user.
struct Planned {
    target: Target,
    description: String,
}

pub(super) async fn run(dir: &Path, args: RevokeArgs) -> anyhow::Result<()> {
    let keys = access::find_keys_dir(dir)?;
    let ca = access::read_ca(&keys)?;
    let client = access::admin_client(dir)?;
    let mut known = Revocations::fetch(&client).await.with_context(|| {
        format!("nothing was revoked, because the cluster in {} does not answer", dir.display())
    })?;
    known.extend(access::known_revocations(dir, &ca)?.iter());

    // Find out what to revoke. All mistakes are reported before anything changes.
    let mut plan = Vec::new();
    if let Some(path) = &args.file {
        plan.extend(file::read_credentials(path, &ca, &keys)?);
    }
    if let Some(name) = &args.user {
        plan.extend(plan_for_user(&client, name).await?);
    }
    if args.admins {
        let description = "all administrators' certificates".to_owned();
        plan.push(Planned { target: Target::Administrators, description });
    }
    if let Some(name) = &args.node {
        node::require_known(&client, name, &known).await?;
        plan.push(Planned::for_user(&user_name(name)));
    }
    let mut stolen_nodes = Vec::new();
    for name in plan.iter().filter_map(Planned::node_name) {
        stolen_nodes.push(StolenNode::inspect(&client, dir, name).await?);
    }

    let token_key = ServiceAccountKey::open(&keys.join("sa.key"))?;
    plan.extend(stolen_nodes.iter().flat_map(|stolen| stolen.plan_for_tokens(&token_key)));

    // Nothing can block the revocations, so they come before all other writes.
    let time = known.next_time(skiff_util::clock::now());
    publish(&client, dir, plan, time).await?;
    let masters = machines::wait_for_masters(&client, dir, time).await;
    if let Some(lab) = access::find_lab(dir)? {
        revocations::save_in_lab(&lab, &ca, &Revocations::fetch(&client).await?)?;
        lab::up::ensure_kubeconfig(&lab)?;
    }
    for stolen in &stolen_nodes {
        stolen.remove(&client, dir).await?;
    }
    let nodes = machines::find_outdated_nodes(&client).await?;
    print_next_steps(&args);

    // An agent accepts the certificates of nodes, but not those of users.
    let mut accepting = masters;
    if !stolen_nodes.is_empty() {
        accepting.extend(nodes);
    } else if !nodes.is_empty() {
        let nodes = nodes.join(", ");
        eprintln!(
            "warning: these machines have not been upgraded, and ignore revocations: {nodes}"
        );
    }
    ensure!(
        accepting.is_empty(),
        "these machines have not been upgraded, and still accept the credentials: {}; upgrade \
         Skiff there, and then repeat this command",
        accepting.join(", ")
    );
    Ok(())
}

async fn publish(
    client: &Client,
    dir: &Path,
    plan: Vec<Planned>,
    time: Timestamp,
) -> anyhow::Result<()> {
    for Planned { target, description } in plan {
        let stored = Revocation { time, target }.publish(client).await;
        stored.with_context(|| format!("cannot revoke {description}"))?;
        println!("skiff: revoked {description} in the cluster in {}", dir.display());
    }
    Ok(())
}

/// `name` can mean the user of a certificate, or an account. If both exist, both are revoked.
async fn plan_for_user(client: &Client, name: &str) -> anyhow::Result<Vec<Planned>> {
    require_revocable(name)?;
    if let Some(id) = name.strip_prefix("system:bootstrap:") {
        bail!("{name} is a join token; delete it with `skiff token delete {id}`");
    }
    let mut plan = vec![Planned::for_user(name)];
    if user::has_account(client, name).await? {
        plan.push(Planned::for_user(&format!("system:serviceaccount:{ACCOUNTS}:{name}")));
    } else if !name.starts_with("system:") && !user::is_named_in_binding(client, name).await? {
        // Revoke the name anyway, because its certificate may have its rights through a group.
        let advice = "to revoke an administrator's file, run `skiff kubeconfig revoke --admins`";
        let advice = skiff_util::advice::complete(advice);
        eprintln!("warning: no account or role binding has the user {name:?}; {advice}");
    }
    Ok(plan)
}

fn require_revocable(user: &str) -> anyhow::Result<()> {
    ensure!(
        !is_used_by_masters(user),
        "the masters themselves use the name {user}, so it cannot be revoked; if a master's keys \
         have leaked, replace them with `skiff restore BACKUP --new-keys --replace`"
    );
    Ok(())
}

fn print_next_steps(args: &RevokeArgs) {
    if args.admins {
        print_advice(
            "skiff: admin.kubeconfig was replaced; renew other files with `skiff kubeconfig`",
        );
    }
    print_advice(
        "skiff: make a new backup with `skiff backup FILE`, because a restore on a new machine \
         knows only the revocations in its backup",
    );
}

impl Planned {
    fn for_user(name: &str) -> Self {
        let description = match name.strip_prefix(NODE_USER_PREFIX) {
            Some(node) => format!("the certificates of node {node} and the tokens of its pods"),
            None => format!("all certificates and tokens of user {name:?}"),
        };
        Self { target: Target::User(name.to_owned()), description }
    }

    fn node_name(&self) -> Option<&str> {
        let Target::User(name) = &self.target else { return None };
        name.strip_prefix(NODE_USER_PREFIX)
    }
}
