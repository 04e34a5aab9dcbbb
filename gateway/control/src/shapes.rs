//! Finds the fields of an object that Skiff does not know.
//!
//! Users can install CRDs that are newer than Skiff. A new field may restrict access, as a login
//! filter on a listener does. If Skiff ignored such a field, it would serve requests that the user
//! wants to keep out. So the part of the object that has the field rejects its requests instead.
//! A known field whose value has the wrong type counts as unknown too.
//!
//! A *shape* describes the known fields. It is a type, values joined by `|`, a list with the shape
//! of its items, or a map of fields in which `*` stands for any key.

use std::sync::LazyLock;

use serde_json::{Map, Value, json};

use crate::bundled::TRAFFIC_POLICY_CRD;
use crate::json::Json as _;
use crate::kind::Kind;
use crate::problem::Problem;
use crate::resources::{Object, WrongType};

/// The shape that accepts every value, with all its fields.
const ANY: &str = "any";

static GATEWAY_API: LazyLock<Value> = LazyLock::new(|| {
    serde_yaml::from_str(include_str!("../definitions/known-fields.yaml")).unwrap_or_default()
});

static TRAFFIC_POLICY: LazyLock<Value> = LazyLock::new(|| {
    let definition: Value = serde_yaml::from_str(TRAFFIC_POLICY_CRD).unwrap_or_default();
    shape_of_schema(spec_schema(&definition))
});

/// The paths of the unknown fields in the spec of one object, such as `spec.listeners[0].filters`.
pub(crate) struct UnknownFields(Vec<String>);

impl UnknownFields {
    /// Examines the spec of a TrafficPolicy, or of an object of the Gateway API.
    pub(crate) fn of(kind: Kind, spec: &Value) -> Self {
        let shape = match kind {
            Kind::TrafficPolicy => &TRAFFIC_POLICY,
            _ => &GATEWAY_API[kind.name()],
        };
        Self(unknown_fields(shape, spec))
    }

    /// Examines a whole object, including the fields that could not be decoded.
    pub(crate) fn in_object<Spec>(kind: Kind, object: &Object<Spec>) -> Self {
        let mut unknown = Self::of(kind, &object.raw_spec);
        unknown.0.extend(object.wrong_types.iter().map(WrongType::to_unknown_field));
        unknown
    }

    /// Returns the problem that closes the whole object, if any field is unknown.
    pub(crate) fn anywhere(&self) -> Option<Problem> {
        self.0.first().map(|field| problem(field))
    }

    /// Returns the problem that closes the whole object, if an unknown field is outside the list
    /// `list`, such as `listeners`.
    pub(crate) fn outside(&self, list: &str) -> Option<Problem> {
        let start = format!("spec.{list}[");
        self.0.iter().find(|field| !field.starts_with(&start)).map(|field| problem(field))
    }

    /// Returns the problem that closes one item of `list`. That is an unknown field in this item,
    /// or outside the list.
    pub(crate) fn affecting(&self, list: &str, index: usize) -> Option<Problem> {
        let start = format!("spec.{list}[{index}]");
        let in_item = self.0.iter().find(|field| field.starts_with(&start));
        in_item.map(|field| problem(field)).or_else(|| self.outside(list))
    }
}

/// Lists the paths of the fields in `spec` that `shape` lacks. If a field is known but its value is
/// not, the value follows the path.
pub(crate) fn unknown_fields(shape: &Value, spec: &Value) -> Vec<String> {
    let mut found = Vec::new();
    collect_unknown_fields(shape, spec, "spec", &mut found);
    found
}

fn collect_unknown_fields(shape: &Value, value: &Value, path: &str, found: &mut Vec<String>) {
    if shape == ANY {
        return;
    }
    let choices = shape.text();
    if let Some(text) = value.as_str()
        && choices.contains('|')
        && !choices.split('|').any(|choice| choice == text)
    {
        found.push(format!("{path} {text}"));
    }
    for (index, item) in value.list().iter().enumerate() {
        collect_unknown_fields(&shape[0], item, &format!("{path}[{index}]"), found);
    }
    for (name, field) in value.entries() {
        let path = format!("{path}.{name}");
        match shape.get(name).or(shape.get("*")) {
            Some(shape) => collect_unknown_fields(shape, field, &path, found),
            None => found.push(path),
        }
    }
}

fn problem(field: &str) -> Problem {
    let message = format!(
        "Skiff does not support {field}, which may restrict access, so the affected requests are \
         rejected; remove the field, and use a TrafficPolicy if you need an access rule"
    );
    Problem::causing_rejected_requests("UnsupportedValue", message)
}

fn spec_schema(definition: &Value) -> &Value {
    let path = "/spec/versions/0/schema/openAPIV3Schema/properties/spec";
    definition.pointer(path).unwrap_or(&Value::Null)
}

fn shape_of_schema(schema: &Value) -> Value {
    if let Some(item) = schema.get("items") {
        return json!([shape_of_schema(item)]);
    }
    let Some(fields) = schema.get("properties") else { return ANY.into() };
    let fields = fields.entries().map(|(name, field)| (name.clone(), shape_of_schema(field)));
    Map::from_iter(fields).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// If this test fails after an update of the CRDs, decide for each new field whether Skiff
    /// obeys it, or may ignore it.
    #[test]
    fn every_field_of_the_bundled_definitions_is_known() {
        for text in crate::bundled().remove(0) {
            let definition: Value = serde_json::from_str(&text).unwrap();
            let name = &definition["spec"]["names"]["kind"];
            let kind = *Kind::ALL.iter().find(|kind| name == kind.name()).unwrap();
            // The shape of a schema is also a spec that has every field of this schema.
            let mut unknown = UnknownFields::of(kind, &shape_of_schema(spec_schema(&definition))).0;
            unknown.retain(|field| !field.ends_with(" any"));
            // `skiff_api::gateway::grant::Grant` knows the fields of a ReferenceGrant.
            assert!(unknown.is_empty() || kind == Kind::ReferenceGrant, "{name}: {unknown:?}");
        }
    }
}
