//! Restores a backup whose encryption key is lost. The encrypted entries are left out. Their names
//! are not encrypted, so they can still be listed.

use std::path::Path;
use std::sync::Arc;

use super::StoreConfig;
use super::backup::{BackupError, Contents, create_store, scan_without_decrypting};
use crate::state_machine::{Entries, StateMachine};
use crate::types::{Key, Revision, StoreError, Write};
use crate::view::Snapshot;

/// Verifies a backup file, and returns the names of its encrypted entries.
pub fn encrypted_entry_names(file: &Path) -> Result<Vec<Key>, BackupError> {
    let mut names = Vec::new();
    scan_without_decrypting(file, &mut |entry| names.extend(entry.encrypted.then_some(entry.key)))?;
    Ok(names)
}

/// Restores a backup like [`restore`](crate::restore), but leaves out all encrypted entries.
/// The encryption key in `config` is only used for the new store.
pub fn restore_plain_entries(
    config: &StoreConfig,
    file: &Path,
    used: Revision,
    plan: &mut dyn FnMut(&Snapshot) -> Result<Vec<Write>, StoreError>,
) -> Result<Contents, BackupError> {
    create_store(config, |_| load_plain_entries(file), used, plan)
}

fn load_plain_entries(file: &Path) -> Result<StateMachine, BackupError> {
    let mut entries = Entries::new();
    let (contents, _recovery_entry) = scan_without_decrypting(file, &mut |entry| {
        if !entry.encrypted {
            entries.insert(entry.key.clone(), Arc::new(entry));
        }
    })?;
    Ok(StateMachine::restore(entries, contents.revision))
}
