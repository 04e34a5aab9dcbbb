//! Rules about the source tree itself. They read files and start nothing.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod layers;
mod test_modules;

use std::fs;
use std::path::{Path, PathBuf};

/// The repository's files with this name, without those that a build made.
fn files_named(name: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut directories = vec![Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).unwrap().map(Result::unwrap) {
            let own = entry.file_name().to_string_lossy().into_owned();
            if own == name {
                found.push(entry.path());
            } else if entry.file_type().unwrap().is_dir()
                && !own.starts_with('.')
                && own != "target"
            {
                directories.push(entry.path());
            }
        }
    }
    found.sort();
    found
}
