//! `DATA/recovery.paths`: the files that `skiff key recovery` was given on this master.
//!
//! The user moves the key's file off the machine. Only this record can then tell a repeated
//! command, which must keep the key, from a command with a new file name, which replaces it.
//!
//! The record also keeps the paths of former keys. An old setup script that runs again must not
//! replace a newer key either.

use std::io::ErrorKind;
use std::path::{Component, Path, PathBuf};

use anyhow::Context;
use serde::{Deserialize, Serialize};
use skiff_apiserver::recovery::RecoveryKey;
use skiff_files::Access;

const RECORD_FILE: &str = "recovery.paths";

/// The number of paths that are kept. One command adds up to three.
const MAX_PATHS: usize = 100;

/// The record of one master.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Paths {
    /// The fingerprint of the key that the last command has set.
    key: String,
    /// Oldest first.
    paths: Vec<String>,
}

impl Paths {
    /// A record that is missing or damaged knows no path.
    pub(super) fn read(data_dir: &Path) -> anyhow::Result<Self> {
        let file = data_dir.join(RECORD_FILE);
        match std::fs::read(&file) {
            Ok(bytes) => Ok(serde_json::from_slice(&bytes).unwrap_or_default()),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(error).with_context(|| format!("cannot read {}", file.display())),
        }
    }

    /// Whether an earlier command has named this file.
    pub(super) fn contains(&self, file: &Path) -> bool {
        path_spellings(file).iter().any(|spelling| self.paths.contains(spelling))
    }

    /// Whether the record has a path of `key`. An earlier release and a restore record none.
    pub(super) fn has_path_of_key(&self, key: &RecoveryKey) -> bool {
        self.key == key.id()
    }

    /// Records that a command has named `file`, and has put `new_key` in force, if any.
    pub(super) fn add(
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

/// The path as it was typed, as an absolute path, and without links. The first form recognizes
/// the same line in another working directory. The others recognize another way to the same file.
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
        Paths::add(dir, &dir.join("a.key"), None).unwrap();
        Paths::add(dir, Path::new("./b.key"), None).unwrap();

        let record = Paths::read(dir).unwrap();
        assert!(record.contains(&dir.join("link/a.key")));
        assert!(record.contains(&std::env::current_dir().unwrap().join("b.key")));
        assert!(record.paths.contains(&"b.key".to_owned()), "for another working directory");
        assert!(!record.contains(&dir.join("b.key")));
        assert!(!record.contains(&dir.join("other/a.key")));
    }
}
