//! Checks invariants inside the simulated group, which clients cannot see. A component that decides
//! whether a test's results are correct is called a *test oracle*.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{anyhow, bail};
use raft::eraftpb::{Message, MessageType};

use crate::members::Members;
use crate::messages::peer::PeerMessage;
use crate::types::Leadership;

/// Remembers what all simulated members have done so far, in order to check Raft's invariants.
/// Unlike a member's memory, this record survives all simulated crashes.
#[derive(Default)]
pub(super) struct InvariantChecker {
    /// The checksum of the store's keys and values after each log entry, by the index of the entry.
    digests: BTreeMap<u64, u128>,
    /// The leader of each term.
    leaders: BTreeMap<u64, u64>,
    /// The candidate that each member has voted for, by (voter, term).
    votes: BTreeMap<(u64, u64), u64>,
    /// The newest term in which each member has sent a message.
    terms: BTreeMap<u64, u64>,
    /// The ids of the removed members. An id is added as soon as any member has applied the
    /// removal.
    removed: BTreeSet<u64>,
}

impl InvariantChecker {
    /// Checks the state of a member that has applied the log up to `index`. Every other member must
    /// have had the same state at that index.
    pub(super) fn check_applied_state(
        &mut self,
        member: u64,
        index: u64,
        digest: u128,
    ) -> anyhow::Result<()> {
        let known = *self.digests.entry(index).or_insert(digest);
        if known == digest {
            return Ok(());
        }
        Err(anyhow!(
            "after log entry {index}, the state of member {member} differs from the state of \
             the other members"
        ))
    }

    /// Prepares for a recovery from a lost quorum. A new Raft group will continue at the log index
    /// `index`. Forgets the old group's leaders, and the data checksums after that index.
    pub(super) fn reset_for_new_group(&mut self, index: u64) {
        self.digests.split_off(&(index + 1));
        self.leaders.clear();
    }

    /// Records which members have been removed, according to a member list that some member has
    /// applied.
    pub(super) fn record_removed_members(&mut self, members: &Members) {
        self.removed.extend((1..=members.last_id).filter(|id| members.has_removed(*id)));
    }

    /// A member has stopped with the error `Removed`. Checks that it has really been removed from
    /// the group.
    pub(super) fn check_was_removed(&self, member: u64) -> anyhow::Result<()> {
        if self.removed.contains(&member) {
            return Ok(());
        }
        Err(anyhow!(
            "member {member} stopped because it considers itself removed, but nobody has \
             removed it"
        ))
    }

    /// Checks that each term has at most one leader.
    pub(super) fn check_one_leader_per_term(
        &mut self,
        member: u64,
        leadership: Leadership,
    ) -> anyhow::Result<()> {
        if !leadership.is_leader {
            return Ok(());
        }
        let known = *self.leaders.entry(leadership.term).or_insert(member);
        if known == member {
            return Ok(());
        }
        Err(anyhow!("members {known} and {member} both lead in term {}", leadership.term))
    }

    /// Checks a message that a member sends. The member's term must not decrease, and the member
    /// must not change its vote within a term.
    pub(super) fn check_sent_message(
        &mut self,
        from: u64,
        message: &PeerMessage,
    ) -> anyhow::Result<()> {
        let PeerMessage::Raft(message) = message else { return Ok(()) };
        if !contains_sender_term(message) {
            return Ok(());
        }
        let newest = self.terms.entry(from).or_default();
        if message.term < *newest {
            bail!(
                "a Raft term must never decrease, but member {from} went back from term \
                 {newest} to {}",
                message.term
            );
        }
        *newest = message.term;
        let candidate = match message.get_msg_type() {
            MessageType::MsgRequestVote => from,
            MessageType::MsgRequestVoteResponse if !message.reject => message.to,
            _ => return Ok(()),
        };
        let known = *self.votes.entry((from, message.term)).or_insert(candidate);
        if known == candidate {
            return Ok(());
        }
        Err(anyhow!(
            "member {from} voted for both member {known} and member {candidate} in term {}",
            message.term
        ))
    }
}

/// Returns whether a message contains the current term of its sender. Pre-vote messages contain the
/// next term instead, and some messages contain no term.
fn contains_sender_term(message: &Message) -> bool {
    message.term != 0
        && !matches!(
            message.get_msg_type(),
            MessageType::MsgRequestPreVote | MessageType::MsgRequestPreVoteResponse
        )
}
