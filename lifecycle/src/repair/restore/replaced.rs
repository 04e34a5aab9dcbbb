//! Reads the state that a restore replaces, to learn what was revoked since the backup.
//!
//! It reads the state after the restore has set it aside. So a restore that was interrupted finds
//! the same state when it is repeated.

use std::path::{Path, PathBuf};

use anyhow::Context;
use skiff_apiserver::cluster_id::Stamp;
use skiff_apiserver::pki;
use skiff_store::Snapshot;

use super::source::Source;
use crate::access::{Later, Plan};
use crate::decision::Store;
use crate::disk::keys::Keys;
use crate::disk::record::Record;
use crate::disk::{self, former, store_dir};

/// The newest readable state of the backup's cluster on this machine.
pub(super) struct Replaced {
    pub(super) later: Later,
    /// The reason why that state may lack revocations. `None` if it was in use until the restore.
    doubt: Option<String>,
    has_other_masters: bool,
}

impl Replaced {
    /// `aside` is where this restore has put the present state, and `condition` is that of its
    /// store. This never fails, because a broken store is the usual reason for a restore.
    pub(super) async fn find(
        data_dir: &Path,
        source: &Source,
        aside: Option<&PathBuf>,
        condition: Store,
    ) -> Self {
        let mut doubt = "this machine has no later state of the cluster".to_owned();
        for dir in former::list(data_dir).iter().rev().filter(|dir| disk::has_store(dir)) {
            let record = Record::read(dir).unwrap_or_default();
            let is_present = Some(dir) == aside;
            match read(dir, source, data_dir).await {
                Ok(Some(state)) => {
                    let is_behind =
                        matches!(condition, Store::Older | Store::Outdated | Store::Removed);
                    // A restore that never ran may have been interrupted before it printed its list.
                    let is_newest = is_present && !is_behind && !record.is_of_restore();
                    let doubt = format!("the state in {} may not be the newest", dir.display());
                    return Self {
                        later: Later::of_state(state),
                        doubt: (!is_newest).then_some(doubt),
                        has_other_masters: record.members.len() > 1,
                    };
                }
                Err(error) if is_present => {
                    doubt = format!("the replaced store is unreadable ({error:#})");
                }
                Ok(None) | Err(_) => {}
            }
        }
        Self { later: Later::default(), doubt: Some(doubt), has_other_masters: false }
    }

    /// The lines that tell the user who has access to the restored cluster.
    pub(super) fn report(&self, plan: &Plan, data_dir: &Path) -> Vec<String> {
        let mut lines = plan.report_revoked(data_dir);
        if let Some(doubt) = &self.doubt {
            lines.extend(plan.report_valid(data_dir, doubt));
            return lines;
        }
        lines.extend(plan.report_returned(data_dir));
        if self.has_other_masters {
            lines.push(
                "if users or join tokens were revoked while this master was down, revoke them again"
                    .to_owned(),
            );
        }
        lines
    }
}

/// Reads a state that was set aside. `None` if it is of another cluster than the backup.
async fn read(aside: &Path, source: &Source, data_dir: &Path) -> anyhow::Result<Option<Snapshot>> {
    // The store may have been set aside after the loss of its keys.
    let mut keys = source.keys.clone();
    let own_keys = Keys::read(&pki::dir(aside)).ok().flatten();
    keys.others.extend(own_keys.iter().flat_map(Keys::sealing));

    // Opening a store changes its files, so this opens a copy.
    let scratch = former::scratch_dir(data_dir);
    disk::remove(&scratch)?;
    let state = match former::copy_store(&store_dir(aside), &scratch) {
        Ok(()) => open(&scratch, &keys).await,
        Err(_) => open_in_tmpdir(aside, &keys).await,
    };
    disk::remove(&scratch)?;
    let (cluster_id, state) = state?;
    Ok((cluster_id == source.cluster_id).then_some(state))
}

/// The way for a data directory whose disk has no room for the copy.
async fn open_in_tmpdir(aside: &Path, keys: &Keys) -> anyhow::Result<(Option<String>, Snapshot)> {
    let scratch = tempfile::tempdir()?;
    let copy = store_dir(scratch.path());
    former::copy_store(&store_dir(aside), &copy).context("cannot copy it to $TMPDIR")?;
    open(&copy, keys).await
}

/// Returns the cluster's id and the state of a copied store.
async fn open(copy: &Path, keys: &Keys) -> anyhow::Result<(Option<String>, Snapshot)> {
    // A new group of one applies the whole log. A member of the old group would wait for a quorum.
    let store = keys.open(copy, true).await?;
    let cluster_id = Stamp::of(&store).map(|stamp| stamp.cluster);
    let state = store.snapshot();
    // The state is in memory now, so a failure to close the copy does not matter.
    let _ = store.close().await;
    Ok((cluster_id, state))
}
