//! Carries out the work that Raft has collected.
//!
//! The crate `raft` does no I/O. It collects the messages to send and the entries to save in a
//! `Ready`. `RaftNode::send_messages_and_save_entries` goes through that work in a safe order. It
//! calls back into this file to send a message, to time a disk sync, or to save a snapshot from the
//! leader.

use std::time::Duration;

use raft::eraftpb::{HardState, Message, MessageType};

use super::snapshots::{self, OutgoingSnapshots, ReceivedSnapshot};
use super::timing::{AdaptiveElectionTimeout, ticks_of};
use super::{RaftMemberCore, RaftMemberEffects, fatal_log_error};
use crate::checkpointer::Checkpointer;
use crate::disk_error::DiskError;
use crate::log::{LogError, LogPosition, LogStore};
use crate::members::Members;
use crate::messages::peer::PeerMessage;
use crate::raft_node::RaftIoCallbacks;
use crate::state::{SavedDataSummary, encode_meta};
use crate::state_machine::StateMachine;
use crate::types::StoreError;
use crate::view::{AppliedLogState, SharedStoreState};

impl<L: LogStore> RaftMemberCore<L> {
    /// Handles one `Ready`: sends Raft's messages, saves its new log entries, and applies the
    /// entries that are committed.
    pub(super) fn process_ready(
        &mut self,
        effects: &mut impl RaftMemberEffects,
    ) -> Result<(), StoreError> {
        // Send the messages and save the new entries.
        let mut context = RaftOutputHandler {
            effects: &mut *effects,
            member: self.member,
            applied: &self.applied,
            machine: &self.machine,
            shared: &self.shared,
            checkpointer: &mut *self.files.checkpointer,
            outgoing_snapshots: &mut self.snapshots.outgoing,
            received_snapshot: &mut self.snapshots.received,
            ticks: self.clock.ticks,
            timing: &mut self.clock.timing,
            sync_started_at: Duration::ZERO,
            failed_snapshot_receivers: Vec::new(),
        };
        let output =
            self.node.send_messages_and_save_entries(&mut context).map_err(fatal_log_error)?;
        let failed_snapshot_receivers = context.failed_snapshot_receivers;
        self.publish_last_log_position();

        // Apply the committed entries, and answer the clients.
        self.apply_log_and_answer_clients(output, effects)?;

        // Tell Raft about each follower whose snapshot could not be sent, so that Raft tries again.
        for id in failed_snapshot_receivers {
            self.node.report_snapshot_failure(id);
        }
        Ok(())
    }
}

/// The fields of a Raft member that are needed to handle one `Ready`. A `Ready` is Raft's list of
/// messages to send and entries to save. The fields are borrowed one by one, because the member's
/// Raft node is borrowed at the same time.
struct RaftOutputHandler<'a, E> {
    effects: &'a mut E,
    member: u64,
    applied: &'a AppliedLogState,
    machine: &'a StateMachine,
    shared: &'a SharedStoreState,
    checkpointer: &'a mut dyn Checkpointer,
    outgoing_snapshots: &'a mut OutgoingSnapshots,
    received_snapshot: &'a mut Option<ReceivedSnapshot>,
    ticks: u64,
    timing: &'a mut AdaptiveElectionTimeout,
    /// The time at which the member began to write the new log entries and to sync them to disk.
    sync_started_at: Duration,
    /// The members that should get a snapshot according to Raft, although it cannot be sent now.
    failed_snapshot_receivers: Vec<u64>,
}

impl<L: LogStore, E: RaftMemberEffects> RaftIoCallbacks<L> for RaftOutputHandler<'_, E> {
    fn send(&mut self, mut message: Message) {
        let to = message.to;

        // Raft's snapshot message contains only a log position. Add a summary of the state at
        // that position, and keep the state so that the follower can download it.
        if message.get_msg_type() == MessageType::MsgSnapshot {
            let position = snapshots::snapshot_log_position(&message);
            if position != self.applied.position {
                self.failed_snapshot_receivers.push(to);
                return;
            }
            let meta = SavedDataSummary::from_machine(
                self.machine,
                self.applied.clone(),
                self.machine.revision(),
            );
            message.mut_snapshot().data = encode_meta(&meta).into();
            let entries = self.machine.entries().clone();
            self.outgoing_snapshots.start_snapshot_transfer(to, position, entries, self.ticks);
        }

        debug_assert_ne!(to, self.member);
        self.effects.send(to, PeerMessage::Raft(Box::new(message)));
    }

    fn before_log_sync(&mut self) {
        self.sync_started_at = self.effects.now();
    }

    fn after_log_sync(&mut self) {
        let sync_duration = self.effects.now().saturating_sub(self.sync_started_at);
        self.shared.counters.record_disk_sync_duration(sync_duration);
        self.timing.note_sync(self.ticks, ticks_of(sync_duration));
    }

    fn restore_snapshot(
        &mut self,
        log: &mut L,
        position: LogPosition,
        hard_state: &HardState,
    ) -> Result<Members, LogError> {
        let snapshot = match self.received_snapshot.as_ref() {
            Some(snapshot) if snapshot.meta.applied.position == position => snapshot,
            _ => {
                let reason = "Raft wants to install a snapshot whose data was not received";
                return Err(LogError::Damaged(reason.into()));
            }
        };
        let to_log_error = |error: StoreError| {
            let reason =
                DiskError { description: error.to_string(), is_full: error.is_disk_full() };
            LogError::Io { doing: "replaced", reason }
        };

        // Save the snapshot, reset the log, and then make the snapshot the current state. If the
        // process crashes between these steps, the next start completes them.
        let entries = snapshot.machine.entries();
        self.checkpointer.save_received_snapshot(&snapshot.meta, entries).map_err(to_log_error)?;
        log.reset(position, hard_state)?;
        self.checkpointer.adopt_received_snapshot().map_err(to_log_error)?;

        Ok(snapshot.meta.applied.members.as_ref().clone())
    }
}
