//! Updates the files in a volume atomically.
//!
//! The files are in a version directory, and `..data` is a symbolic link to that directory. The pod
//! sees links that lead through `..data`. An update writes a new version directory and then
//! replaces the link `..data`. So a reader sees either all old files or all new files.
//!
//! ```text
//! key      -> ..data/key
//! ..data   -> ..2025_12_05_10_10_11.123456789
//! ..2025_12_05_10_10_11.123456789/key
//! ```

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::Path;

use parking_lot::Mutex;

use super::mounts::ensure_dir;
use super::ownership::apply_group_recursively;
use super::payload::Files;
use super::subpath::MOUNT_POINT_MODE_BIT;
use crate::error::ignore_error_kind;

/// The symbolic link to the directory that contains the current version of the volume's files.
const DATA_LINK: &str = "..data";
/// The temporary name of the new link, which is then renamed to `..data`.
const NEW_DATA_LINK: &str = "..data_tmp";

/// Returns whether `dir` already contains a complete version of the volume's files.
pub(super) fn has_complete_set_of_files(dir: &Path) -> bool {
    dir.join(DATA_LINK).exists()
}

/// Updates `dir` so that it contains exactly `files`. Writes no new version if the files are
/// unchanged.
pub(super) fn write_atomically(dir: &Path, files: &Files, group: Option<i64>) -> io::Result<()> {
    let mut cleaned = Files::new();
    for (path, file) in files {
        cleaned.insert(normalize_item_path(path)?, file.clone());
    }
    let files = &cleaned;
    // A pod's set-up and a refresh of its volumes may run at the same time. Each writes the
    // volume's files into a new directory, and removes the other such directories. Without this
    // lock, each would remove the directory that the other is writing.
    static WRITING: Mutex<()> = Mutex::new(());
    let _writing = WRITING.lock();
    let old_version = fs::read_link(dir.join(DATA_LINK)).ok();
    // Each update writes the volume's files into a new directory. First remove the directories that
    // failed updates have left behind, so that they do not accumulate.
    remove_other_versions(dir, &old_version.clone().unwrap_or_default().to_string_lossy())?;
    if old_version.as_ref().is_some_and(|old| contains_exactly(&dir.join(old), files)) {
        // The files are unchanged, but still update the pod's links to them. An earlier update may
        // have switched to the new files, but been interrupted before it updated the links.
        return update_top_level_symlinks(dir, files);
    }
    // Name the directory for the new files `..TIMESTAMP`, as the kubelet does. Applications rely on
    // that name to skip this internal directory when they list the volume.
    let now = jiff::Timestamp::now();
    let version = format!("..{}.{:09}", now.strftime("%Y_%m_%d_%H_%M_%S"), now.subsec_nanosecond());
    let version_dir = dir.join(&version);
    ensure_dir(&version_dir, 0o755)?;
    for (path, file) in files {
        let file_path = version_dir.join(path);
        if let Some(parent) = file_path.parent() {
            ensure_dir(parent, 0o755)?;
        }
        fs::write(&file_path, &file.content)?;
        fs::set_permissions(&file_path, Permissions::from_mode(file.mode & 0o7777))?;
        if file.user.is_some() {
            chown(&file_path, file.user, None)?;
        }
    }
    if let Some(group) = group {
        apply_group_recursively(dir, group, true)?;
    }
    let new_link = dir.join(NEW_DATA_LINK);
    ignore_error_kind(io::ErrorKind::NotFound, fs::remove_file(&new_link))?;
    symlink(&version, &new_link)?;
    fs::rename(&new_link, dir.join(DATA_LINK))?;
    update_top_level_symlinks(dir, files)?;
    remove_other_versions(dir, &version)
}

/// Returns the path without `.` and redundant slashes. Fails if the path is not allowed in a
/// volume.
fn normalize_item_path(path: &str) -> io::Result<String> {
    let parts: Vec<_> = path.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
    // A path with `..` could leave the volume, or collide with an internal name such as `..data`.
    let is_reserved = parts.first().is_none_or(|first| first.starts_with(".."));
    if is_reserved || path.starts_with('/') || parts.contains(&"..") {
        return Err(io::Error::other(format!("invalid path in volume: {path}")));
    }
    Ok(parts.join("/"))
}

/// Removes all version directories except `version`, including incomplete ones.
fn remove_other_versions(dir: &Path, version: &str) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name.starts_with("..") && name != version && entry.file_type()?.is_dir() {
            skiff_util::files::remove_tree(&entry.path())?;
        }
    }
    Ok(())
}

/// Creates the links that the pod sees, one for the first component of each path in `files`.
/// Removes the links of files that no longer exist.
fn update_top_level_symlinks(dir: &Path, files: &Files) -> io::Result<()> {
    let wanted: BTreeSet<_> = files.keys().filter_map(|path| path.split('/').next()).collect();
    for name in &wanted {
        let link = dir.join(name);
        if fs::symlink_metadata(&link).is_err() {
            symlink(Path::new(DATA_LINK).join(name), &link)?;
        }
    }
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        // Remove only symbolic links. Any other entry is a mount point or a `subPath` directory.
        if entry.file_type()?.is_symlink()
            && !name.starts_with("..")
            && !wanted.contains(name.as_ref())
        {
            fs::remove_file(dir.join(name.as_ref()))?;
        }
    }
    Ok(())
}

/// Returns whether `dir` contains exactly `files`, with their content, mode and owner.
fn contains_exactly(dir: &Path, files: &Files) -> bool {
    let all_files_match = files.iter().all(|(path, file)| {
        let file_path = dir.join(path);
        let has_mode_and_owner = fs::metadata(&file_path).is_ok_and(|meta| {
            // Additional permission bits are accepted, because `fsGroup` may have added them.
            let wanted = file.mode & 0o777;
            meta.permissions().mode() & wanted == wanted
                && file.user.is_none_or(|user| meta.uid() == user)
        });
        has_mode_and_owner && fs::read(&file_path).is_ok_and(|content| content == file.content)
    });
    all_files_match && count_files(dir).is_ok_and(|count| count == files.len())
}

/// Counts the files in `dir` and its subdirectories. Files that only serve as mount points are not
/// counted. Otherwise the volume would look changed, and all its files would be written again.
fn count_files(dir: &Path) -> io::Result<usize> {
    let mut total = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        if metadata.is_dir() {
            total += count_files(&entry.path())?;
        } else if metadata.mode() & MOUNT_POINT_MODE_BIT == 0 {
            total += 1;
        }
    }
    Ok(total)
}

#[cfg(test)]
mod tests {
    use super::super::payload::FileContent;
    use super::*;

    fn files_from_texts(entries: &[(&str, &str)]) -> Files {
        let file =
            |text: &str| FileContent { content: text.as_bytes().to_vec(), mode: 0o640, user: None };
        entries.iter().map(|(path, text)| ((*path).to_owned(), file(text))).collect()
    }

    #[test]
    fn concurrent_writers_leave_a_whole_version() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        std::thread::scope(|scope| {
            for byte in 0..8 {
                let file = crate::volume::payload::FileContent {
                    content: vec![byte],
                    mode: 0o644,
                    user: None,
                };
                let files: Files = (0..20).map(|name| (name.to_string(), file.clone())).collect();
                scope.spawn(move || write_atomically(dir, &files, None).unwrap());
            }
        });
        assert_eq!(count_files(&dir.join(DATA_LINK)).unwrap(), 20);
    }

    #[test]
    fn updates_are_atomic() {
        let dir = tempfile::tempdir().unwrap();
        let read = |name: &str| fs::read_to_string(dir.path().join(name)).ok();
        write_atomically(dir.path(), &files_from_texts(&[("a", "1"), ("sub/b", "2")]), None)
            .unwrap();
        assert_eq!((read("a"), read("sub/b")), (Some("1".into()), Some("2".into())));
        assert_eq!(fs::metadata(dir.path().join("a")).unwrap().permissions().mode() & 0o777, 0o640);

        let version = fs::read_link(dir.path().join(DATA_LINK)).unwrap();
        write_atomically(dir.path(), &files_from_texts(&[("a", "1"), ("sub/b", "2")]), None)
            .unwrap();
        assert_eq!(
            fs::read_link(dir.path().join(DATA_LINK)).unwrap(),
            version,
            "nothing changed, nothing written"
        );

        write_atomically(dir.path(), &files_from_texts(&[("./a", "3"), ("c/", "4")]), None)
            .unwrap();
        assert_eq!(
            (read("a"), read("sub/b"), read("c")),
            (Some("3".into()), None, Some("4".into()))
        );
        assert!(!dir.path().join(version).exists(), "the old version is gone");
    }

    #[test]
    fn interrupted_updates_are_completed() {
        let dir = tempfile::tempdir().unwrap();
        let wanted = files_from_texts(&[("a", "1"), ("b", "2")]);
        write_atomically(dir.path(), &wanted, None).unwrap();
        // Simulate an update that was interrupted after it replaced the link `..data`. The next
        // case simulates an interruption before that step.
        fs::remove_file(dir.path().join("b")).unwrap();
        write_atomically(dir.path(), &wanted, None).unwrap();
        assert_eq!(fs::read_to_string(dir.path().join("b")).unwrap(), "2");
        fs::create_dir(dir.path().join("..123")).unwrap();
        symlink("..123", dir.path().join(NEW_DATA_LINK)).unwrap();
        write_atomically(dir.path(), &files_from_texts(&[("a", "3")]), None).unwrap();
        let mut names: Vec<_> = fs::read_dir(dir.path())
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        let version = fs::read_link(dir.path().join(DATA_LINK)).unwrap();
        assert_eq!(names, [version.to_str().unwrap(), DATA_LINK, "a"]);
    }

    #[test]
    fn mount_points_outlast_a_refresh_without_changes() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let wanted = files_from_texts(&[("sub/a", "1")]);
        write_atomically(dir, &wanted, None).unwrap();
        let point = Path::new("sub/key");
        super::super::subpath::ensure_mount_point(dir, point, &dir.join("sub/a")).unwrap();
        write_atomically(dir, &wanted, None).unwrap();
        assert!(dir.join(point).is_file());
    }

    #[test]
    fn failed_updates_do_not_pile_up() {
        let dir = tempfile::tempdir().unwrap();
        write_atomically(dir.path(), &files_from_texts(&[("a", "1")]), None).unwrap();
        let fail = || {
            assert!(
                write_atomically(dir.path(), &files_from_texts(&[("a", "2"), ("a/b", "3")]), None)
                    .is_err()
            );
            fs::read_dir(dir.path()).unwrap().count()
        };
        let entries = fail();
        assert_eq!(fail(), entries);
        assert_eq!(fs::read_to_string(dir.path().join("a")).unwrap(), "1");
    }

    #[test]
    fn paths_stay_inside() {
        let dir = tempfile::tempdir().unwrap();
        for path in ["../x", "/x", "a/../../x", "..data", "..x", "./..data", "."] {
            assert!(
                write_atomically(dir.path(), &files_from_texts(&[(path, "1")]), None).is_err(),
                "{path}"
            );
        }
    }
}
