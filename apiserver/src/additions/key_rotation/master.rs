//! Performs one master's steps in a rotation of the key that encrypts Secrets.
//!
//! A record in the store tracks the progress of all masters. This master reads the record, takes
//! its next step when the record allows it, and then reports the step in the record.
//!
//! A master can continue after a crash. It saves the effect of a step on disk before it reports the
//! step, and each step is safe to repeat. A crash loses only the temporary key pair for receiving
//! the new key. This loss aborts the rotation, unless the masters have already been told to use the
//! new key.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use skiff_client::chain;
use skiff_store::{Store, StoreError, key_id};

use super::exchange::OneTimeKey;
use super::record::{self, ObservedKeyRotation, Rotation, Step};
use crate::pki::{self, PkiError, encryption_key};

/// The pause before a failed step is tried again. The pause doubles with each further failure.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(16);

/// The task on each master that takes part in key rotations.
pub(crate) struct KeyRotationParticipant {
    store: Store,
    /// The directory that contains the key files.
    pki_dir: PathBuf,
    address: SocketAddr,
    one_time_key: Option<OneTimeKey>,
    /// The newest encryption key that this master has received and saved to disk. The key's file
    /// could be lost before the master starts to use the key. The master then uses this copy in
    /// memory.
    saved_key: Option<[u8; 32]>,
    /// The rotation id and the step that this master took last. Reporting a step may need several
    /// attempts, and the step is not repeated for each attempt.
    last_step: Option<(u64, Step)>,
}

#[derive(Debug, thiserror::Error)]
enum KeyRotationStepError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Keys(#[from] PkiError),
    #[error("{} lacks the new key {id}; copy that file from another master", path.display())]
    KeyLost { path: PathBuf, id: String },
}

impl KeyRotationParticipant {
    pub(crate) fn new(store: Store, data_dir: &Path, address: SocketAddr) -> Self {
        Self {
            store,
            pki_dir: pki::dir(data_dir),
            address,
            one_time_key: None,
            saved_key: None,
            last_step: None,
        }
    }

    /// Takes part in each rotation of the encryption key, until the store closes. It watches the
    /// store for a rotation in progress, and does this master's share of the work.
    pub(crate) async fn run(mut self) {
        let mut members_changed_rx = self.store.members_changed();
        let mut pause = FIRST_PAUSE;
        loop {
            let revision = self.store.revision();
            let is_rotating = self.store.snapshot().get(record::RECORD_KEY).is_some();
            if is_rotating && let Err(error) = self.take_next_key_rotation_step().await {
                tracing::warn!(
                    error = chain(&error),
                    "a step of the key rotation has failed, will try again"
                );
                tokio::time::sleep(pause).await;
                pause = pause.saturating_mul(2).min(LONGEST_PAUSE);
                continue;
            }
            pause = FIRST_PAUSE;
            tokio::select! {
                changed = record::wait_for_key_rotation_change(&self.store, revision) => {
                    if changed.is_err() {
                        return;
                    }
                }
                // Also check the key rotation again when the list of masters changes. The rotation
                // may be waiting for a master that has now been removed.
                Ok(()) = members_changed_rx.changed() => {}
            }
        }
    }

    /// Takes this master's next step in the key rotation, and reports the step in the rotation's
    /// record in the store. The caller calls this method again when the record changes. The change
    /// may be this report, or a write by a faster master.
    async fn take_next_key_rotation_step(&mut self) -> Result<(), KeyRotationStepError> {
        let store = self.store.clone();
        let observed = ObservedKeyRotation::read_latest(&store).await?;
        let Some(mut rotation) = observed.rotation.clone() else { return Ok(()) };
        let master_id = match observed.members.is_empty() {
            true => self.address.to_string(),
            false => store.stats().member.to_string(),
        };
        if let Some(step) = rotation.plan_next_key_rotation_step(&master_id, &observed.members) {
            let this_step = Some((rotation.id, step));
            if self.last_step == this_step || self.apply_step(step, &rotation, &master_id).await? {
                self.last_step = this_step;
                let part = rotation.ensure_master_takes_part_in_key_rotation(&master_id);
                part.step = step;
                part.public_key =
                    self.one_time_key.as_ref().map_or(Vec::new(), |key| key.public.clone());
                observed.replace_if_unchanged(Some(rotation)).await?;
            }
        } else if rotation.describe_missing_masters(Step::Reencrypted, &observed.members).is_none()
        {
            observed.replace_if_unchanged(None).await?;
        }
        Ok(())
    }

    /// Performs one step of the encryption key's rotation on this master. Returns false if this
    /// master can never take the step.
    async fn apply_step(
        &mut self,
        step: Step,
        rotation: &Rotation,
        master_id: &str,
    ) -> Result<bool, KeyRotationStepError> {
        match step {
            Step::Answered => self.one_time_key = OneTimeKey::generate(),
            Step::Saved => {
                let wrapped =
                    rotation.masters.get(master_id).and_then(|part| part.wrapped_key.as_ref());
                let key = self.one_time_key.take().and_then(|private| private.unwrap_key(wrapped?));
                let Some(key) = key else { return Ok(false) };
                encryption_key::add_key_to_history(&self.pki_dir, &key)?;
                self.store.add_key(&key)?;
                self.saved_key = Some(key);
            }
            Step::Switched => {
                let id = rotation.decided.as_deref().unwrap_or_default();
                let members = self.store.members().len();
                let masters = if members == 0 { rotation.count } else { members };
                self.switch_to_key(id, masters).await?;
            }
            Step::Reencrypted => self.store.reencrypt().await?,
        }
        tracing::info!(?step, key = self.store.key_id(), "rotating the encryption key");
        Ok(true)
    }

    /// Switches this master to the encryption key with the fingerprint `id`. Fails if this master
    /// does not have that key, although other masters may already use it.
    async fn switch_to_key(
        &mut self,
        id: &str,
        masters: usize,
    ) -> Result<(), KeyRotationStepError> {
        if let Some(key) = self.saved_key.filter(|key| key_id(key) == id) {
            encryption_key::add_key_to_history(&self.pki_dir, &key)?;
        }
        let switched = encryption_key::switch_current_key(&self.pki_dir, id)?;
        if let Some(key) = switched {
            self.store.use_key(&key).await?;
        } else if masters == 1 || encryption_key::is_replaced_key(&self.pki_dir, id)? {
            // A restored backup can contain the record of an old, unfinished key rotation. Keep the
            // current encryption key and report no error, so that the old rotation can finish.
            tracing::warn!(
                id,
                "cannot switch to another encryption key: the key of the rotation is outdated \
                 or unknown, so the current key is kept"
            );
        } else {
            let path = self.pki_dir.join(encryption_key::HISTORY);
            return Err(KeyRotationStepError::KeyLost { path, id: id.to_owned() });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use skiff_store::StoreConfig;

    use super::*;

    #[tokio::test]
    async fn no_master_of_several_goes_on_without_the_new_key() {
        let data = tempfile::tempdir().unwrap();
        let old = pki::encryption_key(data.path()).unwrap();
        let new = [2_u8; 32];
        let store = Store::open(StoreConfig::new(data.path().join("store"), old)).await.unwrap();
        let mut master =
            KeyRotationParticipant::new(store.clone(), data.path(), "127.0.0.1:1".parse().unwrap());
        for (name, saved, decided, masters, goes_on, current) in [
            ("the history is lost", None, new, 3, false, old),
            ("restored with older keys", None, new, 1, true, old),
            ("the key is current already", None, old, 3, true, old),
            ("the key is still in memory", Some(new), new, 3, true, new),
            ("restored with newer keys", None, old, 3, true, new),
        ] {
            master.saved_key = saved;
            assert_eq!(
                master.switch_to_key(&key_id(&decided), masters).await.is_ok(),
                goes_on,
                "{name}"
            );
            assert_eq!(store.key_id(), key_id(&current), "{name}");
            assert_eq!(pki::encryption_key(data.path()).unwrap(), current, "{name}");
        }
        store.close().await.unwrap();
    }
}
