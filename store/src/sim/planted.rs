//! Deliberate bugs, which prove that the simulation's checks work. A test *plants* (enables) one
//! bug, and the checks must find it. Only tests can enable these bugs.

use std::cell::Cell;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PlantedBug {
    /// A write to the log returns before the written data is durable.
    AcknowledgeBeforeSync,
    /// The member's vote is not saved in the log, so a restarted member forgets its vote.
    ForgetVote,
    /// A read returns the member's local state, without first sending a read index query to the
    /// leader. The result may be stale.
    SkipReadIndex,
    /// The watch history drops its oldest event without recording the gap. A watch can then
    /// silently miss that event.
    LoseWatchEvent,
    /// The store's data is saved together with an outdated log position. After a restart, the
    /// member applies some log entries a second time.
    ApplyTwice,
    /// The leader does not detect duplicates. If a follower sends the same writes twice, the leader
    /// appends them to the log twice.
    RepeatForwards,
    /// An interrupted installation of a snapshot is not completed. If a member crashes after it has
    /// saved the leader's snapshot, the next start does not reset the old log.
    HalfSnapshot,
    /// Whenever a learner (a non-voting member) asks, it is wrongly told that it was removed.
    ReportLearnersRemoved,
    /// Raft members ignore the addresses that their peers announce. So they cannot reach a peer
    /// whose address has changed.
    IgnoreAnnouncedAddresses,
    /// A Raft member accepts connections from members of a different cluster.
    AcceptOtherGroups,
    /// The election timeout does not grow when disks or network links are slow.
    FixedTimeout,
    /// A member does not notice that it has started from an old copy of its disk. In that copy it
    /// is the only voter, but it still accepts messages from voters that joined later. A dedicated
    /// test shows this bug, so random runs do not use it.
    FollowUnknownVoters,
}

impl PlantedBug {
    /// The bugs that random runs must find. Each bug is listed with the maximum number of seeds for
    /// finding it.
    pub(super) const ALL: [(PlantedBug, u64); 11] = [
        (PlantedBug::AcknowledgeBeforeSync, 100),
        (PlantedBug::ForgetVote, 2000),
        (PlantedBug::SkipReadIndex, 50),
        (PlantedBug::LoseWatchEvent, 50),
        (PlantedBug::ApplyTwice, 50),
        (PlantedBug::RepeatForwards, 50),
        (PlantedBug::HalfSnapshot, 1000),
        (PlantedBug::ReportLearnersRemoved, 2000),
        (PlantedBug::IgnoreAnnouncedAddresses, 200),
        (PlantedBug::AcceptOtherGroups, 1000),
        (PlantedBug::FixedTimeout, 200),
    ];
}

thread_local! {
    static PLANTED: Cell<Option<PlantedBug>> = const { Cell::new(None) };
}

/// Returns whether `bug` is enabled for the current thread.
pub(crate) fn is_bug_injected(bug: PlantedBug) -> bool {
    PLANTED.get() == Some(bug)
}

/// Turns on one deliberate bug in the store's code, for the current test thread only. `None` turns
/// the bug off again.
pub(crate) fn set_injected_bug(bug: Option<PlantedBug>) {
    PLANTED.set(bug);
}
