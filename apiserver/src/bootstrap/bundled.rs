//! Installs the CRDs and class objects that are bundled with the Skiff binary.
//!
//! These objects are written directly to the store, not through the API. Validating their schemas
//! and rules would take longer than the rest of the start. Also, an admission webhook that is down
//! could reject them. Instead, they are validated by the tests of the crate that provides them.
//!
//! As a field manager, Skiff owns only its own annotation. So a user can install another release of
//! a CRD with server-side apply, and gets no conflict. An upgrade of Skiff replaces only the
//! objects whose spec nobody has changed.

use std::sync::Arc;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use jiff::Timestamp;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use skiff_api::meta;
use skiff_api::untyped::{Place as _, items};
use skiff_store::{Compare, Key, Snapshot, Store, StoreError, Txn, Write};

use crate::error::ApiError;
use crate::extensions::crds::{self, KindRegistry, is_crd_resource};
use crate::registry::takeover::{
    BOOTSTRAPPING_LABEL, INSTALLED_ANNOTATION, RETURNED_BY_HELM, preinstalled_content_hash,
};
use crate::stored::object;
use crate::stored::object_keys;

/// Installs the cluster-scoped objects in the JSON `texts`, all in one transaction. Returns the
/// store keys of the objects that are CRDs.
pub(crate) async fn ensure_bundled_objects(
    store: &Store,
    kinds: &KindRegistry,
    texts: &[String],
) -> Result<Vec<Key>, ApiError> {
    let mut snapshot = store.snapshot();
    loop {
        kinds.refresh(&snapshot);
        let (txn, keys) = plan_install_transaction(&snapshot, kinds, texts)?;
        if txn.writes.is_empty() {
            return Ok(keys);
        }
        match store.commit(txn).await {
            // Another master or an installer has written one of the objects in the meantime. Plan
            // again with the latest data.
            Err(StoreError::Conflict { .. }) => snapshot = store.snapshot_latest().await?,
            Err(error) => return Err(error.into()),
            Ok(_) => return Ok(keys),
        }
    }
}

/// Plans the installation of the objects that are bundled with Skiff, such as CRDs. Each string in
/// `texts` is the JSON of one object.
///
/// Returns a transaction that writes the objects that are missing or outdated in the store. Also
/// returns the store keys of all CRDs in `texts`.
fn plan_install_transaction(
    snapshot: &Snapshot,
    kinds: &KindRegistry,
    texts: &[String],
) -> Result<(Txn, Vec<Key>), ApiError> {
    let mut keys = Vec::new();
    let now = object::timestamp(Timestamp::now());
    let mut txn = Txn::default();
    for text in texts {
        let mut desired = object::decode(text.as_bytes())?;
        let kind =
            meta::gvk(&desired).and_then(|gvk| kinds.find_kind(gvk.group, gvk.version, gvk.kind));
        // Skip an object whose kind is not served. The user may have installed a different CRD that
        // lacks this version.
        let Some(kind) = kind else { continue };
        let key: Key =
            Arc::from(object_keys::object(kind.group, kind.plural, "", meta::name(&desired)));
        keys.extend(is_crd_resource(kind).then(|| key.clone()));
        let entry = snapshot.get(&key);
        let observed = entry.as_ref().map(|entry| object::decode_entry(entry)).transpose()?;
        let hash = BASE64_URL_SAFE_NO_PAD.encode(&digest(&SHA256, text.as_bytes()).as_ref()[..9]);
        if observed.as_ref().is_some_and(|observed| !is_outdated_bundled_object(observed, &hash)) {
            continue;
        }
        if let Some(custom) = kind.behaviour.custom() {
            // Create no custom resource while its CRD is terminating, because the new object would
            // delay the deletion of the CRD.
            let definition = custom.definition();
            if definition.terminating {
                continue;
            }
            let revision = skiff_store::Revision(definition.revision);
            txn.compares.push(Compare::Unchanged(crds::crd_store_key(&definition.name), revision));
        }
        set_bundled_metadata(&mut desired, observed.as_ref(), &hash, &now);
        if is_crd_resource(kind) {
            kind.behaviour.default(&mut desired);
            copy_stored_versions_from_old_crd(&mut desired, observed.as_ref());
            kinds.set_crd_status(&mut desired, &now);
        }
        txn.compares.push(match entry {
            Some(entry) => Compare::Unchanged(key.clone(), entry.modified),
            None => Compare::Absent(key.clone()),
        });
        txn.writes.push(Write::Put(key, object::encode_for_store(kind, &desired)?));
    }
    Ok((txn, keys))
}

/// Returns whether the stored object `observed` comes from another release of Skiff, and its spec
/// is unchanged since then. This concerns the objects that Skiff installs itself, such as CRDs.
/// `hash` is the hash of this release's version of the object.
fn is_outdated_bundled_object(observed: &Value, hash: &str) -> bool {
    preinstalled_content_hash(observed).is_some_and(|installed| installed != hash)
}

fn metadata_generation(object: &Value) -> i64 {
    object["metadata"]["generation"].as_i64().unwrap_or_default()
}

fn set_bundled_metadata(desired: &mut Value, observed: Option<&Value>, hash: &str, now: &str) {
    let (uid, created) = match observed {
        Some(old) => (meta::uid(old).to_owned(), meta::text(old, "creationTimestamp")),
        None => (uuid::Uuid::new_v4().to_string(), now),
    };
    let mut metadata = match observed {
        Some(old) if preinstalled_content_hash(old) != Some(RETURNED_BY_HELM) => {
            old["metadata"].clone()
        }
        _ => json!({
            "name": meta::name(desired),
            "uid": uid,
            "creationTimestamp": created,
            "labels": {BOOTSTRAPPING_LABEL: "skiff"},
            // Add an entry to `managedFields`. If the list were empty, the first server-side apply
            // would treat all existing fields as owned by another field manager. Changing these
            // fields would then cause conflicts.
            "managedFields": [{
                "manager": "skiff", "operation": "Update", "time": now,
                "apiVersion": desired["apiVersion"], "fieldsType": "FieldsV1",
                "fieldsV1": {"f:metadata": {"f:annotations": {format!("f:{INSTALLED_ANNOTATION}"): {}}}},
            }],
        }),
    };
    for field in ["labels", "annotations"] {
        for (key, value) in desired["metadata"][field].as_object().into_iter().flatten() {
            metadata.put(&[field, key], value.clone());
        }
    }
    let generation = observed.map_or(0, metadata_generation) + 1;
    metadata.put(&["generation"], json!(generation));
    metadata.put(&["annotations", INSTALLED_ANNOTATION], json!(format!("{generation}/{hash}")));
    desired.put(&["metadata"], metadata);
}

/// Copies the `status.storedVersions` of the old CRD to the new CRD, because custom resources may
/// still be stored in these versions. Versions that the new spec lacks are not copied, because they
/// would make the status invalid.
fn copy_stored_versions_from_old_crd(desired: &mut Value, observed: Option<&Value>) {
    let spec_versions =
        items(&desired["spec"]["versions"]).iter().map(|version| version["name"].clone());
    let spec_versions = Vec::from_iter(spec_versions);
    let Some(Value::Array(versions)) = desired.pointer_mut("/status/storedVersions") else {
        return;
    };
    let old_stored_versions =
        observed.and_then(|observed| observed["status"]["storedVersions"].as_array());
    for version in old_stored_versions.into_iter().flatten() {
        if spec_versions.contains(version) && !versions.contains(version) {
            versions.push(version.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unchanged_objects_of_another_release_are_replaced() {
        let mut first = json!({"metadata": {"name": "a"}});
        let mut second = first.clone();
        assert!(!is_outdated_bundled_object(&first, "new"), "the user's own");
        set_bundled_metadata(&mut first, None, "old", "now");
        assert!(!is_outdated_bundled_object(&first, "old"));
        assert!(is_outdated_bundled_object(&first, "new"));
        set_bundled_metadata(&mut second, Some(&first), "new", "later");
        assert_eq!(meta::uid(&second), meta::uid(&first));
        assert!(is_outdated_bundled_object(&second, "newer"));
        second["metadata"]["generation"] = json!(3);
        assert!(!is_outdated_bundled_object(&second, "newer"), "changed by the user");
    }
}
