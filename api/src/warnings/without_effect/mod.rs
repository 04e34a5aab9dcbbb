//! Warns about kinds and fields that Skiff stores, but that have no effect in Skiff.
//!
//! The module [`list`] contains the fields. A whole kind without effect is marked as `inert` in the
//! catalogue.
//!
//! A field is written as a path with dots. In a path, `[]` stands for each item of a list, and
//! `[key]` stands for an entry of a map. A key that ends in `*` matches all keys with that prefix.
//! If `: value` follows the path, only that value causes a warning.

mod list;
#[cfg(test)]
mod restrictions;
#[cfg(test)]
mod tests;

use serde_json::Value;

use self::list::{FIELDS_WITHOUT_EFFECT, GATEWAY_KINDS, KIND_VARIANTS, SHARED_PARTS};
use super::Warnings;
use crate::catalogue::Resource;
use crate::field::Path;
use crate::untyped::items;

/// Warns if an object's kind has no effect in Skiff. Also warns about each of the object's fields
/// that has no effect.
pub(super) fn check_built_in_object(kind: &Resource, object: &Value, warnings: &mut Warnings) {
    if kind.inert {
        let name = format!("{} {}", kind.api_version(), kind.kind);
        warnings.add(format!("nothing acts on {name}: the object is stored and has no effect"));
    }
    warn_about_ignored_fields(kind.kind, object, None, warnings);
}

/// Warns about fields without effect in a custom resource of the Gateway API. Other custom
/// resources are not checked.
pub(super) fn check_custom_resource(object: &Value, warnings: &mut Warnings) {
    let kind = object["kind"].as_str().unwrap_or_default();
    let group_and_version =
        object["apiVersion"].as_str().and_then(|api_version| api_version.split_once('/'));
    if group_and_version.is_some_and(|(group, _)| group == crate::gateway::GROUP)
        && GATEWAY_KINDS.contains(&kind)
    {
        warn_about_ignored_fields(kind, object, None, warnings);
    }
}

/// Warns about fields without effect in a pod's ephemeral containers.
pub(super) fn check_ephemeral_containers(pod: &Value, warnings: &mut Warnings) {
    for_each_value_at(pod, "spec.ephemeralContainers[]", None, &mut |container, path| {
        warn_about_ignored_fields("container", container, Some(path), warnings);
    });
}

/// Warns about each field in `value` that Skiff stores but ignores. Then does the same for nested
/// structures, such as the containers of a pod. `place` says what `value` is: the name of a kind,
/// or of a nested structure such as `container`.
fn warn_about_ignored_fields(
    place: &str,
    value: &Value,
    path: Option<&Path<'_>>,
    warnings: &mut Warnings,
) {
    for (_, fields, outcome) in
        FIELDS_WITHOUT_EFFECT.iter().filter(|(places, ..)| places.contains(&place))
    {
        for field in *fields {
            let (field, required_value) = split_path_and_value(field);
            for_each_value_at(value, field, path, &mut |field_value, path| {
                let value_suffix = match (required_value, field_value) {
                    (None, field_value) if field_value != "" => String::new(),
                    (Some(required), Value::String(text)) if text == required => {
                        format!("={required}")
                    }
                    (Some(required), Value::Bool(flag)) if required.parse() == Ok(*flag) => {
                        format!("={required}")
                    }
                    _ => return,
                };
                warnings.add(format!("nothing acts on {path}{value_suffix}: {outcome}"));
            });
        }
    }
    for (part, _, field) in SHARED_PARTS.iter().filter(|(_, within, _)| within.contains(&place)) {
        for_each_value_at(value, field, path, &mut |part_value, path| {
            warn_about_ignored_fields(part, part_value, Some(path), warnings)
        });
    }
    for (variant, _, pointer, name) in KIND_VARIANTS.iter().filter(|(_, kind, ..)| *kind == place) {
        if value.pointer(pointer).is_some_and(|actual| actual == name) {
            warn_about_ignored_fields(variant, value, path, warnings);
        }
    }
}

/// Splits an entry such as `spec.hostUsers: false` into the field path and the optional value.
fn split_path_and_value(field: &str) -> (&str, Option<&str>) {
    match field.split_once(':') {
        Some((path, value)) => (path, Some(value.trim_start())),
        None => (field, None),
    }
}

/// Splits a field path into its first name, the text in the brackets after that name, and the
/// remaining path. For example, `volumes[].nfs` gives `("volumes", Some(""), "nfs")`.
fn split_first_path_step(field: &str) -> (&str, Option<&str>, &str) {
    let name_end = field.find(['.', '[']).unwrap_or(field.len());
    let (name, after_name) = field.split_at(name_end);
    match after_name.strip_prefix('[').and_then(|text| text.split_once(']')) {
        Some((key, after_brackets)) => (name, Some(key), after_brackets.trim_start_matches('.')),
        None => (name, None, after_name.trim_start_matches('.')),
    }
}

/// Calls `on_match` for each value that the field path `field` matches in `value`. The callback
/// gets the value and its exact path. `path` is the path of `value` itself, or `None` for a whole
/// object.
pub(super) fn for_each_value_at(
    value: &Value,
    field: &str,
    path: Option<&Path<'_>>,
    on_match: &mut dyn FnMut(&Value, &Path<'_>),
) {
    if value.is_null() {
        return;
    }
    if let ("", Some(path)) = (field, path) {
        return on_match(value, path);
    }
    let (name, key, remaining_path) = split_first_path_step(field);
    let value = &value[name];
    let path = path.map_or(Path::root(name), |path| path.child(name));
    match key {
        None => for_each_value_at(value, remaining_path, Some(&path), on_match),
        Some("") => {
            for (index, item) in items(value).iter().enumerate() {
                for_each_value_at(item, remaining_path, Some(&path.index(index)), on_match);
            }
        }
        Some(pattern) => {
            for (key, value) in value.as_object().into_iter().flatten() {
                let is_match = match pattern.strip_suffix('*') {
                    Some(prefix) => key.starts_with(prefix),
                    None => key == pattern,
                };
                if is_match {
                    for_each_value_at(value, remaining_path, Some(&path.key(key)), on_match);
                }
            }
        }
    }
}
