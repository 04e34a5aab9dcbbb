//! Tests of the member that bootstraps a group. While the group grows and shrinks, this first
//! member crashes, or starts from an earlier copy of its disk.

use super::*;
use crate::log::memory::MemoryLog;
use crate::members::Change;
use crate::sim::planted::{PlantedBug, set_injected_bug};

fn copy_first_member_log(cluster: &Cluster) -> MemoryLog {
    cluster.core(1).node.log().clone()
}

/// Starts the first member from `log`, without a saved state, as after a crash.
fn start_first_member(cluster: &mut Cluster, log: MemoryLog) {
    let applied = AppliedLogState {
        position: FIRST_POSITION,
        members: Arc::new(log.initial_members().unwrap()),
    };
    cluster.members.insert(1, start_member_from_log(1, log, applied));
}

fn restart_first_member(cluster: &mut Cluster) {
    let log = copy_first_member_log(cluster);
    start_first_member(cluster, log);
}

fn add_member(cluster: &mut Cluster, id: u64, promote: bool) {
    cluster.request_membership_change(
        1,
        Change::AddLearner { id: 0, contact: Contact { promote, ..contact_of_member(id) } },
    );
    cluster.members.insert(id, start_new_member(id, &Members::default()));
    cluster.run_ticks(2 * SECOND);
}

/// Returns a group of `size` members whose first member is cut off and runs from an earlier copy of
/// its disk. The copy was made while the first member was the only member. The first member has
/// been started `starts` times from this copy.
fn cluster_with_earlier_disk_copy(size: u64, starts: usize) -> Cluster {
    let mut cluster = Cluster::new(1);
    let earlier_log = copy_first_member_log(&cluster);
    restart_first_member(&mut cluster);
    cluster.propose_put(1, "real", vec![]);
    (2..=size).for_each(|id| add_member(&mut cluster, id, true));
    cluster.cut_off.insert(1);
    start_first_member(&mut cluster, earlier_log);
    (1..starts).for_each(|_| restart_first_member(&mut cluster));
    // These writes make the copied log overlap with the logs of the other members, so that the
    // leader does not replace the copied log with a snapshot.
    (0..5).for_each(|_| _ = cluster.propose_put(1, "stray", vec![]));
    cluster.run_ticks(3 * SECOND);
    cluster
}

#[test]
fn raft_alone_lets_an_earlier_copy_diverge() {
    set_injected_bug(Some(PlantedBug::FollowUnknownVoters));
    let mut cluster = cluster_with_earlier_disk_copy(3, 1);
    cluster.cut_off.clear();
    cluster.run_ticks(3 * SECOND);
    set_injected_bug(None);
    let copy = cluster.core(1);
    let real = cluster.core(2);
    assert_eq!(copy.applied.position, real.applied.position);
    assert_ne!(copy.machine.digest(), real.machine.digest());
}

#[test]
fn an_earlier_copy_stops_without_a_word() {
    // In a group of two, the other voter cannot become the leader, so it only requests votes. With
    // more starts, the member that runs from the copy reaches the group's term or a higher term.
    for (size, starts) in [(3, 1), (3, 2), (3, 9), (2, 1), (2, 9)] {
        let mut cluster = cluster_with_earlier_disk_copy(size, starts);
        let Member { mut core, mut outbox, .. } = cluster.members.remove(&1).unwrap();
        let before = (core.node.log().last_index(), core.node.log().hard_state());
        let sender = cluster.core(2).election.leadership.leader.unwrap_or(2);
        let other = cluster.members.get_mut(&sender).unwrap();
        while other.outbox.messages.is_empty() {
            other.core.tick();
            other.core.process_pending_work(&mut other.outbox).unwrap();
        }
        let (_, first_message) = other.outbox.messages.drain(..).find(|(to, _)| *to == 1).unwrap();
        core.receive_peer_message(sender, first_message);
        assert!(
            matches!(core.process_pending_work(&mut outbox), Err(StoreError::Damaged(_))),
            "{size} {starts}"
        );
        assert_eq!(core.damage.outdated_by, Some(sender));
        assert!(outbox.messages.is_empty());
        assert_eq!((core.node.log().last_index(), core.node.log().hard_state()), before);
    }
}

#[test]
fn a_crash_during_a_promotion_is_no_damage() {
    for is_commit_saved in [true, false] {
        let mut cluster = Cluster::new(1);
        add_member(&mut cluster, 2, false);
        cluster.request_membership_change(1, Change::Promote { id: 2, replaces: None });
        cluster.deliver_all_messages();
        if is_commit_saved {
            cluster.propose_put(1, "a", vec![]);
            cluster.deliver_all_messages();
        }
        restart_first_member(&mut cluster);
        cluster.members.get_mut(&2).unwrap().core.node.campaign().unwrap();
        cluster.run_ticks(5 * SECOND);
        assert_eq!(cluster.core(1).members().voters, [1, 2]);
        cluster.assert_members_agree();
    }
}

#[test]
fn the_survivor_of_two_goes_on_after_a_crash() {
    let mut cluster = Cluster::new(1);
    add_member(&mut cluster, 2, true);
    cluster.request_membership_change(2, Change::Remove { id: 2 });
    cluster.deliver_all_messages();
    assert!(cluster.removed.contains(&2));
    restart_first_member(&mut cluster);
    // A late message from the removed member must not be mistaken for a sign of a damaged store.
    let mut late = Message { from: 2, to: 1, term: 1, ..Message::default() };
    late.set_msg_type(MessageType::MsgHeartbeat);
    cluster
        .members
        .get_mut(&1)
        .unwrap()
        .core
        .receive_peer_message(2, PeerMessage::Raft(Box::new(late)));
    let write = cluster.propose_put(1, "a", vec![]);
    cluster.deliver_all_messages();
    assert!(cluster.committed_revision(1, write).is_some());
}

#[test]
fn a_learner_gets_its_vote_on_request_and_a_sixth_waits_for_a_place() {
    let mut cluster = Cluster::new(1);
    for id in 2..=6 {
        add_member(&mut cluster, id, false);
        let read = cluster.request_read(id);
        cluster.deliver_all_messages();
        assert_eq!(cluster.answer_to_request(id, read), Some(&Ok(RequestOutcome::Readable)));
        assert_eq!(cluster.core(1).members().learners, [id]);
        cluster.request_membership_change(
            id,
            Change::Contact { id, contact: Contact { promote: true, ..contact_of_member(id) } },
        );
        cluster.run_ticks(2 * SECOND);
    }
    assert_eq!(cluster.core(1).members().learners, [6]);
    assert!(!cluster.core(1).needs_address_update_or_promotion());
    cluster.request_membership_change(1, Change::Remove { id: 2 });
    cluster.run_ticks(2 * SECOND);
    assert!(cluster.core(1).members().voters.contains(&6));
}
