//! Runs the Raft protocol for one member, with the crate `raft` on top of a [`LogStore`].
//!
//! All members must apply the same writes in the same order, even if some of them crash or lose
//! their connection. Raft solves this problem with a replicated log. Time is divided into *terms*.
//! Each term has at most one leader, which a majority of the voters has elected. The leader appends
//! proposals to its log and sends them to the followers. An entry of the leader's term is
//! *committed* once a majority has saved it, and so are all entries before it. A committed entry is
//! never lost or replaced, because a member votes only for a candidate whose log is at least as new
//! as the member's own log.
//!
//! The crate `raft` does no I/O. It collects its work in a `Ready`.
//! [`RaftNode::send_messages_and_save_entries`] does that work in an order that keeps these
//! invariants:
//!
//! - A vote is on disk before it is sent, so no member votes twice in a term.
//! - An entry is on disk before it is acknowledged. A leader may send an entry while its own disk
//!   is still writing, but it counts itself towards the majority only afterwards.
//! - If one of two voters is removed, the commit index of the removal is on disk before anybody
//!   learns of it. The removed voter may be erased immediately, and after a crash the remaining
//!   voter could not commit the removal again.
//! - Only committed entries are applied, in the order of the log.
//! - `Leadership::is_leader` is set only after the leader has applied an entry of its own term.
//! - After an error from the log, the node is unusable, and the caller must exit the process.
//!
//! The node has no clock, network or randomness of its own, so that a simulation can drive it. The
//! caller provides the ticks, the messages, the order to start an election, and the seed for the
//! election timeouts. A group with one member needs no ticks. That member elects itself at its
//! start, and leads until it stops.

mod storage;

use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::{ConfChangeV2, Entry, EntryType, HardState, Message, MessageType};
use raft::{
    Config, INVALID_ID, ProgressState, RawNode, ReadOnlyOption, ReadState, SnapshotStatus,
    StateRole,
};

use crate::log::{LogError, LogPosition, LogStore};
use crate::members::{Change, Members, MembershipProposal, Refusal};
use crate::types::{Leadership, StoreError};
use storage::{RaftStorage, tracing_logger};

/// The maximum total size of the committed entries that Raft reads from the log at once.
const MAX_COMMITTED_BYTES_PER_READY: u64 = 16 << 20;

/// The maximum total size of the proposals that a leader has accepted but not committed yet.
const MAX_UNCOMMITTED_BYTES: u64 = 64 << 20;

/// The maximum total size of the log entries in one message. A larger entry is sent alone.
const MAX_MESSAGE_BYTES: u64 = 1 << 20;

/// The maximum number of unacknowledged messages with log entries that a leader sends to one
/// follower.
const MAX_INFLIGHT_MESSAGES: usize = 64;

/// The number of ticks between two heartbeats of a leader. A tick is 100 ms.
pub(crate) const HEARTBEAT_TICKS: usize = 2;

/// The number of steps in one election timeout. The timeout can change at run time, so it is
/// divided into a fixed number of equal parts, called steps. With the default timeout, one step
/// takes 100 ms, which is one tick.
const STEPS_PER_TIMEOUT: u64 = 10;

/// After this time without contact, a leader gives up its role, and a follower is willing to vote
/// for another member. The unit is one tenth of the election timeout.
const ELECTION_STEPS: usize = 7;

/// A follower starts an election only after this long without a leader, in tenths of the election
/// timeout. The value is high enough that a leader keeps its role if its disk or machine stalls for
/// half a second.
const MIN_CAMPAIGN_STEPS: usize = 8;

/// A follower without a leader waits for a random time before it starts an election. That time is
/// always less than this many tenths of the election timeout.
///
/// The first of two followers starts after 0.9 s on average, so in half of all cases a lost leader
/// is replaced within a second.
const MAX_CAMPAIGN_STEPS: usize = 12;

/// One member's instance of the Raft protocol, together with its log.
pub(crate) struct RaftNode<L: LogStore> {
    /// The protocol's implementation from the crate `raft`.
    raw: RawNode<RaftStorage<L>>,
    /// The newest term in which this member was an up-to-date leader. A new leader is up to date
    /// once it has applied a log entry of its own term. It has then applied all earlier entries
    /// too.
    applied_own_term: u64,
    /// The seed for the random part of the election timeout.
    seed: u64,
    /// A counter that slows Raft's election timer down to the current election timeout. Each tick
    /// adds `STEPS_PER_TIMEOUT`. Raft's timer advances by one whenever the counter reaches the
    /// election timeout in ticks.
    partial_step: u64,
}

/// The work that remains for the caller after Raft's pending messages were sent and its new log
/// entries were saved.
#[derive(Default)]
pub(crate) struct RaftOutputToApply {
    /// The log position of the leader's snapshot, if that snapshot has just replaced this member's
    /// log and saved data.
    pub(crate) restored: Option<LogPosition>,
    /// The committed entries, which the caller must apply in order. Afterwards it must call
    /// [`RaftNode::report_applied_index`].
    pub(crate) committed: Vec<Entry>,
    /// Raft's responses to read index queries. A read may be answered as soon as its index is
    /// applied.
    pub(crate) reads: Vec<ReadState>,
}

/// The callbacks that the Raft node uses while it handles a `Ready`.
pub(crate) trait RaftIoCallbacks<L> {
    /// Sends a message to another member. Any vote or log entry that the message acknowledges is
    /// already on disk.
    fn send(&mut self, message: Message);

    /// Called before new entries or votes are written to the log and synced.
    fn before_log_sync(&mut self) {}

    /// Called after the write to the log has been synced.
    fn after_log_sync(&mut self) {}

    /// Replaces the saved state and the log with the received snapshot at `position`, and returns
    /// the snapshot's members. After a crash, the disk contains either the whole old state or the
    /// whole snapshot.
    fn restore_snapshot(
        &mut self,
        log: &mut L,
        position: LogPosition,
        hard_state: &HardState,
    ) -> Result<Members, LogError>;
}

/// The result of applying a committed membership change.
pub(crate) struct MembershipChangeOutcome {
    /// The Raft group's members after the membership change was applied or refused.
    pub(crate) members: Members,
    /// The proposal that requested the change. Raft replaces a voter in two steps, and writes the
    /// log entry for the second step itself. For that entry, this field is `None`.
    pub(crate) proposal: Option<MembershipProposal>,
    /// The reason why the change was refused, or `None` if it took effect.
    pub(crate) refused: Option<Refusal>,
}

/// The reason why a proposal was dropped.
#[derive(Debug, thiserror::Error)]
#[error("the proposal was dropped: {0}")]
pub(crate) struct ProposalDropped(String);

impl<L: LogStore> RaftNode<L> {
    /// Creates the Raft node of the member `id` from its log. `applied` is the index of the last
    /// applied entry, and must not be beyond the end of the log.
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
            min_election_tick: MIN_CAMPAIGN_STEPS,
            max_election_tick: MAX_CAMPAIGN_STEPS,
            // A leader steps down if it does not hear from a majority.
            check_quorum: true,
            // A candidate first asks whether it could win. So a member that was disconnected cannot
            // force a working leader to step down by raising the term.
            pre_vote: true,
            max_size_per_msg: MAX_MESSAGE_BYTES,
            max_inflight_msgs: MAX_INFLIGHT_MESSAGES,
            max_uncommitted_size: MAX_UNCOMMITTED_BYTES,
            max_committed_size_per_ready: MAX_COMMITTED_BYTES_PER_READY,
            // A majority confirms each read. The alternative, leader leases, would depend on the
            // members' clocks.
            read_only_option: ReadOnlyOption::Safe,
            ..Config::default()
        };
        let storage = RaftStorage { log, members: members.clone(), applied };
        let raw = RawNode::new(&config, storage, &tracing_logger())
            .map_err(|error| LogError::Damaged(format!("Raft cannot start from it: {error}")))?;
        let mut node = Self { raw, applied_own_term: 0, seed, partial_step: 0 };
        node.set_election_timeout_from_seed();
        Ok(node)
    }

    /// Starts an election.
    pub(crate) fn campaign(&mut self) -> Result<(), LogError> {
        let result = self.raw.campaign();
        self.set_election_timeout_from_seed();
        result.map_err(|error| LogError::Damaged(format!("cannot start an election: {error}")))
    }

    /// Advances Raft's clocks by one tick. `election_timeout` is the current election timeout in
    /// ticks.
    ///
    /// The timeouts of the crate `raft` are fixed. To get a longer election timeout, this function
    /// lets the election clock skip some ticks. Heartbeats keep their normal interval, because the
    /// followers' timeouts may still be short.
    pub(crate) fn tick(&mut self, election_timeout: u64) {
        self.partial_step += STEPS_PER_TIMEOUT;
        if self.partial_step >= election_timeout {
            // Enough time has passed for the election timer to advance. So run a normal Raft tick,
            // which advances both the election timer and the heartbeat timer.
            self.partial_step %= election_timeout;
            self.raw.tick();
        } else {
            // Advance only the heartbeat clock. The election clock is set to zero during the
            // tick, so that it cannot expire, and is restored afterwards.
            let election_elapsed = self.raw.raft.election_elapsed;
            self.raw.raft.election_elapsed = 0;
            self.raw.tick();
            self.raw.raft.election_elapsed = election_elapsed;
        }
        self.set_election_timeout_from_seed();
    }

    /// Passes a message from another member to Raft.
    pub(crate) fn receive_raft_message(&mut self, message: Message) {
        // Raft rejects messages from removed members and from past terms. The sender needs no
        // response.
        if let Err(error) = self.raw.step(message) {
            tracing::debug!(%error, "Raft rejected a message from another member");
        }
        self.set_election_timeout_from_seed();
    }

    /// Fails if a leader's heartbeat shows that this member has lost log entries.
    ///
    /// A heartbeat tells a follower up to which index the log is committed. The leader names only
    /// an index that this follower has already confirmed in the same term. So the follower must
    /// have those entries.
    ///
    /// The crate `raft` relies on this rule. It panics if the entries are missing. If the log has
    /// different entries at their indexes, it commits the wrong entries.
    pub(crate) fn check_heartbeat(&self, message: &Message) -> Result<(), StoreError> {
        let is_heartbeat = message.get_msg_type() == MessageType::MsgHeartbeat;
        if !is_heartbeat || message.commit <= self.commit_index() {
            return Ok(());
        }

        // The leader sends the index `message.commit` only after this member has confirmed that
        // entry in `message.term`. So data was lost if this member does not know that term, or if
        // its log is too short.
        let term = self.term();
        let last_index = self.raw.raft.raft_log.last_index();
        let has_lost_term = message.term > term;
        let has_lost_entries = message.term == term && message.commit > last_index;
        if has_lost_term || has_lost_entries {
            return Err(StoreError::Damaged(format!(
                "the store is an earlier copy, or its disk has lost writes: it ends at entry \
                 {last_index} in term {term}, but had acknowledged entry {} in term {} to the \
                 leader",
                message.commit, message.term
            )));
        }
        Ok(())
    }

    /// Makes the election timeout deterministic, so that a simulation can be repeated. Raft picks a
    /// random timeout whenever its role or term changes. This function replaces that timeout with a
    /// hash of the seed, the member's id and the term.
    fn set_election_timeout_from_seed(&mut self) {
        let raft = &mut self.raw.raft;
        let mut hash = self.seed;
        for part in [raft.id, raft.term] {
            hash = (hash ^ part).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        }

        let range_size = (MAX_CAMPAIGN_STEPS - MIN_CAMPAIGN_STEPS) as u64;
        let extra_steps = ((hash >> 32) % range_size) as usize;
        raft.set_randomized_election_timeout(MIN_CAMPAIGN_STEPS + extra_steps);
    }

    /// Proposes a log entry that contains `data`. Fails unless this member is the leader.
    pub(crate) fn propose(&mut self, data: Bytes) -> Result<(), ProposalDropped> {
        self.propose_entry(Entry { data, ..Entry::default() })
    }

    /// Proposes a membership change. Fails unless this member is the leader and no other change is
    /// in progress.
    pub(crate) fn propose_change(
        &mut self,
        proposal: &MembershipProposal,
        change: &ConfChangeV2,
    ) -> Result<(), ProposalDropped> {
        if self.raw.raft.has_pending_conf() {
            return Err(ProposalDropped("another change of members is under way".into()));
        }

        // Build the log entry. Its `data` field has the change in Raft's format, and its `context`
        // field has the same change in Skiff's own format.
        let data = change.write_to_bytes().map_err(|error| ProposalDropped(error.to_string()))?;
        let mut entry =
            Entry { data: data.into(), context: proposal.encode().into(), ..Entry::default() };
        entry.set_entry_type(EntryType::EntryConfChangeV2);
        self.propose_entry(entry)
    }

    fn propose_entry(&mut self, entry: Entry) -> Result<(), ProposalDropped> {
        // Refuse the proposal on a follower. Raft would forward it to the leader, but nobody would
        // notice if that message were lost. So Skiff forwards proposals itself, with retries.
        if !self.is_raft_leader() {
            return Err(ProposalDropped(
                "this member is not the leader of the store's Raft group".into(),
            ));
        }

        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.raw.raft.id;
        message.set_entries(vec![entry].into());
        self.raw.raft.step(message).map_err(|error| ProposalDropped(error.to_string()))
    }

    /// Asks Raft for the log index that must be applied before a read is up to date. Raft silently
    /// drops the query until a leader has committed an entry in its term, so the caller must retry.
    pub(crate) fn read_index(&mut self, context: Vec<u8>) {
        self.raw.read_index(context);
    }

    /// Whether [`RaftNode::send_messages_and_save_entries`] has work to do.
    pub(crate) fn has_ready(&self) -> bool {
        self.raw.has_ready()
    }

    /// Handles one `Ready`: the messages, entries and state changes that Raft has collected.
    pub(crate) fn send_messages_and_save_entries(
        &mut self,
        handler: &mut impl RaftIoCallbacks<L>,
    ) -> Result<RaftOutputToApply, LogError> {
        let mut output = RaftOutputToApply::default();
        let mut ready = self.raw.ready();

        // First send the leader's messages to the followers. A leader may send new entries before
        // it has saved them, because its messages do not claim that the entries are on its own
        // disk.
        self.save_commit_of_voter_removal(ready.committed_entries())?;
        for message in ready.take_messages() {
            handler.send(message);
        }

        // Persist the snapshot, the entries and the hard state (the term and the vote). If
        // only the commit index has changed, no sync is needed.
        let hard_state = self.raw.raft.hard_state();
        if !ready.snapshot().is_empty() {
            let metadata = ready.snapshot().get_metadata();
            let position = LogPosition { index: metadata.index, term: metadata.term };
            let store = self.raw.mut_store();
            store.members = handler.restore_snapshot(&mut store.log, position, &hard_state)?;
            output.restored = Some(position);
        }
        if ready.must_sync() {
            handler.before_log_sync();
            self.raw.mut_store().log.append(ready.entries(), &hard_state)?;
            handler.after_log_sync();
        }

        // Now that the data is on disk, send the votes and the confirmations of appended entries.
        // Their receivers rely on this member never forgetting that data.
        for message in ready.take_persisted_messages() {
            handler.send(message);
        }
        output.reads = ready.take_read_states();

        // Finally, collect the committed entries for the caller. Saving the new entries may have
        // committed more of them, so ask Raft again. The new commit index is saved only with the
        // next write. If the member crashes before that, Raft determines the index again.
        output.committed = ready.take_committed_entries();
        let mut light_ready = self.raw.advance_append(ready);
        self.save_commit_of_voter_removal(light_ready.committed_entries())?;
        for message in light_ready.take_messages() {
            handler.send(message);
        }
        output.committed.extend(light_ready.take_committed_entries());
        Ok(output)
    }

    /// Handles a special case of a Raft group that has exactly two voters. If one of the
    /// `committed` entries removes a voter, saves the commit index to disk immediately. Otherwise,
    /// after a crash, the remaining voter would need the removed voter to commit that entry again.
    fn save_commit_of_voter_removal(&mut self, committed: &[Entry]) -> Result<(), LogError> {
        let RaftStorage { log, members, .. } = self.raw.mut_store();
        let removal = committed.iter().find(|entry| removes_one_of_two_voters(entry, members));
        let Some(removal) = removal else { return Ok(()) };
        if removal.index <= log.hard_state().commit {
            return Ok(());
        }

        // Save only the new commit index. The committed entry itself is already in the log on disk.
        let hard_state = HardState { commit: removal.index, ..log.hard_state() };
        log.append(&[], &hard_state)
    }

    /// Tells Raft that all log entries up to `index` have been applied.
    pub(crate) fn report_applied_index(&mut self, index: u64) {
        self.raw.mut_store().applied = index;
        self.raw.advance_apply_to(index);

        // A new leader may act for the cluster once it has applied an entry of its own term.
        let term = self.raw.raft.term;
        if self.is_raft_leader()
            && self.applied_own_term != term
            && self.raw.store().log.term(index).is_ok_and(|entry_term| entry_term == term)
        {
            self.applied_own_term = term;
        }
    }

    /// Applies a committed log entry that changes the group's members.
    pub(crate) fn apply_membership_change(
        &mut self,
        entry: &Entry,
    ) -> Result<MembershipChangeOutcome, LogError> {
        let damaged = |error: &dyn std::fmt::Display| {
            let index = entry.index;
            LogError::Damaged(format!(
                "cannot apply the membership change in entry {index}: {error}"
            ))
        };
        if entry.get_entry_type() != EntryType::EntryConfChangeV2 {
            return Err(damaged(&"Skiff does not write entries of this type"));
        }

        // Decode the requested change from the entry's `context`. The context is empty if Raft
        // wrote the entry itself, as the second step of replacing a voter.
        let members = self.raw.store().members.clone();
        let proposal = if entry.context.is_empty() {
            None
        } else {
            Some(MembershipProposal::decode(&entry.context).map_err(|error| damaged(&error))?)
        };

        // Compute Raft's configuration change from the proposal. The entry's `data` has that change
        // too, but it may come from another machine, so it is never parsed. All members compute
        // from the same state, so either all of them refuse the change, or none does.
        let conf_change = match &proposal {
            None => ConfChangeV2::default(),
            Some(requested) => match members.plan_change(requested.change.clone()) {
                Ok((_, conf_change)) => conf_change,
                Err(refusal) => {
                    let refused = Some(refusal);
                    return Ok(MembershipChangeOutcome { members, proposal, refused });
                }
            },
        };

        // Change Raft's configuration, and update Skiff's list of members to match it.
        let conf_state =
            self.raw.apply_conf_change(&conf_change).map_err(|error| damaged(&error))?;
        let change = proposal.as_ref().map(|proposal| &proposal.change);
        let members = members.after_conf_change(&conf_state, change);
        self.raw.mut_store().members = members.clone();
        self.set_election_timeout_from_seed();
        Ok(MembershipChangeOutcome { members, proposal, refused: None })
    }

    /// Returns the current term and leader, as far as this member knows.
    pub(crate) fn leadership(&self) -> Leadership {
        let raft = &self.raw.raft;
        let leader = if raft.leader_id == INVALID_ID { None } else { Some(raft.leader_id) };
        let is_leader = self.is_raft_leader() && self.applied_own_term == raft.term;
        Leadership { term: raft.term, leader, is_leader }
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

    /// Returns the highest log index that this member knows to be committed.
    pub(crate) fn commit_index(&self) -> u64 {
        self.raw.raft.raft_log.committed
    }

    /// Returns each follower's id with its match index. The follower's log matches the leader's log
    /// up to that index. The list is sorted by id. It is empty if this member is not the leader.
    pub(crate) fn follower_match_indexes(&self) -> Vec<(u64, u64)> {
        if !self.is_raft_leader() {
            return Vec::new();
        }

        let mut followers = Vec::new();
        for (&id, progress) in self.raw.raft.prs().iter() {
            if id != self.raw.raft.id {
                followers.push((id, progress.matched));
            }
        }
        followers.sort_unstable();
        followers
    }

    /// Returns whether this member is the leader and waits for the member `id` to install a
    /// snapshot.
    pub(crate) fn is_sending_snapshot(&self, id: u64) -> bool {
        if !self.is_raft_leader() {
            return false;
        }
        let progress = self.raw.raft.prs().get(id);
        progress.is_some_and(|progress| progress.state == ProgressState::Snapshot)
    }

    /// Tells Raft that the member `id` did not receive its snapshot. Raft then offers a new
    /// snapshot.
    pub(crate) fn report_snapshot_failure(&mut self, id: u64) {
        self.raw.report_snapshot(id, SnapshotStatus::Failure);
    }

    /// Tells Raft that messages to the member `id` are being lost.
    pub(crate) fn report_unreachable(&mut self, id: u64) {
        self.raw.report_unreachable(id);
    }

    /// Starts to transfer the leadership to the member `id`.
    pub(crate) fn transfer_leadership_to(&mut self, id: u64) {
        self.raw.transfer_leader(id);
        self.set_election_timeout_from_seed();
    }

    /// Removes the log entries up to `to`. A snapshot on disk must already cover them.
    pub(crate) fn truncate_log(&mut self, to: LogPosition) -> Result<(), LogError> {
        self.raw.mut_store().log.truncate(to)
    }

    /// Removes the log entries up to `to`, and leaves no copy of them in any file.
    pub(crate) fn erase_log(&mut self, to: LogPosition) -> Result<(), LogError> {
        self.raw.mut_store().log.erase(to)
    }

    /// Returns the log, so that the caller can report its size and its last position.
    pub(crate) fn log(&self) -> &L {
        &self.raw.store().log
    }

    /// Closes the log cleanly.
    pub(crate) fn close(&mut self) -> Result<(), LogError> {
        self.raw.mut_store().log.close()
    }
}

/// Returns whether `entry` removes a voter from a group that has exactly two voters.
fn removes_one_of_two_voters(entry: &Entry, members: &Members) -> bool {
    // Only a log entry with a membership change has anything in its `context` field.
    if entry.context.is_empty() {
        return false;
    }
    let Ok(proposal) = MembershipProposal::decode(&entry.context) else { return false };
    let Change::Remove { id } = proposal.change else { return false };
    members.voters.len() == 2 && members.voters.contains(&id)
}
