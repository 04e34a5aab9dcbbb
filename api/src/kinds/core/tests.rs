//! Tests that Skiff accepts and rejects the same writes as Kubernetes. The cases are in
//! `verdicts.yaml`, and each case passes through defaulting, preparation and validation.
//!
//! A case describes a write with the key `create`, `update` or `status`. These keys give the
//! expected result:
//!
//! - `has`: The write is accepted, and the object has these values at these JSON pointers.
//! - `refused`: The write is rejected with an error whose field path ends with this text.
//! - `portability`: The same as `refused`, but the object is accepted if it comes from a stored
//!   template.

use serde::Deserialize as _;
use serde_json::{Value, json};

use crate::catalogue::{Part, find_kind};
use crate::untyped::{items, text};

#[test]
fn writes_are_accepted_or_rejected_as_in_kubernetes() {
    for document in serde_yaml::Deserializer::from_str(include_str!("verdicts.yaml")) {
        let table = Value::deserialize(document).unwrap();
        items(&table["cases"]).iter().for_each(|case| run_case(&table["object"], case));
    }
}

fn run_case(object: &Value, case: &Value) {
    let kind = find_kind("", "v1", text(&object["kind"])).unwrap();
    let patched = |object: &Value, patch: &Value| {
        let mut object = object.clone();
        crate::patch::apply_merge(&mut object, patch);
        let unknown = kind.decode(&mut object).map_err(|error| error.to_string());
        assert_eq!(unknown, Ok(Vec::new()), "{case}");
        kind.behaviour.default(&mut object);
        object
    };
    let mut object = object.clone();
    object["metadata"] = json!({"name": "x", "namespace": kind.namespaced.then_some("dev")});
    object = patched(&object, case.get("create").unwrap_or(&json!({})));
    kind.behaviour.prepare_create(&mut object);
    let mut errors = kind.behaviour.validate_create(&object);
    let is_valid_from_template = errors.is_empty() || case.get("portability").is_some();
    assert_eq!(
        kind.validate_derived(&object).is_empty(),
        is_valid_from_template,
        "{case}: {errors:?}"
    );
    for (verb, part) in [("update", Part::Main), ("status", Part::Status)] {
        let Some(patch) = case.get(verb) else { continue };
        let old = object;
        object = patched(&old, patch);
        kind.behaviour.prepare_update(&mut object, &old, part);
        errors = kind.behaviour.validate_update(&object, &old, part);
    }
    match case["refused"].as_str().or(case["portability"].as_str()) {
        Some(field) => {
            assert!(errors.iter().any(|error| error.field.ends_with(field)), "{case}: {errors:?}")
        }
        None => assert_eq!(errors, [], "{case}"),
    }
    for (pointer, value) in case["has"].as_object().into_iter().flatten() {
        assert_eq!(object.pointer(pointer).unwrap_or(&Value::Null), value, "{case}");
    }
}
