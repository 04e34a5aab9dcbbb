//! Applies a JSON patch (RFC 6902) in the same way as Kubernetes, with limits on size and work.
//!
//! Kubernetes differs from the RFC in these points, and scripts and webhooks rely on them:
//!
//! - A missing member of an object counts as `null`, so `replace`, `test` and `copy` accept it.
//! - A negative index counts from the end of its list.
//! - A missing `value` is `null`, and the text before a path's first slash is ignored.
//! - Only `replace` and `test` accept the empty path.

use serde_json::Value;
use skiff_text::json::size;

use super::PatchError;

/// Maximum number of operations in one JSON patch. Kubernetes has the same limit.
pub const MAX_OPERATIONS: usize = 10_000;
/// Maximum number of bytes that all `copy` operations of a patch may copy together. Without a
/// limit, each `copy` could double the size of the document.
const MAX_COPIED_BYTES: usize = 3 << 20;
/// `copy` operations may grow a document to at most this many bytes. Webhooks and policies can
/// apply many patches in one request. A limit for each single patch would not bound their total
/// growth, so this limit applies to the size of the document.
const MAX_GROWN_BYTES: usize = 2 * MAX_COPIED_BYTES;
/// Maximum number of values that all operations of a patch may visit or shift together. A `move`
/// visits everything in the moved value, and inserting or removing a list item shifts the later
/// items.
const MAX_TOUCHED_VALUES: usize = 2_000_000;
/// The maximum nesting depth of objects and lists after a JSON patch. The JSON parser allows half
/// as many levels. Recursive functions overflow the stack only at a far greater depth.
const MAX_DEPTH: usize = 256;

/// Applies a JSON patch to an object. After an error, the object may be partly patched, so the
/// caller must discard it.
pub fn apply_json(object: &mut Value, patch: &Value) -> Result<(), PatchError> {
    let mut document = PatchedDocument { root: object, copy_bytes_left: None, touched_values: 0 };
    for (index, operation) in operations(patch)?.iter().enumerate() {
        document.apply_operation(operation).map_err(|OperationFailure(error, why)| {
            let op = &operation["op"];
            let path = &operation["path"];
            error(format!("JSON patch: operation {index}, {op} at {path}: {why}"))
        })?;
    }
    Ok(())
}

/// Returns the list of operations in a JSON patch. Fails if there are too many operations, or if
/// the patch or an operation has the wrong JSON type.
pub fn operations(patch: &Value) -> Result<&[Value], PatchError> {
    let is_text = |value: &Value| value.is_string() || value.is_null();
    let is_operation = |item: &Value| {
        (item.is_object() || item.is_null())
            && ["op", "path", "from"].iter().all(|field| is_text(&item[field]))
    };
    match patch {
        Value::Null => Ok(&[]),
        Value::Array(items) if items.len() > MAX_OPERATIONS => Err(PatchError::TooLarge(format!(
            "The allowed maximum operations in a JSON patch is {MAX_OPERATIONS}, got {}",
            items.len()
        ))),
        Value::Array(items) if items.iter().all(is_operation) => Ok(items),
        _ => Err(PatchError::Malformed(
            "error decoding JSON patch: expected a list of objects whose op, path and from are \
             strings"
                .to_owned(),
        )),
    }
}

/// The failure of one patch operation: the `PatchError` variant to create, and the reason as text.
struct OperationFailure(fn(String) -> PatchError, String);

fn cannot_apply_operation_error(why: impl Into<String>) -> OperationFailure {
    OperationFailure(PatchError::Unprocessable, why.into())
}

/// The document that is being patched, together with the cost of the operations so far.
struct PatchedDocument<'a> {
    root: &'a mut Value,
    /// The number of bytes that `copy` operations may still copy. It is `None` until the first
    /// `copy`.
    copy_bytes_left: Option<usize>,
    /// Measures the work that the JSON patch has caused so far. It counts the values inside each
    /// moved value. It also counts the list items that change position when an item is inserted or
    /// removed.
    touched_values: usize,
}

impl PatchedDocument<'_> {
    fn apply_operation(&mut self, operation: &Value) -> Result<(), OperationFailure> {
        let string_field = |field| {
            operation[field].as_str().ok_or_else(|| {
                cannot_apply_operation_error(format!("the operation has no field `{field}`"))
            })
        };
        let op = string_field("op")?;
        let path = string_field("path")?;
        let value = &operation["value"];
        match op {
            "add" => self.add_at_path(path, value.clone())?,
            "remove" => _ = self.remove_at_path(path)?,
            "replace" => self.replace_at_path(path, value.clone())?,
            "move" => {
                let moved = self.remove_at_path(string_field("from")?)?;
                self.touched_values += count_nested_values(&moved);
                self.add_at_path(path, moved)?;
            }
            "copy" => {
                let copy = self.copy_from_path(string_field("from")?)?;
                self.add_at_path(path, copy)?;
            }
            "test" => {
                let actual = if path.is_empty() { &*self.root } else { self.value_at_path(path)? };
                if actual != value {
                    return Err(OperationFailure(
                        PatchError::TestFailed,
                        "the value differs from the value that the test operation expects".into(),
                    ));
                }
            }
            _ => {
                return Err(cannot_apply_operation_error(
                    "op must be add, remove, replace, move, copy or test",
                ));
            }
        }
        if self.touched_values > MAX_TOUCHED_VALUES {
            return Err(OperationFailure(
                PatchError::TooLarge,
                "the operations move too many values for one patch, because inserting or \
                 removing a list item moves all later items; split the patch"
                    .into(),
            ));
        }
        Ok(())
    }

    fn value_at_path(&mut self, path: &str) -> Result<&Value, OperationFailure> {
        Ok(match find_parent(self.root, path)? {
            (ParentContainer::Object(map), key) => map.get(&key).unwrap_or(&Value::Null),
            (ParentContainer::List(items), key) => &items[parse_list_index(&key, items.len())?],
        })
    }

    fn add_at_path(&mut self, path: &str, value: Value) -> Result<(), OperationFailure> {
        check_depth(path, &value)?;
        match find_parent(self.root, path)? {
            (ParentContainer::Object(map), key) => _ = map.insert(key, value),
            (ParentContainer::List(items), key) => {
                let index =
                    if key == "-" { items.len() } else { parse_list_index(&key, items.len() + 1)? };
                self.touched_values += items.len() - index;
                items.insert(index, value);
            }
        }
        Ok(())
    }

    fn remove_at_path(&mut self, path: &str) -> Result<Value, OperationFailure> {
        match find_parent(self.root, path)? {
            (ParentContainer::Object(map), key) => {
                map.remove(&key).ok_or_else(|| missing_field_failure(&key))
            }
            (ParentContainer::List(items), key) => {
                let index = parse_list_index(&key, items.len())?;
                self.touched_values += items.len() - index;
                Ok(items.remove(index))
            }
        }
    }

    fn replace_at_path(&mut self, path: &str, value: Value) -> Result<(), OperationFailure> {
        check_depth(path, &value)?;
        if path.is_empty() && (value.is_object() || value.is_array()) {
            *self.root = value;
            return Ok(());
        }
        match find_parent(self.root, path)? {
            (ParentContainer::Object(map), key) => _ = map.insert(key, value),
            (ParentContainer::List(items), key) => {
                let index = parse_list_index(&key, items.len())?;
                items[index] = value;
            }
        }
        Ok(())
    }

    fn copy_from_path(&mut self, from: &str) -> Result<Value, OperationFailure> {
        let initial_budget =
            || MAX_GROWN_BYTES.saturating_sub(size(self.root)).min(MAX_COPIED_BYTES);
        let bytes_left = self.copy_bytes_left.unwrap_or_else(initial_budget);
        let value = self.value_at_path(from)?.clone();
        let Some(bytes_left) = bytes_left.checked_sub(size(&value)) else {
            let why = format!("the copied values exceed the limit of {MAX_COPIED_BYTES} bytes");
            return Err(OperationFailure(PatchError::TooLarge, why));
        };
        self.copy_bytes_left = Some(bytes_left);
        Ok(value)
    }
}

/// The JSON object or list that directly contains the value at a path.
enum ParentContainer<'a> {
    Object(&'a mut crate::Object),
    List(&'a mut Vec<Value>),
}

/// Follows a path up to its last segment. Returns the object or list that was reached, and the last
/// segment, which is a key or an index.
fn find_parent<'a>(
    mut value: &'a mut Value,
    path: &str,
) -> Result<(ParentContainer<'a>, String), OperationFailure> {
    let mut keys = path.split('/').skip(1).map(|key| key.replace("~1", "/").replace("~0", "~"));
    let mut key =
        keys.next().ok_or_else(|| cannot_apply_operation_error("a path must begin with /"))?;
    loop {
        let parent = match value {
            Value::Object(map) => ParentContainer::Object(map),
            Value::Array(items) => ParentContainer::List(items),
            _ => {
                return Err(cannot_apply_operation_error(format!(
                    "the path leads through a value that has no fields or items, so there is no \
                     object or list that could contain {key:?}"
                )));
            }
        };
        let Some(next) = keys.next() else { return Ok((parent, key)) };
        value = match parent {
            ParentContainer::Object(map) => {
                map.get_mut(&key).ok_or_else(|| missing_field_failure(&key))?
            }
            ParentContainer::List(items) => {
                let index = parse_list_index(&key, items.len())?;
                &mut items[index]
            }
        };
        key = next;
    }
}

/// Parses a path segment as a list index, which must be less than `length`. A negative index counts
/// from the end.
fn parse_list_index(key: &str, length: usize) -> Result<usize, OperationFailure> {
    let index: isize = key
        .parse()
        .map_err(|_| cannot_apply_operation_error(format!("{key:?} is not a valid list index")))?;
    let position = usize::try_from(index).ok().or(length.checked_add_signed(index));
    position
        .filter(|position| *position < length)
        .ok_or_else(|| cannot_apply_operation_error(format!("the list has no index {index}")))
}

fn missing_field_failure(key: &str) -> OperationFailure {
    cannot_apply_operation_error(format!("the field {key:?} does not exist"))
}

fn check_depth(path: &str, value: &Value) -> Result<(), OperationFailure> {
    if path.matches('/').count() + nesting_depth(value) > MAX_DEPTH {
        let why = format!("the patched object would be nested deeper than {MAX_DEPTH} levels");
        return Err(OperationFailure(PatchError::TooLarge, why));
    }
    Ok(())
}

fn nesting_depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(nesting_depth).max().unwrap_or(0),
        Value::Object(map) => 1 + map.values().map(nesting_depth).max().unwrap_or(0),
        _ => 0,
    }
}

fn count_nested_values(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(count_nested_values).sum::<usize>(),
        Value::Object(map) => 1 + map.values().map(count_nested_values).sum::<usize>(),
        _ => 1,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn all_operations() {
        let mut object = json!({"a": {"b": [1, 2]}, "gone": true});
        let patch = json!([
            {"op": "test", "path": "/a/b/0", "value": 1},
            {"op": "add", "path": "/a/b/-", "value": 3},
            {"op": "replace", "path": "/a/b/0", "value": 0},
            {"op": "remove", "path": "/gone"},
            {"op": "copy", "from": "/a/b", "path": "/c"},
            {"op": "move", "from": "/a", "path": "/d~1e"},
        ]);
        apply_json(&mut object, &patch).unwrap();
        assert_eq!(object, json!({"c": [0, 2, 3], "d/e": {"b": [0, 2, 3]}}));
        let absent = |path: &str| json!([{"op": "test", "path": path, "value": null}]);
        apply_json(&mut object, &absent("/finalizers")).unwrap();
        apply_json(&mut object, &absent("/no/parent")).unwrap_err();
        apply_json(&mut object, &absent("/c")).unwrap_err();
    }

    #[test]
    fn invalid_and_oversized_patches_are_rejected() {
        let many: Vec<Value> = vec![json!({"op": "remove", "path": "/a"}); MAX_OPERATIONS + 1];
        let doubling: Vec<Value> = (0..100)
            .map(|n| json!({"op": "copy", "from": "/a", "path": format!("/a/k{n}")}))
            .collect();
        let nesting: Vec<Value> = (0..100)
            .flat_map(|_| {
                [
                    json!({"op": "copy", "from": "/a", "path": "/b"}),
                    json!({"op": "move", "from": "/b", "path": "/a/a"}),
                ]
            })
            .collect();
        let shifting = vec![json!({"op": "add", "path": "/long/0", "value": 1}); 1000];
        let moving: Vec<Value> = (0..1000)
            .map(|step| match step % 2 {
                0 => json!({"op": "move", "from": "/long", "path": "/short"}),
                _ => json!({"op": "move", "from": "/short", "path": "/long"}),
            })
            .collect();
        let cases = [
            (json!({}), "Malformed"),
            (json!([{"op": "grow", "path": "/a"}]), "Unprocessable"),
            (json!([{"op": 1}]), "Malformed"),
            (json!([{"op": "remove", "path": "/missing"}]), "Unprocessable"),
            (json!([{"op": "test", "path": "/a", "value": 2}]), "TestFailed"),
            (json!(many), "TooLarge"),
            (json!(doubling), "TooLarge"),
            (json!(nesting), ""),
            (json!(shifting), "TooLarge"),
            (json!(moving), "TooLarge"),
        ];
        for (patch, variant) in cases {
            let mut object = json!({"a": {"x": 1}, "long": vec![0; 100_000]});
            match apply_json(&mut object, &patch) {
                Err(err) => assert!(format!("{err:?}").starts_with(variant), "{err:?}"),
                Ok(()) => assert_eq!(variant, ""),
            }
            assert!(nesting_depth(&object) <= MAX_DEPTH);
        }
    }

    #[test]
    fn departures_from_the_rfc() {
        let cases = [
            ("replace", "/new", Some(json!({"l": [1, 2], "new": 9}))),
            ("replace", "/no/parent", None),
            ("replace", "/l/-1", Some(json!({"l": [1, 9]}))),
            ("replace", "/l/01", Some(json!({"l": [1, 9]}))),
            ("replace", "/l/2", None),
            ("replace", "/l/-", None),
            ("add", "/l/-1", Some(json!({"l": [1, 2, 9]}))),
            ("add", "/l/-3", Some(json!({"l": [9, 1, 2]}))),
            ("add", "/l/-4", None),
            ("add", "ignored/~~01", Some(json!({"l": [1, 2], "~~1": 9}))),
            ("add", "", None),
            ("remove", "/l/-2", Some(json!({"l": [2]}))),
            ("copy", "/l", Some(json!({"l": null}))),
            ("move", "/l", None),
        ];
        for (op, path, expected) in cases {
            let mut object = json!({"l": [1, 2]});
            let patch = json!([{"op": op, "path": path, "from": "/missing", "value": 9}]);
            assert_eq!(
                apply_json(&mut object, &patch).ok().map(|()| object),
                expected,
                "{op} {path}"
            );
        }
    }

    #[test]
    fn errors_name_their_operation() {
        let patch = json!([{"op": "add", "path": "/a"}, {"op": "add", "path": "/b/c"}]);
        let expected = r#"JSON patch: operation 1, "add" at "/b/c": the field "b" does not exist"#;
        assert_eq!(apply_json(&mut json!({}), &patch).unwrap_err().to_string(), expected);
    }

    #[test]
    fn growth_is_limited_across_patches() {
        let mut object = json!(["x".repeat(1 << 20)]);
        let patch = json!([{"op": "copy", "from": "/0", "path": "/-"}]);
        assert!((0..10).any(|_| apply_json(&mut object, &patch).is_err()));
        assert!(size(&object) <= MAX_GROWN_BYTES);
    }
}
