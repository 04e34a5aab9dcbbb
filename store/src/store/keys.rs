//! Changes the encryption key of a running member.
//!
//! The members share encrypted values, so no member may encrypt with a new key before all members
//! can decrypt with it. A key rotation therefore has three steps: [`Store::add_key`],
//! [`Store::use_key`] and [`Store::reencrypt`]. Every member must finish a step before any member
//! begins the next step. Each step is safe to repeat.
//!
//! The store does not save any key. The caller must bring the new key to all members, and
//! coordinate the steps. Until the last step has succeeded, the caller must pass both keys to every
//! start of the store.

use std::path::PathBuf;

use super::Store;
use crate::disk;
use crate::disk_error::DiskError;
use crate::encryption::EncryptionError;
use crate::etcd::Writer;
use crate::messages::request::Request;
use crate::types::StoreError;

/// The place where a store saves its data, including the encrypted values.
pub(super) enum StorageBackend {
    Memory,
    Disk(PathBuf),
    Etcd(Writer),
}

impl Store {
    /// Returns the [`key_id`](crate::key_id) of the key that encrypts new values.
    pub fn key_id(&self) -> String {
        self.inner.cipher.current_key_id()
    }

    /// Lets this member decrypt values that were encrypted with `key`.
    pub fn add_key(&self, key: &[u8; 32]) -> Result<(), StoreError> {
        self.inner.cipher.add_key(key).map_err(encryption_to_store_error)
    }

    /// Encrypts all new values with `key`. First waits for the running commits that use the
    /// previous key.
    pub async fn use_key(&self, key: &[u8; 32]) -> Result<(), StoreError> {
        let _exclusive_guard = self.inner.key_change_lock.write().await;
        self.inner.cipher.use_key(key).map_err(encryption_to_store_error)
    }

    /// Encrypts all saved data again with the current key. This rewrites this member's files, or
    /// the current values in etcd. Afterwards the store can be opened with that key alone. Reads
    /// and writes continue in the meantime.
    pub async fn reencrypt(&self) -> Result<(), StoreError> {
        // Wait until the last writes that used the previous key are applied.
        let snapshot = self.snapshot_latest().await?;
        let dir = match &self.inner.backend {
            StorageBackend::Memory => return Ok(()),
            StorageBackend::Etcd(writer) => return writer.reencrypt(&snapshot).await,
            StorageBackend::Disk(dir) => dir.clone(),
        };

        // Ask the store's writer thread to write all data files again with the current key. There
        // is no timeout, because this takes long for a large store.
        self.send_request(|reply| Request::Rewrite { reply }).await?;

        // Save the id of the current encryption key in the file `FORMAT`, to record that the data
        // directory needs no older key.
        let cipher = self.inner.cipher.clone();
        let write_task =
            tokio::task::spawn_blocking(move || disk::write_format_version_file(&dir, &cipher));
        let written = write_task.await.map_err(|_| StoreError::Closed)?;
        written.map_err(|error| {
            StoreError::Disk(DiskError::caused_by(&error).context("cannot write the file FORMAT"))
        })
    }
}

pub(super) fn encryption_to_store_error(error: EncryptionError) -> StoreError {
    StoreError::Invalid(error.to_string())
}
