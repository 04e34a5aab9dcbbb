//! Supported fields of a kustomization. All others are refused, at every depth.

use anyhow::bail;
use serde::Deserialize;
use serde_json::{Value, json};
use skiff_yaml::Scalar;
use skiff_yaml::mistakes::Written;

/// Advice for everything that is not supported.
const WORKAROUND: &str = "build with the program `kustomize`, and apply its output with -f -";

/// Fields by their type; all others take text.
const BOOLEANS: &str = "includeSelectors includeTemplates disableNameSuffixHash immutable create";
const LISTS: &str = "resources bases components images replicas patches patchesStrategicMerge \
                     patchesJson6902 configMapGenerator secretGenerator files literals envs \
                     replacements targets reject fieldPaths";
const MAPPINGS: &str = "labels annotations commonLabels commonAnnotations pairs";

/// Refuses a field that the build would not read, or would misread. `content` is the file's text.
pub(super) fn check(kustomization: &Value, content: &str) -> anyhow::Result<()> {
    if !matches!(super::given(&kustomization["kind"]), None | Some("Kustomization" | "Component")) {
        bail!("the kind has to be Kustomization or Component");
    }
    // `--prune` would delete the objects of a base whose file was cut short.
    let mut fields = kustomization.as_object().into_iter().flatten();
    if fields.all(|(field, value)| value.is_null() || field == "apiVersion" || field == "kind") {
        bail!("the kustomization is empty; if that is meant, write `resources: []`");
    }
    check_below("", "", kustomization, content)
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
    let spelled = file.and_then(|file| Spelled::deserialize(&file).ok());
    let mut quoted = Vec::new();
    for (index, image) in spelled.into_iter().flat_map(|file| file.images).enumerate() {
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
fn supported(path: &str) -> Option<&'static str> {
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

/// `place` is the `path` with the indexes of its lists.
fn check_below(path: &str, place: &str, mapping: &Value, content: &str) -> anyhow::Result<()> {
    let line = |place: &str| {
        let file = Written::first(content);
        file.map(|file| format!("line {}: ", file.line(place))).unwrap_or_default()
    };
    let known = supported(path);
    for (field, value) in mapping.as_object().into_iter().flatten() {
        let is_in = |fields: &str| known.is_some() && fields.split(' ').any(|one| one == field);
        let name = format!("{path}{field}");
        let place = format!("{place}.{field}");
        if !known.is_none_or(is_in) {
            if is_default(field, value) {
                continue;
            }
            bail!("{}the field {name} is not supported; {WORKAROUND}", line(&place));
        }
        if value.is_null() || name == "metadata" {
            continue;
        }
        let is_list = is_in(LISTS) || name == "labels";
        let values = match (value, is_list) {
            (Value::Array(items), true) => items.as_slice(),
            (_, true) => bail!("{}the field {name} takes a list", line(&place)),
            (_, false) => std::slice::from_ref(value),
        };
        let below = format!("{name}.");
        for (index, value) in values.iter().enumerate() {
            let place = if is_list { format!("{place}[{index}]") } else { place.clone() };
            let (wanted, fits) = if is_in(MAPPINGS) || supported(&below).is_some() {
                ("a mapping", value.is_object())
            } else if is_in(BOOLEANS) {
                ("true or false", value.is_boolean())
            } else if is_in("count index") {
                ("a whole number", value.is_i64())
            } else {
                // Without quotes, the tag 1.10 would arrive as 1.1.
                ("text", value.is_string())
            };
            if !fits {
                let advice = match (wanted, value.as_str().map(Scalar::of)) {
                    ("text", _) => "; put it in quotes",
                    (_, Some(Scalar::Int(_) | Scalar::Bool(_))) => "; remove the quotes",
                    _ => "",
                };
                let line = line(&place);
                bail!("{line}the field {name} takes {wanted}, but is read as {value}{advice}");
            }
            check_below(&below, &place, value, content)?;
        }
    }
    Ok(())
}

/// Whether an unsupported field asks for what happens anyway.
fn is_default(field: &str, value: &Value) -> bool {
    match field {
        "buildMetadata" | "configurations" | "crds" | "openapi" | "options" | "vars"
        | "generators" | "transformers" | "validators" | "helmCharts" => {
            [Value::Null, json!([]), json!({})].contains(value)
        }
        "sortOptions" => *value == json!({"order": "legacy"}),
        _ => false,
    }
}
