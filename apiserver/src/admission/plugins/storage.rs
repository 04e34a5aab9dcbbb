//! Admission plug-ins for PersistentVolumeClaims and PersistentVolumes: DefaultStorageClass,
//! StorageObjectInUseProtection and PersistentVolumeClaimResize.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};
use skiff_api::quantity::Quantity;
use skiff_api::untyped::{Place as _, items};
use skiff_api::volume::{
    CLAIM_PROTECTION, LOCAL_PROVISIONER, SHARED_CLASS, SHARED_PROVISIONER, VOLUME_PROTECTION,
    class_of_untyped_claim, default_class,
};

use crate::admission::{Attributes, Operation, Plugin, get_or_create_list};
use crate::error::ApiError;

const GROUP: &str = "storage.k8s.io";

/// Assigns the default StorageClass to a new PersistentVolumeClaim that specifies no class. If only
/// the StorageClass `shared` can serve the claim, assigns `shared` instead.
pub(crate) struct DefaultStorageClass;

impl Plugin for DefaultStorageClass {
    fn mutate(&self, request: &Attributes<'_>, claim: &mut Value) -> Result<(), ApiError> {
        if !request.creates("", "persistentvolumeclaims") || class_of_untyped_claim(claim).is_some()
        {
            return Ok(());
        }
        let classes = request.objects.list(GROUP, "storageclasses", "");
        let classes: Vec<ObjectMeta> = classes
            .iter()
            .filter_map(|class| skiff_codec::decode::<ObjectMeta>(&class["metadata"]).ok())
            .collect();
        if let Some(class) = default_class(&classes)
            && claim["spec"].is_object()
        {
            let class =
                if needs_shared_class(request, claim, class) { SHARED_CLASS } else { class };
            claim.put(&["spec", "storageClassName"], json!(class));
        }
        Ok(())
    }
}

/// Whether the claim should get the StorageClass `shared` instead of the default class.
///
/// That is the case if several nodes must mount the claim's volume, but the default class only
/// provides directories on a single node. The claim still gets the default class if the user has
/// prepared a volume for it in that class.
fn needs_shared_class(request: &Attributes<'_>, claim: &Value, default_class_name: &str) -> bool {
    let is_for_many_nodes = |object: &Value| {
        let modes = items(&object["spec"]["accessModes"]);
        modes.iter().any(|mode| mode.as_str().is_some_and(|mode| mode.ends_with("Many")))
    };
    let has_provisioner = |class: &str, provisioner: &str| {
        let class = request.objects.get(GROUP, "storageclasses", "", class);
        class.is_some_and(|class| class["provisioner"] == provisioner)
    };
    let objects = request.objects;
    let spec = &claim["spec"];
    let size = |list: &Value| list["storage"].as_str()?.parse::<Quantity>().ok();
    let is_prepared = |volume: &Value| {
        let owner = &volume["spec"]["claimRef"];
        let is_reserved_for_claim = owner["name"] == claim["metadata"]["name"]
            && owner["namespace"] == request.info.namespace.as_str();
        (owner.is_null() || is_reserved_for_claim)
            && is_for_many_nodes(volume)
            && volume["spec"]["storageClassName"] == default_class_name
            && size(&volume["spec"]["capacity"]) >= size(&spec["resources"]["requests"])
    };
    // The claim may specify a volume by name or by selector. That volume may not exist yet, because
    // the user may create it after the claim.
    let expects_prepared_volume = || match spec["volumeName"].as_str().unwrap_or_default() {
        "" => {
            spec["selector"].is_object()
                || objects.list("", "persistentvolumes", "").iter().any(is_prepared)
        }
        name => objects
            .get("", "persistentvolumes", "", name)
            .is_none_or(|volume| volume["spec"]["storageClassName"] != SHARED_CLASS),
    };
    is_for_many_nodes(claim)
        && has_provisioner(default_class_name, LOCAL_PROVISIONER)
        && has_provisioner(SHARED_CLASS, SHARED_PROVISIONER)
        && !expects_prepared_volume()
}

/// Adds a finalizer to new PersistentVolumeClaims and PersistentVolumes, so that they cannot be
/// removed while they are in use. A controller removes the finalizer when a deleted claim or volume
/// is no longer in use.
pub(crate) struct StorageObjectInUseProtection;

impl Plugin for StorageObjectInUseProtection {
    fn mutate(&self, request: &Attributes<'_>, object: &mut Value) -> Result<(), ApiError> {
        let finalizer = if request.creates("", "persistentvolumeclaims") {
            CLAIM_PROTECTION
        } else if request.creates("", "persistentvolumes") {
            VOLUME_PROTECTION
        } else {
            return Ok(());
        };
        if !items(&object["metadata"]["finalizers"]).iter().any(|existing| existing == finalizer)
            && let Some(finalizers) = get_or_create_list(object.place(&["metadata"]), "finalizers")
        {
            finalizers.push(json!(finalizer));
        }
        Ok(())
    }
}

/// Lets a claim grow only if its StorageClass allows volume expansion.
pub(crate) struct PersistentVolumeClaimResize;

impl Plugin for PersistentVolumeClaimResize {
    fn validate(&self, request: &Attributes<'_>, claim: &Value) -> Result<(), ApiError> {
        let Some(old) = request.old else { return Ok(()) };
        if request.operation != Operation::Update || !request.is_for("", "persistentvolumeclaims") {
            return Ok(());
        }
        let size = |claim: &Value| {
            claim["spec"]["resources"]["requests"]["storage"].as_str()?.parse::<Quantity>().ok()
        };
        if size(claim) <= size(old) {
            return Ok(());
        }
        let class = class_of_untyped_claim(claim).unwrap_or_default();
        let class = request.objects.get(GROUP, "storageclasses", "", class);
        if class.is_some_and(|class| class["allowVolumeExpansion"] == true) {
            return Ok(());
        }
        Err(request.forbidden(
            "only dynamically provisioned pvc can be resized and the storageclass that provisions \
             the pvc must support resize",
        ))
    }
}
