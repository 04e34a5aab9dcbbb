//! Tags let a watch select some objects of a collection without parsing the others.
//!
//! Some watches need only a few objects, such as the pods of one node. Parsing every changed object
//! for every such watch would be slow. A *tag* is a piece of JSON text, such as
//! `"nodeName":"node-1"`, that a fast byte search can find in a stored value.

use memchr::memmem;

use crate::types::Event;

/// A filter for watches. It selects the objects in which a certain JSON field has a certain string
/// value. It matches compact JSON that contains the text `"name":"value"` at any depth.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tag {
    /// The JSON text that precedes the value to search for. For a field called `name`, it is
    /// `"name":"`.
    pub(super) prefix: String,
    pub(super) value: Vec<u8>,
}

impl Tag {
    /// Creates a filter that matches JSON in which the field `name` has the string `value`. Returns
    /// `None` unless both are printable ASCII that JSON writes without escapes.
    pub fn new(name: &str, value: &str) -> Option<Self> {
        let needs_no_escape = |byte: u8| byte.is_ascii_graphic() && byte != b'"' && byte != b'\\';
        if !name.bytes().all(needs_no_escape) || !value.bytes().all(needs_no_escape) {
            return None;
        }
        Some(Self { prefix: format!("\"{name}\":\""), value: value.into() })
    }

    /// Returns whether `json` contains the field name and the value that this filter searches for.
    pub fn is_in(&self, json: &[u8]) -> bool {
        field_values(&self.prefix, json).any(|value| value == self.value)
    }

    /// Returns whether the event's old or new value contains the JSON field that this filter
    /// searches for.
    pub(super) fn matches_event(&self, event: &Event) -> bool {
        field_values_in_event(&self.prefix, event).any(|value| value == self.value)
    }
}

/// Returns the values of all JSON fields that begin with `prefix`, from the event's new and old
/// value.
pub(super) fn field_values_in_event<'a>(
    prefix: &'a str,
    event: &'a Event,
) -> impl Iterator<Item = &'a [u8]> {
    let new_and_old_entry = event.entry.iter().chain(&event.previous);
    new_and_old_entry.flat_map(|entry| field_values(prefix, &entry.value))
}

/// Returns the text between each occurrence of `prefix` in `json` and the next quotation mark.
fn field_values<'a>(prefix: &'a str, json: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
    memmem::find_iter(json, prefix).filter_map(move |prefix_start| {
        let after_prefix = &json[prefix_start + prefix.len()..];
        let closing_quote = memchr::memchr(b'"', after_prefix)?;
        after_prefix.get(..closing_quote)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tag_is_a_whole_member() {
        let tag = Tag::new("node", "n1").unwrap();
        let cases = [
            (r#"{"spec":{"node":"n1"}}"#, true),
            (r#"{"labels":{"node":"other"},"node":"n1"}"#, true),
            (r#"{"node":"n10"}"#, false),
            (r#"{"old-node":"n1"}"#, false),
            (r#"{"text":"{\"node\":\"n1\"}"}"#, false),
            (r#"{"node":"n1"#, false),
        ];
        for (json, expected) in cases {
            assert_eq!(tag.is_in(json.as_bytes()), expected, "{json}");
        }
        for escaped in ["a\"b", "a\\b", "a\nb", "é"] {
            assert_eq!(Tag::new("node", escaped), None, "{escaped}");
        }
    }
}
