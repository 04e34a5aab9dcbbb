//! Decides which host paths of a lab's pods lead to the real computer.
//!
//! Courses assume that every node is a disposable machine. Their exercises write to `hostPath`
//! volumes such as `/etc/foo`, and show that the files do not follow a pod to another node. So each
//! node of a lab has its own files at nearly every path. This module lists the exceptions.
//!
//! The lab writes the paths that the user shares into a file. The lab's masters and agents read
//! that file for each decision, so a change needs no restart.

use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::{env, fs};

use crate::files::Access;

/// The environment variable that gives a lab's masters and agents the lab's directory.
pub const LAB_DIR_VARIABLE: &str = "SKIFF_LAB_MACHINE_OF";
/// The file in a lab's directory that lists the shared paths, one on each line.
pub const SHARED_PATHS_FILE: &str = "shared-paths";

/// The interfaces of the kernel and of Docker, of which the computer has only one.
const INTERFACES: [&str; 5] =
    ["/proc", "/sys", "/dev", "/run/docker.sock", "/run/containerd/containerd.sock"];

/// The files of the operating system that add-ons and applications commonly read.
const SYSTEM_FILES: [&str; 12] = [
    "/boot",
    "/etc/localtime",
    "/etc/machine-id",
    "/etc/os-release",
    "/etc/ssl/certs",
    "/etc/timezone",
    "/lib/modules",
    "/run/udev",
    "/usr/lib/modules",
    "/usr/share/ca-certificates",
    "/usr/share/zoneinfo",
    "/var/lib/docker",
];

/// The directories that each node's agent fills itself. They belong to the node even if the user
/// shares a directory above them.
const AGENT_DIRECTORIES: [&str; 3] = ["/var/lib/kubelet", "/var/log/pods", "/var/log/containers"];

/// Where the files of a host path are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place {
    /// Each node has its own files.
    Node,
    /// The path leads to the real computer.
    Computer,
    /// The path leads to the real computer, and pods cannot change the files.
    ComputerReadOnly,
}

/// The host paths of one lab.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LabPaths {
    lab_dir: PathBuf,
    /// The absolute paths that the user shares with all nodes.
    pub shared: Vec<PathBuf>,
}

impl LabPaths {
    /// Returns the paths of a new lab, which shares nothing.
    pub fn new(lab_dir: &Path) -> Self {
        Self { lab_dir: lab_dir.to_owned(), shared: Vec::new() }
    }

    /// Reads the paths of the lab in `lab_dir`.
    pub fn read(lab_dir: &Path) -> io::Result<Self> {
        let text = match fs::read_to_string(lab_dir.join(SHARED_PATHS_FILE)) {
            // A lab that Skiff 0.1.6 created has no such file. Its pods have their files at the
            // computer's real paths, and must still find them.
            Err(error) if error.kind() == io::ErrorKind::NotFound => "/".to_owned(),
            read => read?,
        };
        let shared = text.lines().map(PathBuf::from).filter(|path| path.is_absolute()).collect();
        Ok(Self { shared, ..Self::new(lab_dir) })
    }

    /// Reads the paths of the lab that has started this process. Returns `None` outside a lab. If
    /// the lab's list cannot be read, nothing is shared.
    pub fn of_this_process() -> Option<Self> {
        let lab_dir = PathBuf::from(env::var_os(LAB_DIR_VARIABLE)?);
        Some(Self::read(&lab_dir).unwrap_or_else(|_| Self::new(&lab_dir)))
    }

    /// Saves the shared paths in the lab's directory.
    pub fn save(&self) -> io::Result<()> {
        let text: String = self.shared.iter().map(|path| format!("{}\n", path.display())).collect();
        crate::files::ensure(
            &self.lab_dir.join(SHARED_PATHS_FILE),
            text.as_bytes(),
            Access::Private,
        )
    }

    /// Returns whether the user shares the computer's whole file system.
    pub fn shares_everything(&self) -> bool {
        self.shared.iter().any(|path| path == Path::new("/"))
    }

    /// Returns where the files of the absolute host path `path` are.
    pub fn place_of(&self, path: &Path) -> Place {
        let path = normalize(path);
        let is_below = |dirs: &[&str]| dirs.iter().any(|dir| path.starts_with(dir));
        let is_shared = self.shared.iter().any(|dir| path.starts_with(normalize(dir)));
        let is_socket = || path.metadata().is_ok_and(|metadata| metadata.file_type().is_socket());
        if is_below(&AGENT_DIRECTORIES) {
            Place::Node
        } else if is_shared || is_below(&INTERFACES) || self.is_in_volumes(&path) || is_socket() {
            Place::Computer
        } else if is_below(&SYSTEM_FILES) && path.exists() {
            Place::ComputerReadOnly
        } else {
            Place::Node
        }
    }

    /// Returns the topmost paths that lead to the computer. Some of them may not exist.
    pub fn paths_of_computer(&self) -> impl Iterator<Item = PathBuf> {
        let built_in = INTERFACES.iter().chain(&SYSTEM_FILES).map(PathBuf::from);
        built_in.chain(self.shared.iter().map(|path| normalize(path)))
    }

    /// If a node's own files take the place of the computer's files at `path`, returns a message
    /// that says so, and that names the flag for sharing the path.
    pub fn explain_if_not_shared(&self, path: &Path) -> Option<String> {
        // Log collectors and CSI drivers mount these paths, and want the node's own files.
        let is_for_add_ons = path == Path::new("/var/log")
            || AGENT_DIRECTORIES.iter().any(|dir| path.starts_with(dir));
        if is_for_add_ons || self.place_of(path) != Place::Node {
            return None;
        }
        let path = path.display();
        Some(format!(
            "each node of a lab has its own {path}, without the files of your computer; to use \
             the computer's real {path}, add the flag `--share {path}` to the command \
             `skiff lab up`, and then create the pod again"
        ))
    }

    /// Returns whether `path` is in the directory `volumes` of one of the lab's machines.
    /// PersistentVolumes name such directories by their real paths.
    fn is_in_volumes(&self, path: &Path) -> bool {
        let in_lab = path.strip_prefix(&self.lab_dir);
        in_lab.is_ok_and(|in_lab| in_lab.iter().nth(1).is_some_and(|name| name == "volumes"))
    }
}

/// Makes a host path absolute, and replaces `/var/run` by `/run`. Every distribution links the
/// first directory to the second, and manifests use both names.
pub fn normalize(path: &Path) -> PathBuf {
    let path = Path::new("/").join(path);
    match path.strip_prefix("/var/run") {
        Ok(rest) => Path::new("/run").iter().chain(rest).collect(),
        Err(_) => path.iter().collect(),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn only_listed_paths_and_sockets_lead_to_the_computer() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("socket");
        let _listener = UnixListener::bind(&socket).unwrap();
        let shared = vec!["/home/ann/site".into(), "/var/lib".into(), "/var/run/app".into()];
        let paths = LabPaths { shared, ..LabPaths::new(Path::new("/lab")) };
        for (path, expected) in [
            ("/", Place::Node),
            ("/etc/foo", Place::Node),
            ("/home/ann/site-2", Place::Node),
            ("/home/ann/site/logo.png", Place::Computer),
            ("/run/app", Place::Computer),
            ("/var/lib/kubelet/plugins", Place::Node),
            ("/dev/null", Place::Computer),
            ("/var/run/docker.sock", Place::Computer),
            (socket.to_str().unwrap(), Place::Computer),
            ("/lab/node-1/volumes/pvc-1", Place::Computer),
            ("/lab/master-1/pki", Place::Node),
            ("/etc/os-release", Place::ComputerReadOnly),
            ("/etc/ssl/certs/missing/directory", Place::Node),
        ] {
            assert_eq!(paths.place_of(Path::new(path)), expected, "{path}");
        }
    }

    #[test]
    fn a_lab_without_a_list_shares_everything() {
        let dir = tempfile::tempdir().unwrap();
        assert!(LabPaths::read(dir.path()).unwrap().shares_everything());
        LabPaths::new(dir.path()).save().unwrap();
        assert_eq!(LabPaths::read(dir.path()).unwrap(), LabPaths::new(dir.path()));
    }
}
