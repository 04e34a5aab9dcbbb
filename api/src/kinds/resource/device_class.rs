//! The kind DeviceClass, which defines a category of devices. A ResourceClaim requests devices by
//! the name of their class.

use k8s_openapi::api::resource::v1::DeviceClass;

use super::{MAX_ITEMS, RESOURCE, validate_device_selectors, validate_opaque_config};
use crate::catalogue::{Resource, Rules, Typed, Validate};
use crate::field::{Errors, SPEC, list};
use crate::validation::MetaRules;
use crate::validation::lists::validate_bounded_list;

pub(crate) const ENTRY: Resource = Resource {
    kind: "DeviceClass",
    plural: "deviceclasses",
    singular: "deviceclass",
    inert: true,
    namespaced: false,
    behaviour: &Typed::<DeviceClass> { rules: Rules::GENERATION, ..Typed::with_validation() },
    ..RESOURCE
};

impl Validate for DeviceClass {
    const META: MetaRules = super::CLUSTER_META;

    fn validate(errors: &mut Errors, class: &Self) {
        validate_device_selectors(errors, list(&class.spec.selectors), &SPEC);
        let config = list(&class.spec.config);
        let path = SPEC.child("config");
        validate_bounded_list(errors, MAX_ITEMS, config, &path, |errors, config, path| {
            validate_opaque_config(errors, config.opaque.as_ref(), path);
        });
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::testing::Kind;

    #[test]
    fn validation() {
        let kind = Kind::<DeviceClass> {
            minimal: json!({"metadata": {"name": "c"}, "spec": {"selectors": [{"cel": {"expression": "true"}}]}}),
            default: |_| {},
        };
        kind.assert_create_cases(&[
            ("/spec/selectors/0", json!({}), &["spec.selectors[0].cel: Required"]),
            (
                "/spec/selectors/0/cel/expression",
                json!(""),
                &["spec.selectors[0].cel.expression: Invalid"],
            ),
        ]);
    }
}
