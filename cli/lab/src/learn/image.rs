//! Lists the contents of the lessons' container images. The images are assembled on this machine,
//! and are never pulled from a registry.
//!
//! An image contains the running `skiff` binary, the host's shell and a few of the host's tools.
//! With these, `exec` and `command: [sh, -c, …]` work as in other images.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The name of the lessons' images, without a tag.
pub const REPOSITORY: &str = "skiff-example/lesson";
/// The tags of the lessons' images. In each image, the environment variable `VERSION` contains the
/// tag.
pub const TAGS: [&str; 2] = ["v1", "v2"];
/// The default command of the lessons' images.
pub const COMMAND: &str = "app";

/// The programs that are copied from the host into the images. A program that the host lacks is
/// left out.
const HOST_TOOLS: &str =
    "sh cat date echo env false grep hostname ls mkdir printenv rm sleep touch true";

/// The container runtime's storage for the lessons' images.
pub trait Images {
    /// Loads the images for this build of Skiff, unless they already exist.
    fn ensure(&self) -> impl Future<Output = anyhow::Result<()>>;
    /// Removes the lessons' container images from the container runtime, unless a container still
    /// uses one of them.
    fn remove(&self) -> impl Future<Output = anyhow::Result<()>>;
}

/// Returns the files for the lessons' container images, except the binary `/skiff`. The keys are
/// the files' paths inside an image.
pub fn files() -> io::Result<BTreeMap<PathBuf, File>> {
    let mut files = BTreeMap::new();
    let find =
        |name| search_path().into_iter().map(|dir| dir.join(name)).find(|path| path.is_file());
    let mut ldd = Command::new("ldd");
    for (name, path) in HOST_TOOLS.split(' ').filter_map(|name| Some((name, find(name)?))) {
        files.insert(Path::new("/bin").join(name), File::open(&path)?);
        ldd.arg(path);
    }
    // Ignore the exit code of `ldd`. It fails if one program is statically linked, but still lists
    // the libraries of the other programs.
    let ldd_output = ldd.output().map_err(|error| io::Error::other(format!("ldd: {error}")))?;
    for library in library_paths(&String::from_utf8_lossy(&ldd_output.stdout)) {
        files.insert(library.into(), File::open(library)?);
    }
    for (path, text) in [
        ("/bin/app", "#!/bin/sh\nexec /skiff learn app \"$@\"\n"),
        ("/bin/fetch", "#!/bin/sh\nexec /skiff learn fetch \"$@\"\n"),
        ("/etc/nsswitch.conf", "hosts: files dns\n"),
        ("/tmp/.keep", ""),
    ] {
        let mut file = tempfile::tempfile()?;
        file.write_all(text.as_bytes())?;
        files.insert(path.into(), file);
    }
    Ok(files)
}

/// Returns the directories in the environment variable `PATH`.
pub(crate) fn search_path() -> Vec<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or("/usr/sbin:/usr/bin:/sbin:/bin".into());
    std::env::split_paths(&path).collect()
}

/// Extracts the paths of shared libraries from the output of `ldd`, which lists them on indented
/// lines.
fn library_paths(ldd_output: &str) -> impl Iterator<Item = &str> {
    let lines = ldd_output.lines().filter(|line| line.starts_with('\t'));
    lines.flat_map(str::split_whitespace).filter(|word| word.starts_with('/'))
}
