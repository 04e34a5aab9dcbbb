//! Tags: a way to watch a few of a collection's objects without parsing the others.

use memchr::memmem;

use crate::types::Event;

/// A member `"name":"value"` of compact JSON, at any depth.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tag {
    /// The text up to the value: `"name":"`.
    pub(super) prefix: String,
    pub(super) value: Vec<u8>,
}

impl Tag {
    /// `None` unless both are printable ASCII that JSON writes without an escape.
    pub fn new(name: &str, value: &str) -> Option<Self> {
        let needs_no_escape = |byte: u8| byte.is_ascii_graphic() && byte != b'"' && byte != b'\\';
        if !name.bytes().all(needs_no_escape) || !value.bytes().all(needs_no_escape) {
            return None;
        }
        Some(Self { prefix: format!("\"{name}\":\""), value: value.into() })
    }

    /// Whether the JSON has this member.
    pub fn is_in(&self, json: &[u8]) -> bool {
        field_values(&self.prefix, json).any(|value| value == self.value)
    }

    /// Whether the old or the new value of a change has this member.
    pub(super) fn matches_event(&self, event: &Event) -> bool {
        field_values_in_event(&self.prefix, event).any(|value| value == self.value)
    }
}

/// The values of the members that begin with `prefix`, before and after a change.
pub(super) fn field_values_in_event<'a>(
    prefix: &'a str,
    event: &'a Event,
) -> impl Iterator<Item = &'a [u8]> {
    let new_and_old_entry = event.entry.iter().chain(&event.previous);
    new_and_old_entry.flat_map(|entry| field_values(prefix, &entry.value))
}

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
