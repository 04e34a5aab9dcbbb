//! Moves the revisions of a stopped group ahead, after all its members went back to copies.
//!
//! Clients may have seen revisions that the copies would use again. So every member gets the
//! same snapshot at a new revision, as after a restore, but the group keeps its members. The
//! snapshot is made from the log that would win an election, which has all acknowledged writes.

use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use raft::eraftpb::{ConfChangeType, ConfState, Entry, EntryType};

use super::backup::apply_planned;
use super::{StoreConfig, adopt_received, disk, first_revision, force, log_failure, open};
use crate::driver::Parts;
use crate::encryption::Cipher;
use crate::log::engine::EngineLog;
use crate::log::{LogStore, Position};
use crate::members::{Members, Proposal};
use crate::state::{Meta, snapshot_file};
use crate::state_machine::StateMachine;
use crate::types::{StoreError, Write};
use crate::view::{Applied, Snapshot};

/// Gives the closed stores of all members of a group revisions that it has never used. Each comes
/// with its former encryption keys. After a failure, begin again with new copies.
pub fn advance_revisions(stores: &[(StoreConfig, Vec<[u8; 32]>)]) -> Result<(), StoreError> {
    advance_revisions_with(stores, &mut |_| Ok(Vec::new()))
}

/// Like [`advance_revisions`], and also changes the state. `plan` gets the group's state, and
/// returns the writes.
pub fn advance_revisions_with(
    stores: &[(StoreConfig, Vec<[u8; 32]>)],
    plan: &mut dyn FnMut(&Snapshot) -> Result<Vec<Write>, StoreError>,
) -> Result<(), StoreError> {
    let opened = stores.iter().map(|(config, other_keys)| Replayed::open(config, other_keys));
    let mut all = opened.collect::<Result<Vec<_>, _>>()?;

    // A store that a restore has left behind, or that still awaits its group, stays as it is.
    let group = all.iter().max_by_key(|one| one.machine.revision()).map(|one| one.members.group);
    all.retain(|one| Some(one.members.group) == group);
    let Some(best) = all.iter().max_by_key(|one| (one.position.term, one.position.index)) else {
        return Ok(());
    };

    // Beyond all logs, so that the snapshot replaces each of them.
    let index = all.iter().map(|one| one.position.index).max().unwrap_or(0).saturating_add(1);
    let position = Position { index, term: best.position.term };
    let mut machine =
        StateMachine::restore(best.machine.entries().clone(), best.machine.revision());
    apply_planned(&mut machine, plan)?;
    let revision = first_revision(machine.revision(), SystemTime::now());
    let applied = Applied { position, members: Arc::new(best.members.clone()) };
    let meta = Meta::of(&machine, applied, revision);
    for one in all.iter_mut().filter(|one| meta.applied.members.contains(one.member)) {
        let snapshots = one.dir.join("snapshot");
        snapshot_file::receive(&snapshots, &meta, machine.entries(), &one.cipher)
            .map_err(|error| disk(&snapshots, &error))?;
        adopt_received(one.dir, &one.cipher, &mut one.log)?;
        one.log.close().map_err(|error| log_failure(one.dir, &error))?;
    }
    Ok(())
}

/// A member's store with its whole log applied, committed or not.
struct Replayed<'a> {
    dir: &'a Path,
    cipher: Arc<Cipher>,
    member: u64,
    log: EngineLog,
    machine: StateMachine,
    position: Position,
    members: Members,
    _lock: Option<std::fs::File>,
}

impl<'a> Replayed<'a> {
    fn open(config: &'a StoreConfig, other_keys: &[[u8; 32]]) -> Result<Self, StoreError> {
        let dir = &config.dir;
        let cipher = Cipher::with_others(&config.encryption_key, other_keys);
        let cipher = Arc::new(cipher.map_err(|error| disk(dir, &error))?);
        let Parts { member, log, mut machine, applied, lock, .. } = open(config, cipher.clone())?;
        let mut position = applied.position;
        let mut members = Members::clone(&applied.members);
        force::replay(&log, &cipher, &mut machine, &mut position, |entry| {
            if let Some(changed) = members_after(&members, entry) {
                members = changed;
            }
        })?;
        Ok(Self { dir, cipher, member, log, machine, position, members, _lock: lock })
    }
}

/// The members after an entry that changes them. A stopped group needs no joint consensus.
fn members_after(members: &Members, entry: &Entry) -> Option<Members> {
    if entry.get_entry_type() != EntryType::EntryConfChangeV2 {
        return None;
    }
    let mut conf = ConfState::from((members.voters.clone(), members.learners.clone()));
    if entry.context.is_empty() {
        return Some(members.follow(&conf, None));
    }
    let change = Proposal::decode(&entry.context).ok()?.change;
    let (_, planned) = members.plan(change.clone()).ok()?;
    for step in planned.get_changes() {
        conf.voters.retain(|id| *id != step.node_id);
        conf.learners.retain(|id| *id != step.node_id);
        match step.get_change_type() {
            ConfChangeType::AddNode => conf.voters.push(step.node_id),
            ConfChangeType::AddLearnerNode => conf.learners.push(step.node_id),
            ConfChangeType::RemoveNode => {}
        }
    }
    Some(members.follow(&conf, Some(&change)))
}
