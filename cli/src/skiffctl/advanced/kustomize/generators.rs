//! Generates ConfigMaps and Secrets for a kustomization, and appends a hash of their content to
//! their names.
//!
//! Unlike in kubectl, the generators accept numeric keys and reject a misspelled `behavior`.

use std::path::Path;

use anyhow::{Context, bail};
use ring::digest;
use serde_json::{Map, Value, json};
use skiff_api::untyped::{Place as _, items, text};

use super::resource::{Resource, find_resource_index};
use super::transformers::add_mapping_entries;
use super::{non_empty_string, resolve_file_inside};
use crate::skiffctl::basic::create::{DataSources, build_config_map, build_secret};
use crate::skiffctl::shared::manifest;

/// Kustomize breaks base64 text into lines of this length. The line breaks affect the hash in the
/// object's name.
const BASE64_LINE_LENGTH: usize = 70;

/// Runs the generators of a kustomization.
pub(super) fn generate_config_maps_and_secrets(
    directory: &Path,
    kustomization: &Value,
    resources: &mut Vec<Resource>,
) -> anyhow::Result<()> {
    for (field, kind) in [("configMapGenerator", "ConfigMap"), ("secretGenerator", "Secret")] {
        for generator in items(&kustomization[field]) {
            let name = non_empty_string(&generator["name"])
                .with_context(|| format!("each entry of {field} needs a name"))?;
            let behavior = non_empty_string(&generator["behavior"]).unwrap_or("create");
            generate_resource(directory, generator, kind, &kustomization["generatorOptions"])
                .and_then(|generated| add_generated_resource(generated, behavior, resources))
                .with_context(|| format!("{field} {name}"))?;
        }
    }
    Ok(())
}

fn generate_resource(
    directory: &Path,
    generator: &Value,
    kind: &str,
    common_options: &Value,
) -> anyhow::Result<Resource> {
    let values = collect_data_sources(directory, generator)?.read_entries(directory)?;
    let (mut object, base64_field) = match kind {
        "Secret" => {
            (build_secret(non_empty_string(&generator["type"]).unwrap_or("Opaque"), values), "data")
        }
        _ => (build_config_map(values), "binaryData"),
    };
    if let Some(Value::Object(values)) = object.get_mut(base64_field) {
        for value in values.values_mut().filter(|value| text(value).len() >= BASE64_LINE_LENGTH) {
            let lines = text(value).as_bytes().chunks(BASE64_LINE_LENGTH);
            *value = lines
                .map(|line| String::from_utf8_lossy(line).into_owned() + "\n")
                .collect::<String>()
                .into();
        }
    } else if kind == "Secret" {
        object.put(&["data"], Map::new());
    }
    for field in ["name", "namespace"] {
        if let Some(value) = non_empty_string(&generator[field]) {
            object.put(&["metadata", field], value);
        }
    }
    let mut needs_hash_suffix = true;
    for options in [common_options, &generator["options"]] {
        for field in ["labels", "annotations"] {
            add_mapping_entries(&mut object, &["metadata", field], &options[field]);
        }
        if options["immutable"] == true {
            object.put(&["immutable"], true);
        }
        needs_hash_suffix &= options["disableNameSuffixHash"] != true;
    }
    Ok(Resource { needs_hash_suffix, ..Resource::new(object) })
}

fn collect_data_sources(directory: &Path, generator: &Value) -> anyhow::Result<DataSources> {
    let texts = |field: &str| items(&generator[field]).iter().map(text);
    let from_literal = texts("literals").map(str::to_owned).map(unquote_literal_value).collect();
    let mut sources = DataSources { from_literal, ..DataSources::default() };
    for source in texts("files") {
        resolve_file_inside(directory, source.split_once('=').map_or(source, |(_key, file)| file))?;
        sources.from_file.push(source.to_owned());
    }
    for file in texts("envs").chain(non_empty_string(&generator["env"])) {
        for line in
            manifest::read(&resolve_file_inside(directory, file)?)?.lines().map(str::trim_start)
        {
            // If a line of the env file has no `=`, give the key an empty value. The command
            // `skiffctl create` reads such a value from the user's environment variables. That
            // would be unsafe here, because a kustomization from somebody else could then upload
            // these variables.
            let (key, value) = line.split_once('=').unwrap_or((line, ""));
            if !key.is_empty() && !key.starts_with('#') {
                sources.from_literal.push(format!("{key}={value}"));
            }
        }
    }
    Ok(sources)
}

/// Adds a generated object to `resources`. If `behavior` is `merge` or `replace`, the generated
/// object updates the existing object that has the same name.
fn add_generated_resource(
    mut new: Resource,
    behavior: &str,
    resources: &mut Vec<Resource>,
) -> anyhow::Result<()> {
    match (behavior, find_resource_index(resources, &new.object)?) {
        ("create" | "add", None) => resources.push(new),
        ("create" | "add", Some(_)) => {
            bail!("an object with this name already exists; set behavior to merge or replace")
        }
        ("merge" | "replace", None) => {
            bail!(
                "the generator has `behavior: {behavior}`, but there is no object to \
                 {behavior}, because no object has this name and namespace"
            )
        }
        ("merge" | "replace", Some(index)) => {
            let old = &mut resources[index];
            let mut combined = json!({"metadata": {"name": old.id().name}});
            if let Some(namespace) = non_empty_string(&old.object["metadata"]["namespace"]) {
                combined.put(&["metadata", "namespace"], namespace);
            }
            for source in [&old.object, &new.object] {
                for field in ["labels", "annotations"] {
                    add_mapping_entries(
                        &mut combined,
                        &["metadata", field],
                        &source["metadata"][field],
                    );
                }
                if behavior == "merge" {
                    add_mapping_entries(&mut combined, &["data"], &source["data"]);
                    add_mapping_entries(&mut combined, &["binaryData"], &source["binaryData"]);
                }
            }
            // When merging, remove the `data` field of the newly generated object. Its entries are
            // already in `combined`. If an empty `data` field remained, it would change the content
            // hash that is appended to a Secret's name.
            if behavior == "merge"
                && let Value::Object(fields) = &mut new.object
            {
                fields.remove("data");
            }
            add_mapping_entries(&mut new.object, &[], &combined);
            old.object = new.object;
            old.needs_hash_suffix &= new.needs_hash_suffix;
        }
        _ => bail!("behavior {behavior:?} is not create, merge or replace"),
    }
    Ok(())
}

/// Turns `KEY="VALUE"` or `KEY='VALUE'` into `KEY=VALUE`. The input is one item from the `literals`
/// list of a ConfigMap or Secret generator.
fn unquote_literal_value(literal: String) -> String {
    let unquoted = ['"', '\''].into_iter().find_map(|quote| {
        let (key, value) = literal.split_once('=')?;
        Some(format!("{key}={}", value.strip_prefix(quote)?.strip_suffix(quote)?))
    });
    unquoted.unwrap_or(literal)
}

/// The parts of an object that the hash in its name covers.
#[derive(Clone, Copy)]
pub(crate) enum HashInput {
    /// The choice of Kustomize.
    Content,
    /// The choice of `create --append-hash`.
    ContentAndName,
}

/// Appends a hash of the content to the name of a ConfigMap or Secret, as Kustomize and
/// `create --append-hash` do.
pub(crate) fn append_hash(object: &mut Value, input: HashInput) -> anyhow::Result<()> {
    let or_empty = |value: &Value| if value.is_null() { json!("") } else { value.clone() };
    let mut content = Map::new();
    content.insert("kind".into(), object["kind"].clone());
    let name = match input {
        HashInput::Content => "".into(),
        HashInput::ContentAndName => object["metadata"]["name"].clone(),
    };
    content.insert("name".into(), name);
    content.insert("data".into(), or_empty(&object["data"]));
    if object["kind"] == "Secret" {
        content.insert("type".into(), or_empty(&object["type"]));
        if object["stringData"].is_object() {
            content.insert("stringData".into(), object["stringData"].clone());
        }
    } else if object["binaryData"].is_object() {
        content.insert("binaryData".into(), object["binaryData"].clone());
    }
    let text = super::super::apply::encode_json_like_go(&content.into())?;
    let sum = digest::digest(&digest::SHA256, text.as_bytes());
    let hex: String = sum.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    // Replace vowels, and digits that look like vowels, so that the hash cannot form an offensive
    // word.
    let without_vowel = |c: char| match c {
        '0' => 'g',
        '1' => 'h',
        '3' => 'k',
        'a' => 'm',
        'e' => 't',
        other => other,
    };
    let hash: String = hex.chars().take(10).map(without_vowel).collect();
    let name = self::text(&object["metadata"]["name"]).to_owned();
    object.put(&["metadata", "name"], format!("{name}-{hash}"));
    Ok(())
}
