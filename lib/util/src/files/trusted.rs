//! Refuses a directory in which another account could place files for root to run.
//!
//! Root runs the manifests of static pods, and obeys the files of a lab or a lesson. In a public
//! directory such as `/tmp`, another account can create the chosen path first, and then controls
//! these files. So an entry of a public directory must belong to root, to this process's user, or
//! to the user who ran `sudo`.
//!
//! Outside public directories, any owner and any group is accepted, because the user has chosen
//! them. So a service, which does not know who ran `sudo`, can use a directory in a user's home.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::process::geteuid;

const OTHERS_MAY_WRITE: u32 = 0o002;
const OTHERS_MAY_ENTER: u32 = 0o001;
/// In a directory with this bit, an account cannot rename or remove the entries of other accounts.
const STICKY_BIT: u32 = 0o1000;

/// Creates `dir` and its parents if they are missing, and then runs [`check_dir`]. If every account
/// can write to `dir`, but no other account has done so yet, they lose that permission.
pub fn create_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o755).create(dir)?;
    let trusted_users = trusted_users();
    check_each_name(&std::path::absolute(dir)?, &trusted_users)?;

    // A directory with the sticky bit, such as `/tmp`, is meant to be public.
    let permissions = dir.metadata()?.permissions();
    if permissions.mode() & (OTHERS_MAY_WRITE | STICKY_BIT) == OTHERS_MAY_WRITE {
        // The entries are checked afterwards, so that nobody can add one in between.
        fs::set_permissions(dir, Permissions::from_mode(permissions.mode() & !OTHERS_MAY_WRITE))?;
        for entry in fs::read_dir(dir)? {
            if !trusted_users.contains(&entry?.metadata()?.uid()) {
                fs::set_permissions(dir, permissions)?;
                break;
            }
        }
    }
    check_dir(dir)
}

/// Fails if `dir` is missing, or if an account that the user has not chosen can control its files.
pub fn check_dir(dir: &Path) -> io::Result<()> {
    check_dir_for_users(&std::path::absolute(dir)?, &trusted_users())
}

fn trusted_users() -> Vec<u32> {
    let mut users = vec![0, geteuid().as_raw()];
    users.extend(std::env::var("SUDO_UID").ok().and_then(|id| id.parse::<u32>().ok()));
    users
}

fn check_dir_for_users(dir: &Path, trusted_users: &[u32]) -> io::Result<()> {
    // This step comes first, because it also fails if symbolic links form a loop.
    if is_public(&dir.canonicalize()?)? {
        return refuse(&format!("every account can write to {}", dir.display()));
    }
    check_each_name(dir, trusted_users)
}

/// Follows the absolute `path` from the root directory, as the kernel does. Fails at the first name
/// that another account has created, or could replace.
fn check_each_name(path: &Path, trusted_users: &[u32]) -> io::Result<()> {
    let mut parent = PathBuf::from("/");
    for name in path.components().skip(1) {
        let entry = parent.join(name);
        let metadata = entry.symlink_metadata()?;
        if is_public(&parent)? {
            let shown = entry.display();
            if parent.metadata()?.mode() & STICKY_BIT == 0 {
                let parent = parent.display();
                return refuse(&format!(
                    "every account can replace {shown} by writing to {parent}"
                ));
            }
            let owner = metadata.uid();
            if !trusted_users.contains(&owner) {
                return refuse(&format!(
                    "{shown} is in a public directory, and belongs to the user ID {owner}"
                ));
            }
        }
        if metadata.is_symlink() {
            check_each_name(&parent.join(entry.read_link()?), trusted_users)?;
        }
        parent = entry.canonicalize()?;
    }
    Ok(())
}

/// Whether every account can reach `dir` and write to it. The path must have no symbolic links.
fn is_public(dir: &Path) -> io::Result<bool> {
    for ancestor in dir.ancestors() {
        if ancestor.metadata()?.mode() & OTHERS_MAY_ENTER == 0 {
            return Ok(false);
        }
    }
    Ok(dir.metadata()?.mode() & OTHERS_MAY_WRITE != 0)
}

fn refuse(cause: &str) -> io::Result<()> {
    Err(io::Error::other(format!(
        "{cause}, so another account could make root run its programs; correct the owner and the \
         mode, or choose a new directory in /var/lib"
    )))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{lchown, symlink};

    use super::*;

    /// Creates a directory that every account can reach, and subdirectories with the given modes.
    fn create_tree(modes: &[(&str, u32)]) -> tempfile::TempDir {
        let root = tempfile::tempdir_in("/tmp").unwrap();
        fs::set_permissions(&root, Permissions::from_mode(0o755)).unwrap();
        for (name, mode) in modes {
            let dir = root.path().join(name);
            fs::create_dir(&dir).unwrap();
            fs::set_permissions(&dir, Permissions::from_mode(*mode)).unwrap();
        }
        root
    }

    #[track_caller]
    fn assert_outcome(case: &str, result: io::Result<()>, expected_cause: Option<&str>) {
        match (result, expected_cause) {
            (Ok(()), None) => {}
            (Err(error), Some(cause)) if error.to_string().contains(cause) => {}
            (result, _) => panic!("{case}: {result:?}"),
        }
    }

    #[test]
    fn a_directory_that_everybody_can_change_is_refused() {
        let root = create_tree(&[
            ("team", 0o775),
            ("sticky", 0o1777),
            ("open", 0o777),
            ("private", 0o700),
            ("private/open", 0o777),
        ]);
        let cases = [
            ("new/lab", None),
            ("team", None),
            ("sticky/lab", None),
            ("private/open", None),
            ("sticky", Some("every account can write")),
            ("open/new/lab", Some("every account can replace")),
            // The directory has only our own entries, so its mode is repaired.
            ("open", None),
        ];
        for (name, expected_cause) in cases {
            assert_outcome(name, create_dir(&root.path().join(name)), expected_cause);
        }
    }

    #[test]
    fn another_owner_is_refused_only_in_a_public_directory() {
        if skiff_test_needs::skipped(skiff_test_needs::ROOT) {
            return;
        }
        let root = create_tree(&[
            ("home", 0o755),
            ("tmp", 0o1777),
            ("tmp/lab", 0o755),
            ("tmp/lab/pods", 0o755),
            ("open", 0o777),
            ("open/planted", 0o755),
        ]);
        let path = |name: &str| root.path().join(name);
        symlink("../home", path("tmp/link")).unwrap();
        symlink("tmp/link", path("roots-link")).unwrap();
        for name in ["home", "tmp/lab", "tmp/link", "open/planted"] {
            lchown(path(name), Some(1234), None).unwrap();
        }

        assert_outcome("open", create_dir(&path("open")), Some("every account can write"));
        assert_outcome("home", check_dir_for_users(&path("home"), &[0]), None);
        for name in ["tmp/lab", "tmp/lab/pods", "tmp/link", "tmp/link/", "roots-link"] {
            assert_outcome(name, check_dir_for_users(&path(name), &[0]), Some("user ID 1234"));
            assert_outcome(name, check_dir_for_users(&path(name), &[0, 1234]), None);
        }
    }
}
