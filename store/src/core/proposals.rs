//! Tracks proposals until they are committed, and proposes lost ones again.
//!
//! A client can send a write to any member, but only the leader can append it to the log. On the
//! way, a connection may break or the leader may be replaced. The write must then be sent again,
//! but it must never be applied twice.
//!
//! Transactions that wait at the same time become one *batch*, which is the content of one log
//! entry. A leader proposes the batch itself. Any other member forwards the batch to the leader of
//! the current term, or keeps it until there is a leader.
//!
//! A batch can be lost in two ways:
//!
//! - **The leader changes.** A batch is sent for one term, and only the leader of that term may
//!   propose it. In the log, all entries of a term come before the entries of later terms. So if an
//!   entry of a later term is applied and the batch has not appeared yet, the batch can never take
//!   effect. It is then proposed again in the new term, and the client sees a slow write instead of
//!   an error. The log never contains the batch twice.
//! - **A connection breaks within a term.** The sender cannot tell a lost batch from a slow batch.
//!   So it forwards the batch again after a while, with the same *forward number*. The leader
//!   remembers these numbers, and proposes each only once. It keeps them only in memory, which is
//!   safe because a leader that restarts also loses its leadership.
//!
//! If no answer arrives in time, the client is told that its write may still take effect.

use std::collections::{BTreeMap, HashMap, VecDeque};

use super::id_set::IdSet;
use super::{Answer, RaftMemberCore, Ticket};
use crate::log::LogStore;
use crate::members::{Change, MembershipProposal, Refusal};
use crate::messages::peer::{Forward, PeerMessage, ProposalPayload};
use crate::types::StoreError;
use crate::wire;

/// The maximum total size of the transactions in one log entry. A larger transaction gets an entry
/// of its own.
const MAX_BATCH_BYTES: usize = 1 << 20;

/// The maximum total size of the unanswered proposals. Above this limit, new writes are rejected.
const MAX_PENDING_BYTES: usize = 64 << 20;

/// A batch or a membership change that this member has proposed, and that is not applied yet.
#[derive(Debug)]
struct PendingProposal {
    payload: ProposalPayload,
    /// The ids of the client requests that wait for this log entry to be committed. They have the
    /// same order as the entry's transactions.
    tickets: Vec<Ticket>,
    /// The time at which the waiting client requests time out, in ticks of 100 ms since the start.
    /// Their writes may still take effect later.
    deadline: u64,
    /// The term in which the proposal was last proposed or forwarded. `None` while it is unsent.
    sent_in_term: Option<u64>,
    /// The timer for sending the proposal to the leader again. It is set only if this member has
    /// forwarded the proposal to the leader of `sent_in_term`.
    resend_timer: Option<ResendTimer>,
}

/// Decides when a forwarded proposal is sent to the leader again.
#[derive(Debug)]
struct ResendTimer {
    /// The number of the message that first forwarded the proposal to the leader. Each repeated
    /// message has the same number, so that the leader can detect duplicates.
    forward_number: u64,
    /// The time at which the forwarded write is sent to the leader again, in ticks of 100 ms since
    /// the start.
    resend_at: u64,
    /// The wait for the leader after the next resend of the write, in ticks of 100 ms. The first
    /// wait is one election timeout, and each further wait is twice as long.
    backoff_ticks: u64,
}

/// This member's proposals that are not applied yet.
#[derive(Debug)]
pub(super) struct PendingRaftProposals {
    /// The number that identifies this run of the process.
    run: u64,
    /// The sequence number that the next proposal gets.
    next_seq: u64,
    /// All proposals that are not applied yet, by sequence number.
    pending: BTreeMap<u64, PendingProposal>,
    /// The total size of the pending proposals.
    pending_bytes: usize,
    /// The sequence numbers of the proposals that must still be sent to a leader, in order.
    unsent: VecDeque<u64>,
    /// A follower forwards writes to the leader in numbered messages. This is the last number that
    /// this member has used.
    last_forward_number: u64,
    /// The forwarded proposals that this member has handled as the leader.
    handled_forwards: HandledForwardedProposals,
}

impl PendingRaftProposals {
    pub(super) fn new(run: u64) -> Self {
        Self {
            run,
            // Derive the first sequence number from `run`, which differs for each start of the
            // process. When the leader rejects a proposal, it names only the sequence number. So a
            // late rejection from before a restart must not match a new proposal.
            next_seq: (run << 32) >> 1,
            pending: BTreeMap::new(),
            pending_bytes: 0,
            unsent: VecDeque::new(),
            last_forward_number: 0,
            handled_forwards: HandledForwardedProposals::default(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Adds a proposal to the queue of proposals that must be sent to the leader. `encode_payload`
    /// receives the id of the current process and the proposal's sequence number.
    fn enqueue(
        &mut self,
        encode_payload: impl FnOnce(u64, u64) -> ProposalPayload,
        tickets: Vec<Ticket>,
        deadline: u64,
    ) {
        let seq = self.next_seq;
        self.next_seq += 1;

        let payload = encode_payload(self.run, seq);
        self.pending_bytes += payload.len();
        let proposal =
            PendingProposal { payload, tickets, deadline, sent_in_term: None, resend_timer: None };
        self.pending.insert(seq, proposal);
        self.unsent.push_back(seq);
    }

    /// Removes and returns the pending proposal with this sequence number.
    fn take_pending(&mut self, seq: u64) -> Option<PendingProposal> {
        let proposal = self.pending.remove(&seq)?;
        self.pending_bytes -= proposal.payload.len();
        Some(proposal)
    }

    /// Removes and returns the pending proposals for which `should_take` is true, oldest first.
    fn take_matching_proposals(
        &mut self,
        should_take: impl Fn(&PendingProposal) -> bool,
    ) -> impl Iterator<Item = PendingProposal> {
        let taken = self.pending.extract_if(.., move |_, proposal| should_take(proposal));
        taken.map(|(_, proposal)| {
            self.pending_bytes -= proposal.payload.len();
            proposal
        })
    }

    /// Removes a proposal that has been committed, and returns the ids of the client requests that
    /// wait for it. Returns no ids if another member made the proposal, or if this member made it
    /// before a restart.
    pub(super) fn finish_committed_proposal(&mut self, origin: u64, seq: u64) -> Vec<Ticket> {
        if origin != self.run {
            return Vec::new();
        }
        match self.take_pending(seq) {
            Some(proposal) => proposal.tickets,
            None => Vec::new(),
        }
    }
}

/// The leader's record of the forwarded messages that it has handled in one term. Followers forward
/// their clients' writes to the leader, and repeat a message that may be lost. With this record,
/// the leader never appends the same write twice.
#[derive(Debug, Default)]
struct HandledForwardedProposals {
    term: u64,
    /// The numbers of the messages that the leader has already handled, keyed by the id of the
    /// sending process.
    numbers_by_run: HashMap<u64, IdSet>,
}

impl HandledForwardedProposals {
    /// Returns whether the leader has not yet handled message `number` from the process `run` in
    /// `term`. If the term has changed, all recorded message numbers are forgotten first.
    fn is_new_message_in_term(&mut self, term: u64, run: u64, number: u64) -> bool {
        if self.term != term {
            self.numbers_by_run.clear();
            self.term = term;
        }
        #[cfg(test)]
        if crate::sim::planted::is_bug_injected(crate::sim::planted::PlantedBug::RepeatForwards) {
            return true;
        }
        match self.numbers_by_run.get(&run) {
            Some(numbers) => !numbers.contains(number),
            None => true,
        }
    }

    /// Records that the leader has handled message `number` from the process `run` in the current
    /// term.
    fn mark_message_handled(&mut self, run: u64, number: u64) {
        self.numbers_by_run.entry(run).or_default().insert(number);
    }
}

impl ProposalPayload {
    fn len(&self) -> usize {
        let (Self::Batch(data) | Self::Change(data)) = self;
        data.len()
    }
}

impl<L: LogStore> RaftMemberCore<L> {
    /// Proposes encoded transactions, in as few log entries as their size allows.
    pub(crate) fn propose(&mut self, txns: Vec<(Ticket, Vec<u8>)>) {
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        for (ticket, txn) in txns {
            // Reject the write if too much data is already waiting to be committed.
            if self.proposals.pending_bytes + batch_bytes > MAX_PENDING_BYTES {
                let reason = "too many writes are waiting to be committed";
                self.queued.answers.push((ticket, Err(StoreError::Unavailable(reason.into()))));
                continue;
            }

            // Start a new batch if the transaction does not fit into the current batch.
            if !batch.is_empty() && batch_bytes + txn.len() > MAX_BATCH_BYTES {
                self.enqueue_batch(batch);
                batch = Vec::new();
                batch_bytes = 0;
            }
            batch_bytes += txn.len();
            batch.push((ticket, txn));
        }
        if !batch.is_empty() {
            self.enqueue_batch(batch);
        }

        self.send_unsent_proposals();
    }

    /// Encodes transactions as one batch, and adds the batch to the unsent proposals.
    fn enqueue_batch(&mut self, batch: Vec<(Ticket, Vec<u8>)>) {
        let (tickets, txns): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
        let encode_payload = |run, seq| {
            let data = wire::encode_batch(run, seq, txns.iter().map(Vec::as_slice));
            ProposalPayload::Batch(data.into())
        };
        let deadline = self.request_deadline();
        self.proposals.enqueue(encode_payload, tickets, deadline);
    }

    /// Proposes a change of the group's members. `ticket` is `None` if no client has requested it.
    pub(crate) fn propose_membership_change(&mut self, ticket: Option<Ticket>, change: Change) {
        let encode_payload = |origin, seq| {
            let proposal = MembershipProposal { origin, seq, change };
            ProposalPayload::Change(proposal.encode().into())
        };
        let tickets = ticket.into_iter().collect();
        let deadline = self.request_deadline();
        self.proposals.enqueue(encode_payload, tickets, deadline);

        self.send_unsent_proposals();
    }

    /// Passes the unsent proposals to the leader, in order. While the group has no leader, they
    /// remain in the queue.
    pub(super) fn send_unsent_proposals(&mut self) {
        let term = self.node.term();
        let is_leader = self.node.is_raft_leader();
        let leader = self.node.leadership().leader;
        let election_timeout = self.election_timeout();

        while let Some(seq) = self.proposals.unsent.front().copied() {
            // Skip a proposal that has failed while it was in the queue.
            let Some(proposal) = self.proposals.pending.get_mut(&seq) else {
                self.proposals.unsent.pop_front();
                continue;
            };

            // A follower forwards the proposal to the leader. It numbers the message, so that the
            // leader can detect duplicates.
            if !is_leader {
                let Some(leader) = leader else { return };
                self.proposals.unsent.pop_front();
                self.proposals.last_forward_number += 1;
                let number = self.proposals.last_forward_number;
                proposal.sent_in_term = Some(term);
                proposal.resend_timer = Some(ResendTimer {
                    forward_number: number,
                    resend_at: self.clock.ticks + election_timeout,
                    backoff_ticks: 2 * election_timeout,
                });
                let payload = proposal.payload.clone();
                let forward = Forward { term, run: self.proposals.run, number, seq, payload };
                self.queued.messages.push((leader, PeerMessage::Forward(forward)));
                continue;
            }

            // The leader appends the proposal to its own log.
            match &proposal.payload {
                ProposalPayload::Batch(data) => {
                    // Raft drops the batch if too many entries are uncommitted, or if the
                    // leadership is being transferred. The next tick then tries again.
                    if self.node.propose(data.clone()).is_err() {
                        return;
                    }
                    self.proposals.unsent.pop_front();
                    proposal.sent_in_term = Some(term);
                }
                ProposalPayload::Change(data) => {
                    let data = data.clone();
                    self.proposals.unsent.pop_front();
                    proposal.sent_in_term = Some(term);
                    if let Err(refusal) = self.propose_change(&data) {
                        self.fail_membership_change(seq, refusal);
                    }
                }
            }
        }
    }

    /// Sends forwarded proposals again, because the leader may not have received them. The
    /// proposals of earlier terms are left to `retry_lost_proposals`.
    fn resend_forwarded_proposals(&mut self) {
        if self.node.is_raft_leader() {
            return;
        }
        let Some(leader) = self.node.leadership().leader else { return };
        let term = self.node.term();
        let now = self.clock.ticks;

        for (&seq, proposal) in &mut self.proposals.pending {
            let Some(timer) = &mut proposal.resend_timer else { continue };
            if proposal.sent_in_term != Some(term) || timer.resend_at > now {
                continue;
            }
            timer.resend_at = now + timer.backoff_ticks;
            timer.backoff_ticks *= 2;

            // Reuse the number of the original message, so that the leader can recognize a
            // duplicate.
            let number = timer.forward_number;
            let payload = proposal.payload.clone();
            let forward = Forward { term, run: self.proposals.run, number, seq, payload };
            self.queued.messages.push((leader, PeerMessage::Forward(forward)));
        }
    }

    /// Handles a proposal that another member has forwarded to this member as its leader.
    pub(super) fn on_forwarded_proposal(&mut self, from: u64, forward: Forward) {
        let Forward { term, run, number, seq, payload } = forward;

        // Drop the forwarded proposal unless this member is the leader, and the proposal was sent
        // for the current term. The sender notices the loss later, when it applies a log entry of a
        // newer term.
        if !self.node.is_raft_leader() || term != self.node.term() {
            return;
        }
        // Drop a repeated message.
        if !self.proposals.handled_forwards.is_new_message_in_term(term, run, number) {
            return;
        }

        match payload {
            ProposalPayload::Batch(data) => match self.node.propose(data) {
                Ok(()) => self.proposals.handled_forwards.mark_message_handled(run, number),
                // Raft has not appended the forwarded transactions. Do not mark the message as
                // handled, so that the leader tries again when the follower resends it.
                Err(error) => {
                    tracing::debug!(
                        %error,
                        from,
                        "cannot propose a forwarded batch, so the writes that a follower has sent \
                         are not added to the Raft log now"
                    )
                }
            },
            ProposalPayload::Change(data) => {
                // Mark the message as handled, even if its membership change is refused. The sender
                // may tell its client about the refusal, so a duplicate of the message must not
                // make the change later.
                self.proposals.handled_forwards.mark_message_handled(run, number);
                if let Err(refusal) = self.propose_change(&data) {
                    self.queued.messages.push((from, PeerMessage::Refused { seq, refusal }));
                }
            }
        }
    }

    /// Fails the request for a membership change that the leader has refused.
    pub(super) fn fail_membership_change(&mut self, seq: u64, refusal: Refusal) {
        let Some(proposal) = self.proposals.pending.get(&seq) else { return };
        if !matches!(proposal.payload, ProposalPayload::Change(_)) {
            return;
        }
        if let Some(proposal) = self.proposals.take_pending(seq) {
            fail_requests(&mut self.queued.answers, proposal.tickets, &refusal.into());
        }
    }

    /// Handles the proposals that were sent in a term before `applied_term`. They can never be
    /// committed, because the log has already reached that later term.
    pub(super) fn retry_lost_proposals(&mut self, applied_term: u64) {
        let mut lost_seqs = Vec::new();
        for (&seq, proposal) in &self.proposals.pending {
            if proposal.sent_in_term.is_some_and(|term| term < applied_term) {
                lost_seqs.push(seq);
            }
        }

        for seq in lost_seqs {
            let Some(proposal) = self.proposals.pending.get_mut(&seq) else { continue };
            match proposal.payload {
                // These transactions were lost when the leader changed. Queue them to be sent
                // again, unchanged.
                ProposalPayload::Batch(_) => {
                    proposal.sent_in_term = None;
                    proposal.resend_timer = None;
                    self.proposals.unsent.push_back(seq);
                }
                // This membership change was lost when the leader changed. Return an error instead
                // of retrying, because the group's members may be different by now.
                ProposalPayload::Change(_) => {
                    self.fail_membership_change(seq, Refusal::transient("the leader changed"));
                }
            }
        }
    }

    /// Sends the proposals that are unsent or may be lost. Then fails the proposals that have
    /// timed out. If the group has had no leader for too long, the unsent proposals fail too.
    pub(super) fn retry_proposals(&mut self) {
        self.send_unsent_proposals();
        self.resend_forwarded_proposals();

        let now = self.clock.ticks;
        let is_leaderless = self.is_leaderless_too_long();
        let is_expired = |proposal: &PendingProposal| {
            let is_unsent = proposal.sent_in_term.is_none();
            proposal.deadline <= now || (is_leaderless && is_unsent)
        };
        for proposal in self.proposals.take_matching_proposals(is_expired) {
            let reason =
                if proposal.sent_in_term.is_none() && self.election.leadership.leader.is_none() {
                    "there is no leader"
                } else {
                    "the Raft group did not respond in time; the write may still take effect"
                };
            let error = StoreError::Unavailable(reason.into());
            fail_requests(&mut self.queued.answers, proposal.tickets, &error);
        }
    }

    /// Returns an error for each unanswered write that was already sent to Raft. This is called
    /// after the leader's snapshot has replaced the log. The snapshot does not show which of these
    /// writes it contains, so their outcome is unknown.
    pub(super) fn fail_sent_proposals(&mut self) {
        let reason = "this member fell behind the leader; the write may have taken effect";
        let was_sent = |proposal: &PendingProposal| proposal.sent_in_term.is_some();
        for proposal in self.proposals.take_matching_proposals(was_sent) {
            let error = StoreError::Unavailable(reason.into());
            fail_requests(&mut self.queued.answers, proposal.tickets, &error);
        }
    }
}

/// Queues `error` as the answer to each of the requests.
fn fail_requests(answers: &mut Vec<Answer>, tickets: Vec<Ticket>, error: &StoreError) {
    answers.extend(tickets.into_iter().map(|ticket| (ticket, Err(error.clone()))));
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn each_number_is_new_once_in_a_term() {
        let mut forwards = HandledForwardedProposals::default();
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
            assert_eq!(
                forwards.is_new_message_in_term(term, run, number),
                expected,
                "{term} {run} {number}"
            );
            // The check alone does not record the number, so a second check has the same result.
            assert_eq!(
                forwards.is_new_message_in_term(term, run, number),
                expected,
                "{term} {run} {number}"
            );
            forwards.mark_message_handled(run, number);
        }
    }

    #[test]
    fn finds_requests_of_this_run_only() {
        let mut proposals = PendingRaftProposals::new(1);
        let seq = proposals.next_seq;
        proposals.enqueue(|_, _| ProposalPayload::Batch(Bytes::from_static(b"x")), vec![4, 5], 0);
        assert!(proposals.finish_committed_proposal(2, seq).is_empty());
        assert!(PendingRaftProposals::new(2).next_seq.abs_diff(seq) > u64::from(u32::MAX) / 4);
        assert_eq!(proposals.finish_committed_proposal(1, seq), [4, 5]);
        assert!(proposals.finish_committed_proposal(1, seq).is_empty());
        assert!(proposals.is_empty() && proposals.pending_bytes == 0);
    }
}
