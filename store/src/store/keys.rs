//! Changes the encryption key of a running member.
//!
//! A rotation has three steps, and every member must finish one before any begins the next:
//! [`Store::add_key`], [`Store::use_key`], [`Store::reencrypt`]. Each is safe to repeat.
//!
//! The store saves no key. Its caller brings the key to all members, keeps them in step,
//! and passes both keys to every start until the last step has succeeded.

use std::path::PathBuf;

use super::Store;
use crate::disk;
use crate::encryption::EncryptionError;
use crate::etcd::Writer;
use crate::messages::request::Request;
use crate::types::StoreError;

/// The place of a store's ciphertext.
pub(super) enum StorageBackend {
    Memory,
    Disk(PathBuf),
    Etcd(Writer),
}

impl Store {
    /// The [`key_id`](crate::key_id) of the key that encrypts.
    pub fn key_id(&self) -> String {
        self.inner.cipher.current_key_id()
    }

    /// Lets this member decrypt values under `key`.
    pub fn add_key(&self, key: &[u8; 32]) -> Result<(), StoreError> {
        self.inner.cipher.add_key(key, false).map_err(encryption_to_store_error)
    }

    /// Encrypts with `key` from now on. Waits for commits under the former key.
    pub async fn use_key(&self, key: &[u8; 32]) -> Result<(), StoreError> {
        let _exclusive_guard = self.inner.key_change_lock.write().await;
        self.inner.cipher.add_key(key, true).map_err(encryption_to_store_error)
    }

    /// Replaces this member's files, or the live values in etcd, by ones under the current key.
    /// Afterwards the store opens with that key alone. Reads and writes go on meanwhile.
    pub async fn reencrypt(&self) -> Result<(), StoreError> {
        // The last writes under a former key must be applied.
        let snapshot = self.snapshot_latest().await?;
        let dir = match &self.inner.backend {
            StorageBackend::Memory => return Ok(()),
            StorageBackend::Etcd(writer) => return writer.reencrypt(&snapshot).await,
            StorageBackend::Disk(dir) => dir.clone(),
        };

        // Let the driver rewrite the files. There is no timeout, because a large store takes long.
        self.send_request(|reply| Request::Rewrite { reply }).await?;

        // Record in the file `FORMAT` that the directory now uses the current key.
        let cipher = self.inner.cipher.clone();
        let write_task = tokio::task::spawn_blocking(move || disk::write_format(&dir, &cipher));
        let written = write_task.await.map_err(|_| StoreError::Closed)?;
        written.map_err(|error| StoreError::Disk(format!("cannot write the file FORMAT: {error}")))
    }
}

pub(super) fn encryption_to_store_error(error: EncryptionError) -> StoreError {
    StoreError::Invalid(error.to_string())
}
