//! Tracks whether the other members are alive, based on the messages that they send.
//!
//! A leader sends regular heartbeats, and each follower responds to them. So if a peer sends
//! nothing for a while within one term, the peer is either dead or slow. If another message then
//! arrives, the peer was only slow.

use raft::eraftpb::{Message, MessageType};

use super::RaftMemberCore;
use crate::log::LogStore;
use crate::raft_node::HEARTBEAT_TICKS;
use crate::stats::Follower;

/// The tick and the Raft term of the last message that arrived from a peer.
#[derive(Clone, Copy)]
pub(super) struct LastContact {
    pub(super) tick: u64,
    term: u64,
}

impl<L: LogStore> RaftMemberCore<L> {
    /// Records that the peer `from` is alive, and how late its message has arrived.
    pub(super) fn record_peer_contact(&mut self, from: u64, message: &Message) {
        use MessageType::{
            MsgAppend, MsgAppendResponse, MsgHeartbeat, MsgHeartbeatResponse,
            MsgRequestVoteResponse,
        };
        let is_replication_message = matches!(
            message.get_msg_type(),
            MsgAppend | MsgAppendResponse | MsgHeartbeat | MsgHeartbeatResponse
        );
        // Only replication messages and votes are used to measure a peer's delays, so ignore the
        // rest. Votes are included, because replication starts immediately after an election.
        if !is_replication_message && message.get_msg_type() != MsgRequestVoteResponse {
            return;
        }
        let contact = LastContact { tick: self.clock.ticks, term: message.term };
        if let Some(previous) = self.peers.insert(from, contact)
            && previous.term == message.term
        {
            // Compute how late the peer's message is. A gap of one heartbeat interval between two
            // messages is normal, so subtract it.
            let delay = (self.clock.ticks - previous.tick).saturating_sub(HEARTBEAT_TICKS as u64);
            self.clock.timing.record_disk_or_peer_delay(self.clock.ticks, delay);
        }
    }

    /// Records that messages to member `id` are being lost. Also forgets when that member's last
    /// message arrived. Otherwise its next message would look very late, and the outage would be
    /// mistaken for a slow connection.
    pub(crate) fn mark_unreachable(&mut self, id: u64) {
        self.peers.remove(&id);
        self.node.report_unreachable(id);
    }

    /// Returns whether the last message from member `id` arrived between the last two ticks.
    pub(super) fn was_heard_in_last_tick(&self, id: u64) -> bool {
        self.peers.get(&id).is_some_and(|contact| contact.tick + 1 == self.clock.ticks)
    }

    /// Returns the progress of the other members, or an empty list if this member is not the
    /// leader. A follower counts as alive if it has acknowledged an entry in this term, and has
    /// responded within the last 1.5 election timeouts.
    pub(super) fn followers(&self) -> Vec<Follower> {
        let max_silent_ticks = self.election_timeout() * 3 / 2;
        let to_follower = |(id, matched)| {
            let has_answered = self
                .peers
                .get(&id)
                .is_some_and(|contact| self.clock.ticks < contact.tick + max_silent_ticks);
            Follower { id, matched, is_alive: matched > 0 && has_answered }
        };
        self.node.follower_match_indexes().into_iter().map(to_follower).collect()
    }
}
