//! Contents of the lessons' images, which are assembled on the machine and never pulled.
//!
//! Beside the running program they have the host's shell and a few of its tools, so that
//! `exec` and `command: [sh, -c, …]` work as in other images.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The images' name without a tag.
pub const REPOSITORY: &str = "skiff-example/lesson";
/// Their tags. Each image has its tag in the variable `VERSION`.
pub const TAGS: [&str; 2] = ["v1", "v2"];
/// Their command.
pub const COMMAND: &str = "app";

/// Programs of the host. Those that it lacks are left out.
const HOST_TOOLS: &str =
    "sh cat date echo env false grep hostname ls mkdir printenv rm sleep touch true";

/// The place of the images.
pub trait Images {
    /// Loads the images of this build unless they exist.
    fn ensure(&self) -> impl Future<Output = anyhow::Result<()>>;
    /// Removes the images unless a container uses one.
    fn remove(&self) -> impl Future<Output = anyhow::Result<()>>;
}

/// The files beside the program `/skiff`, by their path in the image.
pub fn files() -> io::Result<BTreeMap<PathBuf, File>> {
    let mut files = BTreeMap::new();
    let find =
        |name| search_path().into_iter().map(|dir| dir.join(name)).find(|path| path.is_file());
    let mut ldd = Command::new("ldd");
    for (name, path) in HOST_TOOLS.split(' ').filter_map(|name| Some((name, find(name)?))) {
        files.insert(Path::new("/bin").join(name), File::open(&path)?);
        ldd.arg(path);
    }
    // `ldd` fails for a static program, and still lists the libraries of the others.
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

/// The directories of `PATH`.
pub(crate) fn search_path() -> Vec<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or("/usr/sbin:/usr/bin:/sbin:/bin".into());
    std::env::split_paths(&path).collect()
}

/// The paths in the indented lines of `ldd`.
fn library_paths(ldd_output: &str) -> impl Iterator<Item = &str> {
    let lines = ldd_output.lines().filter(|line| line.starts_with('\t'));
    lines.flat_map(str::split_whitespace).filter(|word| word.starts_with('/'))
}
