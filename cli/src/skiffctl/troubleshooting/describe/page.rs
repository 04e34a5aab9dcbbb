//! Formats the page that `describe` prints for an object. A page consists of lines with tab stops.
//! This module also writes the sections that many kinds share, such as labels and Events.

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

/// If an annotation is longer than this, its value is printed on separate lines below its key.
/// Lines that are longer than this are cut.
const MAX_ANNOTATION_LENGTH: usize = 140;

/// The text that `describe` prints for one object. Tabs in the text align the values of
/// neighbouring lines.
#[derive(Default)]
pub(super) struct Page(String);

/// Writes a formatted line to a page. The line is indented by two spaces for each level.
macro_rules! put {
    ($page:expr, $level:expr, $($text:tt)*) => { $page.write_line($level, format_args!($($text)*)) };
}
pub(super) use put;

impl Page {
    pub(super) fn write_line(&mut self, level: usize, text: Arguments<'_>) {
        self.0.extend(std::iter::repeat_n("  ", level));
        // Writing to a `String` cannot fail.
        let _ = self.0.write_fmt(text);
        self.0.push('\n');
    }

    /// Returns the finished text, with aligned columns and escaped control characters.
    pub(super) fn finish(self) -> String {
        output::escape_controls(&tabs::align(&self.0)).into_owned()
    }

    /// Writes the object's name, and its namespace if it has one.
    pub(super) fn write_name_and_namespace(&mut self, object: &Value) {
        put!(self, 0, "Name:\t{}", value_text(&object["metadata"]["name"]));
        self.write_if_some(0, "Namespace", object["metadata"]["namespace"].as_str());
    }

    /// Writes the object's labels and annotations.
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

    /// Writes a map of labels as `key=value`, with one label on each line.
    pub(super) fn write_labels(&mut self, indent: &str, title: &str, labels: &Value) {
        let lines: Vec<String> = sorted_fields(labels)
            .into_iter()
            .map(|(key, value)| format!("{key}={}", value_text(value)))
            .collect();
        self.write_list_or_none(indent, title, &lines);
    }

    /// Writes `title`, followed by the values in `lines`, one below the other. Writes nothing if
    /// there are no values.
    pub(super) fn write_list(&mut self, indent: &str, title: &str, lines: &[String]) {
        for (index, line) in lines.iter().enumerate() {
            let title = if index == 0 { format!("{title}:") } else { String::new() };
            put!(self, 0, "{indent}{title}\t{line}");
        }
    }

    /// Writes a list as [`Self::write_list`] does, but shows an empty list as `<none>`.
    pub(super) fn write_list_or_none(&mut self, indent: &str, title: &str, lines: &[String]) {
        let none = ["<none>".to_owned()];
        self.write_list(indent, title, if lines.is_empty() { &none[..] } else { lines });
    }

    /// Writes the line `title: text`, or nothing if `text` is `None`.
    pub(super) fn write_if_some(&mut self, level: usize, title: &str, text: Option<&str>) {
        if let Some(text) = text {
            put!(self, level, "{title}:\t{text}");
        }
    }

    /// Writes the line `title: value` for a JSON value of any type, or nothing if the value is
    /// null.
    pub(super) fn write_unless_null(&mut self, level: usize, title: &str, value: &Value) {
        self.write_if_some(level, title, (!value.is_null()).then(|| value_text(value)).as_deref());
    }

    /// Writes the header of a table and underlines it. The column titles in `titles` are separated
    /// by tabs.
    pub(super) fn write_table_header(&mut self, level: usize, titles: &str) {
        put!(self, level, "{titles}");
        put!(self, level, "{}", titles.replace(|c: char| c != '\t', "-"));
    }

    /// Writes the object's phase. For a terminating object, writes instead how long it has been
    /// terminating.
    pub(super) fn write_status(&mut self, object: &Value) {
        match &object["metadata"]["deletionTimestamp"] {
            Value::Null => put!(self, 0, "Status:\t{}", value_text(&object["status"]["phase"])),
            deleted => put!(self, 0, "Status:\tTerminating (lasts {})", format_age(deleted)),
        }
    }

    /// Writes annotations. A value that is long or has several lines is written below its key.
    pub(super) fn write_annotations(&mut self, indent: &str, title: &str, annotations: &Value) {
        let mut lines = Vec::new();
        // Skip the annotation with the last applied manifest, because it only repeats the object.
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

    /// Writes a line with the controller that owns the object, if the object has one.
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

    /// Writes the object's conditions as a table. `columns` lists the fields of a condition that
    /// the table shows.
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

    /// Writes a map of resources to quantities, such as a container's limits. Writes nothing if the
    /// map is empty.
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

    /// Writes the table of Events, which must be sorted oldest first. `None` means that the Events
    /// could not be read.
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

/// Formats the age of an Event. If the Event was repeated, adds how often and over which period, as
/// in `2m (x5 over 10m)`.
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

/// Formats a JSON value as text. A missing value becomes an empty string.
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

/// Formats a JSON value as text. If the value is missing or empty, returns `missing` instead.
pub(super) fn value_text_or(value: &Value, missing: &str) -> String {
    let formatted = value_text(value);
    if formatted.is_empty() { missing.to_owned() } else { formatted }
}

/// Joins the items of a JSON array with `separator`. Returns `<none>` if there are no items.
pub(super) fn join_array_or_none(values: &Value, separator: &str) -> String {
    join_or_none(&items(values).iter().map(value_text).collect::<Vec<_>>(), separator)
}

/// Joins `texts` with `separator`. Returns `<none>` if there are no texts.
pub(super) fn join_or_none(texts: &[String], separator: &str) -> String {
    if texts.is_empty() { "<none>".into() } else { texts.join(separator) }
}

/// Returns the fields of a JSON object, sorted by key.
pub(super) fn sorted_fields(value: &Value) -> Vec<(&String, &Value)> {
    let mut fields: Vec<_> = value.as_object().into_iter().flatten().collect();
    fields.sort_by_key(|(key, _)| *key);
    fields
}

/// Returns `True` if the value is the boolean `true`, and `False` otherwise.
pub(super) fn format_bool(value: &Value) -> &'static str {
    if value == true { "True" } else { "False" }
}

/// Formats a label selector. Returns `<none>` if the selector is missing or empty.
pub(super) fn format_selector(value: &Value) -> String {
    target::selector_text(value).filter(|text| !text.is_empty()).unwrap_or_else(|| "<none>".into())
}

/// Formats a timestamp in the local time zone. Returns `<unset>` if the timestamp is missing or
/// invalid.
pub(super) fn format_local_time(value: &Value) -> String {
    let Some(time) = value.as_str().and_then(|text| text.parse::<Timestamp>().ok()) else {
        return "<unset>".into();
    };
    time.to_zoned(TimeZone::system()).strftime("%a, %d %b %Y %H:%M:%S %z").to_string()
}

/// Formats the time that has passed since a timestamp, such as `5m`.
pub(super) fn format_age(value: &Value) -> String {
    match value.as_str().and_then(|text| text.parse::<Timestamp>().ok()) {
        Some(then) => human_duration(Timestamp::now().duration_since(then).as_secs()),
        None => "<unknown>".into(),
    }
}
