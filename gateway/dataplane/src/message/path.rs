//! Normalizes the path of a request, and lists how else a backend may interpret that path. Each
//! such interpretation is called a *reading*.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;

use super::MalformedMessage;

/// The maximum number of interpretations of one path, which limits the work for one request. A path
/// exceeds this number only if it combines most kinds of ambiguous syntax.
const MAX_READINGS: usize = 48;

/// Returns the normal form of a path. Decodes the percent escapes of unreserved characters,
/// resolves `.` and `..` segments, and merges repeated slashes.
pub(crate) fn normalize(path: &str) -> Result<Cow<'_, str>, MalformedMessage> {
    if !path.starts_with('/') {
        return Err("the path does not start with a slash".into());
    }
    if is_unambiguous(path) {
        return Ok(path.into());
    }
    let decoded = decode_unreserved(path).ok_or("the path has an invalid percent escape")?;
    Ok(resolve_dot_segments(&merge_slashes(&decoded))
        .ok_or("the path leaves the root, because it has too many .. segments")?
        .into())
}

/// Returns whether all servers interpret the path in the same way. Such a path contains none of
/// `//`, `/.`, `%`, `\` and `;`.
pub(crate) fn is_unambiguous(path: &str) -> bool {
    let is_ambiguous = |pair: &[u8]| matches!(pair, [b'/', b'/' | b'.'] | [_, b'%' | b'\\' | b';']);
    !path.as_bytes().windows(2).any(is_ambiguous)
}

/// Lists how servers may interpret a path. Servers use various decoding steps. The list contains
/// the path itself, and the result of every combination of these steps.
///
/// Returns `None` if a step fails, for example because `..` leaves the root, or if there are more
/// than `MAX_READINGS` results.
pub(crate) fn paths_a_backend_may_see(path: &str) -> Option<Vec<String>> {
    type Step = fn(&str) -> Option<String>;
    // The transformations that servers may apply to a path, in order. Each is paired with a trigger
    // text. A transformation is applied only to paths that contain its trigger.
    const STEPS: [(&str, Step); 11] = [
        ("\\", |path| Some(path.replace('\\', "/"))),
        (";", strip_parameters),
        ("%", decode_unreserved),
        ("/.", resolve_dot_segments),
        ("//", strip_authority),
        ("%", |path| Some(percent_decode_str(path).decode_utf8_lossy().into())),
        ("\\", |path| Some(path.replace('\\', "/"))),
        (";", strip_parameters),
        ("/.", resolve_dot_segments),
        ("//", |path| Some(merge_slashes(path))),
        ("/.", resolve_dot_segments),
    ];
    let mut all = vec![path.to_owned()];
    for (trigger, step) in STEPS {
        let changed = all.iter().filter(|path| path.contains(trigger)).map(|path| step(path));
        for reading in changed.collect::<Option<Vec<_>>>()? {
            if !all.contains(&reading) {
                all.push(reading);
            }
        }
        if all.len() > MAX_READINGS {
            return None;
        }
    }
    Some(all)
}

/// Returns whether any server could find a `..` segment in the path, for example after decoding it.
pub(crate) fn has_dot_dot_segment(path: &str) -> bool {
    let decoded = percent_decode_str(path).decode_utf8_lossy();
    decoded.split(['/', '\\']).any(|segment| segment.split(';').next() == Some(".."))
}

fn merge_slashes(path: &str) -> String {
    let mut previous = ' ';
    path.chars()
        .filter(|&next| std::mem::replace(&mut previous, next) != '/' || next != '/')
        .collect()
}

/// Resolves the segments `.` and `..`. Returns `None` if a `..` segment leaves the root.
fn resolve_dot_segments(path: &str) -> Option<String> {
    let mut resolved = String::with_capacity(path.len());
    for segment in path.split('/').skip(1) {
        match segment {
            "." => {}
            ".." => resolved.truncate(resolved.rfind('/')?),
            _ => resolved.extend(["/", segment]),
        }
    }
    if matches!(path.rsplit('/').next(), Some("." | "..")) {
        resolved.push('/');
    }
    Some(resolved)
}

/// Removes everything from a semicolon to the end of its path segment, because Java servlet
/// containers ignore that part.
fn strip_parameters(path: &str) -> Option<String> {
    let segments = path.split('/').map(|segment| segment.split(';').next());
    Some(segments.collect::<Option<Vec<_>>>()?.join("/"))
}

/// Removes the part of the path that looks like a host name. URL parsers read `//a/b` as the path
/// `/b` on the host `a`.
fn strip_authority(path: &str) -> Option<String> {
    let rest = if path.starts_with("//") { path.trim_start_matches('/') } else { path };
    Some(rest.find('/').map_or("/", |start| &rest[start..]).to_owned())
}

/// Decodes the percent escapes in a URL path that stand for letters, digits and `-._~`, so that
/// `%61` becomes `a`. All other escapes are kept. Returns `None` if the path contains an invalid
/// escape or `%00`.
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
