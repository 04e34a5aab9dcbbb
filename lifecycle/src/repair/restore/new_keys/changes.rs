//! Collects the changes to a backup's objects. Each step sees the changes of the earlier steps, so
//! that no step brings back an object that another step has deleted.

use std::collections::BTreeMap;

use serde_json::Value;
use skiff_apiserver::object_keys;
use skiff_store::{KeyRange, Snapshot, StoreError, Write};

/// A backup's objects, and the changes that are planned for them.
pub(super) struct Changes<'a> {
    saved: &'a Snapshot,
    /// The changed objects by their store keys. The value `None` deletes the object.
    changed: BTreeMap<String, Option<Value>>,
}

impl<'a> Changes<'a> {
    pub(super) fn new(saved: &'a Snapshot, changed: BTreeMap<String, Option<Value>>) -> Self {
        Self { saved, changed }
    }

    /// Returns the objects of one resource in all namespaces, each with its store key.
    pub(super) fn list(&self, group: &str, resource: &str) -> Vec<(String, Value)> {
        self.find(&object_keys::range(group, resource, ""), |_| true)
    }

    /// Returns the wanted objects in `range`, each with its store key. Only keys that the backup
    /// has are searched.
    pub(super) fn find(
        &self,
        range: &KeyRange,
        is_wanted: impl Fn(&Value) -> bool,
    ) -> Vec<(String, Value)> {
        let mut found = Vec::new();
        for entry in self.saved.range(range) {
            let object = match self.changed.get(&*entry.key) {
                Some(changed) => changed.clone(),
                None => serde_json::from_slice(&entry.value).ok(),
            };
            if let Some(object) = object.filter(&is_wanted) {
                found.push((entry.key.to_string(), object));
            }
        }
        found
    }

    pub(super) fn put(&mut self, key: String, object: Value) {
        self.changed.insert(key, Some(object));
    }

    pub(super) fn delete(&mut self, key: String) {
        self.changed.insert(key, None);
    }

    pub(super) fn into_writes(self) -> Result<Vec<Write>, StoreError> {
        self.changed.into_iter().map(|(key, object)| encode_change(&key, object)).collect()
    }
}

/// Returns the string at the JSON pointer `pointer`, or `""` if there is none.
pub(super) fn text_at<'a>(object: &'a Value, pointer: &str) -> &'a str {
    object.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

fn encode_change(key: &str, object: Option<Value>) -> Result<Write, StoreError> {
    let Some(object) = object else { return Ok(Write::Delete(key.into())) };
    skiff_apiserver::write_of(key, &object)
        .map_err(|error| StoreError::Invalid(format!("cannot encode {key}: {error}")))
}
