//! The kind CSIStorageCapacity, which reports how much space a StorageClass has available in one
//! part of the cluster.

use k8s_openapi::api::storage::v1::CSIStorageCapacity;

use super::STORAGE;
use crate::catalogue::{Part, Resource, Typed, Validate};
use crate::field::{Errors, Path};
use crate::kinds::core::pod::resources;
use crate::table::{self, Column, NAME, Printer, UNSET};
use crate::validation::meta::label_selector;
use crate::validation::names;
use crate::warnings;

pub(crate) const ENTRY: Resource = Resource {
    kind: "CSIStorageCapacity",
    plural: "csistoragecapacities",
    singular: "csistoragecapacity",
    returns_deleted: false,
    warn: Some(warnings::csi_storage_capacity),
    behaviour: &Typed::<CSIStorageCapacity> { printer: &PRINTER, ..Typed::with_validation() },
    ..STORAGE
};

impl Validate for CSIStorageCapacity {
    fn validate(errors: &mut Errors, capacity: &Self) {
        let class = capacity.storage_class_name.as_str();
        let path = Path::root("storageClassName");
        errors.check_format(&path, class, names::dns1123_subdomain);
        label_selector(errors, capacity.node_topology.as_ref(), &Path::root("nodeTopology"));
        if let Some(size) = &capacity.capacity {
            resources::validate_non_negative_quantity(errors, size, &Path::root("capacity"));
        }
    }

    /// Validates an update of a CSIStorageCapacity. `nodeTopology` and `storageClassName` are
    /// immutable, so only the sizes may change.
    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, _: Part) {
        Self::validate(errors, new);
        errors.immutable(&Path::root("nodeTopology"), &new.node_topology, &old.node_topology);
        let new = &new.storage_class_name;
        let old = &old.storage_class_name;
        errors.immutable(&Path::root("storageClassName"), new, old);
    }
}

static PRINTER: Printer = Printer {
    columns: &[
        NAME,
        Column::text("StorageClassName", "Class the capacity is of."),
        Column::text("Capacity", "Free capacity."),
    ],
    row: |object, _| {
        vec![
            table::name(object),
            object["storageClassName"].clone(),
            table::text_or(&object["capacity"], UNSET).into(),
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
        let kind = Kind::<CSIStorageCapacity> {
            minimal: json!({"metadata": {"name": "c", "namespace": "n"}, "storageClassName": "s", "capacity": "1Gi"}),
            default: |_| {},
        };
        kind.assert_create_cases(&[
            ("/storageClassName", json!(""), &["storageClassName: Invalid"]),
            ("/capacity", json!("-1"), &["capacity: Invalid"]),
        ]);
        kind.assert_update_cases(
            Part::Main,
            &[
                ("/capacity", json!("2Gi"), &[]),
                (
                    "/storageClassName",
                    json!("t"),
                    &["storageClassName: Invalid: field is immutable"],
                ),
            ],
        );
    }
}
