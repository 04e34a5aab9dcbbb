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

use super::merge::strategic_merge;
use super::resource::{Resource, find_resource_index, group_and_version, quote_annotations};
use super::{non_empty_string, resolve_file_inside};
use crate::skiffctl::shared::manifest;
use crate::skiffctl::shared::origin::{Source, explain_with_text_mistake};

/// Applies the patches in a field of a kustomization.
pub(super) fn apply_patches(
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
        let entry_name = || non_empty_string(&entry["path"]).unwrap_or(field).to_owned();
        let content = read_patch_text(directory, entry, field).with_context(entry_name)?;
        let explain = |error| explain_with_text_mistake(&content, error).context(entry_name());
        // The lines of an inline patch count from its own beginning.
        let name = match non_empty_string(&entry["path"]) {
            Some(path) => directory.join(path).display().to_string(),
            None => format!("an inline patch in {}", directory.display()),
        };
        let source = Source::for_kustomization(&name, &content);
        for (index, patch) in
            parse_patches(&content, entry).map_err(explain)?.into_iter().enumerate()
        {
            for target_index in
                find_patch_targets(&patch, &entry["target"], resources).map_err(explain)?
            {
                resources[target_index].origin.add_patch(source.origin(index, 0));
                // References do not follow a name that `patchesJson6902` sets.
                if patch.is_array() && field == "patches" {
                    resources[target_index].record_current_id();
                }
                apply_patch(&mut resources[target_index].object, &patch)
                    .with_context(entry_name)?;
            }
            resources.retain(|resource| !resource.object.is_null());
        }
    }
    Ok(())
}

/// Compiles a regular expression that has to match a whole text.
pub(super) fn compile_anchored_regex(expression: &str) -> anyhow::Result<Regex> {
    let anchored = format!("^(?:{expression})$");
    Regex::new(&anchored)
        // In Go, braces without a count are text, as in the placeholder `{{image}}`.
        .or_else(|_| Regex::new(&anchored.replace('{', r"\{")))
        .with_context(|| format!("{expression:?} is not a regular expression"))
}

fn read_patch_text(directory: &Path, entry: &Value, field: &str) -> anyhow::Result<String> {
    Ok(match (non_empty_string(&entry["path"]), non_empty_string(&entry["patch"])) {
        (Some(path), None) => manifest::read(&resolve_file_inside(directory, path)?)?,
        (None, Some(patch)) if field == "patches" => patch.trim_end().to_owned(),
        (None, Some(patch)) => patch.to_owned(),
        _ => bail!("an entry takes either path or patch"),
    })
}

fn parse_patches(content: &str, entry: &Value) -> anyhow::Result<Vec<Value>> {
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
        [operation] if operation["op"].is_string() && operation["kind"].is_null() => {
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
fn find_patch_targets(
    patch: &Value,
    target: &Value,
    resources: &[Resource],
) -> anyhow::Result<Vec<usize>> {
    let Some(target) = target.as_object() else {
        if !patch.is_object() {
            bail!("a list of operations needs a target");
        }
        let kind = text(&patch["kind"]);
        let name = text(&patch["metadata"]["name"]);
        let no_match_message =
            || format!("no object matches the patch for {kind} {name:?} and its namespace");
        return Ok(vec![find_resource_index(resources, patch)?.with_context(no_match_message)?]);
    };
    let mut indexes: Vec<usize> = (0..resources.len()).collect();
    for (field, wanted) in target {
        let Some(wanted) = non_empty_string(wanted) else { continue };
        if field.ends_with("Selector") {
            let selector = LabelSelector::parse(wanted)?;
            let metadata_field = field.replace("Selector", "s");
            indexes.retain(|index| {
                let pairs = &resources[*index].object["metadata"][&metadata_field];
                selector.matches(|key| pairs[key].as_str())
            });
        } else {
            let wanted = compile_anchored_regex(wanted)?;
            indexes.retain(|index| matches_target_field(&resources[*index], field, &wanted));
        }
    }
    Ok(indexes)
}

fn matches_target_field(resource: &Resource, field: &str, wanted: &Regex) -> bool {
    let (group, version) = group_and_version(&resource.object);
    [resource.id(), resource.original_id()].iter().any(|id| {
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
fn apply_patch(object: &mut Value, patch: &Value) -> anyhow::Result<()> {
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
    *object = strategic_merge(object.take(), &patch, shape)?;
    Ok(())
}
