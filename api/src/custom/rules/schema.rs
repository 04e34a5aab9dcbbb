//! Accessors for those keywords of a JSON schema that CEL validation rules need.

use serde_json::{Map, Value};

/// A structural schema in the form of uncompiled JSON, as it is written in the CRD.
#[derive(Debug, Clone, Copy)]
pub(super) struct RawSchema<'s>(pub(super) &'s Value);

impl<'s> RawSchema<'s> {
    pub(super) fn string_keyword(self, name: &str) -> &'s str {
        self.0.get(name).and_then(Value::as_str).unwrap_or_default()
    }

    pub(super) fn bool_keyword(self, name: &str) -> bool {
        self.0.get(name).and_then(Value::as_bool).unwrap_or(false)
    }

    pub(super) fn number_keyword(self, name: &str) -> Option<u64> {
        self.0.get(name).and_then(Value::as_u64)
    }

    pub(super) fn array_value_of_keyword(self, name: &str) -> &'s [Value] {
        self.0.get(name).and_then(Value::as_array).map_or(&[], Vec::as_slice)
    }

    /// Returns the schema that is nested under the keyword `name`, such as `items`.
    pub(super) fn child_schema(self, name: &str) -> Option<RawSchema<'s>> {
        self.0.get(name).filter(|schema| schema.is_object()).map(RawSchema)
    }

    pub(super) fn properties(self) -> impl Iterator<Item = (&'s String, RawSchema<'s>)> {
        let properties = self.0.get("properties").and_then(Value::as_object);
        properties.into_iter().flat_map(Map::iter).map(|(name, schema)| (name, RawSchema(schema)))
    }

    pub(super) fn property(self, name: &str) -> Option<RawSchema<'s>> {
        self.0.get("properties")?.get(name).map(RawSchema)
    }

    /// Whether this schema describes an embedded resource: a complete object with its own `kind`
    /// and `metadata`.
    pub(super) fn is_embedded_resource(self) -> bool {
        self.bool_keyword("x-kubernetes-embedded-resource")
    }

    /// Whether this schema, or any schema nested in it, has CEL validation rules.
    pub(super) fn has_rules(self) -> bool {
        !self.array_value_of_keyword("x-kubernetes-validations").is_empty()
            || self.properties().any(|(_, schema)| schema.has_rules())
            || self.child_schema("additionalProperties").is_some_and(RawSchema::has_rules)
            || self.child_schema("items").is_some_and(RawSchema::has_rules)
            || self
                .array_value_of_keyword("allOf")
                .iter()
                .any(|branch| RawSchema(branch).has_rules())
    }
}
