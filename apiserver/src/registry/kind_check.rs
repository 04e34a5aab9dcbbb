//! Keeps every stored object of the kind that its key names.
//!
//! Reads return stored bytes unchecked, so an object of another kind would reach every
//! client and controller. [`check`] refuses to commit one, and [`repair`] converts those
//! that a store has: release `6608394` stores a disruption budget as a Pod after an
//! eviction, and a pod as a Binding after a POST to `bindings`.

use skiff_api::catalogue::{self, Resource};
use skiff_api::meta::split_api_version;
use skiff_api::untyped::Place as _;
use skiff_store::{Compare, Draft, Entry, Store, StoreError, Txn, Write};

use crate::error::ApiError;
use crate::stored::object;
use crate::stored::object_keys;

/// Checks all objects that a transaction writes. They are built in, or of the kind `request_resource`.
pub(crate) fn check_written_kinds(
    txn: &Txn,
    request_resource: &'static Resource,
) -> Result<(), StoreError> {
    for write in &txn.writes {
        let Write::Put(key, draft) = write else { continue };
        let (group, plural, ..) = object_keys::split(key).unwrap_or_default();
        // Allocated addresses and ports are no objects.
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

/// Stores built-in objects that have another kind than their key as the key's kind.
pub(crate) async fn repair_stored_kinds(store: &Store) -> Result<(), StoreError> {
    let snapshot = store.snapshot_latest().await?;
    for kind in catalogue::all().filter(|kind| kind.legacy.is_none()) {
        let range = object_keys::range(kind.group, kind.plural, "");
        let mismatched =
            snapshot.range(&range).filter(|entry| !is_stored_as_kind(kind, &entry.value));
        for entry in Vec::from_iter(mismatched) {
            let key = &entry.key;
            let Ok(draft) = reencode_as_kind(kind, entry) else {
                tracing::warn!(%key, "cannot read a stored object as its kind; delete it");
                continue;
            };
            tracing::info!(%key, "repairing an object that is stored as another kind");
            let txn = Txn::default().when(Compare::Unchanged(key.clone(), entry.modified));
            match store.commit(txn.write(Write::Put(key.clone(), draft))).await {
                // After a conflict, another master has repaired it.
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

/// The object as `kind`, without the fields that only the other kind has.
fn reencode_as_kind(kind: &'static Resource, entry: &Entry) -> Result<Draft, ApiError> {
    let mut object = object::decode_entry(entry)?;
    object.put(&["kind"], kind.kind);
    object.put(&["apiVersion"], kind.api_version());
    kind.decode(&mut object).map_err(ApiError::internal)?;
    object::encode_draft(kind, &object)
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
            let write = Write::Put(key.into(), object::encode_draft(pods, &json!({})).unwrap());
            assert_eq!(
                check_written_kinds(&Txn::default().write(write), pods).is_ok(),
                is_accepted,
                "{key}"
            );
        }
    }
}
