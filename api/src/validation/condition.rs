//! Validation of status conditions that use the standard `Condition` type of `meta/v1`.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use crate::field::{Errors, Path};
use crate::validation::lists::{reject_duplicate_keys, validate_each};
use crate::validation::meta::label_key;

/// The allowed values of a condition's `status`.
pub(crate) const STATUSES: &[&str] = &["False", "True", "Unknown"];

/// The zero value of Go's time type, in Unix seconds. Decoding an object sets a missing timestamp
/// to this value.
pub(crate) const UNSET_TIME: i64 = -62_135_596_800;

/// Checks each status condition in a list, and rejects conditions that repeat a type.
pub(crate) fn validate_standard_conditions(
    errors: &mut Errors,
    conditions: &[Condition],
    path: &Path<'_>,
) {
    reject_duplicate_keys(
        errors,
        conditions.iter().map(|condition| &condition.type_),
        path,
        Some("type"),
    );
    validate_each(errors, conditions, path, |errors, condition, path| {
        label_key(errors, &condition.type_, &path.child("type"));
        errors.one_of(&path.child("status"), Some(&condition.status), STATUSES);
        let generation = condition.observed_generation.unwrap_or_default();
        errors.non_negative(&path.child("observedGeneration"), generation);
        if condition.last_transition_time.0.as_second() == UNSET_TIME {
            errors.required(&path.child("lastTransitionTime"), "");
        }
        errors.check_required_format(
            &path.child("reason"),
            &condition.reason,
            condition_reason_errors,
        );
        for (field, value, max) in
            [("reason", &condition.reason, 1024), ("message", &condition.message, 32 << 10)]
        {
            errors.check_max_bytes(&path.child(field), value.len(), max);
        }
    });
}

fn condition_reason_errors(value: &str) -> Vec<String> {
    if value.starts_with(|first: char| first.is_ascii_alphabetic())
        && value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_,:".contains(&byte))
        && !value.ends_with([',', ':'])
    {
        return Vec::new();
    }
    let message = "a condition reason must start with alphabetic character, optionally followed \
                   by a string of alphanumeric characters or '_,:', and must end with an \
                   alphanumeric character or '_'";
    vec![message.to_owned()]
}
