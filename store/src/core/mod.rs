//! The core of a Raft member: Raft, the state machine, and the logic that connects them.
//!
//! The hardest bugs of a distributed system depend on timing, and are difficult to reproduce.
//! Therefore the core has no clock, thread, socket or randomness of its own. The same calls with
//! the same seed always give the same results, so a test can simulate a whole group.
//!
//! The caller uses the core in two phases:
//!
//! 1. It reports what has happened. These calls only record their input:
//!    - [`RaftMemberCore::tick`] means that 100 ms have passed.
//!    - [`RaftMemberCore::receive_peer_message`] delivers a message from another member.
//!    - [`RaftMemberCore::propose`], [`RaftMemberCore::queue_client_reads`] and
//!      [`RaftMemberCore::propose_membership_change`] deliver the requests of clients.
//! 2. It calls [`RaftMemberCore::process_pending_work`]. This call does all the work that is
//!    possible now, and passes the resulting messages and answers to [`RaftMemberEffects`], in
//!    order. One such call is a *turn*.
//!
//! The core reaches the disk only through the traits [`LogStore`] and [`Checkpointer`].
//!
//! Invariants:
//!
//! - Each request has a *ticket*, and gets exactly one answer while the member runs. After the
//!   error `Unavailable`, a write may still take effect. After any other error, it never does. If
//!   the member stops, the outcome of its unanswered writes is unknown.
//! - A write is answered only after it is committed, applied and published, so that a client can
//!   read its own writes.
//! - A proposal is applied at most once, even if it is sent several times.
//! - A read is answered only from a state that contains every write that was acknowledged before
//!   the read.
//! - The log is truncated only up to a position that a snapshot on disk covers.
//!
//! | Module | Task |
//! |---|---|
//! | `proposals` | tracks writes until they are committed, and proposes lost writes again |
//! | `reads` | asks Raft when the local state is new enough for a read |
//! | `ready` | sends and saves what Raft has collected |
//! | `leadership` | reacts to elections |
//! | `snapshots` | transfers the state to a member that is too far behind |
//! | `log_retention` | decides how much of the log is kept for slow members |
//! | `membership` | adds and removes members |
//! | `rewrite` | replaces the files after the encryption key has changed |
//! | `liveness` | records when each peer was last heard |
//! | `timing` | adapts the election timeout to slow disks and peers |
//!
//! The transcripts in `scripts/` show these parts at work.
//!
//! An error from a turn is final. The caller must drop the core and exit the process.

mod id_set;
mod leadership;
mod liveness;
mod log_retention;
mod membership;
mod proposals;
mod reads;
mod ready;
mod rewrite;
pub(crate) mod snapshots;
#[cfg(test)]
mod tests;
pub(crate) mod timing;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raft::eraftpb::{Entry, EntryType, Message, MessageType};

use crate::checkpointer::Checkpointer;
use crate::disk_error::DiskError;
use crate::encryption::Cipher;
use crate::log::{LogError, LogPosition, LogStore};
use crate::members::{Contact, Members};
use crate::messages::peer::{PeerMessage, is_sent_to_peers};
use crate::raft_node::{RaftNode, RaftOutputToApply};
use crate::state_machine::StateMachine;
use crate::types::{Committed, Event, Leadership, StoreError};
use crate::view::{AppliedLogState, SharedStoreState, Snapshot};
use crate::wire;
use liveness::LastContact;
use log_retention::LogRetention;
use proposals::PendingRaftProposals;
use reads::PendingClientReads;
use snapshots::{IncomingSnapshot, OutgoingSnapshots, ReceivedSnapshot};
use timing::AdaptiveElectionTimeout;

/// The duration of one tick of Raft's clock.
pub(crate) const TICK: Duration = Duration::from_millis(100);

/// A number that identifies a client's request until the request is answered.
pub(crate) type Ticket = u64;

/// The id of a client's request, together with the result that the client will receive.
type Answer = (Ticket, Result<RequestOutcome, StoreError>);

/// The result of a successful request.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum RequestOutcome {
    /// The transaction is durable and applied.
    Committed(Committed),
    /// The read may now be served. This member's data contains every write that was acknowledged
    /// before the read began.
    Readable,
    /// The group's members have changed. Contains the id of the member that was added, changed or
    /// removed.
    Changed(u64),
    /// The store's files were written again from scratch. No file from before the client's request
    /// remains.
    Rewritten,
}

/// A Raft member's logic has no clock or network of its own, and uses this trait instead. The trait
/// provides the time, sends messages to other members, and delivers answers to clients, in order.
pub(crate) trait RaftMemberEffects {
    /// Returns the monotonic time since an arbitrary start. The Raft member uses it to measure the
    /// age of watch events and the duration of disk syncs.
    fn now(&self) -> Duration;

    /// Sends a message to another member. The message may be lost.
    fn send(&mut self, to: u64, message: PeerMessage);

    /// Delivers the result of a request to its client. It is called once for each ticket.
    fn answer_client_request(&mut self, ticket: Ticket, result: Result<RequestOutcome, StoreError>);
}

/// The settings and the loaded state for creating a [`RaftMemberCore`].
pub(crate) struct RaftMemberSetup<L> {
    /// The id of this member.
    pub(crate) member: u64,
    /// A number that is different for each start of each member's process. The process adds it to
    /// its proposed transactions, so that it can recognize them in the log.
    pub(crate) run: u64,
    /// The seed for the random part of the election timeout.
    pub(crate) seed: u64,
    /// The minimum election timeout.
    pub(crate) election_timeout: Duration,
    /// How long a client's request may wait for the Raft group before it fails, in ticks of 100 ms.
    pub(crate) timeout_ticks: u64,
    /// Address and name of this member, if it has peers.
    pub(crate) contact: Option<Contact>,
    pub(crate) log: L,
    pub(crate) machine: StateMachine,
    pub(crate) applied: AppliedLogState,
    pub(crate) checkpointer: Box<dyn Checkpointer>,
    /// Old log entries can be deleted once their data is saved in a snapshot. This many bytes of
    /// them are kept anyway. A follower that is slightly behind can then catch up without a
    /// snapshot.
    pub(crate) kept_log_bytes: u64,
    pub(crate) cipher: Arc<Cipher>,
    /// The store's current data, shared with the tasks that serve reads and watches.
    pub(crate) shared: Arc<SharedStoreState>,
}

/// One member of the Raft group, with its log, its data and its unanswered requests.
pub(crate) struct RaftMemberCore<L: LogStore> {
    /// The id of this member.
    member: u64,
    /// The Raft protocol, together with the log.
    node: RaftNode<L>,
    /// The data that results from the applied log entries.
    machine: StateMachine,
    /// The position of the last applied log entry, and the group's members at that position.
    applied: AppliedLogState,
    /// Keeps the files on disk small and up to date.
    files: Files,
    /// Encrypts and decrypts the values of log entries and snapshots.
    cipher: Arc<Cipher>,
    /// The state that readers and watches see.
    shared: Arc<SharedStoreState>,
    /// The current tick, and the timeouts that are measured in ticks.
    clock: Clock,

    /// This member's writes and membership changes that are not applied yet.
    proposals: PendingRaftProposals,
    /// This member's reads that are not answered yet.
    reads: PendingClientReads,

    /// The snapshots that this member is sending or receiving.
    snapshots: SnapshotTransfers,
    /// What this member knows about the leader and about recent elections.
    election: ElectionState,
    /// The last contact with each other member, by id.
    peers: BTreeMap<u64, LastContact>,
    /// This member's own place in the group.
    membership: OwnMembership,

    /// The evidence, if there is any, that this member's data is unusable.
    damage: Damage,
    /// The messages and answers that wait for the next turn.
    queued: QueuedOutput,
}

/// The parts of the core that save checkpoints, truncate the log and rewrite the files.
struct Files {
    /// Saves the store's keys and values to disk in the background.
    checkpointer: Box<dyn Checkpointer>,
    /// Decides how much of the log is kept for slow followers.
    retention: LogRetention,
    /// The unanswered requests to write the store's data files again. Each has the request's id,
    /// and the last applied log position at the time of the request.
    rewrites: Vec<(Ticket, LogPosition)>,
}

/// The core's logical clock, which only `RaftMemberCore::tick` advances, and the timeouts that use
/// it.
struct Clock {
    /// The number of ticks since the start.
    ticks: u64,
    /// Adapts the election timeout to slow disks and peers.
    timing: AdaptiveElectionTimeout,
    /// The configured timeout of a request, in ticks.
    request_timeout_ticks: u64,
}

/// The snapshots that are on their way from the leader to a follower that is too far behind.
#[derive(Default)]
struct SnapshotTransfers {
    /// The snapshots that this member, as the leader, has offered to its followers.
    outgoing: OutgoingSnapshots,
    /// The snapshot that this member is downloading from the leader.
    incoming: Option<IncomingSnapshot>,
    /// A completely downloaded snapshot that is not installed yet.
    received: Option<ReceivedSnapshot>,
}

/// The facts that a member uses to judge whether its group has a working leader.
struct ElectionState {
    /// The term and the leader that were last published.
    leadership: Leadership,
    /// The tick when this member began to have no known leader, or `None` if it knows one.
    leaderless_since: Option<u64>,
    /// The tick at which the last message from a leader arrived.
    leader_heard_at: u64,
    /// The number of elections since this member last applied an entry of the current term.
    recent_elections: u64,
}

/// A member's local state about its own membership. The list of all members is in [`AppliedLogState`].
struct OwnMembership {
    /// The address and name of this member, if it has peers.
    contact: Option<Contact>,
    /// Whether this member has been removed from the Raft group. It learns this from its own log or
    /// from another member.
    is_removed: bool,
    /// When this member last proposed a membership change on its own, without a client's request.
    /// The time is in ticks of 100 ms since the start.
    own_change_at: Option<u64>,
}

/// What the messages of peers have revealed about damage to this member's data.
#[derive(Default)]
struct Damage {
    /// The error that stops this member. It is set if a peer's message shows that this member's
    /// data is unusable. For example, its log may have lost entries.
    error: Option<StoreError>,
    /// This member's data may be an old copy, from the time when it was the only voter. If a
    /// message from a newer voter has proved this, the field contains that voter's id.
    outdated_by: Option<u64>,
}

/// The output that arises outside Raft. It is queued, because only a turn can use [`RaftMemberEffects`].
#[derive(Default)]
struct QueuedOutput {
    /// The messages that wait to be sent to other members, each with the id of its receiver.
    messages: Vec<(u64, PeerMessage)>,
    /// The answers that wait to be delivered to clients.
    answers: Vec<Answer>,
}

impl<L: LogStore> RaftMemberCore<L> {
    /// Restores a member from its log and its saved state.
    pub(crate) fn new(parts: RaftMemberSetup<L>) -> Result<Self, StoreError> {
        let RaftMemberSetup { member, log, applied, .. } = parts;
        let node = RaftNode::new(member, log, applied.position.index, &applied.members, parts.seed)
            .map_err(fatal_log_error)?;
        let files = Files {
            checkpointer: parts.checkpointer,
            retention: LogRetention::new(parts.kept_log_bytes, applied.position),
            rewrites: Vec::new(),
        };
        let clock = Clock {
            ticks: 0,
            timing: AdaptiveElectionTimeout::new(parts.election_timeout),
            request_timeout_ticks: parts.timeout_ticks,
        };
        let election = ElectionState {
            leadership: Leadership::default(),
            leaderless_since: Some(0),
            leader_heard_at: 0,
            recent_elections: 0,
        };
        let membership = OwnMembership {
            contact: parts.contact,
            is_removed: applied.members.has_removed(member),
            own_change_at: None,
        };
        Ok(Self {
            member,
            node,
            machine: parts.machine,
            applied,
            files,
            cipher: parts.cipher,
            shared: parts.shared,
            clock,
            proposals: PendingRaftProposals::new(parts.run),
            reads: PendingClientReads::new(parts.run),
            snapshots: SnapshotTransfers::default(),
            election,
            peers: BTreeMap::new(),
            membership,
            damage: Damage::default(),
            queued: QueuedOutput::default(),
        })
    }

    /// Applies the committed part of the log, and starts an election if this member is the only
    /// voter. If the Raft group has no other member, this member is the leader on return. Its
    /// address is then saved in the list of members.
    pub(crate) fn start(&mut self, effects: &mut impl RaftMemberEffects) -> Result<(), StoreError> {
        // Apply the log first, because Raft starts no election while a committed membership
        // change is not applied yet.
        self.publish_last_log_position();
        self.process_pending_work(effects)?;

        // The only voter needs no other votes, so it does not wait for an election timeout.
        let members: &Members = &self.applied.members;
        if members.voters == [self.member] && members.has_single_voter() {
            self.node.campaign().map_err(fatal_log_error)?;
        }
        self.process_pending_work(effects)?;

        // Tell the group if this member's address has changed.
        self.propose_address_update_or_promotion();
        self.process_pending_work(effects)
    }

    /// Returns whether the caller must call `tick`. An idle leader without other members needs no
    /// ticks.
    pub(crate) fn needs_periodic_timer(&self) -> bool {
        let is_idle = self.proposals.is_empty()
            && self.reads.is_empty()
            && !self.needs_address_update_or_promotion();
        let is_lone_leader = self.is_only_member() && self.election.leadership.is_leader;
        !(is_lone_leader && is_idle)
    }

    /// Returns the id of the peer whose message has proved this member's store to be an outdated
    /// copy, if any.
    pub(crate) fn outdated_by(&self) -> Option<u64> {
        self.damage.outdated_by
    }

    /// Returns whether the group has no other member, not even a learner.
    fn is_only_member(&self) -> bool {
        let members = self.members();
        members.has_single_voter() && members.learners.is_empty()
    }

    /// Advances this member's clock by one [`TICK`], and does the periodic work, such as heartbeats
    /// and retries.
    pub(crate) fn tick(&mut self) {
        // Let Raft send heartbeats if this member leads, or start an election if the leader is
        // silent.
        self.clock.ticks += 1;
        self.node.tick(self.election_timeout());

        // Messages may be lost, so send unanswered messages again. Also fail the requests that have
        // timed out.
        self.retry_proposals();
        self.retry_reads();
        self.retry_snapshot_transfers();

        // Propose a membership change if one is needed, and check that this member has not been
        // removed.
        self.propose_address_update_or_promotion();
        self.query_membership();

        // Share the followers' progress with other threads. Also update the record of how long ago
        // each revision was written.
        *self.shared.followers.lock() = self.followers();
        self.advance_clock_for_revision_age();
    }

    /// Records a message from another member.
    pub(crate) fn receive_peer_message(&mut self, from: u64, message: PeerMessage) {
        match message {
            PeerMessage::Raft(message) => self.step_raft(from, *message),
            PeerMessage::Forward(forward) => self.on_forwarded_proposal(from, forward),
            PeerMessage::Refused { seq, refusal } => self.fail_membership_change(seq, refusal),
            PeerMessage::Pull { position, after } => self.on_snapshot_pull(from, position, after),
            PeerMessage::Chunk { position, after, records, last } => {
                self.on_snapshot_chunk(from, position, after, records, last);
            }
            PeerMessage::MembershipQuery => self.on_membership_query(from),
            PeerMessage::Removed { position } => self.handle_own_removal_notice(from, position),
        }
    }

    /// Checks a message of the Raft protocol, and passes it to Raft.
    fn step_raft(&mut self, from: u64, message: Message) {
        // Ignore the message types that members never send to each other.
        let message_type = message.get_msg_type();
        if !is_sent_to_peers(message_type) {
            return;
        }

        // If the sender is a voter that this member does not know, the local store is outdated.
        if self.is_from_unknown_voter(from, message_type) {
            self.damage.outdated_by = Some(from);
            self.damage.error = Some(StoreError::Damaged(format!(
                "the store is an earlier copy, made before member {from} became a voter"
            )));
            return;
        }

        // Record that the sender is alive.
        self.record_peer_contact(from, &message);
        if is_from_leader(message_type) {
            self.election.leader_heard_at = self.clock.ticks;
        }

        // Raft gets a snapshot message only after the snapshot's data has been downloaded.
        if message_type == MessageType::MsgSnapshot {
            self.on_snapshot_offer(from, message);
            return;
        }

        // A leader's heartbeat says up to which entry the log is committed. If this member has lost
        // such entries, its log is damaged. In that case, record the damage instead of passing the
        // heartbeat to Raft.
        match self.node.check_heartbeat(&message) {
            Ok(()) => self.node.receive_raft_message(message),
            Err(damage) => self.damage.error = Some(damage),
        }
    }

    /// Does all the work that is possible now: saves, replicates and applies log entries, and
    /// answers clients. After an error, no method of this member may be called again.
    pub(crate) fn process_pending_work(
        &mut self,
        effects: &mut impl RaftMemberEffects,
    ) -> Result<(), StoreError> {
        if let Some(damage) = &self.damage.error {
            return Err(damage.clone());
        }

        // Save, replicate and apply log entries until Raft has no more work. If the leader has
        // changed, the clients' unanswered requests are sent to the new leader. That gives Raft new
        // work, so repeat.
        loop {
            while self.node.has_ready() {
                self.process_ready(effects)?;
            }
            self.handle_leadership_change();
            if !self.node.has_ready() {
                break;
            }
        }

        // Send the queued messages and answers, which do not come from Raft itself.
        for (to, message) in self.queued.messages.drain(..) {
            effects.send(to, message);
        }
        for (ticket, answer) in self.queued.answers.drain(..) {
            effects.answer_client_request(ticket, answer);
        }

        // Keep the files on disk small and up to date.
        self.checkpoint_and_truncate_log()?;
        self.finish_rewrite(effects)?;

        // Publish the metrics.
        let counters = &self.shared.counters;
        counters.log_bytes.store(self.node.log().size_bytes(), Ordering::Relaxed);
        counters.election_ticks.store(self.election_timeout(), Ordering::Relaxed);

        // Stop if the group has removed this member.
        if self.membership.is_removed {
            // Close the log cleanly, so that it needs no repair if a service manager keeps
            // restarting this member.
            let _ = self.node.close();
            return Err(StoreError::Removed);
        }
        Ok(())
    }

    /// Shuts this member down cleanly: saves the store's data to disk, and closes the Raft log.
    pub(crate) fn close(&mut self) -> Result<(), StoreError> {
        self.files.checkpointer.close()?;
        self.node.close().map_err(fatal_log_error)
    }

    /// Applies committed entries, publishes the new state and answers requests.
    fn apply_log_and_answer_clients(
        &mut self,
        ready: RaftOutputToApply,
        effects: &mut impl RaftMemberEffects,
    ) -> Result<(), StoreError> {
        // Install a snapshot first, because the committed entries continue from it.
        if let Some(position) = ready.restored {
            self.install_snapshot(position);
        }

        // Apply the committed entries, and answer the writes.
        if !ready.committed.is_empty() {
            self.apply_committed_entries(&ready.committed, effects)?;
        }

        // This member may now have applied enough of the log for some reads, so answer them.
        self.reads.record_read_indexes(ready.reads);
        for ticket in self.reads.take_answerable_reads(self.applied.position.index) {
            effects.answer_client_request(ticket, Ok(RequestOutcome::Readable));
        }

        // Only one query for the leader's commit index runs at a time. So send the next query now,
        // for the reads that have arrived meanwhile. Also send the writes that were not proposed
        // yet.
        self.send_read_index_query();
        self.send_unsent_proposals();
        Ok(())
    }

    /// Applies committed log entries, publishes the new state, and answers the writes.
    fn apply_committed_entries(
        &mut self,
        entries: &[Entry],
        effects: &mut impl RaftMemberEffects,
    ) -> Result<(), StoreError> {
        // Apply the entries in the order of the log.
        let mut answers = Vec::new();
        let mut events = Vec::new();
        for entry in entries {
            self.apply_entry(entry, &mut answers, &mut events)?;
            let entry_bytes = entry.data.len() as u64;
            self.files.checkpointer.record_log_growth(entry_bytes);
            self.files.retention.record_applied_entry(self.applied.position, entry_bytes);
        }

        // Show the new data to readers and watches, and tell Raft the index of the last applied log
        // entry.
        self.publish_applied_state(events, effects.now(), StateOrigin::Log);
        self.node.report_applied_index(self.applied.position.index);
        self.shared.counters.transactions.fetch_add(answers.len() as u64, Ordering::Relaxed);

        // Answer the clients only now that the new data is visible to readers, so that each client
        // can read its own write.
        for (ticket, answer) in answers {
            effects.answer_client_request(ticket, answer);
        }
        Ok(())
    }

    /// Applies one committed log entry. Appends the results for this member's clients to
    /// `answers`, and the events of each transaction to `events`.
    fn apply_entry(
        &mut self,
        entry: &Entry,
        answers: &mut Vec<Answer>,
        events: &mut Vec<Vec<Arc<Event>>>,
    ) -> Result<(), StoreError> {
        let previous_term = self.applied.position.term;
        self.applied.position = LogPosition { index: entry.index, term: entry.term };

        // This entry begins a new term. Uncommitted writes from earlier terms will never be
        // committed, so propose them again.
        if entry.term > previous_term {
            self.retry_lost_proposals(entry.term);
        }

        // Two kinds of entries contain no transactions: a membership change, and the empty entry
        // with which a new leader begins its term.
        match entry.get_entry_type() {
            EntryType::EntryNormal => {}
            EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                return self.apply_membership_entry(entry, answers);
            }
        }
        if entry.data.is_empty() {
            return Ok(());
        }

        // Decode the entry's transactions, which every member applies. Only the member that
        // proposed them has clients to answer. That member gets one request id (ticket) for each
        // transaction.
        let batch = wire::decode_batch(&entry.data, &self.cipher).map_err(|error| {
            StoreError::Damaged(format!("cannot decode log entry {}: {error}", entry.index))
        })?;
        let mut tickets =
            self.proposals.finish_committed_proposal(batch.origin, batch.seq).into_iter();
        for txn in batch.txns {
            let result = match self.machine.apply_in_term(txn, entry.term) {
                Ok(outcome) => {
                    if !outcome.events.is_empty() {
                        events.push(outcome.events);
                    }
                    Ok(RequestOutcome::Committed(outcome.committed))
                }
                Err(error) => Err(error),
            };
            if let Some(ticket) = tickets.next() {
                answers.push((ticket, result));
            }
        }
        Ok(())
    }

    /// Makes the store's current data visible to readers and watches. `events` contains one list of
    /// watch events for each transaction.
    fn publish_applied_state(
        &mut self,
        events: Vec<Vec<Arc<Event>>>,
        now: Duration,
        origin: StateOrigin,
    ) {
        let revision = self.machine.revision();
        let members_changed =
            !Arc::ptr_eq(&self.shared.view.read().applied.members, &self.applied.members);

        // Update the watch history and the readers' copy of the data under one lock, so that they
        // always match.
        {
            let mut view = self.shared.view.write();
            for txn_events in events {
                view.history.push(txn_events, now);
            }
            if origin == StateOrigin::Snapshot {
                view.history.drop_through(revision);
            }
            view.snapshot = Snapshot::new(self.machine.entries().clone(), revision);
            view.digest = self.machine.digest();
            view.bytes = self.machine.bytes();
            view.applied = self.applied.clone();
        }

        // Wake the tasks that wait for a change.
        self.shared.announce_revision(revision);
        if members_changed {
            self.shared.members_tx.send_modify(|count| *count += 1);
        }
    }

    /// Publishes the index and term of the last log entry, even if that entry is not committed yet.
    fn publish_last_log_position(&self) {
        let log = self.node.log();
        let counters = &self.shared.counters;
        counters.last_index.store(log.last_index(), Ordering::Relaxed);
        counters.last_term.store(log.term(log.last_index()).unwrap_or(0), Ordering::Relaxed);
    }

    /// Starts a checkpoint if one is due, and truncates the log if a checkpoint has finished.
    fn checkpoint_and_truncate_log(&mut self) -> Result<(), StoreError> {
        let log_bytes = self.node.log().size_bytes();
        let state_bytes = self.machine.bytes();
        let finished = self.files.checkpointer.checkpoint_if_due(
            state_bytes,
            log_bytes,
            self.applied.position,
        )?;
        let Some(checkpoint_position) = finished else { return Ok(()) };

        // If the group has other members, keep some older entries for slow followers.
        let retained_position =
            self.files.retention.choose_truncation_position(checkpoint_position);
        let truncate_to =
            if self.is_only_member() { checkpoint_position } else { retained_position };
        self.node.truncate_log(truncate_to).map_err(fatal_log_error)?;
        self.shared.counters.snapshot_index.store(checkpoint_position.index, Ordering::Relaxed);
        Ok(())
    }

    /// The store tracks how long ago each revision was written. Time counts only while the Raft
    /// group can accept writes. If the group can accept writes now, this method adds the time since
    /// the last call.
    fn advance_clock_for_revision_age(&mut self) {
        let elapsed_ticks = self.clock.timing.take_elapsed();

        // A known leader id does not prove that the leader is alive. A non-voting member keeps that
        // id after the leader has failed. So also check that a message from the leader arrived
        // recently.
        let has_live_leader = self.election.leadership.leader.is_some()
            && self.clock.ticks < self.election.leader_heard_at + self.election_timeout();
        if self.has_applied_current_term()
            && (self.election.leadership.is_leader || has_live_leader)
        {
            let elapsed_millis = elapsed_ticks * TICK.as_millis() as u64;
            self.shared.ages.lock().advance_clock(elapsed_millis, self.machine.revision());
        }
    }
}

impl<L: LogStore> std::fmt::Debug for RaftMemberCore<L> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Core")
            .field("member", &self.member)
            .field("ticks", &self.clock.ticks)
            .field("proposals", &self.proposals)
            .field("reads", &self.reads)
            .finish_non_exhaustive()
    }
}

/// Where the state that a member publishes comes from.
#[derive(PartialEq, Eq)]
enum StateOrigin {
    /// The member has applied log entries.
    Log,
    /// The member has installed the leader's snapshot. The watch history is then cleared, because
    /// it lacks the events that led to that state.
    Snapshot,
}

/// Returns whether only a leader sends messages of this type.
fn is_from_leader(kind: MessageType) -> bool {
    matches!(kind, MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot)
}

/// Converts an error of the log into the error that stops the store.
fn fatal_log_error(error: LogError) -> StoreError {
    match error {
        LogError::Damaged(_) => StoreError::Damaged(error.to_string()),
        LogError::Io { .. } => StoreError::Disk(DiskError::caused_by(&error)),
    }
}
