//! Transfers a snapshot to a follower. This is needed if the leader has already deleted log entries
//! that the follower lacks.
//!
//! Raft's snapshot message is only an *offer*. It specifies a log position and a summary of the
//! state at that position: the number of entries and their digest. The follower then *pulls* the
//! records in key order, one chunk at a time. Each pull specifies the last key that the follower
//! has. So the transfer needs no queue, and a lost connection loses no progress. When the received
//! records match the summary, the follower passes the offer to Raft, which decides whether the
//! snapshot is still needed.
//!
//! The leader keeps the offered state as a clone of its immutable map. The clone needs extra memory
//! only for entries that are written in the meantime. The leader drops the clone when the follower
//! receives log entries again. It also drops the clone if the follower has not pulled for a while,
//! and Raft then makes a new offer.
//!
//! On a slow connection, a chunk can take any amount of time, and heartbeats wait behind it in the
//! same stream. So both sides count only the ticks in which they hear from each other. If
//! heartbeats arrive while the transfer makes no progress, a message was lost. After a slow chunk,
//! both sides wait for more heartbeats. Heartbeats that were delayed behind the chunk do not show a
//! loss.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use raft::eraftpb::Message;

use super::{RaftMemberCore, StateOrigin};
use crate::log::{LogPosition, LogStore};
use crate::messages::peer::PeerMessage;
use crate::state::{SavedDataSummary, decode_meta};
use crate::state_machine::{Entries, StateMachine};
use crate::wire;

/// A chunk of a snapshot is complete when its records reach this size. A chunk has at least one
/// record, however large that record is.
const CHUNK_BYTES: usize = 256 << 10;

/// A follower repeats its request for a snapshot chunk if this many heartbeats have arrived without
/// the chunk.
const PULL_RETRY_HEARTBEATS: u64 = 4;

/// The leader abandons a snapshot transfer if the follower has responded to this many heartbeats
/// without requesting a chunk.
const OFFER_TIMEOUT_HEARTBEATS: u64 = 15;

/// A snapshot is sent in chunks, and the follower requests each chunk. The transfer is abandoned if
/// no request or chunk has arrived for this many ticks (two minutes). This limit applies even if
/// the peer is completely silent.
const TRANSFER_TIMEOUT_TICKS: u64 = 1200;

/// Measures how long one side of a snapshot transfer has waited. The follower waits for the next
/// chunk of data, and the leader waits for the request for that chunk.
struct SnapshotChunkTimer {
    start_tick: u64,
    /// The number of ticks (100 ms each) since `start_tick` in which a message arrived from the
    /// other side of the snapshot transfer.
    heartbeats: u64,
    /// The length of the previous wait for a snapshot chunk or for its request, in ticks.
    previous_wait_ticks: u64,
}

impl SnapshotChunkTimer {
    fn starting_at(now: u64) -> Self {
        Self { start_tick: now, heartbeats: 0, previous_wait_ticks: 0 }
    }

    fn restart_for_next_chunk(&mut self, now: u64) {
        *self = Self { previous_wait_ticks: now - self.start_tick, ..Self::starting_at(now) };
    }
}

/// The snapshots that the leader has offered to its followers, by the follower's id.
#[derive(Default)]
pub(super) struct OutgoingSnapshots(BTreeMap<u64, OutgoingSnapshot>);

struct OutgoingSnapshot {
    position: LogPosition,
    entries: Entries,
    wait: SnapshotChunkTimer,
}

/// A snapshot that this member is receiving from the leader, chunk by chunk.
pub(super) struct IncomingSnapshot {
    from: u64,
    offer: Message,
    meta: SavedDataSummary,
    entries: Entries,
    wait: SnapshotChunkTimer,
}

/// A snapshot that was received completely.
pub(super) struct ReceivedSnapshot {
    pub(super) meta: SavedDataSummary,
    pub(super) machine: StateMachine,
}

/// Returns the log position of the snapshot that a Raft snapshot message offers.
pub(super) fn snapshot_log_position(message: &Message) -> LogPosition {
    let metadata = message.get_snapshot().get_metadata();
    LogPosition { index: metadata.index, term: metadata.term }
}

impl OutgoingSnapshots {
    pub(super) fn start_snapshot_transfer(
        &mut self,
        to: u64,
        position: LogPosition,
        entries: Entries,
        now: u64,
    ) {
        self.0.insert(
            to,
            OutgoingSnapshot { position, entries, wait: SnapshotChunkTimer::starting_at(now) },
        );
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}

impl<L: LogStore> RaftMemberCore<L> {
    /// Handles a leader's offer of a snapshot.
    pub(super) fn on_snapshot_offer(&mut self, from: u64, offer: Message) {
        let position = snapshot_log_position(&offer);
        // Do not download the snapshot if this member already has its log entries, or if the sender
        // is the leader of an old term. Pass the message directly to Raft, which responds to it.
        if position.index <= self.node.commit_index() || offer.term < self.node.term() {
            self.node.receive_raft_message(offer);
            return;
        }
        let meta = match decode_meta(&offer.get_snapshot().data) {
            Ok(meta) if meta.applied.position == position => meta,
            Ok(_) | Err(_) => {
                tracing::warn!(
                    from,
                    "ignoring an offered snapshot, because its summary is invalid or belongs to \
                     another snapshot"
                );
                return;
            }
        };
        match &mut self.snapshots.incoming {
            // This snapshot is already being received, perhaps from another leader. Continue the
            // transfer where it stopped.
            Some(incoming) if incoming.meta == meta => {
                incoming.from = from;
                incoming.offer = offer;
            }
            _ => {
                let entries = Entries::new();
                let wait = SnapshotChunkTimer::starting_at(self.clock.ticks);
                self.snapshots.incoming =
                    Some(IncomingSnapshot { from, offer, meta, entries, wait });
            }
        }
        self.pull_next_chunk();
    }

    /// Requests the next chunk of the incoming snapshot, which begins after the last key that has
    /// arrived.
    fn pull_next_chunk(&mut self) {
        let Some(incoming) = &mut self.snapshots.incoming else { return };
        incoming.wait.restart_for_next_chunk(self.clock.ticks);
        let position = incoming.meta.applied.position;
        let after = incoming.entries.get_max().map(|(key, _)| key.to_string());
        self.queued.messages.push((incoming.from, PeerMessage::Pull { position, after }));
    }

    /// Responds to a follower's request for the next chunk of a snapshot. The chunk begins after
    /// the key `after`.
    pub(super) fn on_snapshot_pull(
        &mut self,
        from: u64,
        position: LogPosition,
        after: Option<String>,
    ) {
        let now = self.clock.ticks;
        let sending =
            self.snapshots.outgoing.0.get_mut(&from).filter(|sending| sending.position == position);
        let (records, is_last_chunk) = match sending {
            None => (None, false),
            Some(sending) => {
                sending.wait.restart_for_next_chunk(now);
                let start = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
                let mut remaining_entries =
                    sending.entries.range::<_, str>((start, Bound::Unbounded));
                let mut records = Vec::new();
                let mut bytes = 0;
                let mut is_last_chunk = true;
                for (_, entry) in remaining_entries.by_ref() {
                    let Ok(record) = wire::encode_entry(entry, &self.cipher) else {
                        tracing::error!(
                            key = %entry.key,
                            "cannot send a snapshot, because one of its entries cannot be encrypted"
                        );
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
        self.queued
            .messages
            .push((from, PeerMessage::Chunk { position, after, records, last: is_last_chunk }));
    }

    /// Adds a chunk of records to the incoming snapshot. Then requests the next chunk, or verifies
    /// the snapshot if this chunk was the last.
    pub(super) fn on_snapshot_chunk(
        &mut self,
        from: u64,
        position: LogPosition,
        after: Option<String>,
        records: Option<Vec<Bytes>>,
        is_last_chunk: bool,
    ) {
        let Some(incoming) = &mut self.snapshots.incoming else { return };
        let last_key = incoming.entries.get_max().map(|(key, _)| key.to_string());
        if incoming.from != from || incoming.meta.applied.position != position || last_key != after
        {
            // Ignore this part of a snapshot, because it is a duplicate or belongs to an earlier
            // transfer.
            return;
        }
        let Some(records) = records else {
            // The leader no longer has this snapshot, and will offer a new one.
            self.snapshots.incoming = None;
            return;
        };
        for record in records {
            match wire::decode_entry(&record, &self.cipher) {
                Ok(entry) => {
                    incoming.entries.insert(entry.key.clone(), Arc::new(entry));
                }
                // The record passed its checksum, so it was not damaged on the way. Decryption must
                // have failed because this member lacks the encryption key. Stop the member,
                // because another transfer would fail in the same way.
                Err(error @ wire::WireError::Encryption(_)) => {
                    let why = format!("cannot read the snapshot from member {from}: {error}");
                    self.damage.error = Some(crate::StoreError::Damaged(why));
                    return;
                }
                Err(error) => {
                    tracing::warn!(
                        %error,
                        from,
                        "discarding a snapshot from the leader, because one of its records cannot \
                         be decoded"
                    );
                    self.snapshots.incoming = None;
                    return;
                }
            }
        }
        if is_last_chunk { self.verify_snapshot() } else { self.pull_next_chunk() }
    }

    /// Checks that the received records match the snapshot's summary. If they do, passes the
    /// leader's offer to Raft.
    fn verify_snapshot(&mut self) {
        let Some(IncomingSnapshot { from, offer, meta, entries, .. }) =
            self.snapshots.incoming.take()
        else {
            return;
        };
        let machine = StateMachine::restore(entries, meta.revision);
        if (machine.entries().len() as u64, machine.digest()) != (meta.count, meta.digest) {
            tracing::warn!(
                from,
                "discarding a snapshot from the leader, because its records do not match its \
                 summary"
            );
            return;
        }
        self.snapshots.received = Some(ReceivedSnapshot { meta, machine });
        // Raft installs the snapshot, unless the snapshot is outdated by now.
        self.node.receive_raft_message(offer);
    }

    /// Replaces the applied state in memory with the received snapshot. The log and the state on
    /// disk have already been replaced when this is called.
    pub(super) fn install_snapshot(&mut self, position: LogPosition) {
        let Some(received) = self.snapshots.received.take() else { return };
        tracing::info!(index = position.index, "installed a snapshot");
        self.machine = received.machine;
        self.applied = received.meta.applied;
        self.files.retention.reset_to_log_start(position);
        self.fail_sent_proposals();
        self.publish_applied_state(Vec::new(), std::time::Duration::ZERO, StateOrigin::Snapshot);
        self.node.report_applied_index(position.index);
    }

    /// Checks the running snapshot transfers, and is called every 100 ms. Requests a chunk again if
    /// it seems to be lost, and stops the transfers that the other member has abandoned.
    pub(super) fn retry_snapshot_transfers(&mut self) {
        if let Some(mut incoming) = self.snapshots.incoming.take()
            && self.tick_transfer(incoming.from, &mut incoming.wait)
        {
            // Request the chunk again if several heartbeats have arrived without it, because the
            // chunk is then assumed to be lost. Allow more heartbeats if the previous chunk was
            // slow to arrive.
            let wait = &self.snapshots.incoming.insert(incoming).wait;
            if wait.heartbeats >= PULL_RETRY_HEARTBEATS + wait.previous_wait_ticks / 2 {
                self.pull_next_chunk();
            }
        }
        for (id, mut sending) in std::mem::take(&mut self.snapshots.outgoing.0) {
            if !self.node.is_sending_snapshot(id) {
                continue;
            }
            let wait = &mut sending.wait;
            if self.tick_transfer(id, wait)
                && wait.heartbeats < OFFER_TIMEOUT_HEARTBEATS + wait.previous_wait_ticks
            {
                self.snapshots.outgoing.0.insert(id, sending);
            } else {
                self.node.report_snapshot_failure(id);
            }
        }
    }

    /// Updates the timer of a snapshot transfer, and is called every 100 ms. Returns false if the
    /// transfer has made no progress for too long, and must be abandoned.
    fn tick_transfer(&self, peer: u64, wait: &mut SnapshotChunkTimer) -> bool {
        wait.heartbeats += u64::from(self.was_heard_in_last_tick(peer));
        let has_timed_out = self.clock.ticks >= wait.start_tick + TRANSFER_TIMEOUT_TICKS;
        if has_timed_out {
            tracing::warn!(
                peer,
                "abandoning the transfer of a snapshot, because it makes no progress"
            );
        }
        !has_timed_out
    }
}
