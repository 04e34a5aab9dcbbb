//! Finds a key that is written twice in one object of a YAML or JSON text.
//!
//! Kubernetes keeps only the last value of such a key, so the user loses the first value without a
//! word. A key that overrides an entry of a merge (`<<`) is intended, and does not count.

use std::cell::OnceCell;
use std::collections::HashSet;
use std::fmt;

use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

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
    let json = crate::json::well_formed(text.as_bytes());
    let mut parser = serde_json::Deserializer::from_slice(&json);
    let repeated = OnceCell::new();
    while parser.end().is_err() {
        if let Err(error) = KeyChecker(&repeated).deserialize(&mut parser) {
            return repeated.get().map(|key| repeated_key_error(error.line(), key));
        }
    }
    None
}

/// Walks through a JSON value. At the first repeated key, it stores the key and fails, because only
/// the parser's error has the line number.
#[derive(Clone, Copy)]
struct KeyChecker<'a>(&'a OnceCell<String>);

impl<'de> DeserializeSeed<'de> for KeyChecker<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Result<(), D::Error> {
        parser.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for KeyChecker<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<(), A::Error> {
        let mut seen = HashSet::new();
        while let Some(key) = object.next_key::<String>()? {
            if let Some(repeated) = seen.replace(key) {
                self.0.get_or_init(|| repeated);
                return Err(de::Error::custom("repeated key"));
            }
            object.next_value_seed(self)?;
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        while list.next_element_seed(self)?.is_some() {}
        Ok(())
    }

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E>(self, _: f64) -> Result<(), E> {
        Ok(())
    }

    fn visit_str<E>(self, _: &str) -> Result<(), E> {
        Ok(())
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }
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
