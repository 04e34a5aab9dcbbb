//! Tests of Raft groups whose cores run without a real clock, network or disk.

mod cluster;
mod founder;
mod membership;
mod scripts;
mod slow_links;

use std::collections::BTreeSet;
use std::sync::Arc;

use super::*;
use crate::log::FIRST_POSITION;
use crate::types::{Compare, Revision, Txn};
use cluster::*;

#[test]
fn every_member_takes_writes_and_reads() {
    let mut cluster = Cluster::new(3);
    cluster.wait_for_leader();
    for id in 1..=3 {
        let ticket = cluster.propose_put(id, "a", vec![]);
        cluster.deliver_all_messages();
        assert_eq!(cluster.committed_revision(id, ticket), Some(id));
        assert_eq!(cluster.members[&id].shared.view.read().snapshot.revision(), Revision(id));
        let read = cluster.request_read(id);
        cluster.deliver_all_messages();
        assert_eq!(cluster.answer_to_request(id, read), Some(&Ok(RequestOutcome::Readable)));
    }
    cluster.run_ticks(2);
    cluster.assert_members_agree();
}

#[test]
fn a_group_of_one_leads_at_once_after_a_crash() {
    let initial_members = Members::with_single_voter(1);
    let members = [(1, start_new_member(1, &initial_members))].into();
    let mut cluster =
        Cluster { members, removed: BTreeSet::new(), cut_off: BTreeSet::new(), next_ticket: 0 };
    // The member's first change publishes its address. A later write records in the log that this
    // change was committed.
    for key in ["a", "b"] {
        cluster.propose_put(1, key, Vec::new());
        cluster.run_ticks(1);
    }
    let members_with_address = cluster.core(1).members().clone();
    assert_ne!(
        *members_with_address, initial_members,
        "the member must have published its address"
    );
    // The applied state was not saved before the crash, so the restarted member applies the change
    // of its address again.
    let applied = AppliedLogState { position: FIRST_POSITION, members: Arc::new(initial_members) };
    let restarted = start_member_from_log(1, cluster.core(1).node.log().clone(), applied);
    assert!(restarted.core.election.leadership.is_leader);
    assert_eq!(*restarted.core.members(), members_with_address);
}

#[test]
fn runs_are_deterministic() {
    let run = || {
        let mut cluster = Cluster::new(3);
        let leader = cluster.wait_for_leader();
        (leader, cluster.members.values().map(|member| member.core.clock.ticks).collect::<Vec<_>>())
    };
    assert_eq!(run(), run());
}

#[test]
fn no_write_is_lost_with_the_leader() {
    let mut cluster = Cluster::new(3);
    let first = cluster.wait_for_leader();
    let other = if first == 1 { 2 } else { 1 };
    let before = cluster.propose_put(other, "before", vec![]);
    cluster.deliver_all_messages();
    assert_eq!(cluster.committed_revision(other, before), Some(1));

    cluster.cut_off.insert(first);
    // The first write is sent to the cut-off leader, which cannot commit it. The second write is
    // sent to a member that still follows the cut-off leader, so this write has to wait.
    let lost = cluster.propose_put(first, "lost", vec![]);
    let waiting = cluster.propose_put(other, "waits", vec![]);
    let read = cluster.request_read(first);
    cluster.deliver_all_messages();
    assert_eq!(cluster.answer_to_request(other, waiting), None);
    let second = cluster.wait_for_leader();
    assert_ne!(second, first);
    assert_eq!(
        cluster.committed_revision(other, waiting),
        Some(2),
        "the write must be proposed again in the new term"
    );
    cluster.run_ticks(10);
    assert_eq!(
        cluster.core(first).election.leadership.leader,
        None,
        "the cut-off leader must have stepped down"
    );
    assert_eq!(
        cluster.answer_to_request(first, lost),
        None,
        "the outcome of the cut-off leader's write must still be unknown"
    );

    cluster.cut_off.clear();
    cluster.wait_for_leader();
    cluster.run_ticks(5);
    assert_eq!(
        cluster.committed_revision(first, lost),
        Some(3),
        "the write must be committed late, but only once"
    );
    assert_eq!(cluster.answer_to_request(first, read), Some(&Ok(RequestOutcome::Readable)));
    cluster.assert_members_agree();
}

#[test]
fn without_a_quorum_callers_get_an_error_in_time() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.wait_for_leader();
    cluster.cut_off.extend([1, 2, 3]);
    let write = cluster.propose_put(leader, "a", vec![]);
    cluster.run_ticks(20);
    let late = cluster.propose_put(leader, "a", vec![]);
    let read = cluster.request_read(leader);
    cluster.run_ticks(51);
    for ticket in [write, late, read] {
        assert!(
            matches!(
                cluster.answer_to_request(leader, ticket),
                Some(Err(StoreError::Unavailable(_)))
            ),
            "{:?}",
            cluster.answer_to_request(leader, ticket)
        );
    }
    assert!(cluster.core(leader).proposals.is_empty() && cluster.core(leader).reads.is_empty());
    assert_eq!(cluster.core(leader).election.leadership.leader, None);
}

#[test]
fn a_forwarded_write_that_is_lost_is_sent_again() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.wait_for_leader();
    let other = if leader == 1 { 2 } else { 1 };
    let term = cluster.core(leader).election.leadership.term;
    // The follower forwards two writes to the leader. The first write is lost, and the second write
    // arrives.
    cluster.cut_off.insert(other);
    let lost = cluster.propose_put(other, "lost", vec![]);
    cluster.deliver_all_messages();
    cluster.cut_off.clear();
    let next = cluster.propose_put(other, "next", vec![]);
    cluster.deliver_all_messages();
    assert_eq!(cluster.committed_revision(other, next), Some(1));
    assert_eq!(cluster.answer_to_request(other, lost), None);
    cluster.run_ticks(SECOND);
    assert_eq!(cluster.committed_revision(other, lost), Some(2));
    assert_eq!(
        cluster.core(leader).election.leadership.term,
        term,
        "the write must be committed without a new election"
    );
    cluster.run_ticks(5 * SECOND);
    assert_eq!(
        cluster.core(leader).machine.revision(),
        Revision(2),
        "the lost write must take effect only once"
    );
    cluster.assert_members_agree();
}

#[test]
fn a_slow_write_is_sent_again_and_takes_effect_once() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.wait_for_leader();
    let other = (leader % 3) + 1;
    let third = (leader + 1) % 3 + 1;
    // Runs ticks during which the leader receives only forwarded writes, and returns the number of
    // these writes. The leader cannot commit a write, because the followers' responses are lost.
    let tick_without_responses = |cluster: &mut Cluster, ticks: usize| {
        let mut forwards = 0;
        for _ in 0..ticks {
            cluster.members.values_mut().for_each(|member| member.core.tick());
            for id in [other, third, leader] {
                let member = cluster.members.get_mut(&id).unwrap();
                member.core.process_pending_work(&mut member.outbox).unwrap();
                for (to, message) in std::mem::take(&mut member.outbox.messages) {
                    let is_forward = matches!(message, PeerMessage::Forward(_));
                    forwards += usize::from(is_forward);
                    if id == leader || is_forward {
                        cluster
                            .members
                            .get_mut(&to)
                            .unwrap()
                            .core
                            .receive_peer_message(id, message);
                    }
                }
            }
        }
        forwards
    };
    let term = cluster.core(leader).election.leadership.term;
    let slow = cluster.propose_put(other, "slow", vec![]);
    let last = cluster.core(leader).node.log().last_index();
    assert_eq!(tick_without_responses(&mut cluster, SECOND / 2), 1);
    let forwarded = cluster.core(leader).node.log().last_index();
    assert_eq!(forwarded, last + 1);
    // Advance only the follower's clock, so that the follower sends the write again before the
    // leader notices that nobody responds.
    let waiting = &mut cluster.members.get_mut(&other).unwrap().core;
    waiting.clock.ticks += SECOND as u64;
    assert_eq!(
        tick_without_responses(&mut cluster, 1),
        1,
        "the follower must send the write again"
    );
    assert_eq!(cluster.core(leader).election.leadership.term, term);
    assert_eq!(
        cluster.core(leader).node.log().last_index(),
        forwarded,
        "the leader must not propose the write again"
    );
    cluster.run_ticks(5);
    assert_eq!(cluster.committed_revision(other, slow), Some(1));
    cluster.assert_members_agree();
}

#[test]
fn requests_fail_early_after_a_long_time_without_a_leader() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.wait_for_leader();
    cluster.cut_off.extend([1, 2, 3]);
    while cluster.core(leader).election.leadership.leader.is_some() {
        cluster.run_ticks(1);
    }
    // The leader was lost only just now, and an election may still succeed. So these requests wait.
    let early_write = cluster.propose_put(leader, "a", vec![]);
    let early_read = cluster.request_read(leader);
    cluster.run_ticks(SECOND);
    assert_eq!(
        (
            cluster.answer_to_request(leader, early_write),
            cluster.answer_to_request(leader, early_read)
        ),
        (None, None)
    );
    cluster.run_ticks(2 * SECOND);
    let late_write = cluster.propose_put(leader, "b", vec![]);
    let late_read = cluster.request_read(leader);
    cluster.run_ticks(1);
    for ticket in [early_write, early_read, late_write, late_read] {
        let answer = cluster.answer_to_request(leader, ticket);
        assert!(matches!(answer, Some(Err(StoreError::Unavailable(_)))), "{answer:?}");
    }
    cluster.cut_off.clear();
    cluster.wait_for_leader();
    let again = cluster.propose_put(leader, "c", vec![]);
    cluster.run_ticks(2);
    assert_eq!(
        cluster.committed_revision(leader, again),
        Some(1),
        "failed writes never take effect"
    );
}

#[test]
fn late_writes_of_a_deposed_leader_are_refused() {
    let mut cluster = Cluster::new(3);
    let first = cluster.wait_for_leader();
    let term = cluster.core(first).election.leadership.term;
    let timely = cluster.propose_put(first, "a", vec![Compare::Term(term)]);
    cluster.deliver_all_messages();
    assert_eq!(cluster.committed_revision(first, timely), Some(1));
    cluster.cut_off.insert(first);
    cluster.wait_for_leader();
    cluster.cut_off.clear();
    cluster.wait_for_leader();
    let late = cluster.propose_put(first, "a", vec![Compare::Term(term)]);
    cluster.run_ticks(5);
    assert!(
        matches!(cluster.answer_to_request(first, late), Some(Err(StoreError::Deposed { .. }))),
        "{:?}",
        cluster.answer_to_request(first, late)
    );
}

#[test]
fn an_idle_group_writes_nothing() {
    let mut cluster = Cluster::new(3);
    cluster.wait_for_leader();
    cluster.run_ticks(20);
    let before: Vec<_> = (cluster.members.values())
        .map(|member| (member.core.node.log().last_index(), member.core.node.term()))
        .collect();
    cluster.run_ticks(200);
    let after: Vec<_> = (cluster.members.values())
        .map(|member| (member.core.node.log().last_index(), member.core.node.term()))
        .collect();
    assert_eq!(before, after);
}
