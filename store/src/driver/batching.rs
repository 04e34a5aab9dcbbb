//! Lets batches grow while the CPUs are busy.
//!
//! Linux lets a waking thread preempt others. The driver would preempt those that prepare the
//! next writes, and sync the log for every two or three writes. Under `SCHED_BATCH` it waits
//! for its turn instead, and a free CPU still runs it at once.

/// The driver switches to `SCHED_BATCH` after a round with at least this many transactions.
const MIN_TXNS_TO_ENABLE: usize = 4;

/// The driver keeps `SCHED_BATCH` while each round has at least this many transactions.
const MIN_TXNS_TO_KEEP: usize = 2;

/// The scheduling policy of the calling thread.
#[derive(Default)]
pub(crate) struct BatchScheduling {
    is_enabled: bool,
}

impl BatchScheduling {
    /// Follows the size of a round. A lone client does not wait for other programs.
    pub(crate) fn adapt_to_round(&mut self, transactions: usize) {
        let threshold = if self.is_enabled { MIN_TXNS_TO_KEEP } else { MIN_TXNS_TO_ENABLE };
        let should_enable = transactions >= threshold;
        if should_enable == self.is_enabled {
            return;
        }
        self.is_enabled = should_enable;

        let (from, to) = if should_enable {
            (libc::SCHED_OTHER, libc::SCHED_BATCH)
        } else {
            (libc::SCHED_BATCH, libc::SCHED_OTHER)
        };
        // SAFETY: the parameters are plain numbers, for which zero is valid. A failure
        // changes nothing.
        unsafe {
            // Any other policy is the administrator's choice.
            if libc::sched_getscheduler(0) == from {
                libc::sched_setscheduler(0, to, &std::mem::zeroed());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_policy_lasts_from_a_crowded_round_to_a_lone_write() {
        let mut batching = BatchScheduling::default();
        let policies = [3, 4, 2, 1, 2].map(|transactions| {
            batching.adapt_to_round(transactions);
            // SAFETY: takes no pointer.
            unsafe { libc::sched_getscheduler(0) == libc::SCHED_BATCH }
        });
        assert_eq!(policies, [false, true, true, false, false]);
    }
}
