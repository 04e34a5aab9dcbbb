//! Helpers for the tests of the built-in kinds.
//!
//! [`Kind`] runs table-driven tests of validation. A test starts from a minimal object that is
//! valid. Each case makes one change to that object, and lists the errors that the change must
//! cause. As in the API server, defaults are set before validation. [`row`] prints an object's
//! table columns.

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::catalogue::{Part, Resource, Validate};
use crate::field::FieldError;

/// A test case, which consists of a JSON pointer, a new value for that field, and the expected
/// errors.
///
/// A pointer that ends in `-` appends to a list. The value `null` removes the field. Each expected
/// error is a prefix of the text `path: Reason: detail`.
pub(crate) type Case<'a> = (&'a str, Value, &'a [&'a str]);

/// The test fixture for one kind: a minimal valid object, and the function that sets the kind's
/// defaults.
pub(crate) struct Kind<T> {
    pub(crate) minimal: Value,
    pub(crate) default: fn(&mut T),
}

impl<T: DeserializeOwned + Validate> Kind<T> {
    /// Returns the minimal object with the `changes` applied and the defaults set.
    pub(crate) fn object_with_changes(&self, changes: &[(&str, Value)]) -> T {
        let mut object = self.minimal.clone();
        for (pointer, value) in changes {
            set_at_pointer(&mut object, pointer, value.clone());
        }
        let mut typed = serde_json::from_value(object).unwrap();
        (self.default)(&mut typed);
        typed
    }

    /// Asserts that the minimal object is valid, and that creating it with each case's change
    /// causes exactly the expected errors.
    pub(crate) fn assert_create_cases(&self, cases: &[Case<'_>]) {
        assert_errors_match(
            "the minimal object",
            &self.object_with_changes(&[]).errors_of_create(),
            &[],
        );
        for (pointer, value, expected) in cases {
            let object = self.object_with_changes(&[(pointer, value.clone())]);
            assert_errors_match(
                &format!("{pointer} = {value}"),
                &object.errors_of_create(),
                expected,
            );
        }
    }

    /// Applies all `changes` to the minimal object together, and asserts that creating the result
    /// causes exactly the `expected` errors.
    pub(crate) fn assert_create_errors(&self, changes: &[(&str, Value)], expected: &[&str]) {
        let object = self.object_with_changes(changes);
        assert_errors_match(&format!("{changes:?}"), &object.errors_of_create(), expected);
    }

    /// Asserts that updating the minimal object with each case's change causes exactly the expected
    /// errors.
    pub(crate) fn assert_update_cases(&self, part: Part, cases: &[Case<'_>]) {
        self.assert_update_cases_from(&[], part, cases);
    }

    /// Like [`Kind::assert_update_cases`], but the stored object is the minimal object with the
    /// changes in `old` applied.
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
            let errors = self.object_with_changes(&changes).errors_of_update(&old_object, part);
            assert_errors_match(&format!("{pointer} = {value}"), &errors, expected);
        }
    }
}

/// Writes `value` at a JSON pointer. A final `-` appends to a list, and `null` removes the field or
/// item.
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

/// Asserts that the errors, in any order, start with the `expected` texts. `case_name` appears in
/// the failure message.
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

/// The current time for [`row`]. It is five minutes after the creation time that test objects get
/// by default.
pub(crate) fn now() -> jiff::Timestamp {
    "2026-01-02T00:10:00Z".parse().unwrap()
}

/// Prints an object's table row, without the columns of `-o wide`. The cells are joined by ` | `.
pub(crate) fn row(resource: &Resource, object: Value) -> String {
    format_row(resource, object, false)
}

/// Like [`row`], but prints the columns that only `-o wide` shows.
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
