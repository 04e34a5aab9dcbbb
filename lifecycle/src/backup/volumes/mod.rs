//! Reads and changes local and shared volumes for `skiffctl volume`, `skiff backup` and restores.
//!
//! This file works with the PersistentVolume objects. The module `agent` works with the files of
//! the volumes.

mod agent;
mod endangered;
mod holds;
mod nodes;
pub(crate) mod origin;
pub mod replacement;
mod target;
mod users;

use anyhow::{Context, ensure};
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use kube::api::{ListParams, PostParams};
use kube::{Client, ResourceExt};
use skiff_api::volume::{HOME, LOCAL_VOLUMES_DIR, home, is_home};
use skiff_api::volume_transfer::{RESTORE_ON, TRANSFER, Transfer};
use skiff_client::Api;

pub use agent::Agent;
pub(crate) use agent::TransferFailure;
pub use endangered::Endangered;
pub(crate) use endangered::{reclaim_policy, was_kept_after_claim_deletion};
pub use holds::wait_for_removed_pods;
pub use nodes::{names, node_named};
pub(crate) use nodes::{query_other_nodes_for_files, stores_on_device};
pub use target::{check_room, targets};
pub use users::{attempt, is_running, pods_of};

/// Annotation of a volume into which `skiff restore --volume` has written the files of another
/// volume. It contains the name of that volume, under which the older backups have the files.
pub(crate) const RESTORED_FROM: &str = "skiff.dev/restored-from";

const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";

/// Lists the PersistentVolumes whose files Skiff stores on a node.
pub async fn list(client: &Client) -> anyhow::Result<Vec<PersistentVolume>> {
    let all = Api::<PersistentVolume>::all(client.clone()).list(&ListParams::default()).await?;
    Ok(all.into_iter().filter(|volume| home(volume).is_some()).collect())
}

/// Lists all nodes of the cluster.
pub async fn nodes(client: &Client) -> anyhow::Result<Vec<Node>> {
    Ok(Api::<Node>::all(client.clone()).list(&ListParams::default()).await?)
}

/// Finds the volume's home node, which stores its files, among `nodes`. Fails if that node is not
/// in the list.
pub fn home_among<'a>(volume: &PersistentVolume, nodes: &'a [Node]) -> anyhow::Result<&'a Node> {
    nodes.iter().find(|node| is_home(volume, node)).with_context(|| {
        format!(
            "node {} of {} has left the cluster",
            home(volume).unwrap_or_default(),
            shown(volume)
        )
    })
}

/// Returns the namespace and the name of the volume's claim. Returns `None` if the volume has no
/// claim, or if the claim was deleted.
pub fn claim(volume: &PersistentVolume) -> Option<(&str, &str)> {
    let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
    let claim = volume.spec.as_ref()?.claim_ref.as_ref().filter(|_| phase != Some("Released"))?;
    Some((claim.namespace.as_deref()?, claim.name.as_deref()?))
}

/// Formats a volume's name for a message to the user. The result is `claim NAMESPACE/NAME`, or
/// `volume NAME` if the volume has no claim.
pub fn shown(volume: &PersistentVolume) -> String {
    match claim(volume) {
        Some((namespace, name)) => format!("claim {namespace}/{name}"),
        None => format!("volume {}", volume.name_any()),
    }
}

/// Returns the name of the volume as a command-line argument: `NAMESPACE/CLAIM`, or `pv/NAME` if
/// the volume has no claim.
pub fn argument(volume: &PersistentVolume) -> String {
    match claim(volume) {
        Some((namespace, name)) => format!("{namespace}/{name}"),
        None => format!("pv/{}", volume.name_any()),
    }
}

/// Returns the names under which backups may have the files of a volume: the volume's own name, and
/// the name of the volume from which it was restored.
pub fn saved_names(volume: &PersistentVolume) -> Vec<String> {
    let mut names = vec![volume.name_any()];
    names.extend(volume.annotations().get(RESTORED_FROM).cloned());
    names
}

/// Reads a PersistentVolume, applies `change` to it, and writes it back. After a conflict, all
/// steps are repeated, so `change` always sees exactly the state that it replaces.
pub async fn update(
    client: &Client,
    name: &str,
    change: impl Fn(&mut PersistentVolume) -> anyhow::Result<()>,
) -> anyhow::Result<PersistentVolume> {
    let api = Api::<PersistentVolume>::all(client.clone());
    loop {
        let mut volume = api.get(name).await?;
        change(&mut volume)?;
        match api.replace(name, &PostParams::default(), &volume).await {
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            replaced => return Ok(replaced?),
        }
    }
}

/// While a volume's files are moved, imported or restored (a *transfer*), annotations keep pods
/// from using the volume. This function removes the annotations of `transfer`. It fails if another
/// command has cancelled or replaced that transfer.
pub fn unmark(volume: &mut PersistentVolume, transfer: &Transfer) -> anyhow::Result<()> {
    let is_current = Transfer::of(volume).as_ref() == Some(transfer);
    ensure!(
        is_current,
        "another command has cancelled or taken over the transfer of this volume's files"
    );
    volume.annotations_mut().remove(TRANSFER);
    volume.annotations_mut().remove(RESTORE_ON);
    Ok(())
}

/// Changes the PersistentVolume object so that it refers to a directory on `node`. This moves no
/// files.
pub fn relocate(volume: &mut PersistentVolume, node: &Node) -> anyhow::Result<()> {
    let name = node.name_any();
    let dir = node.annotations().get(LOCAL_VOLUMES_DIR);
    let dir = dir.with_context(|| format!("node {name} does not store volumes"))?;
    let path = format!("{dir}/{}", volume.name_any());
    if let Some(home) = volume.annotations_mut().get_mut(HOME) {
        home.clone_from(&name);
    }
    let spec = volume.spec.get_or_insert_default();
    if let Some(local) = &mut spec.local {
        local.path = path;
    }
    let required = spec.node_affinity.iter_mut().flat_map(|affinity| &mut affinity.required);
    let terms = required.flat_map(|required| &mut required.node_selector_terms);
    let rules = terms.flat_map(|term| &mut term.match_expressions).flatten();
    for rule in rules.filter(|rule| rule.key == HOSTNAME_LABEL) {
        rule.values = Some(vec![node.labels().get(HOSTNAME_LABEL).unwrap_or(&name).clone()]);
    }
    Ok(())
}
