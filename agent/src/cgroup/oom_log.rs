//! Finds OOM kills of containers in the kernel's log.
//!
//! Docker misses an OOM kill if systemd removes the empty cgroup before containerd has read the
//! cgroup's counters. The agent reads the log only when a container was terminated by SIGKILL.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::Path;

use rustix::fs::{Mode, OFlags};

/// Maximum number of OOM kills that are remembered. Older kills are dropped.
const MAX_REMEMBERED_KILLS: usize = 256;

/// A reader of the kernel's log that remembers the OOM kills that it has read so far.
pub(super) struct OomLog {
    log: BufReader<File>,
    /// The names of the cgroups in which processes were killed, newest first.
    kills: VecDeque<String>,
}

impl OomLog {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let log = rustix::fs::open(path, OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?;
        Ok(Self { log: BufReader::new(log.into()), kills: VecDeque::new() })
    }

    /// Returns whether the kernel's OOM killer has killed a process of the container `id`.
    pub(super) fn was_oom_killed(&mut self, id: &str) -> bool {
        for line in (&mut self.log).lines() {
            match line {
                Ok(line) => {
                    if let Some(cgroup) = parse_killed_cgroup(&line) {
                        self.kills.push_front(cgroup.to_owned());
                        self.kills.truncate(MAX_REMEMBERED_KILLS);
                    }
                }
                // `BrokenPipe` only means that the kernel has overwritten unread records, so
                // continue after it. Stop at any other error.
                Err(error) if error.kind() != io::ErrorKind::BrokenPipe => break,
                Err(_) => {}
            }
        }
        self.kills.iter().any(|name| name.contains(id))
    }
}

/// Returns the name of the affected cgroup if `line` reports an OOM kill.
///
/// Only the last part of the cgroup's path is returned, so that a kill in a nested cgroup does not
/// count for the container. The kernel has two forms of report. The report for a single process is
/// rate-limited. The report for a whole group is not.
fn parse_killed_cgroup(line: &str) -> Option<&str> {
    let (cgroup, _) = match line.split_once(",task_memcg=") {
        Some((_, rest)) => rest.split_once(",task=")?,
        None => line.split_once(" are going to be killed due to memory.oom.group")?,
    };
    cgroup.rsplit('/').next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_kills_of_a_containers_own_cgroup_count() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let kill = |cgroup| {
            format!(
                "6,1,2,-;Tasks in {cgroup} are going to be killed due to memory.oom.group set\n"
            )
        };
        let single = "6,1,2,-;oom-kill:cpuset=c3,task_memcg=/docker/c4,task=a/c3,pid=7,uid=0\n";
        let lines = [
            kill("/a.slice/docker-c1.scope"),
            kill("/docker/c2/inner"),
            single.into(),
            "/docker/c3".into(),
        ];
        std::fs::write(&file, lines.concat()).unwrap();
        let mut log = OomLog::open(file.path()).unwrap();
        assert_eq!(
            ["c3", "c2", "c1", "c4"].map(|id| log.was_oom_killed(id)),
            [false, false, true, true]
        );
    }
}
