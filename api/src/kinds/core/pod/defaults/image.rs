//! Chooses the default `imagePullPolicy` for an image reference.

/// Returns `Always` if the image's tag is `latest`, and `IfNotPresent` otherwise. An image with
/// neither a tag nor a digest counts as `latest`.
pub(super) fn default_pull_policy(reference: &str) -> &'static str {
    if image_tag(reference) == Some("latest") { "Always" } else { "IfNotPresent" }
}

/// Returns the tag of an image reference, or `latest` if the reference has neither a tag nor a
/// digest. Returns `None` if the reference has only a digest, or if its name is malformed.
fn image_tag(reference: &str) -> Option<&str> {
    let (name, digest) = match reference.split_once('@') {
        Some((name, digest)) => (name, Some(digest)),
        None => (reference, None),
    };
    // Look for the tag only after the last slash. An earlier colon introduces a registry's port.
    let last_segment = name.rsplit('/').next().unwrap_or(name);
    let explicit_tag = last_segment.split_once(':').map(|(_, tag)| tag);
    let repository = match explicit_tag {
        Some(tag) => &name[..name.len() - tag.len() - 1],
        None => name,
    };
    if !is_valid_repository(repository) {
        return None;
    }
    match (explicit_tag, digest) {
        (Some(tag), _) => Some(tag),
        (None, Some(_)) => None,
        (None, None) => Some("latest"),
    }
}

/// Whether `name` is a valid image repository: an optional registry host, followed by a lower-case
/// path.
fn is_valid_repository(name: &str) -> bool {
    let is_lower_alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let is_separator =
        |text: &str| matches!(text, "." | "_" | "__") || text.bytes().all(|byte| byte == b'-');
    let is_path_component = |part: &str| {
        part.starts_with(is_lower_alphanumeric)
            && part.ends_with(is_lower_alphanumeric)
            && part.split(is_lower_alphanumeric).all(is_separator)
    };
    let is_registry = |host: &str| {
        host.starts_with('[') || host.to_ascii_lowercase().split(':').all(is_path_component)
    };
    let is_image_id = name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    match name.split_once('/') {
        Some((first, path)) => is_registry(first) && path.split('/').all(is_path_component),
        None => is_path_component(name) && !is_image_id,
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
            assert_eq!(default_pull_policy(image), policy, "{image}");
        }
    }
}
