//! Parses the `fieldPath` of a validation rule.
//!
//! A violation is reported for the field at this path. The path is relative to the value that the
//! rule checks.

use super::schema::RawSchema;

/// Converts a `fieldPath` into the form that error messages use. For example, `.spec['a.b']`
/// becomes `.spec.a.b` if `a.b` is a declared field. It becomes `.spec[a.b]` if `a.b` is a key of a
/// map.
///
/// Returns `None` if the path is malformed, or if the schema has no such field.
pub(super) fn to_error_path(path: &str, schema: RawSchema<'_>) -> Option<String> {
    let mut remaining = path;
    let mut schema = schema;
    let mut error_path = String::new();
    while !remaining.is_empty() {
        let name = if let Some(after) = remaining.strip_prefix('.') {
            let end = after.find(['.', '[', ']']).unwrap_or(after.len());
            remaining = &after[end..];
            after[..end].to_owned()
        } else {
            let quoted = remaining.strip_prefix("['")?;
            let (name, after) = parse_quoted_name(quoted)?;
            remaining = after.strip_prefix(']')?;
            name
        };
        if name.is_empty() {
            return None;
        }
        match (schema.property(&name), schema.child_schema("additionalProperties")) {
            (Some(property), _) => {
                error_path.push('.');
                error_path.push_str(&name);
                schema = property;
            }
            (None, Some(values)) => {
                error_path.push_str(&format!("[{name}]"));
                schema = values;
            }
            _ => return None,
        }
    }
    Some(error_path)
}

/// Parses a name whose opening quote has already been read. Returns the unescaped name and the text
/// after the closing quote, or `None` if the name is malformed.
fn parse_quoted_name(text: &str) -> Option<(String, &str)> {
    let mut name = String::new();
    let mut chars = text.char_indices();
    while let Some((index, c)) = chars.next() {
        match c {
            '\'' => return Some((name, &text[index + 1..])),
            '\\' => name.push(match chars.next()?.1 {
                'a' => '\x07',
                'b' => '\x08',
                'f' => '\x0c',
                'n' => '\n',
                'r' => '\r',
                't' => '\t',
                'v' => '\x0b',
                plain @ ('\'' | '\\') => plain,
                _ => return None,
            }),
            _ => name.push(c),
        }
    }
    None
}
