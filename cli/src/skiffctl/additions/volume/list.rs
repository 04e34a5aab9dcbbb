//! Implements `volume ls`, which lists the volumes on the nodes, with the size of their data.

use clap::Args;
use futures::StreamExt;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use kube::{Client, ResourceExt};
use skiff_api::volume::{home, is_home};
use skiff_api::volume_transfer::{Transfer, copies};
use skiff_lifecycle::backup::volumes::{self, Agent, claim, home_among, node_named, shown};

use super::on_disk::{is_directory_lost, warn_about_orphaned_directories};
use crate::skiffctl::shared::connect::{Session, warn};
use crate::skiffctl::shared::output::align_columns;
use skiff_util::files::progress::size;

#[derive(Debug, Args)]
pub(super) struct ListArgs {
    /// List the volumes of all namespaces, and also volumes without a claim
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// List all volumes on this node, whatever their namespace
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
}

pub(super) async fn run(session: &Session, args: ListArgs) -> anyhow::Result<()> {
    let client = session.client()?;
    let mut listed_volumes = volumes::list(client).await?;
    let nodes = volumes::nodes(client).await?;
    if let Some(name) = &args.node {
        let node = node_named(&nodes, name)?;
        warn_about_orphaned_directories(client, node, &listed_volumes).await;
        listed_volumes.retain(|volume| is_home(volume, node));
    } else if args.all_namespaces {
        let check_node = |node| warn_about_orphaned_directories(client, node, &listed_volumes);
        futures::stream::iter(&nodes).for_each_concurrent(8, check_node).await;
    } else {
        listed_volumes
            .retain(|volume| claim(volume).is_some_and(|claim| claim.0 == session.namespace));
    }
    let rows = futures::stream::iter(&listed_volumes)
        .map(|volume| volume_table_row(client, volume, &nodes));
    let mut rows: Vec<Vec<String>> = rows.buffered(8).collect().await;
    rows.sort();
    let header = ["NAMESPACE", "CLAIM", "CLASS", "NODE", "CAPACITY", "USED", "VOLUME", "STATUS"];
    rows.insert(0, header.map(str::to_owned).to_vec());
    print!("{}", align_columns(&rows));
    Ok(())
}

async fn volume_table_row(
    client: &Client,
    volume: &PersistentVolume,
    nodes: &[Node],
) -> Vec<String> {
    let used = async { Agent::new(client, home_among(volume, nodes)?, volume)?.usage().await };
    let used = used.await;
    let is_lost = used.is_err() && is_directory_lost(client, volume, nodes).await;
    let used = used.map(size).unwrap_or_else(|error| {
        // Do not warn about a volume that waits for a restore, because its files are expected to be
        // missing.
        if !(is_lost && Transfer::of(volume) == Some(Transfer::Restore)) {
            warn(&format!("cannot measure the disk usage of {}: {error:#}", shown(volume)));
        }
        "<unknown>".to_owned()
    });
    let (namespace, name) = claim(volume).unwrap_or(("<none>", "<none>"));
    let spec = volume.spec.clone().unwrap_or_default();
    let node = home_among(volume, nodes).map(|node| node.name_any());
    vec![
        namespace.to_owned(),
        name.to_owned(),
        spec.storage_class_name.unwrap_or_default(),
        node.unwrap_or_else(|_| home(volume).unwrap_or_default().to_owned()),
        spec.capacity.and_then(|mut capacity| capacity.remove("storage")).unwrap_or_default().0,
        used,
        volume.name_any(),
        status_column_text(volume, is_lost),
    ]
}

fn status_column_text(volume: &PersistentVolume, is_lost: bool) -> String {
    let phase = volume.status.clone().and_then(|status| status.phase).unwrap_or_default();
    let phase = if is_lost { "Missing".to_owned() } else { phase };
    match Transfer::of(volume) {
        Some(Transfer::Move { to, .. }) => format!("Moving to {to}"),
        Some(Transfer::Clone { .. }) => "Cloning".to_owned(),
        Some(Transfer::Restore) => "Restoring".to_owned(),
        Some(_) => "Importing".to_owned(),
        None if copies(volume).is_empty() => phase,
        None => format!("{phase}, spare copy on {}", copies(volume).join(",")),
    }
}
