//! Tests that evaluate tables of expressions. The expected results come from the documentation and
//! the tests of Kubernetes.

mod costs;
mod errors;
mod hostile;
mod peer;
mod results;
mod variables;

use std::sync::Arc;

use serde_json::{Value as Json, json};

use crate::types::{Decl, DeclKind, FieldDecl, ListDecl, ListOrder, ObjectDecl};
use crate::{ANY, Budget, Env, OBJECT_LIMIT, Type, Value};

/// Evaluates an expression that can read the dynamically typed variable `object`. Returns the
/// result or the error as text, and the cost.
fn evaluate(source: &str, object: &Json) -> (Result<String, String>, u64) {
    let env = Env::new().with_variable("object", Type::Dyn).with_messages();
    let program = match env.compile(source) {
        Ok(program) => program,
        Err(err) => return (Err(err.to_string()), 0),
    };
    let mut budget = Budget::new(OBJECT_LIMIT);
    let result = program.evaluate(&[Value::json(object, &ANY)], &mut budget);
    let text = match result {
        Ok(Value::Bool(value)) => Ok(value.to_string()),
        Ok(value) => value.to_json().map(|json| json.to_string()).map_err(|err| err.to_string()),
        Err(err) => Err(err.to_string()),
    };
    (text, OBJECT_LIMIT - budget.left())
}

fn new_decl(kind: DeclKind, max_size: u64, min_bytes: u64) -> Arc<Decl> {
    Arc::new(Decl { kind, max_size, min_bytes })
}

/// Derives a declaration from the structure of `sample`. The maximum sizes are the ones that
/// Kubernetes assumes if a schema specifies no limits.
fn decl_from_sample(sample: &Json) -> Arc<Decl> {
    const MAX_REQUEST_BYTES: u64 = 3 * 1024 * 1024 - 2;
    match sample {
        Json::Bool(_) => new_decl(DeclKind::Bool, 0, 4),
        Json::Number(number) if number.is_f64() => new_decl(DeclKind::Double, 0, 1),
        Json::Number(_) => new_decl(DeclKind::Int, 0, 1),
        Json::String(_) => new_decl(DeclKind::Text, MAX_REQUEST_BYTES, 2),
        Json::Array(items) => {
            let items = decl_from_sample(&items[0]);
            let max_items = MAX_REQUEST_BYTES / (items.min_bytes + 1);
            new_decl(DeclKind::List(ListDecl { items, order: ListOrder::Atomic }), max_items, 2)
        }
        Json::Object(map) if map.contains_key("*") => {
            let values = decl_from_sample(&map["*"]);
            let max_entries = MAX_REQUEST_BYTES / (values.min_bytes + 6);
            new_decl(DeclKind::Map(values), max_entries, 2)
        }
        Json::Object(map) => {
            let field = |(name, value): (&String, &Json)| {
                (name.clone(), FieldDecl { json_name: name.clone(), decl: decl_from_sample(value) })
            };
            let fields = map.iter().map(field).collect();
            new_decl(DeclKind::Object(ObjectDecl { name: String::new(), fields }), 0, 2)
        }
        Json::Null => ANY.clone(),
    }
}

/// Evaluates a validation rule on `object`, whose type is derived from `sample`. Returns the
/// result, the actual cost and the estimated maximum cost. An object with the key `"*"` in the
/// sample declares a map.
fn evaluate_rule_with_costs(
    source: &str,
    sample: &Json,
    object: &Json,
) -> (Result<bool, String>, u64, u64) {
    let root = decl_from_sample(sample);
    let env = Env::new().with_variable("self", root.ty()).with_sizes_of(&root);
    let program = env.compile(source).unwrap_or_else(|err| panic!("{source}: {err}"));
    let mut budget = Budget::new(OBJECT_LIMIT);
    let result = program.evaluate(&[Value::json(object, &root)], &mut budget);
    let result = match result {
        Ok(Value::Bool(value)) => Ok(value),
        Ok(other) => Err(format!("{other:?}")),
        Err(err) => Err(err.to_string()),
    };
    (result, OBJECT_LIMIT - budget.left(), program.cost().max)
}

#[test]
fn declared_data_has_its_types() {
    let sample = json!({"a": {"b": [1]}, "m": {"*": "x"}, "d": 1.5});
    let object = json!({"a": {"b": [1, 2]}, "m": {"k": "v"}, "d": 2, "extra": true});
    for rule in [
        "self.a.b[1] == 2 && size(self.a.b) == 2",
        "self.m['k'] == 'v' && 'k' in self.m && !('x' in self.m)",
        "type(self.d) == double && self.d == 2.0",
        "has(self.m.k) && !has(self.m.x)",
        "self.m == {'k': 'v'}",
    ] {
        assert_eq!(evaluate_rule_with_costs(rule, &sample, &object).0, Ok(true), "{rule}");
    }
}
