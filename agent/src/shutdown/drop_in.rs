//! Manages the drop-in configuration file that sets how long logind may delay a shutdown. The
//! file's name contains the installation's ID, and the file is removed together with the
//! installation.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Skiff's drop-in file in logind's configuration directory.
pub(crate) struct DropIn {
    path: PathBuf,
    /// The path where early versions of Skiff wrote this file. That name does not work. The package
    /// `unattended-upgrades` installs a file with the same logind setting. Its name sorts later, so
    /// it overrides Skiff's file.
    old_path: PathBuf,
}

impl DropIn {
    /// Returns the drop-in file of the installation `instance` in `dir`. The name starts with `zz`,
    /// because the file that sorts last overrides the others.
    pub(crate) fn new(dir: &Path, instance: &str) -> Self {
        Self {
            path: dir.join(format!("zz-skiff-{instance}.conf")),
            old_path: dir.join(format!("99-skiff-{instance}.conf")),
        }
    }

    /// Returns whether the drop-in file exists, under its current or its old name.
    pub(crate) fn exists(&self) -> bool {
        self.path.exists() || self.old_path.exists()
    }

    /// Writes the drop-in file, so that logind allows a shutdown to be delayed by `delay`. Returns
    /// whether anything changed on disk.
    pub(crate) fn write(&self, delay: Duration) -> io::Result<bool> {
        let text = format!(
            "# Made by Skiff for --shutdown-grace-period; `skiff down` removes it.\n\
             [Login]\nInhibitDelayMaxSec={}\n",
            delay.as_secs()
        );
        let was_old = remove_file_if_exists(&self.old_path)?;
        if fs::read_to_string(&self.path).is_ok_and(|known| known == text) {
            return Ok(was_old);
        }
        if let Some(dir) = self.path.parent() {
            fs::create_dir_all(dir)?;
        }
        fs::write(&self.path, text)?;
        Ok(true)
    }

    /// Removes the drop-in file, and also its directory if that is then empty. Returns whether the
    /// file existed.
    pub(crate) fn remove(&self) -> io::Result<bool> {
        let removed = [remove_file_if_exists(&self.old_path)?, remove_file_if_exists(&self.path)?];
        if removed == [false, false] {
            return Ok(false);
        }
        match self.path.parent().map(fs::remove_dir) {
            Some(Err(error)) if error.kind() != ErrorKind::DirectoryNotEmpty => Err(error),
            _ => Ok(true),
        }
    }
}

/// Removes a file. Returns whether it existed.
fn remove_file_if_exists(path: &Path) -> io::Result<bool> {
    match fs::remove_file(path) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_drop_in_is_removed_without_a_trace() {
        let dir = tempfile::tempdir().unwrap();
        let conf = dir.path().join("logind.conf.d");
        let ours = DropIn::new(&conf, "1234");
        assert!(!ours.remove().unwrap(), "nothing to remove");
        assert!(ours.write(Duration::from_secs(32)).unwrap());
        assert!(!ours.write(Duration::from_secs(32)).unwrap(), "it says so already");
        assert!(ours.write(Duration::from_secs(7)).unwrap());
        let text = fs::read_to_string(conf.join("zz-skiff-1234.conf")).unwrap();
        assert!(text.ends_with("\n[Login]\nInhibitDelayMaxSec=7\n"), "{text}");
        assert!(conf.join("zz-skiff-1234.conf") > conf.join("unattended-upgrades-logind.conf"));
        fs::write(conf.join("99-skiff-1234.conf"), "old").unwrap();
        assert!(ours.write(Duration::from_secs(7)).unwrap(), "the old name goes");
        assert!(!conf.join("99-skiff-1234.conf").exists());
        let other = DropIn::new(&conf, "5678");
        other.write(Duration::from_secs(1)).unwrap();
        assert!(ours.remove().unwrap());
        assert!(other.exists() && !ours.exists());
        assert!(other.remove().unwrap());
        assert!(!conf.exists());
    }
}
