//! Columns and rows of `kubectl get`, after upstream's printers.
//!
//! One [`Printer`] per kind. Cells are read from the stored JSON directly: a
//! list of ten thousand pods is printed without building ten thousand pods.

pub(crate) mod template;
mod time;

#[cfg(test)]
mod tests;

use std::borrow::Cow;

use serde_json::Value;

use crate::conditions;
use crate::untyped::items;

pub use time::human_duration;
pub(crate) use time::{age, format_time_since};

/// Columns and rows of a kind.
pub struct Printer {
    /// The columns, narrow and wide.
    pub columns: &'static [Column],
    /// One row under those columns. The timestamp serves the ages.
    pub row: fn(&Value, jiff::Timestamp) -> Vec<Value>,
}

/// One column of a Table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Column {
    /// Header, such as `Ready`.
    pub name: Cow<'static, str>,
    /// `string`, `integer`, `date`…
    pub r#type: Cow<'static, str>,
    /// `name` for the name column, else empty.
    pub format: Cow<'static, str>,
    /// 0 is always shown, 1 with `-o wide`.
    pub priority: i32,
    /// Meaning of the column, shown by the API.
    pub description: Cow<'static, str>,
}

impl Column {
    pub(crate) const fn new(
        name: &'static str,
        r#type: &'static str,
        priority: i32,
        description: &'static str,
    ) -> Column {
        Column {
            name: Cow::Borrowed(name),
            r#type: Cow::Borrowed(r#type),
            format: Cow::Borrowed(""),
            priority,
            description: Cow::Borrowed(description),
        }
    }

    pub(crate) const fn text(name: &'static str, description: &'static str) -> Column {
        Column::new(name, "string", 0, description)
    }

    /// A column of whole numbers.
    pub(crate) const fn integer(name: &'static str, description: &'static str) -> Column {
        Column::new(name, "integer", 0, description)
    }

    /// A text column that only `-o wide` shows.
    pub(crate) const fn wide(name: &'static str, description: &'static str) -> Column {
        Column::new(name, "string", 1, description)
    }
}

/// The `scale` subresource, which every kind has in the same shape.
pub static SCALE: Printer = Printer {
    columns: &[
        NAME,
        Column::integer("Desired", "Pods that are wanted."),
        Column::integer("Available", "Pods that were seen."),
        AGE,
    ],
    row: |scale, now| {
        vec![
            name(scale),
            integer_or_zero(&scale["spec"]["replicas"]).into(),
            integer_or_zero(&scale["status"]["replicas"]).into(),
            age(scale, now),
        ]
    },
};

/// Name and age, for kinds without columns of their own.
pub static NAME_AND_AGE: Printer =
    Printer { columns: &[NAME, AGE], row: |object, now| vec![name(object), age(object, now)] };

/// Name and time of creation.
pub(crate) static NAME_AND_CREATION: Printer = Printer {
    columns: &[NAME, Column::new("Created At", "date", 0, "When the object was created.")],
    row: |object, _| vec![name(object), object["metadata"]["creationTimestamp"].clone()],
};

pub(crate) const NAME: Column = Column {
    name: Cow::Borrowed("Name"),
    r#type: Cow::Borrowed("string"),
    format: Cow::Borrowed("name"),
    priority: 0,
    description: Cow::Borrowed("Name of the object, unique among its kind in a namespace."),
};
pub(crate) const AGE: Column = Column::text("Age", "Time since the object was created.");

pub(crate) const NONE: &str = "<none>";
pub(crate) const UNSET: &str = "<unset>";

pub(crate) fn name(object: &Value) -> Value {
    object["metadata"]["name"].clone()
}

/// A text field, or `otherwise` where it is missing or empty.
pub(crate) fn text_or<'a>(value: &'a Value, otherwise: &'a str) -> &'a str {
    value.as_str().filter(|text| !text.is_empty()).unwrap_or(otherwise)
}

pub(crate) fn integer_or_zero(value: &Value) -> i64 {
    value.as_i64().unwrap_or(0)
}

/// `a=b,c=d` of a map of labels.
pub(crate) fn format_labels(map: &Value) -> String {
    let pairs = map.as_object().into_iter().flatten();
    let mut pairs: Vec<String> =
        pairs.map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default())).collect();
    pairs.sort_unstable();
    if pairs.is_empty() { NONE.to_owned() } else { pairs.join(",") }
}

/// The text form of a label selector object.
pub(crate) fn format_selector(object: &Value) -> String {
    if object.is_null() {
        return NONE.to_owned();
    }
    match crate::selector::LabelSelector::from_value(object) {
        Ok(selector) if selector.is_empty() => NONE.to_owned(),
        Ok(selector) => selector.to_string(),
        Err(_) => "<error>".to_owned(),
    }
}

/// At most `max` of the parts, then how many more there are.
pub(crate) fn join_at_most(parts: &[String], max: usize, empty: &str) -> String {
    let shown = parts[..parts.len().min(max)].join(",");
    match parts.len() {
        0 => empty.to_owned(),
        count if count > max => format!("{shown} + {} more...", count - max),
        _ => shown,
    }
}

/// The addresses of a load balancer; `None` while it has none.
pub(crate) fn load_balancer_addresses(object: &Value) -> Option<String> {
    let entries = items(&object["status"]["loadBalancer"]["ingress"]).iter();
    let mut all: Vec<&str> =
        entries.map(|entry| text_or(&entry["ip"], text_or(&entry["hostname"], ""))).collect();
    all.retain(|address| !address.is_empty());
    all.sort_unstable();
    all.dedup();
    (!all.is_empty()).then(|| all.join(","))
}

pub(crate) fn condition<'a>(object: &'a Value, r#type: &str) -> Option<&'a Value> {
    conditions::find(conditions::of(&object["status"]), r#type)
}

/// Whether a condition is `True`.
pub(crate) fn is_condition_true(object: &Value, r#type: &str) -> bool {
    condition(object, r#type).is_some_and(|condition| condition["status"] == "True")
}

/// Two text fields of a reference as `first/second`, such as `kind/name`.
pub(crate) fn join_fields_with_slash(reference: &Value, first: &str, second: &str) -> String {
    format!("{}/{}", text_or(&reference[first], ""), text_or(&reference[second], ""))
}
