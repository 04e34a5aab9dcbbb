//! Changes of the group: applies committed ones, and proposes the few that a
//! member makes by itself.
//!
//! A member whose address has changed publishes the new one. The leader
//! promotes a learner that wants a vote once it has caught up, so that a new
//! voter never delays writes by a long catch-up. A leader that is to be removed
//! transfers its leadership first. It refuses a change that would leave no
//! majority of reachable voters, because no later change could repair that.
//!
//! Leaders no longer contact a member that was removed while it was down or
//! unreachable. So a member without a leader asks the members that it knows
//! whether it still belongs to the group, and any of them that has applied the
//! removal says so. A member that is behind knows neither new members nor their
//! ids, and does not answer.

use std::collections::BTreeSet;
use std::sync::Arc;

use raft::eraftpb::{ConfChangeType, ConfChangeV2, Entry, MessageType};

use super::{Core, RequestOutcome, Ticket, fatal_log_error, is_from_leader};
use crate::log::{LogStore, Position};
use crate::members::{Change, MAX_VOTERS, Members, Proposal, Refusal};
use crate::messages::peer::PeerMessage;
#[cfg(test)]
use crate::sim::planted::{PlantedBug, is_planted};
use crate::stats::Follower;
use crate::types::StoreError;

/// Log entries by which a learner that counts as caught up may be behind.
const MAX_CAUGHT_UP_LAG: u64 = 64;

/// Ticks between two changes that a member makes by itself.
const AUTOMATIC_CHANGE_INTERVAL_TICKS: u64 = 10;

/// Ticks between two questions of a member without a leader whether it was removed.
const MEMBERSHIP_QUERY_INTERVAL_TICKS: u64 = 30;

impl<L: LogStore> Core<L> {
    /// Whether a member is this leader or one of its living followers.
    fn is_member_alive(&self, id: u64) -> bool {
        id == self.member
            || self.followers().iter().any(|follower| follower.id == id && follower.is_alive)
    }

    /// Whether a follower is alive and has nearly all of the log.
    fn is_caught_up(&self, follower: &Follower) -> bool {
        follower.is_alive && follower.matched + MAX_CAUGHT_UP_LAG >= self.node.log().last_index()
    }

    /// Refuses a change of voters after which no majority would be alive.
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
        // A new leader has not heard from all members yet.
        Err(Refusal::transient(format!(
            "only {alive_count} of {} voters would live, which is no majority; \
             first start member {}, or remove it",
            voters.len(),
            dead_ids.join(" and ")
        )))
    }

    /// Finds a learner that was added for `address` and never connected: the
    /// response to its join request was lost, and it asks again.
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

    /// Proposes an encoded change, from this leader or another member.
    pub(super) fn propose_change(&mut self, data: &[u8]) -> Result<(), Refusal> {
        let Proposal { origin, seq, change } =
            Proposal::decode(data).map_err(|error| error.to_string())?;

        // A leader does not remove itself. It hands over, and the client asks its successor.
        let removes_leader = match change {
            Change::Remove { id } | Change::Promote { replaces: Some(id), .. } => id == self.member,
            _ => false,
        };
        if removes_leader {
            let (_, conf_change) = self.members().plan_change(change)?;
            self.check_quorum_after_change(&conf_change)?;
            let successor = self.best_successor();
            let successor =
                successor.ok_or("no other voter is up to date to take over".to_owned())?;
            self.node.transfer_leadership_to(successor);
            let leader = self.member;
            return Err(Refusal::transient(format!(
                "member {leader} leads and hands over to member {successor}"
            )));
        }

        // A repeated join first removes the learner of the attempt that failed.
        if let Change::AddLearner { contact, .. } = &change
            && let Some(id) = self.find_unconnected_learner(&contact.address)
        {
            self.propose_membership_change(None, Change::Remove { id });
            return Err(Refusal::transient(format!("member {id} never connected and is removed")));
        }

        // The change must be valid, and must leave a majority that is alive.
        let (change, conf_change): (Change, ConfChangeV2) =
            self.applied.members.plan_change(change)?;
        self.check_quorum_after_change(&conf_change)?;
        if let Change::Promote { id, .. } = change
            && !self.is_member_alive(id)
        {
            return Err(Refusal::transient(format!("member {id} does not answer; start it first")));
        }
        self.node
            .propose_change(&Proposal { origin, seq, change }, &conf_change)
            .map_err(|dropped| Refusal::transient(dropped.to_string()))
    }

    /// The living voter that can take over soonest.
    fn best_successor(&self) -> Option<u64> {
        let mut candidates = self.followers();
        candidates
            .retain(|follower| follower.is_alive && self.members().voters.contains(&follower.id));
        // Among the voters that have caught up, prefer the voter that responded most recently.
        // On an idle cluster, a voter that has just stopped has as many entries as the others.
        let rank = |follower: &&Follower| {
            let last_contact_tick = self.peers.get(&follower.id).map(|contact| contact.tick);
            let tick_if_caught_up = last_contact_tick.filter(|_| self.is_caught_up(follower));
            (tick_if_caught_up, follower.matched)
        };
        candidates.iter().max_by_key(rank).map(|successor| successor.id)
    }

    /// Transfers the leadership, if this member leads and another one can. Returns
    /// whether a transfer has begun.
    pub(crate) fn hand_over_leadership(&mut self) -> bool {
        let Some(successor) = self.best_successor() else { return false };
        if !self.node.is_raft_leader() {
            return false;
        }
        self.node.transfer_leadership_to(successor);
        true
    }

    /// Applies a committed change.
    pub(super) fn apply_change(
        &mut self,
        entry: &Entry,
        answers: &mut Vec<(Ticket, Result<RequestOutcome, StoreError>)>,
    ) -> Result<(), StoreError> {
        let changed = self.node.apply_membership_change(entry).map_err(fatal_log_error)?;
        self.applied.members = Arc::new(changed.members);
        if let Some(Proposal { origin, seq, change }) = changed.proposal {
            let answer = match changed.refused {
                None => Ok(RequestOutcome::Changed(change.member_id())),
                Some(refusal) => Err(StoreError::from(refusal)),
            };
            match &answer {
                Ok(_) => tracing::info!(?change, "the group has changed"),
                Err(why) => tracing::info!(?change, %why, "the group has not changed"),
            }
            for ticket in self.proposals.take_committed(origin, seq) {
                answers.push((ticket, answer.clone()));
            }
        }
        self.removed |= self.members().has_removed(self.member);
        Ok(())
    }

    /// Asks the others whether this member still belongs to the group, whenever
    /// it has not heard from a leader for a while.
    pub(super) fn query_membership(&mut self) {
        let ticks_without_leader = self.ticks - self.leader_heard_at;
        if self.leadership.is_leader
            || ticks_without_leader == 0
            || !ticks_without_leader.is_multiple_of(MEMBERSHIP_QUERY_INTERVAL_TICKS)
        {
            return;
        }
        let others = self.members().ids().into_iter().filter(|id| *id != self.member);
        let queries: Vec<_> = others.map(|id| (id, PeerMessage::MembershipQuery)).collect();
        self.outbox.extend(queries);
    }

    /// Answers a member that asks whether it still belongs to the group.
    pub(super) fn on_membership_query(&mut self, from: u64) {
        let removed = self.members().has_removed(from);
        #[cfg(test)]
        let removed = removed
            || is_planted(PlantedBug::ReportLearnersRemoved)
                && !self.members().voters.contains(&from);
        if removed {
            let position = self.applied.position;
            self.outbox.push((from, PeerMessage::Removed { position }));
        }
    }

    /// Notes that another member has applied the removal of this one.
    pub(super) fn on_removed(&mut self, from: u64, position: Position) {
        // This member has applied newer entries, in which it still belongs.
        if position.index <= self.applied.position.index {
            return;
        }
        tracing::info!(by = from, index = position.index, "this member was removed");
        self.removed = true;
    }

    /// Whether a message comes from a leader or a candidate to which this sole voter has never
    /// given a vote. Only it could have done so, and it applies such a change before it takes
    /// another message. So its store is an earlier copy. Raft cannot see that: the copy has elected
    /// itself, and has used the terms and indexes of the real log for other entries.
    pub(super) fn is_from_unknown_voter(&self, from: u64, kind: MessageType) -> bool {
        #[cfg(test)]
        if is_planted(PlantedBug::FollowUnknownVoters) {
            return false;
        }
        let members = self.members();
        let is_vote_request =
            matches!(kind, MessageType::MsgRequestPreVote | MessageType::MsgRequestVote);
        let is_sole_voter = members.is_single() && members.voters == [self.member];
        is_sole_voter && (is_from_leader(kind) || is_vote_request) && !members.has_removed(from)
    }

    pub(crate) fn members(&self) -> &Arc<Members> {
        &self.applied.members
    }

    /// The change that this member should make by itself, if any.
    fn plan_automatic_change(&self) -> Option<Change> {
        let members = self.members();
        if members.is_joint() || self.leadership.leader.is_none() {
            return None;
        }
        if let Some(contact) = &self.contact
            && members.contains(self.member)
        {
            let published = members.contacts.get(&self.member);
            let promote = published.is_some_and(|published| published.promote);
            let contact = crate::members::Contact { promote, ..contact.clone() };
            if published != Some(&contact) {
                return Some(Change::Contact { id: self.member, contact });
            }
        }
        if !self.leadership.is_leader || members.voters.len() >= MAX_VOTERS {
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

    /// Whether the next tick should propose a change.
    pub(super) fn has_automatic_change(&self) -> bool {
        self.plan_automatic_change().is_some()
    }

    /// Proposes the change that this member should make by itself.
    pub(super) fn propose_automatic_change(&mut self) {
        if self
            .own_change_at
            .is_some_and(|proposed_at| self.ticks < proposed_at + AUTOMATIC_CHANGE_INTERVAL_TICKS)
        {
            return;
        }
        if let Some(change) = self.plan_automatic_change() {
            self.own_change_at = Some(self.ticks);
            self.propose_membership_change(None, change);
        }
    }
}
