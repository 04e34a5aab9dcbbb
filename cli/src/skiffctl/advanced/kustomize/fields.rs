//! Validates the fields of a kustomization. Every unsupported field is rejected, at any depth.

use anyhow::bail;
use serde::Deserialize;
use serde_json::{Value, json};
use skiff_text::yaml::Scalar;
use skiff_text::yaml::mistakes::Written;

/// The advice that is added to every error about an unsupported field.
const WORKAROUND: &str =
    "build with the standalone `kustomize` tool, and apply its output with -f -";

/// The names of the fields that take a boolean. The next two constants list the fields that take a
/// list or a mapping. A field that takes a string is not listed.
const BOOLEAN_FIELDS: &str =
    "includeSelectors includeTemplates disableNameSuffixHash immutable create";
const LIST_FIELDS: &str = "resources bases components images replicas patches patchesStrategicMerge \
                     patchesJson6902 configMapGenerator secretGenerator files literals envs \
                     replacements targets reject fieldPaths";
const MAPPING_FIELDS: &str = "labels annotations commonLabels commonAnnotations pairs";

/// Rejects a kustomization that has an unsupported field or a value of the wrong type. `content` is
/// the text of the file, which provides the line numbers for errors.
pub(super) fn check_kustomization(kustomization: &Value, content: &str) -> anyhow::Result<()> {
    if !matches!(
        super::non_empty_string(&kustomization["kind"]),
        None | Some("Kustomization" | "Component")
    ) {
        bail!("the kind in a kustomization file has to be Kustomization or Component");
    }
    // Reject an empty kustomization, because its file may have been truncated by accident.
    // `--prune` would then delete all objects that the file used to list.
    let mut fields = kustomization.as_object().into_iter().flatten();
    if fields.all(|(field, value)| value.is_null() || field == "apiVersion" || field == "kind") {
        bail!("the kustomization is empty; if this is intended, write `resources: []`");
    }
    check_nested_fields("", "", kustomization, content)
}

/// Converts each `newTag` that is an integer into a string, and returns the converted tags. The
/// exact spelling of a tag is taken from the file's `content`, because YAML reads `8`, `010` and
/// `8.0` as the same number.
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
    let file = skiff_text::yaml::read_settings(content).ok();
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

/// Returns the supported fields of the mapping at `path`, separated by spaces. Returns `None` if
/// the user chooses the keys of the mapping, as for labels.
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

/// Checks the fields of `mapping` and of all nested mappings. `path` is the mapping's position
/// without list indexes, and `indexed_path` is the same position with list indexes.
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
                    // Require a string, because YAML reads the unquoted tag 1.10 as 1.1.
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
                    "{line}the field {name} takes {expected_type}, but is read as {value} by \
                     the YAML parser{advice}"
                );
            }
            check_nested_fields(&nested_path, &indexed_path, value, content)?;
        }
    }
    Ok(())
}

/// Returns whether an unsupported field has its default value. Such a field has no effect, so it
/// can be ignored.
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
