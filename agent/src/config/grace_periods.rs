//! Configures how much time pods get to stop when the machine shuts down, depending on their
//! priority.

use std::time::Duration;

use skiff_api::pod::SYSTEM_CRITICAL;

/// The grace periods for a shutdown of the machine, by pod priority. The pods with the lowest
/// priority are stopped first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GracePeriods {
    /// The grace period for each range of pod priorities, with the lowest priority first.
    ranks: Vec<Rank>,
}

/// One stage of a machine's shutdown: a range of pod priorities, and its grace period. All pods in
/// this range are stopped at the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rank {
    /// The lowest pod priority in this range of priorities. A pod whose priority is below all
    /// ranges is stopped together with the lowest range.
    pub priority: i32,
    /// The time that the pods in this range of priorities get to stop when the machine shuts down.
    pub grace: Duration,
}

/// Reasons why grace periods are invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GraceError {
    /// The grace period for critical pods is longer than the total grace period.
    #[error(
        "the shutdown grace period for critical pods ({critical:?}) cannot be longer than the \
         total grace period ({total:?})"
    )]
    TooMuchForCritical {
        /// The total grace period for all pods.
        total: Duration,
        /// The part of the total grace period that is reserved for critical pods.
        critical: Duration,
    },
    /// This priority was given more than one grace period.
    #[error("priority {0} has two grace periods")]
    Twice(i32),
}

impl GracePeriods {
    /// Divides the shutdown's grace period `total` between two groups of pods. The last part, of
    /// length `critical`, is for pods with a priority of 2000000000 or more. The rest is for all
    /// other pods.
    pub fn new(total: Duration, critical: Duration) -> Result<Self, GraceError> {
        let others = total
            .checked_sub(critical)
            .ok_or(GraceError::TooMuchForCritical { total, critical })?;
        Self::by_priority([
            Rank { priority: 0, grace: others },
            Rank { priority: SYSTEM_CRITICAL, grace: critical },
        ])
    }

    /// Creates the shutdown's grace periods from a list. Each item has a pod priority and its grace
    /// period. Fails if two items have the same priority.
    pub fn by_priority(ranks: impl IntoIterator<Item = Rank>) -> Result<Self, GraceError> {
        let mut ranks: Vec<_> = ranks.into_iter().collect();
        ranks.sort_by_key(|rank| rank.priority);
        match ranks.windows(2).find(|pair| pair[0].priority == pair[1].priority) {
            Some(pair) => Err(GraceError::Twice(pair[0].priority)),
            None => Ok(Self { ranks }),
        }
    }

    /// Returns each range of pod priorities with its shutdown grace period. The lowest priority
    /// comes first.
    pub fn ranks(&self) -> &[Rank] {
        &self.ranks
    }

    /// Returns the total time that pods get to stop when the machine shuts down. This is the sum of
    /// the grace periods of all priorities.
    pub fn total(&self) -> Duration {
        self.ranks.iter().map(|rank| rank.grace).sum()
    }

    /// Whether graceful shutdown is disabled.
    pub fn is_off(&self) -> bool {
        self.total().is_zero()
    }

    /// Returns a copy whose grace periods add up to at most `limit`. The pods with the lowest
    /// priority lose time first, so that important pods keep their time.
    pub(crate) fn shortened_to(&self, limit: Duration) -> Self {
        let mut remaining = limit;
        let mut ranks = self.ranks.clone();
        for rank in ranks.iter_mut().rev() {
            rank.grace = rank.grace.min(remaining);
            remaining = remaining.saturating_sub(rank.grace);
        }
        Self { ranks }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    #[test]
    fn a_shorter_total_takes_time_from_the_lowest_priorities() {
        let all = GracePeriods::new(seconds(30), seconds(10)).unwrap();
        let cases = [(40, (20, 10)), (30, (20, 10)), (15, (5, 10)), (10, (0, 10)), (3, (0, 3))];
        for (limit, (others, critical)) in cases {
            let expected = GracePeriods::new(seconds(others + critical), seconds(critical));
            assert_eq!(Ok(all.shortened_to(seconds(limit))), expected, "{limit}");
        }
    }

    #[test]
    fn invalid_periods_are_refused() {
        let total = seconds(5);
        let critical = seconds(6);
        let error = GracePeriods::new(total, critical).unwrap_err();
        assert_eq!(error, GraceError::TooMuchForCritical { total, critical });
        let rank = |priority| Rank { priority, grace: total };
        assert_eq!(
            GracePeriods::by_priority([rank(1), rank(0), rank(1)]),
            Err(GraceError::Twice(1))
        );
        assert!(GracePeriods::default().is_off());
        assert!(GracePeriods::new(seconds(0), seconds(0)).unwrap().is_off());
        assert!(!GracePeriods::new(seconds(1), seconds(1)).unwrap().is_off());
    }
}
