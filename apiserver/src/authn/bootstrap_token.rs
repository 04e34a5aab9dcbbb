//! Authenticates bootstrap tokens. A machine uses such a token to join the cluster as a node. Each
//! token is stored in a Secret named `bootstrap-token-ID` in the namespace `kube-system`.

use jiff::Timestamp;
use ring::digest::{SHA256, digest};
use serde_json::Value;

use crate::request::user::{BOOTSTRAPPERS, UserInfo};
use crate::stored::Objects;

/// The `type` of a Secret that contains a bootstrap token.
pub const SECRET_TYPE: &str = "bootstrap.kubernetes.io/token";
/// The namespace of the Secrets that contain bootstrap tokens.
pub const NAMESPACE: &str = "kube-system";

/// Returns the user of a bootstrap token, or `None` if the token is not valid.
pub(super) fn authenticate(objects: &Objects, token: &str, now: Timestamp) -> Option<UserInfo> {
    let (id, secret) = split_id_and_secret(token)?;
    verify_against_secret(&read_secret(objects, id)?, id, secret, now)
}

/// Returns when a bootstrap token expires, if it does.
pub(super) fn expiry(objects: &Objects, token: &str) -> Option<Timestamp> {
    let (id, _) = split_id_and_secret(token)?;
    secret_data_text(&read_secret(objects, id)?, "expiration")?.parse().ok()
}

fn read_secret(objects: &Objects, id: &str) -> Option<Value> {
    objects.get("", "secrets", NAMESPACE, &format!("bootstrap-token-{id}"))
}

/// Splits a bootstrap token such as `abcdef.0123456789abcdef` into its ID and its secret part.
/// Returns `None` if the token does not have this format.
pub(crate) fn split_id_and_secret(token: &str) -> Option<(&str, &str)> {
    let (id, secret) = token.split_once('.')?;
    let is_lowercase_alphanumeric =
        |text: &str| text.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit());
    (id.len() == 6
        && secret.len() == 16
        && is_lowercase_alphanumeric(id)
        && is_lowercase_alphanumeric(secret))
    .then_some((id, secret))
}

/// Returns the ID and the secret part of the bootstrap token in the Secret `object`. The token must
/// be valid, and must be allowed to sign the ConfigMap `cluster-info`.
pub(crate) fn signing_key(object: &Value, now: Timestamp) -> Option<(String, String)> {
    let (id, secret) = usable_token(object, "usage-bootstrap-signing", now)?;
    let is_named = object["metadata"]["name"] == format!("bootstrap-token-{id}");
    (is_named && split_id_and_secret(&format!("{id}.{secret}")).is_some()).then_some((id, secret))
}

fn secret_data_text(object: &Value, key: &str) -> Option<String> {
    let text = object["data"][key].as_str()?;
    Some(String::from_utf8_lossy(&skiff_text::json::base64(text)?).into_owned())
}

/// Returns the ID and the secret part of the bootstrap token in the Secret `object`. Returns `None`
/// if the token is not enabled for `usage`, has expired, or is being deleted.
fn usable_token(object: &Value, usage: &str, now: Timestamp) -> Option<(String, String)> {
    if object["type"] != SECRET_TYPE
        || !object["metadata"]["deletionTimestamp"].is_null()
        || secret_data_text(object, usage)? != "true"
    {
        return None;
    }
    if let Some(expiration) = secret_data_text(object, "expiration").filter(|text| !text.is_empty())
    {
        // A token is rejected if its expiration time cannot be parsed.
        let expires: Timestamp = expiration.parse().ok()?;
        if expires <= now {
            return None;
        }
    }
    secret_data_text(object, "token-id").zip(secret_data_text(object, "token-secret"))
}

/// Compares the token that a client has sent with the token in the Secret `object`. If they match
/// and the token is valid, returns the token's user.
fn verify_against_secret(
    object: &Value,
    id: &str,
    secret: &str,
    now: Timestamp,
) -> Option<UserInfo> {
    let (stored_id, stored_secret) = usable_token(object, "usage-bootstrap-authentication", now)?;
    // Comparing digests prevents timing attacks on the secret.
    let is_same_secret = digest(&SHA256, stored_secret.as_bytes()).as_ref()
        == digest(&SHA256, secret.as_bytes()).as_ref();
    if stored_id != id || !is_same_secret {
        return None;
    }
    let mut user = UserInfo::new(&format!("system:bootstrap:{id}"), [BOOTSTRAPPERS]);
    if let Some(groups) = secret_data_text(object, "auth-extra-groups") {
        for group in groups.split(',').map(str::trim).filter(|group| !group.is_empty()) {
            // Only groups with this prefix are accepted, because any other group could have
            // arbitrary permissions.
            let suffix = group.strip_prefix("system:bootstrappers:")?;
            let is_valid_char =
                |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || ":-".contains(c);
            if suffix.is_empty()
                || suffix.len() > 256
                || !suffix.chars().all(is_valid_char)
                || suffix.ends_with([':', '-'])
            {
                return None;
            }
            user.groups.push(group.to_owned());
        }
    }
    Some(user)
}

#[cfg(test)]
mod tests {
    use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
    use serde_json::json;

    use super::*;

    fn token_secret_with(changes: &[(&str, Option<&str>)]) -> Value {
        let mut data = serde_json::Map::new();
        let mut put = |key: &str, value: Option<&str>| match value {
            Some(value) => drop(data.insert(key.to_owned(), json!(BASE64.encode(value)))),
            None => drop(data.remove(key)),
        };
        put("token-id", Some("abcdef"));
        put("token-secret", Some("0123456789abcdef"));
        put("expiration", Some("2026-01-02T00:00:00Z"));
        put("usage-bootstrap-authentication", Some("true"));
        for (key, value) in changes {
            put(key, *value);
        }
        json!({ "type": SECRET_TYPE, "metadata": {}, "data": data })
    }

    #[test]
    fn only_unexpired_tokens_with_the_right_secret_are_valid() {
        let right = "0123456789abcdef";
        let cases = [
            ("good", token_secret_with(&[]), right, true),
            ("never expires", token_secret_with(&[("expiration", None)]), right, true),
            (
                "extra group",
                token_secret_with(&[("auth-extra-groups", Some("system:bootstrappers:skiff"))]),
                right,
                true,
            ),
            ("empty expiry", token_secret_with(&[("expiration", Some(""))]), right, true),
            ("wrong secret", token_secret_with(&[]), "0123456789abcdee", false),
            (
                "expired",
                token_secret_with(&[("expiration", Some("2025-12-31T23:59:59Z"))]),
                right,
                false,
            ),
            ("unreadable expiry", token_secret_with(&[("expiration", Some("soon"))]), right, false),
            (
                "other usage",
                token_secret_with(&[("usage-bootstrap-authentication", None)]),
                right,
                false,
            ),
            ("another id", token_secret_with(&[("token-id", Some("fedcba"))]), right, false),
            (
                "masters",
                token_secret_with(&[("auth-extra-groups", Some("system:masters"))]),
                right,
                false,
            ),
        ];
        let now = "2026-01-01T00:00:00Z".parse().unwrap();
        for (name, object, sent_secret, is_valid) in cases {
            let user = verify_against_secret(&object, "abcdef", sent_secret, now);
            assert_eq!(user.is_some(), is_valid, "{name}");
        }
        let opaque =
            json!({ "type": "Opaque", "metadata": {}, "data": token_secret_with(&[])["data"] });
        assert_eq!(verify_against_secret(&opaque, "abcdef", right, now), None);
    }

    #[test]
    fn malformed_tokens_are_refused() {
        assert!(split_id_and_secret("abcdef.0123456789abcdef").is_some());
        for bad in
            ["", "abcdef", "abcdef.0123", "ABCDEF.0123456789abcdef", "abcde/.0123456789abcdef"]
        {
            assert_eq!(split_id_and_secret(bad), None, "{bad}");
        }
    }
}
