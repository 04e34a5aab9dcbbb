//! Lists the recovery keys that `skiff restore --new-keys` has replaced. A thief may have such a
//! key, so it must not protect new backups.
//!
//! The restore writes the keys' fingerprints into the store, from where they reach all masters and
//! all later backups. Each master copies them to `DATA/recovery.retired`, because commands must
//! know them while the master is stopped.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::Path;

use skiff_store::{Draft, Snapshot, Write};
use skiff_util::files::Access;
use tracing::warn;

const FILE: &str = "recovery.retired";
const ENTRY_KEY: &str = "/~store/retired-recovery-keys";

/// The fingerprints of retired keys.
pub type Ids = BTreeSet<String>;

/// Returns the fingerprints in the file of the master in `data_dir`.
pub fn read(data_dir: &Path) -> io::Result<Ids> {
    match std::fs::read(data_dir.join(FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Ids::new()),
        bytes => Ok(parse(&bytes?)),
    }
}

/// Adds `ids` to the file of the master in `data_dir`. Writes nothing if the file has them all.
pub fn add(data_dir: &Path, ids: &Ids) -> io::Result<()> {
    let known = read(data_dir)?;
    if ids.is_subset(&known) {
        return Ok(());
    }
    // The file is public, because root may write it while the master runs as another user.
    skiff_util::files::replace(&data_dir.join(FILE), &encode(&(&known | ids)), Access::Public)
}

/// Returns the write that adds `ids` to the list in the backup's data `saved`.
pub fn plan_write(saved: &Snapshot, ids: &Ids) -> Write {
    let bytes = encode(&(&read_from_store(saved) | ids)).into();
    Write::Put(ENTRY_KEY.into(), Draft { bytes, revision_at: None, encrypted: false })
}

/// Copies the fingerprints in the store to the master's file, and returns them.
pub(super) fn copy_from_store(state: &Snapshot, data_dir: &Path) -> Ids {
    let ids = read_from_store(state);
    if let Err(error) = add(data_dir, &ids) {
        warn!(%error, "cannot update {}", data_dir.join(FILE).display());
    }
    ids
}

fn read_from_store(state: &Snapshot) -> Ids {
    state.get(ENTRY_KEY).map(|entry| parse(&entry.value)).unwrap_or_default()
}

fn parse(bytes: &[u8]) -> Ids {
    String::from_utf8_lossy(bytes).split_whitespace().map(str::to_owned).collect()
}

fn encode(ids: &Ids) -> Vec<u8> {
    let mut text = String::new();
    for id in ids {
        text.push_str(id);
        text.push('\n');
    }
    text.into_bytes()
}
