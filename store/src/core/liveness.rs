//! Liveness of the other members, judged by their messages.
//!
//! A leader sends heartbeats, and each follower answers them. So a silence within one term
//! means that the peer is dead or slow, and its end shows that the peer was only slow.

use raft::eraftpb::{Message, MessageType};

use super::Core;
use crate::log::LogStore;
use crate::raft_node::HEARTBEAT_TICKS;
use crate::stats::Follower;

/// The last message of a peer.
#[derive(Clone, Copy)]
pub(super) struct LastContact {
    pub(super) tick: u64,
    term: u64,
}

impl<L: LogStore> Core<L> {
    /// Notes a sign of life, and the delay before it.
    pub(super) fn record_peer_contact(&mut self, from: u64, message: &Message) {
        use MessageType::{
            MsgAppend, MsgAppendResponse, MsgHeartbeat, MsgHeartbeatResponse,
            MsgRequestVoteResponse,
        };
        let is_replication_message = matches!(
            message.get_msg_type(),
            MsgAppend | MsgAppendResponse | MsgHeartbeat | MsgHeartbeatResponse
        );
        // The regular messages of a term follow its votes at once.
        if !is_replication_message && message.get_msg_type() != MsgRequestVoteResponse {
            return;
        }
        let contact = LastContact { tick: self.ticks, term: message.term };
        if let Some(previous) = self.peers.insert(from, contact)
            && previous.term == message.term
        {
            // One heartbeat interval between two messages is normal. The rest is a delay.
            let delay = (self.ticks - previous.tick).saturating_sub(HEARTBEAT_TICKS as u64);
            self.timing.record_delay(self.ticks, delay);
        }
    }

    /// Notes that messages to `id` are being lost. That is an outage, and no delay.
    pub(crate) fn mark_unreachable(&mut self, id: u64) {
        self.peers.remove(&id);
        self.node.report_unreachable(id);
    }

    /// Whether a peer's message has arrived between the last two ticks.
    pub(super) fn was_heard_in_last_tick(&self, id: u64) -> bool {
        self.peers.get(&id).is_some_and(|contact| contact.tick + 1 == self.ticks)
    }

    /// The other members, if this one leads. A follower is alive if it has acknowledged an entry
    /// in this term, and has answered within one and a half election time-outs.
    pub(super) fn followers(&self) -> Vec<Follower> {
        let max_silent_ticks = self.election_timeout() * 3 / 2;
        let to_follower = |(id, matched)| {
            let has_answered = self
                .peers
                .get(&id)
                .is_some_and(|contact| self.ticks < contact.tick + max_silent_ticks);
            Follower { id, matched, is_alive: matched > 0 && has_answered }
        };
        self.node.follower_match_indexes().into_iter().map(to_follower).collect()
    }
}
