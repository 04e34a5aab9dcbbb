//! The types of the objects that the gateway and the mesh read. Each struct has only the fields
//! that Skiff uses.
//!
//! A field that is missing or `null` gets its empty value. So a field is an `Option` only if its
//! absence means something else than an empty value.
//!
//! Left out: the search for unknown fields, which the module `shapes` does in the original JSON.

pub(crate) mod gateway;
pub(crate) mod ingress;
pub(crate) mod istio;
pub(crate) mod node;
pub(crate) mod policy;
pub(crate) mod route;
pub(crate) mod service;

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;
use skiff_api::conditions::Condition;
use skiff_gateway_dataplane::table::ConfigResult;
pub(crate) use skiff_gateway_dataplane::table::decode::{
    Decode, WrongType, decode, decode_and_check, fail_on_wrong_type, quoted,
};

/// Labels, annotations, or another map of strings.
pub(crate) type StringMap = BTreeMap<String, String>;

/// An object without its status.
#[derive(Default)]
pub(crate) struct Object<Spec> {
    pub(crate) metadata: Metadata,
    pub(crate) spec: Spec,
    /// The spec as JSON. It also has the fields that `Spec` lacks.
    pub(crate) raw_spec: Value,
    /// The fields that could not be decoded. They are empty in `metadata` and `spec`. Such a field
    /// may be an access rule, so the routes that depend on the object must reject their requests.
    pub(crate) wrong_types: Vec<WrongType>,
}

impl<Spec: Decode> Object<Spec> {
    pub(crate) fn from_json(mut json: Value) -> Self {
        let mut take = |field: &str| json.get_mut(field).map(Value::take).unwrap_or_default();
        let raw_spec = take("spec");
        let (metadata, mut wrong_types) = decode_and_check(&take("metadata"), "metadata");
        let (spec, in_spec) = decode_and_check(&raw_spec, "spec");
        wrong_types.extend(in_spec);
        Self { metadata, spec, raw_spec, wrong_types }
    }

    /// Fails if a field of the object could not be decoded.
    pub(crate) fn check_types(&self) -> ConfigResult<()> {
        fail_on_wrong_type(&self.wrong_types)
    }
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Metadata {
    pub(crate) name: String,
    pub(crate) namespace: String,
    pub(crate) uid: String,
    pub(crate) generation: Option<i64>,
    pub(crate) labels: StringMap,
    pub(crate) annotations: StringMap,
    /// The references stay JSON, because the gateway only copies them to other objects.
    pub(crate) owner_references: Vec<Value>,
    deletion_timestamp: Option<String>,
}

impl Metadata {
    pub(crate) fn of(object: &Value) -> Self {
        object.get("metadata").map(decode).unwrap_or_default()
    }

    pub(crate) fn label(&self, name: &str) -> Option<&str> {
        self.labels.get(name).map(String::as_str)
    }

    pub(crate) fn annotation(&self, name: &str) -> Option<&str> {
        self.annotations.get(name).map(String::as_str)
    }

    pub(crate) fn is_deleting(&self) -> bool {
        self.deletion_timestamp.is_some()
    }
}

/// A reference to another object, or to a section or port of that object.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Reference {
    pub(crate) group: Option<String>,
    pub(crate) kind: Option<String>,
    pub(crate) namespace: Option<String>,
    pub(crate) name: String,
    pub(crate) section_name: Option<String>,
    pub(crate) port: Option<u16>,
}

impl Reference {
    /// Returns whether the reference explicitly names this kind.
    pub(crate) fn has_kind(&self, kind: &str) -> bool {
        self.kind.as_deref() == Some(kind)
    }
}

/// The entries of a Secret or a ConfigMap.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Entries {
    pub(crate) data: StringMap,
    pub(crate) binary_data: StringMap,
}

/// The conditions in the status of an object of any kind.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Conditions {
    pub(crate) conditions: Vec<StatusCondition>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct StatusCondition {
    #[serde(rename = "type")]
    type_: String,
    status: String,
    pub(crate) reason: String,
    pub(crate) message: String,
}

impl Condition for StatusCondition {
    fn type_(&self) -> &str {
        &self.type_
    }

    fn status(&self) -> &str {
        &self.status
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::resources::route::RouteSpec;

    #[test]
    fn null_is_the_same_as_a_missing_field() {
        let rule = json!({"name": null, "timeouts": null, "backendRefs": [{"port": null}]});
        let json = json!({"hostnames": null, "rules": [rule]});
        let (spec, wrong_types) = decode_and_check::<RouteSpec>(&json, "spec");
        assert!(wrong_types.is_empty(), "{wrong_types:?}");
        assert!(spec.hostnames.is_empty());
        assert_eq!(spec.rules[0].name, None);
        assert_eq!(spec.rules[0].backend_refs[0].port, None);
    }

    #[test]
    fn a_wrong_type_is_named_and_spares_the_other_fields() {
        let rule = json!({"backendRefs": [{"name": "web", "port": 70_000}], "filters": "none"});
        let json = json!({"hostnames": ["a.test", true], "rules": [rule]});
        let (spec, wrong_types) = decode_and_check::<RouteSpec>(&json, "spec");
        assert_eq!(
            Vec::from_iter(wrong_types.iter().map(WrongType::to_string)),
            [
                "spec.hostnames[1] cannot be true",
                "spec.rules[0].backendRefs[0].port cannot be the number 70000",
                "spec.rules[0].filters cannot be a string",
            ]
        );
        assert_eq!(spec.hostnames[0], "a.test");
        assert_eq!(spec.rules[0].backend_refs[0].name, "web");
    }
}
