//! Finds the registry credentials for an image in a pod's image pull secrets.
//!
//! A Secret of any type is read if it has the key `.dockerconfigjson` or `.dockercfg`. Each entry
//! in that Docker configuration applies to a registry, or to a path in a registry. Parts of the
//! host name may be patterns, as in `*.example.com`. See "Interpretation of config.json" in
//! Kubernetes' page on images.
//!
//! Root's `~/.docker/config.json` is not read, because then every pod could use root's registry
//! logins.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use k8s_openapi::api::core::v1::Secret;
use serde_json::Value;

use super::access::PullSecret;
use crate::runtime::Credentials;
use crate::runtime::image_name::{DOCKER_HUB, canonical};

/// Returns the credentials in `secrets` that apply to `image`. The entry with the longest registry
/// path comes first.
pub(crate) fn pull_secrets(image: &str, secrets: &[Arc<Secret>]) -> Vec<PullSecret> {
    let mut matches = Vec::new();
    for secret in secrets {
        let uid = secret.metadata.uid.clone().unwrap_or_default();
        for (key, has_auths_key) in [(".dockerconfigjson", true), (".dockercfg", false)] {
            let Some(bytes) = secret.data.as_ref().and_then(|data| data.get(key)) else { continue };
            let entries = credentials_for_image(image, &bytes.0, has_auths_key).into_iter();
            matches.extend(entries.map(|credentials| PullSecret { uid: uid.clone(), credentials }));
        }
    }
    matches.sort_by_key(|secret| {
        std::cmp::Reverse(registry_host_and_path(&secret.credentials.registry).1.len())
    });
    matches
}

/// Returns the credentials in a Docker configuration that apply to `image`. If `has_auths_key` is
/// true, the entries are under the key `auths` instead of at the top level. Invalid JSON gives an
/// empty list.
pub(super) fn credentials_for_image(
    image: &str,
    config: &[u8],
    has_auths_key: bool,
) -> Vec<Credentials> {
    let image = canonical(image);
    let (registry, path) = image.split_once('/').unwrap_or_default();
    let config: Value = serde_json::from_slice(config).unwrap_or_default();
    let entries = if has_auths_key { field_ignoring_case(&config, "auths") } else { Some(&config) };
    let entries = entries.and_then(Value::as_object).into_iter().flatten().filter(|(server, _)| {
        let (host, path_prefix) = registry_host_and_path(server);
        (host_matches_pattern(host, registry) || host == registry_host_and_path(registry).0)
            && path.starts_with(path_prefix)
    });
    entries.filter_map(|(server, entry)| entry_credentials(server, entry)).collect()
}

/// Returns the field `name` of a JSON object. Upper and lower case are treated as equal, as in Go's
/// JSON parser.
fn field_ignoring_case<'a>(object: &'a Value, name: &str) -> Option<&'a Value> {
    object
        .as_object()?
        .iter()
        .find_map(|(key, value)| key.eq_ignore_ascii_case(name).then_some(value))
}

/// Splits the server address of a Docker configuration entry into host and path. Maps all host
/// names of Docker Hub to one name. Some clients add an API version at the start of the path, and
/// this function removes it.
fn registry_host_and_path(server: &str) -> (&str, &str) {
    let server = server.trim_start_matches("https://").trim_start_matches("http://");
    let (host, path) = server.split_once('/').unwrap_or((server, ""));
    let path = match path.split_once('/').unwrap_or((path, "")) {
        ("v1" | "v2", rest) => rest,
        _ => path,
    };
    let is_docker_hub = matches!(host, "index.docker.io" | "registry-1.docker.io" | DOCKER_HUB);
    (if is_docker_hub { DOCKER_HUB } else { host }, path.trim_matches('/'))
}

/// Returns whether `host` matches `pattern`. The ports must be equal, and each dot-separated part
/// of the host must match the same part of the pattern.
fn host_matches_pattern(pattern: &str, host: &str) -> bool {
    let (pattern, pattern_port) = pattern.split_once(':').unwrap_or((pattern, ""));
    let (host, port) = host.split_once(':').unwrap_or((host, ""));
    let patterns = pattern.split('.');
    let parts = host.split('.');
    pattern_port == port
        && patterns.clone().count() == parts.clone().count()
        && patterns.zip(parts).all(|(pattern, part)| matches_wildcard_pattern(pattern, part))
}

/// Returns whether `text` matches a pattern in which `*` stands for any text and `?` for any
/// character. The search backtracks only to the last `*`, so it never takes exponential time.
fn matches_wildcard_pattern(pattern: &str, text: &str) -> bool {
    let pattern = pattern.as_bytes();
    let text = text.as_bytes();
    let mut pattern_index = 0;
    let mut text_index = 0;
    // The positions in the pattern and in the text for the next try. They are used if the part
    // after the last `*` does not match.
    let mut backtrack_to = None;
    while text_index < text.len() {
        match pattern.get(pattern_index) {
            Some(b'*') => {
                pattern_index += 1;
                backtrack_to = Some((pattern_index, text_index + 1));
            }
            Some(byte) if *byte == b'?' || *byte == text[text_index] => {
                pattern_index += 1;
                text_index += 1;
            }
            _ => match backtrack_to {
                None => return false,
                Some((after_star, retry_index)) => {
                    pattern_index = after_star;
                    text_index = retry_index;
                    backtrack_to = Some((after_star, retry_index + 1));
                }
            },
        }
    }
    pattern[pattern_index..].iter().all(|byte| *byte == b'*')
}

/// Reads the credentials from one entry of a Docker configuration. As in Kubernetes, the field
/// `auth` takes precedence over the fields `username` and `password`.
fn entry_credentials(server: &str, entry: &Value) -> Option<Credentials> {
    let text =
        |key: &str| field_ignoring_case(entry, key)?.as_str().filter(|text| !text.is_empty());
    let (username, password) = match text("auth") {
        Some(auth) => decode_auth(auth)?,
        None => (text("username").unwrap_or_default().to_owned(), text("password")?.to_owned()),
    };
    Some(Credentials { username, password, registry: server.to_owned() })
}

/// Decodes `USER:PASSWORD` from base64. Missing padding and line breaks are accepted, because some
/// tools write the value that way.
fn decode_auth(auth: &str) -> Option<(String, String)> {
    const ANY_PADDING: GeneralPurpose = GeneralPurpose::new(
        &base64::alphabet::STANDARD,
        GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
    );
    let auth: String = auth.split_ascii_whitespace().collect();
    let decoded = String::from_utf8(ANY_PADDING.decode(auth).ok()?).ok()?;
    let (username, password) = decoded.split_once(':')?;
    Some((username.to_owned(), password.to_owned()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn credentials_are_for_the_right_registry() {
        let user = |name: &str| json!({"username": name, "password": "b"});
        let config = json!({"auths": {
            "https://index.docker.io/v1/": {"auth": "dTpw"},
            "reg.example:5000": user("a"),
            "reg.example:5000/team": user("team"),
            "*.pattern.example": user("any"),
            "eu?.pattern.example": user("eu"),
            "https://old.example/v2/": user("old"),
            "docker.io/library/nginx": user("official"),
            "capitals.example": {"Username": "big", "Password": "b"},
            "broken.example": {"auth": "no base64!"},
            // These two entries encode `ab:cd`, once without padding and once with line breaks.
            "unpadded.example": {"auth": "YWI6Y2Q"},
            "lines.example": {"auth": "YWI6\r\nY2Q=\n"},
            "both.example": {"auth": "dTpw", "username": "other", "password": "b"},
        }});
        let secret: Secret = Secret {
            data: Some(
                [(
                    ".dockerconfigjson".to_owned(),
                    k8s_openapi::ByteString(config.to_string().into_bytes()),
                )]
                .into(),
            ),
            ..Secret::default()
        };
        let secrets = [Arc::new(secret)];
        let cases: [(&str, &[&str]); 17] = [
            ("index.docker.io/me/app:1", &["u"]),
            ("registry-1.docker.io/me/app:1", &["u"]),
            ("nginx:1", &["official", "u"]),
            ("capitals.example/x", &["big"]),
            ("redis", &["u"]),
            ("docker.io/library/redis:7", &["u"]),
            ("reg.example:5000/x:1", &["a"]),
            ("reg.example:5000/team/x:1", &["team", "a"]),
            ("reg.example/x:1", &[]),
            ("eu1.pattern.example/x", &["any", "eu"]),
            ("a.b.pattern.example/x", &[]),
            ("old.example/x", &["old"]),
            ("broken.example/x", &[]),
            ("unpadded.example/x", &["ab"]),
            ("lines.example/x", &["ab"]),
            ("both.example/x", &["u"]),
            ("other.example/x", &[]),
        ];
        for (image, users) in cases {
            let found = pull_secrets(image, &secrets);
            let found: Vec<_> =
                found.iter().map(|secret| secret.credentials.username.as_str()).collect();
            assert_eq!(found, users, "{image}");
        }
    }

    #[test]
    fn patterns_match_as_in_shells() {
        let many = "*a".repeat(40);
        let cases = [
            ("eu", "eu", true),
            ("eu", "eu1", false),
            ("eu?", "eu", false),
            ("*", "", true),
            ("e*1", "eu-11", true),
            ("e*1*", "eu-1-x", true),
            ("e*2", "eu-1", false),
            (many.as_str(), &"a".repeat(60), true),
            (many.as_str(), &"ab".repeat(60), false),
        ];
        for (pattern, text, expected) in cases {
            assert_eq!(matches_wildcard_pattern(pattern, text), expected, "{pattern} {text}");
        }
    }
}
