//! The driver: the only thread that writes to the store.
//!
//! A write is safe only after the disk has synced it, and a sync is slow. If each write had its own
//! sync, the store could handle only a few writes at a time. So the driver works in *rounds*. In
//! each round, it takes all waiting requests from a queue, and passes them to the
//! [`RaftMemberCore`]. Then it runs one turn of the core. The turn saves all transactions in one
//! log entry with one `fdatasync`. It then applies and publishes them, and answers the clients.
//!
//! The driver never waits for a batch to fill, so a single client is served immediately. Under
//! load, the next batch collects in the queue while the disk is busy with the previous batch. This
//! technique is called *group commit*.
//!
//! Only this thread uses the core and the log, and all its input comes through the queue. So
//! neither needs a lock, and all writes have one order.
//!
//! The driver is an ordinary thread, because waiting for the disk would block the other tasks of an
//! asynchronous worker. In a group with one member, the driver sleeps without a timer while the
//! queue is empty. In a larger group, it also wakes for each tick.
//!
//! Every error here is permanent. The driver then stops, and all requests fail with that error, for
//! example [`StoreError::Disk`]. [`Store::failed`](crate::Store::failed) returns the error too. The
//! process then exits, instead of serving from a store that cannot save anything.

mod batching;
mod parts;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::timeout_at;

use crate::core::{RaftMemberCore, RaftMemberEffects, RequestOutcome, TICK, Ticket};
use crate::log::LogStore;
use crate::members::Members;
use crate::messages::peer::PeerMessage;
use crate::messages::request::{Reply, Request};
use crate::peers::Transport;
use crate::types::{Committed, StoreError};
use crate::view::{SharedStoreState, Snapshot};
use batching::ThreadSchedulingPolicy;
pub(crate) use parts::{LoadedStoreParts, StartCheckpointer};

/// The maximum number of queued requests that the store's writer thread handles in one iteration of
/// its loop.
const MAX_ROUND_REQUESTS: usize = 4096;

/// The store's writer thread handles queued requests in batches. It stops adding requests to a
/// batch when the transactions reach this total size.
const MAX_ROUND_BYTES: usize = 16 << 20;

/// The state of the only thread that writes to the store. The thread passes requests and timer
/// events to the Raft logic, and passes the answers back to the clients.
pub(crate) struct RaftDriver<L: LogStore> {
    core: RaftMemberCore<L>,
    effects: RealClockAndNetwork,
    /// The id that was given to the latest client request.
    last_ticket: Ticket,
    /// The list of members that the transport was last told about.
    members: Arc<Members>,
}

/// The final result of the store's writer thread.
pub(crate) struct DriverExit {
    pub(crate) result: Result<(), StoreError>,
    /// The reply channel of the request to close the store, if there was such a request. The reply
    /// must wait until the writer thread has closed all files.
    pub(crate) close_reply: Option<Reply<()>>,
}

/// Connects a Raft member's logic to the real clock, the real network and the waiting clients.
struct RealClockAndNetwork {
    started: Instant,
    /// The clients that wait for an answer, by the ticket of their request.
    waiting_clients: HashMap<Ticket, WaitingClient>,
    shared: Arc<SharedStoreState>,
    transport: Arc<dyn Transport>,
}

/// The reply channel of a client that waits for an answer. There is one variant for each kind of
/// request.
enum WaitingClient {
    Commit(Reply<Committed>),
    Read(Reply<Snapshot>),
    Change(Reply<u64>),
    Rewrite(Reply<()>),
}

impl RaftMemberEffects for RealClockAndNetwork {
    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn send(&mut self, to: u64, message: PeerMessage) {
        self.transport.send(to, message);
    }

    fn answer_client_request(
        &mut self,
        ticket: Ticket,
        result: Result<RequestOutcome, StoreError>,
    ) {
        let Some(client) = self.waiting_clients.remove(&ticket) else { return };
        match (client, result) {
            (WaitingClient::Commit(reply), Ok(RequestOutcome::Committed(committed))) => {
                send_reply(reply, Ok(committed));
            }
            (WaitingClient::Read(reply), Ok(RequestOutcome::Readable)) => {
                send_reply(reply, Ok(self.shared.view.read().snapshot.clone()));
            }
            (WaitingClient::Change(reply), Ok(RequestOutcome::Changed(id))) => {
                send_reply(reply, Ok(id))
            }
            (WaitingClient::Rewrite(reply), Ok(RequestOutcome::Rewritten)) => {
                send_reply(reply, Ok(()))
            }
            (client, Err(error)) => client.send_error(error),
            (_, Ok(outcome)) => {
                debug_assert!(false, "{outcome:?} does not match the kind of request")
            }
        }
    }
}

impl WaitingClient {
    fn send_error(self, error: StoreError) {
        match self {
            Self::Commit(reply) => send_reply(reply, Err(error)),
            Self::Read(reply) => send_reply(reply, Err(error)),
            Self::Rewrite(reply) => send_reply(reply, Err(error)),
            Self::Change(reply) => send_reply(reply, Err(error)),
        }
    }
}

/// Sends a result to a client. The result is discarded if the client has stopped waiting.
fn send_reply<T>(reply: Reply<T>, result: Result<T, StoreError>) {
    let _ = reply.send(result);
}

/// The requests that the store's writer thread handles together in one iteration of its loop.
#[derive(Default)]
struct RequestRound {
    /// The encoded transactions, each with the id of the client request that sent it.
    txns: Vec<(Ticket, Vec<u8>)>,
    /// The ids of the clients' read requests.
    reads: Vec<Ticket>,
    /// The reply channel of a request to close the store.
    close_reply: Option<Reply<()>>,
    /// The number of requests of all kinds, including messages from other members.
    request_count: usize,
    /// The total size of the transactions in `txns`.
    txn_bytes: usize,
}

impl RequestRound {
    /// Returns whether this batch of requests is complete, because it has reached a size limit or
    /// contains a request to close the store.
    fn is_full(&self) -> bool {
        self.close_reply.is_some()
            || self.request_count >= MAX_ROUND_REQUESTS
            || self.txn_bytes >= MAX_ROUND_BYTES
    }

    /// Reports the size of this batch's transactions to the memory allocator. Also reports their
    /// number, which is used to choose the thread's Linux scheduling policy.
    fn record_load(&self, scheduling: &mut ThreadSchedulingPolicy) {
        skiff_util::malloc::record_work(self.txn_bytes);

        // The scheduling policy depends on how many clients write at the same time. So ignore a
        // batch that has only reads or peers' messages. An empty batch does count, because it shows
        // that the member is idle.
        let is_idle_tick = self.request_count == 0;
        if !self.txns.is_empty() || is_idle_tick {
            scheduling.adapt_to_write_load(self.txns.len());
        }
    }
}

impl<L: LogStore> RaftDriver<L> {
    pub(crate) fn new(
        core: RaftMemberCore<L>,
        shared: Arc<SharedStoreState>,
        transport: Arc<dyn Transport>,
    ) -> Self {
        let effects = RealClockAndNetwork {
            started: Instant::now(),
            waiting_clients: HashMap::new(),
            shared,
            transport,
        };
        let members = core.members().clone();
        effects.transport.update_members(&members);
        Self { core, effects, last_ticket: 0, members }
    }

    /// Applies the committed part of the log. When this returns, a group with one member has a
    /// leader.
    pub(crate) fn start(&mut self) -> Result<(), StoreError> {
        self.core.start(&mut self.effects)
    }

    /// A message from a peer can prove that this member's data is an old copy. Returns that peer's
    /// id, or `None` if no such message has arrived.
    pub(crate) fn peer_that_proved_data_outdated(&self) -> Option<u64> {
        self.core.outdated_by()
    }

    /// Serves requests until the store is closed, all its handles are dropped, or an error occurs.
    pub(crate) fn run(
        &mut self,
        requests: &mut mpsc::Receiver<Request>,
        runtime: &Handle,
    ) -> DriverExit {
        let mut scheduling = ThreadSchedulingPolicy::default();
        let mut next_tick = skiff_util::clock::after(tokio::time::Instant::now(), TICK);
        loop {
            // Wait for a request, or for the Raft timer if the member needs it. Then take all
            // requests that have queued up.
            let tick_due = if self.core.needs_periodic_timer() { Some(next_tick) } else { None };
            let Some(round) = self.collect_queued_requests(requests, tick_due, runtime) else {
                // All handles of the store were dropped, so no more requests can come.
                return DriverExit { result: self.core.close(), close_reply: None };
            };
            round.record_load(&mut scheduling);

            // Pass the collected writes and reads to Raft. The writes share one log entry, or
            // several if they are large.
            self.core.propose(round.txns);
            self.core.queue_client_reads(round.reads);

            // Advance Raft's clock only after the peers' messages are handled. A member that was
            // suspended then hears from its leader before it can start an election. Even after a
            // long pause, the clock advances by only one step.
            let now = tokio::time::Instant::now();
            if tick_due.is_some_and(|due| now >= due) {
                next_tick = skiff_util::clock::after(now, TICK);
                self.core.tick();
            }

            // Save and replicate the new log entries, apply the entries that a majority has saved,
            // and answer their clients.
            if let Err(error) = self.core.process_pending_work(&mut self.effects) {
                return DriverExit { result: Err(error), close_reply: round.close_reply };
            }
            self.update_transport_members();

            // Close the store and end this thread if a client has requested that.
            if round.close_reply.is_some() {
                return DriverExit { result: self.core.close(), close_reply: round.close_reply };
            }
        }
    }

    /// Waits for a request, and returns it in one batch with the other queued requests. The batch
    /// may be empty if the time `tick_due` is reached first. Returns `None` if all handles of the
    /// store were dropped.
    fn collect_queued_requests(
        &mut self,
        requests: &mut mpsc::Receiver<Request>,
        tick_due: Option<tokio::time::Instant>,
        runtime: &Handle,
    ) -> Option<RequestRound> {
        // Sleep until the first request arrives or the next tick is due.
        let first_request = match tick_due {
            Some(due) => runtime.block_on(async { timeout_at(due, requests.recv()).await }),
            None => Ok(requests.blocking_recv()),
        };
        let mut round = RequestRound::default();
        match first_request {
            Ok(Some(request)) => self.accept_request(request, &mut round),
            Ok(None) => return None,
            Err(_tick_is_due) => {}
        }

        // Add the other requests that are waiting in the channel to this batch, without waiting for
        // more.
        while !round.is_full()
            && let Ok(request) = requests.try_recv()
        {
            self.accept_request(request, &mut round);
        }
        Some(round)
    }

    /// Adds a write, a read or a close request to `round`, which is the current batch of requests.
    /// Passes any other request directly to the Raft logic.
    fn accept_request(&mut self, request: Request, round: &mut RequestRound) {
        round.request_count += 1;
        match request {
            Request::Commit { txn, reply } => {
                round.txn_bytes += txn.len();
                let ticket = self.issue_ticket(WaitingClient::Commit(reply));
                round.txns.push((ticket, txn));
            }
            Request::Read { reply } => {
                let ticket = self.issue_ticket(WaitingClient::Read(reply));
                round.reads.push(ticket);
            }
            Request::Change { change, reply } => {
                let ticket = self.issue_ticket(WaitingClient::Change(reply));
                self.core.propose_membership_change(Some(ticket), change);
            }
            Request::Step { from, message } => self.core.receive_peer_message(from, message),
            Request::Unreachable { id } => self.core.mark_unreachable(id),
            Request::HandOver { begun_tx } => {
                let has_begun = self.core.hand_over_leadership();
                let _ = begun_tx.send(has_begun);
            }
            Request::Rewrite { reply } => {
                let ticket = self.issue_ticket(WaitingClient::Rewrite(reply));
                self.core.start_reencrypting_data_files(ticket);
            }
            // This request only wakes the writer thread, so that it does its pending work.
            Request::Wake => {}
            Request::Close { reply } => round.close_reply = Some(reply),
        }
    }

    /// Returns a new request id, and remembers the client that waits for the answer to that
    /// request.
    fn issue_ticket(&mut self, client: WaitingClient) -> Ticket {
        self.last_ticket += 1;
        self.effects.waiting_clients.insert(self.last_ticket, client);
        self.last_ticket
    }

    /// Tells the transport about the group's members, if they have changed.
    fn update_transport_members(&mut self) {
        if !Arc::ptr_eq(&self.members, self.core.members()) {
            self.members = self.core.members().clone();
            self.effects.transport.update_members(&self.members);
        }
    }
}
