//! Admission plug-ins for PersistentVolumeClaims and PersistentVolumes: DefaultStorageClass,
//! StorageObjectInUseProtection and PersistentVolumeClaimResize.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, PersistentVolumeSpec};
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::{Value, json};
use skiff_api::meta;
use skiff_api::quantity::Quantity;
use skiff_api::untyped::Place as _;
use skiff_api::volume::{
    CLAIM_PROTECTION, LOCAL_PROVISIONER, SHARED_CLASS, SHARED_PROVISIONER, VOLUME_PROTECTION,
    class_of_claim, default_class, is_for_many,
};

use crate::admission::{Attributes, Operation, Plugin, get_or_create_list};
use crate::authz::typed::ResourceList;
use crate::error::ApiError;

const GROUP: &str = "storage.k8s.io";

/// Assigns the default StorageClass to a new PersistentVolumeClaim that specifies no class. If only
/// the StorageClass `shared` can serve the claim, assigns `shared` instead.
pub(crate) struct DefaultStorageClass;

impl Plugin for DefaultStorageClass {
    fn mutate(&self, request: &Attributes<'_>, object: &mut Value) -> Result<(), ApiError> {
        if !request.creates("", "persistentvolumeclaims") {
            return Ok(());
        }
        let claim: PersistentVolumeClaim = request.decode(object)?;
        if claim.spec.is_none() || class_of_claim(&claim).is_some() {
            return Ok(());
        }
        let classes: Vec<StorageClass> =
            request.decode_stored_objects(GROUP, "storageclasses", "")?;
        let Some(default) = default_class(classes.iter().map(|class| &class.metadata)) else {
            return Ok(());
        };
        let needs_shared = needs_shared_class(request, &claim, &classes, default)?;
        let class = if needs_shared { SHARED_CLASS } else { default };
        object.put(&["spec", "storageClassName"], class);
        Ok(())
    }
}

/// Whether the claim should get the StorageClass `shared` instead of the default class.
///
/// That is the case if several nodes must mount the claim's volume, but the default class only
/// provides directories on a single node. The claim still gets the default class if the user has
/// prepared a volume for it in that class.
fn needs_shared_class(
    request: &Attributes<'_>,
    claim: &PersistentVolumeClaim,
    classes: &[StorageClass],
    default_class_name: &str,
) -> Result<bool, ApiError> {
    let has_provisioner = |name: &str, provisioner: &str| {
        let class = classes.iter().find(|class| class.metadata.name.as_deref() == Some(name));
        class.is_some_and(|class| class.provisioner == provisioner)
    };
    Ok(is_for_many(claim)
        && has_provisioner(default_class_name, LOCAL_PROVISIONER)
        && has_provisioner(SHARED_CLASS, SHARED_PROVISIONER)
        && !expects_prepared_volume(request, claim, default_class_name)?)
}

/// Whether the user has prepared a volume for the claim, or is about to prepare one.
fn expects_prepared_volume(
    request: &Attributes<'_>,
    claim: &PersistentVolumeClaim,
    default_class_name: &str,
) -> Result<bool, ApiError> {
    let Some(spec) = &claim.spec else { return Ok(false) };
    // The claim may specify a volume by name or by selector. That volume may not exist yet, because
    // the user may create it after the claim.
    if let Some(name) = spec.volume_name.as_deref().filter(|name| !name.is_empty()) {
        let volume: Option<PersistentVolume> =
            request.decode_stored_object("", "persistentvolumes", "", name)?;
        let class = volume.and_then(|volume| volume.spec?.storage_class_name);
        return Ok(class.as_deref() != Some(SHARED_CLASS));
    }
    if spec.selector.is_some() {
        return Ok(true);
    }

    let is_prepared = |volume: &PersistentVolumeSpec| {
        let is_available = volume.claim_ref.as_ref().is_none_or(|owner| {
            owner.name == claim.metadata.name
                && owner.namespace.as_ref() == Some(&request.info.namespace)
        });
        is_available
            && volume.access_modes.iter().flatten().any(|mode| mode.ends_with("Many"))
            && volume.storage_class_name.as_deref() == Some(default_class_name)
            && volume.capacity.as_ref().and_then(storage_amount) >= requested_size(claim)
    };
    let volumes: Vec<PersistentVolume> =
        request.decode_stored_objects("", "persistentvolumes", "")?;
    Ok(volumes.iter().filter_map(|volume| volume.spec.as_ref()).any(is_prepared))
}

fn requested_size(claim: &PersistentVolumeClaim) -> Option<Quantity> {
    let resources = claim.spec.as_ref()?.resources.as_ref()?;
    storage_amount(resources.requests.as_ref()?)
}

fn storage_amount(resources: &ResourceList) -> Option<Quantity> {
    resources.get("storage")?.0.parse().ok()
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
        if !meta::finalizers(object).any(|existing| existing == finalizer)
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
        let old: PersistentVolumeClaim = request.decode(old)?;
        let new: PersistentVolumeClaim = request.decode(claim)?;
        if requested_size(&new) <= requested_size(&old) {
            return Ok(());
        }
        let class_name = class_of_claim(&new).unwrap_or_default();
        let class: Option<StorageClass> =
            request.decode_stored_object(GROUP, "storageclasses", "", class_name)?;
        if class.is_some_and(|class| class.allow_volume_expansion == Some(true)) {
            return Ok(());
        }
        Err(request.forbidden(
            "only dynamically provisioned pvc can be resized and the storageclass that provisions \
             the pvc must support resize",
        ))
    }
}
