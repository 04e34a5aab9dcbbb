//! Tests of membership changes, in which members join a group, are replaced or are removed.

use std::collections::BTreeSet;

use super::*;
use crate::log::FIRST_POSITION;
use crate::members::Change;
use crate::types::Revision;

#[test]
fn a_member_joins_by_snapshot_and_becomes_a_voter() {
    let mut cluster = Cluster::new(1);
    assert!(cluster.core(1).election.leadership.is_leader);
    // Write more data than an in-memory log keeps, and more than fits into one chunk of a snapshot.
    for n in 0..15_000 {
        cluster.propose_put(1, &format!("k{n}"), vec![]);
        if n % 1000 == 0 {
            cluster.deliver_all_messages();
        }
    }
    cluster.deliver_all_messages();
    assert!(
        cluster.core(1).node.log().last_truncated_entry().index > 1,
        "the log must be truncated, so that the new member needs a snapshot"
    );
    let add =
        Change::AddLearner { id: 0, contact: Contact { promote: true, ..contact_of_member(2) } };
    let ticket = cluster.request_membership_change(1, add);
    cluster.deliver_all_messages();
    assert_eq!(cluster.answer_to_request(1, ticket), Some(&Ok(RequestOutcome::Changed(2))));
    assert!(cluster.core(1).needs_periodic_timer());

    cluster.members.insert(2, start_new_member(2, &Members::default()));
    let mut ticks = 0;
    while cluster.core(1).members().voters != [1, 2] {
        assert!(ticks < 100, "{:?}", cluster.core(1).members());
        // In every third iteration, the messages from and to the new member are lost.
        if ticks % 3 == 1 {
            cluster.cut_off.insert(2);
            cluster.members.values_mut().for_each(|member| member.core.tick());
            cluster.deliver_all_messages();
            cluster.cut_off.clear();
        }
        cluster.run_ticks(1);
        ticks += 1;
    }
    cluster.run_ticks(5);
    cluster.assert_members_agree();
    assert_eq!(cluster.core(2).members().voters, [1, 2]);
    assert_eq!(cluster.members[&2].shared.view.read().snapshot.len(), 15_000);
    let write = cluster.propose_put(2, "by the new member", vec![]);
    cluster.run_ticks(3);
    assert!(cluster.committed_revision(2, write).is_some());
    // The new member's history of events begins only at the snapshot that the member received.
    assert!(
        cluster.members[&2].shared.view.read().history.check_can_resume_from(Revision(1)).is_err()
    );
}

#[test]
fn slow_members_catch_up_from_the_log() {
    // Each case gives the number of log bytes that the slow member misses, and whether the member
    // can then catch up without a snapshot.
    for (missed_bytes, expects_no_snapshot) in
        [(KEPT_LOG_BYTES / 2, true), (2 * KEPT_LOG_BYTES, false)]
    {
        let mut cluster = Cluster::new(3);
        let leader = cluster.wait_for_leader();
        let slow = if leader == 1 { 2 } else { 1 };
        let write = |cluster: &mut Cluster, bytes: u64| {
            let log = cluster.core(leader).node.log();
            let mut index = log.last_index();
            let mut written = 0;
            while written < bytes {
                cluster.propose_put(leader, "a", vec![]);
                cluster.deliver_all_messages();
                let log = cluster.core(leader).node.log();
                written += log.entries(index + 1, index + 2, 1).unwrap()[0].data.len() as u64;
                index += 1;
            }
        };
        // Write until the leader has truncated its log for the first time.
        while cluster.core(leader).node.log().last_truncated_entry() == FIRST_POSITION {
            write(&mut cluster, KEPT_LOG_BYTES / 4);
        }
        let log_bytes = cluster.core(leader).node.log().size_bytes();
        assert!(log_bytes > KEPT_LOG_BYTES / 2 && log_bytes < 2 * KEPT_LOG_BYTES, "{log_bytes}");
        cluster.run_ticks(1);
        cluster.cut_off.insert(slow);
        let slow_index = cluster.core(slow).applied.position.index;
        // While the slow member is cut off, the leader writes more entries, and then saves a
        // checkpoint that covers its whole log.
        write(&mut cluster, missed_bytes);
        let leader_core = &mut cluster.members.get_mut(&leader).unwrap().core;
        leader_core.files.checkpointer = Box::new(InstantCheckpointer);
        write(&mut cluster, 1);
        let truncated_index = cluster.core(leader).node.log().last_truncated_entry().index;
        assert_eq!(
            truncated_index <= slow_index,
            expects_no_snapshot,
            "{missed_bytes}: {truncated_index} {slow_index}"
        );
        cluster.cut_off.clear();
        cluster.run_ticks(3 * SECOND);
        cluster.assert_members_agree();
        // A snapshot would have replaced the slow member's log. So if its old entries still exist,
        // the member has caught up without a snapshot.
        let needed_no_snapshot =
            cluster.core(slow).node.log().last_truncated_entry().index <= slow_index;
        assert_eq!(needed_no_snapshot, expects_no_snapshot, "{missed_bytes}");
    }
}

/// A fake checkpointer that reports every applied entry as saved at once.
pub(super) struct InstantCheckpointer;

impl Checkpointer for InstantCheckpointer {
    fn record_log_growth(&mut self, _: u64) {}

    fn checkpoint_if_due(
        &mut self,
        _: u64,
        _: u64,
        applied: LogPosition,
    ) -> Result<Option<LogPosition>, StoreError> {
        Ok(Some(applied))
    }

    fn save_received_snapshot(
        &mut self,
        _: &crate::state::SavedDataSummary,
        _: &crate::state_machine::Entries,
    ) -> Result<(), StoreError> {
        Ok(())
    }

    fn adopt_received_snapshot(&mut self) -> Result<(), StoreError> {
        Ok(())
    }

    fn close(&mut self) -> Result<(), StoreError> {
        Ok(())
    }
}

#[test]
fn a_dead_member_is_replaced_under_a_new_id() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.wait_for_leader();
    let dead = if leader == 3 { 2 } else { 3 };
    cluster.members.remove(&dead);
    let add = Change::AddLearner { id: 0, contact: contact_of_member(4) };
    let add = cluster.request_membership_change(leader, add);
    cluster.deliver_all_messages();
    assert_eq!(cluster.answer_to_request(leader, add), Some(&Ok(RequestOutcome::Changed(4))));
    cluster.members.insert(4, start_new_member(4, &Members::default()));
    cluster.run_ticks(10);
    let replace =
        cluster.request_membership_change(leader, Change::Promote { id: 4, replaces: Some(dead) });
    cluster.run_ticks(10);
    assert_eq!(cluster.answer_to_request(leader, replace), Some(&Ok(RequestOutcome::Changed(4))));
    let members = cluster.core(4).members();
    assert!(
        !members.contains(dead) && members.voters.contains(&4) && !members.is_changing_voters()
    );
    cluster.assert_members_agree();
}

#[test]
fn a_leader_transfers_leadership_before_its_removal() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.wait_for_leader();
    let refused = cluster.request_membership_change(leader, Change::Remove { id: leader });
    cluster.run_ticks(3);
    assert!(matches!(
        cluster.answer_to_request(leader, refused),
        Some(Err(StoreError::MembershipBusy(_)))
    ));
    let successor = cluster.wait_for_leader();
    assert_ne!(successor, leader);
    cluster.cut_off.insert(leader);
    let removed = cluster.request_membership_change(successor, Change::Remove { id: leader });
    cluster.run_ticks(5);
    assert_eq!(
        cluster.answer_to_request(successor, removed),
        Some(&Ok(RequestOutcome::Changed(leader)))
    );
    assert!(!cluster.core(successor).members().contains(leader));
    // When the removed member returns, the other members tell it that it was removed. Its messages
    // must not cause an election.
    let term = cluster.core(successor).election.leadership.term;
    cluster.cut_off.clear();
    cluster.run_ticks(40);
    assert_eq!(cluster.core(successor).election.leadership.term, term);
    assert!(cluster.removed.contains(&leader));
}

#[test]
fn a_removed_follower_stops() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.wait_for_leader();
    let removed_id = if leader == 3 { 2 } else { 3 };
    cluster.request_membership_change(leader, Change::Remove { id: removed_id });
    cluster.run_ticks(20);
    assert!(cluster.removed.contains(&removed_id), "the follower was not told that it was removed");
}

/// Stops a member, and returns a function that starts the member again with the same log.
fn stop_member(cluster: &mut Cluster, id: u64) -> impl FnOnce() -> Member + use<> {
    let RaftMemberCore { node, applied, .. } = cluster.members.remove(&id).unwrap().core;
    move || start_member_from_log(id, node.log().clone(), applied)
}

#[test]
fn a_member_that_was_removed_while_down_is_told() {
    for role in ["voter", "learner"] {
        let mut cluster = Cluster::new(3);
        let leader = cluster.wait_for_leader();
        let add = Change::AddLearner { id: 0, contact: contact_of_member(4) };
        cluster.request_membership_change(leader, add);
        cluster.deliver_all_messages();
        cluster.members.insert(4, start_new_member(4, &Members::default()));
        cluster.run_ticks(10);
        let removed_id = match role {
            "learner" => 4,
            _ if leader == 3 => 2,
            _ => 3,
        };
        let restart = stop_member(&mut cluster, removed_id);
        cluster.request_membership_change(leader, Change::Remove { id: removed_id });
        cluster.run_ticks(2);
        assert!(!cluster.core(leader).members().contains(removed_id));
        let term = cluster.core(leader).election.leadership.term;

        cluster.members.insert(removed_id, restart());
        cluster.run_ticks(3 * SECOND + 1);
        assert!(
            cluster.removed.contains(&removed_id),
            "the {role} never learned that it was removed"
        );
        assert_eq!(
            cluster.core(leader).election.leadership.term,
            term,
            "the removed member must not cause an election"
        );
    }
}

#[test]
fn a_removed_member_does_not_start_again() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.wait_for_leader();
    let removed_id = if leader == 3 { 2 } else { 3 };
    let log = stop_member(&mut cluster, removed_id)().core.node.log().clone();
    cluster.request_membership_change(leader, Change::Remove { id: removed_id });
    cluster.run_ticks(2);
    // Start the member as if it had applied and saved its own removal before it stopped.
    let members = cluster.core(leader).members().clone();
    let position = LogPosition { index: log.last_index(), term: log.hard_state().term };
    let mut core =
        RaftMemberCore::new(core_parts(removed_id, log, AppliedLogState { position, members }))
            .unwrap();
    assert_eq!(core.start(&mut Outbox::default()), Err(StoreError::Removed));
}

#[test]
fn a_member_that_is_behind_removes_nobody() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.wait_for_leader();
    let behind = if leader == 3 { 2 } else { 3 };
    cluster.cut_off.insert(behind);
    cluster.request_membership_change(
        leader,
        Change::AddLearner { id: 0, contact: contact_of_member(4) },
    );
    cluster.deliver_all_messages();
    cluster.members.insert(4, start_new_member(4, &Members::default()));
    cluster.run_ticks(10);
    assert!(cluster.core(4).members().contains(4) && !cluster.core(behind).members().contains(4));

    // Now the member that is behind and the new member 4 can reach only each other.
    cluster.cut_off = [1, 2, 3].into_iter().filter(|id| *id != behind).collect();
    cluster.run_ticks(10 * SECOND);
    assert_eq!(cluster.removed, BTreeSet::new());

    // Member 4 ignores a notice of removal that is not newer than its own state.
    let position = cluster.core(4).applied.position;
    cluster
        .members
        .get_mut(&4)
        .unwrap()
        .core
        .receive_peer_message(behind, PeerMessage::Removed { position });
    assert!(!cluster.core(4).membership.is_removed);
}

#[test]
fn a_changed_address_is_published() {
    let mut cluster = Cluster::new(3);
    cluster.wait_for_leader();
    let moved = Contact { address: "10.9.9.9:1".into(), ..contact_of_member(2) };
    cluster.members.get_mut(&2).unwrap().core.membership.contact = Some(moved.clone());
    cluster.run_ticks(15);
    assert_eq!(cluster.core(3).members().contacts[&2], moved);
}

#[test]
fn a_change_that_would_leave_no_quorum_is_refused() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.wait_for_leader();
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let living = others[0];
    let dead = others[1];
    cluster.run_ticks(SECOND);
    cluster.members.remove(&dead);
    cluster.run_ticks(3 * SECOND);
    let remove_living = cluster.request_membership_change(leader, Change::Remove { id: living });
    cluster.run_ticks(3);
    let Some(Err(StoreError::MembershipBusy(why))) =
        cluster.answer_to_request(leader, remove_living)
    else {
        panic!("{:?}", cluster.answer_to_request(leader, remove_living));
    };
    assert!(why.contains("only 1 of 2 voters") && why.contains(&format!("member {dead}")), "{why}");
    let remove_dead = cluster.request_membership_change(leader, Change::Remove { id: dead });
    cluster.run_ticks(3);
    assert_eq!(
        cluster.answer_to_request(leader, remove_dead),
        Some(&Ok(RequestOutcome::Changed(dead)))
    );

    // Promoting an unreachable learner in a group of one is refused as well.
    let mut cluster = Cluster::new(1);
    let add = Change::AddLearner { id: 0, contact: contact_of_member(2) };
    cluster.request_membership_change(1, add);
    cluster.run_ticks(3 * SECOND);
    let promoted = cluster.request_membership_change(1, Change::Promote { id: 2, replaces: None });
    cluster.run_ticks(3);
    assert!(matches!(
        cluster.answer_to_request(1, promoted),
        Some(Err(StoreError::MembershipBusy(_)))
    ));
    let write = cluster.propose_put(1, "a", vec![]);
    cluster.deliver_all_messages();
    assert!(cluster.committed_revision(1, write).is_some());
}

#[test]
fn a_member_whose_join_response_was_lost_joins_again() {
    let mut cluster = Cluster::new(1);
    let add = || Change::AddLearner { id: 0, contact: contact_of_member(2) };
    let lost = cluster.request_membership_change(1, add());
    cluster.run_ticks(1);
    assert_eq!(cluster.answer_to_request(1, lost), Some(&Ok(RequestOutcome::Changed(2))));
    let busy = cluster.request_membership_change(1, add());
    cluster.run_ticks(1);
    assert!(matches!(cluster.answer_to_request(1, busy), Some(Err(StoreError::MembershipBusy(_)))));
    let again = cluster.request_membership_change(1, add());
    cluster.run_ticks(1);
    assert_eq!(
        cluster.answer_to_request(1, again),
        Some(&Ok(RequestOutcome::Changed(3))),
        "ids are never used again"
    );

    // Once the new member has connected, another request to join from the same address does not
    // replace that member.
    let mut joined = start_new_member(3, &Members::default());
    joined.core.membership.contact = Some(contact_of_member(2));
    cluster.members.insert(3, joined);
    cluster.run_ticks(2 * SECOND);
    let taken = cluster.request_membership_change(1, add());
    cluster.run_ticks(1);
    assert!(matches!(cluster.answer_to_request(1, taken), Some(Err(StoreError::Membership(_)))));
}

#[test]
fn a_quiet_leader_hands_over_at_any_tick() {
    for ticks in 0..3 * SECOND {
        let mut cluster = Cluster::new(3);
        let leader = cluster.wait_for_leader();
        cluster.run_ticks(ticks);
        assert!(cluster.members.get_mut(&leader).unwrap().core.hand_over_leadership(), "{ticks}");
        assert_ne!(cluster.wait_for_leader(), leader, "{ticks}");
    }
}

#[test]
fn a_member_with_an_earlier_store_stops_with_the_cause() {
    // Each case gives the number of terms and the number of entries by which a heartbeat is ahead
    // of the member's store, and whether the member must then stop.
    for (terms, entries, stops) in [(0, 1, true), (1, 1, true), (1, 0, true), (-1, 1, false)] {
        let mut cluster = Cluster::new(3);
        let id = cluster.wait_for_leader();
        // Make the member's log end with an entry that no other member has.
        cluster.cut_off.insert(id);
        cluster.propose_put(id, "a", vec![]);
        cluster.deliver_all_messages();
        let Member { core, outbox, .. } = cluster.members.get_mut(&id).unwrap();
        let mut heartbeat = Message::default();
        heartbeat.set_msg_type(MessageType::MsgHeartbeat);
        heartbeat.from = id % 3 + 1;
        heartbeat.to = id;
        heartbeat.term = core.node.term().saturating_add_signed(terms);
        heartbeat.commit = core.node.log().last_index() + entries;
        core.receive_peer_message(heartbeat.from, PeerMessage::Raft(Box::new(heartbeat)));
        let turn_result = core.process_pending_work(outbox);
        let reports_earlier_copy =
            matches!(&turn_result, Err(StoreError::Damaged(why)) if why.contains("earlier copy"));
        assert_eq!(reports_earlier_copy, stops, "{terms} {entries}: {turn_result:?}");
        assert!(core.machine.entries().is_empty());
    }
}
