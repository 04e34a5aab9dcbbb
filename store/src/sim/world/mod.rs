//! The simulated world of one run: clock, network, disks, clients and faults.
//!
//! A queue holds events in order of time; handling an event may add later ones.
//! All randomness comes from the seed, so the same seed repeats the run.
//!
//! `process` runs the members, `calls` passes requests and answers between
//! clients and members, `faults` injects faults, `recovery` checks that the
//! group works again afterwards.

mod calls;
mod faults;
mod process;
mod recovery;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raft::eraftpb::MessageType;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

use super::callers::{Caller, Watcher};
use super::oracle::Oracle;
use super::plan::Plan;
use crate::checker::History;
use crate::core::{TICK, Ticket};
use crate::encryption::Cipher;
use crate::members::Members;
use crate::messages::peer::PeerMessage;
use crate::peers::stream::Greeting;
use calls::Waiting;
use process::{Member, Process, contact};

/// Ticks until a request without an answer fails.
const PATIENCE: u64 = 30;

/// Milliseconds between two ticks of an accurate clock.
const TICK_MS: u64 = TICK.as_millis() as u64;

enum Event {
    Tick {
        member: u64,
        incarnation: u64,
    },
    Turn {
        member: u64,
        incarnation: u64,
    },
    /// The end of a slow sync.
    Synced {
        member: u64,
        incarnation: u64,
    },
    /// A message with the greeting of its stream.
    Arrive {
        address: String,
        greeting: Greeting,
        message: Vec<u8>,
    },
    Call {
        caller: usize,
    },
    Look {
        watcher: usize,
    },
    Fault(Fault),
    Restart {
        member: u64,
    },
    Mend {
        cut: Vec<(u64, u64)>,
    },
    Room {
        member: u64,
    },
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    Crash,
    Pause,
    Partition,
    FullDisk,
    Membership,
    /// A member gets another address.
    Move,
    /// Most members are lost, and another one begins a new group.
    NewGroup,
    /// The first member's store vanishes, and it begins a group of its own.
    VanishedStore,
}

pub(super) struct World {
    plan: Plan,
    rng: StdRng,
    now: u64,
    queue: BTreeMap<(u64, u64), Event>,
    scheduled: u64,
    members: BTreeMap<u64, Member>,
    cut: BTreeSet<(u64, u64)>,
    /// Time until which each narrow link is occupied, by sender and receiver.
    busy_until: BTreeMap<(u64, u64), u64>,
    calm: bool,
    cipher: Arc<Cipher>,
    next_run: u64,
    tickets: BTreeMap<(u64, Ticket), Waiting>,
    next_ticket: Ticket,
    callers: Vec<Caller>,
    watchers: Vec<Watcher>,
    history: History,
    oracle: Oracle,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Summary {
    pub(super) acknowledged: usize,
    pub(super) revision: u64,
    pub(super) watched: usize,
    pub(super) events: u64,
}

impl World {
    pub(super) fn new(plan: Plan) -> Self {
        let mut rng = StdRng::seed_from_u64(plan.seed.wrapping_add(1));
        let ids = 1..=plan.members;
        let members = Members {
            voters: ids.clone().collect(),
            last_id: plan.members,
            contacts: ids.clone().map(|id| (id, contact(id))).collect(),
            group: 1,
            ..Members::default()
        };
        let members =
            ids.map(|id| (id, Member::new(id, &mut rng, &plan, Some(&members)))).collect();
        let callers = (0..plan.clients).map(|_| Caller::default()).collect();
        let prefixes = ["", "a/", "b/"];
        let watchers =
            (0..plan.watchers).map(|at| Watcher::new(prefixes[at % prefixes.len()])).collect();
        Self {
            plan,
            rng,
            now: 0,
            queue: BTreeMap::new(),
            scheduled: 0,
            members,
            cut: BTreeSet::new(),
            busy_until: BTreeMap::new(),
            calm: false,
            cipher: Arc::new(Cipher::new(&[3; 32]).expect("a key of the right length")),
            next_run: 0,
            tickets: BTreeMap::new(),
            next_ticket: 0,
            callers,
            watchers,
            history: History::default(),
            oracle: Oracle::default(),
        }
    }

    pub(super) fn run(mut self) -> Result<Summary, String> {
        for id in self.members.keys().copied().collect::<Vec<_>>() {
            self.start(id)?;
        }
        for caller in 0..self.callers.len() {
            self.after(200, Event::Call { caller });
        }
        for watcher in 0..self.watchers.len() {
            self.after(200, Event::Look { watcher });
        }
        let rates = [
            (self.plan.crashes, Fault::Crash),
            (self.plan.pauses, Fault::Pause),
            (self.plan.partitions, Fault::Partition),
            (self.plan.full_disks, Fault::FullDisk),
            (self.plan.membership, Fault::Membership),
            (self.plan.moves, Fault::Move),
        ];
        for (rate, fault) in rates {
            let count = rate * self.plan.duration as f64 / 1000.0;
            for _ in 0..count.round() as u64 {
                let at = self.rng.random_range(500..self.plan.duration);
                self.at(at, Event::Fault(fault));
            }
        }
        let once =
            [(self.plan.new_group, Fault::NewGroup), (self.plan.vanished, Fault::VanishedStore)];
        for (_, fault) in once.into_iter().filter(|(happens, _)| *happens) {
            let at = self.rng.random_range(1_000..self.plan.duration / 2);
            self.at(at, Event::Fault(fault));
        }
        let end = self.plan.duration;
        self.until(end)?;
        self.recover()?;
        self.history.check()?;
        Ok(Summary {
            acknowledged: self.history.acknowledged(),
            revision: self.history.newest(),
            watched: self.watchers.iter().map(|watcher| watcher.received).sum(),
            events: self.scheduled,
        })
    }

    fn until(&mut self, end: u64) -> Result<(), String> {
        while let Some(entry) = self.queue.first_entry()
            && entry.key().0 <= end
        {
            self.now = entry.key().0;
            let event = entry.remove();
            self.handle(event)?;
        }
        self.now = end;
        Ok(())
    }

    fn at(&mut self, time: u64, event: Event) {
        self.scheduled += 1;
        self.queue.insert((time, self.scheduled), event);
    }

    /// Schedules an event at random within the next `most` milliseconds.
    fn after(&mut self, most: u64, event: Event) {
        let time = self.now + self.rng.random_range(1..=most.max(1));
        self.at(time, event);
    }

    fn handle(&mut self, event: Event) -> Result<(), String> {
        match event {
            Event::Tick { member: id, incarnation } => {
                let Some(member) = self.members.get_mut(&id) else { return Ok(()) };
                if member.incarnation != incarnation {
                    return Ok(());
                }
                let Some(process) = &mut member.process else { return Ok(()) };
                let next = self.now + member.tick;
                let paused_until = member.paused_until;
                if paused_until > self.now {
                    self.at(paused_until, Event::Tick { member: id, incarnation });
                    return Ok(());
                }
                if process.core.needs_ticks() {
                    process.core.tick();
                }
                self.at(next, Event::Tick { member: id, incarnation });
                self.turn(id)
            }
            Event::Turn { member: id, incarnation } => {
                let Some(member) = self.members.get(&id) else { return Ok(()) };
                if member.incarnation != incarnation {
                    return Ok(());
                }
                if member.paused_until > self.now {
                    self.at(member.paused_until, Event::Turn { member: id, incarnation });
                    return Ok(());
                }
                self.turn(id)
            }
            Event::Synced { member: id, incarnation } => {
                let current = self.members.get(&id).is_some_and(|m| m.incarnation == incarnation);
                if current { self.release(id) } else { Ok(()) }
            }
            Event::Arrive { address, greeting, message } => self.arrive(address, greeting, message),
            Event::Call { caller } => self.call(caller),
            Event::Look { watcher } => {
                self.after(300, Event::Look { watcher });
                let living = self.living();
                let Some(id) = self.pick(&living) else { return Ok(()) };
                let shared = |id: u64| {
                    let process = self.members.get(&id)?.process.as_ref()?;
                    Some(process.shared.clone())
                };
                self.watchers[watcher].look(id, shared, &self.history)
            }
            Event::Fault(fault) => self.fault(fault),
            Event::Restart { member } => self.start(member),
            Event::Mend { cut } => {
                cut.iter().for_each(|pair| {
                    self.cut.remove(pair);
                });
                Ok(())
            }
            Event::Room { member } => {
                if let Some(member) = self.members.get(&member) {
                    member.disk.make_room();
                }
                Ok(())
            }
        }
    }

    fn living(&self) -> Vec<u64> {
        let living = self.members.iter().filter(|(_, member)| {
            member.process.is_some() && !member.estranged && member.paused_until <= self.now
        });
        living.map(|(id, _)| *id).collect()
    }

    fn leader(&self) -> Option<&Process> {
        let group = self.members.values().filter(|member| !member.estranged);
        let mut lives = group.filter_map(|member| member.process.as_ref());
        lives.find(|process| process.shared.leadership_tx.borrow().is_leader)
    }

    fn pick(&mut self, ids: &[u64]) -> Option<u64> {
        (!ids.is_empty()).then(|| ids[self.rng.random_range(0..ids.len())])
    }

    fn send(&mut self, from: u64, to: u64, message: &PeerMessage) {
        if !self.calm && self.rng.random_bool(self.plan.loss) {
            return;
        }
        let dialed = self.members.get(&from).and_then(|member| member.dial(from, to));
        let Some((address, greeting)) = dialed else { return };
        let times = if !self.calm && self.rng.random_bool(self.plan.repeat) { 2 } else { 1 };
        let sent = self.occupy_link(from, to, message);
        let message = message.encode();
        for _ in 0..times {
            // Each copy has its own delay, so that messages are reordered. A narrow link is a
            // queue, and keeps their order.
            let address = address.clone();
            let greeting = greeting.clone();
            let message = message.clone();
            let least = if self.plan.value_millis > 0 { self.plan.delay } else { 1 };
            let time = sent + self.rng.random_range(least..=self.plan.delay);
            self.at(time, Event::Arrive { address, greeting, message });
        }
    }

    /// The time at which a message has passed its link, after all earlier ones. Values count as
    /// large, and a message has room for a few of them.
    fn occupy_link(&mut self, from: u64, to: u64, message: &PeerMessage) -> u64 {
        let values = match message {
            PeerMessage::Raft(message) if message.msg_type == MessageType::MsgAppend => {
                message.entries.iter().filter(|entry| !entry.data.is_empty()).take(3).count()
            }
            PeerMessage::Chunk { records, .. } => records.as_ref().map_or(0, Vec::len),
            PeerMessage::Forward(_) => 1,
            _ => 0,
        };
        let until = self.busy_until.entry((from, to)).or_default();
        *until = self.now.max(*until) + values as u64 * self.plan.value_millis;
        *until
    }

    fn arrive(
        &mut self,
        address: String,
        greeting: Greeting,
        message: Vec<u8>,
    ) -> Result<(), String> {
        let from = greeting.from;
        let found = self.members.iter_mut().find(|(_, member)| member.address == address);
        let Some((&to, member)) = found else { return Ok(()) };
        if self.cut.contains(&(from, to)) {
            return Ok(());
        }
        if member.paused_until > self.now {
            let until = member.paused_until;
            self.at(until, Event::Arrive { address, greeting, message });
            return Ok(());
        }
        let Some(process) = &mut member.process else { return Ok(()) };
        if process.addresses.greeted(&greeting).is_err() {
            return Ok(());
        }
        let message = PeerMessage::decode(&message).map_err(|error| error.to_string())?;
        process.core.step(from, message);
        self.turn_soon(to)
    }
}
