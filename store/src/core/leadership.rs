//! Reacts to elections, and decides how long requests wait for a leader.
//!
//! A request that was sent to the old leader may never be answered. And no request can succeed
//! while the group has no leader. So a member sends its open requests again when the leader
//! changes. It fails them early if no leader is elected for a long time. It also counts the failed
//! elections, because each of them lengthens the election timeout (see `timing`).

use super::{RaftMemberCore, TICK, timing};
use crate::log::LogStore;

/// After this many election timeouts without a leader, requests fail immediately. The clients can
/// then try another member, which may know a leader.
const LEADERLESS_TIMEOUTS: u64 = 3;

impl<L: LogStore> RaftMemberCore<L> {
    /// Publishes a change of the term or the leader, and sends the open requests to the new leader.
    pub(super) fn handle_leadership_change(&mut self) {
        if self.has_applied_current_term() {
            self.election.recent_elections = 0;
        }

        // If the Raft term or the leader has changed, tell the tasks that watch `leadership_tx`.
        let previous = self.election.leadership;
        let current = self.node.leadership();
        if current == previous {
            return;
        }
        self.election.leadership = current;
        self.shared.leadership_tx.send_replace(current);

        // Remember the time at which this member lost its leader, or clear that time if a leader is
        // known.
        if current.leader.is_some() {
            self.election.leaderless_since = None;
        } else if previous.leader.is_some() {
            self.election.leaderless_since = Some(self.clock.ticks);
        }

        // A new term without a leader means that an election has begun. Term 0 is only the
        // initial value, so leaving it does not count.
        let term_changed = previous.term != current.term;
        if term_changed && previous.term != 0 && current.leader.is_none() {
            self.record_election_start();
        }

        // The previous leader may never answer the open requests, so retry them.
        if term_changed || previous.leader != current.leader {
            self.retry_proposals();
            self.retry_reads();
        }

        // Only a leader offers snapshots.
        if !self.node.is_raft_leader() {
            self.snapshots.outgoing.clear();
        }
    }

    /// Records that a new leader election has begun, because repeated failed elections lengthen the
    /// election timeout. Logs a warning if several elections in a row have failed.
    fn record_election_start(&mut self) {
        self.election.recent_elections += 1;
        if self.failed_elections() > 1 {
            let timeout = TICK * self.election_timeout() as u32;
            tracing::warn!(
                ?timeout,
                "leader elections fail repeatedly; a master's disk or network may be slow"
            );
        }
    }

    /// Returns the number of elections before the current one that did not lead to a committed
    /// entry. A member without a quorum starts no new term, so this number does not grow while
    /// the other members are down.
    fn failed_elections(&self) -> u64 {
        self.election.recent_elections.saturating_sub(1)
    }

    /// Returns whether this member has applied a log entry of the current term. Such an entry
    /// proves that the term's election has succeeded.
    pub(super) fn has_applied_current_term(&self) -> bool {
        self.applied.position.term == self.node.term()
    }

    /// Returns whether the group has had no leader for so long that requests should stop waiting.
    pub(super) fn is_leaderless_too_long(&self) -> bool {
        let max_wait_ticks = LEADERLESS_TIMEOUTS * self.election_timeout();
        self.election
            .leaderless_since
            .is_some_and(|since| self.clock.ticks >= since + max_wait_ticks)
    }

    /// Returns the current election timeout, in ticks.
    pub(super) fn election_timeout(&self) -> u64 {
        #[cfg(test)]
        if crate::sim::planted::is_bug_injected(crate::sim::planted::PlantedBug::FixedTimeout) {
            return timing::ticks_of(timing::DEFAULT_ELECTION_TIMEOUT);
        }
        self.clock.timing.timeout(self.clock.ticks, self.failed_elections())
    }

    /// Returns the tick at which a request that arrives now will time out.
    pub(super) fn request_deadline(&self) -> u64 {
        self.clock.ticks
            + timing::request_timeout(self.clock.request_timeout_ticks, self.election_timeout())
    }
}
