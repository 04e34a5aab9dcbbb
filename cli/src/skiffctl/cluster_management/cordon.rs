//! The `cordon` command marks a node as unschedulable, so that it gets no new pods. The `uncordon`
//! command makes the node schedulable again.

use anyhow::bail;
use clap::Args;
use skiff_api::untyped::Place as _;

use crate::skiffctl::args::{DryRun, WriteObjectArgs};
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::select::{SelectArgs, Selector};
use crate::skiffctl::shared::target::{self, FoundObject, ObjectSource};
use crate::skiffctl::shared::write::{dry_run_suffix, remove_field, update};

/// The arguments of `skiffctl cordon` and `skiffctl uncordon`.
#[derive(Debug, Args)]
pub(crate) struct CordonArgs {
    /// Names of the nodes
    nodes: Vec<String>,
    /// Select the nodes that have these labels
    #[arg(short = 'l', long, default_value = "", hide_default_value = true)]
    selector: Selector,
    /// Change nothing: `client` only shows the request, `server` also checks it
    #[arg(long, value_enum, default_value_t, hide_possible_values = true, value_name = "MODE")]
    dry_run: DryRun,
}

/// Whether the scheduler may put new pods on a node.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Scheduling {
    Enabled,
    Disabled,
}

pub(crate) async fn cordon(session: &Session, args: CordonArgs) -> anyhow::Result<()> {
    cordon_or_uncordon_nodes(session, &args, Scheduling::Disabled).await
}

pub(crate) async fn uncordon(session: &Session, args: CordonArgs) -> anyhow::Result<()> {
    cordon_or_uncordon_nodes(session, &args, Scheduling::Enabled).await
}

async fn cordon_or_uncordon_nodes(
    session: &Session,
    args: &CordonArgs,
    scheduling: Scheduling,
) -> anyhow::Result<()> {
    for node in find_nodes(session, &args.nodes, &args.selector).await? {
        set_scheduling(session, &node, scheduling, args.dry_run).await?;
    }
    Ok(())
}

/// Finds nodes by their names or by a label selector.
pub(crate) async fn find_nodes(
    session: &Session,
    names: &[String],
    selector: &Selector,
) -> anyhow::Result<Vec<FoundObject>> {
    if names.is_empty() && !selector.has_selector_terms() {
        bail!("no nodes were specified; name the nodes, or select them with -l");
    }
    // Accept a node's name both as `node-1` and as `node/node-1`.
    let with_resource_type =
        |name: &String| if name.contains('/') { name.clone() } else { format!("nodes/{name}") };
    let words = if names.is_empty() {
        vec!["nodes".into()]
    } else {
        names.iter().map(with_resource_type).collect()
    };
    let select = SelectArgs::from_label_selector(selector);
    let found = target::find_objects(session, &words, &select, ObjectSource::Server).await?;
    if let Some(other) = found.iter().find(|found| found.kind.plural_with_group() != "nodes") {
        bail!("{} is not a node", other.type_and_name());
    }
    Ok(found)
}

/// Cordons or uncordons a node, and prints the result.
pub(super) async fn set_scheduling(
    session: &Session,
    node: &FoundObject,
    scheduling: Scheduling,
    dry_run: DryRun,
) -> anyhow::Result<()> {
    let unschedulable = scheduling == Scheduling::Disabled;
    let outcome = if unschedulable { "cordoned" } else { "uncordoned" };
    if (node.object["spec"]["unschedulable"] == true) == unschedulable {
        println!("{} already {outcome}{}", node.type_and_name(), dry_run_suffix(dry_run));
        return Ok(());
    }
    let mut after = node.object.clone();
    if unschedulable {
        after.put(&["spec", "unschedulable"], true);
    } else {
        remove_field(after.place(&["spec"]), "unschedulable");
    }
    let write = WriteObjectArgs { dry_run, ..WriteObjectArgs::default() };
    update(session, &write, "cordon", node, &after).await?;
    println!("{} {outcome}{}", node.type_and_name(), dry_run_suffix(dry_run));
    Ok(())
}
