//! Makes the OOM killer end a whole container on cgroup v2, by `memory.oom.group`.
//!
//! Docker's API has no field for that file, and systemd resets it whenever it applies a
//! scope's settings: at the start, in a resize, at `daemon-reload`. So inotify watches the
//! file, and before a start the directory in which the cgroup will appear. runc creates it
//! well before the command runs. If the kernel was faster nevertheless, the agent kills
//! the remaining processes.
//!
//! Left out: systemd's `OOMPolicy=kill`. It needs recent versions of systemd and Docker,
//! and cannot be set for a running container.

use std::collections::{BTreeMap, HashSet};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::process::{Pid, Signal, kill_process};
use tokio::net::unix::pipe::Receiver;
use tokio::sync::Notify;
use tracing::warn;

use crate::runtime::{Container, State, cgroups};

const OOM_GROUP_FILE: &str = "memory.oom.group";
/// Time after which a cgroup that has not appeared is forgotten.
const CONTAINER_START_TIMEOUT: Duration = Duration::from_secs(300);

/// The cgroups of one node's containers.
pub(super) struct OomGroups {
    /// The v2 hierarchy. It stays open, since its path ends with the engine's process.
    root: File,
    inotify: Receiver,
    /// By container id.
    groups: Mutex<BTreeMap<String, WatchedCgroup>>,
    added: Notify,
}

struct WatchedCgroup {
    dir: PathBuf,
    /// OOM kills that need no action.
    kills: u64,
    /// Set until the cgroup appears.
    expected_since: Option<Instant>,
}

impl OomGroups {
    /// Opens the v2 hierarchy at `root`.
    pub(super) fn open(root: &Path) -> io::Result<Arc<Self>> {
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        Ok(Arc::new(Self {
            root: File::open(root)?,
            inotify: Receiver::from_owned_fd_unchecked(inotify)?,
            groups: Mutex::default(),
            added: Notify::new(),
        }))
    }

    /// Announces a start. The container's cgroup will be a sibling of its sandbox's.
    pub(super) fn expect_container(&self, id: &str, sandbox: &Container) {
        if let Some(sibling) = self.cgroup_of(sandbox) {
            let dir = sibling.to_string_lossy().replace(&sandbox.id, id);
            self.add(id, dir.into(), Some(Instant::now()));
        }
    }

    /// Includes a running container.
    pub(super) fn watch_running_container(&self, container: &Container) {
        let is_known = self
            .groups
            .lock()
            .get(&container.id)
            .is_some_and(|known| known.expected_since.is_none());
        if !is_known && let Some(cgroup) = self.cgroup_of(container) {
            self.add(&container.id, cgroup, None);
        }
    }

    /// Keeps the switch on in all cgroups. Returns only if inotify fails.
    pub(super) async fn run(&self) -> io::Error {
        let mut watches = HashSet::new();
        loop {
            let needed = self.ensure_oom_group_everywhere();
            for &watch in watches.difference(&needed) {
                // Only some kernels end the watch with the cgroup.
                let _ = inotify::remove_watch(&self.inotify, watch);
            }
            watches = needed;
            tokio::select! {
                () = self.added.notified() => {}
                ready = self.inotify.readable() => if let Err(error) = ready {
                    return error;
                },
            }
            while self.inotify.try_read(&mut [0; 1024]).is_ok() {}
        }
    }

    fn cgroup_of(&self, container: &Container) -> Option<PathBuf> {
        let State::Running { pid, .. } = container.state else { return None };
        let root = PathBuf::from(format!("/proc/self/fd/{}", self.root.as_raw_fd()));
        cgroups::container_directory(
            &root,
            &cgroups::read_process_cgroups(pid, &container.id)?,
            "",
            &container.id,
        )
    }

    fn add(&self, id: &str, dir: PathBuf, expected_since: Option<Instant>) {
        let mut groups = self.groups.lock();
        // A container that has survived a kill under an earlier agent keeps running.
        let kills = groups.get(id).map_or_else(|| count_oom_kills(&dir), |known| known.kills);
        groups.insert(id.to_owned(), WatchedCgroup { dir, kills, expected_since });
        self.added.notify_one();
    }

    /// Sets all switches and forgets removed cgroups. Returns the watches that are needed.
    fn ensure_oom_group_everywhere(&self) -> HashSet<i32> {
        let mut watches = HashSet::new();
        self.groups.lock().retain(|id, group| {
            // Watched first, so that no change after the check is missed.
            if let Some(parent) = group.expected_since.and(group.dir.parent()) {
                watches.extend(inotify::add_watch(&self.inotify, parent, WatchFlags::CREATE));
            }
            let watch =
                inotify::add_watch(&self.inotify, group.dir.join(OOM_GROUP_FILE), WatchFlags::MODIFY);
            watches.extend(watch);
            match group.ensure_oom_group().and(watch.map_err(io::Error::from)) {
                Ok(_) => group.expected_since = None,
                Err(error) if error.kind() == io::ErrorKind::NotFound || !group.dir.exists() => {
                    return group.expected_since.is_some_and(|since| since.elapsed() < CONTAINER_START_TIMEOUT);
                }
                Err(error) => {
                    warn!(%error, id, "{OOM_GROUP_FILE} not kept; an OOM kill may end only one process");
                    return false;
                }
            }
            true
        });
        watches
    }
}

impl WatchedCgroup {
    /// Turns the switch on, and completes a kill that happened while it was off.
    fn ensure_oom_group(&self) -> io::Result<()> {
        let oom_group_file = self.dir.join(OOM_GROUP_FILE);
        if fs::read_to_string(&oom_group_file)?.trim() == "1" {
            return Ok(());
        }
        fs::write(oom_group_file, "1")?;
        if count_oom_kills(&self.dir) > self.kills {
            let processes = fs::read_to_string(self.dir.join("cgroup.procs"))?;
            for pid in processes.lines().filter_map(|pid| Pid::from_raw(pid.parse().ok()?)) {
                // It may have ended with the first one.
                let _ = kill_process(pid, Signal::KILL);
            }
        }
        Ok(())
    }
}

/// OOM kills in a cgroup, without those in containers that are nested in it.
fn count_oom_kills(dir: &Path) -> u64 {
    let events = fs::read_to_string(dir.join("memory.events.local")).unwrap_or_default();
    events.lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    use skiff_test_needs::scaled;

    use super::*;

    /// Lets a cgroup appear at once with its files.
    fn create_fake_cgroup(root: &Path, kills: u64, processes: &str) {
        let dir = root.join("files");
        let events = format!("oom 9\noom_kill {kills}\n");
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join(OOM_GROUP_FILE), "0\n").unwrap();
        fs::write(dir.join("memory.events.local"), events).unwrap();
        fs::write(dir.join("cgroup.procs"), processes).unwrap();
        std::os::unix::fs::symlink(dir, root.join("c")).unwrap();
    }

    #[tokio::test]
    async fn the_switch_is_set_when_the_cgroup_appears_and_after_each_reset() {
        let root = tempfile::tempdir().unwrap();
        let groups = OomGroups::open(root.path()).unwrap();
        let switch = root.path().join("c").join(OOM_GROUP_FILE);
        groups.add("c", root.path().join("c"), Some(Instant::now()));
        let systemd = async {
            create_fake_cgroup(root.path(), 0, "");
            for _ in 0..3 {
                while fs::read_to_string(&switch).unwrap() != "1" {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
                fs::write(&switch, "0").unwrap();
            }
        };
        tokio::select! {
            biased;
            error = groups.run() => panic!("{error}"),
            done = tokio::time::timeout(scaled(Duration::from_secs(60)), systemd) => done.unwrap(),
        }
        fs::remove_file(root.path().join("c")).unwrap();
        assert!(groups.ensure_oom_group_everywhere().is_empty() && groups.groups.lock().is_empty());
    }

    #[tokio::test]
    async fn an_early_kill_ends_a_new_container_but_no_adopted_one() {
        for (is_new, expected) in [(true, Signal::KILL), (false, Signal::TERM)] {
            let root = tempfile::tempdir().unwrap();
            let groups = OomGroups::open(root.path()).unwrap();
            let mut survivor = Command::new("sleep").arg("600").spawn().unwrap();
            if is_new {
                groups.add("c", root.path().join("c"), Some(Instant::now()));
            }
            create_fake_cgroup(root.path(), 1, &survivor.id().to_string());
            groups.add("c", root.path().join("c"), None);
            groups.ensure_oom_group_everywhere();
            kill_process(Pid::from_child(&survivor), Signal::TERM).unwrap();
            assert_eq!(survivor.wait().unwrap().signal(), Some(expected.as_raw()));
        }
    }
}
