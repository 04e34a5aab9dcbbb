//! Checks invariants inside the group, which clients cannot see.

use std::collections::{BTreeMap, BTreeSet};

use raft::eraftpb::{Message, MessageType};

use crate::members::Members;
use crate::messages::peer::PeerMessage;
use crate::types::Leadership;

/// State of the checks. Unlike the members it survives all crashes.
#[derive(Default)]
pub(super) struct InvariantChecker {
    /// Digest of the state after each log entry.
    digests: BTreeMap<u64, u128>,
    leaders: BTreeMap<u64, u64>,
    /// Votes by voter and term.
    votes: BTreeMap<(u64, u64), u64>,
    terms: BTreeMap<u64, u64>,
    /// Members whose removal any member has applied.
    removed: BTreeSet<u64>,
}

impl InvariantChecker {
    /// Checks the state of a member that has applied the log up to `index`.
    pub(super) fn check_applied_state(
        &mut self,
        member: u64,
        index: u64,
        digest: u128,
    ) -> Result<(), String> {
        let known = *self.digests.entry(index).or_insert(digest);
        if known == digest {
            return Ok(());
        }
        Err(format!("member {member} has another state than others after entry {index}"))
    }

    /// Forgets what a group did after `index` that was replaced by a new one.
    pub(super) fn reset_for_new_group(&mut self, index: u64) {
        self.digests.split_off(&(index + 1));
        self.leaders.clear();
    }

    /// Records the members that a member has applied.
    pub(super) fn record_removed_members(&mut self, members: &Members) {
        self.removed.extend((1..=members.last_id).filter(|id| members.has_removed(*id)));
    }

    /// Checks a member that stops because it was removed.
    pub(super) fn check_was_removed(&self, member: u64) -> Result<(), String> {
        if self.removed.contains(&member) {
            return Ok(());
        }
        Err(format!("member {member} leaves, but nobody has removed it"))
    }

    /// Checks that each term has one leader.
    pub(super) fn check_one_leader_per_term(
        &mut self,
        member: u64,
        leadership: Leadership,
    ) -> Result<(), String> {
        if !leadership.is_leader {
            return Ok(());
        }
        let known = *self.leaders.entry(leadership.term).or_insert(member);
        if known == member {
            return Ok(());
        }
        Err(format!("members {known} and {member} both lead in term {}", leadership.term))
    }

    /// Checks a sent message: terms must not decrease, votes must not change.
    pub(super) fn check_sent_message(
        &mut self,
        from: u64,
        message: &PeerMessage,
    ) -> Result<(), String> {
        let PeerMessage::Raft(message) = message else { return Ok(()) };
        if !contains_sender_term(message) {
            return Ok(());
        }
        let newest = self.terms.entry(from).or_default();
        if message.term < *newest {
            return Err(format!("member {from} went back from term {newest} to {}", message.term));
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
        Err(format!("member {from} votes for {known} and {candidate} in term {}", message.term))
    }
}

/// Whether a message carries its sender's term. Pre-votes name the next term,
/// and some messages name none.
fn contains_sender_term(message: &Message) -> bool {
    message.term != 0
        && !matches!(
            message.get_msg_type(),
            MessageType::MsgRequestPreVote | MessageType::MsgRequestPreVoteResponse
        )
}
