//! Pruning: removes the fields that a schema does not have.

use serde_json::{Map, Value};

use super::schema::Schema;

/// Greatest number of reported fields; a request body can have a million.
pub(super) const MAX_REPORTED: usize = 100;

/// Fields of a whole object that belong to no schema.
pub(super) const META: [&str; 3] = ["apiVersion", "kind", "metadata"];

/// Removes the unknown fields of a custom resource. Returns the paths of the first
/// hundred in the form `spec.list[0].name`.
pub fn prune(object: &mut Value, schema: &Schema) -> Vec<String> {
    let mut pruner = Pruner { path: String::new(), unknown: Vec::new() };
    pruner.value(object, Some(schema), true, false);
    pruner.unknown
}

/// As [`prune`], for a value inside an object.
pub(super) fn prune_part(value: &mut Value, schema: &Schema) -> Vec<String> {
    let mut pruner = Pruner { path: String::new(), unknown: Vec::new() };
    pruner.value(value, Some(schema), schema.embedded, false);
    pruner.unknown
}

struct Pruner {
    path: String,
    unknown: Vec<String>,
}

impl Pruner {
    /// Prunes a value. `whole` tells whether it is an object with metadata of its own, and
    /// `keeps` whether it is in a list that preserves unknown fields.
    fn value(&mut self, value: &mut Value, schema: Option<&Schema>, whole: bool, keeps: bool) {
        let keeps = keeps || schema.is_some_and(|schema| schema.preserves_unknown);
        match value {
            Value::Object(map) => self.object(map, schema, whole, keeps),
            Value::Array(items) => {
                let item = schema.and_then(|schema| schema.items.as_deref());
                let length = self.path.len();
                for (at, value) in items.iter_mut().enumerate() {
                    self.path.push_str(&format!("[{at}]"));
                    self.value(value, item, item.is_some_and(|item| item.embedded), keeps);
                    self.path.truncate(length);
                }
            }
            _ => {}
        }
    }

    fn object(
        &mut self,
        map: &mut Map<String, Value>,
        schema: Option<&Schema>,
        whole: bool,
        keeps: bool,
    ) {
        let length = self.path.len();
        map.retain(|name, value| {
            if whole && META.contains(&name.as_str()) {
                return true;
            }
            if length > 0 {
                self.path.push('.');
            }
            self.path.push_str(name);
            let known = schema.and_then(|schema| schema.field(name));
            let kept = match known {
                Some(field) => {
                    self.value(value, Some(field), field.embedded, false);
                    true
                }
                None => keeps,
            };
            if !kept && self.unknown.len() < MAX_REPORTED {
                self.unknown.push(self.path.clone());
            }
            self.path.truncate(length);
            kept
        });
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn unknown_fields_are_removed_and_named() {
        let schema = Schema::read(&json!({"type": "object", "properties": {"spec": {
            "type": "object",
            "properties": {
                "size": {"type": "integer"},
                "list": {"type": "array", "items": {"type": "object", "properties": {"a": {"type": "string"}}}},
                "map": {"type": "object", "additionalProperties": {"type": "object", "properties": {"b": {"type": "string"}}}},
                "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": true,
                    "properties": {"known": {"type": "object"}}},
                "template": {"type": "object", "x-kubernetes-embedded-resource": true,
                    "properties": {"data": {"type": "object", "additionalProperties": {"type": "string"}}}},
            },
        }}}));
        let mut object = json!({
            "apiVersion": "v1", "kind": "K", "metadata": {"name": "n"}, "extra": {"a": 1},
            "spec": {
                "size": 1, "sise": 2, "list": [{"a": "x"}, {"a": "x", "c": 1}],
                "map": {"k": {"b": "x", "c": "y"}},
                "free": {"any": {"thing": [1]}, "known": {"gone": 1}},
                "template": {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m"}, "data": {"k": "v"}, "spec": {}},
            },
        });
        let unknown = prune(&mut object, &schema);
        let expected = [
            "extra",
            "spec.free.known.gone",
            "spec.list[1].c",
            "spec.map.k.c",
            "spec.sise",
            "spec.template.spec",
        ];
        assert_eq!(unknown, expected);
        let left = json!({
            "apiVersion": "v1", "kind": "K", "metadata": {"name": "n"},
            "spec": {
                "size": 1, "list": [{"a": "x"}, {"a": "x"}], "map": {"k": {"b": "x"}},
                "free": {"any": {"thing": [1]}, "known": {}},
                "template": {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m"}, "data": {"k": "v"}},
            },
        });
        assert_eq!(object, left);
        assert_eq!(prune(&mut object, &schema), Vec::<String>::new());
        assert_eq!(object, left, "pruning is idempotent");
    }

    #[test]
    fn a_list_preserves_the_unknown_fields_of_its_items() {
        let schema = Schema::read(&json!({"type": "object", "properties": {"list": {
            "type": "array", "x-kubernetes-preserve-unknown-fields": true,
            "items": {"type": "object", "properties": {"known": {"type": "object"}}},
        }}}));
        let mut object = json!({"list": [{"any": {"thing": 1}, "known": {"gone": 1}}]});
        assert_eq!(prune(&mut object, &schema), ["list[0].known.gone"]);
        assert_eq!(object, json!({"list": [{"any": {"thing": 1}, "known": {}}]}));
    }
}
