//! `mesh`: commands around the service mesh.

mod istio;
mod switch;
pub(super) mod why;

use clap::{Args, Subcommand};

use super::connect::Session;

const EXAMPLES: &str = "Examples:
  skiffctl mesh enable shop
  skiffctl mesh disable shop";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct MeshArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Label a namespace for the mesh, and wait until its pods have joined
    Enable(switch::SwitchArgs),
    /// Remove that label, and wait until the pods have left
    Disable(switch::SwitchArgs),
    /// Define the four kinds of Istio that the mesh translates, unless an Istio has
    Istio,
}

pub(super) async fn run(session: &Session, args: MeshArgs) -> anyhow::Result<()> {
    match args.action {
        Action::Enable(args) => switch::run(session, args, Some(skiff_api::mesh::ENABLED)).await,
        Action::Disable(args) => switch::run(session, args, None).await,
        Action::Istio => istio::run(session).await,
    }
}
