//! Collects the failed checks of a test that covers all kinds in the catalogue, so that the test
//! can report them together.

use std::fmt::Debug;

use serde_json::Value;

use crate::common::Answer;

/// The checks that have failed so far in one test.
#[derive(Default)]
pub(crate) struct Findings {
    /// The kind that is being tested. Each recorded failure starts with this text.
    current_kind: String,
    failures: Vec<String>,
}

impl Findings {
    /// Sets the kind that is being tested, so that later failures mention that kind.
    pub(crate) fn set_kind(&mut self, kind: impl Into<String>) {
        self.current_kind = kind.into();
    }

    /// Records a failure for the kind that is being tested.
    pub(crate) fn record_failure(&mut self, failure: impl AsRef<str>) {
        self.failures.push(format!("{}: {}", self.current_kind, failure.as_ref()));
    }

    /// Records a failure of the test step `step` if `got` differs from `expected`.
    pub(crate) fn check_equal<T: PartialEq + Debug>(&mut self, step: &str, got: T, expected: T) {
        if got != expected {
            self.record_failure(format!("{step}: {got:?}, expected {expected:?}"));
        }
    }

    /// Records a failure unless the response has the status code `code`. Returns the response's
    /// body in both cases.
    pub(crate) fn check_status(&mut self, step: &str, answer: Answer, code: u16) -> Value {
        if answer.code != code {
            self.record_failure(format!(
                "{step}: got the status code {} instead of {code}: {}",
                answer.code, answer.body
            ));
        }
        answer.body
    }

    /// Records a failure unless `got` contains all fields of `wanted`, with the same values.
    pub(crate) fn check_contains(&mut self, step: &str, got: &Value, wanted: &Value) {
        if !contains_fields(got, wanted) {
            self.record_failure(format!("{step}: the expected fields {wanted} are not in {got}"));
        }
    }

    /// Fails the test if any check has failed.
    #[track_caller]
    pub(crate) fn assert_no_failures(self) {
        let count = self.failures.len();
        assert!(count == 0, "{count} checks failed:\n{}", self.failures.join("\n"));
    }
}

/// Returns whether `got` contains all fields of `wanted`, with the same values. Lists are compared
/// item by item. A field may be missing from `got` if its wanted value is null or an empty list.
pub(crate) fn contains_fields(got: &Value, wanted: &Value) -> bool {
    match (got, wanted) {
        (Value::Object(got), Value::Object(wanted)) => {
            wanted.iter().all(|(key, value)| match got.get(key) {
                Some(got_value) => contains_fields(got_value, value),
                None => value.is_null() || value == &Value::Array(Vec::new()),
            })
        }
        (Value::Array(got), Value::Array(wanted)) => {
            got.len() == wanted.len()
                && got
                    .iter()
                    .zip(wanted)
                    .all(|(got_item, wanted_item)| contains_fields(got_item, wanted_item))
        }
        _ => got == wanted,
    }
}
