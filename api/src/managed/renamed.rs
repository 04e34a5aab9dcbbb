//! Field names in the managed fields of versions that differ from the stored one.
//!
//! An entry names its fields as its `apiVersion` does, since clients extract their own fields
//! with it. Ownership is computed with the stored names.

use std::borrow::Cow;

use super::FieldSet;

type Path = &'static [&'static str];

/// A field of a version, and the stored fields that hold it.
type Renamed = (Path, &'static [Path]);

const EVENT: &[Renamed] = &[
    (&["regarding"], &[&["involvedObject"]]),
    (&["note"], &[&["message"]]),
    (&["reportingController"], &[&["reportingComponent"]]),
    (&["deprecatedSource"], &[&["source"]]),
    (&["deprecatedFirstTimestamp"], &[&["firstTimestamp"]]),
    (&["deprecatedLastTimestamp"], &[&["lastTimestamp"]]),
    (&["deprecatedCount"], &[&["count"]]),
];

const TARGET: &str = "scaleTargetRef";

const AUTOSCALER: &[Renamed] = &[
    (
        &["spec", TARGET],
        &[&["spec", TARGET, "apiVersion"], &["spec", TARGET, "kind"], &["spec", TARGET, "name"]],
    ),
    (&["spec", "targetCPUUtilizationPercentage"], &[&["spec", "metrics"]]),
    (&["status", "currentCPUUtilizationPercentage"], &[&["status", "currentMetrics"]]),
];

fn renamed(api_version: &str) -> &'static [Renamed] {
    match api_version {
        "events.k8s.io/v1" => EVENT,
        "autoscaling/v1" => AUTOSCALER,
        _ => &[],
    }
}

pub(super) fn to_stored(mut fields: FieldSet, api_version: &str) -> FieldSet {
    for (own, stored) in renamed(api_version) {
        let taken = fields.take(own);
        stored.iter().for_each(|path| fields.insert(path, taken.clone()));
    }
    fields
}

pub(super) fn from_stored<'a>(fields: &'a FieldSet, api_version: &str) -> Cow<'a, FieldSet> {
    let mut fields = Cow::Borrowed(fields);
    for (own, stored) in renamed(api_version) {
        let taken = stored.iter().map(|path| fields.to_mut().take(path)).collect();
        fields.to_mut().insert(own, FieldSet::union_of(taken));
    }
    fields
}
