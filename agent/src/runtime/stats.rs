//! Reads a container's resource use from its cgroup, v1 or v2.
//!
//! Docker's own statistics include the network. They fail as a whole for a container that
//! joins a sandbox whose network Docker has not set up.

use std::fs::read_to_string;
use std::path::Path;

use jiff::Timestamp;

use super::{Stats, cgroups, daemon};

/// Counters of container `id`, whose first process is `pid`; `None` if it has ended. Blocks.
pub(super) fn of_container(socket: &Path, pid: i32, id: &str) -> Option<Stats> {
    let cgroups = cgroups::of_process(pid, id)?;
    let below = |root: &str| read(Path::new(&format!("{root}/sys/fs/cgroup")), &cgroups, id);
    // An agent with a `/sys` of its own, as under `ip netns exec`, sees no cgroups there.
    below("").or_else(|| below(&format!("/proc/{}/root", daemon::process(socket)?)))
}

/// `cgroups` is the text of `/proc/PID/cgroup`. Without the memory or pids controller the
/// processes are asked, or eviction would pick pods by name.
fn read(mounts: &Path, cgroups: &str, id: &str) -> Option<Stats> {
    let text = |controller: &str, file: &str| {
        let of = |controller| cgroups::directory(mounts, cgroups, controller, id);
        read_to_string(of(controller).or_else(|| of(""))?.join(file)).ok()
    };
    let number = |controller, file| text(controller, file)?.trim().parse::<u64>().ok();
    let sum = |file, key| sum_of(&text("cpuacct", "cgroup.procs").unwrap_or_default(), file, key);
    let usage = number("memory", "memory.current")
        .or_else(|| number("memory", "memory.usage_in_bytes"))
        // The proportional set size counts shared pages once.
        .unwrap_or_else(|| sum("smaps_rollup", "Pss:") << 10);
    let memory = text("memory", "memory.stat").unwrap_or_default();
    let detail = |v1, v2| field(&memory, v1).or_else(|| field(&memory, v2)).unwrap_or_default();
    Some(Stats {
        // The working set: memory that cannot be reclaimed without writing to disk.
        memory_bytes: usage.saturating_sub(detail("total_inactive_file", "inactive_file")),
        memory_usage_bytes: usage,
        memory_rss_bytes: detail("total_rss", "anon"),
        memory_cache_bytes: detail("total_cache", "file"),
        processes: number("pids", "pids.current").unwrap_or_else(|| sum("status", "Threads:")),
        // Read last: it also shows that the cgroup existed for the other counters.
        cpu_nanos: number("cpuacct", "cpuacct.usage")
            .or_else(|| field(&text("", "cpu.stat")?, "usage_usec")?.checked_mul(1000))?,
        at: Timestamp::now(),
    })
}

/// Adds up one value of `/proc/PID/FILE` for the processes that still exist.
fn sum_of(pids: &str, file: &str, key: &str) -> u64 {
    let number = |pid| {
        let text = read_to_string(format!("/proc/{pid}/{file}")).ok()?;
        let rest = text.lines().find_map(|line| line.strip_prefix(key))?;
        rest.split_whitespace().next()?.parse::<u64>().ok()
    };
    pids.lines().filter_map(number).sum()
}

fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_comes_from_processes_without_controllers() {
        let mounts = tempfile::tempdir().unwrap();
        let dir = mounts.path().join("c1");
        std::fs::create_dir(&dir).unwrap();
        std::fs::write(dir.join("cpu.stat"), "usage_usec 7").unwrap();
        std::fs::write(dir.join("cgroup.procs"), format!("0\n{}\n", std::process::id())).unwrap();
        let found = read(mounts.path(), "0::/c1", "c1").unwrap();
        assert!(found.memory_bytes > 1 << 18 && found.processes > 0, "{found:?}");
    }

    #[test]
    fn both_cgroup_versions_give_the_same_counters() {
        let mounts = tempfile::tempdir().unwrap();
        let v1 = "inactive_file 1\ntotal_cache 40\ntotal_rss 50\ntotal_inactive_file 30\n";
        for (file, text) in [
            ("cpuacct/pod/c1/cpuacct.usage", "7000\n"),
            ("memory/pod/c1/memory.usage_in_bytes", "100\n"),
            ("memory/pod/c1/memory.stat", v1),
            ("pids/pod/c1/pids.current", "3\n"),
            ("pod/docker-c1.scope/cpu.stat", "usage_usec 7\nuser_usec 5\n"),
            ("pod/docker-c1.scope/memory.current", "100\n"),
            (
                "pod/docker-c1.scope/memory.stat",
                "anon 50\nfile_dirty 1\nfile 40\ninactive_file 30\n",
            ),
            ("pod/docker-c1.scope/pids.current", "3\n"),
        ] {
            let path = mounts.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        let all = Some([7000, 70, 50, 40, 3]);
        for (cgroups, expected) in [
            ("3:pids:/pod/c1\n2:cpu,cpuacct:/pod/c1\n1:memory:/pod/c1\n0::/pod/c1\n", all),
            ("2:cpuacct:/outer/pod/c1\n", Some([7000, 0, 0, 0, 0])),
            ("0::/pod/docker-c1.scope\n", all),
            ("0::/../pod/docker-c1.scope/init.scope\n", all),
            ("0::/pod/docker-c2.scope\n", None),
            ("0::/removed/c1\n", None),
        ] {
            let found = read(mounts.path(), cgroups, "c1").map(|read| {
                let (rss, cache) = (read.memory_rss_bytes, read.memory_cache_bytes);
                [read.cpu_nanos, read.memory_bytes, rss, cache, read.processes]
            });
            assert_eq!(found, expected, "{cgroups}");
        }
    }
}
