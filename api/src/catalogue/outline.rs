//! A lightweight list of the built-in kinds for clients. It contains only each kind's names and the
//! description of its fields.
//!
//! A [`Resource`] points to all code of its kind. So a single lookup in the full catalogue would
//! link every kind's validation, tables and schemas into the client's binary. An [`Outline`] is
//! copied from the `Resource` at compile time, without those pointers.

use std::sync::LazyLock;

use k8s_openapi::api::core::v1::{ConfigMap, Secret, Service};
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use serde_json::Value;

use super::{Behaviour as _, DecodeError, EntryKey, FieldError, Resource, Subresource, Typed};
use crate::shape::Struct;
use crate::{kinds, versions};

/// The names and verbs of one version of a built-in kind, without the code that handles its
/// objects.
#[derive(Clone, Copy)]
#[expect(missing_docs, reason = "the public fields are those of `Resource`")]
pub struct Outline {
    pub group: &'static str,
    pub version: &'static str,
    pub kind: &'static str,
    pub plural: &'static str,
    pub singular: &'static str,
    pub short_names: &'static [&'static str],
    pub categories: &'static [&'static str],
    pub namespaced: bool,
    pub verbs: &'static [&'static str],
    pub(crate) subresources: &'static [Subresource],
    /// The group, version and kind for looking up the definitions of this kind's fields. An API
    /// version that Kubernetes has removed uses the definitions of its replacement.
    pub(crate) type_name: EntryKey,
    /// The function that converts an object to the current version. It applies to an API version
    /// that Kubernetes has removed.
    pub(crate) to_current: Option<fn(&mut Value)>,
    /// A function that returns `true` if a validation error must be ignored, because this API
    /// version did not have the rule. It is set only for API versions that Kubernetes has removed.
    pub(crate) allows: Option<fn(&FieldError) -> bool>,
}

impl Outline {
    /// Finds a resource by group, version and plural name.
    pub fn find(group: &str, version: &str, plural: &str) -> Option<&'static Self> {
        ALL_OUTLINES.iter().find(|outline| {
            (outline.plural, outline.group, outline.version) == (plural, group, version)
        })
    }

    /// Finds a kind by group, version and kind.
    pub fn find_kind(group: &str, version: &str, kind: &str) -> Option<&'static Self> {
        ALL_OUTLINES.iter().find(|outline| {
            (outline.kind, outline.group, outline.version) == (kind, group, version)
        })
    }

    /// Returns the names of the kind's subresources.
    pub fn subresources(&self) -> impl Iterator<Item = &'static str> {
        self.subresources.iter().map(|sub| sub.name)
    }

    /// Returns the description of the kind's fields, which strategic merge patches need.
    pub fn shape(&self) -> Option<&'static Struct> {
        let (group, version, kind) = self.type_name;
        Struct::of_kind(group, version, kind)
    }

    /// Decodes an object like [`Resource::decode`], but supports only Ingresses and the kinds that
    /// an Ingress can refer to. Returns an error for all other kinds.
    pub fn decode_for_ingress(&self, object: &mut Value) -> Result<Vec<String>, DecodeError> {
        let (group, version, kind) = self.type_name;
        if let Some(to_current) = self.to_current {
            to_current(object);
            if let Value::Object(fields) = object {
                fields.insert("apiVersion".into(), format!("{group}/{version}").into());
            }
        }
        match kind {
            "Ingress" => Typed::<Ingress>::PLAIN.normalize(object),
            "IngressClass" => Typed::<IngressClass>::PLAIN.normalize(object),
            "Service" => Typed::<Service>::PLAIN.normalize(object),
            "Secret" => Typed::<Secret>::PLAIN.normalize(object),
            "ConfigMap" => Typed::<ConfigMap>::PLAIN.normalize(object),
            _ => Err(DecodeError::UnrelatedToIngress { kind }),
        }
    }

    /// Validates a decoded Ingress. `self` describes the original API version of the Ingress, and
    /// the rules of that version apply.
    pub fn validate_ingress(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Typed::<Ingress>::with_validation().validate_create(object);
        errors.retain(|error| !self.allows.is_some_and(|allows| allows(error)));
        errors
    }

    const fn from_resource(entry: &Resource) -> Self {
        Self {
            group: entry.group,
            version: entry.version,
            kind: entry.kind,
            plural: entry.plural,
            singular: entry.singular,
            short_names: entry.short_names,
            categories: entry.categories,
            namespaced: entry.namespaced,
            verbs: entry.verbs,
            subresources: entry.subresources,
            type_name: match entry.legacy {
                Some(view) if !view.own_type => (view.current.0, view.current.1, entry.kind),
                _ => (entry.group, entry.version, entry.kind),
            },
            to_current: None,
            allows: None,
        }
    }
}

static ALL_OUTLINES: LazyLock<Vec<Outline>> = LazyLock::new(|| {
    static CURRENT: [Option<Outline>; 96] = build_outlines(kinds::ALL);
    static WITHOUT_SUCCESSOR: [Option<Outline>; versions::KEPT.len()] =
        build_outlines(&[versions::KEPT]);
    let mut all = Vec::from_iter(CURRENT.iter().flatten().copied());
    all.extend(versions::resource_summaries_for_removed_versions(&all));
    all.extend(WITHOUT_SUCCESSOR.iter().flatten());
    all
});

/// Copies the names and verbs of each [`Resource`] into a lightweight [`Outline`] at compile time.
/// Compilation fails if there are more than `N` resources.
const fn build_outlines<const N: usize>(mut groups: &[&[Resource]]) -> [Option<Outline>; N] {
    let mut outlines = [None; N];
    let mut count = 0;
    while let [group, later @ ..] = groups {
        let mut entries = *group;
        while let [entry, rest @ ..] = entries {
            outlines[count] = Some(Outline::from_resource(entry));
            entries = rest;
            count += 1;
        }
        groups = later;
    }
    outlines
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::catalogue;

    #[test]
    fn outlines_agree_with_the_catalogue() {
        let facts = |outline: &Outline| {
            let names =
                [outline.group, outline.version, outline.kind, outline.plural, outline.singular];
            let lists = [outline.short_names, outline.categories, outline.verbs];
            (names, lists, outline.namespaced, Vec::from_iter(outline.subresources()))
        };
        assert_eq!(ALL_OUTLINES.len(), catalogue::all().count());
        for (outline, entry) in ALL_OUTLINES.iter().zip(catalogue::all()) {
            assert_eq!(facts(outline), facts(&Outline::from_resource(entry)));
            let shape = entry.behaviour.shape();
            assert_eq!(outline.shape().map(|shape| shape.name), shape.map(|shape| shape.name));
        }
    }

    #[test]
    fn an_ingress_is_read_as_the_catalogue_reads_it() {
        for entry in catalogue::all().filter(|entry| entry.kind == "Ingress") {
            let outline = Outline::find(entry.group, entry.version, entry.plural).unwrap();
            let spec = json!({"backend": {"serviceName": "a", "servicePort": 80}, "bogus": 1});
            let mut by_outline =
                json!({"apiVersion": entry.api_version(), "kind": "Ingress", "spec": spec});
            let mut by_catalogue = by_outline.clone();
            assert_eq!(
                outline.decode_for_ingress(&mut by_outline).map_err(|error| error.to_string()),
                entry.decode(&mut by_catalogue).map_err(|error| error.to_string())
            );
            assert_eq!(by_outline, by_catalogue);
            let mut errors = entry.stored().validate_derived(&by_catalogue);
            entry.excuse(&mut errors);
            assert_eq!(outline.validate_ingress(&by_outline), errors);
        }
    }
}
