//! Join tokens: one line of text with which a machine joins the cluster.
//!
//! ```text
//! skiff1.<SHA-256 of the CA certificate>.<id>.<secret>
//! ```
//!
//! The machine authenticates the server by the hash, and the server the machine by
//! id and secret. These two are an upstream bootstrap token, stored as the Secret
//! `kube-system/bootstrap-token-<id>`.

use std::{collections::BTreeMap, fmt, time::Duration};

use jiff::Timestamp;
use k8s_openapi::{ByteString, api::core::v1::Secret};
use kube::{
    Client,
    api::{DeleteParams, ListParams, ObjectMeta, PostParams},
};
use rand::Rng;
use skiff_client::Api;

use crate::authn::bootstrap_token::{self, NAMESPACE, SECRET_TYPE};
use crate::request::user::JOINING_MASTERS;

pub use crate::compat::join::*;

/// Default lifetime of a token.
pub const DEFAULT_TTL: Duration = Duration::from_secs(24 * 3600);

const SECRET_NAME_PREFIX: &str = "bootstrap-token-";
const ID_LENGTH: usize = 6;
const SECRET_LENGTH: usize = 16;
const ALPHABET: &[u8] = b"abcdefghijklmnopqrstuvwxyz0123456789";

/// A token with its secret, as `skiff token create` prints it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// Hash of the CA certificate; see [`crate::pki::pin`].
    pub ca_pin: String,
    /// The public part.
    pub id: String,
    /// The secret part.
    pub secret: String,
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "skiff1.{}.{}.{}", self.ca_pin, self.id, self.secret)
    }
}

/// A token without its secret, for lists.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenInfo {
    /// The public part.
    pub id: String,
    /// Time of expiry; `None` is never.
    pub expires: Option<Timestamp>,
    /// Purpose in words.
    pub description: String,
}

/// Role that a machine can join in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// A node.
    Node,
    /// A master, which gets the cluster's keys.
    Master,
}

/// Creates a token for nodes. `ca_pin` is the hash of the cluster's CA certificate;
/// a `ttl` of zero means no expiry.
pub async fn create_token(
    client: &Client,
    ca_pin: &str,
    ttl: Duration,
) -> Result<JoinToken, kube::Error> {
    create_token_for(client, ca_pin, Purpose::Node, ttl).await
}

/// Creates a token for any purpose; see [`create_token`].
pub async fn create_token_for(
    client: &Client,
    ca_pin: &str,
    purpose: Purpose,
    ttl: Duration,
) -> Result<JoinToken, kube::Error> {
    let token = JoinToken {
        ca_pin: ca_pin.to_owned(),
        id: random_alphanumeric(ID_LENGTH),
        secret: random_alphanumeric(SECRET_LENGTH),
    };
    save_token(client, &token, purpose, ttl).await?;
    Ok(token)
}

/// Makes a chosen token valid, also if it exists already. Machines that are set up
/// together can so know it beforehand.
pub async fn save_token(
    client: &Client,
    token: &JoinToken,
    purpose: Purpose,
    ttl: Duration,
) -> Result<(), kube::Error> {
    let secrets: Api<Secret> = Api::namespaced(client.clone(), NAMESPACE);
    // A token that would expire after the year 9999 never does.
    let expires = skiff_clock::now().checked_add(ttl).ok().filter(|_| !ttl.is_zero());
    let secret = build_token_secret(token, purpose, expires);
    match secrets.create(&PostParams::default(), &secret).await {
        Err(kube::Error::Api(status)) if status.is_already_exists() => {
            let name = format!("{SECRET_NAME_PREFIX}{}", token.id);
            secrets.replace(&name, &PostParams::default(), &secret).await.map(drop)
        }
        created => created.map(drop),
    }
}

/// Reads the parts `ID.SECRET` of a token.
pub fn parse_secret(text: &str) -> Option<(String, String)> {
    bootstrap_token::split_id_and_secret(text)
        .map(|(id, secret)| (id.to_owned(), secret.to_owned()))
}

/// All tokens, expired ones included, by id.
pub async fn list_tokens(client: &Client) -> Result<Vec<TokenInfo>, kube::Error> {
    let secrets: Api<Secret> = Api::namespaced(client.clone(), NAMESPACE);
    let fields = format!("type={SECRET_TYPE}");
    let token_secrets = secrets.list(&ListParams::default().fields(&fields)).await?;
    let mut tokens: Vec<TokenInfo> =
        token_secrets.into_iter().filter_map(|secret| token_info_from_secret(&secret)).collect();
    tokens.sort_by(|a, b| a.id.cmp(&b.id));
    Ok(tokens)
}

/// Deletes a token, given by id or as a whole. Returns whether it existed.
pub async fn delete_token(client: &Client, token: &str) -> Result<bool, kube::Error> {
    let secrets: Api<Secret> = Api::namespaced(client.clone(), NAMESPACE);
    let name = format!("{SECRET_NAME_PREFIX}{}", id_of(token));
    match secrets.delete(&name, &DeleteParams::default()).await {
        Ok(_) => Ok(true),
        Err(kube::Error::Api(status)) if status.is_not_found() => Ok(false),
        Err(error) => Err(error),
    }
}

/// The id of a token that is given by its id, as `ID.SECRET`, or as a whole.
pub fn id_of(token: &str) -> &str {
    match token.split('.').collect::<Vec<_>>().as_slice() {
        [_, _, id, _] => id,
        [id, _] => id,
        _ => token,
    }
}

fn build_token_secret(token: &JoinToken, purpose: Purpose, expires: Option<Timestamp>) -> Secret {
    let mut data = BTreeMap::new();
    let mut put = |key: &str, value: &str| {
        data.insert(key.to_owned(), ByteString(value.as_bytes().to_vec()));
    };
    put("token-id", &token.id);
    put("token-secret", &token.secret);
    put("usage-bootstrap-authentication", "true");
    put("usage-bootstrap-signing", "false");
    match purpose {
        Purpose::Node => put("description", "lets a machine join as a node"),
        Purpose::Master => {
            put("description", "lets a machine join as a master");
            put("auth-extra-groups", JOINING_MASTERS);
        }
    }
    if let Some(expires) = expires {
        // Whole seconds, as other readers of these Secrets expect.
        let expires = Timestamp::from_second(expires.as_second()).unwrap_or(expires);
        put("expiration", &expires.to_string());
    }
    Secret {
        metadata: ObjectMeta {
            name: Some(format!("{SECRET_NAME_PREFIX}{}", token.id)),
            namespace: Some(NAMESPACE.to_owned()),
            ..ObjectMeta::default()
        },
        type_: Some(SECRET_TYPE.to_owned()),
        data: Some(data),
        ..Secret::default()
    }
}

fn token_info_from_secret(secret: &Secret) -> Option<TokenInfo> {
    let id = secret.metadata.name.as_deref()?.strip_prefix(SECRET_NAME_PREFIX)?.to_owned();
    let field = |key: &str| {
        let bytes = &secret.data.as_ref()?.get(key)?.0;
        String::from_utf8(bytes.clone()).ok()
    };
    Some(TokenInfo {
        id,
        expires: field("expiration").and_then(|text| text.parse().ok()),
        description: field("description").unwrap_or_default(),
    })
}

/// Random lower-case letters and digits.
fn random_alphanumeric(length: usize) -> String {
    let mut rng = rand::rng();
    (0..length).map(|_| char::from(ALPHABET[rng.random_range(0..ALPHABET.len())])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_secret_is_an_upstream_bootstrap_token() {
        let token = JoinToken {
            ca_pin: "ab".into(),
            id: random_alphanumeric(ID_LENGTH),
            secret: random_alphanumeric(SECRET_LENGTH),
        };
        let expires = "2026-01-01T00:00:00.5Z".parse().unwrap();
        let secret = build_token_secret(&token, Purpose::Master, Some(expires));
        assert_eq!(secret.type_.as_deref(), Some(SECRET_TYPE));
        let data = secret.data.as_ref().unwrap();
        assert_eq!(data["expiration"].0, b"2026-01-01T00:00:00Z");
        assert_eq!(data["token-secret"].0, token.secret.as_bytes());
        let info = token_info_from_secret(&secret).unwrap();
        assert_eq!(info.id, token.id);
        assert_eq!(info.expires.unwrap().to_string(), "2026-01-01T00:00:00Z");
    }

    #[test]
    fn chosen_tokens_have_the_upstream_form() {
        assert!(parse_secret("abcdef.0123456789abcdef").is_some());
        for text in
            ["", "abcdef", "abcdef.0123", "ABCDEF.0123456789abcdef", "abcdef.0123456789abcde."]
        {
            assert_eq!(parse_secret(text), None, "{text}");
        }
    }

    #[test]
    fn ids_are_found_in_whole_tokens() {
        for text in ["abcdef", "abcdef.0123456789abcdef", "skiff1.00.abcdef.0123456789abcdef"] {
            assert_eq!(id_of(text), "abcdef");
        }
    }
}
