//! Formats the values of single fields for `describe`, such as lists, selectors and times.

use std::collections::BTreeMap;
use std::fmt::Display;

use jiff::tz::TimeZone;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, Time};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::skiffctl::shared::target;

/// An optional map of texts, such as an object's labels or annotations.
pub(super) type TextMap = Option<BTreeMap<String, String>>;

/// An optional map of resources to quantities, such as a container's limits.
pub(super) type Quantities = Option<BTreeMap<String, Quantity>>;

/// Returns the value of `key` in the map, if the map has that key.
pub(super) fn value_of<'a>(map: &'a TextMap, key: &str) -> Option<&'a str> {
    map.as_ref()?.get(key).map(String::as_str)
}

/// Returns the quantity of a resource as text, such as `100m`, if the map has that resource.
pub(super) fn quantity_of<'a>(quantities: &'a Quantities, resource: &str) -> Option<&'a str> {
    quantities.as_ref()?.get(resource).map(|quantity| quantity.0.as_str())
}

/// Formats each entry of the map as `key=value`.
pub(super) fn key_value_pairs(map: &TextMap) -> Vec<String> {
    map.iter().flatten().map(|(key, value)| format!("{key}={value}")).collect()
}

/// Formats a value, or returns `<unset>` if there is none.
pub(super) fn or_unset(value: Option<impl Display>) -> String {
    value.map_or_else(|| "<unset>".into(), |value| value.to_string())
}

/// Joins `texts` with `separator`. Returns `<none>` if there are no texts.
pub(super) fn join_or_none(texts: &[String], separator: &str) -> String {
    if texts.is_empty() { "<none>".into() } else { texts.join(separator) }
}

/// Formats a list as Go does, such as `[get list]`.
pub(crate) fn bracketed(texts: &[String]) -> String {
    format!("[{}]", texts.join(" "))
}

pub(super) fn format_bool(value: bool) -> &'static str {
    if value { "True" } else { "False" }
}

pub(super) fn format_int_or_string(value: &IntOrString) -> String {
    match value {
        IntOrString::Int(number) => number.to_string(),
        IntOrString::String(text) => text.clone(),
    }
}

/// Formats a label selector. Returns `<none>` if the selector is missing or empty.
pub(super) fn format_selector(selector: Option<&LabelSelector>) -> String {
    let text = selector.map(target::selector_text);
    text.filter(|text| !text.is_empty()).unwrap_or_else(|| "<none>".into())
}

/// Formats a time in the local time zone. Returns `<unset>` if the time is missing.
pub(super) fn format_local_time(time: &Option<Time>) -> String {
    let Some(Time(time)) = time else { return "<unset>".into() };
    time.to_zoned(TimeZone::system()).strftime("%a, %d %b %Y %H:%M:%S %z").to_string()
}
