//! Translates the field names in `managedFields` between an API version and the stored version.
//!
//! A few fields have different names in different API versions. Skiff computes ownership with the
//! names of the stored version. But each entry of `managedFields` must use the names of its own
//! `apiVersion`. Clients use the entry to find their fields in an object of that version.

use std::borrow::Cow;

use super::FieldSet;

type FieldPath = &'static [&'static str];

/// The path of a field in some API version, and the paths of the corresponding fields in the stored
/// version.
type RenamedField = (FieldPath, &'static [FieldPath]);

const EVENT_RENAMES: &[RenamedField] = &[
    (&["regarding"], &[&["involvedObject"]]),
    (&["note"], &[&["message"]]),
    (&["reportingController"], &[&["reportingComponent"]]),
    (&["deprecatedSource"], &[&["source"]]),
    (&["deprecatedFirstTimestamp"], &[&["firstTimestamp"]]),
    (&["deprecatedLastTimestamp"], &[&["lastTimestamp"]]),
    (&["deprecatedCount"], &[&["count"]]),
];

const SCALE_TARGET: &str = "scaleTargetRef";

const AUTOSCALER_RENAMES: &[RenamedField] = &[
    (
        &["spec", SCALE_TARGET],
        &[
            &["spec", SCALE_TARGET, "apiVersion"],
            &["spec", SCALE_TARGET, "kind"],
            &["spec", SCALE_TARGET, "name"],
        ],
    ),
    (&["spec", "targetCPUUtilizationPercentage"], &[&["spec", "metrics"]]),
    (&["status", "currentCPUUtilizationPercentage"], &[&["status", "currentMetrics"]]),
];

fn renamed_fields_of(api_version: &str) -> &'static [RenamedField] {
    match api_version {
        "events.k8s.io/v1" => EVENT_RENAMES,
        "autoscaling/v1" => AUTOSCALER_RENAMES,
        _ => &[],
    }
}

pub(super) fn rename_fields_to_storage_version(
    mut fields: FieldSet,
    api_version: &str,
) -> FieldSet {
    for (versioned_path, stored_paths) in renamed_fields_of(api_version) {
        let taken = fields.take(versioned_path);
        stored_paths.iter().for_each(|path| fields.insert_at_path(path, taken.clone()));
    }
    fields
}

pub(super) fn rename_fields_to_api_version<'a>(
    fields: &'a FieldSet,
    api_version: &str,
) -> Cow<'a, FieldSet> {
    let mut fields = Cow::Borrowed(fields);
    for (versioned_path, stored_paths) in renamed_fields_of(api_version) {
        let taken = stored_paths.iter().map(|path| fields.to_mut().take(path)).collect();
        fields.to_mut().insert_at_path(versioned_path, FieldSet::union_of(taken));
    }
    fields
}
