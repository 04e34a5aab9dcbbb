//! Reads `samples.yaml`, which contains test data for each kind that the server stores.

use serde::Deserialize as _;
use serde_json::{Value, json};
use skiff_api::catalogue::{self, Resource};
use skiff_api::patch::apply_merge;

/// The test data for one kind, from `samples.yaml`.
pub(crate) struct Sample {
    pub(crate) resource: &'static Resource,
    /// A valid object of this kind.
    pub(crate) object: Value,
    /// A merge patch that the server accepts for the object.
    pub(crate) valid_patch: Value,
    /// A status to write through the `status` subresource, or `None` if the kind has no such
    /// subresource.
    pub(crate) status: Option<Value>,
    /// Merge patches that the server must reject as invalid.
    pub(crate) invalid_patches: Vec<Value>,
    /// Names for additional objects of a kind that restricts its names. An entry is a merge patch
    /// instead if other fields depend on the name.
    additional_names: Vec<Value>,
}

/// Reads the samples of all stored kinds from `samples.yaml`.
pub(crate) fn load_samples() -> Vec<Sample> {
    let mut text = serde_yaml::Value::deserialize(serde_yaml::Deserializer::from_str(
        include_str!("samples.yaml"),
    ))
    .unwrap();
    text.apply_merge().unwrap();
    let list: Vec<Value> = serde_yaml::from_value(text).unwrap();
    list.into_iter().map(Sample::from_entry).collect()
}

impl Sample {
    fn from_entry(mut sample: Value) -> Self {
        let object = sample["object"].take();
        let version = object["apiVersion"].as_str().unwrap();
        let kind = object["kind"].as_str().unwrap();
        let (group, version) = version.split_once('/').unwrap_or(("", version));
        let take_list = |value: &mut Value| match value.take() {
            Value::Array(list) => list,
            _ => Vec::new(),
        };
        Self {
            resource: catalogue::find_kind(group, version, kind).unwrap(),
            valid_patch: sample["change"].take(),
            status: Some(sample["status"].take()).filter(Value::is_object),
            invalid_patches: take_list(&mut sample["refused"]),
            additional_names: take_list(&mut sample["named"]),
            object,
        }
    }

    /// Returns the URL path of the resource's collection, in the namespace `default` if the
    /// resource is namespaced.
    pub(crate) fn collection_path(resource: &Resource) -> String {
        Self::collection_path_in(resource, "/namespaces/default")
    }

    /// Returns the URL path of the resource's collection. `namespace_path` is a part of a path such
    /// as `/namespaces/default`, or is empty for all namespaces.
    pub(crate) fn collection_path_in(resource: &Resource, namespace_path: &str) -> String {
        let root = if resource.group.is_empty() { "/api" } else { "/apis" };
        let namespace = if resource.namespaced { namespace_path } else { "" };
        format!("{root}/{}{namespace}/{}", resource.api_version(), resource.plural)
    }

    pub(crate) fn name(&self) -> &str {
        self.object["metadata"]["name"].as_str().unwrap()
    }

    /// Builds another object of this kind, with the `n`th additional name. `label` is the value of
    /// the object's label `part`.
    pub(crate) fn additional_object(&self, n: usize, label: &str) -> Value {
        let mut object = self.object.clone();
        match self.additional_names.get(n) {
            Some(patch @ Value::Object(_)) => apply_merge(&mut object, patch),
            Some(name) => object["metadata"]["name"] = name.clone(),
            None => object["metadata"]["name"] = json!(format!("further-{n}")),
        }
        object["metadata"]["labels"]["part"] = json!(label);
        object
    }
}

/// Returns the resource's API version and kind for use in messages, such as `apps/v1 Deployment`.
pub(crate) fn version_and_kind(resource: &Resource) -> String {
    format!("{} {}", resource.api_version(), resource.kind)
}

#[test]
fn every_stored_kind_has_a_sample() {
    let samples = load_samples();
    for resource in catalogue::all() {
        let can_be_created = resource.is_stored() && resource.verbs.contains(&"create");
        if resource.legacy.is_some() || !can_be_created {
            continue;
        }
        let count = samples.iter().filter(|sample| std::ptr::eq(sample.resource, resource)).count();
        assert_eq!(count, 1, "{}", version_and_kind(resource));
    }
}
