//! Gives each node of a lab its own files for `hostPath` and `local` volumes.
//!
//! The node's root directory is `agent/host` in its data directory, so its `/etc/foo` is
//! `agent/host/etc/foo`. Some paths are elsewhere: the kubelet's directories, and the paths that
//! lead to the real computer (see [`LabPaths`]). If a container mounts a directory above such a
//! path, the container gets an additional mount for that path. So all mounts of a path on one node
//! show the same files.
//!
//! These additional mounts exist only inside containers. If they were in `agent/host` itself, a
//! user who deletes the lab's directory would also delete the shared directories.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Component, Path, PathBuf};

use skiff_util::files::lab_paths::{LabPaths, Place, normalize};

use super::{KUBELET, LOG, Layout};

/// The number of symbolic links after which Linux gives up resolving a path.
const MAX_LINKS: usize = 40;

/// The file system of one lab node, as the node's pods see it.
#[derive(Debug, Clone)]
pub(crate) struct LabDisk {
    paths: LabPaths,
    layout: Layout,
}

/// A path whose files are not inside the directory that contains the path.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct InnerPath {
    /// The path, relative to the containing directory.
    pub(crate) relative: PathBuf,
    /// The real location of the files.
    pub(crate) source: PathBuf,
}

impl LabDisk {
    /// Returns `None` if the node is not part of a lab, or if the lab shares all paths.
    pub(crate) fn of(layout: &Layout) -> Option<Self> {
        let paths = LabPaths::of_this_process().filter(|paths| !paths.shares_everything())?;
        Some(Self { paths, layout: layout.clone() })
    }

    /// Returns the real location of a volume's `path`, and prepares that location for a volume with
    /// the `hostPath` type `kind`.
    ///
    /// A volume may need a directory to exist, and a user cannot log in to a lab's node to create
    /// it. So the node gets an empty directory wherever the computer has a directory.
    pub(crate) fn prepare(&self, path: &Path, kind: Option<&str>) -> io::Result<PathBuf> {
        let path = self.follow_links(path)?;
        let location = self.location_of(&path);
        if self.path_in_pods(&location).is_none() {
            return Ok(location);
        }
        for dir in Vec::from_iter(path.ancestors()).into_iter().rev() {
            self.create_like_computers_directory(dir)?;
        }

        // Without this check, a volume without a type would become a directory.
        let needs_file = matches!(kind.unwrap_or_default(), "" | "File") && path.is_file();
        if needs_file
            && !location.exists()
            && let Some(explanation) = self.paths.explain_if_not_shared(&path)
        {
            return Err(io::Error::new(ErrorKind::NotFound, explanation));
        }
        Ok(location)
    }

    /// Returns the real location of `path`, if the node has a file or directory there.
    pub(super) fn find(&self, path: &Path) -> Option<PathBuf> {
        let location = self.location_of(&self.follow_links(path).ok()?);
        (path.is_absolute() && location.exists()).then_some(location)
    }

    /// Returns whether `location` is a part of the computer that pods must not change.
    pub(crate) fn is_read_only(&self, location: &Path) -> bool {
        !self.layout.is_in_lab_data_dir(location)
            && self.paths.place_of(location) == Place::ComputerReadOnly
    }

    /// Lists the existing paths below the node's directory at `location` whose files are elsewhere.
    /// A path comes after the paths that contain it.
    pub(crate) fn inner_paths(&self, location: &Path) -> Vec<InnerPath> {
        let Some(dir) = self.path_in_pods(location) else { return Vec::new() };
        let mut paths = Vec::from_iter(self.paths.paths_of_computer());
        paths.extend([KUBELET, LOG].map(PathBuf::from));
        paths.sort();
        paths.dedup();

        let as_inner_path = |path: &PathBuf| {
            let relative = path.strip_prefix(&dir).ok()?.to_owned();
            let source = self.location_of(path);
            let is_elsewhere = source != location.join(&relative);
            (is_elsewhere && source.exists()).then_some(InnerPath { relative, source })
        };
        paths.iter().filter_map(as_inner_path).collect()
    }

    /// If `location` is in the node's root directory or log directory, returns the path by which
    /// pods know it.
    pub(crate) fn path_in_pods(&self, location: &Path) -> Option<PathBuf> {
        let roots = [(self.layout.lab_root(), "/"), (self.layout.log_dir(), LOG)];
        roots.iter().find_map(|(root, path)| Some(join(path, location.strip_prefix(root).ok()?)))
    }

    /// Returns the real location of a normalized path, without following symbolic links.
    fn location_of(&self, path: &Path) -> PathBuf {
        if self.paths.place_of(path) != Place::Node {
            return path.to_owned();
        }
        let roots = [(KUBELET, self.layout.kubelet_dir()), (LOG, self.layout.log_dir())];
        let in_agents_directory =
            roots.iter().find_map(|(dir, root)| Some(join(root, path.strip_prefix(dir).ok()?)));
        in_agents_directory
            .unwrap_or_else(|| join(self.layout.lab_root(), path.strip_prefix("/").unwrap_or(path)))
    }

    /// Follows the symbolic links that pods have created in the node's root directory. The kernel
    /// must not follow them, because it would look for `/etc` on the real computer.
    fn follow_links(&self, path: &Path) -> io::Result<PathBuf> {
        let mut path = path.to_owned();
        for _ in 0..MAX_LINKS {
            match self.replace_first_link(&path) {
                Ok(resolved) => return Ok(resolved),
                Err(replaced) => path = replaced,
            }
        }
        Err(nix::errno::Errno::ELOOP.into())
    }

    /// Returns the normalized path if it contains no link of the node. Otherwise, the error is the
    /// path in which the first link is replaced by its target.
    fn replace_first_link(&self, path: &Path) -> Result<PathBuf, PathBuf> {
        let mut walked = PathBuf::from("/");
        let mut remaining = path.components();
        while let Some(component) = remaining.next() {
            match component {
                Component::Normal(name) => walked = normalize(&walked.join(name)),
                Component::ParentDir => drop(walked.pop()),
                _ => {}
            }
            let location = self.location_of(&walked);
            if self.path_in_pods(&location).is_some()
                && let Ok(target) = location.read_link()
            {
                walked.pop();
                return Err(walked.join(target).join(remaining));
            }
        }
        Ok(walked)
    }

    /// If the computer has the directory `dir` and the node does not, gives the node an empty
    /// directory with the same owner and mode.
    fn create_like_computers_directory(&self, dir: &Path) -> io::Result<()> {
        let location = self.location_of(dir);
        let Some(model) = dir.metadata().ok().filter(fs::Metadata::is_dir) else { return Ok(()) };
        match fs::create_dir(&location) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => return Ok(()),
            created => created?,
        }
        if nix::unistd::geteuid().is_root() {
            chown(&location, Some(model.uid()), Some(model.gid()))?;
        }
        fs::set_permissions(&location, model.permissions())
    }
}

/// Joins two paths. Unlike `Path::join`, this adds no slash if `relative` is empty, because a path
/// with a final slash cannot name a file.
fn join(dir: impl AsRef<Path>, relative: &Path) -> PathBuf {
    dir.as_ref().iter().chain(relative).collect()
}

#[cfg(test)]
impl LabDisk {
    /// Creates the disk of a node with the data directory `data_dir`.
    pub(crate) fn for_test(data_dir: &Path, shared: &[&Path]) -> Self {
        let layout = Layout::in_data_dir(data_dir);
        for dir in [layout.kubelet_dir(), layout.log_dir()] {
            fs::create_dir_all(dir).unwrap();
        }
        let mut paths = LabPaths::new(Path::new("/lab"));
        paths.shared.extend(shared.iter().map(PathBuf::from));
        Self { paths, layout }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn each_path_has_one_location() {
        let dir = tempfile::tempdir().unwrap();
        let disk = LabDisk::for_test(dir.path(), &[Path::new("/srv/site")]);
        let root = disk.prepare(Path::new("/"), None).unwrap();
        for (link, target) in [("absolute", "/etc"), ("up", "../../../srv"), ("loop", "loop")] {
            symlink(target, root.join(link)).unwrap();
        }
        for (path, expected) in [
            ("/etc/foo/", "agent/host/etc/foo"),
            ("/var/run/app", "agent/host/run/app"),
            ("/var/log/app", "agent/log/app"),
            ("/var/lib/kubelet/plugins", "agent/kubelet/plugins"),
            ("/absolute/foo", "agent/host/etc/foo"),
            ("/up/other", "agent/host/srv/other"),
            ("/up/site/a", "/srv/site/a"),
            ("/dev/null", "/dev/null"),
        ] {
            let location = disk.prepare(Path::new(path), None).unwrap();
            assert_eq!(location, dir.path().join(expected), "{path}");
        }
        assert!(disk.prepare(Path::new("/loop/a"), None).is_err());
    }

    #[test]
    fn a_node_has_the_computers_directories_without_their_files() {
        let [data_dir, real] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let disk = LabDisk::for_test(data_dir.path(), &[]);
        let file = real.path().join("file");
        fs::write(&file, "").unwrap();
        fs::set_permissions(&real, fs::Permissions::from_mode(0o1777)).unwrap();

        let location = disk.prepare(real.path(), Some("Directory")).unwrap();
        assert_eq!(location.metadata().unwrap().mode() & 0o7777, 0o1777);
        assert_eq!(location.read_dir().unwrap().count(), 0);

        for kind in [None, Some("File")] {
            let error = disk.prepare(&file, kind).unwrap_err().to_string();
            assert!(error.contains(&format!("`--share {}`", file.display())), "{error}");
        }
        assert_eq!(disk.prepare(&file, Some("FileOrCreate")).unwrap(), location.join("file"));
    }
}
