//! Linearizable reads: reads that see every write that was acknowledged before them.
//!
//! A member's local state may be behind the leader's state, and even a leader may have been
//! replaced without knowing it. So before a member answers a read, it sends a *read index query* to
//! Raft. The response is the log index that the read must see. As soon as this member has applied
//! that index, its published state can answer the read. This works on any member.
//!
//! Usually only one query is in flight. It serves all reads that arrived before it was sent, and
//! later reads wait for the next query. Raft silently drops a query while there is no leader, or
//! while the leader has not committed an entry in its term. So if a query gets no response, another
//! query follows. Each query has a unique *context*, which Raft copies into the response.

use std::collections::VecDeque;

use raft::ReadState;

use super::{RaftMemberCore, Ticket};
use crate::log::LogStore;
use crate::types::StoreError;

/// If a read index query gets no response for this many ticks, a new query follows.
const QUERY_RETRY_TICKS: u64 = 3;

/// A client's read that has not been answered yet.
#[derive(Debug)]
struct PendingRead {
    ticket: Ticket,
    /// The tick at which the read times out.
    deadline: u64,
}

/// A read index query that Raft has not answered yet.
#[derive(Debug)]
struct ReadIndexQuery {
    /// The unique bytes that identify this query in Raft's response.
    context: Vec<u8>,
    /// The time at which Raft was asked for the leader's commit index, in ticks of 100 ms since the
    /// start.
    sent_at: u64,
    /// The clients' reads that wait for Raft's response to this query. They arrived after the
    /// previous query was sent, and before this query was sent.
    reads: Vec<PendingRead>,
}

/// Clients' reads that are confirmed. The leader has said how much of the log they must see.
#[derive(Debug)]
struct ConfirmedReads {
    /// The log index that this member must apply before it answers the client requests in `reads`.
    read_index: u64,
    reads: Vec<PendingRead>,
}

/// This member's unanswered reads. Each read is first unsent, then in flight, and then confirmed.
#[derive(Debug)]
pub(super) struct PendingClientReads {
    /// The number that identifies this run of the process.
    run: u64,
    /// How often this process has asked Raft for the leader's commit index.
    query_count: u64,
    /// The clients' reads that still need a query to Raft for the leader's commit index.
    unsent: Vec<PendingRead>,
    /// The queries without a response, oldest first. There are several only if responses are slow.
    in_flight: VecDeque<ReadIndexQuery>,
    /// The reads that already have the leader's commit index. They wait until this member has
    /// applied the log up to that index.
    confirmed: Vec<ConfirmedReads>,
}

impl PendingClientReads {
    pub(super) fn new(run: u64) -> Self {
        Self {
            run,
            query_count: 0,
            unsent: Vec::new(),
            in_flight: VecDeque::new(),
            confirmed: Vec::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.unsent.is_empty() && self.in_flight.is_empty() && self.confirmed.is_empty()
    }

    /// Records a new query for the leader's commit index, if new reads are waiting or the last
    /// query is overdue. A read can be answered only after such a query. Returns the query's id,
    /// which the caller must pass to Raft, or `None` if no query is due.
    fn start_query_if_due(&mut self, now: u64) -> Option<Vec<u8>> {
        let is_due = match self.in_flight.back() {
            Some(last_query) => now >= last_query.sent_at + QUERY_RETRY_TICKS,
            None => !self.unsent.is_empty(),
        };
        if !is_due {
            return None;
        }

        // Build an id for the query from the process's id and a counter, so that it is unique among
        // all members.
        self.query_count += 1;
        let mut context = self.run.to_le_bytes().to_vec();
        context.extend_from_slice(&self.query_count.to_le_bytes());

        let reads = std::mem::take(&mut self.unsent);
        self.in_flight.push_back(ReadIndexQuery { context: context.clone(), sent_at: now, reads });
        Some(context)
    }

    /// Records Raft's responses. Each response names the log index that the waiting reads must see.
    /// Earlier queries to Raft may have been lost, so a response also counts for the reads of all
    /// earlier queries.
    pub(super) fn record_read_indexes(&mut self, responses: Vec<ReadState>) {
        for response in responses {
            let position =
                self.in_flight.iter().position(|query| query.context == response.request_ctx);
            let Some(position) = position else { continue };

            let served_queries = self.in_flight.drain(..=position);
            let reads = served_queries.flat_map(|query| query.reads).collect();
            self.confirmed.push(ConfirmedReads { read_index: response.index, reads });
        }
    }

    /// Removes the reads that can be answered once the log is applied up to `applied_index`.
    /// Returns their request ids.
    pub(super) fn take_answerable_reads(&mut self, applied_index: u64) -> Vec<Ticket> {
        let mut tickets = Vec::new();
        let is_readable = |confirmed: &mut ConfirmedReads| confirmed.read_index <= applied_index;
        for confirmed in self.confirmed.extract_if(.., is_readable) {
            tickets.extend(confirmed.reads.iter().map(|read| read.ticket));
        }
        tickets
    }

    /// Removes the reads that have timed out at the time `now`, and returns their request ids.
    fn take_expired(&mut self, now: u64) -> Vec<Ticket> {
        let mut expired = Vec::new();
        let mut remove_expired = |reads: &mut Vec<PendingRead>| {
            for read in reads.extract_if(.., |read| read.deadline <= now) {
                expired.push(read.ticket);
            }
        };

        // Check all waiting reads. A read waits for its query to be sent to Raft, for Raft's
        // response, or for the log to be applied.
        remove_expired(&mut self.unsent);
        for query in &mut self.in_flight {
            remove_expired(&mut query.reads);
        }
        for confirmed in &mut self.confirmed {
            remove_expired(&mut confirmed.reads);
        }

        // Forget Raft's responses and the unanswered queries if no read waits for them any more.
        self.confirmed.retain(|confirmed| !confirmed.reads.is_empty());
        if self.in_flight.iter().all(|query| query.reads.is_empty()) {
            self.in_flight.clear();
        }
        expired
    }
}

impl<L: LogStore> RaftMemberCore<L> {
    /// Queues the read requests of clients. Each read is answered as soon as this member's data
    /// contains every write that was acknowledged before the read.
    pub(crate) fn queue_client_reads(&mut self, tickets: Vec<Ticket>) {
        let deadline = self.request_deadline();
        let new_reads = tickets.into_iter().map(|ticket| PendingRead { ticket, deadline });
        self.reads.unsent.extend(new_reads);
        self.send_read_index_query();
    }

    /// Asks Raft for the leader's commit index, which tells how much of the log the waiting reads
    /// must see. Does nothing if no such query is due.
    pub(super) fn send_read_index_query(&mut self) {
        if let Some(context) = self.reads.start_query_if_due(self.clock.ticks) {
            self.node.read_index(context);
        }
    }

    /// Asks Raft again for the leader's commit index if the last query got no response. Also fails
    /// the reads that have timed out.
    pub(super) fn retry_reads(&mut self) {
        self.send_read_index_query();

        // If the group has had no leader for too long, treat every deadline as passed.
        let now = if self.is_leaderless_too_long() { u64::MAX } else { self.clock.ticks };
        for ticket in self.reads.take_expired(now) {
            let error = StoreError::Unavailable("no leader confirms the read".into());
            self.queued.answers.push((ticket, Err(error)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_index_response(context: Vec<u8>, index: u64) -> Vec<ReadState> {
        vec![ReadState { index, request_ctx: context }]
    }

    #[test]
    fn one_query_serves_all_earlier_reads() {
        let mut reads = PendingClientReads::new(1);
        let add = |reads: &mut PendingClientReads, ticket| {
            reads.unsent.push(PendingRead { ticket, deadline: 10 });
        };
        assert_eq!(reads.start_query_if_due(0), None, "no reads");
        add(&mut reads, 1);
        add(&mut reads, 2);
        let first = reads.start_query_if_due(0).unwrap();
        add(&mut reads, 3);
        assert_eq!(reads.start_query_if_due(0), None, "one at a time");
        reads.record_read_indexes(read_index_response(first, 5));
        assert!(reads.take_answerable_reads(4).is_empty(), "not applied yet");
        assert_eq!(reads.take_answerable_reads(5), [1, 2]);
        let second = reads.start_query_if_due(0).unwrap();
        reads.record_read_indexes(read_index_response(second, 5));
        assert_eq!(reads.take_answerable_reads(5), [3]);
        assert!(reads.is_empty());
    }

    #[test]
    fn unanswered_queries_are_repeated_and_then_fail() {
        let mut reads = PendingClientReads::new(1);
        reads.unsent.push(PendingRead { ticket: 1, deadline: 10 });
        let first = reads.start_query_if_due(0).unwrap();
        assert_eq!(reads.start_query_if_due(QUERY_RETRY_TICKS - 1), None);
        let second = reads.start_query_if_due(QUERY_RETRY_TICKS).unwrap();
        assert_ne!(first, second);
        assert!(reads.take_expired(9).is_empty());
        assert_eq!(reads.take_expired(10), [1]);
        reads.record_read_indexes(read_index_response(first, 1));
        reads.record_read_indexes(read_index_response(second, 1));
        assert!(reads.take_answerable_reads(9).is_empty() && reads.is_empty());
    }

    #[test]
    fn a_late_answer_serves_reads_from_before_its_query() {
        let mut reads = PendingClientReads::new(1);
        let add_read_and_query = |reads: &mut PendingClientReads, ticket, now| {
            reads.unsent.push(PendingRead { ticket, deadline: 100 });
            reads.start_query_if_due(now).unwrap()
        };
        let first = add_read_and_query(&mut reads, 1, 0);
        let second = add_read_and_query(&mut reads, 2, QUERY_RETRY_TICKS);
        let third = add_read_and_query(&mut reads, 3, 2 * QUERY_RETRY_TICKS);
        reads.record_read_indexes(read_index_response(first, 5));
        assert_eq!(reads.take_answerable_reads(5), [1], "the others arrived after that query");
        // The response to the second query is lost. The response to the third query serves the
        // reads of both.
        reads.record_read_indexes(read_index_response(third, 5));
        assert_eq!(reads.take_answerable_reads(5), [2, 3]);
        reads.record_read_indexes(read_index_response(second, 5));
        assert!(reads.take_answerable_reads(5).is_empty() && reads.is_empty());
    }
}
