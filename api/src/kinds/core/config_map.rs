//! Validation and table columns of the ConfigMap kind, which stores configuration as key-value
//! pairs.

use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::Value;

use crate::catalogue::{Part, Resource, Typed, Validate};
use crate::field::{Errors, Path};
use crate::table::{self, AGE, Column, NAME, Printer};
use crate::validation::names;

pub(crate) const ENTRY: Resource = Resource {
    kind: "ConfigMap",
    plural: "configmaps",
    singular: "configmap",
    short_names: &["cm"],
    behaviour: &Typed::<ConfigMap> { printer: &PRINTER, ..Typed::with_validation() },
    ..Resource::BASE
};

/// The maximum total size of all values in one ConfigMap or Secret.
pub(super) const MAX_BYTES: usize = 1024 * 1024;
pub(super) const IMMUTABLE_OBJECT_MESSAGE: &str = "field is immutable when `immutable` is set";

impl Validate for ConfigMap {
    fn validate(errors: &mut Errors, map: &Self) {
        let data_path = Path::root("data");
        let binary_data_path = Path::root("binaryData");
        let mut total_bytes = 0;
        for (key, value) in map.data.iter().flatten() {
            errors.check_format(&data_path.key(key), key, names::config_key);
            if map.binary_data.as_ref().is_some_and(|binary| binary.contains_key(key)) {
                let detail = "duplicate of key present in binaryData";
                errors.invalid(&data_path.key(key), key.as_str(), detail);
            }
            total_bytes += value.len();
        }
        for (key, value) in map.binary_data.iter().flatten() {
            errors.check_format(&binary_data_path.key(key), key, names::config_key);
            total_bytes += value.0.len();
        }
        // The limit applies to the total size and not to one field, so Kubernetes reports an empty
        // field path.
        errors.check_max_bytes(&Path::root(""), total_bytes, MAX_BYTES);
    }

    /// Checks an update of a ConfigMap. If the stored ConfigMap sets `immutable`, its data cannot
    /// change.
    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, _: Part) {
        if old.immutable == Some(true) {
            reject_unsetting_immutable(errors, new.immutable);
            if new.data.iter().flatten().ne(old.data.iter().flatten()) {
                errors.forbidden(&Path::root("data"), IMMUTABLE_OBJECT_MESSAGE);
            }
            let new_binary_data = new.binary_data.iter().flatten();
            let old_binary_data = old.binary_data.iter().flatten();
            if new_binary_data.ne(old_binary_data) {
                errors.forbidden(&Path::root("binaryData"), IMMUTABLE_OBJECT_MESSAGE);
            }
        }
        Self::validate(errors, new);
    }
}

/// Rejects an update that unsets `immutable`. Call this only if the stored object is immutable.
pub(super) fn reject_unsetting_immutable(errors: &mut Errors, immutable: Option<bool>) {
    if immutable != Some(true) {
        errors.forbidden(&Path::root("immutable"), IMMUTABLE_OBJECT_MESSAGE);
    }
}

pub(super) static PRINTER: Printer = Printer {
    columns: &[NAME, Column::integer("Data", "Number of keys."), AGE],
    row: |object, now| {
        vec![
            table::name(object),
            (count_json_object_keys(&object["data"])
                + count_json_object_keys(&object["binaryData"]))
            .into(),
            table::age(object, now),
        ]
    },
};

pub(super) fn count_json_object_keys(map: &Value) -> usize {
    map.as_object().map_or(0, serde_json::Map::len)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::testing::{Kind, row};

    #[test]
    fn config_maps() {
        let kind = Kind::<ConfigMap> {
            minimal: json!({"metadata": {"name": "m", "namespace": "dev"}, "data": {"a": "1"}}),
            default: |_| {},
        };
        kind.assert_create_cases(&[
            (
                "/data/..~1x",
                json!("1"),
                &[
                    "data[../x]: Invalid: a valid config key must consist of",
                    "data[../x]: Invalid: must not start with '..'",
                ],
            ),
            (
                "/binaryData",
                json!({"a": "eA=="}),
                &["data[a]: Invalid: duplicate of key present in binaryData"],
            ),
            (
                "/data/b",
                json!("x".repeat(1 << 20)),
                &[": TooLong: may not be more than 1048576 bytes"],
            ),
        ]);
        let immutable = [("/immutable", json!(true))];
        kind.assert_update_cases_from(
            &immutable,
            Part::Main,
            &[
                ("/metadata/labels", json!({"a": "b"}), &[]),
                (
                    "/data/a",
                    json!("2"),
                    &["data: Forbidden: field is immutable when `immutable` is set"],
                ),
                (
                    "/immutable",
                    json!(null),
                    &["immutable: Forbidden: field is immutable when `immutable` is set"],
                ),
            ],
        );
    }

    #[test]
    fn prints_columns() {
        let object = json!({"data": {"a": "", "b": ""}, "binaryData": {"c": ""}});
        assert_eq!(row(&ENTRY, object), "x | 3 | 5m");
    }
}
