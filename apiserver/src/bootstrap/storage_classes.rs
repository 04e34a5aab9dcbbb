//! Creates the StorageClasses `local` and `shared`. Skiff does not revert the changes that users
//! make to these classes later.

use http::Method;
use kube::Client;
use kube::api::ObjectMeta;
use serde_json::{Value, json};
use skiff_api::meta;
use skiff_api::untyped::items;
use skiff_api::volume::{
    DEFAULT_CLASS, LOCAL_PROVISIONER, PROVISIONED_BY, SHARED_CLASS, SHARED_PROVISIONER,
    WAIT_FOR_CONSUMER, default_class,
};

use super::{DesiredObject, apply_all_objects, get_api_object_if_exists};
use crate::request::in_process::send_json_request;

const CLASSES: &str = "/apis/storage.k8s.io/v1/storageclasses";

/// Creates Skiff's StorageClasses if they are missing. Also enables volume expansion in an existing
/// class `local` that does not set `allowVolumeExpansion`.
pub(crate) async fn ensure_storage_classes(client: &Client) -> Result<(), kube::Error> {
    let mut desired = Vec::new();
    if get_api_object_if_exists(client, &format!("{CLASSES}/{SHARED_CLASS}")).await?.is_none() {
        let volumes =
            send_json_request(client, Method::GET, "/api/v1/persistentvolumes", None).await?;
        let conflicting_volume =
            items(&volumes["items"]).iter().find(|volume| is_user_volume_with_shared_class(volume));
        match conflicting_volume.map(meta::name) {
            Some(volume) => tracing::warn!(
                volume,
                "the StorageClass `shared` is not created, because one of your volumes already \
                 uses the class name `shared`; for Skiff's shared volumes, create another \
                 StorageClass with the provisioner skiff.dev/shared"
            ),
            None => desired
                .push(desired_storage_class(json!({"name": SHARED_CLASS}), SHARED_PROVISIONER)),
        }
    }
    match get_api_object_if_exists(client, &format!("{CLASSES}/local")).await? {
        // If the user already has a default StorageClass, do not mark `local` as the default.
        // Kubernetes uses the newest default class, so `local` would override the user's choice.
        None if has_default_storage_class(client).await? => {
            desired.push(desired_storage_class(json!({"name": "local"}), LOCAL_PROVISIONER));
        }
        None => {
            let metadata = json!({"name": "local", "annotations": {DEFAULT_CLASS: "true"}});
            desired.push(desired_storage_class(metadata, LOCAL_PROVISIONER));
        }
        Some(local)
            if local["provisioner"] == LOCAL_PROVISIONER
                && local["allowVolumeExpansion"].is_null() =>
        {
            let patch = json!({"metadata": {"name": "local"}, "allowVolumeExpansion": true});
            desired.push(DesiredObject::new(CLASSES, patch));
        }
        Some(_) => {}
    }
    apply_all_objects(client, desired).await
}

async fn has_default_storage_class(client: &Client) -> Result<bool, kube::Error> {
    let classes = send_json_request(client, Method::GET, CLASSES, None).await?;
    let decode = |class: &Value| skiff_codec::decode::<ObjectMeta>(&class["metadata"]).ok();
    let classes: Vec<_> = items(&classes["items"]).iter().filter_map(decode).collect();
    Ok(default_class(&classes).is_some())
}

/// Returns whether a PersistentVolume has the `storageClassName` `shared`, although Skiff did not
/// provision it.
///
/// A user has then created the volume, and uses the class name `shared` only to match it with
/// claims. Skiff must not create its own StorageClass `shared` in that case. Otherwise the user's
/// claims would wait for a pod, and might get a new, empty volume.
fn is_user_volume_with_shared_class(volume: &Value) -> bool {
    volume["spec"]["storageClassName"] == SHARED_CLASS
        && meta::annotation(volume, PROVISIONED_BY) != Some(SHARED_PROVISIONER)
}

fn desired_storage_class(metadata: Value, provisioner: &str) -> DesiredObject {
    let class = json!({
        "metadata": metadata,
        "provisioner": provisioner,
        "allowVolumeExpansion": true,
        "reclaimPolicy": "Delete",
        "volumeBindingMode": WAIT_FOR_CONSUMER,
    });
    DesiredObject { create_only: true, ..DesiredObject::new(CLASSES, class) }
}
