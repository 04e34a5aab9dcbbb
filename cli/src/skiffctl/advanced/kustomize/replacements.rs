//! Applies the `replacements` of a kustomization. A replacement copies a field of one object into
//! fields of other objects.
//!
//! Replacements run last in their kustomization, so the objects already have their name prefixes
//! and their namespace. However, the content hash is not yet appended to the names of generated
//! ConfigMaps and Secrets.
//!
//! Unlike in kubectl, a replacement can write to a field whose value is `null`. It also refuses to
//! replace a scalar, such as a string, with a list or a mapping.

use std::path::Path;

use anyhow::{Context, bail, ensure};
use regex::Regex;
use serde_json::{Value, json};
use skiff_api::selector::LabelSelector;
use skiff_api::untyped::{items, text};

use super::resource::{Resource, group_and_version, is_missing_or_empty};
use super::{fields, non_empty_string, resolve_file_inside};
use crate::skiffctl::shared::manifest;

const DEFAULT_FIELD_PATH: &str = "metadata.name";

/// Applies one entry of `replacements`. The entry is either a single replacement or the path of a
/// file with replacements.
pub(super) fn apply_entry(
    directory: &Path,
    entry: &Value,
    resources: &mut [Resource],
) -> anyhow::Result<()> {
    let Some(path) = non_empty_string(&entry["path"]) else {
        return apply_replacement(entry, resources);
    };
    ensure!(
        entry["source"].is_null() && entry["targets"].is_null(),
        "a replacement with path cannot also have source or targets"
    );
    let content = skiff_text::yaml::read(&manifest::read(&resolve_file_inside(directory, path)?)?)?;
    let list = if content.is_array() { content } else { json!([content]) };
    // Validate the list as if it were the `replacements` field of a kustomization. The real file
    // has no such field, so line numbers in errors would be wrong. Pass an empty text as the file's
    // content to leave the line numbers out.
    fields::check_kustomization(&json!({"replacements": list}), "")?;
    items(&list).iter().try_for_each(|replacement| apply_replacement(replacement, resources))
}

fn apply_replacement(replacement: &Value, resources: &mut [Resource]) -> anyhow::Result<()> {
    let value = match (&replacement["source"], &replacement["sourceValue"]) {
        (source @ Value::Object(_), Value::Null) => {
            read_source_value(source, resources).with_context(|| format!("source {source}"))?
        }
        (Value::Null, value @ Value::String(_)) => value.clone(),
        _ => bail!(
            "in the kustomization's `replacements` list, a replacement needs either source or \
             sourceValue, but not both"
        ),
    };
    let default_paths = [json!(DEFAULT_FIELD_PATH)];
    for target in replacement["targets"].as_array().context(
        "in the kustomization's `replacements` list, a replacement needs targets, which \
         list the fields to write",
    )? {
        ensure!(
            target["select"].is_object(),
            "each target of a replacement needs select, which chooses the objects"
        );
        let paths = items(&target["fieldPaths"]);
        let paths = if paths.is_empty() { &default_paths[..] } else { paths };
        for resource in resources.iter_mut() {
            if is_selected_by_target(resource, target)? {
                let id = resource.id();
                for path in paths.iter().map(text) {
                    write_target_fields(&mut resource.object, path, &value, &target["options"])
                        .with_context(|| format!("{path} of {} {}", id.kind, id.name))?;
                }
            }
        }
    }
    Ok(())
}

/// Returns whether the resource matches the selector's group, version, kind, name and namespace. If
/// a kustomization has renamed or moved the resource, its old name and namespace also count.
/// Returns `None` if the selector sets none of these fields.
fn matches_identity(resource: &Resource, selector: &Value) -> Option<bool> {
    let wanted = ["group", "version", "kind", "name", "namespace"]
        .map(|key| non_empty_string(&selector[key]));
    let (group, version) = group_and_version(&resource.object);
    let is_match = resource.any_id_matches(|id| {
        let identity = [group, version, id.kind.as_str(), id.name.as_str(), id.namespace.as_str()];
        let mut pairs = wanted.iter().zip(identity);
        pairs.all(|(wanted, actual)| wanted.is_none_or(|wanted| wanted == actual))
    });
    wanted.iter().any(Option::is_some).then_some(is_match)
}

/// Returns whether the resource's current labels and annotations match the selector. Returns `None`
/// if the selector has neither `labelSelector` nor `annotationSelector`.
fn matches_labels_and_annotations(
    resource: &Resource,
    selector: &Value,
) -> anyhow::Result<Option<bool>> {
    let mut is_match = None;
    for (field, metadata_field) in
        [("labelSelector", "labels"), ("annotationSelector", "annotations")]
    {
        if let Some(wanted) = non_empty_string(&selector[field]) {
            let pairs = &resource.object["metadata"][metadata_field];
            *is_match.get_or_insert(true) &=
                LabelSelector::parse(wanted)?.matches(|key| pairs[key].as_str());
        }
    }
    Ok(is_match)
}

/// Returns whether `target` selects the resource. `target` is an item of `replacements[].targets`
/// in a kustomization, and has selectors in its fields `select` and `reject`.
///
/// Each selector makes two checks. The first covers the group, version, kind, name and namespace.
/// The second covers the labels and annotations. The resource must pass both checks of `select`. It
/// is excluded if it matches either check of a `reject` selector.
fn is_selected_by_target(resource: &Resource, target: &Value) -> anyhow::Result<bool> {
    let match_criteria = |selector: &Value| {
        anyhow::Ok([
            matches_identity(resource, selector),
            matches_labels_and_annotations(resource, selector)?,
        ])
    };
    for reject in items(&target["reject"]) {
        if match_criteria(reject)?.contains(&Some(true)) {
            return Ok(false);
        }
    }
    Ok(!match_criteria(&target["select"])?.contains(&Some(false)))
}

fn read_source_value(source: &Value, resources: &[Resource]) -> anyhow::Result<Value> {
    let matching: Vec<_> = resources
        .iter()
        .filter(|resource| matches_identity(resource, source) != Some(false))
        .collect();
    ensure!(
        matching.len() == 1,
        "{} objects fit the source of the replacement; specify exactly one object in the \
         kustomization's field `replacements[].source`",
        matching.len()
    );
    let mut value = &matching[0].object;
    for segment in
        split_field_path(non_empty_string(&source["fieldPath"]).unwrap_or(DEFAULT_FIELD_PATH))
    {
        let next = match (value, parse_list_filter(&segment)) {
            (Value::Array(list), Some((key, wanted))) => list
                .iter()
                .find(|item| list_item_field_as_text(item, key).as_deref() == Some(wanted)),
            (Value::Array(list), None) if segment == "-" => list.last(),
            (Value::Array(list), None) => {
                segment.parse().ok().and_then(|index: usize| list.get(index))
            }
            _ => value.get(&segment),
        };
        value = next.unwrap_or(&Value::Null);
    }
    ensure!(
        !is_missing_or_empty(value) && *value != json!([]),
        "the source field of the replacement is missing or empty"
    );
    let Some((parts, index)) = split_at_delimiter(value, &source["options"])? else {
        return Ok(value.clone());
    };
    let part = usize::try_from(index).ok().and_then(|position| parts.get(position));
    Ok(part
        .with_context(|| {
            format!(
                "after splitting at the delimiter, the value has no part with the index {index}"
            )
        })?
        .as_str()
        .into())
}

fn write_target_fields(
    object: &mut Value,
    path: &str,
    value: &Value,
    options: &Value,
) -> anyhow::Result<()> {
    let mut fields = vec![object];
    for segment in split_field_path(path) {
        for parent in std::mem::take(&mut fields) {
            fields.extend(follow_field_path_segment(parent, &segment, options["create"] == true)?);
        }
    }
    ensure!(
        !fields.is_empty(),
        "the target field is missing; in `replacements[].targets`, correct the path in \
         `fieldPaths`, or set options.create"
    );
    let is_label_or_annotation =
        path.contains("metadata.labels.") || path.contains("metadata.annotations.");
    for field in fields {
        let parts = split_at_delimiter(field, options)?;
        // In two cases, copy the new value into the field without converting it. In the first, the
        // field contains a list or a mapping. In the second, the field is `null` and the new value
        // is a list or a mapping. Neither case applies if the options set a delimiter.
        let is_replaced_whole = parts.is_none()
            && (scalar_as_text(field).is_none()
                || field.is_null() && scalar_as_text(value).is_none());
        if is_replaced_whole {
            *field = value.clone();
            continue;
        }
        let mut new =
            scalar_as_text(value).context("a list or mapping cannot replace a single value")?;
        if let Some((mut parts, index)) = parts {
            match usize::try_from(index) {
                Err(_) => parts.insert(0, new),
                Ok(position) if position < parts.len() => parts[position] = new,
                Ok(_) => parts.push(new),
            }
            new = parts.join(text(&options["delimiter"]));
        }
        // An existing field keeps its type. A new field becomes a number or a boolean if the text
        // looks like one, except in labels and annotations.
        *field = match (&*field, new.parse::<Value>()) {
            (Value::Null | Value::Number(_), Ok(typed @ Value::Number(_)))
            | (Value::Null | Value::Bool(_), Ok(typed @ Value::Bool(_)))
                if !is_label_or_annotation && new.trim() == new =>
            {
                typed
            }
            (Value::Null | Value::String(_), _) => new.into(),
            (old, _) => bail!(
                "the new value has another type than the field's current value {old}; put the \
                 current value in quotes, so that the field becomes a string and accepts any \
                 text"
            ),
        };
    }
    Ok(())
}

/// Follows one segment of a target's field path, and returns the matching children of `value`. If
/// `create` is set, a missing child is added.
fn follow_field_path_segment<'a>(
    value: &'a mut Value,
    segment: &str,
    create: bool,
) -> anyhow::Result<Vec<&'a mut Value>> {
    let list_filter = parse_list_filter(segment);
    let index = segment.parse::<usize>().ok();
    let is_list = list_filter.is_some() || index.is_some() || segment == "*";
    if create && value.is_null() {
        *value = if is_list { json!([]) } else { json!({}) };
    }
    Ok(match (value, list_filter, index) {
        (Value::Null, ..) => Vec::new(),
        (Value::Object(fields), ..) if !is_list => {
            if create {
                fields.entry(segment).or_insert(Value::Null);
            }
            fields.get_mut(segment).into_iter().collect()
        }
        (Value::Array(list), Some((key, wanted)), _) => {
            // The path segment `[KEY=VALUE]` selects items of a list. In the path of a field to
            // write, VALUE is a regular expression, so `[name=app]` also matches `app2`. In the
            // path of a field to read, VALUE must match exactly.
            let pattern = Regex::new(wanted)?;
            let is_match = |item: &Value| {
                list_item_field_as_text(item, key)
                    .is_some_and(|item_text| pattern.is_match(&item_text))
            };
            if create && !list.iter().any(is_match) {
                let wanted = wanted.parse::<i64>().map_or_else(|_| json!(wanted), Value::from);
                list.push(if key.is_empty() { wanted } else { json!({key: wanted}) });
            }
            list.iter_mut().filter(|item| is_match(item)).collect()
        }
        (Value::Array(list), _, Some(position)) => {
            if create && position == list.len() {
                list.push(Value::Null);
            }
            vec![
                list.get_mut(position)
                    .with_context(|| format!("the list has no item with the index {position}"))?,
            ]
        }
        (Value::Array(list), ..) if is_list => list.iter_mut().collect(),
        _ => bail!(
            "cannot follow the path segment {segment}, because the value before it is not a {}",
            if is_list { "list" } else { "mapping" }
        ),
    })
}

/// Splits a field path at its dots. Dots inside brackets or after a backslash do not split the
/// path.
fn split_field_path(path: &str) -> Vec<String> {
    let mut segments: Vec<String> = Vec::new();
    for part in path.trim_start_matches('.').split('.') {
        match segments.last_mut() {
            Some(last) if last.ends_with('\\') || last.starts_with('[') && !last.ends_with(']') => {
                *last = format!("{}.{part}", last.trim_end_matches('\\'));
            }
            _ => segments.push(part.to_owned()),
        }
    }
    for segment in segments.iter_mut().filter(|step| step.starts_with('[') && !step.contains('=')) {
        *segment = segment.trim_matches(['[', ']']).to_owned();
    }
    segments
}

/// Parses a path segment of the form `[KEY=VALUE]`, which filters a list. Returns the key and the
/// value, or `None` if the segment has another form.
fn parse_list_filter(segment: &str) -> Option<(&str, &str)> {
    segment.strip_prefix('[')?.strip_suffix(']')?.split_once('=')
}

/// Returns the field `key` of a list item as text, or the item itself if `key` is empty. To
/// evaluate the path segment `[KEY=VALUE]`, the caller compares this text with VALUE.
fn list_item_field_as_text(item: &Value, key: &str) -> Option<String> {
    scalar_as_text(if key.is_empty() { item } else { item.get(key)? })
}

/// Converts a scalar value to text. Returns `None` for a list or a mapping.
fn scalar_as_text(value: &Value) -> Option<String> {
    match value {
        Value::Array(_) | Value::Object(_) => None,
        Value::Null | Value::String(_) => Some(text(value).to_owned()),
        _ => Some(value.to_string()),
    }
}

/// Splits a value at the delimiter in `options`. Returns the parts and the index that `options`
/// selects, or `None` if `options` has no delimiter.
fn split_at_delimiter(
    value: &Value,
    options: &Value,
) -> anyhow::Result<Option<(Vec<String>, i64)>> {
    let Some(delimiter) = non_empty_string(&options["delimiter"]) else { return Ok(None) };
    let whole = scalar_as_text(value).context(
        "the replacement sets `options.delimiter`, but a delimiter cannot split a list or mapping",
    )?;
    let parts = whole.split(delimiter).map(str::to_owned).collect();
    Ok(Some((parts, options["index"].as_i64().unwrap_or(0))))
}
