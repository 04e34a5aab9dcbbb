//! Tests every field with extreme numbers and very long lists. These tests start no server. They
//! directly call the functions that the server uses when it stores or shows an object.

use std::collections::HashSet;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Map, Value, json};
use skiff_api::catalogue::{Part, Resource};
use skiff_api::managed;
use skiff_api::shape::{Shape, Struct};
use skiff_test_needs::{cpu_time, search_size};

use super::samples::{load_samples, version_and_kind};

/// The path of a field in an object. The segment `0` stands for the items of a list.
type FieldPath = Vec<&'static str>;

/// This test relies on the overflow checks of debug builds, in which an integer overflow panics.
#[test]
fn extreme_numbers_cause_no_overflow() {
    let now = Timestamp::now();
    for sample in load_samples() {
        let shape = sample.resource.behaviour.shape().unwrap();
        let old = run_create_steps(sample.resource, sample.object.clone()).unwrap();
        let number_fields = find_fields(shape, &|shape| {
            matches!(shape, Shape::Int32 | Shape::Int64 | Shape::IntOrString | Shape::Quantity)
        });
        for largest in [true, false] {
            let with_extremes = |fields: &[(FieldPath, Shape)]| {
                let mut object = sample.object.clone();
                for (path, shape) in fields {
                    set_at_path(&mut object, path, extreme_number(*shape, largest));
                }
                object
            };
            // Skip the fields of pod templates when testing one field at a time, because the Pod
            // sample already tests the same fields.
            let outside_templates =
                number_fields.iter().filter(|(path, _)| !path.contains(&"template"));
            let with_one_extreme =
                outside_templates.map(|field| with_extremes(std::slice::from_ref(field)));
            for object in with_one_extreme.chain([with_extremes(&number_fields)]) {
                let new = run_create_steps(sample.resource, object).unwrap_or_else(|why| {
                    panic!("{}: {why}", version_and_kind(sample.resource));
                });
                run_update_steps(sample.resource, &old, &new, now);
                run_update_steps(sample.resource, &new, &old, now);
            }
        }
    }
}

/// Decodes an object, sets its defaults and validates it, as the server does for a create request.
/// Validation errors are ignored.
fn run_create_steps(resource: &'static Resource, mut object: Value) -> Result<Value, String> {
    resource.decode(&mut object).map_err(|error| error.to_string())?;
    resource.behaviour.default(&mut object);
    resource.behaviour.prepare_create(&mut object);
    resource.behaviour.validate_create(&object);
    Ok(object)
}

/// Prepares and validates `new` as an update of `old`, renders its table row, and compares the
/// fields of both objects. The results are ignored, because the test only looks for panics.
fn run_update_steps(resource: &'static Resource, old: &Value, new: &Value, now: Timestamp) {
    let behaviour = resource.behaviour;
    for part in [Part::Main, Part::Status, Part::Other("resize")] {
        let mut changed = new.clone();
        behaviour.prepare_update(&mut changed, old, part);
        behaviour.validate_update(new, old, part);
    }
    behaviour.row(new, now);
    managed::compare(old, new, behaviour.shape().unwrap());
}

fn extreme_number(shape: Shape, largest: bool) -> Value {
    match (shape, largest) {
        (Shape::Int64, true) => i64::MAX.into(),
        (Shape::Int64, false) => i64::MIN.into(),
        (Shape::Quantity, true) => "9223372036854775807".into(),
        (Shape::Quantity, false) => "-9223372036854775807".into(),
        (_, true) => i32::MAX.into(),
        (_, false) => i32::MIN.into(),
    }
}

/// If the validation of a list took quadratic time, a very long list would take minutes.
#[test]
fn long_lists_are_validated_in_linear_time() {
    let entries = search_size(2_000, if cfg!(debug_assertions) { 20_000 } else { 50_000 });
    let kinds = ["Pod", "Service", "Job", "PersistentVolume", "PersistentVolumeClaim"];
    let mut seen = HashSet::new();
    for sample in load_samples().iter().filter(|sample| kinds.contains(&sample.resource.kind)) {
        let shape = sample.resource.behaviour.shape().unwrap();
        for (path, list) in find_fields(shape, &|shape| matches!(shape, Shape::List(_))) {
            let Shape::List(item) = list else { continue };
            // If several lists have the same field name and item type, test only the first of them.
            let name = format!("{:?} {item:?}", path.last());
            if path[0] == "metadata" && sample.resource.kind != "Pod" || !seen.insert(name) {
                continue;
            }
            let case_name = format!("{} {}", version_and_kind(sample.resource), path.join("."));
            let time_for = |entries| {
                let mut object = sample.object.clone();
                let items = (0..entries).map(|nth| minimal_list_item(item.shape(), nth)).collect();
                set_at_path(&mut object, &path, Value::Array(items));
                let behaviour = sample.resource.behaviour;
                sample
                    .resource
                    .decode(&mut object)
                    .unwrap_or_else(|why| panic!("{case_name}: {why}"));
                let start = cpu_time();
                behaviour.default(&mut object);
                behaviour.validate_create(&object);
                behaviour.validate_update(&object, &object, Part::Main);
                behaviour.validate_update(&object, &object, Part::Status);
                cpu_time() - start
            };
            // Compare the full list with a list of a tenth of its length. If the validation takes
            // quadratic time, the full list takes a hundred times as long.
            let is_quick = |_| {
                let tenth = time_for(entries / 10);
                let whole = time_for(entries);
                println!("{case_name}: checked in {whole:?}, a tenth in {tenth:?}");
                whole < Duration::from_millis(search_size(20, 500)) + 20 * tenth
            };
            // Try up to three times, because the measured CPU time varies a little. A quadratic
            // validation fails all three attempts.
            assert!(
                (0..3).any(is_quick),
                "the validation of {case_name} is too slow for a long list"
            );
        }
    }
}

/// Builds a minimal list item of this shape. Different values of `nth` give different items.
fn minimal_list_item(shape: Shape, nth: usize) -> Value {
    match shape {
        Shape::String => format!("a{nth}").into(),
        Shape::Int32 | Shape::Int64 | Shape::IntOrString => nth.into(),
        Shape::Struct(shape) => {
            let is_string_or_integer =
                |shape| matches!(shape, Shape::String | Shape::Int32 | Shape::Int64);
            let fields = shape.fields.iter().filter(|field| is_string_or_integer(field.shape()));
            // Set only the required fields and a few identifying fields, because these are enough
            // to make the items unique.
            let identifying = fields.filter(|field| {
                field.required || matches!(field.name, "name" | "key" | "nodePort" | "operator")
            });
            identifying
                .map(|field| (field.name.to_owned(), minimal_list_item(field.shape(), nth)))
                .collect()
        }
        Shape::Map(_) => json!({}),
        _ => Value::Null,
    }
}

/// Returns the path and shape of every field inside the type `shape` for which `wanted` returns
/// true.
fn find_fields(shape: &'static Struct, wanted: &dyn Fn(Shape) -> bool) -> Vec<(FieldPath, Shape)> {
    fn collect_fields(
        shape: Shape,
        path: &mut FieldPath,
        enclosing_types: &mut Vec<&'static str>,
        wanted: &dyn Fn(Shape) -> bool,
        matches: &mut Vec<(FieldPath, Shape)>,
    ) {
        if wanted(shape) {
            matches.push((path.clone(), shape));
        }
        let (name, item_shape) = match shape {
            Shape::List(item) => ("0", item.shape()),
            Shape::Map(item) => ("key", item.shape()),
            Shape::Struct(shape) if !enclosing_types.contains(&shape.name) => {
                enclosing_types.push(shape.name);
                for field in shape.fields.iter().filter(|field| field.name != "managedFields") {
                    path.push(field.name);
                    collect_fields(field.shape(), path, enclosing_types, wanted, matches);
                    path.pop();
                }
                enclosing_types.pop();
                return;
            }
            _ => return,
        };
        path.push(name);
        collect_fields(item_shape, path, enclosing_types, wanted, matches);
        path.pop();
    }
    let mut matches = Vec::new();
    collect_fields(Shape::Struct(shape), &mut Vec::new(), &mut Vec::new(), wanted, &mut matches);
    matches
}

/// Writes `value` at `path` in `object`. Creates the objects and lists that are missing along the
/// path.
fn set_at_path(object: &mut Value, path: &[&'static str], value: Value) {
    let Some((first, remaining_path)) = path.split_first() else {
        *object = value;
        return;
    };
    if *first == "0" {
        if !object.is_array() {
            *object = json!([{}]);
        }
        let items = object.as_array_mut().unwrap();
        if items.is_empty() {
            items.push(json!({}));
        }
        set_at_path(&mut items[0], remaining_path, value);
    } else {
        if !object.is_object() {
            *object = Value::Object(Map::new());
        }
        set_at_path(&mut object[*first], remaining_path, value);
    }
}
