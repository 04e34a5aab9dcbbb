//! Core of a member: Raft, the state machine and everything between them,
//! without a clock, a thread, a socket or randomness of its own.
//!
//! Calls report events: [`Core::tick`] (100 ms have passed), [`Core::step`] (a
//! message has arrived), [`Core::propose`], [`Core::read`], [`Core::change`]
//! (client requests). They only record them. [`Core::turn`] then does all work
//! that is possible, and passes messages and answers to [`Effects`], in order.
//! Log and saved state are behind [`LogStore`] and [`Checkpointer`]. The same
//! calls with the same seed give the same results.
//!
//! Invariants:
//!
//! - While the member runs, each ticket gets exactly one answer. After `Unavailable` a write may
//!   still take effect; after any other error it never does. The writes that are open when the
//!   member ends have an unknown outcome.
//! - A write is answered only after it is committed, applied and published, so a client reads
//!   its own writes.
//! - A proposal is applied at most once, however often it is sent.
//! - A read is answered only from a state that holds every write acknowledged before it.
//! - The log is truncated only up to a position that a durable snapshot covers.
//!
//! `proposals` tracks writes until they are committed, and proposes lost ones
//! again. `reads` asks Raft whether a read is current. `snapshots` transfers
//! the state to a member that is too far behind, `log_retention` decides how
//! much log is kept for slower ones. `membership` changes the group, `rewrite`
//! replaces the files for a new key. `liveness` notes the peers' signs of life, and
//! `timing` fits the election time-out to them. `scripts/` shows all of this in transcripts.
//!
//! An error from a turn is final: the caller drops the core and ends the
//! process.

mod id_set;
mod liveness;
mod log_retention;
mod membership;
mod proposals;
mod reads;
mod rewrite;
pub(crate) mod snapshots;
#[cfg(test)]
mod tests;
pub(crate) mod timing;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raft::eraftpb::{Entry, EntryType, HardState, Message, MessageType};

use crate::checkpointer::Checkpointer;
use crate::encryption::Cipher;
use crate::log::{LogError, LogStore, Position};
use crate::members::{Contact, Members};
use crate::messages::peer::{PeerMessage, is_sent_to_peers};
use crate::raft_node::{RaftNode, ReadyHandler, ReadyOutput};
use crate::state::{Meta, encode_meta};
use crate::state_machine::StateMachine;
use crate::types::{Committed, Event, Leadership, StoreError};
use crate::view::{Applied, Shared, Snapshot};
use crate::wire;
use liveness::LastContact;
use log_retention::LogRetention;
use proposals::Proposals;
use reads::Reads;
use snapshots::{IncomingSnapshot, OutgoingSnapshots, ReceivedSnapshot};
use timing::{Timing, ticks_of};

pub(crate) const TICK: Duration = Duration::from_millis(100);

/// Election time-outs without a leader after which requests fail at once.
/// Clients may find a leader through another member.
const LEADERLESS_TIMEOUTS: u64 = 3;

/// Identifies a request until it is answered.
pub(crate) type Ticket = u64;

/// Result of a successful request.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Done {
    /// The transaction is durable and applied.
    Committed(Committed),
    /// The published state holds everything acknowledged before the request.
    Readable,
    /// The group has changed; id of the member that was added, changed or
    /// removed.
    Changed(u64),
    /// No file from before the request is left.
    Rewritten,
}

/// Receives the effects of a core, in order.
pub(crate) trait Effects {
    /// Monotonic time since some start. It measures the age of history and
    /// the duration of syncs.
    fn now(&self) -> Duration;

    /// Sends a message, or loses it.
    fn send(&mut self, to: u64, message: PeerMessage);

    /// Answers a request. Each gets one answer.
    fn answer(&mut self, ticket: Ticket, result: Result<Done, StoreError>);
}

pub(crate) struct CoreParts<L> {
    pub(crate) member: u64,
    /// Number that no other run of any member has. It distinguishes this run's
    /// batches from those of earlier runs in the same log.
    pub(crate) run: u64,
    /// Seed of the election timeouts.
    pub(crate) seed: u64,
    /// The least election time-out.
    pub(crate) election_timeout: Duration,
    /// Ticks until a request without an answer from the group fails.
    pub(crate) timeout_ticks: u64,
    /// Address and name of this member, if it has peers.
    pub(crate) contact: Option<Contact>,
    pub(crate) log: L,
    pub(crate) machine: StateMachine,
    pub(crate) applied: Applied,
    pub(crate) checkpointer: Box<dyn Checkpointer>,
    /// Bytes of log that a group keeps for slow followers although a saved
    /// state covers them.
    pub(crate) kept_log_bytes: u64,
    pub(crate) cipher: Arc<Cipher>,
    /// The applied state as published to readers and watches.
    pub(crate) shared: Arc<Shared>,
}

/// A member of the group.
pub(crate) struct Core<L: LogStore> {
    member: u64,
    node: RaftNode<L>,
    machine: StateMachine,
    applied: Applied,
    checkpointer: Box<dyn Checkpointer>,
    retention: LogRetention,
    cipher: Arc<Cipher>,
    shared: Arc<Shared>,
    contact: Option<Contact>,
    /// Ticks since the start.
    ticks: u64,
    timing: Timing,
    /// Elections that this member has seen since the last working term.
    elections: u64,
    /// See [`CoreParts::timeout_ticks`].
    timeout_ticks: u64,
    proposals: Proposals,
    reads: Reads,
    outgoing: OutgoingSnapshots,
    incoming: Option<IncomingSnapshot>,
    received: Option<ReceivedSnapshot>,
    leadership: Leadership,
    /// Tick since which there is no leader.
    leaderless_since: Option<u64>,
    /// Tick of the last message from a leader.
    leader_heard_at: u64,
    /// The last sign of life of each other member.
    peers: BTreeMap<u64, LastContact>,
    /// This member was removed from the group; it or another member has applied
    /// that change.
    removed: bool,
    /// A leader's evidence that the log has lost entries; the next turn fails with it.
    damage: Option<StoreError>,
    /// The voter whose message has shown this sole voter to be an earlier copy.
    pub(crate) outdated_by: Option<u64>,
    /// Tick of the last change of the group that this member proposed by
    /// itself.
    own_change_at: Option<u64>,
    /// Requests to rewrite the files, with the position that was applied at their time.
    rewrites: Vec<(Ticket, Position)>,
    outbox: Vec<(u64, PeerMessage)>,
    answers: Vec<(Ticket, Result<Done, StoreError>)>,
}

impl<L: LogStore> Core<L> {
    /// Restores a member from its log and its saved state.
    pub(crate) fn new(parts: CoreParts<L>) -> Result<Self, StoreError> {
        let CoreParts { member, log, applied, .. } = parts;
        let node = RaftNode::new(member, log, applied.position.index, &applied.members, parts.seed)
            .map_err(fatal)?;
        let removed = applied.members.has_removed(member);
        Ok(Self {
            member,
            node,
            machine: parts.machine,
            retention: LogRetention::new(parts.kept_log_bytes, applied.position),
            applied,
            checkpointer: parts.checkpointer,
            cipher: parts.cipher,
            shared: parts.shared,
            contact: parts.contact,
            ticks: 0,
            timing: Timing::new(parts.election_timeout),
            elections: 0,
            timeout_ticks: parts.timeout_ticks,
            proposals: Proposals::new(parts.run),
            reads: Reads::new(parts.run),
            outgoing: OutgoingSnapshots::default(),
            incoming: None,
            received: None,
            leadership: Leadership::default(),
            leaderless_since: Some(0),
            leader_heard_at: 0,
            peers: BTreeMap::new(),
            removed,
            damage: None,
            outdated_by: None,
            own_change_at: None,
            rewrites: Vec::new(),
            outbox: Vec::new(),
            answers: Vec::new(),
        })
    }

    /// Applies the log, and campaigns if this member is the only voter. On
    /// return a group of one has a leader and has noted its address.
    pub(crate) fn start(&mut self, effects: &mut impl Effects) -> Result<(), StoreError> {
        self.publish_log_end();
        // Raft does not campaign while it has a change of members to apply.
        self.turn(effects)?;
        if self.applied.members.voters == [self.member] && self.applied.members.is_single() {
            self.node.campaign().map_err(fatal)?;
        }
        self.turn(effects)?;
        self.propose_own_change();
        self.turn(effects)
    }

    /// Whether the core needs ticks. An idle group of one needs none.
    pub(crate) fn needs_ticks(&self) -> bool {
        let rests = self.proposals.is_empty() && self.reads.is_empty() && !self.has_own_change();
        !(self.is_alone() && self.leadership.is_leader && rests)
    }

    /// Whether there was no leader for so long that waiting for one is
    /// pointless.
    fn is_leaderless_too_long(&self) -> bool {
        let patience = LEADERLESS_TIMEOUTS * self.election_timeout();
        self.leaderless_since.is_some_and(|since| self.ticks >= since + patience)
    }

    /// The current election time-out, in ticks.
    fn election_timeout(&self) -> u64 {
        #[cfg(test)]
        if crate::sim::planted::is_planted(crate::sim::planted::Bug::FixedTimeout) {
            return ticks_of(timing::DEFAULT_ELECTION_TIMEOUT);
        }
        self.timing.timeout(self.ticks, self.failed_elections())
    }

    /// The tick at which a new request fails.
    fn deadline(&self) -> u64 {
        self.ticks + timing::request_timeout(self.timeout_ticks, self.election_timeout())
    }

    /// Number of elections before the present one that have not led to a committed entry. A
    /// member without a quorum begins no term, so an outage of the others adds none.
    fn failed_elections(&self) -> u64 {
        self.elections.saturating_sub(1)
    }

    /// Whether this member has applied an entry of the present term, so that its election is over.
    fn has_working_term(&self) -> bool {
        self.applied.position.term == self.node.term()
    }

    /// Whether the group has no other member, not even a learner.
    fn is_alone(&self) -> bool {
        let members = self.members();
        members.is_single() && members.learners.is_empty()
    }

    /// Notes that a [`TICK`] has passed.
    pub(crate) fn tick(&mut self) {
        // Raft sends heartbeats, or starts an election.
        self.ticks += 1;
        self.node.tick(self.election_timeout());

        // Messages may be lost: repeat them, and fail the requests that have timed out.
        self.retry_proposals();
        self.retry_reads();
        self.retry_snapshots();

        // Keep the membership current.
        self.propose_own_change();
        self.query_membership();

        // Publish the followers' progress. Revisions age only while the group can write.
        *self.shared.followers.lock() = self.followers();
        let elapsed = self.timing.take_elapsed();
        // A learner keeps its leader's name through any outage.
        let is_led = self.leadership.leader.is_some()
            && self.ticks < self.leader_heard_at + self.election_timeout();
        if self.has_working_term() && (self.leadership.is_leader || is_led) {
            self.shared
                .ages
                .lock()
                .advance(elapsed * TICK.as_millis() as u64, self.machine.revision());
        }
    }

    /// Takes a message from another member.
    pub(crate) fn step(&mut self, from: u64, message: PeerMessage) {
        match message {
            PeerMessage::Raft(message) if !is_sent_to_peers(message.get_msg_type()) => {}
            PeerMessage::Raft(message) if self.is_unknown_voter(from, message.get_msg_type()) => {
                self.outdated_by = Some(from);
                self.damage = Some(StoreError::Damaged(format!(
                    "the store is an earlier copy, from before member {from} got its vote"
                )));
            }
            PeerMessage::Raft(message) => {
                self.note_message(from, &message);
                if is_from_leader(message.get_msg_type()) {
                    self.leader_heard_at = self.ticks;
                }
                if message.get_msg_type() == MessageType::MsgSnapshot {
                    // Raft gets this message only after the snapshot's records have arrived.
                    self.on_snapshot_offer(from, *message);
                } else if let Err(damage) = self.node.check_heartbeat(&message) {
                    self.damage = Some(damage);
                } else {
                    self.node.step(*message);
                }
            }
            PeerMessage::Forward(forward) => self.on_forward(from, forward),
            PeerMessage::Refused { seq, refusal } => self.fail_change(seq, refusal),
            PeerMessage::Pull { position, after } => self.on_pull(from, position, after),
            PeerMessage::Chunk { position, after, records, last } => {
                self.on_chunk(from, position, after, records, last);
            }
            PeerMessage::MembershipQuery => self.on_membership_query(from),
            PeerMessage::Removed { position } => self.on_removed(from, position),
        }
    }

    /// Does all work that is possible now.
    pub(crate) fn turn(&mut self, effects: &mut impl Effects) -> Result<(), StoreError> {
        if let Some(damage) = &self.damage {
            return Err(damage.clone());
        }

        // Save, replicate and apply. A new leader makes more work, because proposals are resent.
        loop {
            while self.node.has_ready() {
                let mut context = ReadyContext {
                    effects: &mut *effects,
                    member: self.member,
                    applied: &self.applied,
                    machine: &self.machine,
                    shared: &self.shared,
                    checkpointer: &mut *self.checkpointer,
                    outgoing: &mut self.outgoing,
                    received: &mut self.received,
                    ticks: self.ticks,
                    timing: &mut self.timing,
                    sync_began: Duration::ZERO,
                    failed: Vec::new(),
                };
                let ready = self.node.handle_ready(&mut context).map_err(fatal)?;
                let failed = context.failed;
                self.publish_log_end();
                self.apply_ready(ready, effects)?;
                failed.into_iter().for_each(|id| self.node.snapshot_failed(id));
            }
            self.follow_leadership();
            if !self.node.has_ready() {
                break;
            }
        }

        // Send the messages and answers that do not come from Raft.
        for (to, message) in self.outbox.drain(..) {
            effects.send(to, message);
        }
        for (ticket, answer) in self.answers.drain(..) {
            effects.answer(ticket, answer);
        }

        // Start a checkpoint if one is due, and drop the log that a finished one covers.
        let log_bytes = self.node.log().bytes();
        let state_bytes = self.machine.bytes();
        let covered = self.checkpointer.follow(state_bytes, log_bytes, self.applied.position)?;
        if let Some(covered) = covered {
            let kept = self.retention.cut(covered);
            let cut = if self.is_alone() { covered } else { kept };
            self.node.truncate(cut).map_err(fatal)?;
            self.shared.counters.snapshot_index.store(covered.index, Ordering::Relaxed);
        }
        self.finish_rewrite(effects)?;

        // Publish the metrics, and stop if the group has removed this member.
        self.shared.counters.log_bytes.store(self.node.log().bytes(), Ordering::Relaxed);
        self.shared.counters.election_ticks.store(self.election_timeout(), Ordering::Relaxed);
        if self.removed {
            // A closed log needs no repair, however often a service starts this member again.
            let _ = self.node.close();
            return Err(StoreError::Removed);
        }
        Ok(())
    }

    /// Saves the state and closes the log cleanly.
    pub(crate) fn close(&mut self) -> Result<(), StoreError> {
        self.checkpointer.close()?;
        self.node.close().map_err(fatal)
    }

    /// Applies committed entries, publishes the new state and answers requests.
    fn apply_ready(
        &mut self,
        ready: ReadyOutput,
        effects: &mut impl Effects,
    ) -> Result<(), StoreError> {
        // A snapshot comes first, because the entries continue from it.
        if let Some(position) = ready.restored {
            self.install_snapshot(position);
        }

        // Apply the committed entries, publish the new state, and answer the writes.
        if !ready.committed.is_empty() {
            let mut answers = Vec::new();
            let mut events = Vec::new();
            for entry in &ready.committed {
                self.apply(entry, &mut answers, &mut events)?;
                self.checkpointer.note(entry.data.len() as u64);
                self.retention.note(self.applied.position, entry.data.len() as u64);
            }
            self.publish(events, effects.now(), false);
            self.node.advance_apply(self.applied.position.index);
            self.shared.counters.transactions.fetch_add(answers.len() as u64, Ordering::Relaxed);
            // Answers follow the publication, so that clients read their own
            // writes.
            for (ticket, answer) in answers {
                effects.answer(ticket, answer);
            }
        }

        // Answer the reads whose index is applied now.
        self.reads.confirm(ready.reads);
        for ticket in self.reads.take_readable(self.applied.position.index) {
            effects.answer(ticket, Ok(Done::Readable));
        }
        // Reads that arrived during the last query need another one.
        self.send_read_index();
        self.send_waiting();
        Ok(())
    }

    /// Applies one committed entry, and collects its answers and events.
    fn apply(
        &mut self,
        entry: &Entry,
        answers: &mut Vec<(Ticket, Result<Done, StoreError>)>,
        events: &mut Vec<Vec<Arc<Event>>>,
    ) -> Result<(), StoreError> {
        let before = self.applied.position;
        self.applied.position = Position { index: entry.index, term: entry.term };
        // The first entry of a term proves that the open proposals of earlier terms are lost.
        if entry.term > before.term {
            self.retry_lost_before(entry.term);
        }
        match entry.get_entry_type() {
            EntryType::EntryNormal => {}
            EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                return self.apply_change(entry, answers);
            }
        }
        // A new leader begins its term with an empty entry.
        if entry.data.is_empty() {
            return Ok(());
        }
        let batch = wire::decode_batch(&entry.data, &self.cipher)
            .map_err(|error| StoreError::Damaged(format!("log entry {}: {error}", entry.index)))?;
        // Every member applies the batch. Only the one that proposed it has tickets to answer.
        let mut tickets = self.proposals.committed(batch.origin, batch.seq).into_iter();
        for txn in batch.txns {
            let answer = self.machine.apply_in_term(txn, entry.term).map(|outcome| {
                if !outcome.events.is_empty() {
                    events.push(outcome.events);
                }
                Done::Committed(outcome.committed)
            });
            if let Some(ticket) = tickets.next() {
                answers.push((ticket, answer));
            }
        }
        Ok(())
    }

    /// Publishes the applied state. After a snapshot the history starts over.
    fn publish(&mut self, events: Vec<Vec<Arc<Event>>>, now: Duration, after_snapshot: bool) {
        let revision = self.machine.revision();
        let changed = !Arc::ptr_eq(&self.shared.view.read().applied.members, &self.applied.members);
        {
            let mut view = self.shared.view.write();
            for events in events {
                view.history.push(events, now);
            }
            if after_snapshot {
                view.history.drop_through(revision);
            }
            view.snapshot = Snapshot::new(self.machine.entries().clone(), revision);
            view.digest = self.machine.digest();
            view.bytes = self.machine.bytes();
            view.applied = self.applied.clone();
        }
        self.shared.announce(revision);
        if changed {
            self.shared.members_tx.send_modify(|count| *count += 1);
        }
    }

    /// Publishes the position of the last entry, committed or not.
    fn publish_log_end(&self) {
        let log = self.node.log();
        let counters = &self.shared.counters;
        counters.last_index.store(log.last_index(), Ordering::Relaxed);
        counters.last_term.store(log.term(log.last_index()).unwrap_or(0), Ordering::Relaxed);
    }

    /// Publishes a change of term or leader, and sends the open requests to the new leader.
    fn follow_leadership(&mut self) {
        if self.has_working_term() {
            self.elections = 0;
        }
        let leadership = self.node.leadership();
        if leadership == self.leadership {
            return;
        }
        let before = std::mem::replace(&mut self.leadership, leadership);
        self.shared.leadership_tx.send_replace(leadership);
        if before.leader.is_some() != leadership.leader.is_some() {
            self.leaderless_since = leadership.leader.is_none().then_some(self.ticks);
        }
        if before.term != leadership.term && before.term != 0 && leadership.leader.is_none() {
            self.elections += 1;
            if self.failed_elections() > 1 {
                let timeout = TICK * self.election_timeout() as u32;
                tracing::warn!(?timeout, "elections fail; a master's disk or link may be slow");
            }
        }
        if (before.term, before.leader) != (leadership.term, leadership.leader) {
            self.retry_proposals();
            self.retry_reads();
        }
        if !self.node.is_raft_leader() {
            self.outgoing.clear();
        }
    }
}

impl<L: LogStore> std::fmt::Debug for Core<L> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Core")
            .field("member", &self.member)
            .field("ticks", &self.ticks)
            .field("proposals", &self.proposals)
            .field("reads", &self.reads)
            .finish_non_exhaustive()
    }
}

/// Parts of the core that one `Ready` uses.
struct ReadyContext<'a, O> {
    effects: &'a mut O,
    member: u64,
    applied: &'a Applied,
    machine: &'a StateMachine,
    shared: &'a Shared,
    checkpointer: &'a mut dyn Checkpointer,
    outgoing: &'a mut OutgoingSnapshots,
    received: &'a mut Option<ReceivedSnapshot>,
    ticks: u64,
    timing: &'a mut Timing,
    sync_began: Duration,
    /// Members to which no snapshot can be sent now.
    failed: Vec<u64>,
}

impl<L: LogStore, O: Effects> ReadyHandler<L> for ReadyContext<'_, O> {
    fn send(&mut self, mut message: Message) {
        let to = message.to;
        if message.get_msg_type() == MessageType::MsgSnapshot {
            // Raft names only a position. The state there is kept for the follower to pull.
            let position = snapshots::position(&message);
            if position != self.applied.position {
                self.failed.push(to);
                return;
            }
            let meta = Meta::of(self.machine, self.applied.clone(), self.machine.revision());
            message.mut_snapshot().data = encode_meta(&meta).into();
            self.outgoing.begin(to, position, self.machine.entries().clone(), self.ticks);
        }
        debug_assert_ne!(to, self.member);
        self.effects.send(to, PeerMessage::Raft(Box::new(message)));
    }

    fn syncing(&mut self) {
        self.sync_began = self.effects.now();
    }

    fn synced(&mut self) {
        let took = self.effects.now().saturating_sub(self.sync_began);
        self.shared.counters.synced(took);
        self.timing.note_sync(self.ticks, ticks_of(took));
    }

    fn restore(
        &mut self,
        log: &mut L,
        position: Position,
        hard_state: &HardState,
    ) -> Result<Members, LogError> {
        let received = self
            .received
            .as_ref()
            .filter(|received| received.meta.applied.position == position)
            .ok_or_else(|| LogError::Damaged("a snapshot without its content".into()))?;
        let failure =
            |error: StoreError| LogError::Io { doing: "replaced", reason: error.to_string() };
        // Save the snapshot, reset the log, then make the snapshot current. After a crash in
        // between, the next start completes these steps.
        self.checkpointer.receive(&received.meta, received.machine.entries()).map_err(failure)?;
        log.reset(position, hard_state)?;
        self.checkpointer.adopt().map_err(failure)?;
        Ok(received.meta.applied.members.as_ref().clone())
    }
}

/// Whether only leaders send this kind of message.
fn is_from_leader(kind: MessageType) -> bool {
    matches!(kind, MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot)
}

fn fatal(error: LogError) -> StoreError {
    match error {
        LogError::Damaged(_) => StoreError::Damaged(error.to_string()),
        LogError::Io { .. } => StoreError::Disk(error.to_string()),
    }
}
