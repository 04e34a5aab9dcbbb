//! Tracks proposals until they are committed, and proposes lost ones again.
//!
//! Transactions that wait at the same time become one batch, the content of one
//! log entry. A leader proposes the batch itself. Any other member forwards it
//! to the leader of the current term, or keeps it until there is one.
//!
//! Only the leader of the term that a batch was sent for may propose it, and in
//! the log all entries of a term precede those of later terms. So once an entry
//! of a later term is applied and the batch was not among the entries before
//! it, the batch can never take effect. It is then proposed again in the new
//! term, unchanged: the client sees a slow write instead of an error. The batch
//! is in the log at most once at any time.
//!
//! A batch that is lost within a term (a connection broke) cannot be told from
//! a slow one. So it is sent again after a while, under the same number, and
//! the leader proposes no number twice: a leader that forgets its numbers has
//! lost its term as well. If no answer arrives in time, clients are told that
//! their write may still take effect.

use std::collections::{BTreeMap, HashMap, VecDeque};

use super::id_set::IdSet;
use super::{Core, Done, Ticket};
use crate::log::LogStore;
use crate::members::{Proposal, Refusal};
use crate::messages::peer::{Forward, Payload, PeerMessage};
use crate::types::StoreError;
use crate::wire;

/// Maximum bytes of transactions in one log entry.
const MAX_BATCH_BYTES: usize = 1 << 20;

/// Maximum bytes of proposals without an answer. Above it new ones are refused.
const MAX_WAITING_BYTES: usize = 64 << 20;

/// A batch or a change of members, with the requests that it answers.
#[derive(Debug)]
struct Pending {
    payload: Payload,
    tickets: Vec<Ticket>,
    /// Tick at which the requests fail with an unknown outcome.
    deadline: u64,
    /// Term in which it was last proposed or forwarded.
    term: Option<u64>,
    /// Set if it was forwarded in that term.
    sent: Option<Forwarded>,
}

/// A proposal that was forwarded to the leader.
#[derive(Debug)]
struct Forwarded {
    number: u64,
    /// Tick at which it is sent again, and the wait after that. The first wait is an election
    /// time-out, and each further one is twice the last.
    resend_at: u64,
    backoff: u64,
}

/// Proposals of this member that are not applied yet.
#[derive(Debug)]
pub(super) struct Proposals {
    run: u64,
    next_seq: u64,
    waiting: BTreeMap<u64, Pending>,
    bytes: usize,
    /// Proposals that no leader has received, in order.
    unsent: VecDeque<u64>,
    /// Number of the last message with a proposal.
    forwarded: u64,
    /// Numbers that this leader has proposed in `proposed_term`, by run.
    proposed: HashMap<u64, IdSet>,
    proposed_term: u64,
}

impl Proposals {
    pub(super) fn new(run: u64) -> Self {
        Self {
            run,
            // Each run starts at another number: a refusal names no run, and a
            // late one may belong to the previous process.
            next_seq: (run << 32) >> 1,
            waiting: BTreeMap::new(),
            bytes: 0,
            unsent: VecDeque::new(),
            forwarded: 0,
            proposed: HashMap::new(),
            proposed_term: 0,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    fn add(
        &mut self,
        payload: impl FnOnce(u64, u64) -> Payload,
        tickets: Vec<Ticket>,
        deadline: u64,
    ) {
        let seq = self.next_seq;
        self.next_seq += 1;
        let payload = payload(self.run, seq);
        self.bytes += payload.len();
        self.waiting.insert(seq, Pending { payload, tickets, deadline, term: None, sent: None });
        self.unsent.push_back(seq);
    }

    fn take(&mut self, seq: u64) -> Option<Pending> {
        let waiting = self.waiting.remove(&seq)?;
        self.bytes -= waiting.payload.len();
        Some(waiting)
    }

    /// Removes the proposals that match, in order.
    fn take_if(&mut self, matches: impl Fn(&Pending) -> bool) -> impl Iterator<Item = Pending> {
        let taken = self.waiting.extract_if(.., move |_, waiting| matches(waiting));
        taken.map(|(_, waiting)| waiting).inspect(|waiting| self.bytes -= waiting.payload.len())
    }

    /// Removes a committed proposal and returns its requests; none for those of
    /// other members and other runs.
    pub(super) fn committed(&mut self, origin: u64, seq: u64) -> Vec<Ticket> {
        if origin != self.run {
            return Vec::new();
        }
        self.take(seq).map_or_else(Vec::new, |waiting| waiting.tickets)
    }

    /// Whether a forwarded proposal is new in this term.
    fn is_new(&mut self, term: u64, run: u64, number: u64) -> bool {
        if self.proposed_term != term {
            self.proposed.clear();
            self.proposed_term = term;
        }
        #[cfg(test)]
        if crate::sim::planted::is_planted(crate::sim::planted::Bug::RepeatForwards) {
            return true;
        }
        !self.proposed.get(&run).is_some_and(|numbers| numbers.contains(number))
    }

    /// Marks a forwarded proposal as proposed in this term.
    fn mark_proposed(&mut self, run: u64, number: u64) {
        self.proposed.entry(run).or_default().insert(number);
    }
}

impl Payload {
    fn len(&self) -> usize {
        let (Self::Batch(data) | Self::Change(data)) = self;
        data.len()
    }
}

impl<L: LogStore> Core<L> {
    /// Proposes encoded transactions, in as few log entries as their size
    /// allows.
    pub(crate) fn propose(&mut self, txns: Vec<(Ticket, Vec<u8>)>) {
        let mut batch = Vec::new();
        let mut bytes = 0;
        for (ticket, txn) in txns {
            if self.proposals.bytes + bytes > MAX_WAITING_BYTES {
                let error = StoreError::Unavailable("too many writes are waiting".into());
                self.answers.push((ticket, Err(error)));
                continue;
            }
            if !batch.is_empty() && bytes + txn.len() > MAX_BATCH_BYTES {
                self.add_batch(std::mem::take(&mut batch));
                bytes = 0;
            }
            bytes += txn.len();
            batch.push((ticket, txn));
        }
        if !batch.is_empty() {
            self.add_batch(batch);
        }
        self.send_waiting();
    }

    fn add_batch(&mut self, batch: Vec<(Ticket, Vec<u8>)>) {
        let (tickets, txns): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
        let encode = |run, seq| {
            Payload::Batch(wire::encode_batch(run, seq, txns.iter().map(Vec::as_slice)).into())
        };
        self.proposals.add(encode, tickets, self.deadline());
    }

    /// Proposes a change of members.
    pub(crate) fn change(&mut self, ticket: Option<Ticket>, change: crate::members::Change) {
        let encode =
            |origin, seq| Payload::Change(Proposal { origin, seq, change }.encode().into());
        self.proposals.add(encode, ticket.into_iter().collect(), self.deadline());
        self.send_waiting();
    }

    /// Proposes or forwards waiting proposals, if there is a leader.
    pub(super) fn send_waiting(&mut self) {
        let term = self.node.term();
        let leads = self.node.is_raft_leader();
        let leader = self.node.leadership().leader;
        let timeout = self.election_timeout();
        while let Some(seq) = self.proposals.unsent.front().copied() {
            let Some(waiting) = self.proposals.waiting.get_mut(&seq) else {
                self.proposals.unsent.pop_front();
                continue;
            };
            if leads {
                // The leader appends the proposal to its own log.
                let result = match &waiting.payload {
                    Payload::Batch(data) => self.node.propose(data.clone()),
                    Payload::Change(data) => {
                        let data = data.clone();
                        self.proposals.unsent.pop_front();
                        waiting.term = Some(term);
                        if let Err(refusal) = self.propose_change(&data) {
                            self.fail_change(seq, refusal);
                        }
                        continue;
                    }
                };
                // Dropped: too many entries are uncommitted, or the leadership
                // is being transferred. The next tick tries again.
                if result.is_err() {
                    return;
                }
            } else if let Some(leader) = leader {
                // A follower forwards it under a new number.
                self.proposals.forwarded += 1;
                let number = self.proposals.forwarded;
                let run = self.proposals.run;
                waiting.sent = Some(Forwarded {
                    number,
                    resend_at: self.ticks + timeout,
                    backoff: 2 * timeout,
                });
                let payload = waiting.payload.clone();
                let forward = Forward { term, run, number, seq, payload };
                self.outbox.push((leader, PeerMessage::Forward(forward)));
            } else {
                // Without a leader it stays in the queue.
                return;
            }
            waiting.term = Some(term);
            self.proposals.unsent.pop_front();
        }
    }

    /// Forwards proposals again that the leader may not have received. After a
    /// change of the term [`Core::retry_lost_before`] decides instead.
    fn resend_forwards(&mut self) {
        let term = self.node.term();
        let now = self.ticks;
        let Some(leader) = self.node.leadership().leader.filter(|_| !self.node.is_raft_leader())
        else {
            return;
        };
        for (seq, waiting) in &mut self.proposals.waiting {
            let Some(sent) = waiting.sent.as_mut().filter(|_| waiting.term == Some(term)) else {
                continue;
            };
            if sent.resend_at > now {
                continue;
            }
            sent.resend_at = now + sent.backoff;
            sent.backoff *= 2;
            let number = sent.number;
            let run = self.proposals.run;
            let payload = waiting.payload.clone();
            let forward = Forward { term, run, number, seq: *seq, payload };
            self.outbox.push((leader, PeerMessage::Forward(forward)));
        }
    }

    /// Proposes what another member has forwarded. A proposal for another term
    /// is dropped; its sender notices by the term of later entries.
    pub(super) fn on_forward(&mut self, from: u64, forward: Forward) {
        let Forward { term, run, number, seq, payload } = forward;
        if !self.node.is_raft_leader() || term != self.node.term() {
            return;
        }
        if !self.proposals.is_new(term, run, number) {
            return;
        }
        match payload {
            Payload::Batch(data) => match self.node.propose(data) {
                Ok(()) => self.proposals.mark_proposed(run, number),
                // It is not in the log, so a repeated message may propose it.
                Err(error) => tracing::debug!(%error, from, "a forwarded batch is dropped"),
            },
            Payload::Change(data) => {
                // Marked even if it is refused: the sender may report the
                // refusal, and then the change must not take effect later.
                self.proposals.mark_proposed(run, number);
                if let Err(refusal) = self.propose_change(&data) {
                    self.outbox.push((from, PeerMessage::Refused { seq, refusal }));
                }
            }
        }
    }

    /// Fails a change of members that the leader refused.
    pub(super) fn fail_change(&mut self, seq: u64, refusal: Refusal) {
        let is_change = |waiting: &Pending| matches!(waiting.payload, Payload::Change(_));
        if !self.proposals.waiting.get(&seq).is_some_and(is_change) {
            return;
        }
        if let Some(waiting) = self.proposals.take(seq) {
            fail(&mut self.answers, waiting.tickets, &refusal.into());
        }
    }

    /// Proposes lost batches again: those sent for an earlier term than that of
    /// the entry being applied.
    pub(super) fn retry_lost_before(&mut self, term: u64) {
        let lost: Vec<u64> = (self.proposals.waiting.iter())
            .filter(|(_, waiting)| waiting.term.is_some_and(|sent_in| sent_in < term))
            .map(|(seq, _)| *seq)
            .collect();
        for seq in lost {
            let Some(waiting) = self.proposals.waiting.get_mut(&seq) else { continue };
            match waiting.payload {
                Payload::Batch(_) => {
                    (waiting.term, waiting.sent) = (None, None);
                    self.proposals.unsent.push_back(seq);
                }
                // The group may have changed since the request.
                Payload::Change(_) => {
                    self.fail_change(seq, Refusal::transient("the leader changed"))
                }
            }
        }
    }

    /// Sends waiting and possibly lost proposals again. Fails those that have
    /// timed out or have no leader to wait for.
    pub(super) fn retry_proposals(&mut self) {
        self.send_waiting();
        self.resend_forwards();
        let now = self.ticks;
        let is_leaderless = self.is_leaderless_too_long();
        let is_expired = |waiting: &Pending| {
            waiting.deadline <= now || (is_leaderless && waiting.term.is_none())
        };
        for waiting in self.proposals.take_if(is_expired) {
            let reason = match (waiting.term, self.leadership.leader) {
                (None, None) => "there is no leader",
                _ => "no answer from the group in time, the write may still take effect",
            };
            fail(&mut self.answers, waiting.tickets, &StoreError::Unavailable(reason.into()));
        }
    }

    /// Fails proposals whose entries a snapshot has replaced: their outcome is
    /// unknown.
    pub(super) fn fail_sent_proposals(&mut self) {
        let reason = "this member fell behind, the write may have taken effect";
        for waiting in self.proposals.take_if(|waiting| waiting.term.is_some()) {
            fail(&mut self.answers, waiting.tickets, &StoreError::Unavailable(reason.into()));
        }
    }
}

fn fail(
    answers: &mut Vec<(Ticket, Result<Done, StoreError>)>,
    tickets: Vec<Ticket>,
    error: &StoreError,
) {
    answers.extend(tickets.into_iter().map(|ticket| (ticket, Err(error.clone()))));
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn each_number_is_new_once_in_a_term() {
        let mut proposals = Proposals::new(1);
        let cases = [
            (5, 7, 1, true),
            (5, 7, 1, false),
            (5, 7, 3, true),
            (5, 7, 2, true),
            (5, 7, 2, false),
            (5, 8, 1, true),
            (6, 7, 3, true),
            (6, 7, 3, false),
        ];
        for (term, run, number, expected) in cases {
            assert_eq!(proposals.is_new(term, run, number), expected, "{term} {run} {number}");
            // A number stays new until it is marked.
            assert_eq!(proposals.is_new(term, run, number), expected, "{term} {run} {number}");
            proposals.mark_proposed(run, number);
        }
    }

    #[test]
    fn finds_requests_of_this_run_only() {
        let mut proposals = Proposals::new(1);
        let seq = proposals.next_seq;
        proposals.add(|_, _| Payload::Batch(Bytes::from_static(b"x")), vec![4, 5], 0);
        assert!(proposals.committed(2, seq).is_empty());
        assert!(Proposals::new(2).next_seq.abs_diff(seq) > u64::from(u32::MAX) / 4);
        assert_eq!(proposals.committed(1, seq), [4, 5]);
        assert!(proposals.committed(1, seq).is_empty());
        assert!(proposals.is_empty() && proposals.bytes == 0);
    }
}
