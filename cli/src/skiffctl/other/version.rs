//! Implements `version`, which shows the versions of `skiffctl` and of the server.

use clap::Args;
use serde_json::json;
use skiff_api::untyped::Place as _;

use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::output::json_text;

/// The arguments of `skiffctl version`.
#[derive(Debug, Args)]
pub(crate) struct VersionArgs {
    /// Show only the version of skiffctl
    #[arg(long)]
    client: bool,
    /// Output format
    #[arg(short, long, value_parser = ["yaml", "json"])]
    output: Option<String>,
}

pub(crate) async fn run(session: &Session, args: VersionArgs) -> anyhow::Result<()> {
    let client_version = concat!("v", env!("CARGO_PKG_VERSION"));
    if args.output.is_none() {
        println!("Client Version: {client_version}");
    }
    let server = if args.client { None } else { Some(session.get("/version").await?) };
    let mut versions = json!({"clientVersion": {"gitVersion": client_version}});
    match (server, args.output.as_deref()) {
        (Some(server), None) => {
            println!("Server Version: {}", server["gitVersion"].as_str().unwrap_or("unknown"));
            return Ok(());
        }
        (None, None) => return Ok(()),
        (Some(server), _) => versions.put(&["serverVersion"], server),
        (None, _) => {}
    }
    if args.output.as_deref() == Some("json") {
        print!("{}", json_text(versions)?);
    } else {
        print!("{}", skiff_text::yaml::write(&versions)?);
    }
    Ok(())
}
