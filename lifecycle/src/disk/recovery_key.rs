//! Removes a master's recovery key when the master gets another CA.
//!
//! A thief of the old keys also has the old recovery key, which would open all new backups. So the
//! master forgets that key. A restore also lists the key as [`retired`].

use std::path::Path;

use anyhow::Context;
use skiff_apiserver::recovery::{KEY_FILE, TAKE_AWAY_FILE, retired};

/// The file that lists the paths that the user has given to `skiff key recovery`.
pub const PATHS_FILE: &str = "recovery.paths";

/// Whether `skiff restore --new-keys` has replaced the recovery key with the fingerprint `id`.
pub fn is_retired(data_dir: &Path, id: &str) -> anyhow::Result<bool> {
    let ids = retired::read(data_dir).with_context(|| {
        format!("cannot read the list of retired recovery keys in {}", data_dir.display())
    })?;
    Ok(ids.contains(id))
}

/// Whether the data directory has a file with a recovery key.
pub(crate) fn exists(data_dir: &Path) -> bool {
    [KEY_FILE, TAKE_AWAY_FILE].iter().any(|name| super::may_exist(&data_dir.join(name)))
}

/// Removes the master's recovery key. The caller must have saved a copy in the directory `former`.
pub(crate) fn forget(data_dir: &Path) -> anyhow::Result<()> {
    for name in [PATHS_FILE, TAKE_AWAY_FILE, KEY_FILE] {
        super::remove_durably(&data_dir.join(name))?;
    }
    Ok(())
}
