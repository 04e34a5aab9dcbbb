//! Tags: a way to watch a few of a collection's objects without parsing the others.

use memchr::memmem;

use crate::types::Event;

/// A member `"name":"value"` of compact JSON, at any depth.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tag {
    /// The text up to the value: `"name":"`.
    pub(super) lead: String,
    pub(super) value: Vec<u8>,
}

impl Tag {
    /// `None` unless both are printable ASCII that JSON writes without an escape.
    pub fn new(name: &str, value: &str) -> Option<Self> {
        let is_plain = |byte: u8| byte.is_ascii_graphic() && !b"\"\\".contains(&byte);
        let tag = || Self { lead: format!("\"{name}\":\""), value: value.into() };
        name.bytes().chain(value.bytes()).all(is_plain).then(tag)
    }

    /// Whether the JSON has this member.
    pub fn is_in(&self, json: &[u8]) -> bool {
        values(&self.lead, json).any(|value| value == self.value)
    }

    /// Whether the old or the new value of a change has this member.
    pub(super) fn is_on(&self, event: &Event) -> bool {
        values_on(&self.lead, event).any(|value| value == self.value)
    }
}

/// The values of the members that begin with `lead`, before and after a change.
pub(super) fn values_on<'a>(lead: &'a str, event: &'a Event) -> impl Iterator<Item = &'a [u8]> {
    event.entry.iter().chain(&event.previous).flat_map(|entry| values(lead, &entry.value))
}

fn values<'a>(lead: &'a str, json: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
    let rests = memmem::find_iter(json, lead).map(|at| &json[at + lead.len()..]);
    rests.filter_map(|rest| rest.get(..memchr::memchr(b'"', rest)?))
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
