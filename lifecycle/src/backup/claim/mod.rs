//! Restores claims from one backup into a running cluster.
//!
//! The claims of one pod fit together only if they show the same instant. So the restore finishes
//! each of these steps (`steps`) for all claims before it begins the next step:
//!
//! 1. Check that the restore can succeed and loses no files (`place`).
//! 2. Mark the volume with a transfer annotation, so that no pod starts on the volume, and create
//!    the missing API objects (`objects`).
//! 3. Replace the claim's pods (`pods`).
//! 4. Send the files.
//! 5. Remove the annotation.
//!
//! If the command is interrupted, the annotations remain. Running the same command again takes over
//! the transfers.

mod steps;

mod objects;
mod place;
mod pods;

use std::time::Duration;

use anyhow::{Context, anyhow};
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::api::ListParams;
use kube::runtime::watcher::Config;
use kube::{Client, Resource, ResourceExt};
use serde::de::DeserializeOwned;
use skiff_client::{Api, Change, Reflector};

use crate::backup::Messages;
use crate::backup::catalog::Catalog;
use crate::backup::volumes::origin::check_same_origin;
use crate::backup::volumes::replacement::{Facts, Plan, plan_replacement};
use crate::backup::volumes::{Endangered, argument};
pub use place::choose_node_for_volume;
use steps::ClaimRestore;

/// The longest time to wait for a controller or a node to react to a change.
const REACTION_TIMEOUT: Duration = Duration::from_secs(60);

/// The claims that the user wants to restore, and how to restore them.
pub struct Request {
    /// The claims, each as `NAMESPACE/CLAIM` or `pv/NAME`.
    pub names: Vec<String>,
    /// The node for the files. Without it, each volume stays on its own node, if that node is
    /// ready.
    pub node: Option<String>,
    /// Whether the backup may replace existing files.
    pub overwrite: bool,
}

/// The result of a successful restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The volumes have the files from the backup.
    Restored,
    /// The claims are back, and their volumes have kept the files that they had.
    Kept,
}

/// Restores the requested claims from a backup. No pod starts on any of these claims until all of
/// them are restored.
pub async fn restore(
    client: &Client,
    backup: &Catalog,
    request: &Request,
    messages: Messages,
) -> anyhow::Result<Outcome> {
    rescue_deleted_claims(client, request).await?;
    let mut restores = check_all(client, backup, request, messages).await?;

    for (index, restore) in restores.iter_mut().enumerate() {
        let blocked = restore.block_volume(client, messages).await;
        if index == 0 {
            request.name_claim_in_error(restore.name, blocked)?;
        } else {
            blocked.map_err(|error| request.explain_unfinished(restore, &error))?;
        }
    }
    for restore in &restores {
        let replaced = restore.replace_pods(client, messages).await;
        replaced.map_err(|error| request.explain_unfinished(restore, &error))?;
    }
    for restore in &mut restores {
        let sent = restore.send_files(client, backup).await;
        sent.map_err(|error| request.explain_unfinished(restore, &error))?;
    }
    for restore in &restores {
        let released = restore.release_volume(client, messages).await;
        request.name_claim_in_error(restore.name, released)?;
    }
    for restore in &restores {
        restore.remove_former_copy(client, messages).await;
    }
    let is_kept = restores.iter().all(|restore| restore.place.keeps_files);
    Ok(if is_kept { Outcome::Kept } else { Outcome::Restored })
}

/// If a claim is being deleted, its files are erased as soon as its pods stop. This function
/// protects these files, and then fails with advice on how to get the claim back.
///
/// Call this before anything else. The protection must not wait until a large archive is verified,
/// and it must also work without a good backup. Besides, the error messages of later checks may
/// tell the user to stop a pod.
pub async fn rescue_deleted_claims(client: &Client, request: &Request) -> anyhow::Result<()> {
    let mut endangered = Endangered::default();
    for name in &request.names {
        if let Some(volume) = find_volume_in_cluster(client, name).await? {
            endangered.include(Endangered::find(client, &volume).await?);
        }
    }
    let facts = Facts {
        // The archives and the nodes have not been read yet. So assume that the archives are empty
        // and the volumes have files. A restore would lose the most data in this case.
        archive_has_files: false,
        volume_has_files: true,
        overwrite: request.overwrite,
        stopping_pods_erases_files: !endangered.is_empty(),
    };
    if plan_replacement(facts) == Plan::Rescue {
        return Err(endangered.rescue(client).await);
    }
    Ok(())
}

/// Checks each claim, and checks that the claims fit together afterwards. This changes nothing.
async fn check_all<'a>(
    client: &Client,
    backup: &'a Catalog,
    request: &'a Request,
    messages: Messages,
) -> anyhow::Result<Vec<ClaimRestore<'a>>> {
    let mut restores = Vec::new();
    for name in &request.names {
        let checked = ClaimRestore::check(client, backup, request, name, &restores, messages).await;
        restores.push(request.name_claim_in_error(name, checked)?);
    }
    let mut origins = Vec::new();
    for restore in &restores {
        origins.extend(restore.final_origin(backup).map(|origin| (restore.name, origin)));
    }
    check_same_origin(&origins)?;

    let volumes = Vec::from_iter(restores.iter().map(ClaimRestore::volume_name));
    for restore in &restores {
        restore.warn_about_consequences(client, &volumes, messages).await?;
    }
    Ok(restores)
}

impl Request {
    /// Returns the flags that name the claims, for a command that a message recommends.
    fn volume_flags(&self) -> String {
        format!("--volume {}", self.names.join(" --volume "))
    }

    /// Says which claim has failed, if there are several claims.
    fn name_claim_in_error<T>(&self, name: &str, result: anyhow::Result<T>) -> anyhow::Result<T> {
        if self.names.len() == 1 { result } else { result.context(name.to_owned()) }
    }

    fn explain_unfinished(
        &self,
        failed: &ClaimRestore<'_>,
        error: &anyhow::Error,
    ) -> anyhow::Error {
        // Do not recommend `volume cancel` for several claims, because some of them may already
        // have the files from the backup.
        if self.names.len() > 1 {
            return anyhow!(
                "{}: {error:#}; the restore is unfinished, so the pods of all its claims wait \
                 until you repeat the command",
                failed.name
            );
        }
        anyhow!(
            "{error:#}; the restore is unfinished, so the volume's pods wait until you repeat \
             the command or run `skiffctl volume cancel pv/{}`",
            failed.volume_name()
        )
    }
}

/// Finds the volume that `name` (`NAMESPACE/CLAIM` or `pv/NAME`) refers to now. This looks in the
/// running cluster, not in the backup.
async fn find_volume_in_cluster(
    client: &Client,
    name: &str,
) -> anyhow::Result<Option<PersistentVolume>> {
    let all_volumes =
        Api::<PersistentVolume>::all(client.clone()).list(&ListParams::default()).await?;
    let is_named = |volume: &PersistentVolume| {
        argument(volume) == name || format!("pv/{}", volume.name_any()) == name
    };
    Ok(all_volumes.into_iter().find(is_named))
}

/// Returns the message for a node that already has files of the volume. It explains that the
/// restore does not replace these files.
fn node_has_files_message(node: &str, facts: Facts) -> String {
    format!(
        "node {node} has files of this volume; {}",
        facts.advice_about_kept_files("--overwrite")
    )
}

/// Waits until `is_done` is true for the object `name`, or until the object no longer exists.
/// Returns `false` if the time `limit` has passed first.
async fn wait_until_done_or_deleted<K>(
    api: Api<K>,
    name: &str,
    limit: Duration,
    is_done: &dyn Fn(&K) -> bool,
) -> bool
where
    K: Resource<DynamicType = ()> + DeserializeOwned + Send + 'static,
{
    let mut changes =
        Reflector::new(api, Config::default().fields(&format!("metadata.name={name}")));
    let done = async {
        loop {
            let is_finished = match changes.next().await {
                Change::Listing => false,
                Change::Put(object) => is_done(&object),
                Change::Delete(_) => true,
                Change::Listed(keys) => keys.is_empty(),
            };
            if is_finished {
                break;
            }
        }
    };
    tokio::time::timeout(limit, done).await.is_ok()
}
