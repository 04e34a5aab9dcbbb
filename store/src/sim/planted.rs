//! Deliberate bugs that the checks of the simulation must find. Only tests can
//! enable them.

use std::cell::Cell;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Bug {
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

impl Bug {
    /// The bugs for random runs, and the number of seeds within which it must be found.
    pub(super) const ALL: [(Bug, u64); 11] = [
        (Bug::AcknowledgeBeforeSync, 100),
        (Bug::ForgetVote, 2000),
        (Bug::SkipReadIndex, 50),
        (Bug::LoseWatchEvent, 50),
        (Bug::ApplyTwice, 50),
        (Bug::RepeatForwards, 50),
        (Bug::HalfSnapshot, 1000),
        (Bug::ReportLearnersRemoved, 2000),
        (Bug::IgnoreAnnouncedAddresses, 200),
        (Bug::AcceptOtherGroups, 1000),
        (Bug::FixedTimeout, 200),
    ];
}

thread_local! {
    static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) };
}

/// Whether the current thread runs with the bug.
pub(crate) fn is_planted(fault: Bug) -> bool {
    PLANTED.get() == Some(fault)
}

/// Enables a bug, or none, for the current thread.
pub(crate) fn plant(fault: Option<Bug>) {
    PLANTED.set(fault);
}
