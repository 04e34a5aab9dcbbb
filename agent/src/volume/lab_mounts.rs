//! Plans the mounts of a container that uses a directory of a lab node's own file system.
//!
//! Such a directory can contain paths whose files are elsewhere. For example, a node's `/var` is
//! its own, but `/var/log` is the node's log directory, and `/var/lib/docker` belongs to the
//! computer. One `volumeMount` therefore needs several mounts. See [`LabDisk`].

use std::path::{Path, PathBuf};

use super::Prepared;
use crate::layout::lab_disk::LabDisk;
use crate::runtime::{Mount, Propagation};

/// One of the mounts that make up a `volumeMount`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MountPart {
    pub(super) volume: Prepared,
    pub(super) sub_path: Option<String>,
    /// The mount point, relative to the `mountPath`. It is empty for the first part.
    pub(super) inner_path: PathBuf,
    /// Whether this part shows files of the computer that pods must not change.
    pub(super) is_protected: bool,
    /// Whether other parts are mounted inside this part.
    has_inner_parts: bool,
}

impl MountPart {
    /// Returns the only part of an ordinary `volumeMount`.
    pub(super) fn whole(volume: &Prepared, sub_path: Option<String>) -> Self {
        Self {
            volume: volume.clone(),
            sub_path,
            inner_path: PathBuf::new(),
            is_protected: false,
            has_inner_parts: false,
        }
    }

    /// Returns the propagation of this part, if the `volumeMount` asks for `requested`.
    pub(super) fn propagation(&self, requested: Propagation) -> Propagation {
        match requested {
            // A mount that arrives later would be writable.
            _ if self.is_protected => Propagation::Private,
            // The inner parts would propagate out of the container, and stay on the computer.
            Propagation::Bidirectional if self.has_inner_parts => Propagation::HostToContainer,
            other => other,
        }
    }

    /// Returns the real location of the mounted files.
    pub(super) fn location(&self) -> PathBuf {
        let sub_path = Path::new(self.sub_path.as_deref().unwrap_or_default());
        self.volume.path.iter().chain(sub_path).collect()
    }

    /// Returns the mount point in the container, given the normalized `mountPath`.
    pub(super) fn target_in(&self, mount_path: &str) -> String {
        let target: PathBuf = Path::new(mount_path).iter().chain(&self.inner_path).collect();
        target.to_string_lossy().into_owned()
    }
}

/// Splits the mount `whole` into the mounts that show each path of the lab node at its place.
/// Returns the mount at the `mountPath` itself, and the mounts inside it.
pub(super) fn plan_parts(disk: &LabDisk, whole: MountPart) -> (MountPart, Vec<MountPart>) {
    let volume_at = |path: &Path| Prepared {
        path: path.to_owned(),
        read_only: whole.volume.read_only || disk.is_read_only(path),
        ..whole.volume
    };
    let mut first = MountPart::whole(&volume_at(&whole.volume.path), whole.sub_path.clone());

    // A `subPath` may lead into a path whose files are elsewhere. Use the innermost such path.
    if let Some(sub_path) = &whole.sub_path {
        let sub_path = sub_path.trim_start_matches("./");
        for inner in disk.inner_paths(&whole.volume.path) {
            if let Ok(rest) = Path::new(sub_path).strip_prefix(&inner.relative) {
                let rest = rest.to_str().filter(|rest| !rest.is_empty());
                first = MountPart::whole(&volume_at(&inner.source), rest.map(str::to_owned));
            }
        }
    }

    let inner_paths = disk.inner_paths(&first.location());
    first.is_protected = disk.is_read_only(&first.volume.path);
    first.has_inner_parts = !inner_paths.is_empty();
    let inner_parts = inner_paths.iter().map(|inner| MountPart {
        volume: volume_at(&inner.source),
        sub_path: None,
        inner_path: inner.relative.clone(),
        is_protected: disk.is_read_only(&inner.source),
        has_inner_parts: inner_paths
            .iter()
            .any(|other| other != inner && other.relative.starts_with(&inner.relative)),
    });
    (first, inner_parts.collect())
}

/// Adds inner mounts to the mounts of a container's spec. Each comes with the `mountPath` to which
/// it belongs. An inner mount is left out if the spec mounts something else over its place.
pub(super) fn add_unless_hidden(mounts: &mut Vec<Mount>, inner_mounts: Vec<(String, Mount)>) {
    let is_visible = |(mount_path, inner): &(String, Mount)| {
        let is_mounted = |dir: &&Path| mounts.iter().any(|mount| Path::new(&mount.target) == *dir);
        Path::new(&inner.target).ancestors().find(is_mounted) == Some(Path::new(mount_path))
    };
    let visible = inner_mounts.into_iter().filter(is_visible).map(|(_, inner)| inner);
    let visible = Vec::from_iter(visible);
    mounts.extend(visible);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_shows_what_a_mount_of_each_inner_path_would_show() {
        let dir = tempfile::tempdir().unwrap();
        let disk = LabDisk::for_test(dir.path(), &[]);
        // Each part is written as its mount point, its files and its access mode.
        let plan = |path: &str, sub_path: Option<&str>| {
            let path = disk.prepare(Path::new(path), None).unwrap();
            let volume = Prepared { path, ..Prepared::default() };
            let whole = MountPart::whole(&volume, sub_path.map(str::to_owned));
            let (first, inner_parts) = plan_parts(&disk, whole);
            Vec::from_iter([first].iter().chain(&inner_parts).map(|part| {
                let location = part.location();
                let location = location.strip_prefix(dir.path()).unwrap_or(&location).display();
                let access = if part.volume.read_only { "ro" } else { "rw" };
                format!("/{} {location} {access}", part.inner_path.display())
            }))
        };
        assert_eq!(plan("/data", Some("a")), ["/ agent/host/data/a rw"]);
        assert_eq!(plan("/var", Some("log/app")), ["/ agent/log/app rw"]);
        assert_eq!(plan("/etc/os-release", None), ["/ /etc/os-release ro"]);
        assert_eq!(plan("/etc", Some("os-release")), ["/ /etc/os-release ro"]);
        for (sub_path, expected) in [
            (None, "/ agent/host rw"),
            (None, "/proc /proc rw"),
            (None, "/etc/os-release /etc/os-release ro"),
            (Some("var"), "/lib/kubelet agent/kubelet rw"),
            (Some("var"), "/log agent/log rw"),
        ] {
            let parts = plan("/", sub_path);
            assert!(parts.iter().any(|part| part == expected), "{expected}: {parts:?}");
        }
    }

    #[test]
    fn only_writable_parts_without_inner_parts_are_bidirectional() {
        let dir = tempfile::tempdir().unwrap();
        let disk = LabDisk::for_test(dir.path(), &[Path::new("/var/lib")]);
        for (path, inner_path, expected) in [
            ("/", "", Propagation::HostToContainer),
            ("/", "var/lib", Propagation::HostToContainer),
            ("/", "var/lib/kubelet", Propagation::Bidirectional),
            ("/", "etc/os-release", Propagation::Private),
            ("/var/lib/kubelet", "", Propagation::Bidirectional),
        ] {
            let location = disk.prepare(Path::new(path), None).unwrap();
            let volume = Prepared { path: location, ..Prepared::default() };
            let (first, mut parts) = plan_parts(&disk, MountPart::whole(&volume, None));
            parts.push(first);
            let part = parts.iter().find(|part| part.inner_path == Path::new(inner_path)).unwrap();
            let propagation = part.propagation(Propagation::Bidirectional);
            assert_eq!(propagation, expected, "{inner_path} in {path}");
        }
    }

    #[test]
    fn the_mounts_of_the_spec_hide_inner_mounts() {
        let mount = |target: &str| Mount {
            read_only: true,
            ..Mount::without_propagation(Path::new("/a"), target.into())
        };
        let mut mounts = ["/host", "/host/proc", "/host/var"].map(mount).to_vec();
        let inner = ["/host/proc", "/host/sys", "/host/var/log"];
        add_unless_hidden(&mut mounts, inner.map(|path| ("/host".into(), mount(path))).into());
        assert_eq!(mounts, ["/host", "/host/proc", "/host/var", "/host/sys"].map(mount));
    }
}
