//! The kind ResourceSlice, which lists the devices that a driver offers.

use k8s_openapi::api::resource::v1::{Device, ResourceSlice, ResourceSliceSpec};
use serde_json::Value;

use super::{MAX_ITEMS, RESOURCE, validate_attribute_name, validate_dns_label, validate_pool_name};
use crate::catalogue::{Part, Resource, Rules, Typed, Validate};
use crate::field::{Errors, Path, SPEC, json, list, or_default, text};
use crate::kinds::core::pod::{scheduling, volume};
use crate::table::{self, AGE, Column, NAME, Printer, UNSET};
use crate::validation::lists::{reject_duplicate_keys, validate_bounded_list};
use crate::validation::{MetaRules, names};

/// The maximum number of devices in one ResourceSlice.
const MAX_DEVICES: usize = 128;

pub(crate) const ENTRY: Resource = Resource {
    kind: "ResourceSlice",
    plural: "resourceslices",
    singular: "resourceslice",
    inert: true,
    namespaced: false,
    behaviour: &Typed::<ResourceSlice> {
        rules: Rules::GENERATION,
        printer: &PRINTER,
        selectable: &["spec.driver", "spec.nodeName"],
        ..Typed::with_validation()
    },
    ..RESOURCE
};

impl Validate for ResourceSlice {
    const META: MetaRules = super::CLUSTER_META;

    fn validate(errors: &mut Errors, slice: &Self) {
        let spec = &slice.spec;
        volume::validate_csi_driver_name(errors, &spec.driver, &SPEC.child("driver"));
        let pool = SPEC.child("pool");
        validate_pool_name(errors, &spec.pool.name, &pool.child("name"));
        if spec.pool.resource_slice_count <= 0 {
            let path = pool.child("resourceSliceCount");
            let slice_count = spec.pool.resource_slice_count;
            errors.invalid(&path, slice_count, "must be greater than zero");
        }
        errors.non_negative(&pool.child("generation"), spec.pool.generation);
        validate_node_selection(errors, spec);
        let devices = list(&spec.devices);
        let path = SPEC.child("devices");
        validate_bounded_list(errors, MAX_DEVICES, devices, &path, validate_device);
        reject_duplicate_keys(errors, devices.iter().map(|device| &device.name), &path, None);
    }

    /// Validates an update of a ResourceSlice. The driver, the node name and the pool name are
    /// immutable.
    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, _: Part) {
        Self::validate(errors, new);
        let new = &new.spec;
        let old = &old.spec;
        errors.immutable(&SPEC.child("driver"), &new.driver, &old.driver);
        errors.immutable(&SPEC.child("nodeName"), &new.node_name, &old.node_name);
        errors.immutable(&SPEC.child("pool.name"), &new.pool.name, &old.pool.name);
    }
}

/// Validates the fields that select which nodes can use the devices. Exactly one of these fields
/// must be set.
fn validate_node_selection(errors: &mut Errors, spec: &ResourceSliceSpec) {
    if let Some(name) = &spec.node_name {
        errors.check_format(&SPEC.child("nodeName"), name, names::dns1123_subdomain);
    }
    if let Some(selector) = &spec.node_selector {
        let terms = &selector.node_selector_terms;
        let path = SPEC.child("nodeSelector");
        scheduling::validate_node_selector(errors, selector, &path);
        if terms.len() != 1 {
            let detail = "must have exactly one node selector term";
            errors.invalid(&path.child("nodeSelectorTerms"), json(terms), detail);
        }
    }
    if spec.all_nodes == Some(false) {
        errors.invalid(&SPEC.child("allNodes"), false, "must be either unset or set to true");
    }
    let choices = [
        !text(&spec.node_name).is_empty(),
        spec.node_selector.is_some(),
        spec.all_nodes == Some(true),
        spec.per_device_node_selection == Some(true),
    ];
    let detail = "exactly one of `nodeName`, `nodeSelector`, `allNodes`, \
                  `perDeviceNodeSelection` is required";
    match choices.into_iter().filter(|is_set| *is_set).count() {
        0 => errors.required(&SPEC, detail),
        1 => {}
        _ => errors.invalid(&SPEC, Value::Null, format!("{detail}, but multiple fields are set")),
    }
}

fn validate_device(errors: &mut Errors, device: &Device, path: &Path<'_>) {
    validate_dns_label(errors, &device.name, &path.child("name"));
    let attributes = or_default(&device.attributes);
    let capacity = or_default(&device.capacity);
    let total = attributes.len() + capacity.len();
    if total > MAX_ITEMS {
        let detail =
            format!("the total number of attributes and capacities must not exceed {MAX_ITEMS}");
        errors.invalid(path, total, detail);
    }
    for name in capacity.keys() {
        validate_attribute_name(errors, name, &path.child("capacity").key(name));
    }
    let path = path.child("attributes");
    for (name, value) in attributes.iter() {
        let path = path.key(name);
        validate_attribute_name(errors, name, &path);
        let types = [
            value.bool.is_some(),
            value.int.is_some(),
            value.string.is_some(),
            value.version.is_some(),
        ];
        if types.into_iter().filter(|is_set| *is_set).count() != 1 {
            errors.invalid(&path, json(value), "exactly one value must be specified");
        }
        for (field, value) in [("string", &value.string), ("version", &value.version)] {
            errors.check_max_bytes(&path.child(field), text(value).len(), 64);
        }
        if let Some(version) = value.version.as_deref()
            && semver::Version::parse(version).is_err()
        {
            let detail = "must be a string compatible with semver.org spec 2.0.0";
            errors.invalid(&path.child("version"), version, detail);
        }
    }
}

static PRINTER: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Node", "Node that has the devices."),
        Column::text("Driver", "Driver that offers them."),
        Column::text("Pool", "Pool they belong to."),
        AGE,
    ],
    row: |object, now| {
        let spec = &object["spec"];
        vec![
            table::name(object),
            table::text_or(&spec["nodeName"], UNSET).into(),
            spec["driver"].clone(),
            spec["pool"]["name"].clone(),
            table::age(object, now),
        ]
    },
};

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::testing::Kind;

    #[test]
    fn validation() {
        let kind = Kind::<ResourceSlice> {
            minimal: json!({"metadata": {"name": "s"}, "spec": {
                "driver": "example.com", "nodeName": "n",
                "pool": {"name": "p", "generation": 1, "resourceSliceCount": 1},
                "devices": [{"name": "d"}],
            }}),
            default: |_| {},
        };
        kind.assert_create_cases(&[
            ("/spec/driver", json!(""), &["spec.driver: Required"]),
            ("/spec/allNodes", json!(true), &["spec: Invalid: exactly one of `nodeName`"]),
            ("/spec/pool/resourceSliceCount", json!(0), &["spec.pool.resourceSliceCount: Invalid"]),
            ("/spec/devices/-", json!({"name": "d"}), &["spec.devices[1]: Duplicate"]),
        ]);
        kind.assert_update_cases(
            Part::Main,
            &[
                ("/spec/pool/generation", json!(2), &[]),
                ("/spec/nodeName", json!("m"), &["spec.nodeName: Invalid: field is immutable"]),
            ],
        );
    }
}
