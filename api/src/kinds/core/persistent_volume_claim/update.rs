//! Updates of a PersistentVolumeClaim and of its status.

use std::cmp::Ordering;

use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, PersistentVolumeClaimSpec, PersistentVolumeClaimStatus,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use super::{CLASS_ANNOTATION, data_source};
use crate::field::{Errors, Path, SPEC, STATUS, or_default, text};
use crate::kinds::core::pod::resources::{compare, is_native, non_negative};
use crate::validation::names;

/// Checks an update. Volume and class can be set once; size and attributes of a bound
/// claim can change.
pub(super) fn main(errors: &mut Errors, new: &PersistentVolumeClaim, old: &PersistentVolumeClaim) {
    let status = or_default(&old.status);
    let sets_class = sets_class(errors, new, old);
    let [mut new, mut old] = [new, old].map(|claim| claim.spec.clone().unwrap_or_default());
    // The parts that may change are made equal; then nothing must differ.
    data_source::mirror(&mut new);
    data_source::mirror(&mut old);
    if sets_class {
        new.storage_class_name = None;
    }
    if text(&old.volume_name).is_empty() {
        new.volume_name.clone_from(&old.volume_name);
    }
    if text(&status.phase) == "Bound" {
        // A failed expansion can be retried with less.
        let capacity = status.capacity.as_ref().and_then(|all| all.get("storage"));
        if let (Some(new), Some(old)) = (take_size(&mut new), take_size(&mut old))
            && compare(&new, &old) == Some(Ordering::Less)
            && capacity.is_some_and(|capacity| compare(&new, capacity) != Some(Ordering::Greater))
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

fn take_size(spec: &mut PersistentVolumeClaimSpec) -> Option<Quantity> {
    spec.resources.as_mut()?.requests.as_mut()?.remove("storage")
}

/// Whether the update rightly sets a first `storageClassName`. Only then may the annotation go.
fn sets_class(
    errors: &mut Errors,
    new: &PersistentVolumeClaim,
    old: &PersistentVolumeClaim,
) -> bool {
    let [field, old_field] =
        [new, old].map(|claim| claim.spec.as_ref()?.storage_class_name.as_ref());
    let [noted, old_noted] =
        [new, old].map(|claim| claim.metadata.annotations.as_ref()?.get(CLASS_ANNOTATION));
    let sets =
        old_field.is_none() && field.is_some() && (old_noted.is_none() || old_noted == field);
    if !sets || noted.is_some() {
        let [new, old] = [noted, old_noted].map(|class| class.map_or("", String::as_str));
        errors.immutable(&Path::root("metadata.annotations").child(CLASS_ANNOTATION), &new, &old);
    }
    sets
}

pub(super) fn status(errors: &mut Errors, status: &PersistentVolumeClaimStatus) {
    const STEPS: [&str; 5] = [
        "ControllerResizeInProgress",
        "ControllerResizeInfeasible",
        "NodeResizeInProgress",
        "NodeResizeInfeasible",
        "NodeResizePending",
    ];
    let resource = |errors: &mut Errors, name: &str, path: &Path<'_>| {
        errors.format(path, name, names::qualified_name);
        errors.one_of(path, is_native(name).then_some(name), &["storage"]);
    };
    for (name, amount) in status.capacity.iter().flatten() {
        non_negative(errors, amount, &STATUS.child("capacity").key(name));
    }
    let path = STATUS.child("allocatedResources");
    for (name, amount) in status.allocated_resources.iter().flatten() {
        resource(errors, name, &path);
        non_negative(errors, amount, &path.key(name));
    }
    let path = STATUS.child("allocatedResourceStatuses");
    for (name, step) in status.allocated_resource_statuses.iter().flatten() {
        resource(errors, name, &path);
        errors.one_of(&path, Some(step), &STEPS);
    }
}
