//! Warnings about kinds and fields that Skiff stores and does not obey.
//!
//! [`list`] has the fields; the catalogue marks whole kinds as `inert`. A field is a dotted
//! path in which `[]` stands for each item and `[key]` for an entry of a map. With `: value`
//! behind it, only that value counts. A key may end in `*`.

mod list;
#[cfg(test)]
mod tests;

use serde_json::Value;

use self::list::{FIELDS, GATEWAY_KINDS, OBEYED_KEYS, PARTS, VARIANTS};
use super::Warnings;
use crate::catalogue::Resource;
use crate::field::Path;
use crate::untyped::items;

/// Warns about everything in an object that has no effect.
pub(super) fn warn(kind: &Resource, object: &Value, warnings: &mut Warnings) {
    if kind.inert {
        let name = format!("{} {}", kind.api_version(), kind.kind);
        warnings.add(format!("nothing acts on {name}: the object is stored and has no effect"));
    }
    visit(kind.kind, object, None, warnings);
}

/// Warns about a custom object, if its kind is one of the Gateway API.
pub(super) fn custom(object: &Value, warnings: &mut Warnings) {
    let kind = object["kind"].as_str().unwrap_or_default();
    let version = object["apiVersion"].as_str().and_then(|it| it.split_once('/'));
    if version.is_some_and(|(group, _)| group == crate::gateway::GROUP)
        && GATEWAY_KINDS.contains(&kind)
    {
        visit(kind, object, None, warnings);
    }
}

/// Warns about the ephemeral containers of a pod.
pub(super) fn ephemeral_containers(pod: &Value, warnings: &mut Warnings) {
    find(pod, "spec.ephemeralContainers[]", None, &mut |found, path| {
        visit("container", found, Some(path), warnings);
    });
}

/// Warns about the fields of a kind or a part, and then about the parts within it.
fn visit(place: &str, value: &Value, path: Option<&Path<'_>>, warnings: &mut Warnings) {
    for (_, fields, outcome) in FIELDS.iter().filter(|(places, ..)| places.contains(&place)) {
        for field in *fields {
            let (field, only) = split_value(field);
            find(value, field, path, &mut |found, path| {
                let shown = match (only, found) {
                    (None, found) if found != "" => String::new(),
                    (Some(only), Value::String(text)) if text == only => format!("={only}"),
                    (Some(only), Value::Bool(flag)) if only.parse() == Ok(*flag) => {
                        format!("={only}")
                    }
                    _ => return,
                };
                warnings.add(format!("nothing acts on {path}{shown}: {outcome}"));
            });
        }
    }
    for (part, _, field) in PARTS.iter().filter(|(_, within, _)| within.contains(&place)) {
        find(value, field, path, &mut |found, path| visit(part, found, Some(path), warnings));
    }
    for (variant, _, pointer, name) in VARIANTS.iter().filter(|(_, kind, ..)| *kind == place) {
        if value.pointer(pointer).is_some_and(|found| found == name) {
            visit(variant, value, path, warnings);
        }
    }
}

fn split_value(field: &str) -> (&str, Option<&str>) {
    field.split_once(':').map_or((field, None), |(field, value)| (field, Some(value.trim_start())))
}

/// The first name of a field, the text in its brackets, and the rest.
fn split_step(field: &str) -> (&str, Option<&str>, &str) {
    let (name, rest) = field.split_at(field.find(['.', '[']).unwrap_or(field.len()));
    let brackets = rest.strip_prefix('[').and_then(|rest| rest.split_once(']'));
    let (key, rest) = brackets.map_or((None, rest), |(key, rest)| (Some(key), rest));
    (name, key, rest.trim_start_matches('.'))
}

/// Calls `found` with each value of a field and its path.
pub(super) fn find(
    value: &Value,
    field: &str,
    path: Option<&Path<'_>>,
    found: &mut dyn FnMut(&Value, &Path<'_>),
) {
    if value.is_null() {
        return;
    }
    if let ("", Some(path)) = (field, path) {
        return found(value, path);
    }
    let (name, key, rest) = split_step(field);
    let value = &value[name];
    let path = path.map_or(Path::root(name), |path| path.child(name));
    match key {
        None => find(value, rest, Some(&path), found),
        Some("") => {
            for (index, item) in items(value).iter().enumerate() {
                find(item, rest, Some(&path.index(index)), found);
            }
        }
        Some(wanted) => {
            for (key, value) in value.as_object().into_iter().flatten() {
                let covers =
                    |start: &str| key.starts_with(start) && !OBEYED_KEYS.contains(&key.as_str());
                if wanted.strip_suffix('*').map_or(key == wanted, covers) {
                    find(value, rest, Some(&path.key(key)), found);
                }
            }
        }
    }
}
