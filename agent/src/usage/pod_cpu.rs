//! Keeps a pod's CPU time from falling when one of its containers ends.
//!
//! Most pods have no cgroup of their own, and a container's cgroup goes with it. So the total
//! grows by the difference between readings. It lacks a container's time after its last reading.

use std::collections::HashMap;

use jiff::Timestamp;

use super::ContainerUsage;

/// The CPU time of one pod.
#[derive(Default)]
pub(super) struct PodCpu {
    pub(super) total_nanos: u64,
    /// Start time and last reading, by container name.
    last: HashMap<String, (Timestamp, u64)>,
}

impl PodCpu {
    /// Takes in a reading. Those of concurrent requests may come out of order.
    pub(super) fn add_reading(&mut self, usage: &ContainerUsage) {
        let (started, counted) = self.last.entry(usage.name.clone()).or_default();
        if usage.started < *started {
            return;
        }
        if *started != usage.started {
            *started = usage.started;
            *counted = 0;
        }
        let increase = usage.stats.cpu_nanos.saturating_sub(*counted);
        *counted += increase;
        self.total_nanos += increase;
    }
}
