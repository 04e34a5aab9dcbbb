//! Default values in a schema.

use serde_json::Value;

use crate::custom::default::Defaulter;
use crate::custom::prune::prune_part;
use crate::custom::schema::Schema;
use crate::custom::validate;
use crate::field::FieldError;

/// Checks that the defaults are valid values without unknown fields. They share the limits
/// of one object.
pub(super) fn defaults(
    schema: &Schema,
    defaulter: &mut Defaulter,
    work: &mut usize,
    path: &mut String,
    found: &mut Vec<FieldError>,
) {
    if defaulter.is_full() || *work == 0 || found.len() >= super::MAX_REPORTED {
        return;
    }
    let length = path.len();
    if let Some(default) = &schema.default {
        path.push_str(".default");
        let mut pruned = (**default).clone();
        if !prune_part(&mut pruned, schema).is_empty() {
            found.push(FieldError {
                field: path.clone(),
                reason: crate::field::FieldReason::Invalid,
                value: (**default).clone(),
                detail: "must not have unknown fields".to_owned(),
            });
        }
        defaulter.value(&mut pruned, schema);
        if defaulter.is_full() {
            found.push(FieldError {
                field: path.clone(),
                reason: crate::field::FieldReason::Forbidden,
                value: Value::Null,
                detail: "the defaults together are larger than an object may be".to_owned(),
            });
        } else {
            found.extend(validate::validate_within(work, &pruned, None, schema, path));
        }
        path.truncate(length);
    }
    if let Some(items) = &schema.items {
        path.push_str(".items");
        defaults(items, defaulter, work, path, found);
        path.truncate(length);
    }
    for (name, schema) in &schema.properties {
        path.push_str(&format!(".properties[{name}]"));
        defaults(schema, defaulter, work, path, found);
        path.truncate(length);
    }
}
