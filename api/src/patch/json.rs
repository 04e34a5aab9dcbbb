//! JSON patch (RFC 6902) as Kubernetes applies it, within limits.
//!
//! Scripts and webhooks rely on the places where Kubernetes departs from the RFC:
//!
//! - A missing member of an object reads as `null`, so `replace`, `test` and `copy` take it.
//! - A negative index counts from the end of its list.
//! - A missing `value` is `null`, and the text before a path's first slash is ignored.
//! - Only `replace` and `test` take the empty path.

use serde_json::Value;
use skiff_json::size;

use super::PatchError;

/// Operations per patch, upstream's limit.
pub const MAX_OPERATIONS: usize = 10_000;
/// Bytes that all `copy` operations of a patch may copy. Each can double the document.
const MAX_COPIED: usize = 3 << 20;
/// Size to which copies may grow a document. Like the depth, it holds across all patches that
/// webhooks and policies add to one request.
const MAX_GROWN: usize = 2 * MAX_COPIED;
/// Values that all operations of a patch may visit or shift: moves measure the
/// moved value, and insertions shift the rest of a list.
const MAX_TOUCHED: usize = 2_000_000;
/// Nesting depth of the patched document. Twice the limit of the JSON parser,
/// and far below the depth at which recursion overflows the stack.
const MAX_DEPTH: usize = 256;

/// Applies a JSON patch. On an error the object is left half patched and must
/// be dropped.
pub fn apply_json(object: &mut Value, patch: &Value) -> Result<(), PatchError> {
    let mut document = Document { root: object, copyable: None, touched: 0 };
    for (index, operation) in operations(patch)?.iter().enumerate() {
        document.apply(operation).map_err(|Failure(error, why)| {
            let op = &operation["op"];
            let path = &operation["path"];
            error(format!("JSON patch: operation {index}, {op} at {path}: {why}"))
        })?;
    }
    Ok(())
}

/// The operations of a JSON patch, if their number and types are right.
pub fn operations(patch: &Value) -> Result<&[Value], PatchError> {
    let is_text = |value: &Value| value.is_string() || value.is_null();
    let is_operation = |item: &Value| {
        (item.is_object() || item.is_null())
            && ["op", "path", "from"].iter().all(|field| is_text(&item[field]))
    };
    match patch {
        Value::Null => Ok(&[]),
        Value::Array(all) if all.len() > MAX_OPERATIONS => Err(PatchError::TooLarge(format!(
            "The allowed maximum operations in a JSON patch is {MAX_OPERATIONS}, got {}",
            all.len()
        ))),
        Value::Array(all) if all.iter().all(is_operation) => Ok(all),
        _ => Err(PatchError::Malformed(
            "error decoding JSON patch: expected a list of objects whose op, path and from are strings".to_owned(),
        )),
    }
}

/// Variant and cause of an operation's error.
struct Failure(fn(String) -> PatchError, String);

fn unfit(why: impl Into<String>) -> Failure {
    Failure(PatchError::Unprocessable, why.into())
}

/// The patched document, and the cost of the operations so far.
struct Document<'a> {
    root: &'a mut Value,
    /// Bytes left to copy, measured at the first copy.
    copyable: Option<usize>,
    /// Values visited or shifted.
    touched: usize,
}

impl Document<'_> {
    fn apply(&mut self, operation: &Value) -> Result<(), Failure> {
        let text =
            |field| operation[field].as_str().ok_or_else(|| unfit(format!("it has no {field}")));
        let op = text("op")?;
        let path = text("path")?;
        let value = &operation["value"];
        match op {
            "add" => self.add(path, value.clone())?,
            "remove" => _ = self.remove(path)?,
            "replace" => self.replace(path, value.clone())?,
            "move" => {
                let moved = self.remove(text("from")?)?;
                self.touched += count(&moved);
                self.add(path, moved)?;
            }
            "copy" => {
                let copy = self.copy(text("from")?)?;
                self.add(path, copy)?;
            }
            "test" => {
                let found = if path.is_empty() { &*self.root } else { self.get(path)? };
                if found != value {
                    return Err(Failure(PatchError::TestFailed, "the value differs".into()));
                }
            }
            _ => return Err(unfit("op must be add, remove, replace, move, copy or test")),
        }
        if self.touched > MAX_TOUCHED {
            return Err(Failure(PatchError::TooLarge, "the operations move too much".into()));
        }
        Ok(())
    }

    fn get(&mut self, path: &str) -> Result<&Value, Failure> {
        Ok(match parent(self.root, path)? {
            (Parent::Object(map), key) => map.get(&key).unwrap_or(&Value::Null),
            (Parent::List(items), key) => &items[index(&key, items.len())?],
        })
    }

    fn add(&mut self, path: &str, value: Value) -> Result<(), Failure> {
        check_depth(path, &value)?;
        match parent(self.root, path)? {
            (Parent::Object(map), key) => _ = map.insert(key, value),
            (Parent::List(items), key) => {
                let at = if key == "-" { items.len() } else { index(&key, items.len() + 1)? };
                self.touched += items.len() - at;
                items.insert(at, value);
            }
        }
        Ok(())
    }

    fn remove(&mut self, path: &str) -> Result<Value, Failure> {
        match parent(self.root, path)? {
            (Parent::Object(map), key) => map.remove(&key).ok_or_else(|| missing(&key)),
            (Parent::List(items), key) => {
                let at = index(&key, items.len())?;
                self.touched += items.len() - at;
                Ok(items.remove(at))
            }
        }
    }

    fn replace(&mut self, path: &str, value: Value) -> Result<(), Failure> {
        check_depth(path, &value)?;
        if path.is_empty() && (value.is_object() || value.is_array()) {
            *self.root = value;
            return Ok(());
        }
        match parent(self.root, path)? {
            (Parent::Object(map), key) => _ = map.insert(key, value),
            (Parent::List(items), key) => {
                let at = index(&key, items.len())?;
                items[at] = value;
            }
        }
        Ok(())
    }

    fn copy(&mut self, from: &str) -> Result<Value, Failure> {
        let room = || MAX_GROWN.saturating_sub(size(self.root)).min(MAX_COPIED);
        let room = self.copyable.unwrap_or_else(room);
        let value = self.get(from)?.clone();
        self.copyable = Some(room.checked_sub(size(&value)).ok_or_else(|| {
            Failure(PatchError::TooLarge, format!("the copies exceed {MAX_COPIED} bytes"))
        })?);
        Ok(value)
    }
}

/// A value that holds others.
enum Parent<'a> {
    Object(&'a mut crate::Object),
    List(&'a mut Vec<Value>),
}

/// The object or list in which a path ends, and the path's last key.
fn parent<'a>(mut value: &'a mut Value, path: &str) -> Result<(Parent<'a>, String), Failure> {
    let mut keys = path.split('/').skip(1).map(|key| key.replace("~1", "/").replace("~0", "~"));
    let mut key = keys.next().ok_or_else(|| unfit("a path must begin with /"))?;
    loop {
        let parent = match value {
            Value::Object(map) => Parent::Object(map),
            Value::Array(items) => Parent::List(items),
            _ => return Err(unfit(format!("there is no object or list to hold {key:?}"))),
        };
        let Some(next) = keys.next() else { return Ok((parent, key)) };
        value = match parent {
            Parent::Object(map) => map.get_mut(&key).ok_or_else(|| missing(&key))?,
            Parent::List(items) => {
                let at = index(&key, items.len())?;
                &mut items[at]
            }
        };
        key = next;
    }
}

/// Reads an index below `length`.
fn index(key: &str, length: usize) -> Result<usize, Failure> {
    let index: isize = key.parse().map_err(|_| unfit(format!("{key:?} is no index of a list")))?;
    let at = usize::try_from(index).ok().or(length.checked_add_signed(index));
    at.filter(|at| *at < length).ok_or_else(|| unfit(format!("the list has no index {index}")))
}

fn missing(key: &str) -> Failure {
    unfit(format!("the field {key:?} does not exist"))
}

fn check_depth(path: &str, value: &Value) -> Result<(), Failure> {
    if path.matches('/').count() + depth(value) > MAX_DEPTH {
        let why = format!("it nests deeper than {MAX_DEPTH} levels");
        return Err(Failure(PatchError::TooLarge, why));
    }
    Ok(())
}

fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        Value::Object(map) => 1 + map.values().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

fn count(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(count).sum::<usize>(),
        Value::Object(map) => 1 + map.values().map(count).sum::<usize>(),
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
    fn refusals() {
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
            .map(|turn| match turn % 2 {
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
            assert!(depth(&object) <= MAX_DEPTH);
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
        assert!(size(&object) <= MAX_GROWN);
    }
}
