//! Keeps other accounts of the computer away from Skiff's data.
//!
//! The files of a volume have the owners and modes that their pod has chosen, so only the
//! directories above them can protect them. These directories may have existed before Skiff first
//! ran, for example as mount points. So every start closes them again.
//!
//! A data directory may also contain the user's files. Then the directory itself stays as it is,
//! and only Skiff's own entries are closed.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use rustix::process::geteuid;

use crate::files::data_dir::{BACKUPS_DIR, DIRECTORIES, LOCK_FILE, is_ours};

const GROUP_BITS: u32 = 0o070;
const OTHER_BITS: u32 = 0o007;
/// The mark of a directory that is meant for all accounts, such as `/tmp`.
const STICKY_BIT: u32 = 0o1000;

/// Creates a directory that only this process's user can enter, unless the directory exists.
/// Missing parents are created in the same way.
pub fn create_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

/// Closes Skiff's files and directories in `data_dir` to other accounts.
///
/// Returns the subdirectories that had to stay open. Each also contains the user's files, and
/// either belongs to another account or is a symbolic link, for example to a whole disk.
pub fn close_data_dir(data_dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut has_user_files = false;
    let mut still_open = Vec::new();
    for name in names_in(data_dir)? {
        let path = data_dir.join(&name);
        if DIRECTORIES.contains(&name.as_str()) && path.is_dir() {
            let is_closed = match close_subdirectory(&path, &name) {
                // The backups may be on a NAS or a FAT disk, which refuses to change owners and
                // modes. That must not keep the master from starting.
                Err(_) if name == BACKUPS_DIR => false,
                closed => closed?,
            };
            if !is_closed {
                still_open.push(path);
            }
        } else if name == LOCK_FILE || is_ours(&name) {
            close_unless_link(&path)?;
        } else {
            has_user_files = true;
        }
    }

    let metadata = data_dir.metadata()?;
    let is_own_directory =
        metadata.uid() == geteuid().as_raw() && metadata.mode() & STICKY_BIT == 0;
    if is_own_directory && !has_user_files {
        close(data_dir)?;
    }
    Ok(still_open)
}

/// Closes `dir`, which is the subdirectory `name` of a data directory, as far as the user's files
/// in it allow. Returns whether all other accounts are now kept out.
fn close_subdirectory(dir: &Path, name: &str) -> io::Result<bool> {
    let metadata = dir.metadata()?;
    let may_be_users = dir.is_symlink() || needs_root_as_owner(&metadata);
    if !may_be_users || has_only_skiffs_files(dir, name)? {
        close(dir)?;
        return Ok(true);
    }
    if dir.is_symlink() {
        return Ok(metadata.mode() & (GROUP_BITS | OTHER_BITS) == 0);
    }
    // The owner must still reach the owner's own files.
    remove_permissions(dir, &metadata).map_err(|error| cannot_close(dir, &error))?;
    Ok(false)
}

/// Closes a file or directory to other accounts. Does nothing if `path` is missing or is a symbolic
/// link, because Skiff creates no such links.
pub fn close_unless_link(path: &Path) -> io::Result<()> {
    if path.is_symlink() {
        return Ok(());
    }
    match close(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        closed => closed,
    }
}

/// Takes the permissions of other accounts away. If root runs this function, a directory is also
/// given to root.
fn close(path: &Path) -> io::Result<()> {
    let close = || {
        let metadata = path.metadata()?;
        if needs_root_as_owner(&metadata) {
            chown(path, Some(0), None)?;
        }
        remove_permissions(path, &metadata)
    };
    close().map_err(|error| cannot_close(path, &error))
}

fn needs_root_as_owner(metadata: &fs::Metadata) -> bool {
    metadata.is_dir() && metadata.uid() != 0 && geteuid().is_root()
}

/// Takes the permissions of everybody but the owner away. A file keeps the permissions of a group
/// other than root's, because that is how an administrator gives a kubeconfig to a team.
fn remove_permissions(path: &Path, metadata: &fs::Metadata) -> io::Result<()> {
    let keeps_group = metadata.is_file() && metadata.gid() != 0;
    let forbidden = if keeps_group { OTHER_BITS } else { GROUP_BITS | OTHER_BITS };
    if metadata.mode() & forbidden == 0 {
        return Ok(());
    }
    fs::set_permissions(path, Permissions::from_mode(metadata.mode() & !forbidden))
}

fn cannot_close(path: &Path, error: &io::Error) -> io::Error {
    let message = format!("cannot close {} to other accounts: {error}", path.display());
    io::Error::new(error.kind(), message)
}

/// Returns whether `dir`, which is the subdirectory `name` of a data directory, contains no files
/// of the user.
fn has_only_skiffs_files(dir: &Path, name: &str) -> io::Result<bool> {
    Ok(names_in(dir)?.iter().all(|entry| is_ours(&format!("{name}/{entry}"))))
}

/// Lists a directory, without the `lost+found` of a file system's root.
fn names_in(dir: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir)? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    names.retain(|name| name != "lost+found");
    Ok(names)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    const VOLUME: &str = "volumes/pvc-8b0ad6a4-6c3e-4d5c-9a43-3d0c4c6a6f3b";

    /// Creates the files and, for paths that end in a slash, directories. Everybody can read them.
    fn create_open(root: &Path, paths: &[&str]) {
        for path in paths {
            let (mode, created) = match path.ends_with('/') {
                true => (0o755, fs::create_dir_all(root.join(path))),
                false => (0o604, fs::write(root.join(path), "")),
            };
            created.unwrap();
            fs::set_permissions(root.join(path), Permissions::from_mode(mode)).unwrap();
        }
    }

    fn mode_of(path: impl AsRef<Path>) -> u32 {
        fs::metadata(path).unwrap().mode() & 0o777
    }

    #[test]
    fn the_directory_itself_is_closed_unless_it_has_files_of_the_user() {
        for (other_entry, expected) in [("lost+found/", 0o700), ("photos/", 0o755)] {
            let dir = tempfile::tempdir().unwrap();
            let volume = format!("{VOLUME}/");
            let entries = ["./", "store/", "volumes/", &volume, "store.json", other_entry];
            create_open(dir.path(), &entries);

            assert_eq!(close_data_dir(dir.path()).unwrap(), [] as [PathBuf; 0]);
            let modes = entries.map(|entry| mode_of(dir.path().join(entry)));
            assert_eq!(modes, [expected, 0o700, 0o700, 0o755, 0o600, 0o755], "{other_entry}");
        }
    }

    #[test]
    fn a_directory_with_only_backups_is_closed() {
        let dir = tempfile::tempdir().unwrap();
        create_open(dir.path(), &["./", "backups/"]);
        assert_eq!(close_data_dir(dir.path()).unwrap(), [] as [PathBuf; 0]);
        assert_eq!([mode_of(&dir), mode_of(dir.path().join(BACKUPS_DIR))], [0o700, 0o700]);
    }

    #[test]
    fn an_empty_directory_for_all_accounts_stays_open() {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(&dir, Permissions::from_mode(0o1777)).unwrap();
        close_data_dir(dir.path()).unwrap();
        assert_eq!(mode_of(&dir), 0o777);
    }

    #[test]
    fn a_linked_directory_is_closed_unless_it_has_files_of_the_user() {
        let dir = tempfile::tempdir().unwrap();
        create_open(dir.path(), &["data/", "ssd/", "ssd/FORMAT", "disk/", "disk/photos/"]);
        let data_dir = dir.path().join("data");
        symlink("../ssd", data_dir.join("store")).unwrap();
        symlink("../disk", data_dir.join("volumes")).unwrap();

        assert_eq!(close_data_dir(&data_dir).unwrap(), [data_dir.join("volumes")]);
        assert_eq!(["ssd", "disk"].map(|name| mode_of(dir.path().join(name))), [0o700, 0o755]);
    }

    #[test]
    fn an_account_keeps_its_directory_but_not_the_volumes_in_it() {
        if skiff_test_needs::skipped(skiff_test_needs::ROOT) {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        create_open(dir.path(), &["./", "volumes/", "pods/", "pods/episode.mp3"]);
        let [volumes, pods] = ["volumes", "pods"].map(|name| dir.path().join(name));
        for path in [dir.path(), &volumes, &pods] {
            chown(path, Some(1000), None).unwrap();
        }

        assert_eq!(close_data_dir(dir.path()).unwrap(), [pods.as_path()]);
        let owner_and_mode = |path: &Path| (path.metadata().unwrap().uid(), mode_of(path));
        assert_eq!([dir.path(), &volumes].map(owner_and_mode), [(1000, 0o755), (0, 0o700)]);
        assert_eq!(owner_and_mode(&pods), (1000, 0o700));
    }
}
