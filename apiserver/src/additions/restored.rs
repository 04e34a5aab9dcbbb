//! Prepares the volumes in a store that was restored from a backup. This happens before the API
//! server starts to serve requests.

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

const RECLAIM_POLICY: &str = "persistentVolumeReclaimPolicy";
const VOLUMES: &str = "persistentvolumes";
const CLAIMS: &str = "persistentvolumeclaims";
/// The maximum number of objects in one etcd transaction. By default, etcd allows 128 operations in
/// a transaction.
const ETCD_BATCH_SIZE: usize = 50;

/// Whether the store was restored and nothing has been written since. A restore makes the store's
/// revision jump far ahead of the revisions of all objects. On etcd, this jump is the only sign of
/// a restore.
pub fn is_just_restored(store: &Store) -> bool {
    let snapshot = store.snapshot();
    let newest = snapshot.range(&KeyRange::all()).map(|entry| entry.modified.0).max();
    newest.is_some_and(|newest| is_leap(snapshot.revision().0.abs_diff(newest), Duration::MAX))
}

/// Prepares all PersistentVolumes in a store that was restored from a backup.
///
/// `held` names the volumes whose files still have to be restored. They are marked as waiting for
/// their data. This function writes directly to the store, because nodes start pods as soon as the
/// API is served.
///
/// While the backup was made, a command may have been moving, importing or restoring the files of
/// another volume. Such an operation is cancelled, because the command no longer runs.
///
/// This function also sets the annotation [`HELD_BY`]. The annotation keeps pods from starting on a
/// volume that an old pod may still use.
pub async fn reset_volumes(store: &Store, held: &[String]) -> Result<(), ApiError> {
    let snapshot = store.snapshot_latest().await?;
    let mut writes = plan_object_writes(&snapshot, "", VOLUMES, &|saved| {
        Some(plan_restored_volume(&snapshot, &saved, held))
    })?;
    writes.extend(plan_object_writes(&snapshot, "", CLAIMS, &|claim| {
        (claim["status"]["phase"] != "Bound").then(|| annotate_to_block_pod_starts(claim))
    })?);
    // Mark all VolumeAttachments as not attached, so that the CSI drivers attach each volume again.
    // The restored status may be outdated. Since the backup, a volume may have been detached, or
    // attached as a different device.
    writes.extend(plan_object_writes(
        &snapshot,
        "storage.k8s.io",
        "volumeattachments",
        &|mut attachment| {
            attachment.put(&["status"], json!({"attached": false}));
            // If the VolumeAttachment was terminating in the backup, cancel its deletion. The
            // deletion would detach the volume, but a pod that started after the backup may be
            // using it.
            attachment
                .place(&["metadata"])
                .as_object_mut()?
                .retain(|key, _| !key.starts_with("deletion"));
            Some(attachment)
        },
    )?);
    commit_in_batches(store, writes).await
}

/// Returns the conditional writes that update the objects of one resource. `plan` returns the new
/// form of an object, or `None` to leave the object unchanged.
fn plan_object_writes(
    snapshot: &Snapshot,
    group: &str,
    plural: &str,
    plan: &dyn Fn(Value) -> Option<Value>,
) -> Result<Vec<(Compare, Write)>, ApiError> {
    let kind = skiff_api::catalogue::find(group, "v1", plural);
    let kind = kind.ok_or_else(ApiError::no_such_resource)?;
    let mut writes = Vec::new();
    for entry in snapshot.range(&object_keys::range(group, plural, "")) {
        let saved = object::decode_entry(entry)?;
        if let Some(new) = plan(saved.clone()).filter(|new| *new != saved) {
            let write = Write::Put(entry.key.clone(), object::encode_for_store(kind, &new)?);
            writes.push((Compare::Unchanged(entry.key.clone(), entry.modified), write));
        }
    }
    Ok(writes)
}

/// Writes the changes to the store. On etcd, it uses as few transactions as possible.
///
/// The reason is that an etcd store is recognized as restored ([`is_just_restored`]) only until the
/// first write. If the master crashed between two transactions, it would not make the remaining
/// changes.
async fn commit_in_batches(
    store: &Store,
    mut changes: Vec<(Compare, Write)>,
) -> Result<(), ApiError> {
    let batch_size = if store.is_etcd() { ETCD_BATCH_SIZE } else { 1 };
    while !changes.is_empty() {
        let batch = changes.drain(..batch_size.min(changes.len()));
        let txn =
            batch.fold(Txn::default(), |txn, (unchanged, write)| txn.when(unchanged).write(write));
        match store.commit(txn).await {
            Ok(_) => {}
            // Another master that uses the same etcd has changed these objects first.
            Err(StoreError::Conflict { .. }) if store.is_etcd() => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

fn plan_restored_volume(snapshot: &Snapshot, saved: &Value, held: &[String]) -> Value {
    let volume_name = saved["metadata"]["name"].as_str().unwrap_or_default();
    let [namespace, name] = ["namespace", "name"]
        .map(|field| saved["spec"]["claimRef"][field].as_str().unwrap_or_default());
    let claim = snapshot.get(&object_keys::object("", CLAIMS, namespace, name));
    let claim = claim.and_then(|entry| object::decode_entry(&entry).ok());
    let is_held = held.iter().any(|held_name| held_name == volume_name);
    let mut volume = plan_cancelling_volume_data_transfer(saved.clone(), is_held)
        .unwrap_or_else(|| saved.clone());
    if awaits_deletion(saved, &claim.unwrap_or_default()) {
        volume.put(&["spec", RECLAIM_POLICY], "Retain");
        tracing::warn!(
            volume = volume_name,
            "setting a volume's reclaim policy to Retain, because its claim is deleted in the \
             backup and the volume would otherwise be deleted too"
        );
    }
    if skiff_codec::decode(saved).ok().is_none_or(|typed| needs_hold(&typed)) {
        annotate_to_block_pod_starts(volume)
    } else {
        volume
    }
}

fn annotate_to_block_pod_starts(mut object: Value) -> Value {
    object.put(&["metadata", "annotations", HELD_BY], "");
    object
}

/// Whether a restored volume would be deleted. This happens if its reclaim policy is `Delete`, and
/// its claim is deleted or terminating. The deletion is unsafe, because the user may have decided
/// after the backup to keep the volume.
fn awaits_deletion(volume: &Value, claim: &Value) -> bool {
    let uid = &volume["spec"]["claimRef"]["uid"];
    let claim = &claim["metadata"];
    let is_claim_deleted = claim["uid"] != *uid || claim["deletionTimestamp"].is_string();
    volume["spec"][RECLAIM_POLICY] == "Delete" && uid.is_string() && is_claim_deleted
}

/// Removes the annotations that record a move, import, clone or restore of the volume's files.
/// Returns the changed volume, or `None` if nothing needs to change. If `is_held` is true, the
/// volume is also marked as waiting for its files to be restored.
fn plan_cancelling_volume_data_transfer(mut volume: Value, is_held: bool) -> Option<Value> {
    // Find out whether the backup interrupted a move, import or restore of the volume's files.
    // Cloning from another volume does not count, because a controller continues an unfinished
    // clone.
    let has_interrupted_transfer =
        annotation(&volume, TRANSFER).is_some_and(|transfer| !transfer.starts_with("clone:"));
    // The annotation `COPIES` lists the nodes that kept old files after the volume moved away.
    // Remove this annotation too, because the volume may have moved back to such a node since the
    // backup.
    if !is_held && !has_interrupted_transfer && annotation(&volume, COPIES).is_none() {
        return None;
    }
    let annotations = volume.place(&["metadata", "annotations"]);
    for name in [TRANSFER, COPIES, RESTORE_ON] {
        annotations.as_object_mut().and_then(|entries| entries.remove(name));
    }
    match is_held {
        true => annotations.put(&[TRANSFER], Transfer::Restore.to_string()),
        // Record that the volume's directory was already created. If the directory is missing,
        // Skiff then treats the data as lost. It does not treat the volume as new and empty.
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
        let held_by = "/metadata/annotations/skiff.dev~1held-by";
        let phase = |phase| json!({"status": {"phase": phase}});
        let attached = json!({"status": {"attached": true}});
        for (group, plural, mut saved, field, expected) in [
            ("", VOLUMES, json!({"spec": {"hostPath": {"path": "/"}}}), held_by, Some(json!(""))),
            ("", VOLUMES, json!({"spec": {"local": {"path": "/"}}}), held_by, None),
            ("", CLAIMS, phase("Pending"), held_by, Some(json!(""))),
            ("", CLAIMS, phase("Bound"), held_by, None),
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
            let write = Write::Put((*key).into(), object::encode_for_store(kind, &saved).unwrap());
            store.commit(Txn::default().write(write)).await.unwrap();
            reset_volumes(&store, &[]).await.unwrap();
            let stored = object::decode_entry(&store.snapshot().get(&key).unwrap()).unwrap();
            assert_eq!(stored.pointer(field), expected.as_ref(), "{saved}");
        }
        assert!(!is_just_restored(&store));
    }

    #[test]
    fn a_volume_awaits_deletion_unless_its_claim_lasts() {
        let volume = json!({"spec": {RECLAIM_POLICY: "Delete", "claimRef": {"uid": "1"}}});
        let awaits = |metadata: Value| awaits_deletion(&volume, &json!({"metadata": metadata}));
        assert!(awaits(json!({"uid": "1", "deletionTimestamp": "2020-01-01T00:00:00Z"})));
        assert!(awaits(json!({"uid": "2"})) && awaits(Value::Null) && !awaits(json!({"uid": "1"})));
    }

    #[test]
    fn a_restore_brings_back_no_transfer_but_a_clone() {
        let volume = |annotations: Value| json!({"metadata": {"annotations": annotations}});
        for transfer in ["move:b:1", "import:1", "restore"] {
            let saved = volume(json!({TRANSFER: transfer, COPIES: "b", RESTORE_ON: "a"}));
            assert_eq!(
                plan_cancelling_volume_data_transfer(saved.clone(), false),
                Some(volume(json!({CREATED: "true"})))
            );
            assert_eq!(
                plan_cancelling_volume_data_transfer(saved, true),
                Some(volume(json!({TRANSFER: "restore"})))
            );
        }
        assert_eq!(
            plan_cancelling_volume_data_transfer(volume(json!({TRANSFER: "clone:a"})), false),
            None
        );
        assert_eq!(plan_cancelling_volume_data_transfer(volume(json!({})), false), None);
    }
}
