//! Custom kinds as entries of the catalogue.
//!
//! An entry lives as long as the program. Its names never change, so it is made once
//! for each distinct set of them; schema and columns are behind a lock and follow the
//! definition. When the definition goes, the entry keeps only its outline.

use std::collections::HashMap;
use std::sync::Arc;

use super::definition::{Definition, Names, Scale};
use super::kind::{Custom, Kind};
use crate::catalogue::subresources::{SCALE, status};
use crate::catalogue::{Resource, ScalePaths, version};

/// The entries of custom kinds, each made once.
#[derive(Default)]
pub struct Entries {
    known: HashMap<Key, (&'static Resource, &'static Custom)>,
    texts: HashMap<String, &'static str>,
}

/// Everything that an entry says beside its behaviour.
#[derive(PartialEq, Eq, Hash)]
struct Key {
    group: String,
    version: String,
    names: Names,
    namespaced: bool,
    status: bool,
    scale: Option<Scale>,
    warning: Option<String>,
}

impl Entries {
    /// The entries of a definition, one for each served version.
    pub fn of(&mut self, definition: &Arc<Definition>) -> Vec<&'static Resource> {
        let versions = definition.versions.iter().enumerate().filter(|(_, version)| version.served);
        let mut versions: Vec<_> = versions.collect();
        versions.sort_by(|(_, a), (_, b)| version::compare(&a.name, &b.name));
        let kinds = versions.into_iter().map(|(at, _)| Kind { definition: definition.clone(), at });
        kinds.map(|kind| self.entry(kind)).collect()
    }

    /// Releases all definitions but the `current` ones. Requests that are under way may still
    /// use any entry, so it follows its definition as long as that has its version.
    pub fn retain<'a>(&mut self, current: impl Iterator<Item = &'a Arc<Definition>>) {
        let current: HashMap<_, _> = current.map(|now| ((&now.name, &now.uid), now)).collect();
        for (_, custom) in self.known.values() {
            let kind = custom.kind();
            let before = kind.definition();
            let version = kind.version();
            let now = current.get(&(&before.name, &before.uid)).copied();
            if before.is_outline() || now.is_some_and(|now| Arc::ptr_eq(now, before)) {
                continue;
            }
            let successor = now.and_then(|now| {
                let at = now.versions.iter().position(|known| known.name == version.name)?;
                Some(Kind { definition: now.clone(), at })
            });
            let outline = || Kind { definition: Arc::new(before.outline(version)), at: 0 };
            custom.replace(successor.unwrap_or_else(outline));
        }
    }

    fn entry(&mut self, kind: Kind) -> &'static Resource {
        let definition = &kind.definition;
        let version = kind.version();
        let warning = version.deprecated.then(|| kind.deprecation_warning());
        let key = Key {
            group: definition.group.clone(),
            version: version.name.clone(),
            names: definition.names.clone(),
            namespaced: definition.namespaced,
            status: version.subresources.status.is_some(),
            scale: version.subresources.scale.clone(),
            warning,
        };
        if let Some((resource, custom)) = self.known.get(&key) {
            custom.replace(kind);
            return resource;
        }
        let custom: &'static Custom = Box::leak(Box::new(Custom::new(kind)));
        let resource: &'static Resource = Box::leak(Box::new(self.resource(&key, custom)));
        self.known.insert(key, (resource, custom));
        resource
    }

    fn resource(&mut self, key: &Key, behaviour: &'static Custom) -> Resource {
        let group = self.text(&key.group);
        let version = self.text(&key.version);
        let kind = self.text(&key.names.kind);
        let mut subresources = Vec::new();
        if key.status {
            subresources.push(status(kind, group, version));
        }
        let scale = key.scale.as_ref().map(|scale| {
            subresources.push(SCALE);
            let mut pointer = |path: &str| self.text(&path.replace('.', "/"));
            let paths = ScalePaths {
                spec_replicas: pointer(&scale.spec_replicas_path),
                status_replicas: pointer(&scale.status_replicas_path),
                selector: pointer(scale.label_selector_path.as_deref().unwrap_or_default()),
            };
            &*Box::leak(Box::new(paths))
        });
        Resource {
            group,
            version,
            kind,
            plural: self.text(&key.names.plural),
            singular: self.text(&key.names.singular),
            list_kind: Some(self.text(&key.names.list_kind)),
            short_names: self.list(&key.names.short_names),
            categories: self.list(&key.names.categories),
            namespaced: key.namespaced,
            subresources: subresources.leak(),
            behaviour,
            scale,
            needs_version: true,
            deprecated: key.warning.as_deref().map(|warning| self.text(warning)),
            ..Resource::BASE
        }
    }

    fn list(&mut self, names: &[String]) -> &'static [&'static str] {
        let names: Vec<&'static str> = names.iter().map(|name| self.text(name)).collect();
        names.leak()
    }

    fn text(&mut self, text: &str) -> &'static str {
        if let Some(known) = self.texts.get(text) {
            return known;
        }
        let leaked: &'static str = text.to_owned().leak();
        self.texts.insert(text.to_owned(), leaked);
        leaked
    }
}
