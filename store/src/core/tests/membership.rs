//! Changes of membership: joining, replacing, removing.

use std::collections::BTreeSet;

use super::*;
use crate::log::FIRST;
use crate::members::Change;
use crate::types::Revision;

#[test]
fn a_member_joins_by_snapshot_and_becomes_a_voter() {
    let mut cluster = Cluster::new(1);
    assert!(cluster.core(1).leadership.is_leader);
    // More than a memory log keeps, and more than a chunk carries.
    for n in 0..15_000 {
        cluster.put(1, &format!("k{n}"), vec![]);
        if n % 1000 == 0 {
            cluster.settle();
        }
    }
    cluster.settle();
    assert!(cluster.core(1).node.log().truncated().index > 1, "the log alone is not enough");
    let add = Change::AddLearner { id: 0, contact: Contact { promote: true, ..contact(2) } };
    let ticket = cluster.change(1, add);
    cluster.settle();
    assert_eq!(cluster.answer(1, ticket), Some(&Ok(Done::Changed(2))));
    assert!(cluster.core(1).needs_ticks());

    cluster.members.insert(2, member(2, &Members::default()));
    let mut ticks = 0;
    while cluster.core(1).members().voters != [1, 2] {
        assert!(ticks < 100, "{:?}", cluster.core(1).members());
        // Some messages are lost.
        if ticks % 3 == 1 {
            cluster.cut.insert(2);
            cluster.members.values_mut().for_each(|member| member.core.tick());
            cluster.settle();
            cluster.cut.clear();
        }
        cluster.tick(1);
        ticks += 1;
    }
    cluster.tick(5);
    cluster.agree();
    assert_eq!(cluster.core(2).members().voters, [1, 2]);
    assert_eq!(cluster.members[&2].shared.view.read().snapshot.len(), 15_000);
    let write = cluster.put(2, "by the new member", vec![]);
    cluster.tick(3);
    assert!(cluster.committed(2, write).is_some());
    // Its history begins where its snapshot ended.
    assert!(cluster.members[&2].shared.view.read().history.check(Revision(1)).is_err());
}

#[test]
fn slow_members_catch_up_from_the_log() {
    // Bytes that it missed, and whether it continues from its own log.
    for (missed, goes_on) in [(KEPT / 2, true), (2 * KEPT, false)] {
        let mut cluster = Cluster::new(3);
        let leader = cluster.elect();
        let slow = if leader == 1 { 2 } else { 1 };
        let write = |cluster: &mut Cluster, bytes: u64| {
            let log = cluster.core(leader).node.log();
            let mut index = log.last_index();
            let mut written = 0;
            while written < bytes {
                cluster.put(leader, "a", vec![]);
                cluster.settle();
                let log = cluster.core(leader).node.log();
                written += log.entries(index + 1, index + 2, 1).unwrap()[0].data.len() as u64;
                index += 1;
            }
        };
        // Until the log has been cut once, and is about to be again.
        while cluster.core(leader).node.log().truncated() == FIRST {
            write(&mut cluster, KEPT / 4);
        }
        let kept = cluster.core(leader).node.log().bytes();
        assert!(kept > KEPT / 2 && kept < 2 * KEPT, "{kept}");
        cluster.tick(1);
        cluster.cut.insert(slow);
        let since = cluster.core(slow).applied.position.index;
        // A saved state covers the whole log while the member is away.
        write(&mut cluster, missed);
        let leading = &mut cluster.members.get_mut(&leader).unwrap().core;
        leading.checkpointer = Box::new(SavesAlways);
        write(&mut cluster, 1);
        let began = cluster.core(leader).node.log().truncated().index;
        assert_eq!(began <= since, goes_on, "{missed}: {began} {since}");
        cluster.cut.clear();
        cluster.tick(3 * SECOND);
        cluster.agree();
        // A snapshot would have replaced its log.
        let went_on = cluster.core(slow).node.log().truncated().index <= since;
        assert_eq!(went_on, goes_on, "{missed}");
    }
}

/// Saves every applied entry at once.
pub(super) struct SavesAlways;

impl Checkpointer for SavesAlways {
    fn note(&mut self, _: u64) {}

    fn follow(
        &mut self,
        _: u64,
        _: u64,
        applied: Position,
    ) -> Result<Option<Position>, StoreError> {
        Ok(Some(applied))
    }

    fn receive(
        &mut self,
        _: &crate::state::Meta,
        _: &crate::state_machine::Entries,
    ) -> Result<(), StoreError> {
        Ok(())
    }

    fn adopt(&mut self) -> Result<(), StoreError> {
        Ok(())
    }

    fn close(&mut self) -> Result<(), StoreError> {
        Ok(())
    }
}

#[test]
fn a_dead_member_is_replaced_under_a_new_id() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let dead = if leader == 3 { 2 } else { 3 };
    cluster.members.remove(&dead);
    let add = Change::AddLearner { id: 0, contact: contact(4) };
    let add = cluster.change(leader, add);
    cluster.settle();
    assert_eq!(cluster.answer(leader, add), Some(&Ok(Done::Changed(4))));
    cluster.members.insert(4, member(4, &Members::default()));
    cluster.tick(10);
    let replace = cluster.change(leader, Change::Promote { id: 4, replaces: Some(dead) });
    cluster.tick(10);
    assert_eq!(cluster.answer(leader, replace), Some(&Ok(Done::Changed(4))));
    let members = cluster.core(4).members();
    assert!(!members.contains(dead) && members.voters.contains(&4) && !members.is_joint());
    cluster.agree();
}

#[test]
fn a_leader_transfers_leadership_before_its_removal() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let refused = cluster.change(leader, Change::Remove { id: leader });
    cluster.tick(3);
    assert!(matches!(cluster.answer(leader, refused), Some(Err(StoreError::MembershipBusy(_)))));
    let successor = cluster.elect();
    assert_ne!(successor, leader);
    cluster.cut.insert(leader);
    let removed = cluster.change(successor, Change::Remove { id: leader });
    cluster.tick(5);
    assert_eq!(cluster.answer(successor, removed), Some(&Ok(Done::Changed(leader))));
    assert!(!cluster.core(successor).members().contains(leader));
    // The others ignore it, undisturbed, and tell it about its removal.
    let term = cluster.core(successor).leadership.term;
    cluster.cut.clear();
    cluster.tick(40);
    assert_eq!(cluster.core(successor).leadership.term, term);
    assert!(cluster.removed.contains(&leader));
}

#[test]
fn a_removed_follower_stops() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let gone = if leader == 3 { 2 } else { 3 };
    cluster.change(leader, Change::Remove { id: gone });
    cluster.tick(20);
    assert!(cluster.removed.contains(&gone), "it was not told");
}

/// Stops a member. The returned function starts it again with its log.
fn away(cluster: &mut Cluster, id: u64) -> impl FnOnce() -> Member + use<> {
    let Core { node, applied, .. } = cluster.members.remove(&id).unwrap().core;
    move || started(id, node.log().clone(), applied)
}

#[test]
fn a_member_that_was_removed_while_down_is_told() {
    for part in ["voter", "learner"] {
        let mut cluster = Cluster::new(3);
        let leader = cluster.elect();
        let add = Change::AddLearner { id: 0, contact: contact(4) };
        cluster.change(leader, add);
        cluster.settle();
        cluster.members.insert(4, member(4, &Members::default()));
        cluster.tick(10);
        let gone = match part {
            "learner" => 4,
            _ if leader == 3 => 2,
            _ => 3,
        };
        let back = away(&mut cluster, gone);
        cluster.change(leader, Change::Remove { id: gone });
        cluster.tick(2);
        assert!(!cluster.core(leader).members().contains(gone));
        let term = cluster.core(leader).leadership.term;

        cluster.members.insert(gone, back());
        cluster.tick(3 * SECOND + 1);
        assert!(cluster.removed.contains(&gone), "the {part} waits forever");
        assert_eq!(cluster.core(leader).leadership.term, term, "the others are not disturbed");
    }
}

#[test]
fn a_removed_member_does_not_start_again() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let gone = if leader == 3 { 2 } else { 3 };
    let log = away(&mut cluster, gone)().core.node.log().clone();
    cluster.change(leader, Change::Remove { id: gone });
    cluster.tick(2);
    // It had applied and saved its removal.
    let members = cluster.core(leader).members().clone();
    let position = Position { index: log.last_index(), term: log.hard_state().term };
    let mut core = Core::new(parts(gone, log, Applied { position, members })).unwrap();
    assert_eq!(core.start(&mut Outbox::default()), Err(StoreError::Removed));
}

#[test]
fn a_member_that_is_behind_removes_nobody() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let behind = if leader == 3 { 2 } else { 3 };
    cluster.cut.insert(behind);
    cluster.change(leader, Change::AddLearner { id: 0, contact: contact(4) });
    cluster.settle();
    cluster.members.insert(4, member(4, &Members::default()));
    cluster.tick(10);
    assert!(cluster.core(4).members().contains(4) && !cluster.core(behind).members().contains(4));

    // These two reach only each other.
    cluster.cut = [1, 2, 3].into_iter().filter(|id| *id != behind).collect();
    cluster.tick(10 * SECOND);
    assert_eq!(cluster.removed, BTreeSet::new());

    // It ignores a removal that is older than its own state.
    let position = cluster.core(4).applied.position;
    cluster.members.get_mut(&4).unwrap().core.step(behind, PeerMessage::Removed { position });
    assert!(!cluster.core(4).removed);
}

#[test]
fn a_changed_address_is_published() {
    let mut cluster = Cluster::new(3);
    cluster.elect();
    let moved = Contact { address: "10.9.9.9:1".into(), ..contact(2) };
    cluster.members.get_mut(&2).unwrap().core.contact = Some(moved.clone());
    cluster.tick(15);
    assert_eq!(cluster.core(3).members().contacts[&2], moved);
}

#[test]
fn a_change_that_would_leave_no_quorum_is_refused() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let living = others[0];
    let dead = others[1];
    cluster.tick(SECOND);
    cluster.members.remove(&dead);
    cluster.tick(3 * SECOND);
    let wrong = cluster.change(leader, Change::Remove { id: living });
    cluster.tick(3);
    let Some(Err(StoreError::MembershipBusy(why))) = cluster.answer(leader, wrong) else {
        panic!("{:?}", cluster.answer(leader, wrong));
    };
    assert!(why.contains("only 1 of 2 voters") && why.contains(&format!("member {dead}")), "{why}");
    let right = cluster.change(leader, Change::Remove { id: dead });
    cluster.tick(3);
    assert_eq!(cluster.answer(leader, right), Some(&Ok(Done::Changed(dead))));

    // Promoting an unreachable learner in a group of one is refused as well.
    let mut cluster = Cluster::new(1);
    let add = Change::AddLearner { id: 0, contact: contact(2) };
    cluster.change(1, add);
    cluster.tick(3 * SECOND);
    let promoted = cluster.change(1, Change::Promote { id: 2, replaces: None });
    cluster.tick(3);
    assert!(matches!(cluster.answer(1, promoted), Some(Err(StoreError::MembershipBusy(_)))));
    let write = cluster.put(1, "a", vec![]);
    cluster.settle();
    assert!(cluster.committed(1, write).is_some());
}

#[test]
fn a_member_whose_join_response_was_lost_joins_again() {
    let mut cluster = Cluster::new(1);
    let add = || Change::AddLearner { id: 0, contact: contact(2) };
    let lost = cluster.change(1, add());
    cluster.tick(1);
    assert_eq!(cluster.answer(1, lost), Some(&Ok(Done::Changed(2))));
    let busy = cluster.change(1, add());
    cluster.tick(1);
    assert!(matches!(cluster.answer(1, busy), Some(Err(StoreError::MembershipBusy(_)))));
    let again = cluster.change(1, add());
    cluster.tick(1);
    assert_eq!(cluster.answer(1, again), Some(&Ok(Done::Changed(3))), "ids are never used again");

    // A member that has connected is not replaced.
    let mut came = member(3, &Members::default());
    came.core.contact = Some(contact(2));
    cluster.members.insert(3, came);
    cluster.tick(2 * SECOND);
    let taken = cluster.change(1, add());
    cluster.tick(1);
    assert!(matches!(cluster.answer(1, taken), Some(Err(StoreError::Membership(_)))));
}

#[test]
fn a_quiet_leader_hands_over_at_any_tick() {
    for ticks in 0..3 * SECOND {
        let mut cluster = Cluster::new(3);
        let leader = cluster.elect();
        cluster.tick(ticks);
        assert!(cluster.members.get_mut(&leader).unwrap().core.hand_over(), "{ticks}");
        assert_ne!(cluster.elect(), leader, "{ticks}");
    }
}

#[test]
fn a_member_with_an_earlier_store_stops_with_the_cause() {
    // Terms and entries by which the heartbeat is ahead of the store.
    for (terms, entries, stops) in [(0, 1, true), (1, 1, true), (1, 0, true), (-1, 1, false)] {
        let mut cluster = Cluster::new(3);
        let id = cluster.elect();
        // The store ends with an entry that no other member has.
        cluster.cut.insert(id);
        cluster.put(id, "a", vec![]);
        cluster.settle();
        let Member { core, outbox, .. } = cluster.members.get_mut(&id).unwrap();
        let mut heartbeat = Message::default();
        heartbeat.set_msg_type(MessageType::MsgHeartbeat);
        (heartbeat.from, heartbeat.to) = (id % 3 + 1, id);
        heartbeat.term = core.node.term().saturating_add_signed(terms);
        heartbeat.commit = core.node.log().last_index() + entries;
        core.step(heartbeat.from, PeerMessage::Raft(Box::new(heartbeat)));
        let turned = core.turn(outbox);
        let is_told =
            matches!(&turned, Err(StoreError::Damaged(why)) if why.contains("earlier copy"));
        assert_eq!(is_told, stops, "{terms} {entries}: {turned:?}");
        assert!(core.machine.entries().is_empty());
    }
}
