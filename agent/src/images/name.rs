//! Validates and completes image names, and builds the `imageID` for a container's status.

use crate::runtime::Image;
use crate::runtime::image_name::{canonical, split_registry, split_tag};

/// Returns the image reference that a container's status shows as `imageID`. `name` is the image's
/// name in the container's spec.
///
/// The reference is the image's registry digest. If the image has several digests, the digest from
/// the repository of `name` is preferred. If it has no digest, the result is the local image id.
pub(crate) fn reference(name: &str, image: &Image) -> String {
    let name = canonical(name);
    let wanted_repository = without_tag_and_digest(&name);
    let digests = image.digests.iter().map(|digest| canonical(digest));
    let best = digests
        .min_by_key(|digest| (without_tag_and_digest(digest) != wanted_repository, digest.clone()));
    best.unwrap_or_else(|| image.id.clone())
}

/// Whether Docker has pulled `image` from the repository of `name`, or has pushed it there.
pub(super) fn is_in_repository_of(name: &str, image: &Image) -> bool {
    let repository_of = |name: &str| without_tag_and_digest(&canonical(name)).to_owned();
    let wanted_repository = repository_of(name);
    image.remote_repositories.iter().any(|remote| repository_of(remote) == wanted_repository)
}

/// Returns the image name without its tag and digest.
fn without_tag_and_digest(name: &str) -> &str {
    split_tag(name.split_once('@').map_or(name, |(rest, _)| rest)).0
}

/// Validates an image name, and adds the tag `latest` if the name has no tag or digest, as Docker
/// does. Returns `None` if the name is invalid.
pub(crate) fn normalized(name: &str) -> Option<String> {
    let (rest, digest) = match name.split_once('@') {
        Some((rest, digest)) => (rest, Some(digest)),
        None => (name, None),
    };
    let last = rest.rsplit('/').next()?;
    let (path, tag) = match last.rsplit_once(':') {
        Some((_, tag)) => (&rest[..rest.len() - tag.len() - 1], Some(tag)),
        None => (rest, None),
    };
    let is_valid_component = |text: &str| {
        !text.is_empty()
            && text.chars().all(|c| {
                c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '.' | '_' | '-')
            })
            && text.starts_with(|c: char| c.is_ascii_alphanumeric())
            && text.ends_with(|c: char| c.is_ascii_alphanumeric())
    };
    let is_valid_host = |text: &str| {
        let is_allowed =
            |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | ':' | '[' | ']');
        // A host cannot start with a dot, so the paths `./app` and `../app` are refused.
        !text.starts_with('.') && text.chars().all(is_allowed)
    };
    let (registry, path) = split_registry(path);
    if !registry.is_none_or(is_valid_host) || !path.split('/').all(is_valid_component) {
        return None;
    }
    let is_valid_tag = |tag: &str| {
        (1..=128).contains(&tag.len())
            && tag.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-'))
            && !tag.starts_with(['.', '-'])
    };
    if tag.is_some_and(|tag| !is_valid_tag(tag)) {
        return None;
    }
    match (tag, digest) {
        (_, Some(digest)) => {
            let (algorithm, hex) = digest.split_once(':')?;
            let valid = !algorithm.is_empty()
                && hex.len() >= 32
                && hex.chars().all(|c| c.is_ascii_hexdigit());
            valid.then(|| name.to_owned())
        }
        (Some(_), None) => Some(name.to_owned()),
        // Reject 64 hexadecimal digits, because they are an image id without the prefix `sha256:`.
        (None, None) if name.len() == 64 && name.chars().all(|c| c.is_ascii_hexdigit()) => None,
        (None, None) => Some(format!("{name}:latest")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_shows_the_digest_or_the_id() {
        let local = Image { id: "sha256:i".into(), ..Image::default() };
        assert_eq!(reference("busybox", &local), "sha256:i");
        let known = ["b.example:5000/busybox@sha256:b", "busybox@sha256:h", "you/busybox@sha256:y"];
        let pulled = Image { digests: known.map(str::to_owned).to_vec(), ..local };
        let cases = [
            ("busybox", "docker.io/library/busybox@sha256:h"),
            ("busybox:1@sha256:h", "docker.io/library/busybox@sha256:h"),
            ("you/busybox:1", "docker.io/you/busybox@sha256:y"),
            ("b.example:5000/busybox", "b.example:5000/busybox@sha256:b"),
            ("docker.io/you/busybox:1", "docker.io/you/busybox@sha256:y"),
            // These names match no repository: one is a local tag, and the other is the image id.
            ("own:1", "b.example:5000/busybox@sha256:b"),
            ("sha256:i", "b.example:5000/busybox@sha256:b"),
        ];
        for (name, expected) in cases {
            assert_eq!(reference(name, &pulled), expected, "{name}");
        }
    }

    #[test]
    fn names_are_normalized_or_refused() {
        let digest = format!("redis@sha256:{}", "a".repeat(64));
        let cases = [
            ("redis", Some("redis:latest")),
            ("redis:7", Some("redis:7")),
            ("mjbright/flask-web:v1", Some("mjbright/flask-web:v1")),
            ("localhost:5000/a/b", Some("localhost:5000/a/b:latest")),
            ("registry.k8s.io/pause", Some("registry.k8s.io/pause:latest")),
            (digest.as_str(), Some(digest.as_str())),
            (&digest[13..], None),
            ("", None),
            ("Redis", None),
            ("a b", None),
            ("redis:", None),
            ("redis@sha256:xyz", None),
            ("-redis", None),
            ("./app", None),
            ("../app", None),
        ];
        for (name, expected) in cases {
            assert_eq!(normalized(name).as_deref(), expected, "{name}");
        }
    }
}
