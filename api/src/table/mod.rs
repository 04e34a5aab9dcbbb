//! The columns and rows that `kubectl get` shows. They follow the printers of Kubernetes.
//!
//! Each kind has one [`Printer`]. A printer reads its cells directly from the stored JSON. It can
//! therefore print ten thousand pods without decoding ten thousand `Pod` structs.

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

/// Defines the table that `kubectl get` shows for one kind.
pub struct Printer {
    /// All columns of the table, including the columns that only `kubectl get -o wide` shows.
    pub columns: &'static [Column],
    /// The function that returns the cells of one object's row. Its second argument is the current
    /// time, which is used to compute ages.
    pub row: fn(&Value, jiff::Timestamp) -> Vec<Value>,
}

/// One column of a Table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Column {
    /// The column's heading, such as `Ready`.
    pub name: Cow<'static, str>,
    /// The type of the column's cells, such as `string`, `integer` or `date`.
    pub r#type: Cow<'static, str>,
    /// A hint about the column's content. It is `name` for the column with the object's name, and
    /// otherwise empty.
    pub format: Cow<'static, str>,
    /// A column with priority 0 is always shown. A column with priority 1 is shown only with
    /// `-o wide`.
    pub priority: i32,
    /// An explanation of the column, which the API includes in the Table.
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
    pub(crate) const fn text_for_wide_output(
        name: &'static str,
        description: &'static str,
    ) -> Column {
        Column::new(name, "string", 1, description)
    }
}

/// The printer for the `scale` subresource, which has the same fields for every kind.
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

/// The printer that shows only the name and the age. It is used for kinds without columns of their
/// own.
pub(crate) static NAME_AND_AGE: Printer =
    Printer { columns: &[NAME, AGE], row: |object, now| vec![name(object), age(object, now)] };

/// The printer that shows only the object's name and its creation time.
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

/// Returns the content of a string field, or `otherwise` if the field is missing or empty.
pub(crate) fn text_or<'a>(value: &'a Value, otherwise: &'a str) -> &'a str {
    value.as_str().filter(|text| !text.is_empty()).unwrap_or(otherwise)
}

pub(crate) fn integer_or_zero(value: &Value) -> i64 {
    value.as_i64().unwrap_or(0)
}

/// Formats a map of labels as `a=b,c=d`, or as `<none>` if the map is empty.
pub(crate) fn format_labels(map: &Value) -> String {
    let pairs = map.as_object().into_iter().flatten();
    let mut pairs: Vec<String> =
        pairs.map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default())).collect();
    pairs.sort_unstable();
    if pairs.is_empty() { NONE.to_owned() } else { pairs.join(",") }
}

/// Formats a label selector object as text, or as `<none>` if the selector is missing or empty.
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

/// Joins at most `max` of the parts with commas, and appends the number of remaining parts. Returns
/// `empty` if there are no parts.
pub(crate) fn join_at_most(parts: &[String], max: usize, empty: &str) -> String {
    let shown = parts[..parts.len().min(max)].join(",");
    match parts.len() {
        0 => empty.to_owned(),
        count if count > max => format!("{shown} + {} more...", count - max),
        _ => shown,
    }
}

/// Returns the load balancer addresses in the object's status, separated by commas. Returns `None`
/// if no address has been assigned.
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

/// Whether the object has a condition of the given type with the status `True`.
pub(crate) fn is_condition_true(object: &Value, r#type: &str) -> bool {
    condition(object, r#type).is_some_and(|condition| condition["status"] == "True")
}

/// Joins two string fields of a reference with a slash. For example, the fields `kind` and `name`
/// give `Deployment/web`.
pub(crate) fn join_fields_with_slash(reference: &Value, first: &str, second: &str) -> String {
    format!("{}/{}", text_or(&reference[first], ""), text_or(&reference[second], ""))
}
