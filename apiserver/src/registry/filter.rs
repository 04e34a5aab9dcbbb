//! Filters the objects of a collection by label and field selectors.
//!
//! The filter avoids parsing objects where it can. Most requests have no selector, and many select
//! only a name, which is part of the key. When a node selects its own pods, the pods of other nodes
//! are not parsed either.

use std::borrow::Cow;

use skiff_api::catalogue::Resource;
use skiff_api::selector::{FieldSelector, LabelSelector};
use skiff_store::{Entry, Tag};

use super::field_cache::FieldCache;
use super::{ResourceCall, takeover};
use crate::error::ApiError;
use crate::stored::object::FieldParseMode;
use crate::stored::{labels, object};

const NODE_NAME_FIELD: &str = "spec.nodeName";

/// Nodes and the scheduler use these fields to select the pods that they watch. When a watch parses
/// a pod, it caches the values of both fields. Other watches then need not parse the pod again.
const WATCHED_POD_FIELDS: &[&str] = &[NODE_NAME_FIELD, "status.phase"];

/// The label selector and field selector of one list or watch request.
pub(crate) struct SelectorFilter {
    stored: &'static Resource,
    labels: LabelSelector,
    fields: FieldSelector,
    /// A piece of JSON text that every matching object must contain. Objects without this text are
    /// skipped without being parsed.
    pub(super) tag: Option<Tag>,
    /// The old API version of the request, if the field selector uses a field that exists only in
    /// that version.
    legacy_version: Option<&'static Resource>,
    /// The cache of field values. Only watches use it.
    cache: Option<FieldCache>,
    hides_stand_ins: bool,
}

impl SelectorFilter {
    /// Parses the selectors of a call. Fails with status 400 if a selector has invalid syntax or
    /// uses an unsupported field.
    pub(crate) fn from_request_selectors(call: &ResourceCall) -> Result<Self, ApiError> {
        let options = &call.options;
        let labels = LabelSelector::parse(&options.label_selector)
            .map_err(|err| ApiError::bad_request(format!("unable to parse requirement: {err}")))?;
        let mut fields = FieldSelector::parse(&options.field_selector).map_err(|err| {
            ApiError::bad_request(format!(
                "invalid field selector {:?}: {err}",
                options.field_selector
            ))
        })?;
        let is_part_of_key = |field: &str| matches!(field, "metadata.name" | "metadata.namespace");
        let is_selectable = |resource: &Resource, field: &str| {
            resource.behaviour.selectable(&serde_json::Value::Null, field).is_some()
        };
        let mut legacy_version = None;
        for requirement in &fields.requirements {
            let field = requirement.field.as_str();
            if is_part_of_key(field) || is_selectable(call.stored, field) {
                continue;
            }
            if is_selectable(call.resource, field) {
                legacy_version = Some(call.resource);
            } else {
                return Err(ApiError::bad_request(format!("field label not supported: {field}")));
            }
        }
        // A request for `/watch/…/pods/NAME` watches a single object. Only this name was
        // authorized, so the name is always added to the field selector.
        if !call.info.name.is_empty() {
            fields.requirements.push(skiff_api::selector::FieldRequirement {
                field: "metadata.name".to_owned(),
                value: call.info.name.clone(),
                equal: true,
            });
        }
        let is_pods = call.stored.group.is_empty() && call.stored.plural == "pods";
        // The request may select the pods of one node. The filter can then search each pod's JSON
        // text for that `nodeName` before it parses the pod. This does not work for an empty node
        // name, because a pod without a node has no `nodeName` field.
        let node_requirement = fields.requirements.iter().find(|requirement| {
            is_pods
                && requirement.field == NODE_NAME_FIELD
                && requirement.equal
                && !requirement.value.is_empty()
        });
        let tag = node_requirement.and_then(|node| Tag::new("nodeName", &node.value));
        let hides_stand_ins = takeover::must_hide_preinstalled_objects(call);
        Ok(Self {
            stored: call.stored,
            labels,
            fields,
            tag,
            legacy_version,
            cache: None,
            hides_stand_ins,
        })
    }

    /// Lets the filter take the values for its field selector from `cache`, if possible, instead of
    /// parsing each object. This is meant for watches, which all share one cache.
    pub(super) fn with_cache(self, cache: &FieldCache) -> Self {
        // The cache contains the fields of objects as they are stored. Do not use the cache if the
        // selector reads fields that depend on the API version of the request.
        let cache =
            (self.legacy_version.is_none() && !self.reads_custom_fields()).then(|| cache.clone());
        Self { cache, ..self }
    }

    /// Returns whether the field selector uses fields of a custom resource outside `metadata`. Such
    /// fields belong to the API version of the request, so objects must be converted before they
    /// are matched.
    pub(super) fn reads_custom_fields(&self) -> bool {
        let mut fields = self.fields.requirements.iter();
        fields.any(|requirement| !requirement.field.starts_with("metadata."))
            && self.stored.behaviour.custom().is_some()
    }

    /// Returns whether the filter lets every object through.
    pub(crate) fn matches_everything(&self) -> bool {
        self.labels.is_empty() && self.fields.is_empty() && !self.hides_stand_ins
    }

    /// Returns whether the entry's object matches the selectors. An object that cannot be decoded
    /// does not match, so that it cannot make the whole request fail.
    pub(crate) fn matches(&self, entry: &Entry) -> bool {
        if self.matches_everything() {
            return true;
        }
        if self.tag.as_ref().is_some_and(|tag| !tag.is_in(&entry.value)) {
            return false;
        }
        if self.hides_stand_ins && takeover::entry_is_unchanged_preinstalled_object(entry) {
            return false;
        }
        let (namespace, name) = namespace_and_name(self.stored, &entry.key);
        let value_from_key = |field: &str| match field {
            "metadata.name" => Some(name),
            "metadata.namespace" => Some(namespace),
            _ => None,
        };
        let mut needs_parsed_fields = false;
        for requirement in &self.fields.requirements {
            match value_from_key(&requirement.field) {
                Some(value) if (value == requirement.value) != requirement.equal => return false,
                Some(_) => {}
                None => needs_parsed_fields = true,
            }
        }
        if !labels::selector_matches_entry(&self.labels, entry) {
            return false;
        }
        !needs_parsed_fields || self.fields_match(entry)
    }

    /// Whether the object's fields match the field selector.
    fn fields_match(&self, entry: &Entry) -> bool {
        let wanted: Vec<&str> =
            self.fields.requirements.iter().map(|requirement| &*requirement.field).collect();
        let read_for_all_watches = || {
            let is_pod = self.stored.group.is_empty() && self.stored.plural == "pods";
            let others =
                WATCHED_POD_FIELDS.iter().filter(|field| is_pod && !wanted.contains(field));
            self.read_field_values(entry, &Vec::from_iter(wanted.iter().chain(others).copied()))
        };
        let values = match &self.cache {
            Some(cache) => cache.get_or_read_field_values(entry, &wanted, read_for_all_watches),
            None => self.read_field_values(entry, &wanted),
        };
        let Ok(values) = values else { return false };
        let value = |field: &str| values.iter().find(|(name, _)| name == field)?.1.as_deref();
        self.fields.matches(|field| value(field).map(Cow::Borrowed))
    }

    /// Parses the stored object `entry`, and returns the values of `fields` in that object.
    fn read_field_values(
        &self,
        entry: &Entry,
        fields: &[&str],
    ) -> Result<Vec<(String, Option<String>)>, ApiError> {
        // To save time, parse a top-level section of the object, such as `spec`, only if it can
        // contain a wanted field. A name such as `spec.nodeName` begins with its section. A name
        // without a dot, or a field of an old API version, may be in any section.
        let may_be_in_part =
            |part: &str, field: &str| field.split_once('.').is_none_or(|(first, _)| first == part);
        let wanted = |part: &str| match self.legacy_version {
            Some(_) => FieldParseMode::Everything,
            None if fields.iter().any(|field| may_be_in_part(part, field)) => {
                FieldParseMode::WithoutLists
            }
            None => FieldParseMode::Nothing,
        };
        let object = object::decode_top_level_fields(&entry.value, &wanted)?;
        let legacy_view = self
            .legacy_version
            .map(|view| (view, object::convert_to_version(view, object.clone())));
        let value_in_legacy_view = |field: &str| {
            let (view, shown) = legacy_view.as_ref()?;
            view.behaviour.selectable(shown, field)
        };
        let value = |field: &str| match field {
            "metadata.name" => Some(object::meta(&object, "name").to_owned()),
            "metadata.namespace" => Some(object::meta(&object, "namespace").to_owned()),
            _ => self
                .stored
                .behaviour
                .selectable(&object, field)
                .or_else(|| value_in_legacy_view(field)),
        };
        Ok(fields.iter().map(|field| ((*field).to_owned(), value(field))).collect())
    }
}

/// Extracts an object's namespace and name from its store key.
fn namespace_and_name<'a>(stored: &Resource, key: &'a str) -> (&'a str, &'a str) {
    let mut parts = key.rsplitn(3, '/');
    let name = parts.next().unwrap_or_default();
    let namespace = if stored.namespaced { parts.next().unwrap_or_default() } else { "" };
    (namespace, name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_read_from_keys() {
        let pods = skiff_api::catalogue::find("", "v1", "pods").unwrap();
        let nodes = skiff_api::catalogue::find("", "v1", "nodes").unwrap();
        assert_eq!(namespace_and_name(pods, "/core/pods/default/a"), ("default", "a"));
        assert_eq!(namespace_and_name(nodes, "/core/nodes/n"), ("", "n"));
    }
}
