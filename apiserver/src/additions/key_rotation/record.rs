//! The record in the store that tracks a key rotation. The record exists only while a rotation is
//! in progress.
//!
//! Each write succeeds only if the record has not changed since it was read. So all masters see the
//! same sequence of states.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skiff_store::{Compare, Draft, KeyRange, Revision, Store, StoreError, Txn, Write};

/// The store key of the record that tracks a rotation of the encryption key. It cannot collide with
/// the store key of an object, because no API group begins with `~`.
pub const RECORD_KEY: &str = "/~store/key-rotation";

/// The record of a key rotation that is in progress.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Rotation {
    /// A random id of this key rotation. The master that started the rotation uses the id to notice
    /// a replacement by another rotation.
    pub(super) id: u64,
    /// The number of masters, if the cluster uses etcd. It is needed because etcd has no list of
    /// the masters.
    pub(super) count: usize,
    /// The fingerprint of the new encryption key. It is `None` until all masters have saved that
    /// key. Once it is set, the masters switch to the new key, and the key rotation can no longer
    /// be aborted.
    pub(super) decided: Option<String>,
    /// Each master's progress in the key rotation. The map's key is the master's Raft member id, or
    /// its address if the cluster uses etcd.
    pub(super) masters: BTreeMap<String, Part>,
}

/// One master's progress in a rotation of the encryption key. It includes the data that the master
/// needs to receive the new key.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Part {
    pub(super) step: Step,
    pub(super) public_key: Vec<u8>,
    /// The new encryption key, encrypted so that only the owner of `public_key` can read it.
    pub(super) wrapped_key: Option<Vec<u8>>,
}

/// The steps that each master takes in a key rotation, in their order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Step {
    #[default]
    Answered,
    Saved,
    Switched,
    Reencrypted,
}

/// The names of the Raft group's members, by member id. The map is empty if the cluster uses etcd.
pub(super) type MemberNames = BTreeMap<String, String>;

impl Rotation {
    /// Lists the masters that have not yet finished the given step of the key rotation, as text.
    /// Returns `None` if all masters have finished the step.
    pub(super) fn describe_missing_masters(
        &self,
        step: Step,
        members: &MemberNames,
    ) -> Option<String> {
        let has_taken = |id: &String| self.masters.get(id).is_some_and(|part| part.step >= step);
        if members.is_empty() {
            let taken = self.masters.keys().filter(|id| has_taken(id)).count();
            let total = self.count;
            return (taken < total).then(|| format!("{} of {total} masters", total - taken));
        }
        let missing = members.iter().filter(|(id, _)| !has_taken(id));
        let names = Vec::from_iter(missing.map(|(id, name)| format!("master {id} ({name})")));
        (!names.is_empty()).then(|| names.join(", "))
    }

    /// Returns the step of the key rotation that the given master can take now. Returns `None` if
    /// that master must wait or has finished all steps.
    pub(super) fn plan_next_key_rotation_step(
        &self,
        master_id: &str,
        members: &MemberNames,
    ) -> Option<Step> {
        let part = self.masters.get(master_id);
        match (self.decided.is_some(), part.map(|part| part.step)) {
            (false, None) => Some(Step::Answered),
            (false, Some(Step::Answered)) => part?.wrapped_key.as_ref().map(|_| Step::Saved),
            // All masters must now switch to the new key. This includes a master that has reported
            // no step (`None`), because that master received the new key when it joined the
            // cluster.
            (true, None | Some(Step::Answered | Step::Saved)) => Some(Step::Switched),
            // Re-encrypt the data only after all masters have switched to the new key. Until then,
            // values that are encrypted with the former key may still arrive.
            (true, Some(Step::Switched)) => self
                .describe_missing_masters(Step::Switched, members)
                .is_none()
                .then_some(Step::Reencrypted),
            (false, Some(_)) | (true, Some(Step::Reencrypted)) => None,
        }
    }

    /// Returns the given master's progress in this key rotation. Adds the master if it is not
    /// listed yet. With etcd, more masters may take part than expected. This method then also
    /// raises the expected number (`count`).
    pub(super) fn ensure_master_takes_part_in_key_rotation(
        &mut self,
        master_id: &str,
    ) -> &mut Part {
        if self.count > 0 && !self.masters.contains_key(master_id) {
            self.count = self.count.max(self.masters.len() + 1);
        }
        self.masters.entry(master_id.to_owned()).or_default()
    }
}

/// The newest state of the key rotation in the store, and the members of the Raft group. The list
/// of members is at least as new as the rotation's state.
pub(super) struct ObservedKeyRotation<'a> {
    pub(super) rotation: Option<Rotation>,
    pub(super) members: MemberNames,
    store: &'a Store,
    revision: Revision,
    unchanged: Compare,
}

impl<'a> ObservedKeyRotation<'a> {
    pub(super) async fn read_latest(store: &'a Store) -> Result<Self, StoreError> {
        let snapshot = store.snapshot_latest().await?;
        let entry = snapshot.get(RECORD_KEY);
        let rotation = entry.as_ref().map(|entry| serde_json::from_slice(&entry.value)).transpose();
        let members = store.members().into_iter();
        Ok(Self {
            rotation: rotation
                .map_err(|error| StoreError::Invalid(format!("{RECORD_KEY}: {error}")))?,
            members: members.map(|member| (member.id.to_string(), member.contact.name)).collect(),
            store,
            revision: snapshot.revision(),
            unchanged: match entry {
                Some(entry) => Compare::Unchanged(RECORD_KEY.into(), entry.modified),
                None => Compare::Absent(RECORD_KEY.into()),
            },
        })
    }

    /// Replaces the store's record of the key rotation, or deletes the record if `rotation` is
    /// `None`. Returns false if another master has changed the record since it was read.
    pub(super) async fn replace_if_unchanged(
        &self,
        rotation: Option<Rotation>,
    ) -> Result<bool, StoreError> {
        let write = match rotation {
            Some(rotation) => {
                let bytes = serde_json::json!(rotation).to_string().into();
                Write::Put(RECORD_KEY.into(), Draft { bytes, revision_at: None, encrypted: false })
            }
            None => Write::Delete(RECORD_KEY.into()),
        };
        match self.store.commit(Txn::default().when(self.unchanged.clone()).write(write)).await {
            Ok(_) => Ok(true),
            Err(StoreError::Conflict { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Waits until the store's record of the key rotation may have changed.
    pub(super) async fn wait_for_change(&self) {
        // Ignore an error of the watch. The caller reads the key rotation's state from the store
        // again, and that read reports the error.
        let _ = wait_for_key_rotation_change(self.store, self.revision).await;
    }
}

/// Waits until the store's record of the key rotation may have changed after `revision`.
pub(super) async fn wait_for_key_rotation_change(
    store: &Store,
    revision: Revision,
) -> Result<(), StoreError> {
    match async { store.watch(KeyRange::one(RECORD_KEY), revision)?.next().await }.await {
        Ok(_) | Err(StoreError::Compacted { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::Step::*;
    use super::*;

    #[test]
    fn no_master_runs_ahead_of_the_others() {
        let members = MemberNames::from(["1", "2"].map(|id| (id.to_owned(), String::new())));
        let cases = [
            ("a new record", false, [None, None], Some(Answered)),
            ("no key is offered", false, [Some(Answered), Some(Answered)], None),
            ("only the coordinator decides", false, [Some(Saved), Some(Saved)], None),
            ("decided", true, [Some(Saved), Some(Saved)], Some(Switched)),
            ("joined meanwhile", true, [None, Some(Reencrypted)], Some(Switched)),
            ("the other is down", true, [Some(Switched), Some(Saved)], None),
            ("the other has just joined", true, [Some(Switched), None], None),
            ("all have switched", true, [Some(Switched), Some(Switched)], Some(Reencrypted)),
            ("finished", true, [Some(Reencrypted), Some(Switched)], None),
        ];
        for (name, decided, steps, expected) in cases {
            let mut rotation =
                Rotation { count: 2, decided: decided.then(String::new), ..Rotation::default() };
            for (id, step) in members.keys().zip(steps) {
                step.into_iter().for_each(|step| {
                    rotation.ensure_master_takes_part_in_key_rotation(id).step = step
                });
            }
            assert_eq!(rotation.plan_next_key_rotation_step("1", &members), expected, "{name}");
            assert_eq!(
                rotation.plan_next_key_rotation_step("1", &MemberNames::new()),
                expected,
                "{name}, on etcd"
            );
        }
    }

    #[test]
    fn an_uncounted_master_is_waited_for() {
        let mut rotation = Rotation { count: 1, ..Rotation::default() };
        rotation.ensure_master_takes_part_in_key_rotation("a").step = Saved;
        rotation.ensure_master_takes_part_in_key_rotation("b").step = Answered;
        assert_eq!(
            rotation.describe_missing_masters(Saved, &MemberNames::new()).unwrap(),
            "1 of 2 masters"
        );
    }
}
