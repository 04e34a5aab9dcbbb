//! The kind VolumeAttributesClass, which contains driver parameters for volumes. A volume can
//! switch to another class after it is created.

use k8s_openapi::api::storage::v1::VolumeAttributesClass;

use super::{STORAGE, forbid_field_change, validate_driver_and_parameters};
use crate::catalogue::{Part, Resource, Typed, Validate};
use crate::field::{Errors, Path, or_default};
use crate::table::{self, AGE, Column, NAME, Printer};
use crate::validation::MetaRules;

pub(crate) const ENTRY: Resource = Resource {
    kind: "VolumeAttributesClass",
    plural: "volumeattributesclasses",
    singular: "volumeattributesclass",
    short_names: &["vac"],
    namespaced: false,
    behaviour: &Typed::<VolumeAttributesClass> { printer: &PRINTER, ..Typed::with_validation() },
    ..STORAGE
};

impl Validate for VolumeAttributesClass {
    const META: MetaRules = super::META;

    fn validate(errors: &mut Errors, class: &Self) {
        validate_driver_and_parameters(
            errors,
            "driverName",
            &class.driver_name,
            &or_default(&class.parameters),
        );
        let path = Path::root("parameters");
        if class.parameters.as_ref().is_none_or(|parameters| parameters.is_empty()) {
            errors.required(&path, "must contain at least one key/value pair");
        }
    }

    /// Validates an update of a VolumeAttributesClass. `driverName` and `parameters` are immutable.
    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, _: Part) {
        Self::validate(errors, new);
        forbid_field_change(errors, "driverName", &new.driver_name, &old.driver_name);
        forbid_field_change(errors, "parameters", &new.parameters, &old.parameters);
    }
}

static PRINTER: Printer = Printer {
    columns: &[NAME, Column::text("DriverName", "Driver that knows the attributes."), AGE],
    row: |object, now| {
        vec![table::name(object), object["driverName"].clone(), table::age(object, now)]
    },
};

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::testing::Kind;

    #[test]
    fn validation() {
        let kind = Kind::<VolumeAttributesClass> {
            minimal: json!({"metadata": {"name": "a"}, "driverName": "example.com", "parameters": {"a": "b"}}),
            default: |_| {},
        };
        kind.assert_create_cases(&[
            ("/driverName", json!(""), &["driverName: Required"]),
            ("/parameters", json!({}), &["parameters: Required"]),
        ]);
        kind.assert_update_cases(
            Part::Main,
            &[("/parameters/a", json!("c"), &["parameters: Forbidden"])],
        );
    }
}
