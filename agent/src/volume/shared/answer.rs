//! Checks the location of a shared volume before this node mounts it. The volume's *home node*
//! stores its files and reports the location. That node is not trusted, because it may have been
//! stolen.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use nix::fcntl::{OFlag, open};
use nix::sys::stat::Mode;
use skiff_api::shared_volume::{Access, Used};

use super::state::{LOOPBACK, State};
use crate::volume::mounts::ensure_bind_mount;
use crate::volume::persistent::volumes_dir;

/// Returns how the pods of `node` can access their shared volumes. An implausible NFS export is
/// replaced with a refusal.
///
/// An export must be on the volume's home node, and its path must end in the volume's name. Only an
/// export of this node itself may have another path, because the volume's directory may be a
/// symbolic link.
pub(super) fn volumes_with_checked_nfs_sources(
    state: &State,
    node: &str,
) -> BTreeMap<String, Used> {
    let mut volumes = state.used.clone();
    for (name, Used { home, access }) in &mut volumes {
        let Access::Nfs(server, path) = &*access else { continue };
        let is_home_node = home == node;
        let expected_server =
            if is_home_node { Some(&LOOPBACK) } else { state.servers.get(home.as_str()) };
        let is_local_export =
            is_home_node && state.exports.get(name).is_some_and(|export| export.path == *path);
        let is_expected_path = Path::new(path).ends_with(name) || is_local_export;
        if Some(server) != expected_server || !is_expected_path {
            *access =
                Access::Refused(wrong_source_message(home, name, &format!("{server}:{path}")));
        }
    }
    volumes
}

/// Checks that `path` really is the directory of the shared volume `name`, which the node `home`
/// stores. This function blocks.
///
/// The volume must be in one of these data directories:
/// - This node's own data directory.
/// - The directory two levels above `path`, if it belongs to the node `home`.
/// - A directory beside this node's data directory, if it belongs to the node `home`. This happens
///   in a lab.
pub(super) fn check_volume_directory(
    data_dir: &Path,
    home: &str,
    name: &str,
    path: &Path,
) -> io::Result<()> {
    let contains_volume =
        |dir: &Path| volumes_dir(dir).join(name).canonicalize().is_ok_and(|real| real == path);
    let is_home = |dir: &PathBuf| crate::name::read(dir).ok().flatten().as_deref() == Some(home);
    if contains_volume(data_dir) {
        return Ok(());
    }
    let sibling_dirs = fs::read_dir(data_dir.join(".."))?.flatten().map(|entry| entry.path());
    let ancestor_dir = path.ancestors().nth(2).map(Path::to_path_buf);
    if ancestor_dir.into_iter().chain(sibling_dirs).filter(is_home).any(|dir| contains_volume(&dir))
    {
        return Ok(());
    }
    Err(io::Error::other(wrong_source_message(home, name, &path.to_string_lossy())))
}

/// Bind-mounts `path` at `target`. `check_volume_directory` must have confirmed that `path` is the
/// volume's directory. Fails if a part of the path has become a symbolic link since then. This
/// function blocks.
pub(super) fn bind_checked_directory(path: &Path, target: &Path) -> io::Result<()> {
    let handle = open(path, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?;
    let source = PathBuf::from(format!("/proc/thread-self/fd/{}", handle.as_raw_fd()));
    if fs::read_link(&source)? != path {
        return Err(io::Error::other(
            "the volume's path leads through a symbolic link; check the node that stores the \
             volume",
        ));
    }
    ensure_bind_mount(&source, target)
}

fn wrong_source_message(home: &str, name: &str, source: &str) -> String {
    format!(
        "{source} is not the location of volume {name} on node {home}; check that node and its \
         disk, and if the volume's directory is a symbolic link, replace the link with a bind \
         mount"
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::pod::testing::from_json;

    #[test]
    fn an_export_is_the_volume_on_its_home() {
        for (node, server, path, is_kept) in [
            ("client", "192.0.2.1", "/volumes/v", true),
            ("client", "192.0.2.1", "/volumes/other", false),
            ("client", "192.0.2.2", "/volumes/v", false),
            ("client", "127.0.0.1", "/volumes/v", false),
            ("home", "127.0.0.1", "/volumes/v", true),
            ("home", "127.0.0.1", "/linked", true),
            ("client", "192.0.2.1", "/linked", false),
        ] {
            let state: State = from_json(json!({
                "servers": {"home": "192.0.2.1", "other": "192.0.2.2"},
                "exports": {"v": {"path": "/linked", "is_file_system": false, "clients": {}}},
                "used": {"v": {"home": "home", "access": {"Nfs": [server, path]}}},
            }));
            assert_eq!(
                volumes_with_checked_nfs_sources(&state, node) == state.used,
                is_kept,
                "{node} {server}:{path}"
            );
        }
    }

    #[test]
    fn a_directory_is_the_volume_on_this_disk() {
        let dir = tempfile::tempdir().unwrap();
        let lab = dir.path().canonicalize().unwrap();
        for node in ["a", "b", "deep/c"] {
            fs::create_dir_all(lab.join(node).join("volumes/v/v")).unwrap();
            crate::name::keep(&lab.join(node), node).unwrap();
        }
        std::os::unix::fs::symlink("b/volumes/v", lab.join("v")).unwrap();
        for (home, path, is_accepted) in [
            ("a", "a/volumes/v", true),
            ("b", "b/volumes/v", true),
            ("b", "b/volumes/v/v", false),
            ("deep/c", "deep/c/volumes/v", true),
            ("b", "v", false),
            ("far", "b/volumes/v", false),
        ] {
            let checked = check_volume_directory(&lab.join("a"), home, "v", &lab.join(path));
            assert_eq!(checked.is_ok(), is_accepted, "{home} {path}");
        }
        let refused = bind_checked_directory(&lab.join("v"), &lab.join("pod")).unwrap_err();
        assert!(refused.to_string().contains("through a symbolic link"), "{refused}");
    }
}
