//! Field paths and field errors. Every validation rule uses them to report an invalid field.
//!
//! A [`Path`] is a chain of borrowed steps. It is converted to text only when a rule is broken, so
//! the paths of a valid object need no allocation. [`Errors`] collects the [`FieldError`]s of one
//! object.

use std::borrow::Cow;
use std::fmt;

use serde::Serialize;
use serde_json::Value;

/// The validation message for an update that changes an immutable field. Such a field must stay the
/// same after the object was created.
pub(crate) const IMMUTABLE: &str = "field is immutable";

/// Path of a value in its object, such as `spec.containers[0].name`.
#[derive(Clone, Copy)]
pub struct Path<'a> {
    parent: Option<&'a Path<'a>>,
    step: PathStep<'a>,
}

#[derive(Clone, Copy)]
enum PathStep<'a> {
    Field(&'a str),
    Index(usize),
    Key(&'a str),
}

impl<'a> Path<'a> {
    /// Returns the path of a top-level field. `field` may contain dots to refer to a nested field,
    /// as in `spec.template`.
    pub const fn root(field: &'a str) -> Self {
        Path { parent: None, step: PathStep::Field(field) }
    }

    /// Returns this path, extended by a field name. `field` may contain dots to refer to a nested
    /// field.
    pub const fn child(&'a self, field: &'a str) -> Path<'a> {
        Path { parent: Some(self), step: PathStep::Field(field) }
    }

    /// Returns this path, extended by the index of a list element.
    pub const fn index(&'a self, index: usize) -> Path<'a> {
        Path { parent: Some(self), step: PathStep::Index(index) }
    }

    /// Returns this path, extended by the key of a map entry.
    pub const fn key(&'a self, key: &'a str) -> Path<'a> {
        Path { parent: Some(self), step: PathStep::Key(key) }
    }
}

impl fmt::Display for Path<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(parent) = self.parent {
            write!(f, "{parent}")?;
        }
        match self.step {
            PathStep::Field(field) if self.parent.is_some() => write!(f, ".{field}"),
            PathStep::Field(field) => f.write_str(field),
            PathStep::Index(index) => write!(f, "[{index}]"),
            PathStep::Key(key) => write!(f, "[{key}]"),
        }
    }
}

/// A validation error in one field of an object. It corresponds to `field.Error` in Kubernetes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FieldError {
    /// The path of the invalid field within its object, such as `spec.containers[0].name`.
    pub field: String,
    /// Kind of the error.
    pub reason: FieldReason,
    /// The invalid value. [`FieldError::shown_value`] says whether the error message shows it.
    pub value: Value,
    /// The error message. If scripts depend on the message, its text is the same as in Kubernetes.
    pub detail: String,
}

/// An object with this key stands for a value that the error message leaves out. `Null` cannot
/// have that meaning, because messages do show the invalid value `null`.
const OMITTED_VALUE_KEY: &str = "$omitted";

impl FieldError {
    /// Returns the value that the error message shows, or `None` if the message shows no value.
    pub fn shown_value(&self) -> Option<&Value> {
        match self.reason {
            FieldReason::Required | FieldReason::Forbidden | FieldReason::TooLong => None,
            _ if self.value.get(OMITTED_VALUE_KEY).is_some() => None,
            _ => Some(&self.value),
        }
    }
}

/// Returns the `value` for a [`FieldError`] whose message must not show the invalid value.
pub(crate) fn omitted_value() -> Value {
    serde_json::json!({OMITTED_VALUE_KEY: true})
}

/// The kind of a field error. The API reports it as the `reason` of a cause in a `Status` object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FieldReason {
    /// A required field is missing (`FieldValueRequired`).
    Required,
    /// The value has the wrong format or is out of range (`FieldValueInvalid`).
    Invalid,
    /// The value refers to something that does not exist (`FieldValueNotFound`).
    NotFound,
    /// The value must be unique, but occurs twice (`FieldValueDuplicate`).
    Duplicate,
    /// The value is not one of the supported values (`FieldValueNotSupported`).
    NotSupported,
    /// The field must not be set or changed in this way (`FieldValueForbidden`).
    Forbidden,
    /// The value is too long (`FieldValueTooLong`).
    TooLong,
    /// The list has too many items (`FieldValueTooMany`).
    TooMany,
    /// The value has the wrong type (`FieldValueTypeInvalid`).
    TypeInvalid,
}

/// A function that checks the format of a string. It returns one message for each rule that the
/// string breaks.
pub(crate) type Format = fn(&str) -> Vec<String>;

/// Collects all validation errors of one object.
#[derive(Debug, Default)]
pub struct Errors {
    found: Vec<FieldError>,
    skips_portability: bool,
    text_bytes: usize,
}

impl Errors {
    /// Creates an empty collector of errors.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates an empty list of validation errors, for a less strict validation. It skips those
    /// Kubernetes rules that Skiff does not need in order to work. See
    /// [`Errors::check_portability_rules`].
    pub(crate) fn without_kubernetes_only_rules() -> Self {
        Self { skips_portability: true, ..Self::default() }
    }

    /// Runs *portability rules*. Kubernetes has these validation rules, but Skiff does not need
    /// them in order to work. They are skipped if `self` was created by
    /// `without_kubernetes_only_rules`.
    ///
    /// A stored template or a static pod may break such a rule, and its pods must still keep
    /// running. So every new rule for pods, claims, ReplicaSets and Jobs must be run through this
    /// function.
    pub(crate) fn check_portability_rules(&mut self, rules: impl FnOnce(&mut Self)) {
        if !self.skips_portability {
            rules(self);
        }
    }

    /// The errors, in the order they were found.
    pub fn into_vec(self) -> Vec<FieldError> {
        self.found
    }

    /// Whether no error has been recorded yet.
    pub fn is_empty(&self) -> bool {
        self.found.is_empty()
    }

    /// The number of errors recorded so far. A caller can compare two counts to see whether a check
    /// has added errors.
    pub fn len(&self) -> usize {
        self.found.len()
    }

    fn push(&mut self, path: &Path<'_>, reason: FieldReason, value: Value, detail: String) {
        // Limit the total size of the errors. Each error contains a copy of its path, and a single
        // map key in that path can be a megabyte long.
        const MAX_TEXT_BYTES: usize = 4 << 20;
        if self.text_bytes < MAX_TEXT_BYTES {
            let field = path.to_string();
            self.text_bytes += field.len() + detail.len();
            self.found.push(FieldError { field, reason, value, detail });
        }
    }

    /// Records the error that a required field is missing.
    pub fn required(&mut self, path: &Path<'_>, detail: impl Into<String>) {
        self.push(path, FieldReason::Required, Value::Null, detail.into());
    }

    /// Records a "required" error if `text` is empty.
    pub(crate) fn check_not_empty(&mut self, text: &str, path: &Path<'_>) {
        if text.is_empty() {
            self.required(path, "");
        }
    }

    /// Records the error that a value has the wrong format or is out of range.
    pub fn invalid(&mut self, path: &Path<'_>, value: impl Into<Value>, detail: impl Into<String>) {
        self.push(path, FieldReason::Invalid, value.into(), detail.into());
    }

    /// Records one [`Errors::invalid`] error for each of the messages.
    pub(crate) fn invalid_each(&mut self, path: &Path<'_>, value: &str, messages: Vec<String>) {
        for message in messages {
            self.invalid(path, value, message);
        }
    }

    /// Checks that a string has a required format, such as a DNS label. Records an error for each
    /// violation. `rule` is one of the functions in [`crate::validation::names`].
    pub(crate) fn check_format(&mut self, path: &Path<'_>, value: &str, rule: Format) {
        self.invalid_each(path, value, rule(value));
    }

    /// Checks the format of a string like `check_format`, but accepts an empty string.
    pub(crate) fn check_format_unless_empty(&mut self, path: &Path<'_>, value: &str, rule: Format) {
        if !value.is_empty() {
            self.check_format(path, value, rule);
        }
    }

    /// Checks the format of a string like `check_format`, but records a "required" error for an
    /// empty string.
    pub(crate) fn check_required_format(&mut self, path: &Path<'_>, value: &str, rule: Format) {
        self.check_not_empty(value, path);
        self.check_format_unless_empty(path, value, rule);
    }

    /// Records the error that a value refers to something that does not exist.
    pub fn not_found(&mut self, path: &Path<'_>, value: impl Into<Value>) {
        self.push(path, FieldReason::NotFound, value.into(), String::new());
    }

    /// Records the error that a value occurs twice although it must be unique.
    pub fn duplicate(&mut self, path: &Path<'_>, value: impl Into<Value>) {
        self.push(path, FieldReason::Duplicate, value.into(), String::new());
    }

    /// Records the error that a value is not one of the `supported` values.
    pub fn not_supported(&mut self, path: &Path<'_>, value: impl Into<Value>, supported: &[&str]) {
        let mut names: Vec<String> = supported.iter().map(|name| format!("{name:?}")).collect();
        names.sort();
        let detail = format!("supported values: {}", names.join(", "));
        self.push(path, FieldReason::NotSupported, value.into(), detail);
    }

    /// Records the error that a field must not be set, or must not be changed in this way.
    pub fn forbidden(&mut self, path: &Path<'_>, detail: impl Into<String>) {
        self.push(path, FieldReason::Forbidden, Value::Null, detail.into());
    }

    /// Records the error that a value is longer than `max` bytes.
    pub fn too_long(&mut self, path: &Path<'_>, max: usize) {
        let detail = format!("may not be more than {max} bytes");
        self.push(path, FieldReason::TooLong, Value::Null, detail);
    }

    /// Records the error that a list has `actual` items, although at most `max` are allowed.
    pub fn too_many(&mut self, path: &Path<'_>, actual: usize, max: usize) {
        let detail = format!("must have at most {max} items");
        self.push(path, FieldReason::TooMany, actual.into(), detail);
    }

    /// Records a "too long" error if `bytes` is greater than `max`.
    pub(crate) fn check_max_bytes(&mut self, path: &Path<'_>, bytes: usize, max: usize) {
        if bytes > max {
            self.too_long(path, max);
        }
    }

    /// Records a "too many" error if `items` is greater than `max`.
    pub(crate) fn check_max_items(&mut self, path: &Path<'_>, items: usize, max: usize) {
        if items > max {
            self.too_many(path, items, max);
        }
    }

    /// Records an error if `value` is set and is not one of the `supported` values.
    pub fn one_of(&mut self, path: &Path<'_>, value: Option<&str>, supported: &[&str]) {
        if let Some(value) = value
            && !supported.contains(&value)
        {
            self.not_supported(path, value, supported);
        }
    }

    /// Records an error if `value` is missing, is empty, or is not one of the `supported` values.
    pub(crate) fn required_one_of(
        &mut self,
        path: &Path<'_>,
        value: Option<&str>,
        supported: &[&str],
    ) {
        match value {
            None | Some("") => self.required(path, ""),
            set => self.one_of(path, set, supported),
        }
    }

    /// Records an error if `value` is negative.
    pub(crate) fn non_negative(&mut self, path: &Path<'_>, value: impl Into<i64>) {
        let value = value.into();
        if value < 0 {
            self.invalid(path, value, "must be greater than or equal to 0");
        }
    }

    /// Records an error for each negative count. `fields` contains the name and the value of each
    /// count below `path`. A missing count is treated as zero.
    pub fn counts(&mut self, path: &Path<'_>, fields: &[(&str, Option<i32>)]) {
        for (field, count) in fields {
            self.non_negative(&path.child(field), count.unwrap_or_default());
        }
    }

    /// Records an error if `value` is outside the range `min..=max`.
    pub(crate) fn in_range(&mut self, path: &Path<'_>, value: impl Into<i64>, min: i64, max: i64) {
        let value = value.into();
        if !(min..=max).contains(&value) {
            self.invalid(path, value, format!("must be between {min} and {max}, inclusive"));
        }
    }

    /// Records the error that the field is immutable if `new` differs from `old`.
    pub fn immutable<T: Serialize + PartialEq>(&mut self, path: &Path<'_>, new: &T, old: &T) {
        if new != old {
            self.invalid(path, json(new), IMMUTABLE);
        }
    }
}

/// Converts a typed value to JSON, so that a field error can show it. The conversion always
/// succeeds for the types of the Kubernetes API. If it ever fails, the result is `null`.
pub fn json<T: Serialize + ?Sized>(value: &T) -> Value {
    skiff_codec::encode(value).unwrap_or(Value::Null)
}

/// Returns the content of an optional string, or `""` for `None`. The Kubernetes API treats a
/// missing string like an empty string.
pub fn text(value: &Option<String>) -> &str {
    value.as_deref().unwrap_or_default()
}

/// Returns the elements of an optional list, or an empty slice for `None`.
pub fn list<T>(value: &Option<Vec<T>>) -> &[T] {
    value.as_deref().unwrap_or_default()
}

/// Returns an optional part of an object, or the part's default value for `None`. Use this where a
/// missing part means the same as an empty part.
pub fn or_default<T: Default + Clone>(part: &Option<T>) -> Cow<'_, T> {
    match part {
        Some(part) => Cow::Borrowed(part),
        None => Cow::Owned(T::default()),
    }
}

pub(crate) const SPEC: Path<'static> = Path::root("spec");

pub(crate) const STATUS: Path<'static> = Path::root("status");

/// Sets `field` to the default `value` if the field is `None`.
pub(super) fn set_default_if_none<T>(field: &mut Option<T>, value: T) {
    field.get_or_insert(value);
}

/// Sets `field` to the default `value` if the field is `None` or an empty string.
pub(super) fn fill_text(field: &mut Option<String>, value: &str) {
    if field.as_deref().is_none_or(str::is_empty) {
        *field = Some(value.to_owned());
    }
}

/// Sets `field` to the default `value` if the field is `None` or zero. Use this for fields in which
/// zero means "not set".
pub(super) fn fill_nonzero(field: &mut Option<i32>, value: i32) {
    if field.is_none_or(|number| number == 0) {
        *field = Some(value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_print_like_upstream() {
        let spec = Path::root("spec");
        let containers = spec.child("template.spec.containers");
        let first = containers.index(0);
        assert_eq!(first.child("name").to_string(), "spec.template.spec.containers[0].name");
        assert_eq!(
            Path::root("data").key("a.b").to_string(),
            "data[a.b]",
            "map keys stand in brackets"
        );
    }

    #[test]
    fn supported_values_are_quoted_and_sorted() {
        let mut errors = Errors::new();
        errors.one_of(&Path::root("spec.type"), Some("X"), &["NodePort", "ClusterIP"]);
        let found = errors.into_vec();
        assert_eq!(found[0].detail, r#"supported values: "ClusterIP", "NodePort""#);
        assert_eq!(found[0].value, "X");
    }
}
