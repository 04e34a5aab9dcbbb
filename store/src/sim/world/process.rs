//! Runs the members of the simulated group. Each member has a disk, and a process that can crash
//! and start again.

use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use rand::RngExt as _;
use rand::rngs::StdRng;

use super::calls::PendingRequest;
use super::{REQUEST_TIMEOUT_TICKS, SimEvent, SimulatedWorld, TICK_MS};
use crate::checker::Outcome;
use crate::core::timing::DEFAULT_ELECTION_TIMEOUT;
use crate::core::{RaftMemberCore, RaftMemberEffects, RaftMemberSetup, RequestOutcome, Ticket};
use crate::members::{Contact, Members};
use crate::messages::peer::PeerMessage;
use crate::peers::address_book::AddressBook;
use crate::peers::stream::PeerHandshake;
use crate::sim::disk::{Disk, OpenedDisk, SimLog, SimulatedSnapshotWriter};
use crate::sim::plan::SimulationPlan;
use crate::sim::planted::{PlantedBug, is_bug_injected};
use crate::types::StoreError;
use crate::view::SharedStoreState;

/// A simulated member, which consists of a disk and, while the member runs, a process.
pub(super) struct SimulatedRaftMember {
    pub(super) disk: Disk,
    pub(super) process: Option<MemberProcess>,
    /// The number of times that the member's process has started. Events contain this number, so
    /// that events for an earlier process can be ignored.
    pub(super) incarnation: u64,
    /// The simulated time until which the member's process is paused.
    pub(super) paused_until: u64,
    /// The time between two ticks of this member, in milliseconds. It differs between members,
    /// because real clocks run at different speeds.
    pub(super) tick_millis: u64,
    /// Whether the member will never start again, because its disk is lost or because it was
    /// removed.
    pub(super) is_permanently_stopped: bool,
    /// Whether a simulated fault has put this member into a different Raft group than the one under
    /// test.
    pub(super) is_in_other_group: bool,
    pub(super) address: String,
}

/// The in-memory state of a running member, which is lost in a crash.
pub(super) struct MemberProcess {
    pub(super) core: RaftMemberCore<SimLog>,
    pub(super) shared: Arc<SharedStoreState>,
    pub(super) outbox: Outbox,
    pub(super) addresses: AddressBook,
    /// The list of members that was last used to update `addresses`.
    members: Arc<Members>,
    /// The messages and answers that wait until the member's slow disk has finished syncing a
    /// write.
    delayed_output: Option<MessagesAndAnswers>,
    /// The simulation has checked this member's changes up to this store revision.
    checked_revision: u64,
    /// Whether the member's next round of work is already scheduled. That round handles all
    /// messages and requests that arrive until then.
    is_turn_scheduled: bool,
}

/// Collects the messages and answers that a simulated Raft member produces during one round of
/// work, and provides the member's clock.
pub(super) struct Outbox {
    now: Duration,
    /// How long a disk sync takes in the member's current round of work, if the simulated disk
    /// decides to be slow.
    slow_sync_duration: Duration,
    disk: Disk,
    /// The number of messages that the member sent before it began to wait for a slow disk sync.
    /// These messages are not delayed.
    sent_before_sync: usize,
    pub(super) output: MessagesAndAnswers,
}

/// The messages that a simulated Raft member sends to other members, and its answers to clients.
#[derive(Default)]
pub(super) struct MessagesAndAnswers {
    messages: Vec<(u64, PeerMessage)>,
    pub(super) answers: Vec<(Ticket, Result<RequestOutcome, StoreError>)>,
}

impl RaftMemberEffects for Outbox {
    fn now(&self) -> Duration {
        if self.disk.has_slow_fsync_started() {
            self.now + self.slow_sync_duration
        } else {
            self.now
        }
    }

    fn send(&mut self, to: u64, message: PeerMessage) {
        self.output.messages.push((to, message));
        if !self.disk.has_slow_fsync_started() {
            self.sent_before_sync = self.output.messages.len();
        }
    }

    fn answer_client_request(
        &mut self,
        ticket: Ticket,
        result: Result<RequestOutcome, StoreError>,
    ) {
        self.output.answers.push((ticket, result));
    }
}

impl SimulatedRaftMember {
    pub(super) fn new(
        id: u64,
        rng: &mut StdRng,
        plan: &SimulationPlan,
        members: Option<&Members>,
    ) -> Self {
        Self {
            disk: Disk::new(rng.random(), plan, members),
            process: None,
            incarnation: 0,
            paused_until: 0,
            tick_millis: rng.random_range(TICK_MS * 9 / 10..=TICK_MS * 11 / 10),
            is_permanently_stopped: false,
            is_in_other_group: false,
            address: contact_of_member(id).address,
        }
    }

    /// Returns the expected address of the peer `to`, and this member's greeting for a connection
    /// to that peer. Returns `None` if this member is not running, or knows no address of the peer.
    pub(super) fn peer_address_and_greeting(
        &self,
        id: u64,
        to: u64,
    ) -> Option<(String, PeerHandshake)> {
        let addresses = &self.process.as_ref()?.addresses;
        let contact = Contact { address: self.address.clone(), ..contact_of_member(id) };
        Some((addresses.address(to)?.to_owned(), addresses.build_peer_handshake(to, contact)))
    }
}

impl SimulatedWorld {
    /// Starts a member's process from the content of its disk. Does nothing if the process already
    /// runs, or if the member is permanently stopped.
    pub(super) fn start_member(&mut self, id: u64) -> anyhow::Result<()> {
        let seed = self.rng.random();
        self.next_run += 1;
        let Some(member) = self.members.get_mut(&id) else { return Ok(()) };
        if member.process.is_some() || member.is_permanently_stopped {
            return Ok(());
        }
        if member.disk.is_log_damaged() {
            // The member cannot start with a damaged log. Try again later, as the service manager
            // of a real member would.
            if !self.are_faults_over {
                self.schedule_within(2_000, SimEvent::Restart { member: id });
            }
            return Ok(());
        }
        let opened = member.disk.open(self.plan.history_bytes);
        let OpenedDisk { log, machine, applied, shared } =
            opened.map_err(|why| anyhow!("member {id} cannot load its own disk: {why}"))?;
        let checkpointer = SimulatedSnapshotWriter::new(
            member.disk.clone(),
            shared.clone(),
            self.plan.entries_per_save,
        );
        let checked_revision = machine.revision().0;
        let core = RaftMemberCore::new(RaftMemberSetup {
            member: id,
            run: self.next_run,
            seed,
            election_timeout: DEFAULT_ELECTION_TIMEOUT,
            timeout_ticks: if self.plan.timeout_factor() > 1 { 100 } else { REQUEST_TIMEOUT_TICKS },
            contact: Some(Contact { address: member.address.clone(), ..contact_of_member(id) }),
            log,
            machine,
            applied,
            checkpointer: Box::new(checkpointer),
            kept_log_bytes: self.plan.kept_log_bytes,
            cipher: self.cipher.clone(),
            shared: shared.clone(),
        });
        let core = core.map_err(|error| anyhow!("member {id} cannot start: {error}"))?;
        member.incarnation += 1;
        let mut addresses = AddressBook::default();
        addresses.set_member_id(id);
        addresses.update_members(core.members());
        member.process = Some(MemberProcess {
            members: core.members().clone(),
            core,
            shared,
            outbox: Outbox {
                now: Duration::default(),
                slow_sync_duration: Duration::from_millis(self.plan.sync_millis.max(100)),
                disk: member.disk.clone(),
                sent_before_sync: 0,
                output: MessagesAndAnswers::default(),
            },
            addresses,
            delayed_output: None,
            checked_revision,
            is_turn_scheduled: false,
        });
        let incarnation = member.incarnation;
        self.schedule_within(TICK_MS, SimEvent::Tick { member: id, incarnation });
        let Some(process) = self.members.get_mut(&id).and_then(|member| member.process.as_mut())
        else {
            return Ok(());
        };
        let started = process.core.start(&mut process.outbox);
        self.handle_member_work_result(id, started)
    }

    /// Lets a member do its pending work, either now or after a short delay. The delay imitates a
    /// real member, which handles all waiting requests together.
    pub(super) fn run_or_schedule_member_work(&mut self, id: u64) -> anyhow::Result<()> {
        if self.plan.max_batch_millis == 0 {
            return self.run_member_work(id);
        }
        let Some(member) = self.members.get_mut(&id) else { return Ok(()) };
        let incarnation = member.incarnation;
        let Some(process) = &mut member.process else { return Ok(()) };
        if !process.is_turn_scheduled {
            process.is_turn_scheduled = true;
            self.schedule_within(
                self.plan.max_batch_millis,
                SimEvent::Turn { member: id, incarnation },
            );
        }
        Ok(())
    }

    /// Lets a member do all its pending work now, and handles the results.
    pub(super) fn run_member_work(&mut self, id: u64) -> anyhow::Result<()> {
        let now = Duration::from_millis(self.now);
        let Some(process) = self.members.get_mut(&id).and_then(|member| member.process.as_mut())
        else {
            return Ok(());
        };
        process.outbox.now = now;
        if self.plan.slow_sync_probability > 0.0 && self.plan.sync_millis == 0 {
            process.outbox.slow_sync_duration =
                Duration::from_millis(self.rng.random_range(100..3_000));
        }
        process.is_turn_scheduled = false;
        let turn_result = process.core.process_pending_work(&mut process.outbox);
        self.handle_member_work_result(id, turn_result)
    }

    /// Handles the results after a simulated member has done its pending work. Checks the member's
    /// data, and forwards its messages and answers. If the work has failed, stops the member's
    /// process.
    ///
    /// If the member had to wait for a slow disk sync, only its messages from before the sync are
    /// sent at once.
    pub(super) fn handle_member_work_result(
        &mut self,
        id: u64,
        turn_result: Result<(), StoreError>,
    ) -> anyhow::Result<()> {
        self.check_member_agrees_with_others(id)?;
        let Some(process) = self.members.get_mut(&id).and_then(|member| member.process.as_mut())
        else {
            return Ok(());
        };
        let mut output = std::mem::take(&mut process.outbox.output);
        let sent_before_sync = std::mem::take(&mut process.outbox.sent_before_sync);
        let had_slow_sync = process.outbox.disk.take_slow_fsync_started() && turn_result.is_ok();
        if had_slow_sync {
            let late = output.messages.split_off(sent_before_sync);
            let answers = std::mem::take(&mut output.answers);
            process.delayed_output = Some(MessagesAndAnswers { messages: late, answers });
            let sync_duration = process.outbox.slow_sync_duration;
            self.pause_member_for_disk_sync(id, sync_duration);
        }
        self.send_messages_and_answers(id, output)?;
        if let Some(process) = self.members.get_mut(&id).and_then(|member| member.process.as_mut())
            && !Arc::ptr_eq(&process.members, process.core.members())
        {
            process.members = process.core.members().clone();
            process.addresses.update_members(&process.members);
        }
        match turn_result {
            Ok(()) => Ok(()),
            Err(StoreError::Removed) => {
                self.oracle.check_was_removed(id)?;
                self.crash_member(id);
                if let Some(member) = self.members.get_mut(&id) {
                    member.is_permanently_stopped = true;
                }
                Ok(())
            }
            Err(StoreError::Disk(_)) => {
                self.crash_member(id);
                self.schedule_within(3_000, SimEvent::Restart { member: id });
                Ok(())
            }
            Err(other) => Err(anyhow!("member {id} stopped with an unexpected error: {other}")),
        }
    }

    /// Pauses a member for `sync_duration`, to simulate that it waits for a slow disk to sync a
    /// write.
    fn pause_member_for_disk_sync(&mut self, id: u64, sync_duration: Duration) {
        let until = self.now + sync_duration.as_millis() as u64;
        let Some(member) = self.members.get_mut(&id) else { return };
        // Pause the member for one millisecond longer than the disk takes. The messages that waited
        // for the disk are then sent before the member handles any new input.
        member.paused_until = member.paused_until.max(until + 1);
        let incarnation = member.incarnation;
        self.schedule_at(until, SimEvent::SyncFinished { member: id, incarnation });
    }

    /// Sends the messages and answers that had to wait until the member's slow disk had synced a
    /// write.
    pub(super) fn send_delayed_output(&mut self, id: u64) -> anyhow::Result<()> {
        let process = self.members.get_mut(&id).and_then(|member| member.process.as_mut());
        let delayed = process.and_then(|process| process.delayed_output.take());
        self.send_messages_and_answers(id, delayed.unwrap_or_default())
    }

    /// Sends messages to other members and answers to clients.
    fn send_messages_and_answers(
        &mut self,
        id: u64,
        output: MessagesAndAnswers,
    ) -> anyhow::Result<()> {
        for (to, message) in output.messages {
            self.oracle.check_sent_message(id, &message)?;
            self.send_message(id, to, &message);
        }
        for (ticket, answer) in output.answers {
            self.handle_answer(id, ticket, answer)?;
        }
        Ok(())
    }

    /// Checks that a member's data and leadership agree with those of the other members. Also adds
    /// the member's new watch events to `self.history`, which is used to check the clients'
    /// results.
    fn check_member_agrees_with_others(&mut self, id: u64) -> anyhow::Result<()> {
        let member_of_main_group =
            self.members.get_mut(&id).filter(|member| !member.is_in_other_group);
        let Some(process) = member_of_main_group.and_then(|member| member.process.as_mut()) else {
            return Ok(());
        };
        let leadership = *process.shared.leadership_tx.borrow();
        self.oracle.check_one_leader_per_term(id, leadership)?;
        let mut view = process.shared.view.write();
        self.oracle.check_applied_state(id, view.applied.position.index, view.digest)?;
        self.oracle.record_removed_members(&view.applied.members);
        let from = process.checked_revision.max(view.history.oldest_resumable_revision().0);
        let mut events = Vec::new();
        // Collect the new watch events. Search for them only if the member has a new revision,
        // because usually nothing has changed.
        if view.snapshot.revision().0 > from {
            let new = view.history.events_after(crate::types::Revision(from));
            events.extend(new.map(|event| (**event).clone()));
        }
        process.checked_revision = view.snapshot.revision().0;
        if is_bug_injected(PlantedBug::LoseWatchEvent) && view.history.len() > 5 {
            view.history.silently_drop_oldest_event();
        }
        drop(view);
        self.history.publish(&events).map_err(|why| anyhow!("member {id}: {why}"))
    }

    /// Kills a member's process, with or without a power cut.
    pub(super) fn crash_member(&mut self, id: u64) {
        let power_cut = self.rng.random_bool(0.5);
        let Some(member) = self.members.get_mut(&id) else { return };
        member.process = None;
        if power_cut {
            member.disk.lose_power();
        }
        let unanswered: Vec<_> =
            self.pending_requests.range((id, 0)..=(id, Ticket::MAX)).map(|(key, _)| *key).collect();
        for key in unanswered {
            if let Some(PendingRequest::Call { caller, call }) = self.pending_requests.remove(&key)
            {
                self.finish_client_request(caller, call, Outcome::Unknown);
            }
        }
    }
}

/// Returns the default address and the name of the member with this id.
pub(super) fn contact_of_member(id: u64) -> Contact {
    Contact { address: format!("10.0.0.{id}:1"), name: format!("m{id}"), promote: false }
}
