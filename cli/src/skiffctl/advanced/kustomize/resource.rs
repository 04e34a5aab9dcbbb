//! Defines `Resource`, which is an object during a Kustomize build together with its earlier names
//! and namespaces.
//!
//! This history is stored outside the object, so that no patch can overwrite it.

use std::collections::HashSet;

use anyhow::{anyhow, bail};
use serde_json::Value;
use skiff_api::catalogue::Outline;
use skiff_api::untyped::text;

use super::non_empty_string;
use crate::skiffctl::shared::origin::ManifestLocation;

/// This annotation marks objects that are needed only during the build. They are left out of the
/// output.
const LOCAL_CONFIG_ANNOTATION: &str = "config.kubernetes.io/local-config";

/// An object during a Kustomize build, together with the history of its name and namespace.
#[derive(Default)]
pub(super) struct Resource {
    pub(super) object: Value,
    pub(super) origin: ManifestLocation,
    /// The kind, namespace and name that the object had before each change by a kustomization,
    /// oldest first. The first entry has the values from the object's manifest file.
    pub(super) earlier_ids: Vec<ResourceId>,
    /// The prefixes that kustomizations added to the object's name, from the first added to the
    /// last. Together with the suffixes, they show which kustomizations have changed the object.
    pub(super) prefixes: Vec<String>,
    pub(super) suffixes: Vec<String>,
    /// Whether a hash is appended to the object's name at the end of the build.
    pub(super) needs_hash_suffix: bool,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct ResourceId {
    pub(super) kind: String,
    /// The object's namespace, or `default` if a namespaced object specifies none. It is empty for
    /// a cluster-scoped object.
    pub(super) namespace: String,
    pub(super) name: String,
}

impl ResourceId {
    fn from_object(object: &Value) -> Self {
        let kind = text(&object["kind"]);
        let metadata = &object["metadata"];
        // All versions of a kind have the same scope, so looking up `v1` is enough.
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

    /// Calls `matches` with the object's current kind, namespace and name, and with each
    /// combination that the object had earlier. Returns whether any call returns `true`.
    pub(super) fn any_id_matches(&self, matches: impl Fn(&ResourceId) -> bool) -> bool {
        matches(&self.id()) || self.earlier_ids.iter().any(matches)
    }

    /// Saves the object's current kind, namespace and name, so that references to them can still
    /// find the object later. Call this method before changing the name or the namespace.
    pub(super) fn remember_name_and_namespace(&mut self) {
        self.earlier_ids.push(self.id());
    }

    /// Returns the finished object and its origin. Returns `None` if the `local-config` annotation
    /// excludes the object from the output.
    pub(super) fn into_output(mut self) -> Option<(Value, ManifestLocation)> {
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

/// Converts annotation values that are numbers or booleans into strings.
pub(super) fn quote_annotations(object: &mut Value) {
    if let Some(Value::Object(pairs)) = object.pointer_mut("/metadata/annotations") {
        for value in pairs.values_mut().filter(|value| value.is_number() || value.is_boolean()) {
            *value = value.to_string().into();
        }
    }
}

/// Returns whether a mapping is missing or has no keys.
pub(super) fn is_missing_or_empty(mapping: &Value) -> bool {
    mapping.is_null() || mapping.as_object().is_some_and(|fields| fields.is_empty())
}

pub(super) fn group_and_version(object: &Value) -> (&str, &str) {
    let api_version = text(&object["apiVersion"]);
    api_version.split_once('/').unwrap_or(("", api_version))
}

/// Returns the index of the resource that a patch or a generated object refers to. The reference
/// may use the resource's current name or an earlier name. Returns `None` if no resource matches,
/// and an error if several resources match.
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
            "the {} {} fits several objects; use the current name and namespace of the object \
             that you mean, including the changes that kustomizations have already made to them",
            id.kind,
            id.name
        ),
    }
}

/// Returns an error if an object has no name, or if two objects have the same identity.
pub(super) fn check_unique_names(resources: &[Resource]) -> anyhow::Result<()> {
    let mut seen = HashSet::new();
    for resource in resources {
        let ResourceId { kind, namespace, name } = resource.id();
        if name.is_empty() {
            let error = anyhow!(
                "a {kind} has no name; set metadata.name, and put the name in quotes if it is a \
                 number"
            );
            return Err(resource.origin.add_manifest_hint_to_error(error));
        }
        if !seen.insert((text(&resource.object["apiVersion"]), resource.id())) {
            bail!(
                "the {kind} {name} is defined twice in namespace {namespace:?}; rename one of \
                 the two objects"
            );
        }
    }
    Ok(())
}
