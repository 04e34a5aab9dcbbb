//! Validation ratcheting: an update answers only for the errors that it adds.
//!
//! A stored object may break a rule that is newer than the object. Its errors are
//! those of an update that changes nothing, and each of them excuses one equal error.
//!
//! This asks two things of a kind. A rule about a change is silent without one. And no
//! rule is skipped because of an error that a stored object may have.

use std::collections::HashMap;
use std::hash::Hash;

use crate::field::FieldError;

/// The `errors` of an update without those of the `stored_errors` object.
pub(crate) fn drop_existing_errors(
    mut errors: Vec<FieldError>,
    stored_errors: impl FnOnce() -> Vec<FieldError>,
) -> Vec<FieldError> {
    if errors.is_empty() {
        return errors;
    }
    let mut existing_counts = HashMap::new();
    for error in stored_errors() {
        *existing_counts.entry(comparison_key(&error)).or_insert(0_usize) += 1;
    }
    errors.retain(|error| match existing_counts.get_mut(&comparison_key(error)) {
        // Each error of the stored object cancels only one error of the update.
        Some(remaining) if *remaining > 0 => {
            *remaining -= 1;
            false
        }
        _ => true,
    });
    errors
}

/// Identifies an error across an update. Indexes are left out, because items shift. So is
/// a value that is an object, because its other fields may change.
fn comparison_key(error: &FieldError) -> impl Eq + Hash + use<> {
    let steps = error.field.split(['[', ']']).filter(|step| step.parse::<usize>().is_err());
    let value = (!error.value.is_object()).then(|| error.value.to_string());
    (steps.collect::<String>(), error.reason as u8, value, error.detail.clone())
}
