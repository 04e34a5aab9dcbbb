//! The first member while its group grows and shrinks: crashes, and earlier copies of its disk.

use super::*;
use crate::log::memory::MemoryLog;
use crate::members::Change;
use crate::sim::planted::{Bug, plant};

fn disk(cluster: &Cluster) -> MemoryLog {
    cluster.core(1).node.log().clone()
}

/// Starts the founder from its log alone, as after a crash.
fn boot(cluster: &mut Cluster, log: MemoryLog) {
    let applied = Applied { position: FIRST, members: Arc::new(log.bootstrap().unwrap()) };
    cluster.members.insert(1, started(1, log, applied));
}

fn restart(cluster: &mut Cluster) {
    let log = disk(cluster);
    boot(cluster, log);
}

fn join(cluster: &mut Cluster, id: u64, promote: bool) {
    cluster.change(1, Change::AddLearner { id: 0, contact: Contact { promote, ..contact(id) } });
    cluster.members.insert(id, member(id, &Members::default()));
    cluster.tick(2 * SECOND);
}

/// A group of `size` whose founder is cut off, and has started an image of its time alone.
fn with_image(size: u64, starts: usize) -> Cluster {
    let mut cluster = Cluster::new(1);
    let image = disk(&cluster);
    restart(&mut cluster);
    cluster.put(1, "real", vec![]);
    (2..=size).for_each(|id| join(&mut cluster, id, true));
    cluster.cut.insert(1);
    boot(&mut cluster, image);
    (1..starts).for_each(|_| restart(&mut cluster));
    // The copy's log reaches into those of the others, so no snapshot replaces it.
    (0..5).for_each(|_| _ = cluster.put(1, "stray", vec![]));
    cluster.tick(3 * SECOND);
    cluster
}

#[test]
fn raft_alone_lets_an_earlier_copy_diverge() {
    plant(Some(Bug::FollowUnknownVoters));
    let mut cluster = with_image(3, 1);
    cluster.cut.clear();
    cluster.tick(3 * SECOND);
    plant(None);
    let copy = cluster.core(1);
    let real = cluster.core(2);
    assert_eq!(copy.applied.position, real.applied.position);
    assert_ne!(copy.machine.digest(), real.machine.digest());
}

#[test]
fn an_earlier_copy_stops_without_a_word() {
    // One other voter can only campaign. More starts give the copy an equal or a higher term.
    for (size, starts) in [(3, 1), (3, 2), (3, 9), (2, 1), (2, 9)] {
        let mut cluster = with_image(size, starts);
        let Member { mut core, mut outbox, .. } = cluster.members.remove(&1).unwrap();
        let before = (core.node.log().last_index(), core.node.log().hard_state());
        let speaker = cluster.core(2).leadership.leader.unwrap_or(2);
        let other = cluster.members.get_mut(&speaker).unwrap();
        while other.outbox.messages.is_empty() {
            other.core.tick();
            other.core.turn(&mut other.outbox).unwrap();
        }
        let (_, first) = other.outbox.messages.drain(..).find(|(to, _)| *to == 1).unwrap();
        core.step(speaker, first);
        assert!(matches!(core.turn(&mut outbox), Err(StoreError::Damaged(_))), "{size} {starts}");
        assert_eq!(core.outdated_by, Some(speaker));
        assert!(outbox.messages.is_empty());
        assert_eq!((core.node.log().last_index(), core.node.log().hard_state()), before);
    }
}

#[test]
fn a_crash_during_a_promotion_is_no_damage() {
    for is_commit_saved in [true, false] {
        let mut cluster = Cluster::new(1);
        join(&mut cluster, 2, false);
        cluster.change(1, Change::Promote { id: 2, replaces: None });
        cluster.settle();
        if is_commit_saved {
            cluster.put(1, "a", vec![]);
            cluster.settle();
        }
        restart(&mut cluster);
        cluster.members.get_mut(&2).unwrap().core.node.campaign().unwrap();
        cluster.tick(5 * SECOND);
        assert_eq!(cluster.core(1).members().voters, [1, 2]);
        cluster.agree();
    }
}

#[test]
fn the_survivor_of_two_goes_on_after_a_crash() {
    let mut cluster = Cluster::new(1);
    join(&mut cluster, 2, true);
    cluster.change(2, Change::Remove { id: 2 });
    cluster.settle();
    assert!(cluster.removed.contains(&2));
    restart(&mut cluster);
    // A late message of the removed member is no damage.
    let mut late = Message { from: 2, to: 1, term: 1, ..Message::default() };
    late.set_msg_type(MessageType::MsgHeartbeat);
    cluster.members.get_mut(&1).unwrap().core.step(2, PeerMessage::Raft(Box::new(late)));
    let write = cluster.put(1, "a", vec![]);
    cluster.settle();
    assert!(cluster.committed(1, write).is_some());
}

#[test]
fn a_learner_gets_its_vote_on_request_and_a_sixth_waits_for_a_place() {
    let mut cluster = Cluster::new(1);
    for id in 2..=6 {
        join(&mut cluster, id, false);
        let read = cluster.read(id);
        cluster.settle();
        assert_eq!(cluster.answer(id, read), Some(&Ok(Done::Readable)));
        assert_eq!(cluster.core(1).members().learners, [id]);
        cluster
            .change(id, Change::Contact { id, contact: Contact { promote: true, ..contact(id) } });
        cluster.tick(2 * SECOND);
    }
    assert_eq!(cluster.core(1).members().learners, [6]);
    assert!(!cluster.core(1).has_own_change());
    cluster.change(1, Change::Remove { id: 2 });
    cluster.tick(2 * SECOND);
    assert!(cluster.core(1).members().voters.contains(&6));
}
