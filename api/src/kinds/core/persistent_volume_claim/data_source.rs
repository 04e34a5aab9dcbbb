//! Validation and preparation of a new volume's data source. The volume copies its data from that
//! source.
//!
//! A PersistentVolumeClaim shows this source in two fields: `dataSource` and the newer
//! `dataSourceRef`.

use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, PersistentVolumeClaimSpec, TypedLocalObjectReference,
    TypedObjectReference,
};
use serde_json::Value;

use crate::field::{Errors, Path, text};
use crate::validation::names;

/// Prepares the fields that name the data source of a PersistentVolumeClaim. The claim copies its
/// data from that source.
///
/// Kubernetes ignores two kinds of source, so this function removes them:
/// - a `dataSourceRef` that specifies a namespace;
/// - a `dataSource` that is neither a PersistentVolumeClaim nor a VolumeSnapshot, unless a
///   `dataSourceRef` remains.
///
/// If only one of the two fields is then set, its value is copied to the other field.
pub(super) fn prepare_data_source(claim: &mut PersistentVolumeClaim) {
    const SUPPORTED_KINDS: [(&str, &str); 2] =
        [("", "PersistentVolumeClaim"), ("snapshot.storage.k8s.io", "VolumeSnapshot")];
    let Some(spec) = &mut claim.spec else { return };
    spec.data_source_ref.take_if(|source| !text(&source.namespace).is_empty());
    if spec.data_source_ref.is_none() {
        spec.data_source
            .take_if(|source| !SUPPORTED_KINDS.contains(&(text(&source.api_group), &source.kind)));
    }
    sync_data_source_fields(spec);
}

/// Returns the function that prepares `dataSource` and `dataSourceRef` when the stored
/// PersistentVolumeClaim `old` is updated.
///
/// If `old` has no data source, the update is prepared like a new claim, so unsupported sources are
/// removed. Otherwise the returned function removes no source, and only copies one field to the
/// other.
pub(crate) fn prepare_function_for_update(old: &Value) -> fn(&mut PersistentVolumeClaim) {
    if old["spec"]["dataSource"].is_null() && old["spec"]["dataSourceRef"].is_null() {
        prepare_data_source
    } else {
        |claim| claim.spec.iter_mut().for_each(sync_data_source_fields)
    }
}

/// If only one of `dataSource` and `dataSourceRef` is set, copies its value to the other field. A
/// reference that specifies a namespace is not copied.
pub(super) fn sync_data_source_fields(spec: &mut PersistentVolumeClaimSpec) {
    match (spec.data_source.clone(), &spec.data_source_ref) {
        (Some(TypedLocalObjectReference { api_group, kind, name }), None) => {
            spec.data_source_ref =
                Some(TypedObjectReference { api_group, kind, name, namespace: None });
        }
        (None, Some(source)) if text(&source.namespace).is_empty() => {
            spec.data_source = Some(to_local_reference(source))
        }
        _ => {}
    }
}

pub(super) fn validate_data_source(
    errors: &mut Errors,
    spec: &PersistentVolumeClaimSpec,
    path: &Path<'_>,
) {
    let source_ref_as_local = spec.data_source_ref.as_ref().map(to_local_reference);
    for (field, source) in
        [("dataSource", &spec.data_source), ("dataSourceRef", &source_ref_as_local)]
    {
        let Some(source) = source else { continue };
        let path = path.child(field);
        let group = text(&source.api_group);
        errors.check_not_empty(&source.name, &path.child("name"));
        errors.check_not_empty(&source.kind, &path.child("kind"));
        errors.check_format_unless_empty(&path.child("apiGroup"), group, names::dns1123_subdomain);
        if group.is_empty() && source.kind != "PersistentVolumeClaim" {
            let detail = "must be 'PersistentVolumeClaim' when referencing the default apiGroup";
            errors.invalid(&path, source.kind.as_str(), detail);
        }
    }
    let Some(source) = &spec.data_source_ref else { return };
    let namespace = text(&source.namespace);
    errors.check_format_unless_empty(
        &path.child("dataSourceRef.namespace"),
        namespace,
        names::dns1123_label,
    );
    if spec.data_source.is_some()
        && (spec.data_source != source_ref_as_local || !namespace.is_empty())
    {
        errors.invalid(path, "dataSource", "must match dataSourceRef");
    }
}

fn to_local_reference(source: &TypedObjectReference) -> TypedLocalObjectReference {
    let TypedObjectReference { api_group, kind, name, .. } = source.clone();
    TypedLocalObjectReference { api_group, kind, name }
}
