//! Creates symbolic links to Docker's log files, so that log collectors find the logs. The links
//! are at the paths that the kubelet uses.
//!
//! Docker rotates a log by renaming the file and creating a new file with the old name. So a link
//! remains correct until its container is removed.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use skiff_util::files::data_dir::remove_if_empty;

use super::{Layout, list_dir};

/// Maximum length of a link's file name in bytes, not counting `.log`. The kubelet truncates names
/// at the same length.
const MAX_NAME_BYTES: usize = 251;

/// Held while log links are created or removed. Otherwise, a directory could be removed just before
/// a link is created in it.
static LINKS_LOCK: Mutex<()> = Mutex::new(());

/// The values that make up the paths of a container's two log links.
pub(crate) struct LogLinkName<'a> {
    pub(crate) namespace: &'a str,
    pub(crate) pod: &'a str,
    pub(crate) uid: &'a str,
    pub(crate) container: &'a str,
    pub(crate) restarts: &'a str,
    pub(crate) id: &'a str,
}

/// Creates two links to a container's log `file`, one under `pods` and one under `containers`. The
/// call is safe to repeat.
pub(crate) fn ensure_log_links(
    layout: &Layout,
    name: &LogLinkName<'_>,
    file: &Path,
) -> io::Result<()> {
    let _guard = LINKS_LOCK.lock();
    if is_container_removed(file) {
        return Ok(());
    }
    let LogLinkName { namespace, pod, uid, container, restarts, id } = name;
    // If the directory's name would be too long, truncate the pod's name. Keep the UID, because log
    // collectors search for it.
    let room = MAX_NAME_BYTES.saturating_sub(uid.len()) + 3;
    let namespace_and_pod = format!("{namespace}_{pod}");
    let inner = format!("{namespace_and_pod:.room$}_{uid}/{container}/{restarts}.log");
    let pod_link = layout.pod_logs_dir().join(&inner);
    for dir in pod_link.ancestors().skip(1).take(2) {
        fs::create_dir_all(dir)?;
        fs::set_permissions(dir, Permissions::from_mode(0o755))?;
    }
    if pod_link.read_link().is_ok_and(|known| known != file) {
        // The link leads to the log of an earlier container that had the same restart count, so
        // remove it. Also remove that container's second link, in the directory
        // `/var/log/containers`. Otherwise the second link would lead to the new container's log.
        fs::remove_file(&pod_link)?;
        prune_container_links(layout)?;
    }
    ensure_link(file, &pod_link)?;
    let flat = format!("{pod}_{namespace}_{container}-{id}");
    let container_link = layout.container_logs_dir().join(format!("{flat:.MAX_NAME_BYTES$}.log"));
    fs::create_dir_all(layout.container_logs_dir())?;
    // Use a relative link, so that it works wherever the log directories are mounted.
    ensure_link(&Path::new("../pods").join(inner), &container_link)
}

/// Removes the log links of containers that no longer exist, and the directories that become empty
/// as a result.
pub(crate) fn prune_log_links(layout: &Layout) -> io::Result<()> {
    let _guard = LINKS_LOCK.lock();
    let inside = |dir: PathBuf| if dir.is_symlink() { Vec::new() } else { list_dir(&dir) };
    let is_dead = |file: PathBuf| {
        file.to_string_lossy().ends_with("-json.log") && is_container_removed(&file)
    };
    for link in list_dir(&layout.pod_logs_dir()).into_iter().flat_map(inside).flat_map(inside) {
        if link.read_link().is_ok_and(is_dead) {
            fs::remove_file(&link)?;
            link.ancestors().skip(1).take(2).try_for_each(remove_if_empty)?;
        }
    }
    prune_container_links(layout)
}

fn prune_container_links(layout: &Layout) -> io::Result<()> {
    let is_dead = |to: PathBuf| {
        to.strip_prefix("../pods")
            .is_ok_and(|inner| !layout.pod_logs_dir().join(inner).is_symlink())
    };
    let links = list_dir(&layout.container_logs_dir()).into_iter();
    links.filter(|link| link.read_link().is_ok_and(is_dead)).try_for_each(fs::remove_file)
}

/// Returns whether the container that writes the log `file` was removed. This checks the
/// container's directory, because the file itself is briefly missing during a rotation.
fn is_container_removed(file: &Path) -> bool {
    !file.parent().is_some_and(Path::exists)
}

fn ensure_link(to: &Path, link: &Path) -> io::Result<()> {
    match link.read_link() {
        Ok(known) if known == to => Ok(()),
        Ok(_) => fs::remove_file(link).and_then(|()| symlink(to, link)),
        Err(_) => symlink(to, link),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_live_as_long_as_their_container() {
        let root = tempfile::tempdir().unwrap();
        let layout = Layout::in_data_dir(root.path());
        let file = |id: &str| root.path().join(format!("docker/{id}/{id}-json.log"));
        let long = "p".repeat(253);
        let all = [("p", "0", "a"), ("p", "0", "a"), ("p", "1", "b"), ("p", "1", "c")];
        for (pod, restarts, id) in all.into_iter().chain([(long.as_str(), "0", "d")]) {
            fs::create_dir_all(file(id).parent().unwrap()).unwrap();
            fs::write(file(id), id).unwrap();
            let name =
                LogLinkName { namespace: "ns", pod, uid: "u", container: "web", restarts, id };
            ensure_log_links(&layout, &name, &file(id)).unwrap();
        }
        fs::remove_file(file("a")).unwrap();
        prune_log_links(&layout).unwrap();
        fs::write(file("a"), "rotated").unwrap();
        for (path, text) in [
            ("pods/ns_p_u/web/0.log", Some("rotated")),
            ("containers/p_ns_web-a.log", Some("rotated")),
            ("containers/p_ns_web-b.log", None),
            ("containers/p_ns_web-c.log", Some("c")),
        ] {
            assert_eq!(fs::read_to_string(layout.log.join(path)).ok().as_deref(), text, "{path}");
        }
        let foreign = layout.container_logs_dir().join("theirs.log");
        symlink("/nowhere", &foreign).unwrap();
        skiff_util::files::remove_tree(&root.path().join("docker")).unwrap();
        prune_log_links(&layout).unwrap();
        assert!(list_dir(&layout.pod_logs_dir()).is_empty());
        assert_eq!(list_dir(&layout.container_logs_dir()), [foreign]);
    }
}
