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

use super::{Core, Ticket};
use crate::log::LogStore;
use crate::raft_node::Read;
use crate::types::StoreError;

/// Ticks after which an unanswered query is repeated.
const RETRY_TICKS: u64 = 3;

/// A read, and the tick at which it fails.
#[derive(Debug)]
struct Waiting {
    ticket: Ticket,
    until: u64,
}

/// A query under way, with the reads that arrived since the previous one.
#[derive(Debug)]
struct ReadRequest {
    context: Vec<u8>,
    at: u64,
    waiting: Vec<Waiting>,
}

/// Reads without an answer.
#[derive(Debug)]
pub(super) struct Reads {
    run: u64,
    next: u64,
    gathering: Vec<Waiting>,
    /// Oldest first; more than one only while answers are slow.
    asked: VecDeque<ReadRequest>,
    /// Reads that Raft has answered, with the index that must be applied first.
    current: Vec<(u64, Vec<Waiting>)>,
}

impl Reads {
    pub(super) fn new(run: u64) -> Self {
        let (gathering, asked, current) = (Vec::new(), VecDeque::new(), Vec::new());
        Self { run, next: 0, gathering, asked, current }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.gathering.is_empty() && self.asked.is_empty() && self.current.is_empty()
    }

    /// Context of the next query, if one should be sent now.
    fn question(&mut self, now: u64) -> Option<Vec<u8>> {
        match self.asked.back() {
            None if self.gathering.is_empty() => return None,
            Some(asked) if now < asked.at + RETRY_TICKS => return None,
            _ => {}
        }
        self.next += 1;
        let mut context = self.run.to_le_bytes().to_vec();
        context.extend_from_slice(&self.next.to_le_bytes());
        let waiting = std::mem::take(&mut self.gathering);
        self.asked.push_back(ReadRequest { context: context.clone(), at: now, waiting });
        Some(context)
    }

    /// Takes answers from Raft. An answer serves all reads that arrived before
    /// its query was sent, including those of earlier queries, which may be
    /// lost.
    pub(super) fn answered(&mut self, reads: Vec<Read>) {
        for read in reads {
            let Some(last) = self.asked.iter().position(|asked| asked.context == read.context)
            else {
                continue;
            };
            let waiting = self.asked.drain(..=last).flat_map(|asked| asked.waiting).collect();
            self.current.push((read.index, waiting));
        }
    }

    /// Removes and returns the reads that index `applied` satisfies.
    pub(super) fn readable(&mut self, applied: u64) -> Vec<Ticket> {
        let mut tickets = Vec::new();
        self.current.retain_mut(|(index, waiting)| {
            if *index > applied {
                return true;
            }
            tickets.extend(waiting.drain(..).map(|waiting| waiting.ticket));
            false
        });
        tickets
    }

    /// Removes and returns the reads that have timed out.
    fn late(&mut self, now: u64) -> Vec<Ticket> {
        let mut late = Vec::new();
        let mut sift = |waiting: &mut Vec<Waiting>| {
            waiting.retain(|waiting| {
                let keep = waiting.until > now;
                if !keep {
                    late.push(waiting.ticket);
                }
                keep
            });
        };
        sift(&mut self.gathering);
        self.asked.iter_mut().for_each(|asked| sift(&mut asked.waiting));
        self.current.iter_mut().for_each(|(_, waiting)| sift(waiting));
        self.current.retain(|(_, waiting)| !waiting.is_empty());
        if self.asked.iter().all(|asked| asked.waiting.is_empty()) {
            self.asked.clear();
        }
        late
    }
}

impl<L: LogStore> Core<L> {
    /// Requests a state that holds everything acknowledged before.
    pub(crate) fn read(&mut self, tickets: Vec<Ticket>) {
        let until = self.deadline();
        self.reads.gathering.extend(tickets.into_iter().map(|ticket| Waiting { ticket, until }));
        self.ask();
    }

    /// Sends the next query, if it is due.
    pub(super) fn ask(&mut self) {
        if let Some(context) = self.reads.question(self.ticks) {
            self.group.read_index(context);
        }
    }

    /// Repeats unanswered queries. Fails reads that have timed out or have no
    /// leader to wait for.
    pub(super) fn retry_reads(&mut self) {
        self.ask();
        let now = if self.is_leaderless_too_long() { u64::MAX } else { self.ticks };
        for ticket in self.reads.late(now) {
            let error = StoreError::Unavailable("no leader confirms the read".into());
            self.answers.push((ticket, Err(error)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(context: Vec<u8>, index: u64) -> Vec<Read> {
        vec![Read { index, context }]
    }

    #[test]
    fn one_query_serves_all_earlier_reads() {
        let mut reads = Reads::new(1);
        let add = |reads: &mut Reads, ticket| {
            reads.gathering.push(Waiting { ticket, until: 10 });
        };
        assert_eq!(reads.question(0), None, "no reads");
        add(&mut reads, 1);
        add(&mut reads, 2);
        let first = reads.question(0).unwrap();
        add(&mut reads, 3);
        assert_eq!(reads.question(0), None, "one at a time");
        reads.answered(answer(first, 5));
        assert!(reads.readable(4).is_empty(), "not applied yet");
        assert_eq!(reads.readable(5), [1, 2]);
        let second = reads.question(0).unwrap();
        reads.answered(answer(second, 5));
        assert_eq!(reads.readable(5), [3]);
        assert!(reads.is_empty());
    }

    #[test]
    fn unanswered_queries_are_repeated_and_then_fail() {
        let mut reads = Reads::new(1);
        reads.gathering.push(Waiting { ticket: 1, until: 10 });
        let first = reads.question(0).unwrap();
        assert_eq!(reads.question(RETRY_TICKS - 1), None);
        let second = reads.question(RETRY_TICKS).unwrap();
        assert_ne!(first, second);
        assert!(reads.late(9).is_empty());
        assert_eq!(reads.late(10), [1]);
        reads.answered(answer(first, 1));
        reads.answered(answer(second, 1));
        assert!(reads.readable(9).is_empty() && reads.is_empty());
    }

    #[test]
    fn a_late_answer_serves_reads_from_before_its_query() {
        let mut reads = Reads::new(1);
        let ask = |reads: &mut Reads, ticket, now| {
            reads.gathering.push(Waiting { ticket, until: 100 });
            reads.question(now).unwrap()
        };
        let first = ask(&mut reads, 1, 0);
        let second = ask(&mut reads, 2, RETRY_TICKS);
        let third = ask(&mut reads, 3, 2 * RETRY_TICKS);
        reads.answered(answer(first, 5));
        assert_eq!(reads.readable(5), [1], "the others arrived after that query");
        // The second answer is lost, the third serves both.
        reads.answered(answer(third, 5));
        assert_eq!(reads.readable(5), [2, 3]);
        reads.answered(answer(second, 5));
        assert!(reads.readable(5).is_empty() && reads.is_empty());
    }
}
