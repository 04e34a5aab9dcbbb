//! Tests that run objects through all steps of a write. Most cases come from `verdicts.yaml`.

use serde::Deserialize;
use serde_json::{Value, json};

use super::testing::{assert_errors_match, set_at_pointer};
use crate::catalogue::{Behaviour, Part};

/// One entry of `verdicts.yaml`: a valid object, with the test cases for creating and updating it.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Table {
    object: Value,
    #[serde(default)]
    create: Vec<Case>,
    #[serde(default)]
    update: Vec<Case>,
}

type Case = (String, Value, Vec<String>);

fn behaviour_of_kind(object: &Value) -> &'static dyn Behaviour {
    // Two groups have a kind `Event`. The search runs backwards, so that it finds the `Event` of
    // `events.k8s.io`.
    let mut kinds = super::ALL.iter().rev().copied().flatten();
    kinds.find(|kind| object["kind"] == kind.kind).unwrap().behaviour
}

fn prepare_for_write(mut object: Value, old: Option<&Value>, part: Part) -> Value {
    let kind = behaviour_of_kind(&object);
    kind.normalize(&mut object).unwrap();
    kind.default(&mut object);
    match old {
        None => kind.prepare_create(&mut object),
        Some(old) => kind.prepare_update(&mut object, old, part),
    }
    object
}

#[test]
fn validation_matches_verdicts_yaml() {
    let tables: Vec<Table> = serde_yaml::from_str(include_str!("verdicts.yaml")).unwrap();
    for Table { object, create, update } in tables {
        let kind = behaviour_of_kind(&object);
        let stored = prepare_for_write(object.clone(), None, Part::Main);
        assert_eq!(kind.validate_create(&stored), [], "{object}");
        for (cases, old) in [(create, None), (update, Some(&stored))] {
            for (pointer, value, expected) in cases {
                let part = if pointer == "/status" { Part::Status } else { Part::Main };
                let mut new = old.unwrap_or(&object).clone();
                set_at_pointer(&mut new, &pointer, value);
                let new = prepare_for_write(new, old, part);
                let errors = match old {
                    None => kind.validate_create(&new),
                    Some(old) => kind.validate_update(&new, old, part),
                };
                assert_errors_match(
                    &new.to_string(),
                    &errors,
                    &Vec::from_iter(expected.iter().map(String::as_str)),
                );
            }
        }
    }
}

#[test]
fn a_daemon_set_counts_only_changes_of_its_template() {
    const GENERATION_POINTER: &str =
        "/metadata/annotations/deprecated.daemonset.template.generation";
    let old = prepare_for_write(json!({"kind": "DaemonSet"}), None, Part::Main);
    for (pointer, value, expected) in [
        ("/spec/minReadySeconds", json!(5), "1"),
        (GENERATION_POINTER, json!("9"), "1"),
        ("/spec/template/metadata", json!({"labels": {"a": "b"}}), "2"),
    ] {
        let mut new = old.clone();
        set_at_pointer(&mut new, pointer, value);
        // Prepare the object twice, because the API server repeats this step after mutating
        // admission.
        let new = prepare_for_write(
            prepare_for_write(new, Some(&old), Part::Main),
            Some(&old),
            Part::Main,
        );
        assert_eq!(new.pointer(GENERATION_POINTER).unwrap(), expected, "{pointer}");
    }
}
