//! Finds duplicate and unknown fields in a JSON request body, for strict field validation.

use std::collections::HashSet;

use skiff_text::json::{AfterKey, visit_keys};

use crate::shape::truncate_path;

/// The maximum number of fields that are reported, as in Kubernetes. A limit is needed because a
/// request body can have a million invalid fields.
const MAX_REPORTED_FIELDS: usize = 100;

/// Returns the path of each key that occurs more than once in the same JSON object. The paths have
/// Kubernetes' format, such as `spec.containers[0].name`.
///
/// If `body` is not valid JSON, the result is empty, because the decoder reports that error.
pub fn duplicate_fields(body: &[u8]) -> Vec<String> {
    find_field_problems(body, &HashSet::new()).into_iter().map(|(_, path)| path).collect()
}

/// Returns one message for each `unknown` field and each duplicate field of a request body. The
/// messages follow the order of the body, and use the same words as Kubernetes. Problems inside an
/// unknown field are not reported.
pub fn field_problems(body: &[u8], unknown: &[String]) -> Vec<String> {
    let paths = unknown.iter().map(String::as_str).collect();
    let found = find_field_problems(body, &paths);
    let reported: HashSet<&str> = found.iter().map(|(_, path)| path.as_str()).collect();
    // A body in an old API version is converted before its fields are checked. So some unknown
    // paths may not occur in the original body. Report these paths last.
    let moved = unknown.iter().filter(|path| !reported.contains(path.as_str()));
    let moved = moved.map(|path| (FieldProblem::Unknown, path.clone()));
    found
        .iter()
        .cloned()
        .chain(moved)
        .map(|(problem, path)| problem.message_for_path(&path))
        .collect()
}

#[derive(Debug, Clone, Copy)]
enum FieldProblem {
    Unknown,
    Duplicate,
}

impl FieldProblem {
    fn message_for_path(self, path: &str) -> String {
        match self {
            Self::Unknown => unknown_field(path),
            Self::Duplicate => duplicate_field(path),
        }
    }
}

/// Builds the message that reports an unknown field in a request body.
pub fn unknown_field(path: &str) -> String {
    format!("unknown field {path:?}")
}

/// Returns the error text for a field that occurs twice in a request body. `path` is the path of
/// that field.
pub fn duplicate_field(path: &str) -> String {
    format!("duplicate field {path:?}")
}

fn find_field_problems(body: &[u8], unknown: &HashSet<&str>) -> Vec<(FieldProblem, String)> {
    let mut found = Vec::new();
    let visited = visit_keys(body, &mut |key| {
        let path = truncate_path(key.path);
        let is_unknown = unknown.contains(path);
        // Report each problem only once, however often its key is repeated.
        let problem = match (is_unknown, key.repetitions) {
            (true, 0) => Some(FieldProblem::Unknown),
            (false, 1) => Some(FieldProblem::Duplicate),
            _ => None,
        };
        if let Some(problem) = problem
            && found.len() < MAX_REPORTED_FIELDS
        {
            found.push((problem, path.to_owned()));
        }
        if is_unknown { AfterKey::Skip } else { AfterKey::Enter }
    });
    if visited.is_ok() { found } else { Vec::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_each_duplicate_once() {
        let cases: &[(&str, &[&str])] = &[
            (r#"{"a": 1, "b": {"a": 2}}"#, &[]),
            (r#"{"metadata": {"name": "a", "name": "b", "name": "c"}}"#, &["metadata.name"]),
            (
                r#"{"spec": {"containers": [{"name": "a"}, {"image": "x", "image": "y"}]}}"#,
                &["spec.containers[1].image"],
            ),
            (r#"{"a": [[{"b": null, "b": true}]], "a": 1}"#, &["a[0][0].b", "a"]),
            ("{", &[]),
        ];
        for (body, expected) in cases {
            assert_eq!(duplicate_fields(body.as_bytes()), *expected, "{body}");
        }
    }

    #[test]
    fn messages_have_the_order_of_the_body() {
        let unknown = ["spec.extra", "spec.list[0].x", "moved.away"].map(str::to_owned);
        let body = br#"{"spec": {"extra": {"a": 1, "a": 2}, "n": 1, "n": 2, "extra": 3,
            "list": [{"x": 1, "y": 1, "y": 2}]}}"#;
        let expected = [
            r#"unknown field "spec.extra""#,
            r#"duplicate field "spec.n""#,
            r#"unknown field "spec.list[0].x""#,
            r#"duplicate field "spec.list[0].y""#,
            r#"unknown field "moved.away""#,
        ];
        assert_eq!(field_problems(body, &unknown), expected);
        assert_eq!(field_problems(br#"{"spec": {}}"#, &[]), Vec::<String>::new());
    }
}
