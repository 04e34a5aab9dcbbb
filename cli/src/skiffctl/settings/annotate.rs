//! Implements `annotate`, which sets and removes annotations.

use clap::Args;

use super::label::{LabelOrAnnotateArgs, update_labels_or_annotations};
use crate::skiffctl::shared::connect::Session;

/// The arguments of `skiffctl annotate`.
#[derive(Debug, Args)]
pub(crate) struct AnnotateArgs {
    #[command(flatten)]
    change: LabelOrAnnotateArgs,
}

pub(crate) async fn run(session: &Session, args: AnnotateArgs) -> anyhow::Result<()> {
    update_labels_or_annotations(session, args.change, "annotate", "annotations").await
}
