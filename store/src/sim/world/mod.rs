//! The simulated world of one run. It contains the clock, the network, the disks, the clients and
//! the faults.
//!
//! A queue contains the future events, sorted by time. Handling an event may add later events to
//! the queue. All randomness comes from the seed, so the same seed always gives the same run.
//!
//! - `process` runs the members.
//! - `calls` passes requests and answers between the clients and the members.
//! - `faults` injects the faults.
//! - `recovery` checks that the group works again after the faults.

mod calls;
mod faults;
mod process;
mod recovery;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raft::eraftpb::MessageType;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::callers::{Caller, SimulatedWatchClient};
use super::oracle::InvariantChecker;
use super::plan::SimulationPlan;
use crate::checker::History;
use crate::core::{TICK, Ticket};
use crate::encryption::Cipher;
use crate::members::Members;
use crate::messages::peer::PeerMessage;
use crate::peers::stream::PeerHandshake;
use calls::PendingRequest;
use process::{MemberProcess, SimulatedRaftMember, contact_of_member};

/// The number of ticks after which a request fails if it has no answer.
const REQUEST_TIMEOUT_TICKS: u64 = 30;

/// The time between two ticks of an accurate clock, in milliseconds.
const TICK_MS: u64 = TICK.as_millis() as u64;

/// Something that happens at a scheduled moment of simulated time.
enum SimEvent {
    /// A member's clock ticks.
    Tick {
        member: u64,
        incarnation: u64,
    },
    /// A member handles the messages and requests that it has collected.
    Turn {
        member: u64,
        incarnation: u64,
    },
    /// A slow sync of a member's disk finishes.
    SyncFinished {
        member: u64,
        incarnation: u64,
    },
    /// A message arrives at `address`. `greeting` is the handshake of the connection on which the
    /// message was sent.
    MessageArrives {
        address: String,
        greeting: PeerHandshake,
        message: Vec<u8>,
    },
    /// A client sends its next request.
    SendRequest {
        caller: usize,
    },
    /// The time has come for a simulated watch client to fetch and check its new events.
    PollWatch {
        watcher: usize,
    },
    Fault(SimulatedFaultKind),
    Restart {
        member: u64,
    },
    /// A network partition ends, and the links in `cut` work again.
    HealPartition {
        cut: Vec<(u64, u64)>,
    },
    /// A member's full disk gets free space again.
    FreeDiskSpace {
        member: u64,
    },
}

#[derive(Debug, Clone, Copy)]
enum SimulatedFaultKind {
    Crash,
    Pause,
    Partition,
    FullDisk,
    MembershipChange,
    /// A member restarts with a different address.
    AddressChange,
    /// Most members are lost, and a surviving member starts a new group.
    NewGroup,
    /// Member 1 loses all its data. When it restarts, it creates a new Raft group of its own,
    /// separate from the other members.
    VanishedStore,
}

/// The complete state of one simulation run.
pub(super) struct SimulatedWorld {
    plan: SimulationPlan,
    rng: StdRng,
    /// The simulated time, in milliseconds since the start of the run.
    now: u64,
    /// The future events, by (time, sequence number). The sequence number orders events that have
    /// the same time.
    queue: BTreeMap<(u64, u64), SimEvent>,
    scheduled_count: u64,
    members: BTreeMap<u64, SimulatedRaftMember>,
    /// The network links that currently lose all messages, as (sender, receiver).
    cut_links: BTreeSet<(u64, u64)>,
    /// For each slow network link, the time when it finishes transmitting earlier messages. The key
    /// is (sender, receiver).
    busy_until: BTreeMap<(u64, u64), u64>,
    /// Whether the simulation has stopped injecting faults, and now checks that the cluster
    /// recovers.
    are_faults_over: bool,
    cipher: Arc<Cipher>,
    next_run: u64,
    /// The requests that wait for an answer, by (member id, request id).
    pending_requests: BTreeMap<(u64, Ticket), PendingRequest>,
    next_ticket: Ticket,
    callers: Vec<Caller>,
    watchers: Vec<SimulatedWatchClient>,
    history: History,
    oracle: InvariantChecker,
}

/// The statistics of a simulation run that has passed all checks.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SimulationStatistics {
    pub(super) acknowledged: usize,
    pub(super) revision: u64,
    pub(super) watched: usize,
    pub(super) events: u64,
}

impl SimulatedWorld {
    pub(super) fn new(plan: SimulationPlan) -> Self {
        let mut rng = StdRng::seed_from_u64(plan.seed.wrapping_add(1));
        let ids = 1..=plan.member_count;
        let members = Members {
            voters: ids.clone().collect(),
            last_id: plan.member_count,
            contacts: ids.clone().map(|id| (id, contact_of_member(id))).collect(),
            group: 1,
            ..Members::default()
        };
        let members = ids
            .map(|id| (id, SimulatedRaftMember::new(id, &mut rng, &plan, Some(&members))))
            .collect();
        let callers = (0..plan.clients).map(|_| Caller::default()).collect();
        let prefixes = ["", "a/", "b/"];
        let watchers = (0..plan.watchers)
            .map(|index| SimulatedWatchClient::new(prefixes[index % prefixes.len()]))
            .collect();
        Self {
            plan,
            rng,
            now: 0,
            queue: BTreeMap::new(),
            scheduled_count: 0,
            members,
            cut_links: BTreeSet::new(),
            busy_until: BTreeMap::new(),
            are_faults_over: false,
            cipher: Arc::new(Cipher::new(&[3; 32]).expect("a key of the right length")),
            next_run: 0,
            pending_requests: BTreeMap::new(),
            next_ticket: 0,
            callers,
            watchers,
            history: History::default(),
            oracle: InvariantChecker::default(),
        }
    }

    /// Runs the simulation: injects faults for a while, lets the Raft group recover, and then
    /// checks the results that the clients have seen. The error describes the first check that
    /// failed.
    pub(super) fn run(mut self) -> anyhow::Result<SimulationStatistics> {
        for id in self.members.keys().copied().collect::<Vec<_>>() {
            self.start_member(id)?;
        }
        for caller in 0..self.callers.len() {
            self.schedule_within(200, SimEvent::SendRequest { caller });
        }
        for watcher in 0..self.watchers.len() {
            self.schedule_within(200, SimEvent::PollWatch { watcher });
        }
        let rates = [
            (self.plan.crash_rate, SimulatedFaultKind::Crash),
            (self.plan.pause_rate, SimulatedFaultKind::Pause),
            (self.plan.partition_rate, SimulatedFaultKind::Partition),
            (self.plan.full_disk_rate, SimulatedFaultKind::FullDisk),
            (self.plan.membership_change_rate, SimulatedFaultKind::MembershipChange),
            (self.plan.address_change_rate, SimulatedFaultKind::AddressChange),
        ];
        for (rate, fault) in rates {
            let count = rate * self.plan.fault_phase_millis as f64 / 1000.0;
            for _ in 0..count.round() as u64 {
                let time = self.rng.random_range(500..self.plan.fault_phase_millis);
                self.schedule_at(time, SimEvent::Fault(fault));
            }
        }
        let single_faults = [
            (self.plan.loses_majority, SimulatedFaultKind::NewGroup),
            (self.plan.loses_first_store, SimulatedFaultKind::VanishedStore),
        ];
        for (_, fault) in single_faults.into_iter().filter(|(happens, _)| *happens) {
            let time = self.rng.random_range(1_000..self.plan.fault_phase_millis / 2);
            self.schedule_at(time, SimEvent::Fault(fault));
        }
        let end = self.plan.fault_phase_millis;
        self.run_until(end)?;
        self.stop_faults_and_check_recovery()?;
        self.history.check()?;
        Ok(SimulationStatistics {
            acknowledged: self.history.acknowledged(),
            revision: self.history.newest(),
            watched: self.watchers.iter().map(|watcher| watcher.received).sum(),
            events: self.scheduled_count,
        })
    }

    /// Handles all events that are scheduled up to the time `end`, and then advances the clock to
    /// `end`.
    fn run_until(&mut self, end: u64) -> anyhow::Result<()> {
        while let Some(entry) = self.queue.first_entry()
            && entry.key().0 <= end
        {
            self.now = entry.key().0;
            let event = entry.remove();
            self.handle_event(event)?;
        }
        self.now = end;
        Ok(())
    }

    fn schedule_at(&mut self, time: u64, event: SimEvent) {
        self.scheduled_count += 1;
        self.queue.insert((time, self.scheduled_count), event);
    }

    /// Schedules an event for a random time within the next `max_millis` milliseconds.
    fn schedule_within(&mut self, max_millis: u64, event: SimEvent) {
        let time = self.now + self.rng.random_range(1..=max_millis.max(1));
        self.schedule_at(time, event);
    }

    fn handle_event(&mut self, event: SimEvent) -> anyhow::Result<()> {
        match event {
            SimEvent::Tick { member: id, incarnation } => {
                let Some(member) = self.members.get_mut(&id) else { return Ok(()) };
                if member.incarnation != incarnation {
                    return Ok(());
                }
                let Some(process) = &mut member.process else { return Ok(()) };
                let next = self.now + member.tick_millis;
                let paused_until = member.paused_until;
                if paused_until > self.now {
                    self.schedule_at(paused_until, SimEvent::Tick { member: id, incarnation });
                    return Ok(());
                }
                if process.core.needs_periodic_timer() {
                    process.core.tick();
                }
                self.schedule_at(next, SimEvent::Tick { member: id, incarnation });
                self.run_member_work(id)
            }
            SimEvent::Turn { member: id, incarnation } => {
                let Some(member) = self.members.get(&id) else { return Ok(()) };
                if member.incarnation != incarnation {
                    return Ok(());
                }
                if member.paused_until > self.now {
                    self.schedule_at(
                        member.paused_until,
                        SimEvent::Turn { member: id, incarnation },
                    );
                    return Ok(());
                }
                self.run_member_work(id)
            }
            SimEvent::SyncFinished { member: id, incarnation } => {
                let is_same_process =
                    self.members.get(&id).is_some_and(|member| member.incarnation == incarnation);
                if is_same_process { self.send_delayed_output(id) } else { Ok(()) }
            }
            SimEvent::MessageArrives { address, greeting, message } => {
                self.deliver_message(address, greeting, message)
            }
            SimEvent::SendRequest { caller } => self.send_next_request(caller),
            SimEvent::PollWatch { watcher } => {
                self.schedule_within(300, SimEvent::PollWatch { watcher });
                let active_ids = self.active_member_ids();
                let Some(id) = self.pick_random_id(&active_ids) else { return Ok(()) };
                let shared_state_of = |id: u64| {
                    let process = self.members.get(&id)?.process.as_ref()?;
                    Some(process.shared.clone())
                };
                self.watchers[watcher].receive_and_check_events(id, shared_state_of, &self.history)
            }
            SimEvent::Fault(fault) => self.inject_fault(fault),
            SimEvent::Restart { member } => self.start_member(member),
            SimEvent::HealPartition { cut } => {
                for link in &cut {
                    self.cut_links.remove(link);
                }
                Ok(())
            }
            SimEvent::FreeDiskSpace { member } => {
                if let Some(member) = self.members.get(&member) {
                    member.disk.make_space_available();
                }
                Ok(())
            }
        }
    }

    /// Returns the ids of the members that are running and not paused. Leaves out members that a
    /// fault has put into a different Raft group than the one under test.
    fn active_member_ids(&self) -> Vec<u64> {
        let active = self.members.iter().filter(|(_, member)| {
            member.process.is_some() && !member.is_in_other_group && member.paused_until <= self.now
        });
        active.map(|(id, _)| *id).collect()
    }

    fn leader_process(&self) -> Option<&MemberProcess> {
        let group = self.members.values().filter(|member| !member.is_in_other_group);
        let mut processes = group.filter_map(|member| member.process.as_ref());
        processes.find(|process| process.shared.leadership_tx.borrow().is_leader)
    }

    fn pick_random_id(&mut self, ids: &[u64]) -> Option<u64> {
        (!ids.is_empty()).then(|| ids[self.rng.random_range(0..ids.len())])
    }

    /// Sends a message over the simulated network, which may lose, duplicate or delay the message.
    fn send_message(&mut self, from: u64, to: u64, message: &PeerMessage) {
        if !self.are_faults_over && self.rng.random_bool(self.plan.loss_probability) {
            return;
        }
        let destination =
            self.members.get(&from).and_then(|member| member.peer_address_and_greeting(from, to));
        let Some((address, greeting)) = destination else { return };
        let copies =
            if !self.are_faults_over && self.rng.random_bool(self.plan.duplicate_probability) {
                2
            } else {
                1
            };
        let transmitted_at = self.queue_message_on_link(from, to, message);
        let message = message.encode();
        for _ in 0..copies {
            // Each copy of a message gets a random delay, so that messages are reordered. But a
            // slow link acts as a queue, so there all messages get the same delay and keep their
            // order.
            let address = address.clone();
            let greeting = greeting.clone();
            let message = message.clone();
            let min_delay =
                if self.plan.link_millis_per_value > 0 { self.plan.max_delay_millis } else { 1 };
            let time =
                transmitted_at + self.rng.random_range(min_delay..=self.plan.max_delay_millis);
            self.schedule_at(time, SimEvent::MessageArrives { address, greeting, message });
        }
    }

    /// Queues a message on its network link, behind all earlier messages. Returns the time at which
    /// the link has transmitted the message.
    ///
    /// The transmission time depends only on how many of the store's values the message carries.
    /// The simulation pretends that values are large. A real Raft message has room for only a few
    /// large values, so at most three are counted.
    fn queue_message_on_link(&mut self, from: u64, to: u64, message: &PeerMessage) -> u64 {
        let values = match message {
            PeerMessage::Raft(message) if message.msg_type == MessageType::MsgAppend => {
                message.entries.iter().filter(|entry| !entry.data.is_empty()).take(3).count()
            }
            PeerMessage::Chunk { records, .. } => records.as_ref().map_or(0, Vec::len),
            PeerMessage::Forward(_) => 1,
            _ => 0,
        };
        let until = self.busy_until.entry((from, to)).or_default();
        *until = self.now.max(*until) + values as u64 * self.plan.link_millis_per_value;
        *until
    }

    fn deliver_message(
        &mut self,
        address: String,
        greeting: PeerHandshake,
        message: Vec<u8>,
    ) -> anyhow::Result<()> {
        let from = greeting.from;
        let receiver = self.members.iter_mut().find(|(_, member)| member.address == address);
        let Some((&to, member)) = receiver else { return Ok(()) };
        if self.cut_links.contains(&(from, to)) {
            return Ok(());
        }
        if member.paused_until > self.now {
            let until = member.paused_until;
            self.schedule_at(until, SimEvent::MessageArrives { address, greeting, message });
            return Ok(());
        }
        let Some(process) = &mut member.process else { return Ok(()) };
        if process.addresses.accept_peer_handshake(&greeting).is_err() {
            return Ok(());
        }
        let message = PeerMessage::decode(&message)?;
        process.core.receive_peer_message(from, message);
        self.run_or_schedule_member_work(to)
    }
}
