//! Tests that a snapshot can be transferred over a slow network link, and that a leader's failure
//! does not increase the election timeout.

use std::collections::VecDeque;

use super::*;
use crate::members::Change;

#[test]
fn a_snapshot_crosses_a_narrow_link_once() {
    for bytes_per_tick in [100_000, 2_000, 500] {
        let mut cluster = Cluster::new(1);
        for n in 0..15_000 {
            cluster.propose_put(1, &format!("k{n}"), vec![]);
        }
        cluster.request_membership_change(
            1,
            Change::AddLearner { id: 0, contact: contact_of_member(2) },
        );
        cluster.deliver_all_messages();
        let mut leader = cluster.members.remove(&1).unwrap();
        let mut learner = start_new_member(2, &Members::default());
        // Simulate a slow link. The leader's messages wait in one queue, but the learner's
        // responses arrive at once.
        let mut stream = VecDeque::new();
        let mut available_bytes = 0;
        let mut chunks = Vec::new();
        while learner.core.machine.digest() != leader.core.machine.digest() {
            assert!(
                leader.core.clock.ticks < 6_000_000 / bytes_per_tick as u64 + 50,
                "the transfer of the snapshot takes too long"
            );
            for member in [&mut leader, &mut learner] {
                member.core.tick();
                member.core.process_pending_work(&mut member.outbox).unwrap();
            }
            learner
                .outbox
                .messages
                .drain(..)
                .for_each(|(_, answer)| leader.core.receive_peer_message(2, answer));
            let sent = leader.outbox.messages.drain(..);
            stream.extend(sent.map(|(_, message)| (message.encode().len(), message)));
            available_bytes = if stream.is_empty() { 0 } else { available_bytes + bytes_per_tick };
            while stream.front().is_some_and(|(bytes, _)| *bytes <= available_bytes) {
                let (bytes, message) = stream.pop_front().unwrap();
                available_bytes -= bytes;
                if let PeerMessage::Chunk { after, .. } = &message {
                    assert!(!chunks.contains(after), "the chunk after {after:?} is sent twice");
                    chunks.push(after.clone());
                }
                learner.core.receive_peer_message(1, message);
            }
        }
        assert!(chunks.len() > 5);
    }
}

#[test]
fn a_dead_leader_does_not_lengthen_the_next_failover() {
    let mut cluster = Cluster::new(3);
    for _ in 0..5 {
        let leader = cluster.wait_for_leader();
        cluster.cut_off.insert(leader);
        let next = cluster.wait_for_leader();
        cluster.run_ticks(5 * SECOND);
        for (id, peer) in [(leader, next), (next, leader)] {
            cluster.members.get_mut(&id).unwrap().core.mark_unreachable(peer);
        }
        cluster.cut_off.clear();
        cluster.run_ticks(SECOND);
        assert!(cluster.members.values().all(|member| member.core.election_timeout() == 10));
    }
}
