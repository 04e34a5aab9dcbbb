//! Deliberate bugs that the checks of the simulation must find. Only tests can
//! enable them.

use std::cell::Cell;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PlantedBug {
    /// A write to the log returns before it is durable.
    AcknowledgeBeforeSync,
    /// The log does not keep the vote.
    ForgetVote,
    /// Reads return the member's own state without a read index query.
    SkipReadIndex,
    /// The history drops an event without moving its start.
    LoseWatchEvent,
    /// The saved state is newer than the entry that it names.
    ApplyTwice,
    /// A forwarded batch that arrives twice is proposed twice.
    RepeatForwards,
    /// A crash between a received snapshot and the log's reset is not repaired.
    HalfSnapshot,
    /// Learners that ask whether they were removed are told so.
    ReportLearnersRemoved,
    /// Members do not note the addresses that peers announce.
    IgnoreAnnouncedAddresses,
    /// Members accept peers that belong to another group.
    AcceptOtherGroups,
    /// The election time-out does not follow slow disks and links.
    FixedTimeout,
    /// An earlier copy of a sole voter takes the messages of later voters. A fixed run shows it.
    FollowUnknownVoters,
}

impl PlantedBug {
    /// The bugs for random runs, and the number of seeds within which it must be found.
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

/// Whether the current thread runs with the bug.
pub(crate) fn is_planted(bug: PlantedBug) -> bool {
    PLANTED.get() == Some(bug)
}

/// Enables a bug, or none, for the current thread.
pub(crate) fn set_planted_bug(bug: Option<PlantedBug>) {
    PLANTED.set(bug);
}
