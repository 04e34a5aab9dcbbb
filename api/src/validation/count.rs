//! Validation of fields that contain either a number of pods or a percentage, such as
//! `maxUnavailable: 25%`.

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::names;
use crate::field::{Errors, Path, json};

/// Checks that `value` is a non-negative number or a percentage such as `25%`.
pub(crate) fn validate_count_or_percent(errors: &mut Errors, value: &IntOrString, path: &Path<'_>) {
    match value {
        IntOrString::Int(count) => errors.non_negative(path, *count),
        IntOrString::String(percentage) => errors.check_format(path, percentage, names::percent),
    }
}

/// Rejects a percentage above 100%.
pub(crate) fn reject_above_100_percent(errors: &mut Errors, value: &IntOrString, path: &Path<'_>) {
    if parse_percentage(value).is_some_and(|percent| percent > 100) {
        errors.invalid(path, json(value), "must not be greater than 100%");
    }
}

/// Returns whether the value is `0` or `0%`.
pub(crate) fn is_zero_count_or_percent(value: &IntOrString) -> bool {
    *value == IntOrString::Int(0) || parse_percentage(value) == Some(0)
}

/// Returns the number in a percentage, for example 25 for `25%`. Returns `None` if `value` is not a
/// percentage.
fn parse_percentage(value: &IntOrString) -> Option<i64> {
    match value {
        IntOrString::Int(_) => None,
        IntOrString::String(percentage) => percentage.strip_suffix('%')?.parse().ok(),
    }
}
