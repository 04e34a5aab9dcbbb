//! Patches of a kustomization: strategic merges and lists of operations.
//!
//! Unlike in kubectl, a patch with a target needs no kind or name, and its `null` removes a label
//! or annotation.

use std::path::Path;

use anyhow::{Context, bail};
use regex::Regex;
use serde_json::{Value, json};
use skiff_api::catalogue::Outline;
use skiff_api::patch::apply_json;
use skiff_api::selector::LabelSelector;
use skiff_api::untyped::{Place as _, items, text};

use super::merge::merge;
use super::resource::{Resource, find, group_and_version, quote_annotations};
use super::{file_in, given};
use crate::skiffctl::shared::manifest;
use crate::skiffctl::shared::origin::{Source, explain_text};

/// Applies the patches in a field of a kustomization.
pub(super) fn run(
    directory: &Path,
    kustomization: &Value,
    field: &str,
    resources: &mut Vec<Resource>,
) -> anyhow::Result<()> {
    for entry in items(&kustomization[field]) {
        // An entry of `patchesStrategicMerge` is a patch or its path.
        let entry = match entry.as_str() {
            Some(text) if text.contains(['\n', '{']) => &json!({"patch": text}),
            Some(path) => &json!({"path": path}),
            None => entry,
        };
        let shown = || given(&entry["path"]).unwrap_or(field).to_owned();
        let content = content(directory, entry, field).with_context(shown)?;
        let explain = |error| explain_text(&content, error).context(shown());
        // The lines of an inline patch count from its own beginning.
        let name = match given(&entry["path"]) {
            Some(path) => directory.join(path).display().to_string(),
            None => format!("an inline patch in {}", directory.display()),
        };
        let source = Source::of_kustomize(&name, &content);
        for (index, patch) in parse(&content, entry).map_err(explain)?.into_iter().enumerate() {
            for place in targets(&patch, &entry["target"], resources).map_err(explain)? {
                resources[place].origin.add_patch(source.origin(index, 0));
                // References do not follow a name that `patchesJson6902` sets.
                if patch.is_array() && field == "patches" {
                    resources[place].remember();
                }
                apply(&mut resources[place].object, &patch).with_context(shown)?;
            }
            resources.retain(|resource| !resource.object.is_null());
        }
    }
    Ok(())
}

/// Compiles a regular expression that has to match a whole text.
pub(super) fn pattern(wanted: &str) -> anyhow::Result<Regex> {
    let whole = format!("^(?:{wanted})$");
    Regex::new(&whole)
        // In Go, braces without a count are text, as in the placeholder `{{image}}`.
        .or_else(|_| Regex::new(&whole.replace('{', r"\{")))
        .with_context(|| format!("{wanted:?} is not a regular expression"))
}

fn content(directory: &Path, entry: &Value, field: &str) -> anyhow::Result<String> {
    Ok(match (given(&entry["path"]), given(&entry["patch"])) {
        (Some(path), None) => manifest::read(&file_in(directory, path)?)?,
        (None, Some(patch)) if field == "patches" => patch.trim_end().to_owned(),
        (None, Some(patch)) => patch.to_owned(),
        _ => bail!("an entry takes either path or patch"),
    })
}

fn parse(content: &str, entry: &Value) -> anyhow::Result<Vec<Value>> {
    let mut patches = skiff_yaml::read_all_as_kustomize(content)?;
    // With a target, a blank `labels:` or `annotations:` deletes nothing.
    if !entry["target"].is_null()
        && let [patch] = &mut patches[..]
        && let Some(Value::Object(metadata)) = patch.get_mut("metadata")
    {
        metadata
            .retain(|key, value| !(value.is_null() && (key == "labels" || key == "annotations")));
    }
    match &patches[..] {
        // In operations, `yes` is a boolean.
        [Value::Array(_)] => Ok(vec![skiff_yaml::read(content)?]),
        [one] if one["op"].is_string() && one["kind"].is_null() => {
            bail!("operations have to be a list; put a dash before op")
        }
        [list] if list["kind"] == "List" => Ok(items(&list["items"]).to_vec()),
        [_, _, ..] if !entry["target"].is_null() => {
            bail!("a target takes one patch; give each an entry")
        }
        _ => Ok(patches),
    }
}

/// Finds the resources that fulfil every field of a target, or the one that the patch names.
fn targets(patch: &Value, target: &Value, resources: &[Resource]) -> anyhow::Result<Vec<usize>> {
    let Some(target) = target.as_object() else {
        if !patch.is_object() {
            bail!("a list of operations needs a target");
        }
        let kind = text(&patch["kind"]);
        let name = text(&patch["metadata"]["name"]);
        let missing =
            || format!("no object matches the patch for {kind} {name:?} and its namespace");
        return Ok(vec![find(resources, patch)?.with_context(missing)?]);
    };
    let mut places: Vec<usize> = (0..resources.len()).collect();
    for (field, wanted) in target {
        let Some(wanted) = given(wanted) else { continue };
        if field.ends_with("Selector") {
            let selector = LabelSelector::parse(wanted)?;
            let map = field.replace("Selector", "s");
            places.retain(|place| {
                let pairs = &resources[*place].object["metadata"][&map];
                selector.matches(|key| pairs[key].as_str())
            });
        } else {
            let wanted = pattern(wanted)?;
            places.retain(|place| fulfils(&resources[*place], field, &wanted));
        }
    }
    Ok(places)
}

fn fulfils(resource: &Resource, field: &str, wanted: &Regex) -> bool {
    let (group, version) = group_and_version(&resource.object);
    [resource.id(), resource.original()].iter().any(|id| {
        wanted.is_match(match field {
            "group" => group,
            "version" => version,
            "name" => &id.name,
            "namespace" => &id.namespace,
            _ => text(&resource.object["kind"]),
        })
    })
}

/// Patches an object. A deleted one becomes `null`.
fn apply(object: &mut Value, patch: &Value) -> anyhow::Result<()> {
    if patch.is_array() {
        // Kustomize keeps its notes in annotations, so operations can count on that mapping.
        if object["metadata"]["annotations"].is_null() {
            object.put(&["metadata", "annotations"], json!({}));
        }
        apply_json(object, patch)?;
        quote_annotations(object);
        return Ok(());
    }
    if !patch.is_object() {
        bail!("the patch is neither a mapping nor a list");
    }
    // The object keeps its identity; that of the patch may be older, or a placeholder.
    let mut patch = patch.clone();
    for field in ["apiVersion", "kind"] {
        patch.put(&[field], object[field].clone());
    }
    for field in ["name", "namespace"] {
        patch.put(&["metadata", field], object["metadata"][field].clone());
    }
    let (group, version) = group_and_version(object);
    let shape = Outline::find_kind(group, version, text(&object["kind"])).and_then(Outline::shape);
    *object = merge(object.take(), &patch, shape)?;
    Ok(())
}
