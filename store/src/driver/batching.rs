//! Changes the Linux scheduling policy of the driver's thread, so that batches grow while the CPUs
//! are busy.
//!
//! Normally, Linux lets a thread that wakes up preempt other threads. The driver would then preempt
//! the threads that prepare the next writes, and would sync the log after every two or three
//! writes. With the policy `SCHED_BATCH`, the driver waits for a CPU instead, so more writes
//! collect in its queue. If a CPU is free, the driver still runs immediately.

/// The driver switches to `SCHED_BATCH` after a round with at least this many transactions.
const MIN_TXNS_TO_ENABLE: usize = 4;

/// The driver keeps `SCHED_BATCH` while each round has at least this many transactions.
const MIN_TXNS_TO_KEEP: usize = 2;

/// Switches the calling thread between the normal scheduling policy and `SCHED_BATCH`.
#[derive(Default)]
pub(crate) struct ThreadSchedulingPolicy {
    is_enabled: bool,
}

impl ThreadSchedulingPolicy {
    /// Chooses the scheduling policy from the number of transactions in a round. A single client
    /// gets the normal policy, so that its writes do not wait for other processes.
    pub(crate) fn adapt_to_write_load(&mut self, transactions: usize) {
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
        // SAFETY: `sched_param` contains only integers, so a zeroed value is valid. If a call
        // fails, the policy does not change.
        unsafe {
            // If the thread has any other policy, an administrator has chosen it, so keep it.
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
        let mut batching = ThreadSchedulingPolicy::default();
        let policies = [3, 4, 2, 1, 2].map(|transactions| {
            batching.adapt_to_write_load(transactions);
            // SAFETY: `sched_getscheduler` takes no pointer.
            unsafe { libc::sched_getscheduler(0) == libc::SCHED_BATCH }
        });
        assert_eq!(policies, [false, true, true, false, false]);
    }
}
