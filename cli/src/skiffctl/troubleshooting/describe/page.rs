//! Formats the page of an object: lines with tab stops, and the blocks that many
//! kinds share.

use std::fmt::{Arguments, Write as _};

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde_json::Value;
use skiff_api::managed::LAST_APPLIED;
use skiff_api::table::human_duration;
use skiff_api::untyped::items;

use crate::skiffctl::shared::output;
use crate::skiffctl::shared::tabs;
use crate::skiffctl::shared::target;

/// Length from which annotations have lines of their own.
const MAX_ANNOTATION_LENGTH: usize = 140;

/// Text of a page. Tabs align the values of neighbouring lines.
#[derive(Default)]
pub(super) struct Page(String);

/// Writes a line, indented by two spaces a level.
macro_rules! put {
    ($page:expr, $level:expr, $($text:tt)*) => { $page.write_line($level, format_args!($($text)*)) };
}
pub(super) use put;

impl Page {
    pub(super) fn write_line(&mut self, level: usize, text: Arguments<'_>) {
        self.0.extend(std::iter::repeat_n("  ", level));
        // Writing to text cannot fail.
        let _ = self.0.write_fmt(text);
        self.0.push('\n');
    }

    /// Aligns the lines.
    pub(super) fn finish(self) -> String {
        output::escape_controls(&tabs::align(&self.0)).into_owned()
    }

    /// Name and namespace.
    pub(super) fn write_name_and_namespace(&mut self, object: &Value) {
        put!(self, 0, "Name:\t{}", value_text(&object["metadata"]["name"]));
        self.write_if_some(0, "Namespace", object["metadata"]["namespace"].as_str());
    }

    /// Labels and annotations.
    pub(super) fn write_labels_and_annotations(&mut self, object: &Value) {
        self.write_labels("", "Labels", &object["metadata"]["labels"]);
        self.write_annotations("", "Annotations", &object["metadata"]["annotations"]);
    }

    pub(super) fn write_creation_time(&mut self, object: &Value) {
        put!(
            self,
            0,
            "CreationTimestamp:\t{}",
            format_local_time(&object["metadata"]["creationTimestamp"])
        );
    }

    /// One label a line.
    pub(super) fn write_labels(&mut self, indent: &str, title: &str, labels: &Value) {
        let lines: Vec<String> = sorted_fields(labels)
            .into_iter()
            .map(|(key, value)| format!("{key}={}", value_text(value)))
            .collect();
        self.write_list_or_none(indent, title, &lines);
    }

    /// A title with values below each other.
    pub(super) fn write_list(&mut self, indent: &str, title: &str, lines: &[String]) {
        for (index, line) in lines.iter().enumerate() {
            let title = if index == 0 { format!("{title}:") } else { String::new() };
            put!(self, 0, "{indent}{title}\t{line}");
        }
    }

    /// Like [`Self::lines`], but an empty list is shown as `<none>`.
    pub(super) fn write_list_or_none(&mut self, indent: &str, title: &str, lines: &[String]) {
        let none = ["<none>".to_owned()];
        self.write_list(indent, title, if lines.is_empty() { &none[..] } else { lines });
    }

    /// A line that is left out without a text.
    pub(super) fn write_if_some(&mut self, level: usize, title: &str, text: Option<&str>) {
        if let Some(text) = text {
            put!(self, level, "{title}:\t{text}");
        }
    }

    /// A line for a value of any type, left out if that is null.
    pub(super) fn write_unless_null(&mut self, level: usize, title: &str, value: &Value) {
        self.write_if_some(level, title, (!value.is_null()).then(|| value_text(value)).as_deref());
    }

    /// The underlined head of a table. Tabs separate the titles.
    pub(super) fn write_table_header(&mut self, level: usize, titles: &str) {
        put!(self, level, "{titles}");
        put!(self, level, "{}", titles.replace(|c: char| c != '\t', "-"));
    }

    /// The phase, or for how long the object has been terminating.
    pub(super) fn write_status(&mut self, object: &Value) {
        match &object["metadata"]["deletionTimestamp"] {
            Value::Null => put!(self, 0, "Status:\t{}", value_text(&object["status"]["phase"])),
            deleted => put!(self, 0, "Status:\tTerminating (lasts {})", format_age(deleted)),
        }
    }

    /// Annotations; long ones have lines of their own.
    pub(super) fn write_annotations(&mut self, indent: &str, title: &str, annotations: &Value) {
        let mut lines = Vec::new();
        // The last applied manifest only repeats the object.
        for (key, value) in
            sorted_fields(annotations).into_iter().filter(|(key, _)| *key != LAST_APPLIED)
        {
            let value = value_text(value);
            let value = value.strip_suffix('\n').unwrap_or(&value);
            if key.len() + value.len() + 2 <= MAX_ANNOTATION_LENGTH && !value.contains('\n') {
                lines.push(format!("{key}: {value}"));
                continue;
            }
            lines.push(format!("{key}:"));
            for part in value.split('\n') {
                let short: String = part.chars().take(MAX_ANNOTATION_LENGTH - 2).collect();
                let dots = if short.len() < part.len() { "..." } else { "" };
                lines.push(format!("  {short}{dots}"));
            }
        }
        self.write_list_or_none(indent, title, &lines);
    }

    /// The controller that owns the object, if any.
    pub(super) fn write_controlling_owner(&mut self, object: &Value) {
        let owners = items(&object["metadata"]["ownerReferences"]);
        if let Some(owner) = owners.iter().find(|owner| owner["controller"] == true) {
            put!(
                self,
                0,
                "Controlled By:\t{}/{}",
                value_text(&owner["kind"]),
                value_text(&owner["name"])
            );
        }
    }

    /// Conditions with the given columns, which are fields of a condition.
    pub(super) fn write_conditions(&mut self, object: &Value, columns: &[&str]) {
        let conditions = items(&object["status"]["conditions"]);
        if conditions.is_empty() {
            return;
        }
        put!(self, 0, "Conditions:");
        let title = |field: &&str| field[..1].to_uppercase() + &field[1..];
        self.write_table_header(1, &columns.iter().map(title).collect::<Vec<_>>().join("\t"));
        for condition in conditions {
            let cells = columns.iter().map(|field| {
                let value = &condition[*field];
                if field.contains("Time") { format_local_time(value) } else { value_text(value) }
            });
            put!(self, 1, "{}", cells.collect::<Vec<_>>().join(" \t"));
        }
    }

    /// A mapping of resources to quantities.
    pub(super) fn write_resources(&mut self, level: usize, title: &str, resources: &Value) {
        let resources = sorted_fields(resources);
        if resources.is_empty() {
            return;
        }
        put!(self, level, "{title}:");
        for (name, quantity) in resources {
            put!(self, level + 1, "{name}:\t{}", value_text(quantity));
        }
    }

    /// Events, oldest first. `None` means that they could not be read.
    pub(super) fn write_events(&mut self, events: &Option<Vec<Value>>) {
        let Some(events) = events else {
            put!(self, 0, "Events:\t<unknown>");
            return;
        };
        if events.is_empty() {
            put!(self, 0, "Events:\t<none>");
            return;
        }
        put!(self, 0, "Events:");
        put!(self, 1, "Type\tReason\tAge\tFrom\tMessage");
        put!(self, 1, "----\t------\t----\t----\t-------");
        for event in events {
            let from = event["source"]["component"].as_str().filter(|from| !from.is_empty());
            let from = from.or(event["reportingComponent"].as_str()).unwrap_or_default();
            let kind = value_text(&event["type"]);
            let reason = value_text(&event["reason"]);
            let message = value_text(&event["message"]).trim().replace('\n', " ");
            put!(self, 1, "{kind}\t{reason}\t{}\t{from}\t{message}", event_age(event));
        }
    }
}

/// Age of an event, and how often it happened in which time.
fn event_age(event: &Value) -> String {
    let first =
        if event["eventTime"].is_null() { &event["firstTimestamp"] } else { &event["eventTime"] };
    let first = format_age(first);
    if event["series"].is_object() {
        let last = format_age(&event["series"]["lastObservedTime"]);
        return format!("{last} (x{} over {first})", value_text(&event["series"]["count"]));
    }
    match event["count"].as_i64() {
        Some(count @ 2..) => {
            format!("{} (x{count} over {first})", format_age(&event["lastTimestamp"]))
        }
        _ => first,
    }
}

/// Formats a simple value; nothing if it is missing.
pub(super) fn value_text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(items) => {
            format!("[{}]", items.iter().map(value_text).collect::<Vec<_>>().join(" "))
        }
        other => other.to_string(),
    }
}

/// The same with another word for a missing value.
pub(super) fn value_text_or(value: &Value, missing: &str) -> String {
    let formatted = value_text(value);
    if formatted.is_empty() { missing.to_owned() } else { formatted }
}

/// Values joined by `separator`, or `<none>`.
pub(super) fn join_array_or_none(values: &Value, separator: &str) -> String {
    join_or_none(&items(values).iter().map(value_text).collect::<Vec<_>>(), separator)
}

/// The texts with separators between them, or `<none>`.
pub(super) fn join_or_none(texts: &[String], separator: &str) -> String {
    if texts.is_empty() { "<none>".into() } else { texts.join(separator) }
}

/// Sorted fields of a mapping.
pub(super) fn sorted_fields(value: &Value) -> Vec<(&String, &Value)> {
    let mut fields: Vec<_> = value.as_object().into_iter().flatten().collect();
    fields.sort_by_key(|(key, _)| *key);
    fields
}

/// `True` or `False`.
pub(super) fn format_bool(value: &Value) -> &'static str {
    if value == true { "True" } else { "False" }
}

/// A label selector, or `<none>`.
pub(super) fn format_selector(value: &Value) -> String {
    target::selector_text(value).filter(|text| !text.is_empty()).unwrap_or_else(|| "<none>".into())
}

/// A time in the local zone.
pub(super) fn format_local_time(value: &Value) -> String {
    let Some(time) = value.as_str().and_then(|text| text.parse::<Timestamp>().ok()) else {
        return "<unset>".into();
    };
    time.to_zoned(TimeZone::system()).strftime("%a, %d %b %Y %H:%M:%S %z").to_string()
}

/// Time since then, such as `5m`.
pub(super) fn format_age(value: &Value) -> String {
    match value.as_str().and_then(|text| text.parse::<Timestamp>().ok()) {
        Some(then) => human_duration(Timestamp::now().duration_since(then).as_secs()),
        None => "<unknown>".into(),
    }
}
