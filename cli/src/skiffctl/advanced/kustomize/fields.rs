//! Supported fields of a kustomization. All others are refused, at every depth.

use anyhow::bail;
use serde::Deserialize;
use serde_json::{Value, json};
use skiff_yaml::Scalar;
use skiff_yaml::mistakes::Written;

/// Advice for everything that is not supported.
const WORKAROUND: &str = "build with the program `kustomize`, and apply its output with -f -";

/// Fields by their type; all others take text.
const BOOLEAN_FIELDS: &str =
    "includeSelectors includeTemplates disableNameSuffixHash immutable create";
const LIST_FIELDS: &str = "resources bases components images replicas patches patchesStrategicMerge \
                     patchesJson6902 configMapGenerator secretGenerator files literals envs \
                     replacements targets reject fieldPaths";
const MAPPING_FIELDS: &str = "labels annotations commonLabels commonAnnotations pairs";

/// Refuses a field that the build would not read, or would misread. `content` is the file's text.
pub(super) fn check_kustomization(kustomization: &Value, content: &str) -> anyhow::Result<()> {
    if !matches!(
        super::non_empty_string(&kustomization["kind"]),
        None | Some("Kustomization" | "Component")
    ) {
        bail!("the kind has to be Kustomization or Component");
    }
    // `--prune` would delete the objects of a base whose file was cut short.
    let mut fields = kustomization.as_object().into_iter().flatten();
    if fields.all(|(field, value)| value.is_null() || field == "apiVersion" || field == "kind") {
        bail!("the kustomization is empty; if that is meant, write `resources: []`");
    }
    check_nested_fields("", "", kustomization, content)
}

/// Turns each `newTag` that is an integer into text, and returns these tags. Their spelling
/// comes from the file's `content`, because `8`, `010` and `8.0` are read as the same number.
pub(super) fn quote_integer_tags(kustomization: &mut Value, content: &str) -> Vec<String> {
    #[derive(Deserialize)]
    struct Spelled {
        images: Vec<Image>,
    }
    #[derive(Deserialize)]
    struct Image {
        #[serde(rename = "newTag")]
        tag: Option<String>,
    }
    let is_integer = |tag: &String| {
        tag.bytes().all(|byte| byte.is_ascii_digit()) || matches!(Scalar::of(tag), Scalar::Int(_))
    };
    let file = skiff_yaml::read_settings(content).ok();
    let as_written = file.and_then(|file| Spelled::deserialize(&file).ok());
    let mut quoted = Vec::new();
    for (index, image) in as_written.into_iter().flat_map(|file| file.images).enumerate() {
        if let Some(value) = kustomization.pointer_mut(&format!("/images/{index}/newTag"))
            && value.is_number()
            && let Some(tag) = image.tag.filter(is_integer)
        {
            *value = tag.as_str().into();
            quoted.push(tag);
        }
    }
    quoted
}

/// Fields of the mapping at a path; `None` if its keys are the user's.
fn supported_fields_at(path: &str) -> Option<&'static str> {
    Some(match path {
        "" => {
            "apiVersion kind metadata resources bases components namespace namePrefix nameSuffix \
             labels commonLabels commonAnnotations images replicas patches patchesStrategicMerge \
             patchesJson6902 configMapGenerator secretGenerator generatorOptions replacements"
        }
        "labels." => "pairs includeSelectors includeTemplates",
        "images." => "name newName newTag digest",
        "replicas." => "name count",
        "patches." | "patchesJson6902." => "path patch target",
        "replacements." => "path source sourceValue targets",
        "replacements.source." => "group version kind name namespace fieldPath options",
        "replacements.targets." => "select reject fieldPaths options",
        "replacements.source.options." | "replacements.targets.options." => {
            "delimiter index create"
        }
        "patches.target."
        | "patchesJson6902.target."
        | "replacements.targets.select."
        | "replacements.targets.reject." => {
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

/// `indexed_path` is the `path` with the indexes of its lists.
fn check_nested_fields(
    path: &str,
    indexed_path: &str,
    mapping: &Value,
    content: &str,
) -> anyhow::Result<()> {
    let line_prefix = |indexed_path: &str| {
        let file = Written::first(content);
        file.map(|file| format!("line {}: ", file.line(indexed_path))).unwrap_or_default()
    };
    let supported_fields = supported_fields_at(path);
    for (field, value) in mapping.as_object().into_iter().flatten() {
        let is_listed_in = |fields: &str| {
            supported_fields.is_some() && fields.split(' ').any(|listed| listed == field)
        };
        let name = format!("{path}{field}");
        let indexed_path = format!("{indexed_path}.{field}");
        if !supported_fields.is_none_or(is_listed_in) {
            if has_default_value(field, value) {
                continue;
            }
            bail!("{}the field {name} is not supported; {WORKAROUND}", line_prefix(&indexed_path));
        }
        if value.is_null() || name == "metadata" {
            continue;
        }
        let is_list = is_listed_in(LIST_FIELDS) || name == "labels";
        let values = match (value, is_list) {
            (Value::Array(items), true) => items.as_slice(),
            (_, true) => bail!("{}the field {name} takes a list", line_prefix(&indexed_path)),
            (_, false) => std::slice::from_ref(value),
        };
        let nested_path = format!("{name}.");
        for (index, value) in values.iter().enumerate() {
            let indexed_path =
                if is_list { format!("{indexed_path}[{index}]") } else { indexed_path.clone() };
            let (expected_type, has_expected_type) =
                if is_listed_in(MAPPING_FIELDS) || supported_fields_at(&nested_path).is_some() {
                    ("a mapping", value.is_object())
                } else if is_listed_in(BOOLEAN_FIELDS) {
                    ("true or false", value.is_boolean())
                } else if is_listed_in("count index") {
                    ("a whole number", value.is_i64())
                } else {
                    // Without quotes, the tag 1.10 would arrive as 1.1.
                    ("text", value.is_string())
                };
            if !has_expected_type {
                let advice = match (expected_type, value.as_str().map(Scalar::of)) {
                    ("text", _) => "; put it in quotes",
                    (_, Some(Scalar::Int(_) | Scalar::Bool(_))) => "; remove the quotes",
                    _ => "",
                };
                let line = line_prefix(&indexed_path);
                bail!(
                    "{line}the field {name} takes {expected_type}, but is read as {value}{advice}"
                );
            }
            check_nested_fields(&nested_path, &indexed_path, value, content)?;
        }
    }
    Ok(())
}

/// Whether an unsupported field asks for what happens anyway.
fn has_default_value(field: &str, value: &Value) -> bool {
    match field {
        "buildMetadata" | "configurations" | "crds" | "openapi" | "options" | "vars"
        | "generators" | "transformers" | "validators" | "helmCharts" => {
            [Value::Null, json!([]), json!({})].contains(value)
        }
        "sortOptions" => *value == json!({"order": "legacy"}),
        _ => false,
    }
}
