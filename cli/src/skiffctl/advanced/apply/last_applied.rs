//! The `apply view-last-applied` command prints an object's last applied manifest.

use anyhow::Context;
use clap::Subcommand;
use serde_json::Value;

use super::LAST_APPLIED;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::output::print_yaml;
use crate::skiffctl::shared::select::SelectArgs;
use crate::skiffctl::shared::target::{self, ObjectSource};

#[derive(Debug, Subcommand)]
pub(super) enum ApplySubcommand {
    /// Show the manifest that was last applied to an object
    ViewLastApplied {
        /// The objects to show, as TYPE NAME or TYPE/NAME
        targets: Vec<String>,
        #[command(flatten)]
        select: SelectArgs,
        /// Output format
        #[arg(short, long, default_value = "yaml", value_parser = ["yaml", "json"])]
        output: String,
    },
}

pub(super) async fn run(session: &Session, action: &ApplySubcommand) -> anyhow::Result<()> {
    let ApplySubcommand::ViewLastApplied { targets, select, output } = action;
    for found in target::find_objects(session, targets, select, ObjectSource::Server).await? {
        let text = found.object["metadata"]["annotations"][LAST_APPLIED].as_str();
        let text = text.with_context(|| {
            format!("no last-applied-configuration annotation found on resource: {}", found.name())
        })?;
        let manifest: Value = serde_json::from_str(text).with_context(|| {
            format!("the annotation {LAST_APPLIED} of {} is not valid JSON", found.type_and_name())
        })?;
        match output.as_str() {
            "json" => println!("{manifest:#}"),
            _ => print_yaml(&manifest)?,
        }
    }
    Ok(())
}
