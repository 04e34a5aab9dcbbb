//! Keeps a pod's CPU time from falling when one of its containers ends.
//!
//! Most pods have no cgroup of their own, and a container's cgroup goes with it. So the total
//! grows by the difference between readings. It lacks a container's time after its last reading.

use std::collections::HashMap;

use jiff::Timestamp;

use super::ContainerUse;

/// The CPU time of one pod.
#[derive(Default)]
pub(super) struct PodCpu {
    pub(super) total_nanos: u64,
    /// Start time and last reading, by container name.
    last: HashMap<String, (Timestamp, u64)>,
}

impl PodCpu {
    /// Takes in a reading. Those of concurrent requests may come out of order.
    pub(super) fn add(&mut self, one: &ContainerUse) {
        let (started, counted) = self.last.entry(one.name.clone()).or_default();
        if one.started < *started {
            return;
        }
        if *started != one.started {
            (*started, *counted) = (one.started, 0);
        }
        let more = one.stats.cpu_nanos.saturating_sub(*counted);
        *counted += more;
        self.total_nanos += more;
    }
}
