//! Prepares the volumes of a restored store, before the API is served.

use std::time::Duration;

use serde_json::{Value, json};
use skiff_api::meta::annotation;
use skiff_api::restore::{HELD_BY, is_leap, needs_hold};
use skiff_api::untyped::Place as _;
use skiff_api::volume::CREATED;
use skiff_api::volume_transfer::{COPIES, RESTORE_ON, TRANSFER, Transfer};
use skiff_store::{Compare, KeyRange, Snapshot, Store, StoreError, Txn, Write};

use crate::error::ApiError;
use crate::stored::{object, object_keys};

const POLICY: &str = "persistentVolumeReclaimPolicy";
const VOLUMES: &str = "persistentvolumes";
const CLAIMS: &str = "persistentvolumeclaims";
/// Objects in one transaction. etcd allows 128 operations by default.
const ETCD_BATCH: usize = 50;

/// Whether nothing was written since the store's revision leapt. A restored etcd has no other sign.
pub fn is_just_restored(store: &Store) -> bool {
    let snapshot = store.snapshot();
    let newest = snapshot.range(&KeyRange::all()).map(|entry| entry.modified.0).max();
    newest.is_some_and(|newest| is_leap(snapshot.revision().0.abs_diff(newest), Duration::MAX))
}

/// Marks a volume of a restored store as waiting for its data. It writes to the store itself,
/// because nodes start pods as soon as the API is served. A missing volume is fine.
pub async fn hold_volume(store: &Store, name: &str) -> Result<(), ApiError> {
    let plan = |volume: Value| {
        if volume["metadata"]["name"] == name { plan_reset(volume, true) } else { None }
    };
    let snapshot = store.snapshot_latest().await?;
    commit(store, changes(&snapshot, "", VOLUMES, &plan)?).await
}

/// Like [`hold_volume`] for those in `held`. In all others, it ends the move, import or restore
/// that was under way during the backup: no command is left to finish it. Also sets [`HELD_BY`].
pub async fn reset_volumes(store: &Store, held: &[String]) -> Result<(), ApiError> {
    let snapshot = store.snapshot_latest().await?;
    let mut all =
        changes(&snapshot, "", VOLUMES, &|saved| Some(plan_volume(&snapshot, &saved, held)))?;
    all.extend(changes(&snapshot, "", CLAIMS, &|claim| {
        (claim["status"]["phase"] != "Bound").then(|| marked(claim))
    })?);
    // Drivers attach again: a volume may have left its node, or become another device.
    all.extend(changes(&snapshot, "storage.k8s.io", "volumeattachments", &|mut attachment| {
        attachment.put(&["status"], json!({"attached": false}));
        // A later pod may have attached it anew.
        attachment
            .place(&["metadata"])
            .as_object_mut()?
            .retain(|key, _| !key.starts_with("deletion"));
        Some(attachment)
    })?);
    commit(store, all).await
}

/// The writes that apply `plan` to the objects of a kind.
fn changes(
    snapshot: &Snapshot,
    group: &str,
    plural: &str,
    plan: &dyn Fn(Value) -> Option<Value>,
) -> Result<Vec<(Compare, Write)>, ApiError> {
    let kind = skiff_api::catalogue::find(group, "v1", plural);
    let kind = kind.ok_or_else(ApiError::no_such_resource)?;
    let mut found = Vec::new();
    for entry in snapshot.range(&object_keys::range(group, plural, "")) {
        let saved = object::decode_entry(entry)?;
        if let Some(new) = plan(saved.clone()).filter(|new| *new != saved) {
            let write = Write::Put(entry.key.clone(), object::draft(kind, &new)?);
            found.push((Compare::Unchanged(entry.key.clone(), entry.modified), write));
        }
    }
    Ok(found)
}

/// Writes as much at once as etcd takes, because the first write ends [`is_just_restored`].
async fn commit(store: &Store, mut changes: Vec<(Compare, Write)>) -> Result<(), ApiError> {
    let batch = if store.is_etcd() { ETCD_BATCH } else { 1 };
    while !changes.is_empty() {
        let next = changes.drain(..batch.min(changes.len()));
        let txn =
            next.fold(Txn::default(), |txn, (unchanged, write)| txn.when(unchanged).write(write));
        match store.commit(txn).await {
            Ok(_) => {}
            // Another master of the same etcd was first.
            Err(StoreError::Conflict { .. }) if store.is_etcd() => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

fn plan_volume(snapshot: &Snapshot, saved: &Value, held: &[String]) -> Value {
    let own = saved["metadata"]["name"].as_str().unwrap_or_default();
    let [space, name] =
        ["namespace", "name"].map(|it| saved["spec"]["claimRef"][it].as_str().unwrap_or_default());
    let claim = snapshot.get(&object_keys::object("", CLAIMS, space, name));
    let claim = claim.and_then(|entry| object::decode_entry(&entry).ok());
    let is_held = held.iter().any(|one| one == own);
    let mut volume = plan_reset(saved.clone(), is_held).unwrap_or_else(|| saved.clone());
    if awaits_deletion(saved, &claim.unwrap_or_default()) {
        volume.put(&["spec", POLICY], "Retain");
        tracing::warn!(
            volume = own,
            "a volume gets the policy Retain: its claim is deleted in the backup"
        );
    }
    if skiff_codec::decode(saved).ok().is_none_or(|typed| needs_hold(&typed)) {
        marked(volume)
    } else {
        volume
    }
}

fn marked(mut object: Value) -> Value {
    object.put(&["metadata", "annotations", HELD_BY], "");
    object
}

/// The user may have rescued such a volume after the backup.
fn awaits_deletion(volume: &Value, claim: &Value) -> bool {
    let uid = &volume["spec"]["claimRef"]["uid"];
    let claim = &claim["metadata"];
    let is_ending = claim["uid"] != *uid || claim["deletionTimestamp"].is_string();
    volume["spec"][POLICY] == "Delete" && uid.is_string() && is_ending
}

fn plan_reset(mut volume: Value, is_held: bool) -> Option<Value> {
    // A controller continues a clone.
    let was_passing = annotation(&volume, TRANSFER).is_some_and(|it| !it.starts_with("clone:"));
    // A copy at the time of the backup may have become the volume since.
    if !is_held && !was_passing && annotation(&volume, COPIES).is_none() {
        return None;
    }
    let annotations = volume.place(&["metadata", "annotations"]);
    for name in [TRANSFER, COPIES, RESTORE_ON] {
        annotations.as_object_mut().and_then(|all| all.remove(name));
    }
    match is_held {
        true => annotations.put(&[TRANSFER], Transfer::Restore.to_string()),
        // Without its files, it is lost and not new.
        false => annotations.put(&[CREATED], "true"),
    };
    Some(volume)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn a_restore_holds_what_other_nodes_may_use_and_attaches_again() {
        let store = Store::memory().await.unwrap();
        let mark = "/metadata/annotations/skiff.dev~1held-by";
        let phase = |phase| json!({"status": {"phase": phase}});
        let attached = json!({"status": {"attached": true}});
        for (group, plural, mut saved, field, expected) in [
            ("", VOLUMES, json!({"spec": {"hostPath": {"path": "/"}}}), mark, Some(json!(""))),
            ("", VOLUMES, json!({"spec": {"local": {"path": "/"}}}), mark, None),
            ("", CLAIMS, phase("Pending"), mark, Some(json!(""))),
            ("", CLAIMS, phase("Bound"), mark, None),
            (
                "storage.k8s.io",
                "volumeattachments",
                attached,
                "/status/attached",
                Some(json!(false)),
            ),
        ] {
            saved.put(&["metadata", "name"], "a");
            let key = object_keys::object(group, plural, "", "a");
            let kind = skiff_api::catalogue::find(group, "v1", plural).unwrap();
            let write = Write::Put((*key).into(), object::draft(kind, &saved).unwrap());
            store.commit(Txn::default().write(write)).await.unwrap();
            reset_volumes(&store, &[]).await.unwrap();
            let now = object::decode_entry(&store.snapshot().get(&key).unwrap()).unwrap();
            assert_eq!(now.pointer(field), expected.as_ref(), "{saved}");
        }
        assert!(!is_just_restored(&store));
    }

    #[test]
    fn a_volume_awaits_deletion_unless_its_claim_lasts() {
        let volume = json!({"spec": {POLICY: "Delete", "claimRef": {"uid": "1"}}});
        let awaits = |metadata: Value| awaits_deletion(&volume, &json!({"metadata": metadata}));
        assert!(awaits(json!({"uid": "1", "deletionTimestamp": "2020-01-01T00:00:00Z"})));
        assert!(awaits(json!({"uid": "2"})) && awaits(Value::Null) && !awaits(json!({"uid": "1"})));
    }

    #[test]
    fn a_restore_brings_back_no_transfer_but_a_clone() {
        let volume = |annotations: Value| json!({"metadata": {"annotations": annotations}});
        for transfer in ["move:b:1", "import:1", "restore"] {
            let saved = volume(json!({TRANSFER: transfer, COPIES: "b", RESTORE_ON: "a"}));
            assert_eq!(plan_reset(saved.clone(), false), Some(volume(json!({CREATED: "true"}))));
            assert_eq!(plan_reset(saved, true), Some(volume(json!({TRANSFER: "restore"}))));
        }
        assert_eq!(plan_reset(volume(json!({TRANSFER: "clone:a"})), false), None);
        assert_eq!(plan_reset(volume(json!({})), false), None);
    }
}
