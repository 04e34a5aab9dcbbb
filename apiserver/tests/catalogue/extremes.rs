//! Tests every field with extreme numbers and very long lists. They run without a server,
//! and call the functions that a server applies to an object when it stores or shows it.

use std::collections::HashSet;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Map, Value, json};
use skiff_api::catalogue::{Part, Resource};
use skiff_api::managed;
use skiff_api::shape::{Shape, Struct};
use skiff_test_needs::{cpu_time, search_size};

use super::samples::{all, title};

/// Path of a field in an object, with `0` for the items of a list.
type Place = Vec<&'static str>;

/// In debug builds an overflow fails the test.
#[test]
fn extreme_numbers_cause_no_overflow() {
    let now = Timestamp::now();
    for sample in all() {
        let shape = sample.resource.behaviour.shape().unwrap();
        let old = prepared(sample.resource, sample.object.clone()).unwrap();
        let places = places(shape, &|shape| {
            matches!(shape, Shape::Int32 | Shape::Int64 | Shape::IntOrString | Shape::Quantity)
        });
        for largest in [true, false] {
            let with = |places: &[(Place, Shape)]| {
                let mut object = sample.object.clone();
                for (place, shape) in places {
                    put(&mut object, place, extreme(*shape, largest));
                }
                object
            };
            // Pod templates have the same fields as a Pod, which is tested itself.
            let own = places.iter().filter(|(place, _)| !place.contains(&"template"));
            let each = own.map(|place| with(std::slice::from_ref(place)));
            for object in each.chain([with(&places)]) {
                let new = prepared(sample.resource, object).unwrap_or_else(|why| {
                    panic!("{}: {why}", title(sample.resource));
                });
                compared(sample.resource, &old, &new, now);
                compared(sample.resource, &new, &old, now);
            }
        }
    }
}

/// Decodes, defaults and validates an object as for a create.
fn prepared(resource: &'static Resource, mut object: Value) -> Result<Value, String> {
    resource.decode(&mut object)?;
    resource.behaviour.default(&mut object);
    resource.behaviour.prepare_create(&mut object);
    resource.behaviour.validate_create(&object);
    Ok(object)
}

/// Compares two objects as for an update, and renders a table row.
fn compared(resource: &'static Resource, old: &Value, new: &Value, now: Timestamp) {
    let behaviour = resource.behaviour;
    for part in [Part::Main, Part::Status, Part::Other("resize")] {
        let mut changed = new.clone();
        behaviour.prepare_update(&mut changed, old, part);
        behaviour.validate_update(new, old, part);
    }
    behaviour.row(new, now);
    managed::compare(old, new, behaviour.shape().unwrap());
}

fn extreme(shape: Shape, largest: bool) -> Value {
    match (shape, largest) {
        (Shape::Int64, true) => i64::MAX.into(),
        (Shape::Int64, false) => i64::MIN.into(),
        (Shape::Quantity, true) => "9223372036854775807".into(),
        (Shape::Quantity, false) => "-9223372036854775807".into(),
        (_, true) => i32::MAX.into(),
        (_, false) => i32::MIN.into(),
    }
}

/// With quadratic time the validation of a list would take minutes.
#[test]
fn long_lists_are_validated_in_linear_time() {
    let entries = search_size(2_000, if cfg!(debug_assertions) { 20_000 } else { 50_000 });
    let kinds = ["Pod", "Service", "Job", "PersistentVolume", "PersistentVolumeClaim"];
    let mut seen = HashSet::new();
    for sample in all().iter().filter(|sample| kinds.contains(&sample.resource.kind)) {
        let shape = sample.resource.behaviour.shape().unwrap();
        for (place, list) in places(shape, &|shape| matches!(shape, Shape::List(_))) {
            let Shape::List(item) = list else { continue };
            // Lists with the same name and type are tested once.
            let name = format!("{:?} {item:?}", place.last());
            if place[0] == "metadata" && sample.resource.kind != "Pod" || !seen.insert(name) {
                continue;
            }
            let at = format!("{} {}", title(sample.resource), place.join("."));
            let time_for = |entries| {
                let mut object = sample.object.clone();
                let items = (0..entries).map(|nth| entry(item.shape(), nth)).collect();
                put(&mut object, &place, Value::Array(items));
                let behaviour = sample.resource.behaviour;
                sample.resource.decode(&mut object).unwrap_or_else(|why| panic!("{at}: {why}"));
                let start = cpu_time();
                behaviour.default(&mut object);
                behaviour.validate_create(&object);
                behaviour.validate_update(&object, &object, Part::Main);
                behaviour.validate_update(&object, &object, Part::Status);
                cpu_time() - start
            };
            // Ten times the entries take a hundred times as long if the time is quadratic.
            let is_quick = |_| {
                let tenth = time_for(entries / 10);
                let whole = time_for(entries);
                println!("{at}: checked in {whole:?}, a tenth in {tenth:?}");
                whole < Duration::from_millis(search_size(20, 500)) + 20 * tenth
            };
            // CPU time varies a little, too; quadratic time always fails.
            assert!((0..3).any(is_quick), "{at} is checked too slowly");
        }
    }
}

/// The `nth` entry of a list: minimal and unique.
fn entry(shape: Shape, nth: usize) -> Value {
    match shape {
        Shape::String => format!("a{nth}").into(),
        Shape::Int32 | Shape::Int64 | Shape::IntOrString => nth.into(),
        Shape::Struct(shape) => {
            let plain = |shape| matches!(shape, Shape::String | Shape::Int32 | Shape::Int64);
            let fields = shape.fields.iter().filter(|field| plain(field.shape()));
            // A few fields are enough to make the entries unique.
            let named = fields.filter(|field| {
                field.required || matches!(field.name, "name" | "key" | "nodePort" | "operator")
            });
            named.map(|field| (field.name.to_owned(), entry(field.shape(), nth))).collect()
        }
        Shape::Map(_) => json!({}),
        _ => Value::Null,
    }
}

/// The paths of all fields in a type whose shape is `wanted`.
fn places(shape: &'static Struct, wanted: &dyn Fn(Shape) -> bool) -> Vec<(Place, Shape)> {
    fn walk(
        shape: Shape,
        place: &mut Place,
        within: &mut Vec<&'static str>,
        wanted: &dyn Fn(Shape) -> bool,
        found: &mut Vec<(Place, Shape)>,
    ) {
        if wanted(shape) {
            found.push((place.clone(), shape));
        }
        let (name, below) = match shape {
            Shape::List(item) => ("0", item.shape()),
            Shape::Map(item) => ("key", item.shape()),
            Shape::Struct(shape) if !within.contains(&shape.name) => {
                within.push(shape.name);
                for field in shape.fields.iter().filter(|field| field.name != "managedFields") {
                    place.push(field.name);
                    walk(field.shape(), place, within, wanted, found);
                    place.pop();
                }
                within.pop();
                return;
            }
            _ => return,
        };
        place.push(name);
        walk(below, place, within, wanted, found);
        place.pop();
    }
    let mut found = Vec::new();
    walk(Shape::Struct(shape), &mut Vec::new(), &mut Vec::new(), wanted, &mut found);
    found
}

/// Writes a value at a path, and creates missing objects and lists on it.
fn put(object: &mut Value, place: &[&'static str], value: Value) {
    let Some((first, rest)) = place.split_first() else {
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
        put(&mut items[0], rest, value);
    } else {
        if !object.is_object() {
            *object = Value::Object(Map::new());
        }
        put(&mut object[*first], rest, value);
    }
}
