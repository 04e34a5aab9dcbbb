//! Validation ratcheting, which rejects an update only for the errors that the update introduces.
//!
//! A stored object may break a rule that was added after the object was stored. To find such
//! existing errors, the caller validates an update that changes nothing. Each existing error then
//! cancels one equal error of the real update.
//!
//! For this to work, the validation of a kind must meet two conditions:
//!
//! - A rule about changes must report nothing if nothing has changed.
//! - No rule may be skipped because of an error that a stored object could have.

use std::collections::HashMap;
use std::hash::Hash;

use crate::field::FieldError;

/// Returns the `errors` of an update, except for the errors that the stored object already has.
/// `stored_errors` computes those existing errors, and is called only if the update has errors.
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
        // The stored object already had this error, so do not report it. If the error now occurs
        // more often than before, the additional occurrences are still reported.
        Some(remaining) if *remaining > 0 => {
            *remaining -= 1;
            false
        }
        _ => true,
    });
    errors
}

/// Returns a key that is equal for the same error before and after an update.
///
/// The key omits list indexes, because an update can move items. If the invalid value is an object,
/// the key omits the value too, because the object's other fields may change.
fn comparison_key(error: &FieldError) -> impl Eq + Hash + use<> {
    let steps = error.field.split(['[', ']']).filter(|step| step.parse::<usize>().is_err());
    let value = (!error.value.is_object()).then(|| error.value.to_string());
    (steps.collect::<String>(), error.reason as u8, value, error.detail.clone())
}
