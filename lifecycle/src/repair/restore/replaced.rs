//! Reads the state that a restore replaces, to find out which users and join tokens were revoked
//! since the backup.
//!
//! The state is read after the restore has set it aside. So if an interrupted restore is repeated,
//! it finds the same state again.

use std::path::{Path, PathBuf};

use anyhow::Context;
use skiff_apiserver::cluster_id::Stamp;
use skiff_apiserver::pki;
use skiff_apiserver::pki::revocation::storage::RevocationFile;
use skiff_store::Snapshot;

use super::source::RestoreSource;
use crate::access::{Later, Plan};
use crate::decision::Store;
use crate::disk::keys::{ClusterKeys, RaftGroup};
use crate::disk::record::Record;
use crate::disk::{self, former, store_dir};

/// The cluster data that was on this machine before the restore. It shows which users and join
/// tokens were revoked after the backup was made. If several old stores of this cluster were kept,
/// the newest readable store is used.
pub(super) struct ReplacedState {
    pub(super) later: Later,
    /// The reason why the old data may not list all revoked users and join tokens. `None` if the
    /// old store was in use until the restore, so that its list is complete.
    uncertainty: Option<String>,
    has_other_masters: bool,
}

impl ReplacedState {
    /// Finds the newest readable store of the backup's cluster. It searches the old stores that
    /// repairs have kept in the directory `former`.
    ///
    /// This restore has just moved the master's store to the directory `aside`. `condition`
    /// describes that store, for example as intact, outdated or damaged. This function never fails,
    /// because a broken store is the usual reason for a restore.
    pub(super) async fn find_newest_old_store(
        data_dir: &Path,
        source: &RestoreSource,
        aside: Option<&PathBuf>,
        condition: Store,
    ) -> Self {
        let mut uncertainty = "this machine has no later state of the cluster".to_owned();
        for dir in former::list(data_dir).iter().rev().filter(|dir| disk::has_store(dir)) {
            let record = Record::read(dir).unwrap_or_default();
            let is_present = Some(dir) == aside;
            match read_former_state(dir, source, data_dir).await {
                Ok(Some(state)) => {
                    let is_behind =
                        matches!(condition, Store::Older | Store::Outdated | Store::Removed);
                    // A store that was restored but never started does not count as the newest
                    // data. That earlier restore may have been interrupted before it told the user
                    // which accounts and tokens are valid.
                    let is_newest =
                        is_present && !is_behind && !record.is_restored_but_never_started();
                    let uncertainty =
                        format!("the state in {} may not be the newest", dir.display());
                    return Self {
                        later: Later::from_state(state),
                        uncertainty: (!is_newest).then_some(uncertainty),
                        has_other_masters: record.members.len() > 1,
                    };
                }
                Err(error) if is_present => {
                    uncertainty = format!("the replaced store is unreadable ({error:#})");
                }
                Ok(None) | Err(_) => {}
            }
        }
        Self { later: Later::default(), uncertainty: Some(uncertainty), has_other_masters: false }
    }

    /// Adds the revocations that the master in `data_dir` has saved outside its store. An
    /// unreadable file must not prevent a restore, so it is skipped.
    pub(super) fn add_saved_revocations(&mut self, data_dir: &Path, source: &RestoreSource) {
        let ca = source.keys.as_ref().and_then(ClusterKeys::certificate_authority);
        let Some(ca) = ca else { return };
        let saved = RevocationFile::new(data_dir, &ca).read().unwrap_or_default();
        self.later.add_revocations(&saved);
    }

    /// Returns the lines that tell the user who has access to the restored cluster.
    pub(super) fn report_who_can_access_cluster(
        &self,
        plan: &Plan,
        data_dir: &Path,
    ) -> Vec<String> {
        let mut lines = plan.report_revoked(data_dir);
        if let Some(uncertainty) = &self.uncertainty {
            lines.extend(plan.report_all_valid_credentials(data_dir, uncertainty));
            lines.push(
                "if this machine was not a master when you revoked a kubeconfig or a node after \
                 the backup, revoke it again once the master runs"
                    .to_owned(),
            );
            return lines;
        }
        lines.extend(plan.report_credentials_valid_again(data_dir));
        if self.has_other_masters {
            lines.push(
                "if users or join tokens were revoked while this master was down, revoke them again"
                    .to_owned(),
            );
        }
        lines
    }
}

/// Reads the data of an old store that a repair has moved to the directory `aside`. Returns `None`
/// if that store belongs to a different cluster than the backup.
async fn read_former_state(
    aside: &Path,
    source: &RestoreSource,
    data_dir: &Path,
) -> anyhow::Result<Option<Snapshot>> {
    // To decrypt the old store, use the backup's keys as well as the keys that were kept with that
    // store. Its own keys may already have been lost when it was replaced.
    let former_keys = ClusterKeys::read(&pki::dir(aside)).ok().flatten();
    let keys = source.keys.as_ref().or(former_keys.as_ref());
    let mut keys = keys.context("its keys are missing")?.clone();
    keys.others.extend(former_keys.iter().flat_map(ClusterKeys::all_encryption_keys));

    // Opening a store changes its files, so this opens a copy.
    let scratch = former::scratch_dir(data_dir);
    disk::remove_durably(&scratch)?;
    let state = match former::copy_essential_store_files(&store_dir(aside), &scratch) {
        Ok(()) => read_store_copy(&scratch, &keys).await,
        Err(_) => read_copy_in_tmpdir(aside, &keys).await,
    };
    disk::remove_durably(&scratch)?;
    let (cluster_id, state) = state?;
    Ok((cluster_id == source.cluster_id).then_some(state))
}

/// Copies the old store in the directory `aside` into `$TMPDIR`, and reads it there. This is the
/// fallback if the disk of the data directory has no room for the copy.
async fn read_copy_in_tmpdir(
    aside: &Path,
    keys: &ClusterKeys,
) -> anyhow::Result<(Option<String>, Snapshot)> {
    let scratch = tempfile::tempdir()?;
    let copy = store_dir(scratch.path());
    former::copy_essential_store_files(&store_dir(aside), &copy)
        .context("cannot copy the store to $TMPDIR")?;
    read_store_copy(&copy, keys).await
}

/// Opens a copy of a store, and returns the cluster's id and the store's data.
async fn read_store_copy(
    copy: &Path,
    keys: &ClusterKeys,
) -> anyhow::Result<(Option<String>, Snapshot)> {
    // A store normally applies its Raft log only when it has a quorum, which this copy can never
    // get. So open the copy as a new Raft group with one member, which applies the whole log at
    // once.
    let store = keys.open_store(copy, RaftGroup::ForceNew).await?;
    let cluster_id = Stamp::of(&store).map(|stamp| stamp.cluster);
    let state = store.snapshot();
    // The snapshot of the data is in memory now, so ignore any error while closing the temporary
    // store.
    let _ = store.close().await;
    Ok((cluster_id, state))
}
