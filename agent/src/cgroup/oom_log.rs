//! Finds OOM kills of containers in the kernel's log.
//!
//! Docker misses such a kill if systemd removes the empty cgroup before containerd has
//! read its counters. The log is read only when a container has ended by SIGKILL.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::Path;

use rustix::fs::{Mode, OFlags};

/// Number of kills that are remembered; older ones are dropped.
const MAX_REMEMBERED_KILLS: usize = 256;

/// The kernel's log, as far as it is read.
pub(super) struct OomLog {
    log: BufReader<File>,
    /// Names of the victims' cgroups, newest first.
    kills: VecDeque<String>,
}

impl OomLog {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let log = rustix::fs::open(path, OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?;
        Ok(Self { log: BufReader::new(log.into()), kills: VecDeque::new() })
    }

    /// Whether the kernel has killed a process of this container.
    pub(super) fn was_oom_killed(&mut self, id: &str) -> bool {
        for line in (&mut self.log).lines() {
            match line {
                Ok(line) => {
                    if let Some(cgroup) = parse_killed_cgroup(&line) {
                        self.kills.push_front(cgroup.to_owned());
                        self.kills.truncate(MAX_REMEMBERED_KILLS);
                    }
                }
                // A broken pipe only reports that records were overwritten.
                Err(error) if error.kind() != io::ErrorKind::BrokenPipe => break,
                Err(_) => {}
            }
        }
        self.kills.iter().any(|name| name.contains(id))
    }
}

/// The name of the cgroup in a report of a kill, without its parents: nested cgroups do not
/// count. The kernel limits the rate of reports of single processes, but not of groups.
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
