//! Applies the patches of a kustomization. A patch is either a strategic merge patch or a list of
//! JSON patch operations.
//!
//! Unlike in kubectl, a patch with a target needs no kind or name. Also unlike in kubectl, a `null`
//! in such a patch removes a label or an annotation.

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
use crate::skiffctl::shared::origin::{ManifestText, add_yaml_hint_to_error};

/// Applies all patches that the kustomization lists in `field`, such as `patches`.
pub(super) fn apply_patches(
    directory: &Path,
    kustomization: &Value,
    field: &str,
    resources: &mut Vec<Resource>,
) -> anyhow::Result<()> {
    for entry in items(&kustomization[field]) {
        // An entry of `patchesStrategicMerge` is a string, which contains either the patch itself
        // or the path of a patch file.
        let entry = match entry.as_str() {
            Some(text) if text.contains(['\n', '{']) => &json!({"patch": text}),
            Some(path) => &json!({"path": path}),
            None => entry,
        };
        let entry_name = || non_empty_string(&entry["path"]).unwrap_or(field).to_owned();
        let content = read_patch_text(directory, entry, field).with_context(entry_name)?;
        let explain = |error| add_yaml_hint_to_error(&content, error).context(entry_name());
        // Give an inline patch its own source name. Its line numbers count from the start of the
        // patch, not from the start of the file.
        let name = match non_empty_string(&entry["path"]) {
            Some(path) => directory.join(path).display().to_string(),
            None => format!("an inline patch in {}", directory.display()),
        };
        let source = ManifestText::for_kustomization(&name, &content);
        for (index, patch) in
            parse_patches(&content, entry).map_err(explain)?.into_iter().enumerate()
        {
            for target_index in
                find_patch_targets(&patch, &entry["target"], resources).map_err(explain)?
            {
                resources[target_index].origin.add_patch(source.origin(index, 0));
                // A JSON patch may rename the object. Record the old name, so that references to it
                // in other objects can be updated later. Skip this step for `patchesJson6902`,
                // because Kustomize does not update the other objects in that case.
                if patch.is_array() && field == "patches" {
                    resources[target_index].remember_name_and_namespace();
                }
                apply_patch(&mut resources[target_index].object, &patch)
                    .with_context(entry_name)?;
            }
            resources.retain(|resource| !resource.object.is_null());
        }
    }
    Ok(())
}

/// Compiles a regular expression that must match the whole input.
pub(super) fn compile_anchored_regex(expression: &str) -> anyhow::Result<Regex> {
    let anchored = format!("^(?:{expression})$");
    Regex::new(&anchored)
        // Retry with escaped braces, because Go treats braces without a repetition count as literal
        // text. An example is the placeholder `{{image}}`.
        .or_else(|_| Regex::new(&anchored.replace('{', r"\{")))
        .with_context(|| format!("{expression:?} is not a valid regular expression"))
}

fn read_patch_text(directory: &Path, entry: &Value, field: &str) -> anyhow::Result<String> {
    Ok(match (non_empty_string(&entry["path"]), non_empty_string(&entry["patch"])) {
        (Some(path), None) => manifest::read(&resolve_file_inside(directory, path)?)?,
        (None, Some(patch)) if field == "patches" => patch.trim_end().to_owned(),
        (None, Some(patch)) => patch.to_owned(),
        _ => bail!("each entry in a list of patches needs either path or patch, but not both"),
    })
}

fn parse_patches(content: &str, entry: &Value) -> anyhow::Result<Vec<Value>> {
    let mut patches = skiff_text::yaml::read_all_as_kustomize(content)?;
    // If the patch has a target, `labels:` or `annotations:` without a value must not delete
    // anything, so drop these keys from the patch.
    if !entry["target"].is_null()
        && let [patch] = &mut patches[..]
        && let Some(Value::Object(metadata)) = patch.get_mut("metadata")
    {
        metadata
            .retain(|key, value| !(value.is_null() && (key == "labels" || key == "annotations")));
    }
    match &patches[..] {
        // Parse a list of JSON patch operations again with the usual YAML rules, because Kustomize
        // reads `yes` as a boolean there.
        [Value::Array(_)] => Ok(vec![skiff_text::yaml::read(content)?]),
        [operation] if operation["op"].is_string() && operation["kind"].is_null() => {
            bail!("JSON patch operations have to be a list; put a dash before op")
        }
        [list] if list["kind"] == "List" => Ok(items(&list["items"]).to_vec()),
        [_, _, ..] if !entry["target"].is_null() => {
            bail!(
                "in the kustomization's list of patches, an entry with a target can contain \
                 only one patch; give each patch its own entry"
            )
        }
        _ => Ok(patches),
    }
}

/// Returns the indexes of the resources that match every field of `target`. Without a target,
/// returns the index of the resource that has the patch's kind, name and namespace.
fn find_patch_targets(
    patch: &Value,
    target: &Value,
    resources: &[Resource],
) -> anyhow::Result<Vec<usize>> {
    let Some(target) = target.as_object() else {
        if !patch.is_object() {
            bail!(
                "a list of JSON patch operations needs a target that selects the objects to patch"
            );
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

/// Applies one patch to an object. If the patch deletes the object, the object becomes `null`.
fn apply_patch(object: &mut Value, patch: &Value) -> anyhow::Result<()> {
    if patch.is_array() {
        // Kustomize stores its internal data in annotations, so existing patches may assume that
        // `metadata.annotations` exists. Add the mapping if it is missing.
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
    // A patch must not change the object's kind, name or namespace. But the name in the patch may
    // be a dummy value, or the name that the object had before it was renamed. So make a copy of
    // the patch, and set these fields to the object's current values.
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
