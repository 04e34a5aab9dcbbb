//! `fieldPath` of a rule: the field that an error names, relative to the rule's value.

use super::schema::RawSchema;

/// The path as it is appended to that of the value: `.spec['a.b']` is `.spec.a.b` for a
/// declared field, and `.spec[a.b]` for a key of a map. `None` unless the schema has it.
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

/// The text up to the closing quote, and what follows it.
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
