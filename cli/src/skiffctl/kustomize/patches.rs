//! Patches of a kustomization: strategic merges and lists of operations.

use std::path::Path;

use anyhow::{Context, bail};
use serde_json::{Value, json};
use skiff_api::catalogue;
use skiff_api::patch::{apply_json, apply_merge, apply_strategic};
use skiff_api::selector::LabelSelector;
use skiff_api::untyped::items;

use super::super::manifest;
use super::references::{find, names, namespaces};
use super::{file_in, text};

/// Applies a list of patches.
pub(super) fn run(
    directory: &Path,
    entries: &Value,
    objects: &mut Vec<Value>,
) -> anyhow::Result<()> {
    for entry in items(entries) {
        // An entry of `patchesStrategicMerge` is a patch or its path.
        let entry = match entry.as_str() {
            Some(text) if text.contains('\n') => &json!({"patch": text}),
            Some(path) => &json!({"path": path}),
            None => entry,
        };
        let (content, shown) = match entry["path"].as_str() {
            Some(path) => {
                let read = manifest::read(&file_in(directory, path)?);
                (read.with_context(|| format!("patch {path}"))?, path.to_owned())
            }
            None => (text(&entry["patch"]), "patch".to_owned()),
        };
        for patch in skiff_yaml::read_all_as_kustomize(&content).with_context(|| shown.clone())? {
            apply(&patch, &entry["target"], objects).with_context(|| shown.clone())?;
        }
    }
    Ok(())
}

fn apply(patch: &Value, target: &Value, objects: &mut Vec<Value>) -> anyhow::Result<()> {
    if target.is_null() && !patch.is_object() {
        bail!("a list of operations needs a target");
    }
    let places = if target.is_null() {
        let (kind, name) = (text(&patch["kind"]), text(&patch["metadata"]["name"]));
        let missing =
            || format!("no object matches the patch for {kind} {name:?} and its namespace");
        vec![find(objects, patch).with_context(missing)?]
    } else {
        select(target, objects)?
    };
    for place in places.into_iter().rev() {
        if patch["$patch"] == "delete" {
            objects.remove(place);
        } else {
            merge(&mut objects[place], patch)?;
        }
    }
    Ok(())
}

/// Finds the objects that fulfil every field of a target.
fn select(target: &Value, objects: &[Value]) -> anyhow::Result<Vec<usize>> {
    let mut places: Vec<usize> = (0..objects.len()).collect();
    for (field, wanted) in target.as_object().context("the target is not a mapping")? {
        if wanted.is_null() || wanted == "" {
            continue;
        }
        let wanted =
            wanted.as_str().with_context(|| format!("the target's {field} is not text"))?;
        let mut kept = Vec::new();
        for place in places {
            if fulfils(&objects[place], field, wanted)? {
                kept.push(place);
            }
        }
        places = kept;
    }
    Ok(places)
}

fn fulfils(object: &Value, field: &str, wanted: &str) -> anyhow::Result<bool> {
    let api_version = text(&object["apiVersion"]);
    let (group, version) = api_version.split_once('/').unwrap_or(("", &api_version));
    let selects = |map: &str| {
        Ok(LabelSelector::parse(wanted)?.matches(|key| object["metadata"][map][key].as_str()))
    };
    match field {
        "group" => matches(wanted, &[group]),
        "version" => matches(wanted, &[version]),
        "kind" => matches(wanted, &[&text(&object["kind"])]),
        "name" => matches(wanted, &names(object).each_ref().map(String::as_str)),
        "namespace" => matches(wanted, &namespaces(object)),
        "labelSelector" => selects("labels"),
        "annotationSelector" => selects("annotations"),
        _ => bail!("a target has no field {field}"),
    }
}

/// Whether a regular expression of `|`, `.` and `*` matches one of the texts as a whole.
fn matches(pattern: &str, texts: &[&str]) -> anyhow::Result<bool> {
    fn whole(pattern: &[u8], text: &[u8]) -> bool {
        let starts =
            |wanted: u8| text.first().is_some_and(|first| [*first, b'.'].contains(&wanted));
        match *pattern {
            [] => text.is_empty(),
            [one, b'*', ..] => {
                whole(&pattern[2..], text) || starts(one) && whole(pattern, &text[1..])
            }
            [one, ..] => starts(one) && whole(&pattern[1..], &text[1..]),
        }
    }
    let mut found = false;
    for choice in pattern.split('|') {
        let choice = choice.trim_start_matches('^').trim_end_matches('$');
        if choice.starts_with('*') || choice.contains(|c| r"\+?()[]{}^$".contains(c)) {
            bail!("the pattern {pattern:?} is not supported; {}", super::fields::WAY_OUT);
        }
        found |= texts.iter().any(|text| whole(choice.as_bytes(), text.as_bytes()));
    }
    Ok(found)
}

fn merge(object: &mut Value, patch: &Value) -> anyhow::Result<()> {
    if patch.is_array() {
        return Ok(apply_json(object, patch)?);
    }
    // The object keeps its identity; that of the patch may be older, or a placeholder.
    let mut patch = patch.clone();
    let fields = patch.as_object_mut().context("the patch is neither a mapping nor a list")?;
    fields.retain(|field, _| field != "apiVersion" && field != "kind");
    if let Some(metadata) = patch.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("name");
        metadata.remove("namespace");
    }
    let api_version = text(&object["apiVersion"]);
    let (group, version) = api_version.split_once('/').unwrap_or(("", &api_version));
    let shape = catalogue::find_kind(group, version, &text(&object["kind"]))
        .and_then(|resource| resource.behaviour.shape());
    match shape {
        Some(shape) => apply_strategic(object, &patch, shape)?,
        None => apply_merge(object, &patch),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_may_be_patterns() {
        let cases = [
            ("web", "web", true),
            ("web", "web-1", false),
            ("web.*", "web-1", true),
            (".*-1", "web-1", true),
            ("^w.*1$", "web-1", true),
            ("web|db", "db", true),
            (".*-1", "a-1-1", true),
            (".*x", "web", false),
        ];
        for (pattern, name, expected) in cases {
            assert_eq!(matches(pattern, &[name]).unwrap(), expected, "{pattern} {name}");
        }
        assert!(matches("web-[12]", &["web-1"]).is_err());
    }
}
