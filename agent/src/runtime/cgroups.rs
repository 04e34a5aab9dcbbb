//! Finds the cgroup directory of a running container, with cgroup v1 or v2. Docker's API does not
//! report this directory.

use std::fs::read_to_string;
use std::path::{Path, PathBuf};

/// Reads the text of `/proc/PID/cgroup` for a process of the container `id`. Returns `None` if the
/// process has exited, or if it is not in that container.
pub(crate) fn read_process_cgroups(pid: i32, id: &str) -> Option<String> {
    cgroups_of_first_live_thread(Path::new(&format!("/proc/{pid}/task")), id)
}

/// Finds the cgroup directory of the container `id`.
///
/// - `mounts` is the directory under which the cgroup file systems are mounted.
/// - `cgroups` is the text of `/proc/PID/cgroup` for a process of the container.
/// - `controller` is the name of a cgroup v1 controller, or empty for cgroup v2.
pub(crate) fn container_directory(
    mounts: &Path,
    cgroups: &str,
    controller: &str,
    id: &str,
) -> Option<PathBuf> {
    let mut lines = cgroups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
    let (_, path) = lines.find(|(names, _)| names.split(',').any(|name| name == controller))?;
    let parts: Vec<_> = path.split('/').filter(|part| !matches!(*part, "" | "..")).collect();
    // Find the part of the path that has the container's id. The process may have moved to a child
    // cgroup below it, as systemd in a container does.
    let container_index = parts.iter().position(|part| part.contains(id))?;
    // If this machine is itself a container, the first directories of the path in
    // `/proc/PID/cgroup` do not exist under `mounts`. So drop leading directories one by one, until
    // the remaining path exists.
    let directory_starting_at =
        |first: usize| mounts.join(controller).join(parts[first..=container_index].join("/"));
    (0..=container_index).map(directory_starting_at).find(|directory| directory.is_dir())
}

/// Reads the cgroups of a process's first live thread. The main thread may exit before the other
/// threads. With cgroup v1, such a thread then appears in the root cgroup of every controller, so
/// it must be skipped.
fn cgroups_of_first_live_thread(threads: &Path, id: &str) -> Option<String> {
    let threads = threads.read_dir().ok()?.flatten();
    let mut texts = threads.filter_map(|thread| read_to_string(thread.path().join("cgroup")).ok());
    let is_live =
        |text: &str| text.lines().all(|line| !line.contains("cpuacct") || line.contains(id));
    texts.find(|text| text.contains(id) && is_live(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_outside_the_container_is_passed_over_with_cgroup_v2() {
        let threads = tempfile::tempdir().unwrap();
        let dir = threads.path().join("7");
        std::fs::create_dir(&dir).unwrap();
        std::fs::write(dir.join("cgroup"), "0::/system.slice/docker-c1.scope").unwrap();
        assert!(cgroups_of_first_live_thread(threads.path(), "c1").is_some());
        assert!(cgroups_of_first_live_thread(threads.path(), "c2").is_none());
    }

    #[test]
    fn ended_threads_are_passed_over() {
        let threads = tempfile::tempdir().unwrap();
        let living = "1:cpuacct:/c1\n0::/c1";
        for (thread, text, expected) in
            [("7", "1:cpuacct:/\n0::/c1", None), ("8", living, Some(living))]
        {
            let dir = threads.path().join(thread);
            std::fs::create_dir(&dir).unwrap();
            std::fs::write(dir.join("cgroup"), text).unwrap();
            assert_eq!(cgroups_of_first_live_thread(threads.path(), "c1").as_deref(), expected);
        }
    }
}
