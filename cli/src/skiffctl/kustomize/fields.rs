//! Supported fields of a kustomization. All others are refused, at every depth.

use anyhow::bail;
use serde_json::{Value, json};

/// Advice for everything that is not supported.
pub(super) const WAY_OUT: &str =
    "build with the program `kustomize`, and apply its output with -f -";

/// Fields that take a number or a boolean.
const NOT_TEXT: &str = "count includeSelectors includeTemplates disableNameSuffixHash immutable";

/// Refuses a field that the build would not read, or would misread.
pub(super) fn check(kustomization: &Value) -> anyhow::Result<()> {
    check_below("", kustomization)
}

/// Fields of the mapping at a path; `None` if its keys are the user's.
fn supported(path: &str) -> Option<&'static str> {
    Some(match path {
        "" => {
            "apiVersion kind metadata resources bases components namespace namePrefix nameSuffix \
             labels commonLabels commonAnnotations images replicas patches patchesStrategicMerge \
             patchesJson6902 configMapGenerator secretGenerator generatorOptions"
        }
        "labels." => "pairs includeSelectors includeTemplates",
        "images." => "name newName newTag digest",
        "replicas." => "name count",
        "patches." | "patchesJson6902." => "path patch target",
        "patches.target." | "patchesJson6902.target." => {
            "group version kind name namespace labelSelector annotationSelector"
        }
        "configMapGenerator." => "name namespace behavior files literals envs env options",
        "secretGenerator." => "name namespace behavior files literals envs env options type",
        "generatorOptions." | "configMapGenerator.options." | "secretGenerator.options." => {
            "labels annotations disableNameSuffixHash immutable"
        }
        _ => return None,
    })
}

fn check_below(path: &str, value: &Value) -> anyhow::Result<()> {
    if let Some(items) = value.as_array() {
        return items.iter().try_for_each(|item| check_below(path, item));
    }
    // Without quotes, the tag 1.10 would arrive as 1.1.
    if value.is_number() || value.is_boolean() {
        let field = path.trim_end_matches('.');
        bail!("the field {field} takes text, but is read as {value}; put it in quotes");
    }
    let supported = supported(path);
    for (field, value) in value.as_object().into_iter().flatten() {
        let is_in = |fields: &str| fields.split(' ').any(|known| known == field);
        if !supported.is_none_or(is_in) && !is_default(field, value) {
            bail!("the field {path}{field} is not supported; {WAY_OUT}");
        }
        if supported.is_none() || !is_in(NOT_TEXT) {
            check_below(&format!("{path}{field}."), value)?;
        }
    }
    Ok(())
}

/// Whether an unsupported field asks for what happens anyway.
fn is_default(field: &str, value: &Value) -> bool {
    match field {
        "buildMetadata" | "configurations" | "crds" | "openapi" | "options" => {
            [Value::Null, json!([]), json!({})].contains(value)
        }
        "sortOptions" => *value == json!({"order": "legacy"}),
        _ => false,
    }
}
