//! Test helpers for kinds.
//!
//! [`Kind`] checks validation by tables: a minimal object that is accepted, then
//! one change at a time with the errors that it must give. Objects are defaulted
//! first, as in the API server. [`row`] prints an object's columns.

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::catalogue::{Part, Resource, Validate};
use crate::field::FieldError;

/// A change: where (a JSON pointer; `-` appends), what (`null` removes), and
/// the errors that follow, each the beginning of `path: Reason: detail`.
pub(crate) type Case<'a> = (&'a str, Value, &'a [&'a str]);

/// A kind under test.
pub(crate) struct Kind<T> {
    pub(crate) minimal: Value,
    pub(crate) default: fn(&mut T),
}

impl<T: DeserializeOwned + Validate> Kind<T> {
    pub(crate) fn object_with_changes(&self, changes: &[(&str, Value)]) -> T {
        let mut object = self.minimal.clone();
        for (pointer, value) in changes {
            set_at_pointer(&mut object, pointer, value.clone());
        }
        let mut typed = serde_json::from_value(object).unwrap();
        (self.default)(&mut typed);
        typed
    }

    /// The minimal object passes; with each change it gives just these errors.
    pub(crate) fn assert_create_cases(&self, cases: &[Case<'_>]) {
        assert_errors_match(
            "the minimal object",
            &self.object_with_changes(&[]).create_errors(),
            &[],
        );
        for (pointer, value, expected) in cases {
            let object = self.object_with_changes(&[(pointer, value.clone())]);
            assert_errors_match(&format!("{pointer} = {value}"), &object.create_errors(), expected);
        }
    }

    /// Several changes at once give all their errors.
    pub(crate) fn assert_create_errors(&self, changes: &[(&str, Value)], expected: &[&str]) {
        let object = self.object_with_changes(changes);
        assert_errors_match(&format!("{changes:?}"), &object.create_errors(), expected);
    }

    /// Each change to the minimal object gives just these errors.
    pub(crate) fn assert_update_cases(&self, part: Part, cases: &[Case<'_>]) {
        self.assert_update_cases_from(&[], part, cases);
    }

    /// As [`Kind::updates`], the old object being the minimal one so changed.
    pub(crate) fn assert_update_cases_from(
        &self,
        old: &[(&str, Value)],
        part: Part,
        cases: &[Case<'_>],
    ) {
        let old_object = self.object_with_changes(old);
        for (pointer, value, expected) in cases {
            let mut changes = old.to_vec();
            changes.push((*pointer, value.clone()));
            let errors = self.object_with_changes(&changes).update_errors(&old_object, part);
            assert_errors_match(&format!("{pointer} = {value}"), &errors, expected);
        }
    }
}

pub(super) fn set_at_pointer(object: &mut Value, pointer: &str, value: Value) {
    let (parent, key) = pointer.rsplit_once('/').unwrap();
    let key = key.replace("~1", "/");
    match object.pointer_mut(parent).unwrap_or_else(|| panic!("no {parent}")) {
        Value::Array(list) if key == "-" => list.push(value),
        Value::Array(list) => {
            let index: usize = key.parse().unwrap();
            if value.is_null() {
                list.remove(index);
            } else {
                list[index] = value;
            }
        }
        Value::Object(map) if value.is_null() => {
            map.remove(&key);
        }
        Value::Object(map) => {
            map.insert(key, value);
        }
        other => panic!("{parent} is {other}"),
    }
}

pub(super) fn assert_errors_match(case_name: &str, errors: &[FieldError], expected: &[&str]) {
    let mut lines: Vec<String> = errors
        .iter()
        .map(|error| format!("{}: {:?}: {}", error.field, error.reason, error.detail))
        .collect();
    lines.sort();
    let mut expected = expected.to_vec();
    expected.sort_unstable();
    let same = lines.len() == expected.len()
        && lines.iter().zip(&expected).all(|(line, start)| line.starts_with(start));
    assert!(same, "{case_name}\n got: {lines:#?}\n want: {expected:#?}");
}

/// Time at which [`row`] prints objects that were created five minutes before.
pub(crate) fn now() -> jiff::Timestamp {
    "2026-01-02T00:10:00Z".parse().unwrap()
}

/// The cells of an object's row under its columns, joined by ` | `.
pub(crate) fn row(resource: &Resource, object: Value) -> String {
    format_row(resource, object, false)
}

/// As [`row`], for the columns that only `-o wide` shows.
pub(crate) fn wide_row(resource: &Resource, object: Value) -> String {
    format_row(resource, object, true)
}

fn format_row(resource: &Resource, mut object: Value, wide: bool) -> String {
    if object["metadata"].is_null() {
        object["metadata"] = json!({"name": "x", "creationTimestamp": "2026-01-02T00:05:00Z"});
    }
    let cells = resource.behaviour.row(&object, now());
    let columns = resource.behaviour.columns();
    assert_eq!(cells.len(), columns.len(), "{}", resource.plural);
    let shown = columns.iter().zip(cells).filter(|(column, _)| (column.priority > 0) == wide);
    let texts: Vec<String> =
        shown.map(|(_, cell)| cell.as_str().map_or(cell.to_string(), str::to_owned)).collect();
    texts.join(" | ")
}
