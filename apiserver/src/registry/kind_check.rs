//! Ensures that every stored object has the right kind for its store key. For example, only a Pod
//! may be stored under a pod's key.
//!
//! Reads return the stored bytes without checking them, so an object of the wrong kind would reach
//! every client and controller. [`check_kinds_match_keys`] refuses to commit such an object.
//!
//! A store or a backup may already contain such objects, and [`repair_stored_kinds`] corrects them.
//! Two cases are known: a PodDisruptionBudget that is stored as a Pod, and a pod that is stored as
//! a Binding.

use skiff_api::catalogue::{self, Resource};
use skiff_api::meta::split_api_version;
use skiff_api::untyped::Place as _;
use skiff_store::{Compare, Draft, Entry, Store, StoreError, Txn, Write};

use crate::error::ApiError;
use crate::stored::object;
use crate::stored::object_keys;

/// Checks the objects that a transaction writes. Each object must have the kind that its key
/// specifies. That kind must be either built in or `request_resource`.
pub(crate) fn check_kinds_match_keys(
    txn: &Txn,
    request_resource: &'static Resource,
) -> Result<(), StoreError> {
    for write in &txn.writes {
        let Write::Put(key, draft) = write else { continue };
        let (group, plural, ..) = object_keys::split(key).unwrap_or_default();
        // Keys that start with `~`, such as those of allocated addresses and ports, do not contain
        // objects.
        if group.starts_with('~') {
            continue;
        }
        let mut kinds = [request_resource].into_iter().chain(catalogue::all());
        let kind = kinds.find(|kind| kind.group == group && kind.plural == plural);
        if !kind.is_some_and(|kind| is_stored_as_kind(kind, &draft.bytes)) {
            let actual_kind = object::stored_kind_and_version(&draft.bytes).unwrap_or_default().0;
            return Err(StoreError::Invalid(format!(
                "{key} cannot hold an object of kind {actual_kind:?}"
            )));
        }
    }
    Ok(())
}

/// Repairs the built-in objects that are stored with the wrong `kind`. The store key of an object
/// shows which kind the object must have, and the object is rewritten with that kind.
pub(crate) async fn repair_stored_kinds(store: &Store) -> Result<(), StoreError> {
    let snapshot = store.snapshot_latest().await?;
    for kind in catalogue::all().filter(|kind| kind.legacy.is_none()) {
        let range = object_keys::range(kind.group, kind.plural, "");
        let mismatched =
            snapshot.range(&range).filter(|entry| !is_stored_as_kind(kind, &entry.value));
        for entry in Vec::from_iter(mismatched) {
            let key = &entry.key;
            let Ok(draft) = reencode_as_kind(kind, entry) else {
                tracing::warn!(
                    %key,
                    "a stored object cannot be decoded as the kind that its key specifies; delete \
                     the object"
                );
                continue;
            };
            tracing::info!(%key, "repairing an object that is stored with the wrong kind");
            let txn = Txn::default().when(Compare::Unchanged(key.clone(), entry.modified));
            match store.commit(txn.write(Write::Put(key.clone(), draft))).await {
                // A conflict means that another master has already repaired the object.
                Ok(_) | Err(StoreError::Conflict { .. }) => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(())
}

fn is_stored_as_kind(kind: &Resource, bytes: &[u8]) -> bool {
    object::stored_kind_and_version(bytes).is_some_and(|(name, api_version)| {
        name == kind.kind && split_api_version(api_version).0 == kind.group
    })
}

/// Re-encodes the entry's object as `kind`, and drops the fields that `kind` does not have.
fn reencode_as_kind(kind: &'static Resource, entry: &Entry) -> Result<Draft, ApiError> {
    let mut object = object::decode_entry(entry)?;
    object.put(&["kind"], kind.kind);
    object.put(&["apiVersion"], kind.api_version());
    kind.decode(&mut object).map_err(crate::error::internal)?;
    object::encode_for_store(kind, &object)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_object_is_committed_only_under_a_key_of_its_kind() {
        let pods = catalogue::find("", "v1", "pods").unwrap();
        let cases = [
            ("/core/pods/a/b", true),
            ("/policy/poddisruptionbudgets/a/b", false),
            ("/example.com/pods/a/b", false),
            ("nonsense", false),
        ];
        for (key, is_accepted) in cases {
            let write = Write::Put(key.into(), object::encode_for_store(pods, &json!({})).unwrap());
            assert_eq!(
                check_kinds_match_keys(&Txn::default().write(write), pods).is_ok(),
                is_accepted,
                "{key}"
            );
        }
    }
}
