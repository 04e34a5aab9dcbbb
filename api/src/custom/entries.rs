//! Creates the catalogue entries for custom kinds. A catalogue entry is a [`Resource`], which tells
//! the API server how to serve one version of a kind.
//!
//! A catalogue entry is never freed, and its names never change. So only one entry is created for
//! each distinct set of names, and it is reused. The entry's schema and columns are behind a lock,
//! and are replaced when the CRD changes. When the CRD is deleted, the entry keeps only a small
//! copy of the CRD without the schemas.

use std::collections::HashMap;
use std::sync::Arc;

use super::definition::{Definition, Names, Scale};
use super::kind::{CustomKindBehaviour, Kind};
use crate::catalogue::subresources::{SCALE, status_subresource};
use crate::catalogue::{Resource, ScalePaths, version};

/// Contains a [`Resource`] for each version of each custom kind. A `Resource` tells the API server
/// how to serve that version. Each `Resource` is created only once, and then reused.
#[derive(Default)]
pub struct Entries {
    by_key: HashMap<EntryKey, (&'static Resource, &'static CustomKindBehaviour)>,
    interned_strings: HashMap<String, &'static str>,
}

/// The key for finding and reusing the [`Resource`] of a custom kind. It consists of the properties
/// that cannot change in an existing `Resource`, such as its names and subresources.
#[derive(PartialEq, Eq, Hash)]
struct EntryKey {
    group: String,
    version: String,
    names: Names,
    namespaced: bool,
    has_status: bool,
    scale: Option<Scale>,
    deprecation_warning: Option<String>,
}

impl Entries {
    /// Returns the catalogue entries of a CRD, one for each served version.
    pub fn of(&mut self, definition: &Arc<Definition>) -> Vec<&'static Resource> {
        let versions = definition.versions.iter().enumerate().filter(|(_, version)| version.served);
        let mut versions: Vec<_> = versions.collect();
        versions.sort_by(|(_, a), (_, b)| version::compare(&a.name, &b.name));
        let kinds = versions
            .into_iter()
            .map(|(version_index, _)| Kind { definition: definition.clone(), version_index });
        kinds.map(|kind| self.ensure_resource_for_kind(kind)).collect()
    }

    /// Drops the references to all CRDs except those in `current`, so that their memory is freed.
    ///
    /// Each [`Resource`] of a custom kind refers to its CRD, and a running request may still use
    /// any `Resource`. A `Resource` switches to the CRD in `current` if that CRD still has its
    /// version. Otherwise it keeps only a small copy of the old CRD, without the schemas.
    pub fn retain<'a>(&mut self, current: impl Iterator<Item = &'a Arc<Definition>>) {
        let current: HashMap<_, _> = current.map(|crd| ((&crd.name, &crd.uid), crd)).collect();
        for (_, custom) in self.by_key.values() {
            let kind = custom.kind();
            let old_crd = kind.definition();
            let version = kind.version();
            let current_crd = current.get(&(&old_crd.name, &old_crd.uid)).copied();
            if old_crd.is_copy_without_schemas()
                || current_crd.is_some_and(|crd| Arc::ptr_eq(crd, old_crd))
            {
                continue;
            }
            let successor = current_crd.and_then(|crd| {
                let version_index =
                    crd.versions.iter().position(|other| other.name == version.name)?;
                Some(Kind { definition: crd.clone(), version_index })
            });
            let outline = || Kind {
                definition: Arc::new(old_crd.to_copy_without_schemas(version)),
                version_index: 0,
            };
            custom.replace_crd_and_version(successor.unwrap_or_else(outline));
        }
    }

    fn ensure_resource_for_kind(&mut self, kind: Kind) -> &'static Resource {
        let definition = &kind.definition;
        let version = kind.version();
        let warning = version.deprecated.then(|| kind.deprecation_warning());
        let key = EntryKey {
            group: definition.group.clone(),
            version: version.name.clone(),
            names: definition.names.clone(),
            namespaced: definition.namespaced,
            has_status: version.subresources.status.is_some(),
            scale: version.subresources.scale.clone(),
            deprecation_warning: warning,
        };
        if let Some((resource, custom)) = self.by_key.get(&key) {
            custom.replace_crd_and_version(kind);
            return resource;
        }
        let custom: &'static CustomKindBehaviour =
            Box::leak(Box::new(CustomKindBehaviour::new(kind)));
        let resource: &'static Resource = Box::leak(Box::new(self.build_resource(&key, custom)));
        self.by_key.insert(key, (resource, custom));
        resource
    }

    fn build_resource(
        &mut self,
        key: &EntryKey,
        behaviour: &'static CustomKindBehaviour,
    ) -> Resource {
        let group = self.intern_string(&key.group);
        let version = self.intern_string(&key.version);
        let kind = self.intern_string(&key.names.kind);
        let mut subresources = Vec::new();
        if key.has_status {
            subresources.push(status_subresource(kind, group, version));
        }
        let scale = key.scale.as_ref().map(|scale| {
            subresources.push(SCALE);
            let mut to_json_pointer = |path: &str| self.intern_string(&path.replace('.', "/"));
            let paths = ScalePaths {
                spec_replicas: to_json_pointer(&scale.spec_replicas_path),
                status_replicas: to_json_pointer(&scale.status_replicas_path),
                selector: to_json_pointer(scale.label_selector_path.as_deref().unwrap_or_default()),
            };
            &*Box::leak(Box::new(paths))
        });
        Resource {
            group,
            version,
            kind,
            plural: self.intern_string(&key.names.plural),
            singular: self.intern_string(&key.names.singular),
            list_kind: Some(self.intern_string(&key.names.list_kind)),
            short_names: self.intern_list(&key.names.short_names),
            categories: self.intern_list(&key.names.categories),
            namespaced: key.namespaced,
            subresources: subresources.leak(),
            behaviour,
            scale,
            needs_version: true,
            deprecated: key
                .deprecation_warning
                .as_deref()
                .map(|warning| self.intern_string(warning)),
            ..Resource::BASE
        }
    }

    fn intern_list(&mut self, names: &[String]) -> &'static [&'static str] {
        let names: Vec<&'static str> = names.iter().map(|name| self.intern_string(name)).collect();
        names.leak()
    }

    /// Returns a copy of `text` that is never freed. Equal strings share one copy.
    fn intern_string(&mut self, text: &str) -> &'static str {
        if let Some(interned) = self.interned_strings.get(text) {
            return interned;
        }
        let leaked: &'static str = text.to_owned().leak();
        self.interned_strings.insert(text.to_owned(), leaked);
        leaked
    }
}
