//! Image pull policy that follows from an image reference.

/// `Always` for `latest`, named or implied, else `IfNotPresent`.
pub(super) fn pull_policy(reference: &str) -> &'static str {
    if tag(reference) == Some("latest") { "Always" } else { "IfNotPresent" }
}

/// The tag of a reference, `latest` when it has neither tag nor digest. A
/// colon before the last slash belongs to a registry's port. A malformed name has no tag.
fn tag(reference: &str) -> Option<&str> {
    let (name, digest) = match reference.split_once('@') {
        Some((name, digest)) => (name, Some(digest)),
        None => (reference, None),
    };
    let last = name.rsplit('/').next().unwrap_or(name);
    let repository =
        last.split_once(':').map_or(name, |(_, tag)| &name[..name.len() - tag.len() - 1]);
    if !is_repository(repository) {
        return None;
    }
    match (last.split_once(':'), digest) {
        (Some((_, tag)), _) => Some(tag),
        (None, Some(_)) => None,
        (None, None) => Some("latest"),
    }
}

/// Whether this is a lower-case path after an optional registry.
fn is_repository(name: &str) -> bool {
    let is_word = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let is_separator =
        |text: &str| matches!(text, "." | "_" | "__") || text.bytes().all(|byte| byte == b'-');
    let is_part = |part: &str| {
        part.starts_with(is_word)
            && part.ends_with(is_word)
            && part.split(is_word).all(is_separator)
    };
    let is_registry =
        |host: &str| host.starts_with('[') || host.to_ascii_lowercase().split(':').all(is_part);
    let is_image_id = name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    match name.split_once('/') {
        Some((first, path)) => is_registry(first) && path.split('/').all(is_part),
        None => is_part(name) && !is_image_id,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_latest_is_always_pulled() {
        let cases = [
            ("nginx", "Always"),
            ("Nginx", "IfNotPresent"),
            ("../x", "IfNotPresent"),
            ("Host.example/a__b/c--d", "Always"),
            ("nginx:latest", "Always"),
            ("host:5000/nginx", "Always"),
            ("nginx:1.27", "IfNotPresent"),
            ("host:5000/a/nginx:v1", "IfNotPresent"),
            ("nginx@sha256:abc", "IfNotPresent"),
            ("nginx:latest@sha256:abc", "Always"),
        ];
        for (image, policy) in cases {
            assert_eq!(pull_policy(image), policy, "{image}");
        }
    }
}
