//! Reminds the user of a recovery key that Skiff has created, until the user has taken the key's
//! file away from the master.

use std::path::{Path, PathBuf};

use anyhow::Context;
use skiff_apiserver::recovery::{RecoveryKey, file_to_take_away};

/// A reminder of one key file.
pub(crate) struct Reminder {
    pub(crate) problem: String,
    pub(crate) fix: String,
}

/// Returns a reminder for each key file that still waits in `dir`, which is the directory of a
/// master or of a lab.
pub(crate) fn reminders(dir: &Path) -> Vec<Reminder> {
    let masters = super::master_dirs(dir).unwrap_or_default();
    let files = masters.iter().filter_map(|master| file_to_take_away(master));
    let remind = |file: PathBuf| Reminder {
        problem: "the recovery key is still on the master, so it would be lost with the master's \
                  disk, and the Secrets in the backups with it"
            .to_owned(),
        fix: format!("move {} to another machine, apart from the backups", file.display()),
    };
    files.map(remind).collect()
}

/// Removes the waiting files that contain `key`, because the user now has that key in `copy`.
pub(super) fn remove_files(
    masters: &[PathBuf],
    key: &RecoveryKey,
    copy: &Path,
) -> anyhow::Result<()> {
    for file in masters.iter().filter_map(|master| file_to_take_away(master)) {
        let has_key = RecoveryKey::read(&file).is_ok_and(|waiting| waiting == *key);
        if has_key && !skiff_util::files::is_same_place(&file, copy) {
            std::fs::remove_file(&file)
                .with_context(|| format!("cannot remove {}", file.display()))?;
        }
    }
    Ok(())
}
