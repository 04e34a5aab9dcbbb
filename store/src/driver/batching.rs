//! Changes the Linux scheduling policy of the store's writer thread, so that more writes share one
//! disk sync while the CPUs are busy.
//!
//! Normally, Linux lets a thread that wakes up preempt other threads. The writer thread would then
//! preempt the threads that prepare the next writes, and would sync the log after every two or
//! three writes. With the policy `SCHED_BATCH`, the writer thread waits for a CPU instead, so more
//! writes collect in its queue. If a CPU is free, the thread still runs immediately.

/// The store's writer thread switches to Linux's scheduling policy `SCHED_BATCH` when its queue has
/// at least this many transactions at once.
const MIN_TXNS_TO_ENABLE: usize = 4;

/// With Linux's scheduling policy `SCHED_BATCH`, the store's writer thread does not preempt other
/// threads. The thread keeps that policy while it finds at least this many transactions in its
/// queue each time.
const MIN_TXNS_TO_KEEP: usize = 2;

/// Switches the calling thread between the normal scheduling policy and `SCHED_BATCH`.
#[derive(Default)]
pub(crate) struct ThreadSchedulingPolicy {
    is_enabled: bool,
}

impl ThreadSchedulingPolicy {
    /// Chooses how Linux schedules the calling thread, based on the number of transactions that
    /// were queued at the same time. Many transactions select `SCHED_BATCH`. A single client gets
    /// the normal policy, so that its writes do not wait for other processes.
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
            // Switch only if the thread has the expected policy `from`. Otherwise an administrator
            // has chosen the policy, so keep it.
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
