//! Path normalization. Routes match the path that the backend receives.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;

/// Decodes unreserved characters, resolves dot segments and merges slashes.
pub(super) fn normalize(path: &str) -> Result<Cow<'_, str>, &'static str> {
    if !path.starts_with('/') {
        return Err("the path does not start with a slash");
    }
    let plain =
        !path.as_bytes().windows(2).any(|pair| matches!(pair, [b'/', b'/' | b'.'] | [_, b'%']));
    if plain {
        return Ok(path.into());
    }
    let decoded = decode_unreserved(path).ok_or("the path has an invalid percent escape")?;
    let mut resolved = String::with_capacity(decoded.len());
    for segment in decoded.split('/') {
        match segment {
            "" | "." => {}
            ".." => resolved.truncate(resolved.rfind('/').ok_or("the path leaves the root")?),
            _ => resolved.extend(["/", segment]),
        }
    }
    if matches!(decoded.rsplit('/').next(), Some("" | "." | "..")) {
        resolved.push('/');
    }
    Ok(resolved.into())
}

/// Returns the path as a lenient backend reads it, if that may differ: with all escapes
/// decoded, backslashes as slashes, and without parameters after semicolons.
pub(super) fn lenient(path: &str) -> Option<String> {
    if !path.bytes().any(|byte| matches!(byte, b'%' | b'\\' | b';')) {
        return None;
    }
    let decoded = percent_decode_str(path).decode_utf8_lossy();
    let segments = decoded.split(['/', '\\']).filter_map(|segment| segment.split(';').next());
    let mut lenient: String =
        segments.filter(|segment| !matches!(*segment, "" | ".")).flat_map(|s| ["/", s]).collect();
    if lenient.is_empty() || decoded.ends_with(['/', '\\']) {
        lenient.push('/');
    }
    Some(lenient)
}

/// Tests whether any reading of the path has a `..` segment.
pub(super) fn climbs(path: &str) -> bool {
    lenient(path).as_deref().unwrap_or(path).split('/').any(|segment| segment == "..")
}

fn decode_unreserved(path: &str) -> Option<String> {
    let mut pieces = path.split('%');
    let mut decoded = pieces.next()?.to_owned();
    for piece in pieces {
        let (digits, rest) = piece.split_at_checked(2).filter(|_| !piece.starts_with('+'))?;
        match u8::from_str_radix(digits, 16).ok()? {
            0 => return None,
            byte if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) => {
                decoded.push(byte.into())
            }
            _ => decoded.extend(["%", digits]),
        }
        decoded.push_str(rest);
    }
    Some(decoded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_normalized_once() {
        for (path, expected) in [
            ("/", Some("/")),
            ("/.well-known/", Some("/.well-known/")),
            ("//a///b/./c/..", Some("/a/b/")),
            ("/a/%2e%2E/%61dmin", Some("/admin")),
            ("/a%2Fb%20%252e", Some("/a%2Fb%20%252e")),
            ("/..", None),
            ("/%", None),
            ("/%aé", None),
            ("/%%32e", None),
            ("/%00", None),
            ("*", None),
        ] {
            assert_eq!(normalize(path).ok().as_deref(), expected, "{path}");
        }
    }
}
