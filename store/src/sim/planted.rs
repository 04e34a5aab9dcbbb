//! Deliberate bugs that prove that the checks of the simulation work. A test *plants* (enables) one
//! bug, and the checks must find it. Only tests can enable these bugs.

use std::cell::Cell;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PlantedBug {
    /// A write to the log returns before the written data is durable.
    AcknowledgeBeforeSync,
    /// The member's vote is not saved in the log, so a restarted member forgets its vote.
    ForgetVote,
    /// A read returns the member's local state without first sending a read index query to the
    /// leader, so the result may be stale.
    SkipReadIndex,
    /// The history of events drops its oldest event, but still claims to be complete from that
    /// event on.
    LoseWatchEvent,
    /// The saved state contains newer entries than its recorded log position says, so a restarted
    /// member applies these entries twice.
    ApplyTwice,
    /// A forwarded batch that arrives twice is proposed twice.
    RepeatForwards,
    /// If a member crashes after it has saved a received snapshot, but before it has reset its log,
    /// the next start does not reset the log.
    HalfSnapshot,
    /// A learner that asks whether it was removed is told that it was, even if it is still a
    /// member.
    ReportLearnersRemoved,
    /// Members ignore the addresses that their peers announce.
    IgnoreAnnouncedAddresses,
    /// Members accept peers that belong to another group.
    AcceptOtherGroups,
    /// The election timeout does not grow when disks or network links are slow.
    FixedTimeout,
    /// A member that starts from an earlier copy of its disk, in which it was the only voter,
    /// accepts messages from voters that joined later. A dedicated test shows this bug, so random
    /// runs do not use it.
    FollowUnknownVoters,
}

impl PlantedBug {
    /// The bugs that random runs must find. Each bug is listed with the number of seeds within
    /// which it must be found.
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

/// Enables one deliberate bug for the current thread. `None` disables the current bug.
pub(crate) fn set_injected_bug(bug: Option<PlantedBug>) {
    PLANTED.set(bug);
}
