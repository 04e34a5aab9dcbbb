//! Implements `mesh`, whose subcommands control and observe the service mesh.

mod istio;
mod stat;
mod switch;
mod tap;
pub(crate) mod why;

use clap::{Args, Subcommand};

use crate::skiffctl::shared::connect::Session;

#[derive(Debug, Args)]
pub(crate) struct MeshArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Label a namespace for the mesh, and wait until its pods have joined
    Enable(switch::MeshEnableOrDisableArgs),
    /// Take a namespace out of the mesh, and wait until its pods have left
    Disable(switch::MeshEnableOrDisableArgs),
    /// Install the CRDs of the Istio kinds that the mesh supports; fails if Istio has already
    /// installed these CRDs
    Istio,
    /// Show the request rate, success rate and latency of workloads or routes
    Stat(stat::StatArgs),
    /// Show traffic and encryption for each pair of workloads
    Edges(stat::TableArgs),
    /// Print requests as they happen, with their credentials hidden; needs a role such as
    /// skiff:mesh-tap
    Tap(tap::WatchMeshTrafficArgs),
}

pub(crate) async fn run(session: &Session, args: MeshArgs) -> anyhow::Result<()> {
    match args.action {
        Action::Enable(args) => {
            switch::set_mesh_label_and_wait(session, args, switch::Switch::On).await
        }
        Action::Disable(args) => {
            switch::set_mesh_label_and_wait(session, args, switch::Switch::Off).await
        }
        Action::Istio => istio::install_istio_crds(session).await,
        Action::Stat(args) => stat::print_traffic_stats(session, args).await,
        Action::Edges(args) => stat::print_traffic_between_workloads(session, args).await,
        Action::Tap(args) => tap::run(session, args).await,
    }
}
