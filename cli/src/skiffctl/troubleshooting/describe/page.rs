//! Formats the page that `describe` prints for an object. A page consists of lines with tab stops.
//! This module also writes the sections that many kinds share, such as labels and Events.

use std::fmt::{Arguments, Display, Write as _};

use k8s_openapi::api::core::v1::Event;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use skiff_api::managed::LAST_APPLIED;
use skiff_api::meta;

use super::format::{Quantities, TextMap, format_local_time, key_value_pairs};
use crate::skiffctl::shared::duration::format_age;
use crate::skiffctl::shared::typed::{items, non_empty, text};
use crate::skiffctl::shared::{output, tabs};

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

    pub(super) fn write_name(&mut self, metadata: &ObjectMeta) {
        put!(self, 0, "Name:\t{}", text(&metadata.name));
    }

    /// Writes the object's name, and its namespace if it has one.
    pub(super) fn write_name_and_namespace(&mut self, metadata: &ObjectMeta) {
        self.write_name(metadata);
        self.write_if_some(0, "Namespace", metadata.namespace.as_ref());
    }

    pub(super) fn write_labels_and_annotations(&mut self, metadata: &ObjectMeta) {
        self.write_labels("", "Labels", &metadata.labels);
        self.write_annotations("", &metadata.annotations);
    }

    pub(super) fn write_creation_time(&mut self, metadata: &ObjectMeta) {
        put!(self, 0, "CreationTimestamp:\t{}", format_local_time(&metadata.creation_timestamp));
    }

    /// Writes a map of labels as `key=value`, with one label on each line.
    pub(super) fn write_labels(&mut self, indent: &str, title: &str, labels: &TextMap) {
        self.write_list_or_none(indent, title, &key_value_pairs(labels));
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

    /// Writes the line `title: value`, or nothing if `value` is `None`.
    pub(super) fn write_if_some(&mut self, level: usize, title: &str, value: Option<impl Display>) {
        if let Some(value) = value {
            put!(self, level, "{title}:\t{value}");
        }
    }

    /// Writes the header of a table and underlines it. The column titles in `titles` are separated
    /// by tabs.
    pub(super) fn write_table_header(&mut self, level: usize, titles: &str) {
        put!(self, level, "{titles}");
        put!(self, level, "{}", titles.replace(|c: char| c != '\t', "-"));
    }

    /// Writes the object's phase. For a terminating object, writes instead how long it has been
    /// terminating.
    pub(super) fn write_status(&mut self, metadata: &ObjectMeta, phase: &str) {
        match metadata.deletion_timestamp {
            None => put!(self, 0, "Status:\t{phase}"),
            Some(Time(deleted)) => {
                put!(self, 0, "Status:\tTerminating (lasts {})", format_age(Some(deleted)));
            }
        }
    }

    /// Writes annotations. A value that is long or has several lines is written below its key.
    pub(super) fn write_annotations(&mut self, indent: &str, annotations: &TextMap) {
        let mut lines = Vec::new();
        // Skip the annotation with the last applied manifest, because it only repeats the object.
        for (key, value) in annotations.iter().flatten().filter(|(key, _)| *key != LAST_APPLIED) {
            let value = value.strip_suffix('\n').unwrap_or(value);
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
        self.write_list_or_none(indent, "Annotations", &lines);
    }

    /// Writes a line with the controller that owns the object, if the object has one.
    pub(super) fn write_controlling_owner(&mut self, metadata: &ObjectMeta) {
        if let Some(owner) = meta::controller_of(items(&metadata.owner_references)) {
            put!(self, 0, "Controlled By:\t{}/{}", owner.kind, owner.name);
        }
    }

    /// Writes an object's conditions as a table, with one row for each condition. Writes nothing if
    /// there are no conditions.
    pub(super) fn write_conditions<const COLUMNS: usize>(
        &mut self,
        titles: [&str; COLUMNS],
        rows: impl Iterator<Item = [String; COLUMNS]>,
    ) {
        for (index, cells) in rows.enumerate() {
            if index == 0 {
                put!(self, 0, "Conditions:");
                self.write_table_header(1, &titles.join("\t"));
            }
            put!(self, 1, "{}", cells.join(" \t"));
        }
    }

    /// Writes the `reason` and `message` of a status. Omits a field that is missing or empty.
    pub(super) fn write_reason_and_message(
        &mut self,
        level: usize,
        reason: &Option<String>,
        message: &Option<String>,
    ) {
        for (title, field) in [("Reason", reason), ("Message", message)] {
            let line = non_empty(field).map(|text| text.trim_end().replace('\n', " "));
            self.write_if_some(level, title, line);
        }
    }

    /// Writes a map of resources to quantities, such as a container's limits. Writes nothing if the
    /// map is empty.
    pub(super) fn write_resources(&mut self, level: usize, title: &str, resources: &Quantities) {
        let Some(resources) = resources.as_ref().filter(|resources| !resources.is_empty()) else {
            return;
        };
        put!(self, level, "{title}:");
        for (name, quantity) in resources {
            put!(self, level + 1, "{name}:\t{}", quantity.0);
        }
    }

    /// Writes the table of Events, which must be sorted oldest first. `None` means that the Events
    /// could not be read.
    pub(super) fn write_events(&mut self, events: Option<&[Event]>) {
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
            let from = event.source.as_ref().and_then(|source| non_empty(&source.component));
            let from = from.unwrap_or(text(&event.reporting_component));
            let kind = text(&event.type_);
            let reason = text(&event.reason);
            let message = text(&event.message).trim().replace('\n', " ");
            put!(self, 1, "{kind}\t{reason}\t{}\t{from}\t{message}", event_age(event));
        }
    }
}

/// Formats the age of an Event. If the Event was repeated, adds how often and over which period, as
/// in `2m (x5 over 10m)`.
fn event_age(event: &Event) -> String {
    let event_time = event.event_time.as_ref().map(|time| time.0);
    let first_timestamp = event.first_timestamp.as_ref().map(|time| time.0);
    let first = format_age(event_time.or(first_timestamp));
    if let Some(series) = &event.series {
        let last = format_age(series.last_observed_time.as_ref().map(|time| time.0));
        return format!("{last} (x{} over {first})", series.count.unwrap_or(0));
    }
    match event.count {
        Some(count @ 2..) => {
            let last = format_age(event.last_timestamp.as_ref().map(|time| time.0));
            format!("{last} (x{count} over {first})")
        }
        _ => first,
    }
}
