//! Replacements: copy a field of one object into fields of others.
//!
//! They run last in their kustomization, so they see its prefixes and namespace, but no hashes.
//!
//! Unlike in kubectl, a replacement fills a blank field, and refuses to replace a scalar with a
//! list or mapping.

use std::path::Path;

use anyhow::{Context, bail, ensure};
use regex::Regex;
use serde_json::{Value, json};
use skiff_api::selector::LabelSelector;
use skiff_api::untyped::{items, text};

use super::resource::{Resource, group_and_version, is_empty};
use super::{fields, file_in, given};
use crate::skiffctl::shared::manifest;

const DEFAULT_PATH: &str = "metadata.name";

/// Applies an entry of `replacements`: one replacement, or a file of them.
pub(super) fn run(directory: &Path, entry: &Value, all: &mut [Resource]) -> anyhow::Result<()> {
    let Some(path) = given(&entry["path"]) else { return replace(entry, all) };
    ensure!(entry["source"].is_null() && entry["targets"].is_null(), "path has to stand alone");
    let content = skiff_yaml::read(&manifest::read(&file_in(directory, path)?)?)?;
    let list = if content.is_array() { content } else { json!([content]) };
    // The paths of this list are not those of its file, so errors get no line.
    fields::check(&json!({"replacements": list}), "")?;
    items(&list).iter().try_for_each(|one| replace(one, all))
}

fn replace(replacement: &Value, all: &mut [Resource]) -> anyhow::Result<()> {
    let value = match (&replacement["source"], &replacement["sourceValue"]) {
        (source @ Value::Object(_), Value::Null) => {
            read(source, all).with_context(|| format!("source {source}"))?
        }
        (Value::Null, value @ Value::String(_)) => value.clone(),
        _ => bail!("a replacement takes either source or sourceValue"),
    };
    let default = [json!(DEFAULT_PATH)];
    for target in replacement["targets"].as_array().context("a replacement needs targets")? {
        ensure!(target["select"].is_object(), "a target needs select");
        let paths = items(&target["fieldPaths"]);
        let paths = if paths.is_empty() { &default[..] } else { paths };
        for resource in all.iter_mut() {
            if is_target(resource, target)? {
                let id = resource.id();
                for path in paths.iter().map(text) {
                    write(&mut resource.object, path, &value, &target["options"])
                        .with_context(|| format!("{path} of {} {}", id.kind, id.name))?;
                }
            }
        }
    }
    Ok(())
}

/// Whether a resource ever had the identity in a selector; `None` if that names none.
fn has_id(resource: &Resource, selector: &Value) -> Option<bool> {
    let wanted = ["group", "version", "kind", "name", "namespace"].map(|key| given(&selector[key]));
    let (group, version) = group_and_version(&resource.object);
    let fits = resource.was_ever(|id| {
        let own = [group, version, id.kind.as_str(), id.name.as_str(), id.namespace.as_str()];
        wanted.iter().zip(own).all(|(wanted, own)| wanted.is_none_or(|wanted| wanted == own))
    });
    wanted.iter().any(Option::is_some).then_some(fits)
}

/// The same for its present labels and annotations.
fn has_pairs(resource: &Resource, selector: &Value) -> anyhow::Result<Option<bool>> {
    let mut fits = None;
    for (field, map) in [("labelSelector", "labels"), ("annotationSelector", "annotations")] {
        if let Some(wanted) = given(&selector[field]) {
            let pairs = &resource.object["metadata"][map];
            *fits.get_or_insert(true) &=
                LabelSelector::parse(wanted)?.matches(|key| pairs[key].as_str());
        }
    }
    Ok(fits)
}

/// Both halves of `select` have to fit, but either half of `reject` is enough.
fn is_target(resource: &Resource, target: &Value) -> anyhow::Result<bool> {
    let halves =
        |selector: &Value| anyhow::Ok([has_id(resource, selector), has_pairs(resource, selector)?]);
    for reject in items(&target["reject"]) {
        if halves(reject)?.contains(&Some(true)) {
            return Ok(false);
        }
    }
    Ok(!halves(&target["select"])?.contains(&Some(false)))
}

fn read(source: &Value, all: &[Resource]) -> anyhow::Result<Value> {
    let found: Vec<_> = all.iter().filter(|one| has_id(one, source) != Some(false)).collect();
    ensure!(found.len() == 1, "{} objects fit; name exactly one", found.len());
    let mut value = &found[0].object;
    for step in steps(given(&source["fieldPath"]).unwrap_or(DEFAULT_PATH)) {
        let next = match (value, condition(&step)) {
            (Value::Array(list), Some((key, wanted))) => {
                list.iter().find(|item| key_of(item, key).as_deref() == Some(wanted))
            }
            (Value::Array(list), None) if step == "-" => list.last(),
            (Value::Array(list), None) => step.parse().ok().and_then(|at: usize| list.get(at)),
            _ => value.get(&step),
        };
        value = next.unwrap_or(&Value::Null);
    }
    ensure!(!is_empty(value) && *value != json!([]), "the field is missing or empty");
    let Some((parts, index)) = split(value, &source["options"])? else { return Ok(value.clone()) };
    let part = usize::try_from(index).ok().and_then(|at| parts.get(at));
    Ok(part.with_context(|| format!("the value has no part {index}"))?.as_str().into())
}

fn write(object: &mut Value, path: &str, value: &Value, options: &Value) -> anyhow::Result<()> {
    let mut places = vec![object];
    for step in steps(path) {
        for place in std::mem::take(&mut places) {
            places.extend(descend(place, &step, options["create"] == true)?);
        }
    }
    ensure!(!places.is_empty(), "the field is missing; correct the path, or set options.create");
    let is_pair = path.contains("metadata.labels.") || path.contains("metadata.annotations.");
    for place in places {
        let parts = split(place, options)?;
        if parts.is_none()
            && (scalar(place).is_none() || place.is_null() && scalar(value).is_none())
        {
            *place = value.clone();
            continue;
        }
        let mut new = scalar(value).context("a list or mapping cannot replace a single value")?;
        if let Some((mut parts, index)) = parts {
            match usize::try_from(index) {
                Err(_) => parts.insert(0, new),
                Ok(at) if at < parts.len() => parts[at] = new,
                Ok(_) => parts.push(new),
            }
            new = parts.join(text(&options["delimiter"]));
        }
        // A field keeps its type; a new one takes the type that the text looks like.
        *place = match (&*place, new.parse::<Value>()) {
            (Value::Null | Value::Number(_), Ok(typed @ Value::Number(_)))
            | (Value::Null | Value::Bool(_), Ok(typed @ Value::Bool(_)))
                if !is_pair && new.trim() == new =>
            {
                typed
            }
            (Value::Null | Value::String(_), _) => new.into(),
            (old, _) => bail!("the value has another type than {old}; put that in quotes"),
        };
    }
    Ok(())
}

/// The values one step below a target. With `create`, a missing one is added.
fn descend<'a>(
    value: &'a mut Value,
    step: &str,
    create: bool,
) -> anyhow::Result<Vec<&'a mut Value>> {
    let condition = condition(step);
    let index = step.parse::<usize>().ok();
    let is_list = condition.is_some() || index.is_some() || step == "*";
    if create && value.is_null() {
        *value = if is_list { json!([]) } else { json!({}) };
    }
    Ok(match (value, condition, index) {
        (Value::Null, ..) => Vec::new(),
        (Value::Object(fields), ..) if !is_list => {
            if create {
                fields.entry(step).or_insert(Value::Null);
            }
            fields.get_mut(step).into_iter().collect()
        }
        (Value::Array(list), Some((key, wanted)), _) => {
            // Unlike in a source, `[name=app]` also fits `app2`.
            let pattern = Regex::new(wanted)?;
            let fits = |item: &Value| key_of(item, key).is_some_and(|own| pattern.is_match(&own));
            if create && !list.iter().any(fits) {
                let wanted = wanted.parse::<i64>().map_or_else(|_| json!(wanted), Value::from);
                list.push(if key.is_empty() { wanted } else { json!({key: wanted}) });
            }
            list.iter_mut().filter(|item| fits(item)).collect()
        }
        (Value::Array(list), _, Some(at)) => {
            if create && at == list.len() {
                list.push(Value::Null);
            }
            vec![list.get_mut(at).with_context(|| format!("the list has no item {at}"))?]
        }
        (Value::Array(list), ..) if is_list => list.iter_mut().collect(),
        _ => bail!("the value before {step} is no {}", if is_list { "list" } else { "mapping" }),
    })
}

/// Splits a path at its dots, except those in brackets or after a backslash.
fn steps(path: &str) -> Vec<String> {
    let mut steps: Vec<String> = Vec::new();
    for part in path.trim_start_matches('.').split('.') {
        match steps.last_mut() {
            Some(last) if last.ends_with('\\') || last.starts_with('[') && !last.ends_with(']') => {
                *last = format!("{}.{part}", last.trim_end_matches('\\'));
            }
            _ => steps.push(part.to_owned()),
        }
    }
    for step in steps.iter_mut().filter(|step| step.starts_with('[') && !step.contains('=')) {
        *step = step.trim_matches(['[', ']']).to_owned();
    }
    steps
}

/// Key and value of a step `[KEY=VALUE]`.
fn condition(step: &str) -> Option<(&str, &str)> {
    step.strip_prefix('[')?.strip_suffix(']')?.split_once('=')
}

/// The text that a condition looks at. An empty key means the item itself.
fn key_of(item: &Value, key: &str) -> Option<String> {
    scalar(if key.is_empty() { item } else { item.get(key)? })
}

/// A value as text, unless it is a list or mapping.
fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::Array(_) | Value::Object(_) => None,
        Value::Null | Value::String(_) => Some(text(value).to_owned()),
        _ => Some(value.to_string()),
    }
}

/// The parts of a value and the index of the chosen one, if the options have a delimiter.
fn split(value: &Value, options: &Value) -> anyhow::Result<Option<(Vec<String>, i64)>> {
    let Some(delimiter) = given(&options["delimiter"]) else { return Ok(None) };
    let whole = scalar(value).context("a delimiter cannot split a list or mapping")?;
    let parts = whole.split(delimiter).map(str::to_owned).collect();
    Ok(Some((parts, options["index"].as_i64().unwrap_or(0))))
}
