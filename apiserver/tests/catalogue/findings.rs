//! Collects the failed checks of a test over the whole catalogue.

use std::fmt::Debug;

use serde_json::Value;

use crate::common::Answer;

/// Failed checks.
#[derive(Default)]
pub(crate) struct Findings {
    /// The kind that is being tested.
    current_kind: String,
    failures: Vec<String>,
}

impl Findings {
    /// Sets the kind for further failures.
    pub(crate) fn set_kind(&mut self, kind: impl Into<String>) {
        self.current_kind = kind.into();
    }

    /// Records a failure.
    pub(crate) fn record_failure(&mut self, failure: impl AsRef<str>) {
        self.failures.push(format!("{}: {}", self.current_kind, failure.as_ref()));
    }

    pub(crate) fn check_equal<T: PartialEq + Debug>(&mut self, step: &str, got: T, expected: T) {
        if got != expected {
            self.record_failure(format!("{step}: {got:?}, expected {expected:?}"));
        }
    }

    /// Checks the code of a response, and returns the body.
    pub(crate) fn check_status(&mut self, step: &str, answer: Answer, code: u16) -> Value {
        if answer.code != code {
            self.record_failure(format!(
                "{step}: {} instead of {code}: {}",
                answer.code, answer.body
            ));
        }
        answer.body
    }

    /// Checks that `got` has all fields of `wanted`.
    pub(crate) fn check_contains(&mut self, step: &str, got: &Value, wanted: &Value) {
        if !contains_fields(got, wanted) {
            self.record_failure(format!("{step}: {wanted} is not in {got}"));
        }
    }

    /// Fails the test if any check has failed.
    #[track_caller]
    pub(crate) fn assert_no_failures(self) {
        let count = self.failures.len();
        assert!(count == 0, "{count} findings:\n{}", self.failures.join("\n"));
    }
}

/// Whether `got` has all fields of `wanted`. Lists are compared by position; null and an
/// empty list count as absent.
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
