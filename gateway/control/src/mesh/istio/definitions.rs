//! Builds the CRDs of Istio's kinds, and finds the fields of an object that the mesh does not
//! support. Both tasks use the file `definitions/istio.yaml`, which lists the supported fields and
//! their types.
//!
//! The CRDs tell the API server to keep unknown fields, so that the mesh can notice them. For
//! example, the field `principals` limits a rule to certain clients. If it were misspelt and the
//! API server removed it, the rule would allow everybody.

use std::sync::LazyLock;

use serde_json::{Map, Value, json};
use skiff_api::mesh::ISTIO_LABEL;
use skiff_api::mesh::ISTIO_ROOT_NAMESPACE;

use crate::json::Json as _;
use crate::kind::Kind;
use crate::shapes;

/// The text at the end of each CRD's description. Skiff recognises its own CRDs by this text. The
/// label is not enough, because a real Istio that replaces a CRD keeps the CRD's labels.
const DESCRIPTION_SUFFIX: &str =
    "Skiff obeys the fields listed here, and names others in an Event.";

static SHAPES: LazyLock<Value> = LazyLock::new(|| {
    serde_yaml::from_str(include_str!("../../../definitions/istio.yaml")).unwrap_or_default()
});

/// Returns the CRDs of the Istio kinds that the mesh supports.
pub fn definitions() -> Vec<Value> {
    Kind::ISTIO.iter().copied().map(build_crd).collect()
}

/// Returns the namespace `istio-system` and the GatewayClass `istio`, which Istio's tutorials
/// expect to exist.
///
/// Objects in `istio-system` apply to the whole mesh. So that namespace must also exist to keep
/// ordinary users from creating it for themselves.
pub fn companions() -> [Value; 2] {
    let class = json!({
        "apiVersion": Kind::GatewayClass.api_version(),
        "kind": "GatewayClass",
        "metadata": {"name": "istio", "labels": {ISTIO_LABEL.0: ISTIO_LABEL.1}},
        "spec": {"controllerName": skiff_api::gateway::CONTROLLER},
    });
    [
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": ISTIO_ROOT_NAMESPACE}}),
        class,
    ]
}

/// Returns whether a CRD was created from [`definitions`], by this or any other version of Skiff.
pub fn is_own(definition: &Value) -> bool {
    let schema = &definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
    schema["description"].text().ends_with(DESCRIPTION_SUFFIX)
}

/// Lists the paths of the fields that the mesh does not support, such as `spec.http[0].delegate`.
pub(super) fn unknown_fields(kind: Kind, spec: &Value) -> Vec<String> {
    shapes::unknown_fields(&SHAPES[kind.name()]["spec"], spec)
}

fn build_crd(kind: Kind) -> Value {
    let [name, group, stored, plural] = kind.names();
    let shape = &SHAPES[name];
    let age = json!({"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp"});
    let columns: Value = shape["columns"]
        .entries()
        .map(|(name, path)| json!({"name": name, "type": "string", "jsonPath": path}))
        .chain([age])
        .collect();
    let root = json!({
        "description": format!("{} {DESCRIPTION_SUFFIX}", shape["summary"].text()),
        "type": "object",
        "properties": {"spec": openapi_schema_from_shape(&shape["spec"]), "status": openapi_schema_from_shape(&json!({}))},
    });
    let versions = shape["versions"].list().iter().map(|version| {
        json!({
            "name": version,
            "served": true,
            "storage": version == stored,
            "subresources": {"status": {}},
            "additionalPrinterColumns": columns,
            "schema": {"openAPIV3Schema": root},
        })
    });
    let names = json!({
        "kind": name,
        "plural": plural,
        "shortNames": [shape["shortName"]],
        "categories": ["istio-io", group.replace('.', "-")],
    });
    let versions = Value::from_iter(versions);
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{group}"), "labels": {ISTIO_LABEL.0: ISTIO_LABEL.1}},
        "spec": {"group": group, "scope": "Namespaced", "names": names, "versions": versions},
    })
}

fn openapi_schema_from_shape(shape: &Value) -> Value {
    if let Some(item) = shape.get(0) {
        return json!({"type": "array", "items": openapi_schema_from_shape(item)});
    }
    if let Some(entry) = shape.get("*") {
        return json!({"type": "object", "additionalProperties": openapi_schema_from_shape(entry)});
    }
    let up_to = |kind: &str, maximum: i32| json!({"type": kind, "minimum": 0, "maximum": maximum});
    match shape.as_str() {
        Some(simple @ ("string" | "boolean")) => json!({"type": simple}),
        Some("count") => up_to("integer", i32::MAX),
        Some("port") => up_to("integer", 65535),
        Some("percent") => up_to("number", 100),
        Some("duration") => {
            json!({"type": "string", "pattern": r"^([0-9]*\.?[0-9]+(h|m|s|ms|us|ns))+$"})
        }
        Some(values) => json!({"type": "string", "enum": Value::from_iter(values.split('|'))}),
        None => {
            let fields: Map<_, _> = shape
                .entries()
                .map(|(name, field_shape)| (name.clone(), openapi_schema_from_shape(field_shape)))
                .collect();
            json!({"type": "object", "properties": fields, "x-kubernetes-preserve-unknown-fields": true})
        }
    }
}
