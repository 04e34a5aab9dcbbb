//! Validates the default values in the schema of a CRD.

use serde_json::Value;

use crate::custom::default::Defaulter;
use crate::custom::prune::remove_unknown_fields_in_nested_value;
use crate::custom::schema::Schema;
use crate::custom::validate;
use crate::field::FieldError;

/// Checks that each default value in a CRD's schema is valid and has no unknown fields. All
/// defaults together must stay within the limits for a single object. These are the maximum size
/// and the maximum validation work.
pub(super) fn check_schema_default_values(
    schema: &Schema,
    defaulter: &mut Defaulter,
    work_left: &mut usize,
    path: &mut String,
    errors: &mut Vec<FieldError>,
) {
    if defaulter.has_exceeded_size_limit() || *work_left == 0 || errors.len() >= super::MAX_REPORTED
    {
        return;
    }
    let path_length = path.len();
    if let Some(default) = &schema.default {
        path.push_str(".default");
        let mut pruned = (**default).clone();
        if !remove_unknown_fields_in_nested_value(&mut pruned, schema).is_empty() {
            errors.push(FieldError {
                field: path.clone(),
                reason: crate::field::FieldReason::Invalid,
                value: (**default).clone(),
                detail: "must not have unknown fields".to_owned(),
            });
        }
        defaulter.set_defaults(&mut pruned, schema);
        if defaulter.has_exceeded_size_limit() {
            errors.push(FieldError {
                field: path.clone(),
                reason: crate::field::FieldReason::Forbidden,
                value: Value::Null,
                detail: "the defaults together are larger than the maximum size of an object"
                    .to_owned(),
            });
        } else {
            errors.extend(validate::validate_with_budget(work_left, &pruned, None, schema, path));
        }
        path.truncate(path_length);
    }
    if let Some(items) = &schema.items {
        path.push_str(".items");
        check_schema_default_values(items, defaulter, work_left, path, errors);
        path.truncate(path_length);
    }
    for (name, schema) in &schema.properties {
        path.push_str(&format!(".properties[{name}]"));
        check_schema_default_values(schema, defaulter, work_left, path, errors);
        path.truncate(path_length);
    }
}
