//! Raft node of one member: the crate `raft` on top of a [`LogStore`].
//!
//! The crate implements the protocol. Time is divided into *terms*, each with at most one leader,
//! whom a majority of the voters has elected. The leader appends proposals to its log and sends
//! them to the followers. An entry of the leader's term is *committed* once a majority has saved
//! it, and so are all entries before it. A committed entry is never lost or replaced, because a
//! member votes only for a candidate whose log is at least as new as its own.
//!
//! The crate does no I/O. It collects its work in a `Ready`, and [`RaftNode::handle_ready`] does
//! that work so that these invariants hold:
//!
//! - A vote is durable before it is sent, so no member votes twice in a term.
//! - An entry is durable before it is acknowledged. A leader may send it while its own disk is
//!   still writing, and counts itself towards the majority only afterwards.
//! - The commit that removes one of two voters is durable before anybody hears of it. That voter
//!   may be erased at once, and the other could not commit the removal again after a crash.
//! - Only committed entries are applied, in the order of the log.
//! - `Leadership::is_leader` is set only after the leader has applied an entry of its own term.
//! - After an error from the log the node is unusable, and the caller ends the process.
//!
//! The node has no clock, network or randomness of its own: ticks, messages,
//! campaigns and the seed of its election timeouts come from the caller, so
//! that a simulation can drive it. A group of one needs no ticks: it campaigns
//! once at its start and leads until it ends.

mod storage;

use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::{ConfChangeV2, Entry, EntryType, HardState, Message, MessageType};
use raft::{
    Config, INVALID_ID, ProgressState, RawNode, ReadOnlyOption, ReadState, SnapshotStatus,
    StateRole,
};

use crate::log::{LogError, LogStore, Position};
use crate::members::{Change, Members, Proposal, Refusal};
use crate::types::{Leadership, StoreError};
use storage::{RaftLog, logger};

/// Bytes of entries fetched from the log at once.
const MAX_COMMITTED_PER_READY: u64 = 16 << 20;

/// Bytes of proposals accepted before they are committed.
const MAX_UNCOMMITTED: u64 = 64 << 20;

/// Bytes of entries in one message; an entry above it has a message of its own.
const MAX_MESSAGE_BYTES: u64 = 1 << 20;

/// Maximum number of messages with entries that a follower has not answered.
const MAX_INFLIGHT: usize = 64;

/// Ticks (of 100 ms) between a leader's heartbeats.
pub(crate) const HEARTBEAT_TICKS: usize = 2;

/// Steps of Raft's election clock in one election time-out. By default each tick is a step.
const STEPS_PER_TIMEOUT: u64 = 10;

/// Steps without contact after which a leader steps down, and a follower grants
/// its vote to another member.
const ELECTION_STEPS: usize = 7;

/// Steps without a leader after which a follower stands for election: minimum
/// and exclusive maximum. The first of two followers does so after 0.9 s on
/// average, so that half of all losses of a leader last less than a second. A
/// disk or machine that stalls for half a second does not lose its leadership.
const CAMPAIGN_STEPS: (usize, usize) = (8, 12);

/// Raft's state of one member.
pub(crate) struct RaftNode<L: LogStore> {
    raw: RawNode<RaftLog<L>>,
    /// Newest term in which this member led and applied an entry of its own.
    /// From then on it knows everything that was ever committed.
    applied_own_term: u64,
    seed: u64,
    /// Progress of the election clock towards its next step.
    partial_step: u64,
}

/// Results of one `Ready`.
#[derive(Default)]
pub(crate) struct ReadyOutput {
    /// A snapshot that has replaced log and state.
    pub(crate) restored: Option<Position>,
    /// Entries to apply, in order. The caller confirms with [`RaftNode::advance_apply`].
    pub(crate) committed: Vec<Entry>,
    /// Reads that may be answered as soon as their index is applied.
    pub(crate) reads: Vec<ReadState>,
}

/// Callbacks for one `Ready`, in the order of their calls.
pub(crate) trait ReadyHandler<L> {
    /// Sends a message. Everything that it promises is durable.
    fn send(&mut self, message: Message);

    /// Called before and after a write to the log.
    fn syncing(&mut self) {}
    fn synced(&mut self) {}

    /// Replaces state and log by the received snapshot at `position`, durably:
    /// a crash in between leaves one or the other as a whole.
    fn restore(
        &mut self,
        log: &mut L,
        position: Position,
        hard_state: &HardState,
    ) -> Result<Members, LogError>;
}

/// Result of a committed change of members.
pub(crate) struct Changed {
    pub(crate) members: Members,
    /// `None` when Raft itself ended a joint configuration.
    pub(crate) proposal: Option<Proposal>,
    pub(crate) refused: Option<Refusal>,
}

/// The reason why a proposal was dropped.
#[derive(Debug, thiserror::Error)]
#[error("the proposal was dropped: {0}")]
pub(crate) struct Dropped(String);

impl<L: LogStore> RaftNode<L> {
    /// Creates the node of member `id` from its log and applied index (not
    /// beyond the end of the log).
    pub(crate) fn new(
        id: u64,
        log: L,
        applied: u64,
        members: &Members,
        seed: u64,
    ) -> Result<Self, LogError> {
        let config = Config {
            id,
            applied,
            election_tick: ELECTION_STEPS,
            heartbeat_tick: HEARTBEAT_TICKS,
            min_election_tick: CAMPAIGN_STEPS.0,
            max_election_tick: CAMPAIGN_STEPS.1,
            // A leader that hears from no majority steps down.
            check_quorum: true,
            // A member that was cut off cannot depose a working leader with a higher term.
            pre_vote: true,
            max_size_per_msg: MAX_MESSAGE_BYTES,
            max_inflight_msgs: MAX_INFLIGHT,
            max_uncommitted_size: MAX_UNCOMMITTED,
            max_committed_size_per_ready: MAX_COMMITTED_PER_READY,
            // A majority confirms each read. Leases would depend on the members' clocks.
            read_only_option: ReadOnlyOption::Safe,
            ..Config::default()
        };
        let log = RaftLog { log, members: members.clone(), applied };
        let raw = RawNode::new(&config, log, &logger())
            .map_err(|error| LogError::Damaged(format!("Raft refuses it: {error}")))?;
        let mut node = Self { raw, applied_own_term: 0, seed, partial_step: 0 };
        node.derandomize_timeout();
        Ok(node)
    }

    /// Starts an election.
    pub(crate) fn campaign(&mut self) -> Result<(), LogError> {
        let result = self.raw.campaign();
        self.derandomize_timeout();
        result.map_err(|error| LogError::Damaged(format!("cannot campaign: {error}")))
    }

    /// Notes that a tick has passed, while the election time-out is `timeout` ticks.
    ///
    /// Raft's time-outs are fixed, so a longer one slows its election clock down. Heartbeats keep
    /// their pace, because the followers' time-outs may still be short.
    pub(crate) fn tick(&mut self, timeout: u64) {
        self.partial_step += STEPS_PER_TIMEOUT;
        if self.partial_step >= timeout {
            // A full step: both the heartbeat clock and the election clock advance.
            self.partial_step %= timeout;
            self.raw.tick();
        } else {
            // Only the heartbeat clock advances.
            let elapsed = std::mem::take(&mut self.raw.raft.election_elapsed);
            self.raw.tick();
            self.raw.raft.election_elapsed = elapsed;
        }
        self.derandomize_timeout();
    }

    /// Takes a message from another member.
    pub(crate) fn step(&mut self, message: Message) {
        // Raft refuses messages of removed members and of past terms. They need
        // no answer.
        if let Err(error) = self.raw.step(message) {
            tracing::debug!(%error, "a message was not taken");
        }
        self.derandomize_timeout();
    }

    /// Fails if a leader's heartbeat shows that this member has lost entries.
    ///
    /// A heartbeat commits only entries that its receiver has acknowledged in the same term.
    /// Raft relies on that: it panics if they are missing, and commits any others in their place.
    pub(crate) fn check_heartbeat(&self, message: &Message) -> Result<(), StoreError> {
        let term = self.term();
        let last = self.raw.raft.raft_log.last_index();
        let commits = message.get_msg_type() == MessageType::MsgHeartbeat
            && message.commit > self.committed();
        if commits && (message.term, message.commit) > (term, last) {
            return Err(StoreError::Damaged(format!(
                "the store is an earlier copy, or its disk has lost writes: it ends at entry \
                 {last} in term {term}, but had acknowledged entry {} in term {}",
                message.commit, message.term
            )));
        }
        Ok(())
    }

    /// Replaces the random election timeout, which Raft draws whenever its role
    /// or term changes, by one derived from seed, member and term. So a run can
    /// be repeated.
    fn derandomize_timeout(&mut self) {
        let raft = &mut self.raw.raft;
        let mixed = [raft.id, raft.term]
            .into_iter()
            .fold(self.seed, |hash, part| (hash ^ part).wrapping_mul(0x9E37_79B9_7F4A_7C15));
        let span = (CAMPAIGN_STEPS.1 - CAMPAIGN_STEPS.0) as u64;
        let ticks = CAMPAIGN_STEPS.0 + ((mixed >> 32) % span) as usize;
        raft.set_randomized_election_timeout(ticks);
    }

    /// Proposes an entry. Only a leader accepts it.
    pub(crate) fn propose(&mut self, data: Bytes) -> Result<(), Dropped> {
        self.propose_entry(Entry { data, ..Entry::default() })
    }

    /// Proposes a change of members. Only a leader accepts it, one at a time.
    pub(crate) fn propose_change(
        &mut self,
        proposal: &Proposal,
        change: &ConfChangeV2,
    ) -> Result<(), Dropped> {
        if self.raw.raft.has_pending_conf() {
            return Err(Dropped("another change of members is under way".into()));
        }
        let data = change.write_to_bytes().map_err(|error| Dropped(error.to_string()))?;
        let mut entry =
            Entry { data: data.into(), context: proposal.encode().into(), ..Entry::default() };
        entry.set_entry_type(EntryType::EntryConfChangeV2);
        self.propose_entry(entry)
    }

    fn propose_entry(&mut self, entry: Entry) -> Result<(), Dropped> {
        if !self.is_raft_leader() {
            // Raft would forward it by itself, and a lost one would go
            // unnoticed.
            return Err(Dropped("this member does not lead".into()));
        }
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.raw.raft.id;
        message.set_entries(vec![entry].into());
        self.raw.raft.step(message).map_err(|error| Dropped(error.to_string()))
    }

    /// Requests the index from which on a read is current. Raft drops the
    /// request silently while no leader has committed in its term, so the
    /// caller retries.
    pub(crate) fn read_index(&mut self, context: Vec<u8>) {
        self.raw.read_index(context);
    }

    /// Whether [`RaftNode::handle_ready`] has work to do.
    pub(crate) fn has_ready(&self) -> bool {
        self.raw.has_ready()
    }

    /// Handles one `Ready`: the messages, entries and state changes that Raft has collected.
    pub(crate) fn handle_ready(
        &mut self,
        handler: &mut impl ReadyHandler<L>,
    ) -> Result<ReadyOutput, LogError> {
        let mut output = ReadyOutput::default();
        let mut ready = self.raw.ready();

        // 1. Replicate. A leader's messages promise nothing about its own disk.
        self.save_committed_removal(ready.committed_entries())?;
        ready.take_messages().into_iter().for_each(|message| handler.send(message));

        // 2. Persist the snapshot, the entries and the hard state (term and vote). A changed
        //    commit index alone needs no sync.
        let hard_state = self.raw.raft.hard_state();
        if !ready.snapshot().is_empty() {
            let metadata = ready.snapshot().get_metadata();
            let position = Position { index: metadata.index, term: metadata.term };
            let store = self.raw.mut_store();
            store.members = handler.restore(&mut store.log, position, &hard_state)?;
            output.restored = Some(position);
        }
        if ready.must_sync() {
            handler.syncing();
            self.raw.mut_store().log.append(ready.entries(), &hard_state)?;
            handler.synced();
        }

        // 3. Acknowledge. Votes and answers to appends promise durability, so they go out now.
        ready.take_persisted_messages().into_iter().for_each(|message| handler.send(message));
        output.reads = ready.take_read_states();

        // 4. Commit. Entries that were already committed come first, then those that this write
        //    has committed. The new commit index reaches the disk with the next write; after a
        //    crash it is determined again.
        output.committed = ready.take_committed_entries();
        let mut light = self.raw.advance_append(ready);
        self.save_committed_removal(light.committed_entries())?;
        light.take_messages().into_iter().for_each(|message| handler.send(message));
        output.committed.extend(light.take_committed_entries());
        Ok(output)
    }

    /// Saves the commit index if it has passed the removal of one of two voters. Raft hands out
    /// only committed entries that are in the log already.
    fn save_committed_removal(&mut self, committed: &[Entry]) -> Result<(), LogError> {
        let RaftLog { log, members, .. } = self.raw.mut_store();
        let leaves_one = |entry: &&Entry| match Proposal::decode(&entry.context) {
            Ok(Proposal { change: Change::Remove { id }, .. }) => {
                members.voters.len() == 2 && members.voters.contains(&id)
            }
            _ => false,
        };
        match committed.iter().filter(|entry| !entry.context.is_empty()).find(leaves_one) {
            Some(removal) if removal.index > log.hard_state().commit => {
                log.append(&[], &HardState { commit: removal.index, ..log.hard_state() })
            }
            _ => Ok(()),
        }
    }

    /// Notes that everything up to `index` has been applied.
    pub(crate) fn advance_apply(&mut self, index: u64) {
        self.raw.mut_store().applied = index;
        self.raw.advance_apply_to(index);
        let term = self.raw.raft.term;
        if self.is_raft_leader()
            && self.applied_own_term != term
            && self.raw.store().log.term(index).is_ok_and(|applied| applied == term)
        {
            self.applied_own_term = term;
        }
    }

    /// Applies a change of membership that came back as a committed entry.
    pub(crate) fn change_members(&mut self, entry: &Entry) -> Result<Changed, LogError> {
        let damaged = |error: &dyn std::fmt::Display| {
            LogError::Damaged(format!("entry {}: membership change: {error}", entry.index))
        };
        if entry.get_entry_type() != EntryType::EntryConfChangeV2 {
            return Err(damaged(&"not of a kind that this program writes"));
        }
        let members = self.raw.store().members.clone();
        let (proposal, change) = if entry.context.is_empty() {
            (None, ConfChangeV2::default())
        } else {
            let proposal = Proposal::decode(&entry.context).map_err(|error| damaged(&error))?;
            // The plan is made again from our own record: Raft's part of the
            // entry may come from another machine. All members plan from the
            // same state, so all of them refuse it or none.
            match members.plan(proposal.change.clone()) {
                Ok((_, change)) => (Some(proposal), change),
                Err(refusal) => {
                    let proposal = Some(proposal);
                    return Ok(Changed { members, proposal, refused: Some(refusal) });
                }
            }
        };
        let conf = self.raw.apply_conf_change(&change).map_err(|error| damaged(&error))?;
        let members = members.follow(&conf, proposal.as_ref().map(|proposal| &proposal.change));
        self.raw.mut_store().members = members.clone();
        self.derandomize_timeout();
        Ok(Changed { members, proposal, refused: None })
    }

    /// Term and leader, as far as this member knows.
    pub(crate) fn leadership(&self) -> Leadership {
        let raft = &self.raw.raft;
        Leadership {
            term: raft.term,
            leader: Some(raft.leader_id).filter(|id| *id != INVALID_ID),
            is_leader: self.is_raft_leader() && self.applied_own_term == raft.term,
        }
    }

    /// Whether this member is Raft's leader, even if nothing has been committed
    /// in its term yet.
    pub(crate) fn is_raft_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    /// The Raft term.
    pub(crate) fn term(&self) -> u64 {
        self.raw.raft.term
    }

    /// Index up to which the log is known to be committed.
    pub(crate) fn committed(&self) -> u64 {
        self.raw.raft.raft_log.committed
    }

    /// Id and last matching index of each other member, on a leader.
    pub(crate) fn matched(&self) -> Vec<(u64, u64)> {
        if !self.is_raft_leader() {
            return Vec::new();
        }
        let own = self.raw.raft.id;
        let mut followers: Vec<_> = (self.raw.raft.prs().iter())
            .filter(|(id, _)| **id != own)
            .map(|(id, progress)| (*id, progress.matched))
            .collect();
        followers.sort_unstable();
        followers
    }

    /// Whether this leader waits for `id` to install a snapshot.
    pub(crate) fn is_sending_snapshot(&self, id: u64) -> bool {
        self.is_raft_leader()
            && (self.raw.raft.prs().get(id))
                .is_some_and(|progress| progress.state == ProgressState::Snapshot)
    }

    /// Reports that the snapshot for `id` did not arrive; Raft makes another.
    pub(crate) fn snapshot_failed(&mut self, id: u64) {
        self.raw.report_snapshot(id, SnapshotStatus::Failure);
    }

    /// Reports that messages to `id` are being lost.
    pub(crate) fn unreachable(&mut self, id: u64) {
        self.raw.report_unreachable(id);
    }

    /// Transfers the leadership to `id`.
    pub(crate) fn transfer_to(&mut self, id: u64) {
        self.raw.transfer_leader(id);
        self.derandomize_timeout();
    }

    /// Forgets log entries that a durable snapshot covers.
    pub(crate) fn truncate(&mut self, to: Position) -> Result<(), LogError> {
        self.raw.mut_store().log.truncate(to)
    }

    /// See [`LogStore::erase`].
    pub(crate) fn erase(&mut self, to: Position) -> Result<(), LogError> {
        self.raw.mut_store().log.erase(to)
    }

    /// The log, for status and metrics.
    pub(crate) fn log(&self) -> &L {
        &self.raw.store().log
    }

    /// Closes the log cleanly.
    pub(crate) fn close(&mut self) -> Result<(), LogError> {
        self.raw.mut_store().log.close()
    }
}
