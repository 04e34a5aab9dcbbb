//! Defaults, validation and table columns of the PersistentVolumeClaim kind, which is a request for
//! storage.

pub(crate) mod data_source;
mod update;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimSpec};

use serde_json::Value;

use crate::catalogue::subresources::status_subresource;
use crate::catalogue::{InitialStatus, Part, Resource, Rules, Typed, Validate};
use crate::field::{Errors, Path, SPEC, fill_text, list, or_default, set_default_if_none, text};
use crate::kinds::core::pod::resources::{self, ResourceList};
use crate::meta::{annotation, is_deleting};
use crate::table::{self, AGE, Column, NAME, Printer, UNSET};
use crate::untyped::items;
use crate::validation::meta::label_selector;
use crate::validation::names;
use crate::warnings;

pub(crate) const ENTRY: Resource = Resource {
    kind: "PersistentVolumeClaim",
    plural: "persistentvolumeclaims",
    singular: "persistentvolumeclaim",
    returns_deleted: true,
    warn: Some(warnings::persistent_volume_claim),
    short_names: &["pvc"],
    subresources: &[status_subresource("PersistentVolumeClaim", "", "v1")],
    behaviour: &Typed::<PersistentVolumeClaim> {
        default: Some(set_defaults),
        prepare: Some(data_source::prepare_data_source),
        rules: Rules { initial_status: InitialStatus::Phase("Pending"), ..Rules::STATUS },
        printer: &PRINTER,
        ..Typed::with_validation()
    },
    ..Resource::BASE
};

pub(crate) fn set_defaults(claim: &mut PersistentVolumeClaim) {
    fill_text(&mut claim.status.get_or_insert_default().phase, "Pending");
    if let Some(spec) = &mut claim.spec {
        default_spec(spec);
    }
}

/// Fills in the defaults of the spec of a PersistentVolumeClaim or of a claim template.
pub(super) fn default_spec(spec: &mut PersistentVolumeClaimSpec) {
    set_default_if_none(&mut spec.volume_mode, "Filesystem".to_owned());
    if let Some(amounts) = &mut spec.resources {
        resources::round_up_to_millis([&mut amounts.limits, &mut amounts.requests]);
    }
}

/// The annotation that sets a storage class. It is the older alternative to the field
/// `storageClassName`.
const STORAGE_CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";
const ACCESS_MODES: [&str; 4] =
    ["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"];
pub(super) const VOLUME_MODES: [&str; 2] = ["Block", "Filesystem"];

impl Validate for PersistentVolumeClaim {
    fn validate(errors: &mut Errors, claim: &Self) {
        validate_claim_spec(errors, &or_default(&claim.spec), &SPEC);
    }

    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, part: Part) {
        if part == Part::Status {
            return update::validate_status(errors, &or_default(&new.status));
        }
        Self::validate(errors, new);
        update::validate_spec_update(errors, new, old);
    }
}

/// Checks the spec of a PersistentVolumeClaim or of a claim template.
pub(crate) fn validate_claim_spec(
    errors: &mut Errors,
    spec: &PersistentVolumeClaimSpec,
    path: &Path<'_>,
) {
    validate_access_modes(errors, list(&spec.access_modes), path);
    label_selector(errors, spec.selector.as_ref(), &path.child("selector"));
    let resources_path = path.child("resources");

    let empty = ResourceList::new();
    let requests =
        spec.resources.as_ref().and_then(|resources| resources.requests.as_ref()).unwrap_or(&empty);
    match requests.get("storage") {
        None => errors.required(&resources_path.key("storage"), ""),
        Some(size) if !resources::is_positive(size) => {
            let detail = "must be greater than zero";
            errors.invalid(&resources_path.key("storage"), size.0.as_str(), detail);
        }
        Some(_) => {}
    }
    validate_storage_class_name(errors, spec.storage_class_name.as_deref(), path);
    errors.one_of(&path.child("volumeMode"), spec.volume_mode.as_deref(), &VOLUME_MODES);
    errors.check_portability_rules(|errors| {
        data_source::validate_data_source(errors, spec, path);
        let class = text(&spec.volume_attributes_class_name);
        errors.check_format_unless_empty(
            &path.child("volumeAttributesClassName"),
            class,
            names::dns1123_subdomain,
        );
    });
}

pub(super) fn validate_access_modes(errors: &mut Errors, modes: &[String], path: &Path<'_>) {
    let path = path.child("accessModes");
    if modes.is_empty() {
        errors.required(&path, "at least 1 access mode is required");
    }
    for mode in modes {
        errors.one_of(&path, Some(mode), &ACCESS_MODES);
    }
    let is_exclusive = |mode: &String| mode == "ReadWriteOncePod";
    if modes.iter().any(is_exclusive) && !modes.iter().all(is_exclusive) {
        let detail = "may not use ReadWriteOncePod with other access modes";
        errors.forbidden(&path, detail);
    }
}

pub(super) fn validate_storage_class_name(
    errors: &mut Errors,
    name: Option<&str>,
    path: &Path<'_>,
) {
    let name = name.unwrap_or_default();
    errors.check_format_unless_empty(
        &path.child("storageClassName"),
        name,
        names::dns1123_subdomain,
    );
}

static PRINTER: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Status", "Whether it is bound."),
        Column::text("Volume", "The volume it is bound to."),
        Column::text("Capacity", "Size of the volume."),
        Column::text("Access Modes", "How it can be mounted."),
        Column::text("StorageClass", "Its storage class."),
        Column::text("VolumeAttributesClass", "Its class of attributes."),
        AGE,
        Column::text_for_wide_output("VolumeMode", "File system or block device."),
    ],
    row: |object, now| {
        let spec = &object["spec"];
        let status = &object["status"];
        let bound = !table::text_or(&spec["volumeName"], "").is_empty();
        let (capacity, modes) = if bound {
            (
                table::text_or(&status["capacity"]["storage"], ""),
                abbreviate_access_modes(&status["accessModes"]),
            )
        } else {
            ("", String::new())
        };
        vec![
            table::name(object),
            displayed_phase(object).into(),
            table::text_or(&spec["volumeName"], "").into(),
            capacity.into(),
            modes.into(),
            storage_class_name(object).into(),
            table::text_or(&spec["volumeAttributesClassName"], UNSET).into(),
            table::age(object, now),
            table::text_or(&spec["volumeMode"], UNSET).into(),
        ]
    },
};

/// Returns the phase of a claim or volume for the `Status` column. A terminating object shows
/// `Terminating`.
pub(super) fn displayed_phase(object: &Value) -> &str {
    if is_deleting(object) { "Terminating" } else { table::text_or(&object["status"]["phase"], "") }
}

/// Returns the storage class of a claim or volume. The beta annotation takes precedence over
/// `spec.storageClassName`.
pub(super) fn storage_class_name(object: &Value) -> &str {
    let annotation = annotation(object, STORAGE_CLASS_ANNOTATION);
    annotation.unwrap_or_else(|| table::text_or(&object["spec"]["storageClassName"], ""))
}

/// Abbreviates a list of access modes as `kubectl` does, for example to `RWO,ROX`.
pub(super) fn abbreviate_access_modes(modes: &Value) -> String {
    const ABBREVIATIONS: [(&str, &str); 4] = [
        ("ReadWriteOnce", "RWO"),
        ("ReadOnlyMany", "ROX"),
        ("ReadWriteMany", "RWX"),
        ("ReadWriteOncePod", "RWOP"),
    ];
    let has_mode = |mode: &str| items(modes).iter().any(|listed| listed == mode);
    ABBREVIATIONS
        .iter()
        .filter(|(mode, _)| has_mode(mode))
        .map(|(_, short)| *short)
        .collect::<Vec<_>>()
        .join(",")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::testing::{Kind, row};

    #[test]
    fn claims() {
        let kind = Kind::<PersistentVolumeClaim> {
            minimal: json!({
                "metadata": {"name": "data", "namespace": "dev"},
                "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
            }),
            default: set_defaults,
        };
        kind.assert_create_cases(&[
            ("/spec/accessModes", json!(["x"]), &["spec.accessModes: NotSupported"]),
            (
                "/spec/accessModes",
                json!(["ReadWriteOncePod", "ReadWriteOnce"]),
                &["spec.accessModes: Forbidden: may not use ReadWriteOncePod with other access modes"],
            ),
            ("/spec/resources", json!({}), &["spec.resources[storage]: Required"]),
            (
                "/spec/resources/requests/storage",
                json!("0"),
                &["spec.resources[storage]: Invalid: must be greater than zero"],
            ),
            ("/spec/volumeMode", json!("x"), &["spec.volumeMode: NotSupported"]),
            ("/spec/storageClassName", json!("A"), &["spec.storageClassName: Invalid"]),
        ]);
        let bound = [("/status", json!({"phase": "Bound", "capacity": {"storage": "1Gi"}}))];
        kind.assert_update_cases_from(
            &bound,
            Part::Main,
            &[
                ("/spec/volumeName", json!("pv1"), &[]),
                ("/spec/resources/requests/storage", json!("2Gi"), &[]),
                ("/spec/resources/requests/storage", json!("1Mi"), &["spec.resources.requests.storage: Forbidden: field can not be less than status.capacity"]),
                ("/spec/accessModes", json!(["ReadWriteMany"]), &["spec: Forbidden: spec is immutable after creation except resources.requests"]),
            ],
        );
    }

    #[test]
    fn prints_columns() {
        let object = json!({"spec": {"volumeName": "v", "storageClassName": "s"}, "status": {"phase": "Bound", "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteMany", "ReadWriteOnce"]}});
        assert_eq!(row(&ENTRY, object), "x | Bound | v | 1Gi | RWO,RWX | s | <unset> | 5m");
    }
}
