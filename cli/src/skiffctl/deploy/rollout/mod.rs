//! `rollout`: watches and controls the rollouts of Deployments, DaemonSets and StatefulSets.

mod history;
mod status;

use anyhow::bail;
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use skiff_api::untyped::Place as _;

use crate::skiffctl::args::WriteObjectArgs;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::discover::Kind;
use crate::skiffctl::shared::errors::Failures;
use crate::skiffctl::shared::select::SelectArgs;
use crate::skiffctl::shared::target::{self, FoundObject, ObjectSource};
use crate::skiffctl::shared::write::{ResultPrinter, remove_field, update};
pub(crate) use history::roll_back_workload;

/// The arguments of `skiffctl rollout`.
#[derive(Debug, Args)]
pub(crate) struct RolloutArgs {
    #[command(subcommand)]
    command: RolloutCommand,
}

/// The subcommands of `skiffctl rollout`.
#[derive(Debug, Subcommand)]
enum RolloutCommand {
    /// Wait until a rollout is complete
    Status {
        #[command(flatten)]
        objects: WorkloadArgs,
        /// Maximum time to wait, such as 60s; 0s means no limit
        #[arg(long, default_value = "0s")]
        timeout: String,
        /// Wait until the rollout is complete
        #[arg(short, long, default_value = "true", action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true", hide_possible_values = true)]
        watch: bool,
        /// Fail if the Deployment is not at this revision; 0 accepts any revision
        #[arg(long, default_value_t = 0)]
        revision: i64,
    },
    /// List the revisions of a workload
    History {
        #[command(flatten)]
        objects: WorkloadArgs,
        /// Show the pod template of this revision
        #[arg(long, default_value_t = 0)]
        revision: i64,
    },
    /// Roll a workload back to an earlier revision
    Undo {
        #[command(flatten)]
        objects: WorkloadArgs,
        #[command(flatten)]
        write: WriteObjectArgs,
        /// The revision to roll back to; 0 means the previous revision
        #[arg(long, default_value_t = 0, value_name = "N")]
        to_revision: i64,
    },
    /// Start a rollout that replaces all pods of a workload
    Restart(ChangeWorkloadArgs),
    /// Pause a Deployment's rollout
    Pause(ChangeWorkloadArgs),
    /// Continue a paused rollout
    Resume(ChangeWorkloadArgs),
}

#[derive(Debug, Args)]
struct WorkloadArgs {
    /// The workload, as TYPE NAME or TYPE/NAME
    targets: Vec<String>,
    #[command(flatten)]
    select: SelectArgs,
}

#[derive(Debug, Args)]
struct ChangeWorkloadArgs {
    #[command(flatten)]
    objects: WorkloadArgs,
    #[command(flatten)]
    write: WriteObjectArgs,
}

pub(crate) async fn run(session: &Session, args: RolloutArgs) -> anyhow::Result<()> {
    match args.command {
        RolloutCommand::Status { objects, timeout, watch, revision } => {
            status::run(
                session,
                &find_workloads(session, &objects).await?,
                &timeout,
                watch,
                revision,
            )
            .await
        }
        RolloutCommand::History { objects, revision } => {
            history::run(session, &find_workloads(session, &objects).await?, revision).await
        }
        RolloutCommand::Undo { objects, write, to_revision } => {
            history::roll_back_workloads_and_report(
                session,
                &find_workloads(session, &objects).await?,
                &write,
                to_revision,
            )
            .await
        }
        RolloutCommand::Restart(change) => {
            edit_and_save_selected_workloads(session, &change, "restarted", plan_restart).await
        }
        RolloutCommand::Pause(change) => {
            edit_and_save_selected_workloads(session, &change, "paused", plan_pause).await
        }
        RolloutCommand::Resume(change) => {
            edit_and_save_selected_workloads(session, &change, "resumed", plan_resume).await
        }
    }
}

async fn find_workloads(
    session: &Session,
    objects: &WorkloadArgs,
) -> anyhow::Result<Vec<FoundObject>> {
    let select = objects.select.select_all_if_no_name_given();
    let found =
        target::find_objects(session, &objects.targets, &select, ObjectSource::Server).await?;
    if found.is_empty() {
        eprintln!("No resources found in {} namespace.", session.namespace);
    }
    Ok(found)
}

/// Updates each selected workload to the object that `edit` returns. If one workload fails, the
/// other workloads are still updated. `done` is the word that reports a success, such as `paused`.
async fn edit_and_save_selected_workloads(
    session: &Session,
    change: &ChangeWorkloadArgs,
    done: &str,
    edit: impl Fn(&FoundObject) -> anyhow::Result<Value>,
) -> anyhow::Result<()> {
    let report = ResultPrinter::new(&change.write)?;
    let mut failures = Failures::default();
    for found in find_workloads(session, &change.objects).await? {
        let changed = match edit(&found) {
            Ok(after) => update(session, &change.write, "rollout", &found, &after).await,
            Err(error) => Err(error),
        };
        match changed {
            Ok(object) => report.print_result(&found.kind, object, done)?,
            Err(error) => failures.add(error),
        }
    }
    failures.into_result()
}

/// The kinds of workloads that have rollouts.
#[derive(Debug, Clone, Copy, PartialEq)]
enum WorkloadKind {
    Deployment,
    DaemonSet,
    StatefulSet,
}

impl WorkloadKind {
    fn from_kind(kind: &Kind) -> anyhow::Result<Self> {
        match (kind.group.as_str(), kind.kind.as_str()) {
            ("apps", "Deployment") => Ok(Self::Deployment),
            ("apps", "DaemonSet") => Ok(Self::DaemonSet),
            ("apps", "StatefulSet") => Ok(Self::StatefulSet),
            _ => bail!(
                "{} have no rollouts; only deployments, daemonsets and statefulsets have rollouts",
                kind.plural
            ),
        }
    }
}

/// Returns the workload with the current time in an annotation of its pod template. This change of
/// the template starts a rollout.
fn plan_restart(found: &FoundObject) -> anyhow::Result<Value> {
    WorkloadKind::from_kind(&found.kind)?;
    if found.object["spec"]["paused"] == true {
        bail!(
            "{} {:?} can't restart paused deployment (run rollout resume first)",
            found.kind.plural_with_group(),
            found.name()
        );
    }
    let now = jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
    let mut after = found.object.clone();
    let metadata = after.place(&["spec", "template", "metadata"]);
    if !metadata["annotations"].is_object() {
        metadata.put(&["annotations"], json!({}));
    }
    metadata.put(&["annotations", "kubectl.kubernetes.io/restartedAt"], now);
    if after == found.object {
        bail!(
            "{} was already restarted within this second; wait a second and try again",
            found.type_and_name()
        );
    }
    Ok(after)
}

fn plan_pause(found: &FoundObject) -> anyhow::Result<Value> {
    if is_paused(found)? {
        bail!("{} {:?} is already paused", found.kind.plural_with_group(), found.name());
    }
    let mut after = found.object.clone();
    after.put(&["spec", "paused"], true);
    Ok(after)
}

fn plan_resume(found: &FoundObject) -> anyhow::Result<Value> {
    if !is_paused(found)? {
        bail!("{} {:?} is not paused", found.kind.plural_with_group(), found.name());
    }
    let mut after = found.object.clone();
    remove_field(after.place(&["spec"]), "paused");
    Ok(after)
}

/// Whether a Deployment's rollout is paused. Fails for other workloads.
fn is_paused(found: &FoundObject) -> anyhow::Result<bool> {
    if WorkloadKind::from_kind(&found.kind)? != WorkloadKind::Deployment {
        bail!("{} cannot be paused or resumed; only deployments can", found.kind.plural);
    }
    Ok(found.object["spec"]["paused"] == true)
}
