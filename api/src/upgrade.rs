//! Recognizes the objects that a cluster has inherited from Skiff 0.1.0.
//!
//! That release keeps some objects and data that Kubernetes deletes, and its users may rely on
//! this. So an upgrade must not delete them. All later objects follow the rules of Kubernetes.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::meta;

/// An annotation on the namespace `kube-system`. It has the time at which a release after 0.1.0
/// first ran the cluster. Since that time, the cluster validates pods after admission.
pub const VALIDATED_SINCE: &str = "skiff.dev/pods-validated-since";

/// Returns whether `object` was created while the cluster ran Skiff 0.1.0. `system` is the metadata
/// of the namespace `kube-system`. If it lacks [`VALIDATED_SINCE`], the masters still run 0.1.0.
pub fn is_inherited(object: &ObjectMeta, system: &ObjectMeta) -> bool {
    let annotation = system.annotations.as_ref().and_then(|all| all.get(VALIDATED_SINCE));
    let Some(upgraded_at) = annotation.and_then(|text| meta::parse_time(text)) else { return true };
    object.creation_timestamp.as_ref().is_some_and(|created| created.0 < upgraded_at)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn only_objects_from_before_the_upgrade_are_inherited() {
        let metadata = |value: Value| serde_json::from_value::<ObjectMeta>(value).unwrap();
        let upgraded = metadata(json!({"annotations": {VALIDATED_SINCE: "2027-01-01T00:00:10Z"}}));
        let not_upgraded = ObjectMeta::default();
        let cases = [
            ("before the upgrade", "2027-01-01T00:00:09Z", &upgraded, true),
            ("the first second of a new cluster", "2027-01-01T00:00:10Z", &upgraded, false),
            ("after the upgrade", "2027-01-01T00:00:11Z", &upgraded, false),
            ("the masters are not upgraded", "2027-01-01T00:00:11Z", &not_upgraded, true),
        ];
        for (name, created, system, expected) in cases {
            let object = metadata(json!({"creationTimestamp": created}));
            assert_eq!(is_inherited(&object, system), expected, "{name}");
        }
    }
}
