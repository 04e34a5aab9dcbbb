//! Recovers from a lost quorum: one member starts a new group with the data that it has.
//!
//! The member applies all entries in its log, even uncommitted entries. The log includes every
//! acknowledged write that reached this member. The member cannot tell which other entries were
//! never acknowledged. Membership changes in the log are ignored. The result is written like a
//! snapshot from a leader, with the new group in it. So a crash during the recovery leaves either
//! the old group or the new group.
//!
//! The new group has a different group number. So if a member of the old group is started by
//! mistake, its messages are ignored.
//!
//! The flag that forces a new group may remain in a systemd unit, or be passed on when a process
//! restarts in place. So the flag takes effect only once, and works again only after a start
//! without the flag. Otherwise every restart would remove the members that have joined since the
//! recovery.

use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use raft::eraftpb::{Entry, EntryType};

use super::{
    adopt_received_snapshot, disk_error, first_revision_after_recovery, load_snapshot,
    load_state_from_database, log_to_store_error,
};
use crate::encryption::Cipher;
use crate::log::engine::{EngineLog, write_durably};
use crate::log::{LogPosition, LogStore};
use crate::members::Members;
use crate::state::tree::SledStateDatabase;
use crate::state::{SavedDataSummary, snapshot_file};
use crate::state_machine::StateMachine;
use crate::types::StoreError;
use crate::view::AppliedLogState;
use crate::wire;

/// The name of a marker file. It records that the option `force_new_group` has already made this
/// member the only member of a new Raft group. The next start without that option deletes the file.
const FORCED_FILE: &str = "FORCED";

/// The number of log entries that are read at once during a replay.
const REPLAY_PAGE_ENTRIES: u64 = 1024;

/// Recovers from a lost quorum if `force_new_group` is true, by making this member the only member
/// of a new Raft group. Does not repeat the recovery if the previous start has already done it.
pub(super) fn recover_from_lost_quorum_once(
    force_new_group: bool,
    dir: &Path,
    member: u64,
    bootstrap: &Members,
    log: &mut EngineLog,
    cipher: &Arc<Cipher>,
) -> Result<(), StoreError> {
    let marker = dir.join(FORCED_FILE);
    match (force_new_group, marker.exists()) {
        (true, false) => {
            start_single_member_raft_group(dir, member, bootstrap, log, cipher)?;
            write_durably(&marker, b"").map_err(|error| disk_error(&marker, &error))
        }
        (true, true) => {
            tracing::warn!(
                "skipping the recovery from a lost quorum: a new group was already forced at an \
                 earlier start, so this member continues with that group; to force another new \
                 group, first start once without the flag"
            );
            Ok(())
        }
        (false, true) => std::fs::remove_file(&marker).map_err(|error| disk_error(&marker, &error)),
        (false, false) => Ok(()),
    }
}

/// Makes `member` the only member of a new group.
fn start_single_member_raft_group(
    dir: &Path,
    member: u64,
    bootstrap: &Members,
    log: &mut EngineLog,
    cipher: &Arc<Cipher>,
) -> Result<(), StoreError> {
    let snapshot_dir = dir.join("snapshot");
    let mut tree = SledStateDatabase::new(&dir.join("state"), cipher.clone());
    let loaded = match load_state_from_database(&mut tree, log)? {
        Some(loaded) => loaded,
        None => load_snapshot(&snapshot_dir, log, bootstrap.clone(), cipher)?,
    };
    let mut machine = loaded.machine;
    let old = loaded.applied;
    let applied = replay_into_new_group(member, log, cipher, &mut machine, &old, rand::random())?;
    let index = applied.position.index;
    // Skip ahead to unused revisions. The other members of the old Raft group may have had newer
    // revisions than this member, and clients may have seen them.
    let revision = first_revision_after_recovery(machine.revision(), SystemTime::now());
    let meta = SavedDataSummary::from_machine(&machine, applied, revision);
    tracing::warn!(
        member,
        left = ?old.members.ids(),
        index,
        "starting a new Raft group with this member as its only member"
    );
    snapshot_file::write_received_snapshot(&snapshot_dir, &meta, machine.entries(), cipher)
        .map_err(|error| disk_error(&snapshot_dir, &error))?;
    adopt_received_snapshot(dir, cipher, log)
}

/// Computes the starting state of a new Raft group whose only member is `member`. Applies all
/// remaining log entries to the store's data in `machine`. Returns the last log position and the
/// new list of members. The new group's id is derived from `random`.
pub(crate) fn replay_into_new_group(
    member: u64,
    log: &impl LogStore,
    cipher: &Cipher,
    machine: &mut StateMachine,
    old: &AppliedLogState,
    random: u32,
) -> Result<AppliedLogState, StoreError> {
    let mut position = old.position;
    let old_members = &old.members;
    if !old_members.contains(member) {
        return Err(StoreError::Membership(format!(
            "this master's store is still empty: member {member} has not received any data from \
             its group yet; use another member"
        )));
    }
    replay_log(log, cipher, machine, &mut position, |_| {})?;
    let mut members = Members::with_single_voter(member);
    // Add at least 1, so that the new group's number always differs from the old number.
    members.group = old_members.group.wrapping_add(random.max(1).into());
    members.last_id = old_members.last_id.max(old_members.ids().last().copied().unwrap_or(member));
    members.contacts = old_members.contacts.clone();
    members.contacts.retain(|id, _| *id == member);
    Ok(AppliedLogState { position, members: Arc::new(members) })
}

/// Applies the transactions in all log entries after `position`, and advances `position`. Entries
/// without transactions, such as membership changes, are passed to `on_other_entry`.
pub(super) fn replay_log(
    log: &impl LogStore,
    cipher: &Cipher,
    machine: &mut StateMachine,
    position: &mut LogPosition,
    mut on_other_entry: impl FnMut(&Entry),
) -> Result<(), StoreError> {
    while position.index < log.last_index() {
        let low = position.index + 1;
        let high = (low + REPLAY_PAGE_ENTRIES).min(log.last_index() + 1);
        let entries = log
            .entries(low, high, u64::MAX)
            .map_err(|error| log_to_store_error(Path::new("log"), &error))?;
        for entry in entries {
            *position = LogPosition { index: entry.index, term: entry.term };
            if entry.get_entry_type() != EntryType::EntryNormal || entry.data.is_empty() {
                on_other_entry(&entry);
                continue;
            }
            let batch = wire::decode_batch(&entry.data, cipher).map_err(|error| {
                StoreError::Damaged(format!("cannot decode log entry {}: {error}", entry.index))
            })?;
            for txn in batch.txns {
                // Ignore the result. As in normal operation, a transaction whose condition fails
                // changes nothing.
                let _ = machine.apply_in_term(txn, entry.term);
            }
        }
    }
    Ok(())
}
