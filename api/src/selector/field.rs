//! Parses and matches field selectors, such as `metadata.name=x,status.phase!=Running`.
//!
//! The catalogue lists the fields that a selector may use for each kind.

use std::borrow::Cow;
use std::fmt;

use super::SelectorError;

/// A field selector, which matches an object if the object meets all requirements. A selector
/// without requirements matches every object.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct FieldSelector {
    /// An object must meet all of these requirements.
    pub requirements: Vec<FieldRequirement>,
}

/// A requirement on one field.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FieldRequirement {
    /// Path of the field, such as `spec.nodeName`.
    pub field: String,
    /// The field is compared with this value.
    pub value: String,
    /// `true` if the field must equal the value (`=`), and `false` if the field must differ from it
    /// (`!=`).
    pub equal: bool,
}

impl FieldSelector {
    /// Parses a field selector from text. In a value, `\,`, `\=` and `\\` stand for a comma, an
    /// equals sign and a backslash.
    pub fn parse(text: &str) -> Result<FieldSelector, SelectorError> {
        let mut requirements = Vec::new();
        for term in split_into_terms(text).filter(|term| !term.is_empty()) {
            let (field, value, equal) = parse_field_selector_term(term).ok_or_else(|| {
                SelectorError::new(format!("invalid selector: '{text}'; can't understand '{term}'"))
            })?;
            let value = unescape_value(value)?;
            requirements.push(FieldRequirement { field: field.to_owned(), value, equal });
        }
        Ok(FieldSelector { requirements })
    }

    /// Whether the selector has no requirements, and therefore matches every object.
    pub fn is_empty(&self) -> bool {
        self.requirements.is_empty()
    }

    /// Whether the selector matches an object. `get` must return the value of the object's field
    /// with the given path. A missing field counts as an empty string.
    pub fn matches<'a>(&self, get: impl Fn(&str) -> Option<Cow<'a, str>>) -> bool {
        self.requirements.iter().all(|requirement| {
            let value = get(&requirement.field);
            (value.as_deref().unwrap_or("") == requirement.value) == requirement.equal
        })
    }

    /// Returns the value that `field` must equal, if the selector has such a requirement. A list
    /// request uses this to read only one object if the selector specifies `metadata.name`.
    pub fn exact(&self, field: &str) -> Option<&str> {
        let requires_value =
            |requirement: &&FieldRequirement| requirement.equal && requirement.field == field;
        self.requirements.iter().find(requires_value).map(|requirement| requirement.value.as_str())
    }
}

impl fmt::Display for FieldSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, requirement) in self.requirements.iter().enumerate() {
            let comma = if index > 0 { "," } else { "" };
            let sign = if requirement.equal { "=" } else { "!=" };
            let value =
                requirement.value.replace('\\', "\\\\").replace(',', "\\,").replace('=', "\\=");
            write!(f, "{comma}{}{sign}{value}", requirement.field)?;
        }
        Ok(())
    }
}

/// Splits a field selector into its terms at the commas that are not escaped.
fn split_into_terms(text: &str) -> impl Iterator<Item = &str> {
    let mut escaped = false;
    text.split(move |c| {
        let separates = c == ',' && !escaped;
        escaped = c == '\\' && !escaped;
        separates
    })
}

/// Splits a term such as `a!=b` into the field, the value, and whether the two must be equal.
fn parse_field_selector_term(term: &str) -> Option<(&str, &str, bool)> {
    let equals_sign = term.find('=')?;
    let field = &term[..equals_sign];
    let value = &term[equals_sign + 1..];
    match field.strip_suffix('!') {
        Some(field) => Some((field, value, false)),
        None => Some((field, value.strip_prefix('=').unwrap_or(value), true)),
    }
}

fn unescape_value(value: &str) -> Result<String, SelectorError> {
    let invalid =
        |why: &str| SelectorError::new(format!("invalid field selector value: {value:?}: {why}"));
    let mut out = String::with_capacity(value.len());
    let mut chars = value.chars();
    while let Some(c) = chars.next() {
        match c {
            '\\' => match chars.next() {
                Some(c @ ('\\' | ',' | '=')) => out.push(c),
                _ => return Err(invalid("invalid escape sequence")),
            },
            ',' | '=' => return Err(invalid("unescaped character")),
            c => out.push(c),
        }
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn matching() {
        let get = |field: &str| match field {
            "metadata.name" => Some(Cow::Borrowed("a")),
            "x" => Some(Cow::Borrowed("1,2=3\\")),
            _ => None,
        };
        let cases = [
            ("", true),
            ("metadata.name=a", true),
            ("metadata.name==a", true),
            ("metadata.name!=a", false),
            ("metadata.name=a,spec.nodeName=", true),
            ("metadata.name=a,,", true),
            ("spec.nodeName!=", false),
            ("x=1\\,2\\=3\\\\", true),
        ];
        for (text, expected) in cases {
            assert_eq!(FieldSelector::parse(text).unwrap().matches(get), expected, "{text}");
        }
        assert_eq!(FieldSelector::parse("a!=b,a=c").unwrap().exact("a"), Some("c"));
    }

    #[test]
    fn refusals() {
        for text in ["a", "a=b=c", "a=\\x", "a=\\"] {
            assert!(FieldSelector::parse(text).is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn text_round_trips(pairs in prop::collection::vec(("[a-z.]{1,5}", "[a-z,=\\\\]{0,5}", any::<bool>()), 0..4)) {
            let requirements = pairs.into_iter().map(|(field, value, equal)| FieldRequirement { field, value, equal });
            let selector = FieldSelector { requirements: requirements.collect() };
            prop_assert_eq!(&FieldSelector::parse(&selector.to_string()).unwrap(), &selector);
        }

        #[test]
        fn reading_never_panics(text in "[a=!,\\\\é]{0,30}") {
            let _ = FieldSelector::parse(&text);
        }
    }
}
