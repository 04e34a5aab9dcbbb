//! Validation of updates to a PersistentVolumeClaim and to its status.

use std::cmp::Ordering;

use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, PersistentVolumeClaimSpec, PersistentVolumeClaimStatus,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use super::{STORAGE_CLASS_ANNOTATION, data_source};
use crate::field::{Errors, Path, SPEC, STATUS, or_default, text};
use crate::kinds::core::pod::resources::{
    compare_quantities, is_native_resource, validate_non_negative_quantity,
};
use crate::validation::names;

/// Checks an update of a claim's spec. `volumeName` and `storageClassName` can be set once. After
/// the claim is bound, its requested size and its `volumeAttributesClassName` can change.
pub(super) fn validate_spec_update(
    errors: &mut Errors,
    new: &PersistentVolumeClaim,
    old: &PersistentVolumeClaim,
) {
    let status = or_default(&old.status);
    let sets_class = validate_storage_class_update(errors, new, old);
    let mut new = new.spec.clone().unwrap_or_default();
    let mut old = old.spec.clone().unwrap_or_default();
    // Make the mutable fields equal in both copies of the spec. Any difference that remains is a
    // forbidden change.
    data_source::sync_data_source_fields(&mut new);
    data_source::sync_data_source_fields(&mut old);
    if sets_class {
        new.storage_class_name = None;
    }
    if text(&old.volume_name).is_empty() {
        new.volume_name.clone_from(&old.volume_name);
    }
    if text(&status.phase) == "Bound" {
        // A user may retry a failed expansion with a smaller request, but the request must stay
        // above the volume's current capacity.
        let capacity = status.capacity.as_ref().and_then(|capacity| capacity.get("storage"));
        let new_size = take_requested_size(&mut new);
        let old_size = take_requested_size(&mut old);
        if let Some(new_size) = new_size
            && let Some(old_size) = old_size
            && let Some(capacity) = capacity
            && compare_quantities(&new_size, &old_size) == Some(Ordering::Less)
            && compare_quantities(&new_size, capacity) != Some(Ordering::Greater)
        {
            errors.forbidden(
                &SPEC.child("resources.requests.storage"),
                "field can not be less than status.capacity",
            );
        }
        let class = new.volume_attributes_class_name.take();
        if class != old.volume_attributes_class_name.take()
            && text(&class).is_empty()
            && status.current_volume_attributes_class_name.is_some()
        {
            let detail = "cannot be removed while status.currentVolumeAttributesClassName is set";
            errors.forbidden(&SPEC.child("volumeAttributesClassName"), detail);
        }
    }
    if new != old {
        let detail = "spec is immutable after creation except resources.requests and \
                      volumeAttributesClassName for bound claims";
        errors.forbidden(&SPEC, detail);
    }
}

fn take_requested_size(spec: &mut PersistentVolumeClaimSpec) -> Option<Quantity> {
    spec.resources.as_mut()?.requests.as_mut()?.remove("storage")
}

/// Rejects changes of a claim's storage class annotation. Returns whether the update validly sets
/// `storageClassName` for the first time. Only such an update may remove the annotation.
fn validate_storage_class_update(
    errors: &mut Errors,
    new: &PersistentVolumeClaim,
    old: &PersistentVolumeClaim,
) -> bool {
    let [new_field, old_field] =
        [new, old].map(|claim| claim.spec.as_ref()?.storage_class_name.as_ref());
    let [new_annotation, old_annotation] =
        [new, old].map(|claim| claim.metadata.annotations.as_ref()?.get(STORAGE_CLASS_ANNOTATION));
    let agrees_with_annotation = old_annotation.is_none() || old_annotation == new_field;
    let sets_class = old_field.is_none() && new_field.is_some() && agrees_with_annotation;
    if !sets_class || new_annotation.is_some() {
        let new_class = new_annotation.map_or("", String::as_str);
        let old_class = old_annotation.map_or("", String::as_str);
        let annotations_path = Path::root("metadata.annotations");
        errors.immutable(&annotations_path.child(STORAGE_CLASS_ANNOTATION), &new_class, &old_class);
    }
    sets_class
}

pub(super) fn validate_status(errors: &mut Errors, status: &PersistentVolumeClaimStatus) {
    const RESIZE_STATUSES: [&str; 5] = [
        "ControllerResizeInProgress",
        "ControllerResizeInfeasible",
        "NodeResizeInProgress",
        "NodeResizeInfeasible",
        "NodeResizePending",
    ];
    let validate_resource_name = |errors: &mut Errors, name: &str, path: &Path<'_>| {
        errors.check_format(path, name, names::qualified_name);
        errors.one_of(path, is_native_resource(name).then_some(name), &["storage"]);
    };
    for (name, amount) in status.capacity.iter().flatten() {
        validate_non_negative_quantity(errors, amount, &STATUS.child("capacity").key(name));
    }
    let path = STATUS.child("allocatedResources");
    for (name, amount) in status.allocated_resources.iter().flatten() {
        validate_resource_name(errors, name, &path);
        validate_non_negative_quantity(errors, amount, &path.key(name));
    }
    let path = STATUS.child("allocatedResourceStatuses");
    for (name, resize_status) in status.allocated_resource_statuses.iter().flatten() {
        validate_resource_name(errors, name, &path);
        errors.one_of(&path, Some(resize_status), &RESIZE_STATUSES);
    }
}
