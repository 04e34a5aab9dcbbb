//! ResourceSlice: devices that a driver offers.

use std::collections::HashSet;

use k8s_openapi::api::resource::v1::ResourceSlice;

use super::{RESOURCE, device_name};
use crate::catalogue::{Part, Resource, Rules, Typed, Validate};
use crate::field::{Errors, SPEC, list, text};
use crate::kinds::core::pod::scheduling;
use crate::table::{self, AGE, Column, NAME, Printer, UNSET};
use crate::validation::{MetaRules, names};

/// Maximum number of devices in a slice.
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
        ..Typed::validated()
    },
    ..RESOURCE
};

impl Validate for ResourceSlice {
    const META: MetaRules = super::CLUSTER_META;

    fn validate(errors: &mut Errors, slice: &Self) {
        let spec = &slice.spec;
        let path = SPEC.child("driver");
        if spec.driver.is_empty() {
            errors.required(&path, "");
        } else {
            let messages = names::dns1123_subdomain(&spec.driver.to_lowercase());
            errors.invalid_each(&path, &spec.driver, messages);
        }
        let pool = SPEC.child("pool");
        errors.non_empty(&spec.pool.name, &pool.child("name"));
        if spec.pool.resource_slice_count <= 0 {
            let (path, given) = (pool.child("resourceSliceCount"), spec.pool.resource_slice_count);
            errors.invalid(&path, given, "must be greater than zero");
        }
        errors.non_negative(&pool.child("generation"), spec.pool.generation);
        let placed = [
            !text(&spec.node_name).is_empty(),
            spec.node_selector.is_some(),
            spec.all_nodes == Some(true),
            spec.per_device_node_selection == Some(true),
        ];
        if placed.into_iter().filter(|set| *set).count() != 1 {
            let detail = "exactly one of `nodeName`, `nodeSelector`, `allNodes`, \
                      `perDeviceNodeSelection` is required";
            errors.required(&SPEC, detail);
        }
        if let Some(selector) = &spec.node_selector {
            scheduling::node_selector(errors, selector, &SPEC.child("nodeSelector"));
        }
        let (devices, path) = (list(&spec.devices), SPEC.child("devices"));
        if devices.len() > MAX_DEVICES {
            errors.too_many(&path, devices.len(), MAX_DEVICES);
        }
        let mut seen = HashSet::new();
        for (index, device) in devices.iter().enumerate() {
            device_name(errors, &device.name, &mut seen, &path.index(index).child("name"));
        }
    }

    /// Checks an update of a ResourceSlice: driver, node and pool are immutable.
    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, _: Part) {
        Self::validate(errors, new);
        let (new, old) = (&new.spec, &old.spec);
        errors.immutable(&SPEC.child("driver"), &new.driver, &old.driver);
        errors.immutable(&SPEC.child("nodeName"), &new.node_name, &old.node_name);
        errors.immutable(&SPEC.child("pool.name"), &new.pool.name, &old.pool.name);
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
        kind.creates(&[
            ("/spec/driver", json!(""), &["spec.driver: Required"]),
            ("/spec/allNodes", json!(true), &["spec: Required: exactly one of `nodeName`"]),
            ("/spec/pool/resourceSliceCount", json!(0), &["spec.pool.resourceSliceCount: Invalid"]),
            ("/spec/devices/-", json!({"name": "d"}), &["spec.devices[1].name: Duplicate"]),
        ]);
        kind.updates(
            Part::Main,
            &[
                ("/spec/pool/generation", json!(2), &[]),
                ("/spec/nodeName", json!("m"), &["spec.nodeName: Invalid: field is immutable"]),
            ],
        );
    }
}
