//! Compares patches with a reference model, which treats an object as a flat
//! table of fields.
//!
//! The real implementation merges nested objects and keyed lists according to the merge strategies
//! of their types. The model has neither nesting nor lists. So the two agree on random objects only
//! if the implementation handles nesting and lists correctly.

use std::collections::BTreeMap;

use proptest::prelude::*;
use serde_json::{Value, json};
use skiff_api::patch::{apply_json, apply_merge, apply_strategic, create_merge, three_way};
use skiff_api::shape::Struct;

/// A pod as a flat map from a field's path to its value. Example paths are `label/a`, `env/c/A` and
/// `port/c/80`.
type FieldTable = BTreeMap<String, String>;

/// Builds a pod that has the fields in `table`. The pod has a container only if the table has at
/// least one field for that container.
fn pod_from_table(table: &FieldTable) -> Value {
    let mut pod = json!({ "metadata": { "labels": {} }, "spec": { "containers": [] } });
    for (place, value) in table {
        let mut parts = place.split('/');
        let kind = parts.next().unwrap();
        let name = parts.next().unwrap();
        if kind == "label" {
            pod["metadata"]["labels"][name] = json!(value);
            continue;
        }
        let containers = pod["spec"]["containers"].as_array_mut().unwrap();
        let position = containers.iter().position(|container| container["name"] == name);
        let position = position.unwrap_or_else(|| {
            containers.push(json!({ "name": name, "env": [] }));
            containers.len() - 1
        });
        let container = &mut containers[position];
        match kind {
            "env" => {
                let item = json!({ "name": parts.next().unwrap(), "value": value });
                container["env"].as_array_mut().unwrap().push(item);
            }
            _ => container[kind] = json!(value),
        }
    }
    pod
}

/// Flattens a pod into a table of its fields.
fn table_from_pod(pod: &Value) -> FieldTable {
    let mut table = FieldTable::new();
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    for (name, value) in pod["metadata"]["labels"].as_object().into_iter().flatten() {
        table.insert(format!("label/{name}"), text(value));
    }
    for container in pod["spec"]["containers"].as_array().into_iter().flatten() {
        let name = text(&container["name"]);
        for item in container["env"].as_array().into_iter().flatten() {
            table.insert(format!("env/{name}/{}", text(&item["name"])), text(&item["value"]));
        }
        for kind in ["image", "workingDir"] {
            if container[kind].is_string() {
                table.insert(format!("{kind}/{name}"), text(&container[kind]));
            }
        }
    }
    table
}

/// Generates random fields for a pod with two containers. Every pod has both containers, because a
/// patch removes a missing container as a whole, and the model cannot express that.
fn random_fields() -> impl Strategy<Value = FieldTable> {
    let place = prop_oneof!["label/[a-d]", "env/[cd]/[A-D]", "workingDir/[cd]",];
    proptest::collection::btree_map(place, "[xyz]", 0..10).prop_map(|mut table| {
        table.insert("image/c".to_owned(), "i".to_owned());
        table.insert("image/d".to_owned(), "j".to_owned());
        table
    })
}

/// Computes the expected result of a three-way patch. The result has all fields of the new manifest
/// (`modified`). Fields that only the previous manifest (`original`) has are removed. All other
/// fields of `current` are kept.
fn expected_three_way_result(
    original: &FieldTable,
    modified: &FieldTable,
    current: &FieldTable,
) -> FieldTable {
    let mut result = current.clone();
    result.retain(|place, _| !original.contains_key(place) || modified.contains_key(place));
    result.extend(modified.clone());
    result
}

fn pod_shape() -> &'static Struct {
    Struct::named("core.v1.Pod").unwrap()
}

proptest! {
    #[test]
    fn three_way_agrees_with_the_model(
        original in random_fields(), modified in random_fields(), current in random_fields(),
    ) {
        let patch = three_way(&pod_from_table(&original), &pod_from_table(&modified), &pod_from_table(&current), Some(pod_shape()));
        let mut patched = pod_from_table(&current);
        apply_strategic(&mut patched, &patch, pod_shape()).unwrap();
        prop_assert_eq!(table_from_pod(&patched), expected_three_way_result(&original, &modified, &current), "{}", patch);
    }

    #[test]
    fn created_patches_leave_no_difference(from in random_fields(), to in random_fields()) {
        let from = pod_from_table(&from);
        let to = pod_from_table(&to);
        let mut merged = from.clone();
        apply_merge(&mut merged, &create_merge(&from, &to));
        prop_assert_eq!(&merged, &to);
        prop_assert_eq!(create_merge(&merged, &to), json!({}));

        let mut strategic = from.clone();
        apply_strategic(&mut strategic, &three_way(&from, &to, &from, Some(pod_shape())), pod_shape()).unwrap();
        prop_assert_eq!(table_from_pod(&strategic), table_from_pod(&to));
        prop_assert_eq!(three_way(&to, &to, &strategic, Some(pod_shape())), json!({}));
    }

    #[test]
    fn json_patch_with_one_operation_per_field(from in random_fields(), to in random_fields()) {
        // Use only labels, because a JSON patch can address a label by its name.
        let labels = |table: &FieldTable| -> FieldTable {
            let labels = table.iter().filter(|(place, _)| place.starts_with("label/"));
            labels.map(|(place, value)| (place.clone(), value.clone())).collect()
        };
        let from = labels(&from);
        let to = labels(&to);
        let path = |place: &str| format!("/metadata/labels/{}", place.trim_start_matches("label/"));
        let gone = from.keys().filter(|place| !to.contains_key(*place));
        let operations: Vec<Value> = gone
            .map(|place| json!({ "op": "remove", "path": path(place) }))
            .chain(to.iter().map(|(place, value)| json!({ "op": "add", "path": path(place), "value": value })))
            .collect();
        let mut patched = pod_from_table(&from);
        apply_json(&mut patched, &json!(operations)).unwrap();
        prop_assert_eq!(table_from_pod(&patched), to);
    }
}
