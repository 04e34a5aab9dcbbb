//! Advances the revision of a stopped group, after all its members were reset to older copies of
//! their data.
//!
//! Clients may have seen revisions that the older copies would use again. To prevent that, every
//! member gets the same snapshot with a new, higher revision. This is similar to a restore from a
//! backup, but the group keeps its members. The snapshot is made from the log that would win an
//! election, because that log has all acknowledged writes.

use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use raft::eraftpb::{ConfChangeType, ConfState, Entry, EntryType};

use super::backup::apply_planned_writes;
use super::{
    StoreConfig, adopt_received_snapshot, disk_error, first_revision_after_recovery, force,
    log_to_store_error, open,
};
use crate::driver::LoadedStoreParts;
use crate::encryption::Cipher;
use crate::log::engine::EngineLog;
use crate::log::{LogPosition, LogStore};
use crate::members::{Members, MembershipProposal};
use crate::state::{SavedDataSummary, snapshot_file};
use crate::state_machine::StateMachine;
use crate::types::{StoreError, Write};
use crate::view::{AppliedLogState, Snapshot};

/// Moves the stores of all members to a revision that their Raft group has never used. This is
/// needed after the members were reset to older copies of their data. Clients may already have seen
/// the revisions that would come next.
///
/// The stores must be closed. `plan` receives their data, and returns the writes to apply to it. If
/// this function fails, start again with fresh copies of the stores.
pub fn advance_revisions(
    stores: &[StoreConfig],
    plan: &mut dyn FnMut(&Snapshot) -> Result<Vec<Write>, StoreError>,
) -> Result<(), StoreError> {
    let opened = stores.iter().map(ReplayedStore::open);
    let mut replayed = opened.collect::<Result<Vec<_>, _>>()?;

    // The stores may belong to different Raft groups. For example, a store may be from before a
    // restore, or may not have received any data yet. Find the store with the highest revision, and
    // change only the stores in the same group.
    let group = replayed
        .iter()
        .max_by_key(|store| store.machine.revision())
        .map(|store| store.members.group);
    replayed.retain(|store| Some(store.members.group) == group);
    let Some(most_current) =
        replayed.iter().max_by_key(|store| (store.position.term, store.position.index))
    else {
        return Ok(());
    };

    // Every member will get a new snapshot that contains the new revision. Give that snapshot a log
    // index after the end of every member's log, so that it replaces all the logs.
    let highest_index = replayed.iter().map(|store| store.position.index).max().unwrap_or(0);
    let index = highest_index.saturating_add(1);
    let position = LogPosition { index, term: most_current.position.term };
    let mut machine = StateMachine::restore(
        most_current.machine.entries().clone(),
        most_current.machine.revision(),
    );
    apply_planned_writes(&mut machine, plan)?;
    let revision = first_revision_after_recovery(machine.revision(), SystemTime::now());
    let applied = AppliedLogState { position, members: Arc::new(most_current.members.clone()) };
    let meta = SavedDataSummary::from_machine(&machine, applied, revision);
    for store in replayed.iter_mut().filter(|store| meta.applied.members.contains(store.member)) {
        let snapshot_dir = store.dir.join("snapshot");
        snapshot_file::write_received_snapshot(
            &snapshot_dir,
            &meta,
            machine.entries(),
            &store.cipher,
        )
        .map_err(|error| disk_error(&snapshot_dir, &error))?;
        adopt_received_snapshot(store.dir, &store.cipher, &mut store.log)?;
        store.log.close().map_err(|error| log_to_store_error(store.dir, &error))?;
    }
    Ok(())
}

/// A member's store after all entries in its log have been applied, including uncommitted entries.
struct ReplayedStore<'a> {
    dir: &'a Path,
    cipher: Arc<Cipher>,
    member: u64,
    log: EngineLog,
    machine: StateMachine,
    position: LogPosition,
    members: Members,
    _lock: Option<std::fs::File>,
}

impl<'a> ReplayedStore<'a> {
    fn open(config: &'a StoreConfig) -> Result<Self, StoreError> {
        let dir = &config.dir;
        let cipher =
            Cipher::with_extra_decryption_keys(&config.encryption_key, &config.decryption_keys);
        let cipher = Arc::new(cipher.map_err(|error| disk_error(dir, &error))?);
        let LoadedStoreParts { member, log, mut machine, applied, lock, .. } =
            open(config, cipher.clone())?;
        let mut position = applied.position;
        let mut members = Members::clone(&applied.members);
        force::replay_log(&log, &cipher, &mut machine, &mut position, |entry| {
            if let Some(changed) = members_after_entry(&members, entry) {
                members = changed;
            }
        })?;
        Ok(Self { dir, cipher, member, log, machine, position, members, _lock: lock })
    }
}

/// Returns the members after the log entry `entry`, or `None` if the entry is not a valid
/// membership change. A running Raft group replaces a voter in two steps. Here one step is enough,
/// because all members are stopped.
fn members_after_entry(members: &Members, entry: &Entry) -> Option<Members> {
    if entry.get_entry_type() != EntryType::EntryConfChangeV2 {
        return None;
    }
    let mut conf = ConfState::from((members.voters.clone(), members.learners.clone()));
    if entry.context.is_empty() {
        return Some(members.after_conf_change(&conf, None));
    }
    let change = MembershipProposal::decode(&entry.context).ok()?.change;
    let (_, conf_change) = members.plan_change(change.clone()).ok()?;
    for step in conf_change.get_changes() {
        conf.voters.retain(|id| *id != step.node_id);
        conf.learners.retain(|id| *id != step.node_id);
        match step.get_change_type() {
            ConfChangeType::AddNode => conf.voters.push(step.node_id),
            ConfChangeType::AddLearnerNode => conf.learners.push(step.node_id),
            ConfChangeType::RemoveNode => {}
        }
    }
    Some(members.after_conf_change(&conf, Some(&change)))
}
