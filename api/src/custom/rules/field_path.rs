//! `fieldPath` of a rule: the field that an error names, relative to the rule's value.

use super::schema::Schema;

/// The path as it is appended to that of the value: `.spec['a.b']` is `.spec.a.b` for a
/// declared field, and `.spec[a.b]` for a key of a map. `None` unless the schema has it.
pub(super) fn normalize(path: &str, schema: Schema<'_>) -> Option<String> {
    let mut rest = path;
    let mut schema = schema;
    let mut out = String::new();
    while !rest.is_empty() {
        let name = if let Some(after) = rest.strip_prefix('.') {
            let end = after.find(['.', '[', ']']).unwrap_or(after.len());
            rest = &after[end..];
            after[..end].to_owned()
        } else {
            let quoted = rest.strip_prefix("['")?;
            let (name, after) = unquote(quoted)?;
            rest = after.strip_prefix(']')?;
            name
        };
        if name.is_empty() {
            return None;
        }
        match (schema.property(&name), schema.inner("additionalProperties")) {
            (Some(property), _) => {
                out.push('.');
                out.push_str(&name);
                schema = property;
            }
            (None, Some(values)) => {
                out.push_str(&format!("[{name}]"));
                schema = values;
            }
            _ => return None,
        }
    }
    Some(out)
}

/// The text up to the closing quote, and what follows it.
fn unquote(text: &str) -> Option<(String, &str)> {
    let mut name = String::new();
    let mut chars = text.char_indices();
    while let Some((at, c)) = chars.next() {
        match c {
            '\'' => return Some((name, &text[at + 1..])),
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
