//! Implements `ingress`, whose subcommands help with the built-in ingress controller.

mod ca;
mod check;

use std::process::ExitCode;

use clap::{Args, Subcommand};

use crate::skiffctl::shared::connect::Session;

#[derive(Debug, Args)]
pub(crate) struct IngressArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Print the CA that signs certificates for hosts that have none, and explain how to trust this
    /// CA
    Ca,
    /// List where Skiff treats the Ingresses of manifests or a cluster differently from
    /// ingress-nginx
    Check(check::CheckArgs),
}

pub(crate) async fn run(session: &Session, args: IngressArgs) -> anyhow::Result<ExitCode> {
    match args.action {
        Action::Ca => ca::print_ca_certificate(session).await.map(|()| ExitCode::SUCCESS),
        Action::Check(args) => check::run(session, args).await,
    }
}
