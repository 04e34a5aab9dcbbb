//! The kinds that Kubernetes has dropped without a replacement, such as PodSecurityPolicy.
//!
//! Old Helm charts still create such objects, and fail if the API server rejects them. The API
//! server therefore stores these objects, and warns that they have no effect.
//!
//! There are no generated Rust types for these kinds, so their objects are checked against a
//! [`Shape`] instead.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use crate::catalogue::prepare::{self, Rules};
use crate::catalogue::typed::{validate_metadata_only, validate_metadata_update};
use crate::catalogue::{Behaviour, DecodeError, Part, Resource, shaped};
use crate::field::FieldError;
use crate::shape::{Element, Shape, Struct};
use crate::table;
use crate::table::Column;
use crate::untyped::Place as _;

pub(crate) const ENTRIES: &[Resource] = &[
    Resource {
        group: "policy",
        version: "v1beta1",
        kind: "PodSecurityPolicy",
        plural: "podsecuritypolicies",
        singular: "podsecuritypolicy",
        short_names: &["psp"],
        namespaced: false,
        inert: true,
        behaviour: &RemovedKindBehaviour { shape: "policy.v1beta1.PodSecurityPolicy" },
        deprecated: Some(
            "policy/v1beta1 PodSecurityPolicy is deprecated in v1.21+, unavailable in v1.25+",
        ),
        ..Resource::BASE
    },
    Resource {
        group: "settings.k8s.io",
        version: "v1alpha1",
        kind: "PodPreset",
        plural: "podpresets",
        singular: "podpreset",
        inert: true,
        behaviour: &RemovedKindBehaviour { shape: "settings.v1alpha1.PodPreset" },
        deprecated: Some("settings.k8s.io/v1alpha1 PodPreset is unavailable in v1.20+"),
        ..Resource::BASE
    },
];

/// Handles a removed Kubernetes kind that has no generated Rust type. Its objects are only checked
/// against a description of their fields, and then stored.
struct RemovedKindBehaviour {
    /// The name of the type description that lists the kind's fields, such as
    /// `policy.v1beta1.PodSecurityPolicy`.
    shape: &'static str,
}

impl Behaviour for RemovedKindBehaviour {
    fn normalize(&self, object: &mut Value) -> Result<Vec<String>, DecodeError> {
        let Some(shape) = self.shape() else { return Ok(Vec::new()) };
        shaped::normalize(object, shape)
    }

    fn default(&self, _: &mut Value) {}

    fn prepare_create(&self, object: &mut Value) {
        prepare::create(object, &Rules::PLAIN);
    }

    fn prepare_update(&self, object: &mut Value, old: &Value, part: Part) {
        prepare::update(object, old, part, &Rules::PLAIN, self.shape());
    }

    fn restrict(&self, config: &mut Value, part: Part) {
        prepare::remove_unwritable_fields(config, part, &Rules::PLAIN);
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        validate_metadata_only(object)
    }

    fn validate_update(&self, object: &Value, old: &Value, _: Part) -> Vec<FieldError> {
        validate_metadata_update(object, old)
    }

    fn columns(&self) -> Vec<Column> {
        table::NAME_AND_AGE.columns.to_vec()
    }

    fn row(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        (table::NAME_AND_AGE.row)(object, now)
    }

    fn selectable(&self, _: &Value, _: &str) -> Option<String> {
        None
    }

    fn shape(&self) -> Option<&'static Struct> {
        Struct::named(self.shape)
    }

    fn schema(&self) -> Value {
        let Some(shape) = self.shape() else { return json!({"type": "object"}) };
        let mut definitions = metadata_definitions();
        let mut schema = schema_of_struct(shape, &mut definitions);
        schema.put(&["title"], json!(shape.full_name()));
        schema.put(&["$defs"], json!(definitions));
        schema
    }
}

/// Returns the schema definitions for `ObjectMeta`. All kinds in one OpenAPI document share these
/// definitions.
fn metadata_definitions() -> BTreeMap<String, Value> {
    skiff_codec::schemas::definitions(["io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta"])
        .into_iter()
        .collect()
}

/// Builds the JSON schema of a struct. The schemas of nested structs are added to `definitions`.
fn schema_of_struct(shape: &'static Struct, definitions: &mut BTreeMap<String, Value>) -> Value {
    let mut properties = Map::new();
    for field in &shape.fields {
        properties.insert(field.name.to_owned(), json_schema_of_type(field.shape(), definitions));
    }
    let mut schema = json!({"type": "object", "properties": properties});
    let required: Vec<&str> =
        shape.fields.iter().filter(|field| field.required).map(|field| field.name).collect();
    if !required.is_empty() {
        schema.put(&["required"], json!(required));
    }
    schema
}

fn json_schema_of_type(shape: Shape, definitions: &mut BTreeMap<String, Value>) -> Value {
    let schema_of_element =
        |element: Element, definitions: &mut _| json_schema_of_type(element.shape(), definitions);
    match shape {
        Shape::String | Shape::Time | Shape::MicroTime | Shape::Quantity => {
            json!({"type": "string"})
        }
        Shape::Bytes => json!({"type": "string", "format": "byte"}),
        Shape::Bool => json!({"type": "boolean"}),
        Shape::Int32 => json!({"type": "integer", "format": "int32"}),
        Shape::Int64 => json!({"type": "integer", "format": "int64"}),
        Shape::Number => json!({"type": "number", "format": "double"}),
        Shape::IntOrString => json!({"type": "string", "format": "int-or-string"}),
        // Use the type `object`, because `kubectl explain` fails on an empty schema.
        Shape::Any | Shape::Open(_) => json!({"type": "object"}),
        Shape::List(element) => {
            json!({"type": "array", "items": schema_of_element(element, definitions)})
        }
        Shape::Map(element) => {
            json!({"type": "object", "additionalProperties": schema_of_element(element, definitions)})
        }
        Shape::Struct(shape) => {
            let name = shape.full_name();
            if !definitions.contains_key(&name) {
                // Insert a placeholder first. Otherwise, a type that refers to itself would cause
                // endless recursion.
                definitions.insert(name.clone(), Value::Null);
                let schema = schema_of_struct(shape, definitions);
                definitions.insert(name.clone(), schema);
            }
            json!({"$ref": format!("#/$defs/{name}")})
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalogue::find;

    #[test]
    fn pod_security_policies_are_stored_unchanged() {
        let policies = find("policy", "v1beta1", "podsecuritypolicies").unwrap();
        let written = json!({
            "apiVersion": "policy/v1beta1", "kind": "PodSecurityPolicy",
            "metadata": {"name": "restricted"},
            "spec": {
                "privileged": true, "volumes": ["configMap"], "seLinux": {"rule": "RunAsAny"},
                "runAsUser": {"rule": "MustRunAs", "ranges": [{"min": 1, "max": 2}]},
                "fsGroup": {"rule": "RunAsAny"}, "supplementalGroups": {"rule": "RunAsAny"},
            },
        });
        let mut object = written.clone();
        object["spec"]["bogus"] = json!(1);
        assert_eq!(policies.decode(&mut object).unwrap(), ["spec.bogus"]);
        assert_eq!(object, written);
        assert_eq!(policies.behaviour.validate_create(&object), Vec::new());

        object["metadata"] = json!(5);
        assert!(policies.decode(&mut object).is_err());
    }

    #[test]
    fn references_between_shapes_resolve() {
        for line in include_str!("../shape/dropped.txt").lines().filter(|line| line.contains('@')) {
            let name = line.rsplit('@').next().unwrap();
            assert!(Struct::named(name).is_some(), "{line}");
        }
    }
    #[test]
    fn metadata_has_the_same_schema_as_in_other_kinds() {
        let metadata_schema_of = |group, version, plural| {
            let schema = find(group, version, plural).unwrap().behaviour.schema();
            schema["$defs"]["io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta"].clone()
        };
        let pods = metadata_schema_of("", "v1", "pods");
        assert!(pods["properties"]["name"]["description"].is_string());
        assert_eq!(metadata_schema_of("policy", "v1beta1", "podsecuritypolicies"), pods);
    }
}
