//! An object during a build, with the names and namespaces that it had before.
//!
//! This history is kept beside the object, where no patch can overwrite it.

use std::collections::HashSet;

use anyhow::{anyhow, bail};
use serde_json::Value;
use skiff_api::catalogue::Outline;
use skiff_api::untyped::text;

use super::non_empty_string;
use crate::skiffctl::shared::origin::Origin;

/// Annotation of objects that only serve the build.
const LOCAL_CONFIG_ANNOTATION: &str = "config.kubernetes.io/local-config";

#[derive(Default)]
pub(super) struct Resource {
    pub(super) object: Value,
    pub(super) origin: Origin,
    /// Earlier identities, first that from the file.
    pub(super) earlier_ids: Vec<ResourceId>,
    /// Prefixes of its name, innermost first. With the suffixes they tell overlays apart.
    pub(super) prefixes: Vec<String>,
    pub(super) suffixes: Vec<String>,
    /// Its name gets a hash at the end of the build.
    pub(super) needs_hash_suffix: bool,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct ResourceId {
    pub(super) kind: String,
    /// Empty for cluster-wide objects; otherwise `default` if the object names none.
    pub(super) namespace: String,
    pub(super) name: String,
}

impl ResourceId {
    fn from_object(object: &Value) -> Self {
        let kind = text(&object["kind"]);
        let metadata = &object["metadata"];
        // All versions of a kind have the same scope.
        let built_in = Outline::find_kind(group_and_version(object).0, "v1", kind);
        let namespace = match built_in {
            Some(built_in) if !built_in.namespaced => "",
            _ => non_empty_string(&metadata["namespace"]).unwrap_or("default"),
        };
        Self {
            kind: kind.into(),
            namespace: namespace.into(),
            name: text(&metadata["name"]).into(),
        }
    }
}

impl Resource {
    pub(super) fn new(mut object: Value) -> Self {
        quote_annotations(&mut object);
        Self { object, ..Self::default() }
    }

    pub(super) fn id(&self) -> ResourceId {
        ResourceId::from_object(&self.object)
    }

    pub(super) fn original_id(&self) -> ResourceId {
        self.earlier_ids.first().cloned().unwrap_or_else(|| self.id())
    }

    /// Whether an earlier identity or the present one fits.
    pub(super) fn any_id_matches(&self, matches: impl Fn(&ResourceId) -> bool) -> bool {
        matches(&self.id()) || self.earlier_ids.iter().any(matches)
    }

    /// Records the present identity, before it changes.
    pub(super) fn record_current_id(&mut self) {
        self.earlier_ids.push(self.id());
    }

    /// The finished object, unless it is local.
    pub(super) fn into_output(mut self) -> Option<(Value, Origin)> {
        let annotations = &self.object["metadata"]["annotations"];
        if annotations.get(LOCAL_CONFIG_ANNOTATION).is_some_and(|local| local != "false") {
            return None;
        }
        if let Some(Value::Object(metadata)) = self.object.get_mut("metadata") {
            metadata.retain(|field, value| field != "annotations" || !is_missing_or_empty(value));
        }
        Some((self.object, self.origin))
    }
}

/// Turns annotations that are numbers or booleans into text.
pub(super) fn quote_annotations(object: &mut Value) {
    if let Some(Value::Object(pairs)) = object.pointer_mut("/metadata/annotations") {
        for value in pairs.values_mut().filter(|value| value.is_number() || value.is_boolean()) {
            *value = value.to_string().into();
        }
    }
}

/// Whether a mapping is missing or has no keys.
pub(super) fn is_missing_or_empty(mapping: &Value) -> bool {
    mapping.is_null() || mapping.as_object().is_some_and(|fields| fields.is_empty())
}

pub(super) fn group_and_version(object: &Value) -> (&str, &str) {
    let api_version = text(&object["apiVersion"]);
    api_version.split_once('/').unwrap_or(("", api_version))
}

/// Finds the one resource that a patch or a generator names.
pub(super) fn find_resource_index(
    resources: &[Resource],
    wanted: &Value,
) -> anyhow::Result<Option<usize>> {
    let id = ResourceId::from_object(wanted);
    let mut matching = resources.iter().enumerate().filter(|(_, resource)| {
        resource.object["apiVersion"] == wanted["apiVersion"]
            && resource.any_id_matches(|known| *known == id)
    });
    match (matching.next(), matching.next()) {
        (first, None) => Ok(first.map(|(index, _)| index)),
        _ => bail!(
            "the {} {} fits several objects; use the present name and namespace of one",
            id.kind,
            id.name
        ),
    }
}

/// Refuses objects without a name, and two objects with one identity.
pub(super) fn check_unique_names(resources: &[Resource]) -> anyhow::Result<()> {
    let mut seen = HashSet::new();
    for resource in resources {
        let ResourceId { kind, namespace, name } = resource.id();
        if name.is_empty() {
            let error = anyhow!("a {kind} has no name; give it one, in quotes if it is a number");
            return Err(resource.origin.add_mistake_to_error(error));
        }
        if !seen.insert((text(&resource.object["apiVersion"]), resource.id())) {
            bail!("two objects are the {kind} {name} of namespace {namespace:?}; rename one");
        }
    }
    Ok(())
}
