//! Path elements: the single steps in the path to a field, as they are written in the `fieldsV1` of
//! `metadata.managedFields`.

use std::borrow::Cow;
use std::fmt;

use serde::{Serialize, Serializer};
use serde_json::{Map, Value};

/// One step in the path to a field. The variants are declared in the alphabetical order of their
/// prefixes in `fieldsV1`: `f`, `i`, `k` and `v`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Element {
    /// `f:NAME`: a field of an object, or a key of a map.
    Field(Cow<'static, str>),
    /// A list item that is identified by its index N, written as `i:N`. Skiff can read this form in
    /// `managedFields`, but never creates it.
    Index(i64),
    /// A list item that is identified by its key fields, written as in `k:{"name":"web"}`. The
    /// string contains these fields as a JSON object, in alphabetical order.
    Key(String),
    /// `v:…`: the list item with the given value, which is written as JSON.
    Value(String),
}

impl Element {
    /// Parses a key of `fieldsV1`, such as `f:spec`. Returns `None` if the key is malformed.
    pub fn parse(text: &str) -> Option<Self> {
        let (prefix, content) = text.split_once(':')?;
        match prefix {
            "f" => Some(Self::Field(Cow::Owned(content.to_owned()))),
            "i" => content.parse().ok().map(Self::Index),
            "k" => {
                let keys: Map<String, Value> = serde_json::from_str(content).ok()?;
                Some(Self::Key(Value::Object(keys).to_string()))
            }
            "v" => {
                let value: Value = serde_json::from_str(content).ok()?;
                Some(Self::Value(value.to_string()))
            }
            _ => None,
        }
    }
}

impl Serialize for Element {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Field(name) => serializer.serialize_str(&["f:", &**name].concat()),
            Self::Index(index) => serializer.collect_str(&format_args!("i:{index}")),
            Self::Key(keys) => serializer.collect_str(&format_args!("k:{keys}")),
            Self::Value(value) => serializer.collect_str(&format_args!("v:{value}")),
        }
    }
}

/// Formats the element as in error messages: `.spec`, `[name="web"]`, `[="a"]` or `[0]`.
impl fmt::Display for Element {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Field(name) => write!(f, ".{name}"),
            Self::Index(index) => write!(f, "[{index}]"),
            Self::Value(value) => write!(f, "[={value}]"),
            Self::Key(keys) => {
                let keys: Map<String, Value> = serde_json::from_str(keys).unwrap_or_default();
                f.write_str("[")?;
                for (index, (name, value)) in keys.iter().enumerate() {
                    let comma = if index > 0 { "," } else { "" };
                    write!(f, "{comma}{name}={value}")?;
                }
                f.write_str("]")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elements_are_parsed_and_formatted() {
        let cases = [
            ("f:spec", ".spec"),
            ("f:a.b/c", ".a.b/c"),
            ("f:", "."),
            (r#"k:{"protocol":"TCP","containerPort":80}"#, r#"[containerPort=80,protocol="TCP"]"#),
            (r#"v:"a:b""#, r#"[="a:b"]"#),
            ("v:3", "[=3]"),
            ("i:2", "[2]"),
        ];
        for (text, shown) in cases {
            let element = Element::parse(text).unwrap();
            assert_eq!(element.to_string(), shown);
            let written = serde_json::to_value(&element).unwrap();
            assert_eq!(Element::parse(written.as_str().unwrap()), Some(element), "{text}");
        }
        for text in ["", ".", "spec", "x:a", "k:3", "k:{", "v:", "i:x"] {
            assert_eq!(Element::parse(text), None, "{text}");
        }
    }
}
