//! Removes a master's recovery key when the master gets another CA.
//!
//! A thief of the old keys also has the old recovery key, which would open all new backups. So the
//! master forgets that key. A restore also lists the key's fingerprint in `DATA/recovery.retired`.

use std::path::Path;

use skiff_apiserver::recovery::{KEY_FILE, TAKE_AWAY_FILE};

/// The file that lists the paths that the user has given to `skiff key recovery`.
pub const PATHS_FILE: &str = "recovery.paths";
const RETIRED_FILE: &str = "recovery.retired";

/// Whether `skiff restore --new-keys` has replaced the recovery key with the fingerprint `id`.
pub fn is_retired(data_dir: &Path, id: &str) -> anyhow::Result<bool> {
    let retired = super::read_trimmed(&data_dir.join(RETIRED_FILE))?.unwrap_or_default();
    Ok(retired.lines().any(|line| line == id))
}

/// Records that the recovery key with the fingerprint `id` must not protect new backups.
pub(crate) fn retire(data_dir: &Path, id: &str) -> anyhow::Result<()> {
    if is_retired(data_dir, id)? {
        return Ok(());
    }
    let file = data_dir.join(RETIRED_FILE);
    let earlier = super::read_trimmed(&file)?.unwrap_or_default();
    super::write_atomically(&file, format!("{id}\n{earlier}").as_bytes())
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
