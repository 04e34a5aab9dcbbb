//! Compares patches with a reference model, which treats an object as a flat
//! table of fields.
//!
//! The implementation merges nested objects and keyed lists by the merge
//! strategies of their types. The model has neither, so both agree on random
//! objects only if nesting and lists are handled correctly.

use std::collections::BTreeMap;

use proptest::prelude::*;
use serde_json::{Value, json};
use skiff_api::patch::{apply_json, apply_merge, apply_strategic, create_merge, three_way};
use skiff_api::shape::Struct;

/// Fields by path: `label/a`, `env/c/A`, `port/c/80`.
type Table = BTreeMap<String, String>;

/// A pod with these fields. A container exists if it has at least one field.
fn pod(table: &Table) -> Value {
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
        let at = containers.iter().position(|container| container["name"] == name);
        let at = at.unwrap_or_else(|| {
            containers.push(json!({ "name": name, "env": [] }));
            containers.len() - 1
        });
        let container = &mut containers[at];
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

/// The fields of a pod.
fn table(pod: &Value) -> Table {
    let mut table = Table::new();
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

/// Random fields of two containers. Every pod has both, since a container that
/// only one side has is removed as a whole, which the model cannot express.
fn fields() -> impl Strategy<Value = Table> {
    let place = prop_oneof!["label/[a-d]", "env/[cd]/[A-D]", "workingDir/[cd]",];
    proptest::collection::btree_map(place, "[xyz]", 0..10).prop_map(|mut table| {
        table.insert("image/c".to_owned(), "i".to_owned());
        table.insert("image/d".to_owned(), "j".to_owned());
        table
    })
}

/// Sets the fields of the manifest, removes those that only the last manifest
/// has, and keeps all others.
fn model(original: &Table, modified: &Table, current: &Table) -> Table {
    let mut result = current.clone();
    result.retain(|place, _| !original.contains_key(place) || modified.contains_key(place));
    result.extend(modified.clone());
    result
}

fn shape() -> &'static Struct {
    Struct::named("core.v1.Pod").unwrap()
}

proptest! {
    #[test]
    fn three_way_agrees_with_the_model(
        original in fields(), modified in fields(), current in fields(),
    ) {
        let patch = three_way(&pod(&original), &pod(&modified), &pod(&current), Some(shape()));
        let mut patched = pod(&current);
        apply_strategic(&mut patched, &patch, shape()).unwrap();
        prop_assert_eq!(table(&patched), model(&original, &modified, &current), "{}", patch);
    }

    #[test]
    fn created_patches_leave_no_difference(from in fields(), to in fields()) {
        let (from, to) = (pod(&from), pod(&to));
        let mut merged = from.clone();
        apply_merge(&mut merged, &create_merge(&from, &to));
        prop_assert_eq!(&merged, &to);
        prop_assert_eq!(create_merge(&merged, &to), json!({}));

        let mut strategic = from.clone();
        apply_strategic(&mut strategic, &three_way(&from, &to, &from, Some(shape())), shape()).unwrap();
        prop_assert_eq!(table(&strategic), table(&to));
        prop_assert_eq!(three_way(&to, &to, &strategic, Some(shape())), json!({}));
    }

    #[test]
    fn json_patch_with_one_operation_per_field(from in fields(), to in fields()) {
        // Only labels, since a JSON patch addresses them by name.
        let labels = |table: &Table| -> Table {
            let labels = table.iter().filter(|(place, _)| place.starts_with("label/"));
            labels.map(|(place, value)| (place.clone(), value.clone())).collect()
        };
        let (from, to) = (labels(&from), labels(&to));
        let path = |place: &str| format!("/metadata/labels/{}", place.trim_start_matches("label/"));
        let gone = from.keys().filter(|place| !to.contains_key(*place));
        let operations: Vec<Value> = gone
            .map(|place| json!({ "op": "remove", "path": path(place) }))
            .chain(to.iter().map(|(place, value)| json!({ "op": "add", "path": path(place), "value": value })))
            .collect();
        let mut patched = pod(&from);
        apply_json(&mut patched, &json!(operations)).unwrap();
        prop_assert_eq!(table(&patched), to);
    }
}
