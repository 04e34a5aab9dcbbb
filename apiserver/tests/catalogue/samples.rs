//! Reads the samples, one for each stored kind.

use serde::Deserialize as _;
use serde_json::{Value, json};
use skiff_api::catalogue::{self, Resource};
use skiff_api::patch::apply_merge;

/// Test data for one kind.
pub(crate) struct Sample {
    pub(crate) resource: &'static Resource,
    /// A valid object.
    pub(crate) object: Value,
    /// A valid patch.
    pub(crate) valid_patch: Value,
    /// A status for the object.
    pub(crate) status: Option<Value>,
    /// Invalid patches.
    pub(crate) invalid_patches: Vec<Value>,
    /// Names or patches for further objects.
    additional_names: Vec<Value>,
}

/// The samples of all stored kinds.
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

    /// Path of a kind's collection in the namespace `default`.
    pub(crate) fn collection_path(resource: &Resource) -> String {
        Self::collection_path_in(resource, "/namespaces/default")
    }

    /// Path of a kind's collection, in all namespaces if `namespace_path` is empty.
    pub(crate) fn collection_path_in(resource: &Resource, namespace_path: &str) -> String {
        let root = if resource.group.is_empty() { "/api" } else { "/apis" };
        let namespace = if resource.namespaced { namespace_path } else { "" };
        format!("{root}/{}{namespace}/{}", resource.api_version(), resource.plural)
    }

    pub(crate) fn name(&self) -> &str {
        self.object["metadata"]["name"].as_str().unwrap()
    }

    /// An additional object, with the `n`th name and a label.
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

/// `apps/v1 Deployment`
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
