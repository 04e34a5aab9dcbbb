//! Remembers the paths of the key files that were passed to `skiff key recovery` on this master.
//! The paths are stored in `DATA/recovery.paths`.
//!
//! Users move the key file off the machine, so the file is missing when the command runs again. The
//! remembered paths tell what a missing file means:
//!
//! - If the path is known, the user is repeating an earlier command, and the key is kept.
//! - If the path is new, the user wants a new key, which replaces the current key.
//!
//! The paths of earlier keys are remembered too. So an old setup script does not replace a newer
//! key when it runs again.

use std::io::ErrorKind;
use std::path::{Component, Path, PathBuf};

use anyhow::Context;
use serde::{Deserialize, Serialize};
use skiff_apiserver::recovery::RecoveryKey;
use skiff_lifecycle::disk::recovery_key::PATHS_FILE;
use skiff_util::files::Access;

/// The maximum number of key file paths that a master remembers. Each run of `skiff key recovery`
/// adds up to three spellings of one path.
const MAX_PATHS: usize = 100;

/// The paths that were passed to `skiff key recovery` on one master.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Paths {
    /// The fingerprint of the recovery key that `skiff key recovery` has set most recently.
    key: String,
    /// The paths of the key files that were passed to `skiff key recovery`, oldest first.
    paths: Vec<String>,
}

impl Paths {
    /// Reads the file `recovery.paths` in `data_dir`, which lists the key files that were passed to
    /// `skiff key recovery`. A missing or damaged file is treated as an empty list.
    pub(super) fn read(data_dir: &Path) -> anyhow::Result<Self> {
        let file = data_dir.join(PATHS_FILE);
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

    /// Returns whether Skiff knows the path of the file that gave the user the recovery key `key`.
    /// The path is unknown if the data directory has the key but no list of paths for it.
    pub(super) fn is_key_file_path_known(&self, key: &RecoveryKey) -> bool {
        self.key == key.id()
    }

    /// Adds `file` to the list of key files that were passed to `skiff key recovery`, and saves the
    /// list in `data_dir`. `new_key` is the recovery key that this run of the command has set, if
    /// any.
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

        let path = data_dir.join(PATHS_FILE);
        skiff_util::files::ensure(&path, &serde_json::to_vec_pretty(&record)?, Access::Private)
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
