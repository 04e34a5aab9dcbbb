//! Generators of ConfigMaps and Secrets, and the hash in their names.
//!
//! Unlike kubectl's, they accept numeric keys and refuse a misspelled `behavior`.

use std::path::Path;

use anyhow::{Context, bail};
use ring::digest;
use serde_json::{Map, Value, json};
use skiff_api::untyped::{Place as _, items, text};

use super::resource::{Resource, find};
use super::transformers::add_pairs;
use super::{file_in, given};
use crate::skiffctl::basic::create::{Sources, config_map, secret};
use crate::skiffctl::shared::manifest;

/// Kustomize breaks base64 into lines of this length, and the hash includes the breaks.
const LINE: usize = 70;

/// Runs the generators of a kustomization.
pub(super) fn run(
    directory: &Path,
    kustomization: &Value,
    resources: &mut Vec<Resource>,
) -> anyhow::Result<()> {
    for (field, kind) in [("configMapGenerator", "ConfigMap"), ("secretGenerator", "Secret")] {
        for generator in items(&kustomization[field]) {
            let name =
                given(&generator["name"]).with_context(|| format!("a {field} needs a name"))?;
            generate(directory, generator, kind, &kustomization["generatorOptions"])
                .and_then(|new| {
                    add(new, given(&generator["behavior"]).unwrap_or("create"), resources)
                })
                .with_context(|| format!("{field} {name}"))?;
        }
    }
    Ok(())
}

fn generate(
    directory: &Path,
    generator: &Value,
    kind: &str,
    common: &Value,
) -> anyhow::Result<Resource> {
    let values = sources(directory, generator)?.read(directory)?;
    let (mut object, encoded) = match kind {
        "Secret" => (secret(given(&generator["type"]).unwrap_or("Opaque"), values), "data"),
        _ => (config_map(values), "binaryData"),
    };
    if let Some(Value::Object(values)) = object.get_mut(encoded) {
        for value in values.values_mut().filter(|value| text(value).len() >= LINE) {
            let lines = text(value).as_bytes().chunks(LINE);
            *value = lines
                .map(|line| String::from_utf8_lossy(line).into_owned() + "\n")
                .collect::<String>()
                .into();
        }
    } else if kind == "Secret" {
        object.put(&["data"], Map::new());
    }
    for field in ["name", "namespace"] {
        if let Some(value) = given(&generator[field]) {
            object.put(&["metadata", field], value);
        }
    }
    let mut hashed = true;
    for options in [common, &generator["options"]] {
        for field in ["labels", "annotations"] {
            add_pairs(&mut object, &["metadata", field], &options[field]);
        }
        if options["immutable"] == true {
            object.put(&["immutable"], true);
        }
        hashed &= options["disableNameSuffixHash"] != true;
    }
    Ok(Resource { hashed, ..Resource::new(object) })
}

fn sources(directory: &Path, generator: &Value) -> anyhow::Result<Sources> {
    let texts = |field: &str| items(&generator[field]).iter().map(text);
    let from_literal = texts("literals").map(str::to_owned).map(unquote).collect();
    let mut sources = Sources { from_literal, ..Sources::default() };
    for source in texts("files") {
        file_in(directory, source.split_once('=').map_or(source, |(_key, file)| file))?;
        sources.from_file.push(source.to_owned());
    }
    for file in texts("envs").chain(given(&generator["env"])) {
        for line in manifest::read(&file_in(directory, file)?)?.lines().map(str::trim_start) {
            // Unlike in `create`, a name alone is empty: somebody else's kustomization
            // must not upload the user's environment.
            let (key, value) = line.split_once('=').unwrap_or((line, ""));
            if !key.is_empty() && !key.starts_with('#') {
                sources.from_literal.push(format!("{key}={value}"));
            }
        }
    }
    Ok(sources)
}

/// Adds a generated object, or puts it in the place of the one with its name.
fn add(mut new: Resource, behavior: &str, resources: &mut Vec<Resource>) -> anyhow::Result<()> {
    match (behavior, find(resources, &new.object)?) {
        ("create" | "add", None) => resources.push(new),
        ("create" | "add", Some(_)) => bail!("the object exists; set behavior to merge or replace"),
        ("merge" | "replace", None) => bail!("no object of this namespace is there to {behavior}"),
        ("merge" | "replace", Some(place)) => {
            let old = &mut resources[place];
            let mut kept = json!({"metadata": {"name": old.id().name}});
            if let Some(namespace) = given(&old.object["metadata"]["namespace"]) {
                kept.put(&["metadata", "namespace"], namespace);
            }
            for source in [&old.object, &new.object] {
                for field in ["labels", "annotations"] {
                    add_pairs(&mut kept, &["metadata", field], &source["metadata"][field]);
                }
                if behavior == "merge" {
                    add_pairs(&mut kept, &["data"], &source["data"]);
                    add_pairs(&mut kept, &["binaryData"], &source["binaryData"]);
                }
            }
            // Empty data would change the hash of a Secret.
            if behavior == "merge"
                && let Value::Object(fields) = &mut new.object
            {
                fields.remove("data");
            }
            add_pairs(&mut new.object, &[], &kept);
            old.object = new.object;
            old.hashed &= new.hashed;
        }
        _ => bail!("behavior {behavior:?} is not create, merge or replace"),
    }
    Ok(())
}

/// Removes the quotes around the value of a literal `KEY="VALUE"`.
fn unquote(literal: String) -> String {
    let unquoted = ['"', '\''].into_iter().find_map(|quote| {
        let (key, value) = literal.split_once('=')?;
        Some(format!("{key}={}", value.strip_prefix(quote)?.strip_suffix(quote)?))
    });
    unquoted.unwrap_or(literal)
}

/// Ends the name of a ConfigMap or Secret with a hash of its content, as Kustomize
/// and `create --append-hash` do.
///
/// `create` hashes the name as well, Kustomize does not.
pub(crate) fn append_hash(object: &mut Value, with_name: bool) -> anyhow::Result<()> {
    let or_empty = |value: &Value| if value.is_null() { json!("") } else { value.clone() };
    let mut content = Map::new();
    content.insert("kind".into(), object["kind"].clone());
    let name = if with_name { object["metadata"]["name"].clone() } else { "".into() };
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
    let text = super::super::apply::go_json(&content.into())?;
    let sum = digest::digest(&digest::SHA256, text.as_bytes());
    let hex: String = sum.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    // Letters that cannot form bad words.
    let letter = |c: char| match c {
        '0' => 'g',
        '1' => 'h',
        '3' => 'k',
        'a' => 'm',
        'e' => 't',
        other => other,
    };
    let hash: String = hex.chars().take(10).map(letter).collect();
    let name = self::text(&object["metadata"]["name"]).to_owned();
    object.put(&["metadata", "name"], format!("{name}-{hash}"));
    Ok(())
}
