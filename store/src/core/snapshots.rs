//! Transfers snapshots to members that need log entries which are compacted
//! away.
//!
//! Raft's snapshot message is an offer: it names a position of the log, with a
//! summary (count, digest) of the state there. The receiving member pulls the
//! records in key order, a chunk at a time, and names the last key that it has.
//! So the transfer has no state that a lost connection could lose, and no
//! queue. When the records match the summary, the offer is given to Raft, which
//! decides whether it is still wanted.
//!
//! The leader keeps the offered state as a clone of its persistent map, which
//! costs only what is written meanwhile. It drops the state when the member
//! follows the log again, or has not pulled for a while; then Raft makes a new
//! offer.
//!
//! On a slow link a chunk takes any time, and heartbeats wait behind it in the same stream. So
//! both sides count only the ticks in which they hear from each other: if heartbeats pass while
//! the transfer stands still, a message was lost. After a slow chunk they wait for more of
//! them, because those that were held up behind it prove nothing.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use raft::eraftpb::Message;

use super::Core;
use crate::log::{LogStore, Position};
use crate::messages::peer::PeerMessage;
use crate::state::{Meta, decode_meta};
use crate::state_machine::{Entries, StateMachine};
use crate::wire;

/// Bytes of records in one chunk; a chunk has at least one record.
const CHUNK_BYTES: usize = 256 << 10;

/// Heartbeats without a chunk after which a pull is repeated.
const PULL_RETRY_HEARTBEATS: u64 = 4;

/// Answered heartbeats without a pull after which an offer fails.
const OFFER_TIMEOUT_HEARTBEATS: u64 = 15;

/// Ticks without a pull or a chunk after which a transfer with a silent peer ends: two minutes.
const TRANSFER_TIMEOUT_TICKS: u64 = 1200;

/// The wait for the other side's next pull or chunk.
struct TransferWait {
    start_tick: u64,
    /// Ticks since then in which the other side was heard.
    heartbeats: u64,
    /// Ticks of the previous wait.
    previous_wait_ticks: u64,
}

impl TransferWait {
    fn starting_at(now: u64) -> Self {
        Self { start_tick: now, heartbeats: 0, previous_wait_ticks: 0 }
    }

    fn start_next_wait(&mut self, now: u64) {
        *self = Self { previous_wait_ticks: now - self.start_tick, ..Self::starting_at(now) };
    }
}

/// Snapshots offered to other members, by member.
#[derive(Default)]
pub(super) struct OutgoingSnapshots(BTreeMap<u64, OutgoingSnapshot>);

struct OutgoingSnapshot {
    position: Position,
    entries: Entries,
    wait: TransferWait,
}

/// A snapshot that is being pulled.
pub(super) struct IncomingSnapshot {
    from: u64,
    offer: Message,
    meta: Meta,
    entries: Entries,
    wait: TransferWait,
}

/// A snapshot that was received completely.
pub(super) struct ReceivedSnapshot {
    pub(super) meta: Meta,
    pub(super) machine: StateMachine,
}

/// Log position of an offered snapshot.
pub(super) fn offered_position(message: &Message) -> Position {
    let metadata = message.get_snapshot().get_metadata();
    Position { index: metadata.index, term: metadata.term }
}

impl OutgoingSnapshots {
    pub(super) fn start_transfer(
        &mut self,
        to: u64,
        position: Position,
        entries: Entries,
        now: u64,
    ) {
        self.0.insert(
            to,
            OutgoingSnapshot { position, entries, wait: TransferWait::starting_at(now) },
        );
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}

impl<L: LogStore> Core<L> {
    /// Handles a leader's offer of a snapshot.
    pub(super) fn on_snapshot_offer(&mut self, from: u64, offer: Message) {
        let position = offered_position(&offer);
        // Raft answers by itself if this member has the entries, or the leader
        // is deposed.
        if position.index <= self.node.commit_index() || offer.term < self.node.term() {
            self.node.step(offer);
            return;
        }
        let meta = match decode_meta(&offer.get_snapshot().data) {
            Ok(meta) if meta.applied.position == position => meta,
            Ok(_) | Err(_) => {
                tracing::warn!(from, "a snapshot is offered with the summary of another one");
                return;
            }
        };
        match &mut self.incoming_snapshot {
            // The same snapshot, perhaps from another leader: continue.
            Some(incoming) if incoming.meta == meta => {
                incoming.from = from;
                incoming.offer = offer;
            }
            _ => {
                let entries = Entries::new();
                let wait = TransferWait::starting_at(self.ticks);
                self.incoming_snapshot =
                    Some(IncomingSnapshot { from, offer, meta, entries, wait });
            }
        }
        self.pull_next_chunk();
    }

    /// Requests the records after the last one that has arrived.
    fn pull_next_chunk(&mut self) {
        let Some(incoming) = &mut self.incoming_snapshot else { return };
        incoming.wait.start_next_wait(self.ticks);
        let position = incoming.meta.applied.position;
        let after = incoming.entries.get_max().map(|(key, _)| key.to_string());
        self.outbox.push((incoming.from, PeerMessage::Pull { position, after }));
    }

    /// Sends the next records to a member that pulls them.
    pub(super) fn on_snapshot_pull(
        &mut self,
        from: u64,
        position: Position,
        after: Option<String>,
    ) {
        let now = self.ticks;
        let sending =
            self.outgoing_snapshots.0.get_mut(&from).filter(|sending| sending.position == position);
        let (records, is_last_chunk) = match sending {
            None => (None, false),
            Some(sending) => {
                sending.wait.start_next_wait(now);
                let start = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
                let mut remaining_entries =
                    sending.entries.range::<_, str>((start, Bound::Unbounded));
                let mut records = Vec::new();
                let mut bytes = 0;
                let mut is_last_chunk = true;
                for (_, entry) in remaining_entries.by_ref() {
                    let Ok(record) = wire::encode_entry(entry, &self.cipher) else {
                        tracing::error!(key = %entry.key, "an entry cannot be encrypted");
                        return;
                    };
                    bytes += record.len();
                    records.push(Bytes::from(record));
                    if bytes >= CHUNK_BYTES {
                        is_last_chunk = remaining_entries.next().is_none();
                        break;
                    }
                }
                (Some(records), is_last_chunk)
            }
        };
        self.outbox
            .push((from, PeerMessage::Chunk { position, after, records, last: is_last_chunk }));
    }

    /// Takes a chunk of records.
    pub(super) fn on_snapshot_chunk(
        &mut self,
        from: u64,
        position: Position,
        after: Option<String>,
        records: Option<Vec<Bytes>>,
        is_last_chunk: bool,
    ) {
        let Some(incoming) = &mut self.incoming_snapshot else { return };
        let last_key = incoming.entries.get_max().map(|(key, _)| key.to_string());
        if incoming.from != from || incoming.meta.applied.position != position || last_key != after
        {
            // The answer to a repeated pull, or to an older offer.
            return;
        }
        let Some(records) = records else {
            // The leader has dropped it and will offer another.
            self.incoming_snapshot = None;
            return;
        };
        for record in records {
            match wire::decode_entry(&record, &self.cipher) {
                Ok(entry) => {
                    incoming.entries.insert(entry.key.clone(), Arc::new(entry));
                }
                // The checksum has matched, so another attempt would lack the same key.
                Err(error @ wire::WireError::Encryption(_)) => {
                    let why = format!("the snapshot of member {from}: {error}");
                    self.damage = Some(crate::StoreError::Damaged(why));
                    return;
                }
                Err(error) => {
                    tracing::warn!(%error, from, "a record of a snapshot cannot be decoded");
                    self.incoming_snapshot = None;
                    return;
                }
            }
        }
        if is_last_chunk { self.verify_snapshot() } else { self.pull_next_chunk() }
    }

    /// Checks the received records against the summary, and passes the offer to Raft.
    fn verify_snapshot(&mut self) {
        let Some(IncomingSnapshot { from, offer, meta, entries, .. }) =
            self.incoming_snapshot.take()
        else {
            return;
        };
        let machine = StateMachine::restore(entries, meta.revision);
        if (machine.entries().len() as u64, machine.digest()) != (meta.count, meta.digest) {
            tracing::warn!(from, "the records of a snapshot do not match its summary");
            return;
        }
        self.received_snapshot = Some(ReceivedSnapshot { meta, machine });
        // Raft installs it, or ignores it if it is outdated.
        self.node.step(offer);
    }

    /// Replaces the applied state by the received one, after log and saved
    /// state.
    pub(super) fn install_snapshot(&mut self, position: Position) {
        let Some(received) = self.received_snapshot.take() else { return };
        tracing::info!(index = position.index, "installed a snapshot");
        self.machine = received.machine;
        self.applied = received.meta.applied;
        self.retention.restart(position);
        self.fail_sent_proposals();
        self.publish_applied_state(Vec::new(), std::time::Duration::ZERO, true);
        self.node.advance_apply(position.index);
    }

    /// Repeats a lost pull, and ends the transfers that the other side has given up.
    pub(super) fn retry_snapshot_transfers(&mut self) {
        if let Some(mut incoming) = self.incoming_snapshot.take()
            && self.tick_transfer(incoming.from, &mut incoming.wait)
        {
            // After a slow chunk, wait for more heartbeats before assuming a loss.
            let wait = &self.incoming_snapshot.insert(incoming).wait;
            if wait.heartbeats >= PULL_RETRY_HEARTBEATS + wait.previous_wait_ticks / 2 {
                self.pull_next_chunk();
            }
        }
        for (id, mut sending) in std::mem::take(&mut self.outgoing_snapshots.0) {
            if !self.node.is_sending_snapshot(id) {
                continue;
            }
            let wait = &mut sending.wait;
            if self.tick_transfer(id, wait)
                && wait.heartbeats < OFFER_TIMEOUT_HEARTBEATS + wait.previous_wait_ticks
            {
                self.outgoing_snapshots.0.insert(id, sending);
            } else {
                self.node.report_snapshot_failure(id);
            }
        }
    }

    /// Advances a wait by a tick. Returns false after too long a silence.
    fn tick_transfer(&self, peer: u64, wait: &mut TransferWait) -> bool {
        wait.heartbeats += u64::from(self.was_heard_in_last_tick(peer));
        let has_timed_out = self.ticks >= wait.start_tick + TRANSFER_TIMEOUT_TICKS;
        if has_timed_out {
            tracing::warn!(peer, "the transfer of a snapshot stands still and is given up");
        }
        !has_timed_out
    }
}
