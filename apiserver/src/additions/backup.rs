//! Serves `GET /skiff/v1/backup`: the whole store as one file.
//!
//! The path is Skiff's own, not part of the Kubernetes API. It needs the verb
//! `get` on this non-resource URL; of the default roles only `cluster-admin` has
//! it. The backup is one revision and is generated while it is sent: it blocks no
//! writes, and a slow client only costs its connection.
//!
//! Secrets are encrypted in the backup as on disk. Everything else is plain text.

use axum::body::Body;
use http::{HeaderValue, Response, header};
use serde_json::Value;
use skiff_api::meta::annotation;
use skiff_api::untyped::Place as _;
use skiff_api::volume::CREATED;
use skiff_api::volume_transfer::{COPIES, RESTORE_ON, TRANSFER, Transfer};
use skiff_store::{Store, Txn, Write};

use crate::error::ApiError;
use crate::stored::object;
use crate::stored::object_keys;

/// Path of the backup. Stable: other versions of `skiff backup` use it.
pub const PATH: &str = "/skiff/v1/backup";

const POLICY: &str = "persistentVolumeReclaimPolicy";
const VOLUMES: &str = "persistentvolumes";

/// Starts a backup that contains all acknowledged writes.
pub(crate) async fn answer(store: &Store) -> Result<Response<Body>, ApiError> {
    let backup = store.backup().await?;
    let mut response = Response::new(Body::from_stream(futures::stream::iter(backup)));
    let kind = HeaderValue::from_static("application/octet-stream");
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    Ok(response)
}

/// Marks a volume of a restored store as waiting for its data. It writes to the store itself,
/// because nodes start pods as soon as the API is served. A missing volume is fine.
pub async fn hold_volume(store: &Store, name: &str) -> Result<(), ApiError> {
    reset_volume(store, &object_keys::object("", VOLUMES, "", name), true).await
}

/// Like [`hold_volume`] for those in `held`. In all others, it ends the move, import or restore
/// that was under way during the backup: no command is left to finish it.
pub async fn reset_volumes(store: &Store, held: &[String]) -> Result<(), ApiError> {
    let (snapshot, all) = (store.snapshot_latest().await?, object_keys::range("", VOLUMES, ""));
    for key in Vec::from_iter(snapshot.range(&all).map(|entry| entry.key.to_string())) {
        let is_held = held.iter().any(|name| key.rsplit('/').next() == Some(name));
        reset_volume(store, &key, is_held).await?;
    }
    Ok(())
}

async fn reset_volume(store: &Store, key: &str, is_held: bool) -> Result<(), ApiError> {
    let kind = skiff_api::catalogue::find("", "v1", VOLUMES);
    let kind = kind.ok_or_else(ApiError::no_such_resource)?;
    let snapshot = store.snapshot_latest().await?;
    let read = |key: &str| snapshot.get(key).map(|entry| object::decode_entry(&entry)).transpose();
    let Some(saved) = read(key)? else { return Ok(()) };
    let [space, name] =
        ["namespace", "name"].map(|it| saved["spec"]["claimRef"][it].as_str().unwrap_or_default());
    let claim = read(&object_keys::object("", "persistentvolumeclaims", space, name))?;
    let mut volume = plan_reset(saved.clone(), is_held).unwrap_or_else(|| saved.clone());
    if awaits_deletion(&saved, &claim.unwrap_or_default()) {
        volume.put(&["spec", POLICY], "Retain");
        let volume = key.rsplit('/').next();
        tracing::warn!(
            volume,
            "a volume gets the policy Retain: its claim is deleted in the backup"
        );
    }
    if volume != saved {
        let write = Write::Put(key.into(), object::draft(kind, &volume)?);
        store.commit(Txn::default().write(write)).await?;
    }
    Ok(())
}

/// The user may have rescued such a volume after the backup.
fn awaits_deletion(volume: &Value, claim: &Value) -> bool {
    let (uid, claim) = (&volume["spec"]["claimRef"]["uid"], &claim["metadata"]);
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
