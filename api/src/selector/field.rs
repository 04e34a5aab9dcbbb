//! Field selectors: `metadata.name=x,status.phase!=Running`.
//!
//! The catalogue lists the selectable fields of each kind.

use std::borrow::Cow;
use std::fmt;

use super::SelectorError;

/// A conjunction of requirements. Without any it selects everything.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct FieldSelector {
    /// The requirements, all of which must hold.
    pub requirements: Vec<FieldRequirement>,
}

/// A requirement on one field.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FieldRequirement {
    /// Path of the field, such as `spec.nodeName`.
    pub field: String,
    /// The value it must have, or must not have.
    pub value: String,
    /// Whether it must have the value (`=`) or not (`!=`).
    pub equal: bool,
}

impl FieldSelector {
    /// Parses the text form. `\,`, `\=` and `\\` escape these characters in a
    /// value.
    pub fn parse(text: &str) -> Result<FieldSelector, SelectorError> {
        let mut requirements = Vec::new();
        for term in split_into_terms(text).filter(|term| !term.is_empty()) {
            let (field, value, equal) = parse_term(term).ok_or_else(|| {
                SelectorError::new(format!("invalid selector: '{text}'; can't understand '{term}'"))
            })?;
            let value = unescape_value(value)?;
            requirements.push(FieldRequirement { field: field.to_owned(), value, equal });
        }
        Ok(FieldSelector { requirements })
    }

    /// Whether it selects everything.
    pub fn is_empty(&self) -> bool {
        self.requirements.is_empty()
    }

    /// Whether it selects an object whose fields `get` looks up. A missing field
    /// counts as empty.
    pub fn matches<'a>(&self, get: impl Fn(&str) -> Option<Cow<'a, str>>) -> bool {
        self.requirements.iter().all(|requirement| {
            let value = get(&requirement.field);
            (value.as_deref().unwrap_or("") == requirement.value) == requirement.equal
        })
    }

    /// The value that the selector requires of a field, if any. Lists use it to
    /// read a single object when `metadata.name` is selected.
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

/// Splits at unescaped commas.
fn split_into_terms(text: &str) -> impl Iterator<Item = &str> {
    let mut escaped = false;
    text.split(move |c| {
        let separates = c == ',' && !escaped;
        escaped = c == '\\' && !escaped;
        separates
    })
}

fn parse_term(term: &str) -> Option<(&str, &str, bool)> {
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
