//! Reads how much memory the node has. This is the machine's memory, or less if the node runs in a
//! container that has a memory limit.
//!
//! Only a process in a container sees the file `memory.max` at the root of its cgroup hierarchy.

use std::{fs, io};

use super::machine::parse_meminfo_bytes;

/// The memory of this machine or container, in bytes.
pub fn memory_bytes() -> Option<u64> {
    parse_meminfo_bytes(&read_meminfo().ok()?, "MemTotal")
}

/// Returns the node's memory in the format of `/proc/meminfo`, with at least the lines `MemTotal`
/// and `MemAvailable`. A container's memory limit is taken into account.
pub(crate) fn read_meminfo() -> io::Result<String> {
    let machine = fs::read_to_string("/proc/meminfo")?;
    let cgroup = |name| fs::read_to_string(format!("/sys/fs/cgroup/memory.{name}")).ok();
    Ok(meminfo_within_cgroup_limit(&machine, cgroup).unwrap_or(machine))
}

/// Computes the lines `MemTotal` and `MemAvailable` for a cgroup with a memory limit. Returns
/// `None` if the cgroup has no limit.
///
/// `machine` is the text of `/proc/meminfo`, and `cgroup` reads one of the cgroup's `memory.*`
/// files.
fn meminfo_within_cgroup_limit(
    machine: &str,
    cgroup: impl Fn(&'static str) -> Option<String>,
) -> Option<String> {
    let number = |text: &str| text.trim().parse::<u64>().ok();
    let total = number(&cgroup("max")?)?.min(parse_meminfo_bytes(machine, "MemTotal")?);
    let stat = cgroup("stat")?;
    let reclaimable = stat.lines().find_map(|line| number(line.strip_prefix("inactive_file ")?))?;
    let working_set = number(&cgroup("current")?)?.saturating_sub(reclaimable);
    let available =
        total.saturating_sub(working_set).min(parse_meminfo_bytes(machine, "MemAvailable")?);
    Some(format!("MemTotal: {} kB\nMemAvailable: {} kB\n", total >> 10, available >> 10))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tighter_of_machine_and_cgroup_counts() {
        let meminfo_with_max = |max: &str| {
            meminfo_within_cgroup_limit(
                "MemTotal: 16 kB\nMemAvailable: 8 kB\n",
                |name| match name {
                    "max" => Some(max.to_owned()),
                    "current" => Some("3072\n".to_owned()),
                    _ => Some("active_file 9\ninactive_file 1024\n".to_owned()),
                },
            )
        };
        assert_eq!(meminfo_with_max("max\n"), None);
        assert_eq!(meminfo_with_max("4096\n").unwrap(), "MemTotal: 4 kB\nMemAvailable: 2 kB\n");
        assert_eq!(meminfo_with_max("99999\n").unwrap(), "MemTotal: 16 kB\nMemAvailable: 8 kB\n");
    }
}
