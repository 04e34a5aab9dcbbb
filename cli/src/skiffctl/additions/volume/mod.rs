//! Implements `volume`, which lists, exports, imports and moves the volumes that Skiff stores on
//! nodes.
//!
//! Requests go through the API server to the nodes' agents, so the command requires the permission
//! for `nodes/proxy`. The command also reads nodes, StorageClasses, claims and pods, and updates
//! PersistentVolumes. An import into a claim that has no volume yet also updates the claim.

mod archive;
mod list;
mod mark;
mod moving;
mod on_disk;
mod preview;
mod whole_backup;

use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use k8s_openapi::api::core::v1::PersistentVolume;
use skiff_api::volume::home;

use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::discover::percent_encode;
use crate::skiffctl::shared::request::check_name;

pub(crate) use moving::drained_node_advice;

/// The arguments of `skiffctl volume`.
#[derive(Debug, Args)]
pub(crate) struct VolumeArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List local and shared volumes with their nodes and disk usage
    #[command(visible_alias = "list")]
    Ls(list::ListArgs),
    /// Write a volume's files to a tar archive
    Export(archive::ExportArgs),
    /// Fill a volume with the files of a tar or tar.gz archive
    Import(archive::ImportArgs),
    /// Move volumes with their data to another node
    Move(moving::MoveVolumesArgs),
    /// Cancel an unfinished move, import or restore, so that pods can use the volume in its current
    /// state
    Cancel {
        /// Name of the volume's claim, or pv/NAME
        claim: String,
    },
}

pub(crate) async fn run(session: &Session, args: VolumeArgs) -> anyhow::Result<()> {
    match args.action {
        Action::Ls(args) => list::run(session, args).await,
        Action::Export(args) => archive::export_volume(session, args).await,
        Action::Import(args) => archive::import_volume(session, args).await,
        Action::Move(args) => moving::run(session, args).await,
        Action::Cancel { claim } => {
            moving::cancel_transfer(session.client()?, &find_volume(session, &claim).await?).await
        }
    }
}

/// Fetches the PersistentVolume that `CLAIM`, `pvc/CLAIM` or `pv/NAME` refers to. Fails unless it
/// is a local or shared volume, whose data Skiff stores on a node.
async fn find_volume(session: &Session, reference: &str) -> anyhow::Result<PersistentVolume> {
    let name = resolve_volume_name(session, reference).await?;
    let name = name.with_context(|| format!("claim {reference} has no volume yet"))?;
    check_name(&name)?;
    let object =
        session.get(&format!("/api/v1/persistentvolumes/{}", percent_encode(&name))).await?;
    let volume: PersistentVolume = skiff_codec::decode(&object)?;
    ensure!(
        home(&volume).is_some(),
        "Skiff does not keep the data of {reference} on a node; use its storage system, or \
         `skiffctl cp`"
    );
    Ok(volume)
}

/// Returns the name of the PersistentVolume that `CLAIM`, `pvc/CLAIM` or `pv/NAME` refers to.
/// Returns `None` for a claim that is not bound.
async fn resolve_volume_name(session: &Session, reference: &str) -> anyhow::Result<Option<String>> {
    if let Some(("pv" | "persistentvolume", name)) = reference.split_once('/') {
        return Ok(Some(name.to_owned()));
    }
    let namespace = percent_encode(&session.namespace);
    let name = strip_claim_prefix(reference);
    check_name(name)?;
    let path =
        format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims/{}", percent_encode(name));
    Ok(bound_volume_name(&session.get(&path).await?))
}

/// Returns the name of a claim's volume, but only if the claim is bound. The `volumeName` of an
/// unbound claim may refer to somebody else's volume.
fn bound_volume_name(claim: &serde_json::Value) -> Option<String> {
    let name = claim["spec"]["volumeName"].as_str()?;
    (claim["status"]["phase"] == "Bound").then(|| name.to_owned())
}

fn strip_claim_prefix(reference: &str) -> &str {
    reference
        .strip_prefix("pvc/")
        .or(reference.strip_prefix("persistentvolumeclaim/"))
        .unwrap_or(reference)
}
