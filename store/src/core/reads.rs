//! Linearizable reads, on any member.
//!
//! Raft returns the log index from which on the state is current (a read index
//! query). Once that index has been applied here, the published state answers
//! the read. One query is under way at a time and serves all reads that arrived
//! before it was sent; later ones wait for the next. Raft drops queries
//! silently while there is no leader, or the leader has not committed in its
//! term. So a query without an answer is followed by another, each with its own
//! context.

use std::collections::VecDeque;

use raft::ReadState;

use super::{Core, Ticket};
use crate::log::LogStore;
use crate::types::StoreError;

/// Ticks after which an unanswered query is repeated.
const RETRY_TICKS: u64 = 3;

/// A read, and the tick at which it fails.
#[derive(Debug)]
struct PendingRead {
    ticket: Ticket,
    deadline: u64,
}

/// A query under way, with the reads that arrived since the previous one.
#[derive(Debug)]
struct Query {
    context: Vec<u8>,
    sent_at: u64,
    waiting: Vec<PendingRead>,
}

/// Reads without an answer.
#[derive(Debug)]
pub(super) struct Reads {
    run: u64,
    next: u64,
    unsent: Vec<PendingRead>,
    /// Oldest first; more than one only while answers are slow.
    in_flight: VecDeque<Query>,
    /// Reads that Raft has answered, with the index that must be applied first.
    confirmed: Vec<(u64, Vec<PendingRead>)>,
}

impl Reads {
    pub(super) fn new(run: u64) -> Self {
        let unsent = Vec::new();
        let in_flight = VecDeque::new();
        let confirmed = Vec::new();
        Self { run, next: 0, unsent, in_flight, confirmed }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.unsent.is_empty() && self.in_flight.is_empty() && self.confirmed.is_empty()
    }

    /// Context of the next query, if one should be sent now.
    fn next_query(&mut self, now: u64) -> Option<Vec<u8>> {
        match self.in_flight.back() {
            None if self.unsent.is_empty() => return None,
            Some(query) if now < query.sent_at + RETRY_TICKS => return None,
            _ => {}
        }
        self.next += 1;
        let mut context = self.run.to_le_bytes().to_vec();
        context.extend_from_slice(&self.next.to_le_bytes());
        let waiting = std::mem::take(&mut self.unsent);
        self.in_flight.push_back(Query { context: context.clone(), sent_at: now, waiting });
        Some(context)
    }

    /// Takes answers from Raft. An answer serves all reads that arrived before
    /// its query was sent, including those of earlier queries, which may be
    /// lost.
    pub(super) fn confirm(&mut self, reads: Vec<ReadState>) {
        for read in reads {
            let Some(last) =
                self.in_flight.iter().position(|query| query.context == read.request_ctx)
            else {
                continue;
            };
            let waiting = self.in_flight.drain(..=last).flat_map(|query| query.waiting).collect();
            self.confirmed.push((read.index, waiting));
        }
    }

    /// Removes and returns the reads that index `applied` satisfies.
    pub(super) fn take_readable(&mut self, applied: u64) -> Vec<Ticket> {
        let mut tickets = Vec::new();
        self.confirmed.retain_mut(|(index, waiting)| {
            if *index > applied {
                return true;
            }
            tickets.extend(waiting.drain(..).map(|waiting| waiting.ticket));
            false
        });
        tickets
    }

    /// Removes and returns the reads that have timed out.
    fn take_expired(&mut self, now: u64) -> Vec<Ticket> {
        let mut expired = Vec::new();
        let mut expire = |waiting: &mut Vec<PendingRead>| {
            waiting.retain(|waiting| {
                let keep = waiting.deadline > now;
                if !keep {
                    expired.push(waiting.ticket);
                }
                keep
            });
        };
        expire(&mut self.unsent);
        self.in_flight.iter_mut().for_each(|query| expire(&mut query.waiting));
        self.confirmed.iter_mut().for_each(|(_, waiting)| expire(waiting));
        self.confirmed.retain(|(_, waiting)| !waiting.is_empty());
        if self.in_flight.iter().all(|query| query.waiting.is_empty()) {
            self.in_flight.clear();
        }
        expired
    }
}

impl<L: LogStore> Core<L> {
    /// Requests a state that holds everything acknowledged before.
    pub(crate) fn read(&mut self, tickets: Vec<Ticket>) {
        let deadline = self.deadline();
        self.reads
            .unsent
            .extend(tickets.into_iter().map(|ticket| PendingRead { ticket, deadline }));
        self.send_read_index();
    }

    /// Sends the next query, if it is due.
    pub(super) fn send_read_index(&mut self) {
        if let Some(context) = self.reads.next_query(self.ticks) {
            self.node.read_index(context);
        }
    }

    /// Repeats unanswered queries. Fails reads that have timed out or have no
    /// leader to wait for.
    pub(super) fn retry_reads(&mut self) {
        self.send_read_index();
        let now = if self.is_leaderless_too_long() { u64::MAX } else { self.ticks };
        for ticket in self.reads.take_expired(now) {
            let error = StoreError::Unavailable("no leader confirms the read".into());
            self.answers.push((ticket, Err(error)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(context: Vec<u8>, index: u64) -> Vec<ReadState> {
        vec![ReadState { index, request_ctx: context }]
    }

    #[test]
    fn one_query_serves_all_earlier_reads() {
        let mut reads = Reads::new(1);
        let add = |reads: &mut Reads, ticket| {
            reads.unsent.push(PendingRead { ticket, deadline: 10 });
        };
        assert_eq!(reads.next_query(0), None, "no reads");
        add(&mut reads, 1);
        add(&mut reads, 2);
        let first = reads.next_query(0).unwrap();
        add(&mut reads, 3);
        assert_eq!(reads.next_query(0), None, "one at a time");
        reads.confirm(answer(first, 5));
        assert!(reads.take_readable(4).is_empty(), "not applied yet");
        assert_eq!(reads.take_readable(5), [1, 2]);
        let second = reads.next_query(0).unwrap();
        reads.confirm(answer(second, 5));
        assert_eq!(reads.take_readable(5), [3]);
        assert!(reads.is_empty());
    }

    #[test]
    fn unanswered_queries_are_repeated_and_then_fail() {
        let mut reads = Reads::new(1);
        reads.unsent.push(PendingRead { ticket: 1, deadline: 10 });
        let first = reads.next_query(0).unwrap();
        assert_eq!(reads.next_query(RETRY_TICKS - 1), None);
        let second = reads.next_query(RETRY_TICKS).unwrap();
        assert_ne!(first, second);
        assert!(reads.take_expired(9).is_empty());
        assert_eq!(reads.take_expired(10), [1]);
        reads.confirm(answer(first, 1));
        reads.confirm(answer(second, 1));
        assert!(reads.take_readable(9).is_empty() && reads.is_empty());
    }

    #[test]
    fn a_late_answer_serves_reads_from_before_its_query() {
        let mut reads = Reads::new(1);
        let ask = |reads: &mut Reads, ticket, now| {
            reads.unsent.push(PendingRead { ticket, deadline: 100 });
            reads.next_query(now).unwrap()
        };
        let first = ask(&mut reads, 1, 0);
        let second = ask(&mut reads, 2, RETRY_TICKS);
        let third = ask(&mut reads, 3, 2 * RETRY_TICKS);
        reads.confirm(answer(first, 5));
        assert_eq!(reads.take_readable(5), [1], "the others arrived after that query");
        // The second answer is lost, the third serves both.
        reads.confirm(answer(third, 5));
        assert_eq!(reads.take_readable(5), [2, 3]);
        reads.confirm(answer(second, 5));
        assert!(reads.take_readable(5).is_empty() && reads.is_empty());
    }
}
