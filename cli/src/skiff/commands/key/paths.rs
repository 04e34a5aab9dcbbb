//! Records the key files that were passed to `skiff key recovery` on this master. The record is
//! stored in `DATA/recovery.paths`.
//!
//! The user moves the key file off the machine, so the file no longer exists when the command runs
//! again. Only this record can then distinguish two cases. A repeated command must keep the key,
//! but a command with a new file name replaces the key.
//!
//! The record also keeps the paths of former keys, so that an old setup script that runs again does
//! not replace a newer key.

use std::io::ErrorKind;
use std::path::{Component, Path, PathBuf};

use anyhow::Context;
use serde::{Deserialize, Serialize};
use skiff_apiserver::recovery::RecoveryKey;
use skiff_files::Access;

const RECORD_FILE: &str = "recovery.paths";

/// The maximum number of paths that the record keeps. One command adds up to three.
const MAX_PATHS: usize = 100;

/// The paths that were passed to `skiff key recovery` on one master.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Paths {
    /// The fingerprint of the recovery key that the most recent command has set.
    key: String,
    /// The recorded paths, oldest first.
    paths: Vec<String>,
}

impl Paths {
    /// Reads the record in `data_dir`. A missing or damaged record is treated as empty.
    pub(super) fn read(data_dir: &Path) -> anyhow::Result<Self> {
        let file = data_dir.join(RECORD_FILE);
        match std::fs::read(&file) {
            Ok(bytes) => Ok(serde_json::from_slice(&bytes).unwrap_or_default()),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(error).with_context(|| format!("cannot read {}", file.display())),
        }
    }

    /// Returns whether `file` was passed to an earlier `skiff key recovery` command.
    pub(super) fn contains(&self, file: &Path) -> bool {
        path_spellings(file).iter().any(|spelling| self.paths.contains(spelling))
    }

    /// Returns whether the record includes a path of `key`. It does not if the key was set by an
    /// earlier release of Skiff, or by a restore.
    pub(super) fn is_key_file_path_known(&self, key: &RecoveryKey) -> bool {
        self.key == key.id()
    }

    /// Records that `file` was passed to the command. `new_key` is the recovery key that the
    /// command has set, if any.
    pub(super) fn remember_key_file_path(
        data_dir: &Path,
        file: &Path,
        new_key: Option<&RecoveryKey>,
    ) -> anyhow::Result<()> {
        let mut record = Self::read(data_dir)?;
        if let Some(key) = new_key {
            record.key = key.id();
        }
        for spelling in path_spellings(file) {
            record.paths.retain(|known| *known != spelling);
            record.paths.push(spelling);
        }
        record.paths.drain(..record.paths.len().saturating_sub(MAX_PATHS));

        let path = data_dir.join(RECORD_FILE);
        skiff_files::ensure(&path, &serde_json::to_vec_pretty(&record)?, Access::Private)
            .with_context(|| format!("cannot write {}", path.display()))
    }
}

/// Returns up to three forms of a path: as it was typed, as an absolute path, and with links
/// resolved.
///
/// The first form recognizes the same command line in another working directory. The other forms
/// recognize a different path to the same file.
fn path_spellings(file: &Path) -> Vec<String> {
    let typed = PathBuf::from_iter(file.components().filter(|part| *part != Component::CurDir));
    let absolute = std::path::absolute(file).ok();
    let resolved = absolute.as_ref().and_then(|path| {
        let dir = path.parent()?.canonicalize().ok()?;
        Some(dir.join(path.file_name()?))
    });
    let all = [Some(typed), absolute, resolved];
    all.iter().flatten().map(|path| path.display().to_string()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_recognized_by_its_line_and_by_its_place() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        std::os::unix::fs::symlink(dir, dir.join("link")).unwrap();
        Paths::remember_key_file_path(dir, &dir.join("a.key"), None).unwrap();
        Paths::remember_key_file_path(dir, Path::new("./b.key"), None).unwrap();

        let record = Paths::read(dir).unwrap();
        assert!(record.contains(&dir.join("link/a.key")));
        assert!(record.contains(&std::env::current_dir().unwrap().join("b.key")));
        assert!(record.paths.contains(&"b.key".to_owned()), "for another working directory");
        assert!(!record.contains(&dir.join("b.key")));
        assert!(!record.contains(&dir.join("other/a.key")));
    }
}
