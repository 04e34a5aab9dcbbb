//! Finds a key that is written twice in one object of a YAML or JSON text.
//!
//! Kubernetes keeps only the last value of such a key, so the user loses the first value without a
//! word. A key that overrides an entry of a merge (`<<`) is intended, and does not count.

use crate::json::{AfterKey, visit_keys};
use crate::yaml::Error;

/// Builds the error for a `key` that is repeated at `line`.
pub(crate) fn repeated_key_error(line: usize, key: &str) -> Error {
    let why = format!("key {key:?} is repeated; remove one of the two, or join their values");
    Error::new(line, why)
}

/// Builds the error for a document in which a second manifest begins with `key` at `line`.
pub(crate) fn missing_separator_error(line: usize, key: &str) -> Error {
    Error::new(line, format!("key {key:?} is repeated; put a line with --- between two manifests"))
}

/// Returns the error for the first repeated key in a sequence of JSON values. The search ends at
/// the first syntax error.
pub(crate) fn find_in_json(text: &str) -> Option<Error> {
    let mut repeated = None;
    let visited = visit_keys(text.as_bytes(), &mut |key| {
        if key.repetitions == 0 {
            return AfterKey::Enter;
        }
        repeated = Some(key.name.to_owned());
        // Only the parser's error has the line number.
        AfterKey::Fail
    });
    let line = visited.err()?.line();
    Some(repeated_key_error(line, &repeated?))
}

#[cfg(test)]
mod tests {
    use crate::yaml::reject_repeated_keys;

    #[test]
    fn a_repeated_key_is_an_error_with_its_line() {
        let cases = [
            ("env:\n- a\nimage: b\nenv:\n- c\n", "line 4: key \"env\" is repeated; remove"),
            ("a: 1\n---\nb: {c: 1, 'c': 2}", "line 3: key \"c\" is repeated; remove"),
            ("a: &a {b: 1}\nc:\n  <<: *a\n  b: 2\n  b: 3", "line 5: key \"b\" is repeated"),
            ("a:\n  kind: A\n  kind: B", "line 3: key \"kind\" is repeated; remove"),
            ("{a: 1,\n a: 2}", "line 2: key \"a\" is repeated"),
            ("{}\n{\"a\": [\"\\ud83d\\ude00\", {\"b\": 1,\n\t\"b\": 2}]}", "line 3: key \"b\""),
            (
                "apiVersion: v1\nkind: A\napiVersion: v1\nkind: B\n",
                "line 3: key \"apiVersion\" is repeated; put a line with ---",
            ),
        ];
        for (text, expected) in cases {
            let error = reject_repeated_keys(text).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{text}: {error}");
        }
    }

    #[test]
    fn merges_and_separate_objects_may_share_keys() {
        for text in [
            "a: &a {b: 1, c: 1}\nd: &d {b: 2}\ne: {<<: [*a, *d], c: 3}",
            "kind: A\n---\nkind: B",
            "{\"a\": {\"a\": null}} {\"a\": [1.5, -1, true]}",
            "",
        ] {
            reject_repeated_keys(text).unwrap();
        }
    }
}
