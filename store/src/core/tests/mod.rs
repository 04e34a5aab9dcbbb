//! Groups of cores without a clock, a network or a disk.

mod cluster;
mod founder;
mod membership;
mod scripts;
mod slow_links;

use std::collections::BTreeSet;
use std::sync::Arc;

use super::*;
use crate::log::FIRST;
use crate::types::{Compare, Revision, Txn};
use cluster::*;

#[test]
fn every_member_takes_writes_and_reads() {
    let mut cluster = Cluster::new(3);
    cluster.elect();
    for id in 1..=3 {
        let ticket = cluster.put(id, "a", vec![]);
        cluster.settle();
        assert_eq!(cluster.committed(id, ticket), Some(id));
        assert_eq!(cluster.members[&id].shared.view.read().snapshot.revision(), Revision(id));
        let read = cluster.read(id);
        cluster.settle();
        assert_eq!(cluster.answer(id, read), Some(&Ok(Done::Readable)));
    }
    cluster.tick(2);
    cluster.agree();
}

#[test]
fn a_group_of_one_leads_at_once_after_a_crash() {
    let bare = Members::single(1);
    let members = [(1, member(1, &bare))].into();
    let mut cluster =
        Cluster { members, removed: BTreeSet::new(), cut: BTreeSet::new(), next_ticket: 0 };
    // A later write records in the log that the first change was committed.
    for key in ["a", "b"] {
        cluster.put(1, key, Vec::new());
        cluster.tick(1);
    }
    let told = cluster.core(1).members().clone();
    assert_ne!(*told, bare, "it has published its address");
    // No applied state was saved: the change is applied again.
    let applied = Applied { position: FIRST, members: Arc::new(bare) };
    let again = started(1, cluster.core(1).node.log().clone(), applied);
    assert!(again.core.leadership.is_leader);
    assert_eq!(*again.core.members(), told);
}

#[test]
fn runs_are_deterministic() {
    let run = || {
        let mut cluster = Cluster::new(3);
        let leader = cluster.elect();
        (leader, cluster.members.values().map(|member| member.core.ticks).collect::<Vec<_>>())
    };
    assert_eq!(run(), run());
}

#[test]
fn no_write_is_lost_with_the_leader() {
    let mut cluster = Cluster::new(3);
    let first = cluster.elect();
    let other = if first == 1 { 2 } else { 1 };
    let before = cluster.put(other, "before", vec![]);
    cluster.settle();
    assert_eq!(cluster.committed(other, before), Some(1));

    cluster.cut.insert(first);
    // One write goes to the cut-off leader, which cannot commit it. One goes to
    // a member that still follows that leader, and waits.
    let lost = cluster.put(first, "lost", vec![]);
    let waits = cluster.put(other, "waits", vec![]);
    let read = cluster.read(first);
    cluster.settle();
    assert_eq!(cluster.answer(other, waits), None);
    let second = cluster.elect();
    assert_ne!(second, first);
    assert_eq!(cluster.committed(other, waits), Some(2), "proposed again in the new term");
    cluster.tick(10);
    assert_eq!(cluster.core(first).leadership.leader, None, "it has stepped down");
    assert_eq!(cluster.answer(first, lost), None, "the outcome is unknown");

    cluster.cut.clear();
    cluster.elect();
    cluster.tick(5);
    assert_eq!(cluster.committed(first, lost), Some(3), "late, but once");
    assert_eq!(cluster.answer(first, read), Some(&Ok(Done::Readable)));
    cluster.agree();
}

#[test]
fn without_a_quorum_callers_get_an_error_in_time() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    cluster.cut.extend([1, 2, 3]);
    let write = cluster.put(leader, "a", vec![]);
    cluster.tick(20);
    let late = cluster.put(leader, "a", vec![]);
    let read = cluster.read(leader);
    cluster.tick(51);
    for ticket in [write, late, read] {
        assert!(
            matches!(cluster.answer(leader, ticket), Some(Err(StoreError::Unavailable(_)))),
            "{:?}",
            cluster.answer(leader, ticket)
        );
    }
    assert!(cluster.core(leader).proposals.is_empty() && cluster.core(leader).reads.is_empty());
    assert_eq!(cluster.core(leader).leadership.leader, None);
}

#[test]
fn a_forwarded_write_that_is_lost_is_sent_again() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let other = if leader == 1 { 2 } else { 1 };
    let term = cluster.core(leader).leadership.term;
    // One message is lost, the next one arrives.
    cluster.cut.insert(other);
    let lost = cluster.put(other, "lost", vec![]);
    cluster.settle();
    cluster.cut.clear();
    let next = cluster.put(other, "next", vec![]);
    cluster.settle();
    assert_eq!(cluster.committed(other, next), Some(1));
    assert_eq!(cluster.answer(other, lost), None);
    cluster.tick(SECOND);
    assert_eq!(cluster.committed(other, lost), Some(2));
    assert_eq!(cluster.core(leader).leadership.term, term, "without an election");
    cluster.tick(5 * SECOND);
    assert_eq!(cluster.core(leader).machine.revision(), Revision(2), "once");
    cluster.agree();
}

#[test]
fn a_slow_write_is_sent_again_and_takes_effect_once() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let [other, third] = [(leader % 3) + 1, (leader + 1) % 3 + 1];
    // The leader receives it and cannot commit it: the followers' answers are
    // lost.
    let deaf = |cluster: &mut Cluster, ticks: usize| {
        let mut forwards = 0;
        for _ in 0..ticks {
            cluster.members.values_mut().for_each(|member| member.core.tick());
            for id in [other, third, leader] {
                let member = cluster.members.get_mut(&id).unwrap();
                member.core.turn(&mut member.outbox).unwrap();
                for (to, message) in std::mem::take(&mut member.outbox.messages) {
                    let told = matches!(message, PeerMessage::Forward(_));
                    forwards += usize::from(told);
                    if id == leader || told {
                        cluster.members.get_mut(&to).unwrap().core.step(id, message);
                    }
                }
            }
        }
        forwards
    };
    let term = cluster.core(leader).leadership.term;
    let slow = cluster.put(other, "slow", vec![]);
    let last = cluster.core(leader).node.log().last_index();
    assert_eq!(deaf(&mut cluster, SECOND / 2), 1);
    let forwarded = cluster.core(leader).node.log().last_index();
    assert_eq!(forwarded, last + 1);
    // Before the leader notices that nobody answers.
    let waiting = &mut cluster.members.get_mut(&other).unwrap().core;
    waiting.ticks += SECOND as u64;
    assert_eq!(deaf(&mut cluster, 1), 1, "sent again");
    assert_eq!(cluster.core(leader).leadership.term, term);
    assert_eq!(cluster.core(leader).node.log().last_index(), forwarded, "not proposed again");
    cluster.tick(5);
    assert_eq!(cluster.committed(other, slow), Some(1));
    cluster.agree();
}

#[test]
fn requests_fail_early_after_a_long_time_without_a_leader() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    cluster.cut.extend([1, 2, 3]);
    while cluster.core(leader).leadership.leader.is_some() {
        cluster.tick(1);
    }
    // An election may still succeed.
    let waits = cluster.put(leader, "a", vec![]);
    let asks = cluster.read(leader);
    cluster.tick(SECOND);
    assert_eq!((cluster.answer(leader, waits), cluster.answer(leader, asks)), (None, None));
    cluster.tick(2 * SECOND);
    let late = cluster.put(leader, "b", vec![]);
    let too = cluster.read(leader);
    cluster.tick(1);
    for ticket in [waits, asks, late, too] {
        let answer = cluster.answer(leader, ticket);
        assert!(matches!(answer, Some(Err(StoreError::Unavailable(_)))), "{answer:?}");
    }
    cluster.cut.clear();
    cluster.elect();
    let again = cluster.put(leader, "c", vec![]);
    cluster.tick(2);
    assert_eq!(cluster.committed(leader, again), Some(1), "failed writes never take effect");
}

#[test]
fn late_writes_of_a_deposed_leader_are_refused() {
    let mut cluster = Cluster::new(3);
    let first = cluster.elect();
    let term = cluster.core(first).leadership.term;
    let good = cluster.put(first, "a", vec![Compare::Term(term)]);
    cluster.settle();
    assert_eq!(cluster.committed(first, good), Some(1));
    cluster.cut.insert(first);
    cluster.elect();
    cluster.cut.clear();
    cluster.elect();
    let late = cluster.put(first, "a", vec![Compare::Term(term)]);
    cluster.tick(5);
    assert!(
        matches!(cluster.answer(first, late), Some(Err(StoreError::Deposed { .. }))),
        "{:?}",
        cluster.answer(first, late)
    );
}

#[test]
fn an_idle_group_writes_nothing() {
    let mut cluster = Cluster::new(3);
    cluster.elect();
    cluster.tick(20);
    let before: Vec<_> = (cluster.members.values())
        .map(|member| (member.core.node.log().last_index(), member.core.node.term()))
        .collect();
    cluster.tick(200);
    let after: Vec<_> = (cluster.members.values())
        .map(|member| (member.core.node.log().last_index(), member.core.node.term()))
        .collect();
    assert_eq!(before, after);
}
