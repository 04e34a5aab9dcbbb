//! Converts image names into a form in which they can be compared.
//!
//! Docker returns a short form of each name: `redis:7` for `docker.io/library/redis:7`, and
//! `redis@sha256:…` for `redis:7@sha256:…`. Skiff compares names in their canonical form, in which
//! no part is left out.

/// The registry that is used if an image name does not specify a registry.
pub(crate) const DOCKER_HUB: &str = "docker.io";

/// An older host name of Docker Hub that some image names still use.
const OLD_DOCKER_HUB_HOST: &str = "index.docker.io";

/// Returns the canonical form of an image name, which has a registry and either a tag or a digest.
/// An image id is returned unchanged.
pub(crate) fn canonical(name: &str) -> String {
    if name.starts_with("sha256:") {
        return name.to_owned();
    }
    let (tagged, digest) = match name.split_once('@') {
        Some((tagged, digest)) => (tagged, Some(digest)),
        None => (name, None),
    };
    let (repository, tag) = split_tag(tagged);
    let (registry, path) = split_registry(repository);
    let registry = registry.filter(|host| *host != OLD_DOCKER_HUB_HOST).unwrap_or(DOCKER_HUB);
    let library = if registry == DOCKER_HUB && !path.contains('/') { "library/" } else { "" };
    let version = match digest {
        Some(digest) => format!("@{digest}"),
        None => format!(":{}", tag.unwrap_or("latest")),
    };
    format!("{registry}/{library}{path}{version}")
}

/// Returns the short form of an image name, as Docker displays it.
pub fn familiar(name: &str) -> String {
    let full = canonical(name);
    let hub = full.strip_prefix("docker.io/").unwrap_or(&full);
    hub.strip_prefix("library/").unwrap_or(hub).to_owned()
}

/// Returns the registry of an image name. The default is Docker Hub.
pub(crate) fn registry(name: &str) -> &str {
    split_registry(name).0.unwrap_or(DOCKER_HUB)
}

/// Splits an image name that has no digest into its repository and its tag.
pub(crate) fn split_tag(name: &str) -> (&str, Option<&str>) {
    match name.rsplit_once(':') {
        Some((repository, tag)) if !tag.contains('/') => (repository, Some(tag)),
        _ => (name, None),
    }
}

/// Splits an image name into its registry, if it has one, and the rest. The part before the first
/// slash is a registry if it contains a dot or a port, or is `localhost`.
pub(crate) fn split_registry(name: &str) -> (Option<&str>, &str) {
    match name.split_once('/') {
        Some((first, rest)) if first.contains(['.', ':']) || first == "localhost" => {
            (Some(first), rest)
        }
        _ => (None, name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_spellings_have_one_canonical_name() {
        let cases = [
            ("redis", "docker.io/library/redis:latest", "redis:latest"),
            ("docker.io/redis:7", "docker.io/library/redis:7", "redis:7"),
            ("index.docker.io/library/redis:7", "docker.io/library/redis:7", "redis:7"),
            ("me/app", "docker.io/me/app:latest", "me/app:latest"),
            ("docker.io/me/app:1", "docker.io/me/app:1", "me/app:1"),
            ("reg.example:5000/app", "reg.example:5000/app:latest", "reg.example:5000/app:latest"),
            ("localhost/app:1", "localhost/app:1", "localhost/app:1"),
            ("redis:7@sha256:ab", "docker.io/library/redis@sha256:ab", "redis@sha256:ab"),
            ("sha256:ab", "sha256:ab", "sha256:ab"),
        ];
        for (name, full, short) in cases {
            assert_eq!(canonical(name), full, "{name}");
            assert_eq!(familiar(name), short, "{name}");
            assert_eq!(canonical(full), full, "{name}");
            assert_eq!(canonical(short), full, "{name}");
        }
        assert_eq!(registry("me/app:1"), DOCKER_HUB);
        assert_eq!(registry("reg.example:5000/app"), "reg.example:5000");
    }
}
