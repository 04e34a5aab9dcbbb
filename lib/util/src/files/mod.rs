//! Writes files atomically and durably. After a power failure, a file has either its old or its new
//! content.
//!
//! [`replace`] writes a temporary file next to the target, syncs that file to disk, and renames it.
//! A rename is durable only after the directory is synced, so [`rename`] also syncs the directory.
//!
//! A file gets its permissions when it is created, so that other users can never read a private
//! file.
//!
//! Skiff deletes directory trees only with [`remove_tree`]. The module [`data_dir`] knows which
//! files belong to Skiff and may be deleted, and [`private`] closes them to other accounts.
//! [`lab_paths`] decides which of the computer's files the pods of a lab can reach. [`trusted`]
//! refuses a directory that another account could control.

pub mod backups;
pub mod data_dir;
pub mod lab_paths;
pub mod output;
pub mod private;
pub mod progress;
mod remove;
pub mod room;
pub mod tree;
pub mod trusted;

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

pub use remove::remove_tree;

/// Specifies who may read a new file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Only the owner can read the file (mode 0600).
    Private,
    /// All users can read the file (mode 0644).
    Public,
}

/// Atomically replaces the content of the file at `path`, or creates the file. The parent directory
/// must exist.
pub fn replace(path: &Path, content: &[u8], access: Access) -> io::Result<()> {
    replace_via_temp_file(path, content, access, |_| Ok(()))
}

/// Replaces the content of an existing file, and keeps its owner and mode.
pub fn rewrite(path: &Path, content: &[u8]) -> io::Result<()> {
    let old = fs::metadata(path)?;
    replace_via_temp_file(path, content, Access::Private, |file| {
        std::os::unix::fs::fchown(file, Some(old.uid()), Some(old.gid()))?;
        file.set_permissions(old.permissions())
    })
}

fn replace_via_temp_file(
    path: &Path,
    content: &[u8],
    access: Access,
    adjust_metadata: impl FnOnce(&File) -> io::Result<()>,
) -> io::Result<()> {
    let temp_path = temp_path_beside(path);
    let written = create_fresh_file(&temp_path, access).and_then(|mut file| {
        file.write_all(content)?;
        adjust_metadata(&file)?;
        file.sync_all()?;
        rename(&temp_path, path)
    });
    if written.is_err() {
        // Ignore an error of this cleanup and return the original error. A leftover temporary file
        // is harmless.
        let _ = fs::remove_file(&temp_path);
    }
    written
}

/// Like [`replace`], but does not write if the file already has this content. A repeated call
/// therefore succeeds even on a full disk.
pub fn ensure(path: &Path, content: &[u8], access: Access) -> io::Result<()> {
    if fs::read(path).is_ok_and(|existing| existing == content) {
        return Ok(());
    }
    replace(path, content, access)
}

/// Renames `from` to `to`, and syncs the parent directory so that the rename survives a power
/// failure. The caller must already have synced the file or directory `from`.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_parent(to)
}

/// Syncs the parent directory of `path` to disk. Call this after `path` was created, renamed or
/// removed.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(parent_dir_of(path))?.sync_all()
}

/// Returns true if two paths refer to the same file, even if they are written differently. If
/// neither file exists, returns true if creating them would create the same file.
pub fn is_same_place(first: &Path, second: &Path) -> bool {
    let file_id =
        |path: &Path| fs::metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()));
    match (file_id(first), file_id(second)) {
        (None, None) => {
            first.file_name().is_some_and(|name| second.file_name() == Some(name))
                && is_same_place(parent_dir_of(first), parent_dir_of(second))
        }
        (first_id, second_id) => first_id == second_id,
    }
}

fn parent_dir_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Returns the path for a temporary file next to `path`. It contains the process ID, so no other
/// process uses the same path.
fn temp_path_beside(path: &Path) -> PathBuf {
    let mut name = OsString::from(path);
    name.push(format!(".{}.new", std::process::id()));
    name.into()
}

fn create_fresh_file(path: &Path, access: Access) -> io::Result<File> {
    let mode = match access {
        Access::Private => 0o600,
        Access::Public => 0o644,
    };
    // A crash may have left a temporary file with the wrong permissions, so remove that file first.
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    OpenOptions::new().write(true).create_new(true).mode(mode).open(path)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn files_are_replaced_atomically_with_their_mode() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.key");
        for (content, access, mode) in [
            ("one", Access::Private, 0o600),
            ("two", Access::Private, 0o600),
            ("public", Access::Public, 0o644),
        ] {
            replace(&path, content.as_bytes(), access).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), content);
            assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, mode);
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "nothing is left beside it");
    }

    #[test]
    fn a_failed_write_keeps_the_old_file() {
        let dir = tempfile::tempdir().unwrap();
        // A file cannot take the place of a directory, so the rename fails.
        let path = dir.path().join("taken");
        fs::create_dir(&path).unwrap();
        assert!(replace(&path, b"new", Access::Public).is_err());
        assert!(path.is_dir());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        assert!(replace(&dir.path().join("missing/file"), b"new", Access::Public).is_err());
    }
}
