//! Pruning: removes the fields of a custom resource that its schema does not declare.

use serde_json::{Map, Value};

use super::schema::Schema;

/// Maximum number of fields or errors that are reported. A request body can have a million fields.
pub(super) const MAX_REPORTED: usize = 100;

/// The fields that every Kubernetes object has, whether or not its schema declares them.
pub(super) const COMMON_FIELD_NAMES: [&str; 3] = ["apiVersion", "kind", "metadata"];

/// Removes the unknown fields of a custom resource. Returns the paths of the first 100 removed
/// fields, in the form `spec.list[0].name`.
pub fn prune(object: &mut Value, schema: &Schema) -> Vec<String> {
    let mut pruner = UnknownFieldRemover { path: String::new(), removed_paths: Vec::new() };
    pruner.prune_value(object, Some(schema), Kept { common_fields: true, unknown_fields: false });
    pruner.removed_paths
}

/// Like [`prune`], but for a value that is only a part of a custom resource.
pub(super) fn remove_unknown_fields_in_nested_value(
    value: &mut Value,
    schema: &Schema,
) -> Vec<String> {
    let mut pruner = UnknownFieldRemover { path: String::new(), removed_paths: Vec::new() };
    pruner.prune_value(value, Some(schema), Kept::in_field(schema));
    pruner.removed_paths
}

/// The fields of an object that are kept although its schema does not declare them.
#[derive(Clone, Copy)]
struct Kept {
    /// Whether to keep [`COMMON_FIELD_NAMES`], because the object is a complete resource.
    common_fields: bool,
    /// Whether to keep all unknown fields. The items of a list inherit this from the list.
    unknown_fields: bool,
}

impl Kept {
    fn in_field(schema: &Schema) -> Self {
        Self { common_fields: schema.embedded, unknown_fields: false }
    }
}

struct UnknownFieldRemover {
    path: String,
    removed_paths: Vec<String>,
}

impl UnknownFieldRemover {
    /// Removes the unknown fields in a value.
    fn prune_value(&mut self, value: &mut Value, schema: Option<&Schema>, mut kept: Kept) {
        kept.unknown_fields |= schema.is_some_and(|schema| schema.preserves_unknown);
        match value {
            Value::Object(map) => self.prune_object(map, schema, kept),
            Value::Array(items) => {
                let item_schema = schema.and_then(|schema| schema.items.as_deref());
                kept.common_fields = item_schema.is_some_and(|item| item.embedded);
                let path_length = self.path.len();
                for (index, value) in items.iter_mut().enumerate() {
                    self.path.push_str(&format!("[{index}]"));
                    self.prune_value(value, item_schema, kept);
                    self.path.truncate(path_length);
                }
            }
            _ => {}
        }
    }

    fn prune_object(&mut self, map: &mut Map<String, Value>, schema: Option<&Schema>, kept: Kept) {
        let path_length = self.path.len();
        map.retain(|name, value| {
            if kept.common_fields && COMMON_FIELD_NAMES.contains(&name.as_str()) {
                return true;
            }
            if path_length > 0 {
                self.path.push('.');
            }
            self.path.push_str(name);
            let field_schema = schema.and_then(|schema| schema.field(name));
            let is_kept = match field_schema {
                Some(field) => {
                    self.prune_value(value, Some(field), Kept::in_field(field));
                    true
                }
                None => kept.unknown_fields,
            };
            if !is_kept && self.removed_paths.len() < MAX_REPORTED {
                self.removed_paths.push(self.path.clone());
            }
            self.path.truncate(path_length);
            is_kept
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
        let pruned = json!({
            "apiVersion": "v1", "kind": "K", "metadata": {"name": "n"},
            "spec": {
                "size": 1, "list": [{"a": "x"}, {"a": "x"}], "map": {"k": {"b": "x"}},
                "free": {"any": {"thing": [1]}, "known": {}},
                "template": {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m"}, "data": {"k": "v"}},
            },
        });
        assert_eq!(object, pruned);
        assert_eq!(prune(&mut object, &schema), Vec::<String>::new());
        assert_eq!(object, pruned, "pruning is idempotent");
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
