//! Makes the OOM killer kill all processes of a container together, by setting `memory.oom.group`
//! on cgroup v2.
//!
//! Docker's API has no field for this file. systemd also resets the file whenever it applies a
//! scope's settings: at the start, in a resize, and at `daemon-reload`. Therefore the agent watches
//! the file with inotify, and sets it again after each reset.
//!
//! Before a container starts, the agent watches the directory in which the container's cgroup will
//! appear. runc creates the cgroup well before the container's command runs. If an OOM kill still
//! happens before the file is set, the agent kills the remaining processes.
//!
//! Left out: systemd's `OOMPolicy=kill`. It needs recent versions of systemd and Docker, and cannot
//! be set for a running container.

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
/// The timeout for a starting container's cgroup to appear. After this time, the agent stops
/// waiting.
const CONTAINER_START_TIMEOUT: Duration = Duration::from_secs(300);

/// Keeps `memory.oom.group` set in the cgroups of this node's containers.
pub(super) struct OomGroups {
    /// The root directory of cgroup v2, as the Docker daemon sees it. The directory is kept open,
    /// because its path begins with `/proc/<Docker's PID>/root` and stops working when Docker
    /// exits.
    root: File,
    inotify: Receiver,
    /// The watched cgroups, by container ID.
    groups: Mutex<BTreeMap<String, WatchedCgroup>>,
    added: Notify,
}

struct WatchedCgroup {
    dir: PathBuf,
    /// The cgroup's number of OOM kills when the agent started to watch it. Only later kills need
    /// an action.
    kills: u64,
    /// The time when the agent began to wait for a starting container's cgroup. It becomes `None`
    /// once the cgroup exists.
    expected_since: Option<Instant>,
}

impl OomGroups {
    /// Opens the root directory of cgroup v2 at `root`, and prepares to watch containers' cgroups
    /// with inotify.
    pub(super) fn open(root: &Path) -> io::Result<Arc<Self>> {
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        Ok(Arc::new(Self {
            root: File::open(root)?,
            inotify: Receiver::from_owned_fd_unchecked(inotify)?,
            groups: Mutex::default(),
            added: Notify::new(),
        }))
    }

    /// Starts to watch for the cgroup of the container `id`, which is about to start. The agent can
    /// then set `memory.oom.group` as soon as the cgroup is created. The cgroup will be in the same
    /// directory as the sandbox's cgroup.
    pub(super) fn watch_starting_container(&self, id: &str, sandbox: &Container) {
        if let Some(sibling) = self.cgroup_of(sandbox) {
            let dir = sibling.to_string_lossy().replace(&sandbox.id, id);
            self.add(id, dir.into(), Some(Instant::now()));
        }
    }

    /// Starts to watch the cgroup of a running container, unless it is already watched.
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

    /// Keeps `memory.oom.group` set in all watched cgroups. Returns only if inotify fails.
    pub(super) async fn run(&self) -> io::Error {
        let mut watches = HashSet::new();
        loop {
            let needed = self.configure_all_watched_cgroups();
            for &watch in watches.difference(&needed) {
                // Remove the watch explicitly, because only some kernels remove it together with
                // the cgroup.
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
        // Ignore earlier OOM kills. A container may have survived one under an earlier agent, and
        // should keep running.
        let kills = groups.get(id).map_or_else(|| count_oom_kills(&dir), |known| known.kills);
        groups.insert(id.to_owned(), WatchedCgroup { dir, kills, expected_since });
        self.added.notify_one();
    }

    /// Sets `memory.oom.group` in all watched cgroups, and forgets the cgroups that were removed.
    /// Returns the inotify watches that are still needed.
    fn configure_all_watched_cgroups(&self) -> HashSet<i32> {
        let mut watches = HashSet::new();
        self.groups.lock().retain(|id, group| {
            // Add the watches before checking the file, so that no change after the check is
            // missed.
            if let Some(parent) = group.expected_since.and(group.dir.parent()) {
                watches.extend(inotify::add_watch(&self.inotify, parent, WatchFlags::CREATE));
            }
            let watch = inotify::add_watch(
                &self.inotify,
                group.dir.join(OOM_GROUP_FILE),
                WatchFlags::MODIFY,
            );
            watches.extend(watch);
            match group.ensure_oom_group().and(watch.map_err(io::Error::from)) {
                Ok(_) => group.expected_since = None,
                Err(error) if error.kind() == io::ErrorKind::NotFound || !group.dir.exists() => {
                    return group
                        .expected_since
                        .is_some_and(|since| since.elapsed() < CONTAINER_START_TIMEOUT);
                }
                Err(error) => {
                    warn!(
                        %error,
                        id,
                        "cannot keep {OOM_GROUP_FILE} set to 1 in the container's cgroup; an \
                         OOM kill may stop only one process instead of the whole container"
                    );
                    return false;
                }
            }
            true
        });
        watches
    }
}

impl WatchedCgroup {
    /// Sets `memory.oom.group` to 1. If an OOM kill happened while it was 0, kills the container's
    /// remaining processes.
    fn ensure_oom_group(&self) -> io::Result<()> {
        let oom_group_file = self.dir.join(OOM_GROUP_FILE);
        if fs::read_to_string(&oom_group_file)?.trim() == "1" {
            return Ok(());
        }
        fs::write(oom_group_file, "1")?;
        if count_oom_kills(&self.dir) > self.kills {
            let processes = fs::read_to_string(self.dir.join("cgroup.procs"))?;
            for pid in processes.lines().filter_map(|pid| Pid::from_raw(pid.parse().ok()?)) {
                // Ignore errors, because this process may have exited when an earlier one was
                // killed.
                let _ = kill_process(pid, Signal::KILL);
            }
        }
        Ok(())
    }
}

/// Returns the number of OOM kills in the cgroup `dir`, not counting kills in nested cgroups.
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

    /// Creates a fake cgroup `c` atomically, so that it appears with all of its files.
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
        assert!(
            groups.configure_all_watched_cgroups().is_empty() && groups.groups.lock().is_empty()
        );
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
            groups.configure_all_watched_cgroups();
            kill_process(Pid::from_child(&survivor), Signal::TERM).unwrap();
            assert_eq!(survivor.wait().unwrap().signal(), Some(expected.as_raw()));
        }
    }
}
