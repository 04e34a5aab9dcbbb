//! Proposes and applies changes to the members of the Raft group.
//!
//! Clients request most changes, but two kinds are automatic. A member whose address has changed
//! publishes its new address. And the leader promotes a learner that is meant to become a voter.
//! The leader waits until the learner has caught up with the log, so that writes never wait for a
//! new voter that is far behind.
//!
//! A leader that is to be removed transfers its leadership first. A leader refuses any change that
//! would leave no reachable majority of the voters. No later change could repair that.
//!
//! A member may be removed while it is down or unreachable. No leader contacts that member
//! afterwards, so it would not learn of its removal. Therefore a member without a leader asks its
//! known peers whether it still belongs to the group. Any member that has applied the removal
//! responds. A member whose log is behind may not know new members or their ids yet, so it does not
//! respond to them.

use std::collections::BTreeSet;
use std::sync::Arc;

use raft::eraftpb::{ConfChangeType, ConfChangeV2, Entry, MessageType};

use super::{RaftMemberCore, RequestOutcome, Ticket, fatal_log_error, is_from_leader};
use crate::log::{LogPosition, LogStore};
use crate::members::{Change, MAX_VOTERS, Members, MembershipProposal, Refusal};
use crate::messages::peer::PeerMessage;
#[cfg(test)]
use crate::sim::planted::{PlantedBug, is_bug_injected};
use crate::stats::Follower;
use crate::types::StoreError;

/// A follower counts as caught up if it is at most this many log entries behind the leader.
const MAX_CAUGHT_UP_LAG: u64 = 64;

/// The minimum number of ticks between two membership changes that a member proposes automatically.
const AUTOMATIC_CHANGE_INTERVAL_TICKS: u64 = 10;

/// A member without a leader regularly asks the other members whether it was removed. This is the
/// interval in ticks.
const MEMBERSHIP_QUERY_INTERVAL_TICKS: u64 = 30;

impl<L: LogStore> RaftMemberCore<L> {
    /// Returns whether member `id` is alive from the leader's point of view. That is true for the
    /// leader itself, and for followers that have responded recently.
    fn is_member_alive(&self, id: u64) -> bool {
        id == self.member
            || self.followers().iter().any(|follower| follower.id == id && follower.is_alive)
    }

    /// Whether a follower is alive and has nearly all of the log.
    fn is_caught_up(&self, follower: &Follower) -> bool {
        follower.is_alive && follower.matched + MAX_CAUGHT_UP_LAG >= self.node.log().last_index()
    }

    /// Refuses a change of voters if a majority of the resulting voters is not alive. A change that
    /// leaves the voters as they are is always accepted.
    fn check_quorum_after_change(&self, conf_change: &ConfChangeV2) -> Result<(), Refusal> {
        let current_voters = &self.members().voters;
        let mut voters: BTreeSet<u64> = current_voters.iter().copied().collect();
        for step in conf_change.get_changes() {
            match step.get_change_type() {
                ConfChangeType::AddNode => voters.insert(step.node_id),
                ConfChangeType::RemoveNode | ConfChangeType::AddLearnerNode => {
                    voters.remove(&step.node_id)
                }
            };
        }
        let dead_voters: Vec<_> = voters.iter().filter(|id| !self.is_member_alive(**id)).collect();
        let alive_count = voters.len() - dead_voters.len();
        if alive_count * 2 > voters.len() || voters.iter().eq(current_voters) {
            return Ok(());
        }
        let dead_ids: Vec<_> = dead_voters.iter().map(ToString::to_string).collect();
        // The refusal is temporary, because a newly elected leader may not have heard from all
        // members yet.
        Err(Refusal::transient(format!(
            "only {alive_count} of {} voters would be running after the change, which is no \
             majority; first start member {}, or remove it",
            voters.len(),
            dead_ids.join(" and ")
        )))
    }

    /// Returns the id of a learner that was added for `address` but has never connected. This
    /// happens if the response to a master's join request was lost, and the master asks to join
    /// again.
    fn find_unconnected_learner(&self, address: &str) -> Option<u64> {
        let contacts = &self.members().contacts;
        let (&id, _) = contacts.iter().find(|(_, contact)| contact.address == address)?;
        if !self.members().learners.contains(&id) {
            return None;
        }
        let has_no_entries =
            self.followers().iter().any(|follower| follower.id == id && follower.matched == 0);
        has_no_entries.then_some(id)
    }

    /// Checks an encoded membership change and proposes it to Raft. This runs on the leader, for
    /// its own changes and for changes that other members have forwarded.
    pub(super) fn propose_change(&mut self, data: &[u8]) -> Result<(), Refusal> {
        let MembershipProposal { origin, seq, change } =
            MembershipProposal::decode(data).map_err(|error| error.to_string())?;

        // Check whether the change would remove the leader, which is this member. A leader never
        // removes itself. It first hands the leadership to another member, and the client then
        // repeats its request.
        let removes_leader = match change {
            Change::Remove { id } | Change::Promote { replaces: Some(id), .. } => id == self.member,
            _ => false,
        };
        if removes_leader {
            let (_, conf_change) = self.members().plan_change(change)?;
            self.check_quorum_after_change(&conf_change)?;
            let successor = self.choose_next_leader();
            let successor = successor.ok_or(
                "no other voter is up to date enough to take over as the leader".to_owned(),
            )?;
            self.node.transfer_leadership_to(successor);
            let leader = self.member;
            return Err(Refusal::transient(format!(
                "member {leader} is the leader, and must first transfer its leadership to \
                 member {successor}"
            )));
        }

        // If an earlier attempt to join from this address failed, first remove the learner that the
        // attempt added.
        if let Change::AddLearner { contact, .. } = &change
            && let Some(id) = self.find_unconnected_learner(&contact.address)
        {
            self.propose_membership_change(None, Change::Remove { id });
            return Err(Refusal::transient(format!(
                "cannot add the new member yet: member {id} has the same address but never \
                 connected, so it is being removed first"
            )));
        }

        // Check that the requested membership change is valid, and that a majority of the voters
        // will be alive after it.
        let (change, conf_change): (Change, ConfChangeV2) =
            self.applied.members.plan_change(change)?;
        self.check_quorum_after_change(&conf_change)?;
        if let Change::Promote { id, .. } = change
            && !self.is_member_alive(id)
        {
            return Err(Refusal::transient(format!(
                "member {id} does not respond, so it cannot become a voter; start it first"
            )));
        }
        self.node
            .propose_change(&MembershipProposal { origin, seq, change }, &conf_change)
            .map_err(|dropped| Refusal::transient(dropped.to_string()))
    }

    /// Returns the id of the live voter that can take over as the leader soonest, if there is one.
    fn choose_next_leader(&self) -> Option<u64> {
        let mut candidates = self.followers();
        candidates
            .retain(|follower| follower.is_alive && self.members().voters.contains(&follower.id));
        // Among the voters that have nearly the whole log, prefer the voter that responded most
        // recently. The log alone is not enough to choose: on an idle cluster, a voter that has
        // just crashed still seems to be up to date.
        let rank = |follower: &&Follower| {
            let last_contact_tick = self.peers.get(&follower.id).map(|contact| contact.tick);
            let tick_if_caught_up = last_contact_tick.filter(|_| self.is_caught_up(follower));
            (tick_if_caught_up, follower.matched)
        };
        candidates.iter().max_by_key(rank).map(|successor| successor.id)
    }

    /// Starts to transfer the leadership, if this member is the leader and another voter can take
    /// over. Returns whether a transfer has started.
    pub(crate) fn hand_over_leadership(&mut self) -> bool {
        let Some(successor) = self.choose_next_leader() else { return false };
        if !self.node.is_raft_leader() {
            return false;
        }
        self.node.transfer_leadership_to(successor);
        true
    }

    /// Applies a committed membership change. Adds the responses for the proposing requests to
    /// `answers`.
    pub(super) fn apply_membership_entry(
        &mut self,
        entry: &Entry,
        answers: &mut Vec<(Ticket, Result<RequestOutcome, StoreError>)>,
    ) -> Result<(), StoreError> {
        let changed = self.node.apply_membership_change(entry).map_err(fatal_log_error)?;
        self.applied.members = Arc::new(changed.members);
        if let Some(MembershipProposal { origin, seq, change }) = changed.proposal {
            let answer = match changed.refused {
                None => Ok(RequestOutcome::Changed(change.member_id())),
                Some(refusal) => Err(StoreError::from(refusal)),
            };
            match &answer {
                Ok(_) => tracing::info!(?change, "the members of the Raft group have changed"),
                Err(why) => tracing::info!(?change, %why, "a membership change was refused"),
            }
            for ticket in self.proposals.finish_committed_proposal(origin, seq) {
                answers.push((ticket, answer.clone()));
            }
        }
        self.membership.is_removed |= self.members().has_removed(self.member);
        Ok(())
    }

    /// Asks the other members whether this member still belongs to the group. The query is repeated
    /// at regular intervals for as long as no message from a leader arrives.
    pub(super) fn query_membership(&mut self) {
        let ticks_without_leader = self.clock.ticks - self.election.leader_heard_at;
        if self.election.leadership.is_leader
            || ticks_without_leader == 0
            || !ticks_without_leader.is_multiple_of(MEMBERSHIP_QUERY_INTERVAL_TICKS)
        {
            return;
        }
        let others = self.members().ids().into_iter().filter(|id| *id != self.member);
        let queries: Vec<_> = others.map(|id| (id, PeerMessage::MembershipQuery)).collect();
        self.queued.messages.extend(queries);
    }

    /// Handles another member's query whether it still belongs to the group. Only a member that was
    /// removed gets a response.
    pub(super) fn on_membership_query(&mut self, from: u64) {
        let removed = self.members().has_removed(from);
        #[cfg(test)]
        let removed = removed
            || is_bug_injected(PlantedBug::ReportLearnersRemoved)
                && !self.members().voters.contains(&from);
        if removed {
            let position = self.applied.position;
            self.queued.messages.push((from, PeerMessage::Removed { position }));
        }
    }

    /// Handles the message in which member `from` reports that this member was removed from the
    /// group.
    pub(super) fn handle_own_removal_notice(&mut self, from: u64, position: LogPosition) {
        // The sender says that this member was removed. Ignore that if this member has applied at
        // least as much of the log as the sender. It would then have seen the removal itself.
        if position.index <= self.applied.position.index {
            return;
        }
        tracing::info!(
            by = from,
            index = position.index,
            "this member was removed from the Raft group"
        );
        self.membership.is_removed = true;
    }

    /// Returns whether a message from member `from` proves that this member's data is an old copy.
    /// The proof has two parts. The data lists this member as the only voter. But `from` acts as a
    /// leader or asks for votes, and was never removed.
    ///
    /// Only voters send such messages. A sole voter always knows of a new voter, because it has
    /// made the promotion itself. So the data must be older than that promotion.
    ///
    /// Raft cannot detect this problem. With the old copy, this member has elected itself, and has
    /// written different entries under the terms and indexes of the real log.
    pub(super) fn is_from_unknown_voter(&self, from: u64, kind: MessageType) -> bool {
        #[cfg(test)]
        if is_bug_injected(PlantedBug::FollowUnknownVoters) {
            return false;
        }
        let members = self.members();
        let is_vote_request =
            matches!(kind, MessageType::MsgRequestPreVote | MessageType::MsgRequestVote);
        let is_sole_voter = members.has_single_voter() && members.voters == [self.member];
        is_sole_voter && (is_from_leader(kind) || is_vote_request) && !members.has_removed(from)
    }

    pub(crate) fn members(&self) -> &Arc<Members> {
        &self.applied.members
    }

    /// Returns the membership change that this member should propose without a client's request, if
    /// any. The change publishes the member's new address or name, or promotes a learner.
    fn plan_address_update_or_promotion(&self) -> Option<Change> {
        let members = self.members();
        if members.is_changing_voters() || self.election.leadership.leader.is_none() {
            return None;
        }
        if let Some(contact) = &self.membership.contact
            && members.contains(self.member)
        {
            let published = members.contacts.get(&self.member);
            let promote = published.is_some_and(|published| published.promote);
            let contact = crate::members::Contact { promote, ..contact.clone() };
            if published != Some(&contact) {
                return Some(Change::Contact { id: self.member, contact });
            }
        }
        if !self.election.leadership.is_leader || members.voters.len() >= MAX_VOTERS {
            return None;
        }
        self.followers().into_iter().find_map(|follower| {
            let id = follower.id;
            let awaits_promotion = members.learners.contains(&id)
                && members.contacts.get(&id).is_some_and(|contact| contact.promote);
            (awaits_promotion && self.is_caught_up(&follower))
                .then_some(Change::Promote { id, replaces: None })
        })
    }

    /// Returns whether this member needs to propose a membership change without a client's request.
    /// Such a change updates the member's own address or name, or promotes a learner to a voter.
    pub(super) fn needs_address_update_or_promotion(&self) -> bool {
        self.plan_address_update_or_promotion().is_some()
    }

    /// Proposes an update of this member's address or name, or the promotion of a learner to a
    /// voter, if one is needed. Does nothing if this member has proposed such a change very
    /// recently.
    pub(super) fn propose_address_update_or_promotion(&mut self) {
        if self.membership.own_change_at.is_some_and(|proposed_at| {
            self.clock.ticks < proposed_at + AUTOMATIC_CHANGE_INTERVAL_TICKS
        }) {
            return;
        }
        if let Some(change) = self.plan_address_update_or_promotion() {
            self.membership.own_change_at = Some(self.clock.ticks);
            self.propose_membership_change(None, change);
        }
    }
}
