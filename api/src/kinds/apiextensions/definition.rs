//! The kind CustomResourceDefinition (CRD), which adds a new kind to the API.
//!
//! CRDs are large and consist mostly of schemas. They therefore remain JSON values, and are checked
//! against their shape instead of being decoded into a Rust type. A CRD's accepted names and
//! conditions depend on the other CRDs, so the API server computes them when it writes the CRD
//! ([`crate::custom::conditions`]).

use serde_json::{Map, Value, json};

use super::validate;
use crate::catalogue::prepare::{self, Rules};
use crate::catalogue::subresources::status_subresource;
use crate::catalogue::{
    Behaviour, Column, DecodeError, FieldError, Part, Resource, schema_of, shaped,
};
use crate::custom::{CLEANUP, conditions, nested};
use crate::meta::metadata_mut;
use crate::shape::{self, Struct};
use crate::untyped::Place as _;
use crate::{table, warnings};

const GROUP: &str = "apiextensions.k8s.io";

pub(super) const ENTRY: Resource = Resource {
    group: GROUP,
    version: "v1",
    kind: "CustomResourceDefinition",
    plural: "customresourcedefinitions",
    singular: "customresourcedefinition",
    short_names: &["crd", "crds"],
    categories: &["api-extensions"],
    namespaced: false,
    needs_version: true,
    warn: Some(warnings::warn_about_unknown_crd_formats),
    subresources: &[status_subresource("CustomResourceDefinition", GROUP, "v1")],
    behaviour: &CrdBehaviour,
    ..Resource::BASE
};

struct CrdBehaviour;

impl Behaviour for CrdBehaviour {
    fn normalize(&self, object: &mut Value) -> Result<Vec<String>, DecodeError> {
        let Some(shape) = self.shape() else { return Ok(Vec::new()) };
        shape::repair(object, shape::Shape::Struct(shape));
        shaped::normalize(object, shape)
    }

    fn default(&self, object: &mut Value) {
        set_defaults(object);
    }

    fn prepare_create(&self, object: &mut Value) {
        prepare::create(object, &Rules::FULL);
        let storage = storage_version_as_list(object);
        object.put(&["status"], json!({"storedVersions": storage}));
    }

    fn prepare_update(&self, object: &mut Value, old: &Value, part: Part) {
        prepare::update(object, old, part, &Rules::FULL, self.shape());
        if part != Part::Main {
            return;
        }
        let storage = storage_version_as_list(object);
        let stored = object.place(&["status", "storedVersions"]);
        if !stored.is_array() {
            *stored = json!([]);
        }
        if let Value::Array(stored) = stored
            && let Some(storage) = storage.first()
            && !stored.iter().any(|known| known == storage)
        {
            stored.push(json!(storage));
        }
    }

    fn restrict(&self, config: &mut Value, part: Part) {
        prepare::remove_unwritable_fields(config, part, &Rules::FULL);
    }

    /// Marks the CRD as terminating and adds a finalizer, so that its custom resources are deleted
    /// before the CRD itself.
    fn prepare_delete(&self, object: &mut Value, now: &str) {
        conditions::terminate(object, now);
        let Value::Object(map) = object else { return };
        let finalizers = metadata_mut(map).entry("finalizers").or_insert_with(|| json!([]));
        if let Value::Array(finalizers) = finalizers
            && !finalizers.iter().any(|known| known == CLEANUP)
        {
            finalizers.push(json!(CLEANUP));
        }
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        validate::errors_on_create(object)
    }

    fn validate_update(&self, object: &Value, old: &Value, part: Part) -> Vec<FieldError> {
        validate::errors_on_update(object, old, part)
    }

    fn columns(&self) -> Vec<Column> {
        table::NAME_AND_CREATION.columns.to_vec()
    }

    fn row(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        (table::NAME_AND_CREATION.row)(object, now)
    }

    fn selectable(&self, _: &Value, _: &str) -> Option<String> {
        None
    }

    fn shape(&self) -> Option<&'static Struct> {
        Struct::named("apiextensions.v1.CustomResourceDefinition")
    }

    fn schema(&self) -> Value {
        schema_of(self.shape())
    }
}

/// Returns a list with the name of the CRD's storage version. The list is empty if no version is
/// marked as the storage version.
fn storage_version_as_list(object: &Value) -> Vec<String> {
    let versions = object.pointer("/spec/versions").and_then(Value::as_array);
    let storage = versions.into_iter().flatten().find(|version| version["storage"] == true);
    storage.and_then(|version| version["name"].as_str()).map(str::to_owned).into_iter().collect()
}

fn set_defaults(object: &mut Value) {
    let storage = storage_version_as_list(object);
    let Some(spec) = object.get_mut("spec").and_then(Value::as_object_mut) else { return };
    if let Some(Value::Object(names)) = spec.get_mut("names") {
        let kind = names.get("kind").and_then(Value::as_str).unwrap_or_default().to_owned();
        let mut fill = |name: &str, text: String| {
            let is_set = |value: &Value| value.as_str().is_some_and(|text| !text.is_empty());
            if !kind.is_empty() && !names.get(name).is_some_and(is_set) {
                names.insert(name.to_owned(), text.into());
            }
        };
        fill("singular", kind.to_lowercase());
        fill("listKind", format!("{kind}List"));
    }
    for version in spec.get_mut("versions").and_then(Value::as_array_mut).into_iter().flatten() {
        // The settings of the `status` subresource have no fields, so remove any content.
        if let Some(Value::Object(status)) = version.pointer_mut("/subresources/status") {
            status.clear();
        }
        version
            .pointer_mut("/schema/openAPIV3Schema")
            .into_iter()
            .for_each(remove_invalid_items_keywords);
    }
    let conversion = spec.entry("conversion").or_insert_with(|| json!({"strategy": "None"}));
    if let Some(Value::Object(service)) = conversion.pointer_mut("/webhook/clientConfig/service") {
        set_default_service_port(service);
    }
    let stored = object.pointer("/status/storedVersions").and_then(Value::as_array);
    if stored.is_none_or(Vec::is_empty) && !storage.is_empty() {
        object.put(&["status", "storedVersions"], json!(storage));
    }
}

fn set_default_service_port(service: &mut Map<String, Value>) {
    if service.get("port").is_none_or(Value::is_null) {
        service.insert("port".to_owned(), json!(443));
    }
}

/// Removes invalid `items` fields from the schema and its nested schemas. Such a field is neither
/// an object nor a list. The Go decoder of Kubernetes does the same.
fn remove_invalid_items_keywords(schema: &mut Value) {
    let Value::Object(schema) = schema else { return };
    schema.retain(|key, value| key != "items" || value.is_object() || value.is_array());
    nested::for_each_child_schema(schema, remove_invalid_items_keywords);
}
