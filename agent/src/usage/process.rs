//! Reads the CPU time and the memory of one process from `/proc`.
//!
//! `/stats/summary` reports what the node's own programs use, under `systemContainers`. The kubelet
//! reads their cgroups. But the agent and Docker may share a cgroup with other programs, for
//! example if they were started from a shell. So Skiff measures their processes instead.

use std::fs::read_to_string;
use std::time::Duration;

use jiff::Timestamp;
use skiff_util::clock::{later, signed};

use super::node::TICK_NANOS;
use crate::node::parse_meminfo_bytes;

/// The usage counters of one process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ProcessUsage {
    /// The time between the machine's boot and the start of the process.
    pub(super) started_after_boot: Duration,
    pub(super) cpu_nanos: u64,
    /// All memory of the process that is in RAM, including the program's file.
    pub(super) resident_bytes: u64,
    /// The anonymous memory, which no file backs.
    pub(super) rss_bytes: Option<u64>,
    pub(super) swap_bytes: Option<u64>,
    pub(super) page_faults: u64,
    pub(super) major_page_faults: u64,
}

impl ProcessUsage {
    /// Reads the counters of the process `pid`. Returns `None` if there is no such process.
    pub(super) fn read(pid: u32) -> Option<Self> {
        let stat = read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let status = read_to_string(format!("/proc/{pid}/status")).ok()?;
        Self::parse(&stat, &status)
    }

    fn parse(stat: &str, status: &str) -> Option<Self> {
        // The second field is the program's name, which may contain spaces. The closure takes the
        // number that the manual page proc_pid_stat(5) gives to a field after that name.
        let (_, after_name) = stat.rsplit_once(')')?;
        let field = |number: usize| after_name.split_whitespace().nth(number - 3)?.parse().ok();
        let minor_page_faults: u64 = field(10)?;
        let major_page_faults = field(12)?;
        let user_ticks = field(14)?;
        let system_ticks = field(15)?;
        let start_ticks = field(22)?;
        Some(Self {
            started_after_boot: Duration::from_nanos(start_ticks * TICK_NANOS),
            cpu_nanos: (user_ticks + system_ticks) * TICK_NANOS,
            resident_bytes: parse_meminfo_bytes(status, "VmRSS")?,
            rss_bytes: parse_meminfo_bytes(status, "RssAnon"),
            swap_bytes: parse_meminfo_bytes(status, "VmSwap"),
            page_faults: minor_page_faults + major_page_faults,
            major_page_faults,
        })
    }

    /// Returns the time at which the process started, on a machine that booted at `booted_at`.
    pub(super) fn started_at(&self, booted_at: Timestamp) -> Timestamp {
        later(booted_at, signed(self.started_after_boot))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_with_spaces_does_not_shift_the_fields() {
        let stat = "7 (a) b) S 1 7 7 0 -1 0 100 0 5 0 30 20 0 0 20 0 4 0 250 0";
        let status = "VmRSS:\t  8 kB\nRssAnon:\t  3 kB\n";
        let expected = ProcessUsage {
            started_after_boot: Duration::from_millis(2500),
            cpu_nanos: 500_000_000,
            resident_bytes: 8 << 10,
            rss_bytes: Some(3 << 10),
            swap_bytes: None,
            page_faults: 105,
            major_page_faults: 5,
        };
        assert_eq!(ProcessUsage::parse(stat, status), Some(expected));
    }
}
