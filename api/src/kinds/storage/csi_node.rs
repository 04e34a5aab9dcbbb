//! The kind CSINode, which lists the CSI drivers that are installed on a node.

use std::collections::{HashMap, HashSet};

use k8s_openapi::api::storage::v1::CSINode;

use super::STORAGE;
use crate::catalogue::{Part, Resource, Typed, Validate};
use crate::field::{Errors, SPEC, list};
use crate::kinds::core::pod::volume;
use crate::table::{self, AGE, Column, NAME, Printer};
use crate::untyped::items;
use crate::validation::{MetaRules, names};

/// The maximum length of `nodeID` in bytes. This is a CSI driver's ID for the node.
const MAX_NODE_ID_BYTES: usize = 256;

pub(crate) const ENTRY: Resource = Resource {
    kind: "CSINode",
    plural: "csinodes",
    singular: "csinode",
    namespaced: false,
    behaviour: &Typed::<CSINode> { printer: &PRINTER, ..Typed::with_validation() },
    ..STORAGE
};

impl Validate for CSINode {
    const META: MetaRules = super::META;

    fn validate(errors: &mut Errors, node: &Self) {
        validate_drivers(errors, node);
    }

    /// Validates an update of a CSINode. Drivers may be added and removed, but a driver's `nodeID`
    /// and `topologyKeys` are immutable.
    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, _: Part) {
        let path = SPEC.child("drivers");
        let old_drivers: HashMap<&str, _> =
            old.spec.drivers.iter().map(|driver| (driver.name.as_str(), driver)).collect();
        for (index, driver) in new.spec.drivers.iter().enumerate() {
            let path = path.index(index);
            if let Some(old_driver) = old_drivers.get(driver.name.as_str()) {
                errors.immutable(&path.child("nodeID"), &driver.node_id, &old_driver.node_id);
                let new = &driver.topology_keys;
                let old = &old_driver.topology_keys;
                errors.immutable(&path.child("topologyKeys"), new, old);
            }
        }
        validate_drivers(errors, new);
    }
}

fn validate_drivers(errors: &mut Errors, node: &CSINode) {
    let path = SPEC.child("drivers");
    let mut seen = HashSet::new();
    for (index, driver) in node.spec.drivers.iter().enumerate() {
        let path = path.index(index);
        volume::validate_csi_driver_name(errors, &driver.name, &path.child("name"));
        if !seen.insert(&driver.name) {
            errors.duplicate(&path.child("name"), driver.name.as_str());
        }
        let id = driver.node_id.as_str();
        let id_path = path.child("nodeID");
        if id.is_empty() {
            errors.required(&id_path, "");
        } else if id.len() > MAX_NODE_ID_BYTES {
            errors.invalid(&id_path, id, names::too_long(MAX_NODE_ID_BYTES));
        }
        let count = driver.allocatable.as_ref().and_then(|allocatable| allocatable.count);
        errors.counts(&path, &[("allocatable.count", count)]);
        let keys_path = path.child("topologyKeys");
        let mut seen = HashSet::new();
        for (index, key) in list(&driver.topology_keys).iter().enumerate() {
            errors.check_format(&keys_path.index(index), key, names::qualified_name);
            if !seen.insert(key) {
                errors.duplicate(&keys_path.index(index), key.as_str());
            }
        }
    }
}

static PRINTER: Printer = Printer {
    columns: &[NAME, Column::integer("Drivers", "Drivers on the node."), AGE],
    row: |object, now| {
        vec![
            table::name(object),
            items(&object["spec"]["drivers"]).len().into(),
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
        let kind = Kind::<CSINode> {
            minimal: json!({"metadata": {"name": "n"}, "spec": {"drivers": [{"name": "d", "nodeID": "i"}]}}),
            default: |_| {},
        };
        kind.assert_create_cases(&[
            ("/spec/drivers/0/nodeID", json!(""), &["spec.drivers[0].nodeID: Required"]),
            (
                "/spec/drivers/-",
                json!({"name": "d", "nodeID": "j"}),
                &["spec.drivers[1].name: Duplicate"],
            ),
            (
                "/spec/drivers/0/allocatable",
                json!({"count": -1}),
                &["spec.drivers[0].allocatable.count: Invalid"],
            ),
        ]);
        kind.assert_update_cases(
            Part::Main,
            &[
                ("/spec/drivers", json!([]), &[]),
                ("/spec/drivers/0/allocatable", json!({"count": 3}), &[]),
                (
                    "/spec/drivers/0/nodeID",
                    json!("j"),
                    &["spec.drivers[0].nodeID: Invalid: field is immutable"],
                ),
            ],
        );
    }
}
