//! Driver: the only thread that writes to the store.
//!
//! It takes all waiting requests from the queue, passes them to the [`Core`],
//! and runs a turn of the core: one log entry for all transactions, one
//! `fdatasync`, then applying, publishing and answering. A single client never
//! waits for a batch to fill; under load the next batch collects while the disk
//! is busy with the last one (group commit).
//!
//! Only this thread touches the core and the log, so neither needs a lock, and writes have one
//! order. Input reaches it only through the queue.
//!
//! It is a plain thread because it waits for the disk, which would block other
//! tasks of an asynchronous worker. A group of one sleeps without a timer while
//! the queue is empty; a member of a larger group wakes for its ticks.
//!
//! Every error here is permanent. The driver then stops, all requests fail with
//! [`StoreError::Disk`], and [`Store::failed`](crate::Store::failed) returns,
//! so that the process ends instead of serving from a store that cannot save
//! anything.

mod batching;
mod parts;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::timeout_at;

use crate::core::{Core, Done, Effects, TICK, Ticket};
use crate::log::LogStore;
use crate::members::Members;
use crate::messages::peer::PeerMessage;
use crate::messages::request::{Reply, Request};
use crate::peers::Transport;
use crate::types::{Committed, StoreError};
use crate::view::{Shared, Snapshot};
use batching::Batching;
pub(crate) use parts::{Parts, StartCheckpointer};

/// Maximum requests in one round.
const MAX_ROUND: usize = 4096;
const MAX_ROUND_BYTES: usize = 16 << 20;

/// Runs the core of a store.
pub(crate) struct Driver<L: LogStore> {
    core: Core<L>,
    effects: ProcessEffects,
    next_ticket: Ticket,
    /// The members as last passed to the transport.
    members: Arc<Members>,
}

/// Effects of the core in a real process.
struct ProcessEffects {
    started: Instant,
    callers: HashMap<Ticket, Caller>,
    shared: Arc<Shared>,
    transport: Arc<dyn Transport>,
}

/// A client that waits for an answer.
enum Caller {
    Commit(Reply<Committed>),
    Read(Reply<Snapshot>),
    Change(Reply<u64>),
    Rewrite(Reply<()>),
}

impl Effects for ProcessEffects {
    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn send(&mut self, to: u64, message: PeerMessage) {
        self.transport.send(to, message);
    }

    fn answer(&mut self, ticket: Ticket, result: Result<Done, StoreError>) {
        // Sending fails if the client has stopped waiting.
        match (self.callers.remove(&ticket), result) {
            (Some(Caller::Commit(reply)), Ok(Done::Committed(done))) => drop(reply.send(Ok(done))),
            (Some(Caller::Read(reply)), Ok(Done::Readable)) => {
                drop(reply.send(Ok(self.shared.view.read().snapshot.clone())));
            }
            (Some(Caller::Change(reply)), Ok(Done::Changed(id))) => drop(reply.send(Ok(id))),
            (Some(Caller::Rewrite(reply)), Ok(Done::Rewritten)) => drop(reply.send(Ok(()))),
            (Some(caller), Err(error)) => caller.fail(error),
            (Some(_), Ok(done)) => debug_assert!(false, "{done:?} answers another question"),
            (None, _) => {}
        }
    }
}

impl Caller {
    fn fail(self, error: StoreError) {
        match self {
            Self::Commit(reply) => drop(reply.send(Err(error))),
            Self::Read(reply) => drop(reply.send(Err(error))),
            Self::Rewrite(reply) => drop(reply.send(Err(error))),
            Self::Change(reply) => drop(reply.send(Err(error))),
        }
    }
}

/// Requests collected in one round.
#[derive(Default)]
struct Round {
    txns: Vec<(Ticket, Vec<u8>)>,
    reads: Vec<Ticket>,
    close: Option<Reply<()>>,
    taken: usize,
    bytes: usize,
}

impl Round {
    fn is_full(&self) -> bool {
        self.close.is_some() || self.taken >= MAX_ROUND || self.bytes >= MAX_ROUND_BYTES
    }

    /// Reports the round's size to the allocator and to the thread's scheduling.
    fn record_load(&self, batching: &mut Batching) {
        skiff_malloc::record_work(self.bytes);
        // An idle member has ticks, but no transactions.
        if !self.txns.is_empty() || self.taken == 0 {
            batching.record(self.txns.len());
        }
    }
}

impl<L: LogStore> Driver<L> {
    pub(crate) fn new(core: Core<L>, shared: Arc<Shared>, transport: Arc<dyn Transport>) -> Self {
        let effects =
            ProcessEffects { started: Instant::now(), callers: HashMap::new(), shared, transport };
        let members = core.members().clone();
        effects.transport.follow(&members);
        Self { core, effects, next_ticket: 0, members }
    }

    /// Applies the log. A group of one has a leader on return.
    pub(crate) fn start(&mut self) -> Result<(), StoreError> {
        self.core.start(&mut self.effects)
    }

    /// The peer that has shown this store to be an earlier copy.
    pub(crate) fn outdated_by(&self) -> Option<u64> {
        self.core.outdated_by
    }

    /// Serves requests until it is asked to close or all handles are dropped.
    /// Returns the result, and the reply channel of the close request, to be
    /// answered once this driver is dropped and every file is closed.
    pub(crate) fn run(
        &mut self,
        requests: &mut mpsc::Receiver<Request>,
        runtime: &Handle,
    ) -> (Result<(), StoreError>, Option<Reply<()>>) {
        let mut batching = Batching::default();
        let mut next_tick = skiff_clock::after(tokio::time::Instant::now(), TICK);
        loop {
            // Collect: wait for a request or a tick, then take all requests that have queued up.
            let tick = self.core.needs_ticks().then_some(next_tick);
            let Some(round) = self.collect(requests, tick, runtime) else {
                return (self.core.close(), None);
            };
            round.record_load(&mut batching);

            // Propose: the transactions share a log entry, or several if they are large.
            self.core.propose(round.txns);
            self.core.read(round.reads);

            // Tick after the messages: a member that was suspended first handles
            // messages from its leader. A longer suspension counts as one tick.
            let now = tokio::time::Instant::now();
            if tick.is_some_and(|due| now >= due) {
                next_tick = skiff_clock::after(now, TICK);
                self.core.tick();
            }

            // Turn: save, replicate, apply what a majority has, and answer its clients.
            if let Err(error) = self.core.turn(&mut self.effects) {
                return (Err(error), round.close);
            }
            if !Arc::ptr_eq(&self.members, self.core.members()) {
                self.members = self.core.members().clone();
                self.effects.transport.follow(&self.members);
            }
            if round.close.is_some() {
                return (self.core.close(), round.close);
            }
        }
    }

    /// The requests of the next round, which is empty if `tick` comes first. `None` once all
    /// handles are dropped.
    fn collect(
        &mut self,
        requests: &mut mpsc::Receiver<Request>,
        tick: Option<tokio::time::Instant>,
        runtime: &Handle,
    ) -> Option<Round> {
        let first = match tick {
            Some(due) => runtime.block_on(async { timeout_at(due, requests.recv()).await }),
            None => Ok(requests.blocking_recv()),
        };
        let mut round = Round::default();
        if let Ok(request) = first {
            self.take(request?, &mut round);
        }
        while !round.is_full()
            && let Ok(request) = requests.try_recv()
        {
            self.take(request, &mut round);
        }
        Some(round)
    }

    fn take(&mut self, request: Request, round: &mut Round) {
        round.taken += 1;
        match request {
            Request::Commit { txn, reply } => {
                round.bytes += txn.len();
                let ticket = self.ticket(Caller::Commit(reply));
                round.txns.push((ticket, txn));
            }
            Request::Read { reply } => {
                let ticket = self.ticket(Caller::Read(reply));
                round.reads.push(ticket);
            }
            Request::Change { change, reply } => {
                let ticket = self.ticket(Caller::Change(reply));
                self.core.change(Some(ticket), change);
            }
            Request::Step { from, message } => self.core.step(from, message),
            Request::Unreachable { id } => self.core.unreachable(id),
            Request::HandOver { begun_tx } => _ = begun_tx.send(self.core.hand_over()),
            Request::Rewrite { reply } => {
                let ticket = self.ticket(Caller::Rewrite(reply));
                self.core.rewrite(ticket);
            }
            Request::Wake => {}
            Request::Close { reply } => round.close = Some(reply),
        }
    }

    fn ticket(&mut self, caller: Caller) -> Ticket {
        self.next_ticket += 1;
        self.effects.callers.insert(self.next_ticket, caller);
        self.next_ticket
    }
}
