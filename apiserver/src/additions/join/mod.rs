//! Creates, lists and deletes join tokens. A join token is one line of text with which a machine
//! joins the cluster.
//!
//! ```text
//! skiff1.<SHA-256 of the CA certificate>.<id>.<secret>
//! ```
//!
//! The machine uses the hash to authenticate the server. The server uses the id and the secret to
//! authenticate the machine. The id and the secret form a Kubernetes bootstrap token, which is
//! stored in the Secret `kube-system/bootstrap-token-<id>`.

use std::{collections::BTreeMap, fmt, time::Duration};

use jiff::Timestamp;
use k8s_openapi::{ByteString, api::core::v1::Secret};
use kube::{
    Client,
    api::{DeleteParams, ListParams, ObjectMeta, PostParams},
};
use rand::RngExt;
use skiff_client::Api;

use crate::authn::bootstrap_token::{self, NAMESPACE, SECRET_TYPE};
use crate::request::user::JOINING_MASTERS;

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
    /// The token's id, which is public.
    pub id: String,
    /// The secret part of the token.
    pub secret: String,
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "skiff1.{}.{}.{}", self.ca_pin, self.id, self.secret)
    }
}

/// The information about a join token that is shown in lists. It does not include the token's
/// secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenInfo {
    /// The token's id, which is public.
    pub id: String,
    /// The time at which the token expires, or `None` if it never expires.
    pub expires: Option<Timestamp>,
    /// A human-readable description of the token's purpose.
    pub description: String,
}

/// The role in which a token lets a machine join the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The machine joins as a node.
    Node,
    /// The machine joins as a master, and receives the cluster's keys.
    Master,
}

/// Creates a join token for nodes or for masters. `ca_pin` is the hash of the cluster's CA
/// certificate. If `ttl` is zero, the token never expires.
pub async fn create_token(
    client: &Client,
    ca_pin: &str,
    purpose: Purpose,
    ttl: Duration,
) -> Result<JoinToken, kube::Error> {
    let token = random_token(ca_pin);
    save_token(client, &token, purpose, ttl).await?;
    Ok(token)
}

/// Generates a token with the default lifetime, for a store on which no API server is running.
/// The caller must store the returned Secret.
pub fn generate_token(ca_pin: &str, purpose: Purpose) -> (JoinToken, Secret) {
    let token = random_token(ca_pin);
    let expires = skiff_util::clock::later(skiff_util::clock::now(), DEFAULT_TTL);
    let secret = build_token_secret(&token, purpose, Some(expires));
    (token, secret)
}

/// Stores a token that the caller has chosen, and replaces an existing token with the same id. With
/// this function, machines that are set up together can know the token in advance.
pub async fn save_token(
    client: &Client,
    token: &JoinToken,
    purpose: Purpose,
    ttl: Duration,
) -> Result<(), kube::Error> {
    let secrets: Api<Secret> = Api::namespaced(client.clone(), NAMESPACE);
    // If the expiry time would be after the year 9999, the token never expires.
    let expires = skiff_util::clock::now().checked_add(ttl).ok().filter(|_| !ttl.is_zero());
    let secret = build_token_secret(token, purpose, expires);
    match secrets.create(&PostParams::default(), &secret).await {
        Err(kube::Error::Api(status)) if status.is_already_exists() => {
            let name = format!("{SECRET_NAME_PREFIX}{}", token.id);
            secrets.replace(&name, &PostParams::default(), &secret).await.map(drop)
        }
        created => created.map(drop),
    }
}

/// Splits a token of the form `ID.SECRET` into its id and its secret. Returns `None` if the text
/// has another form.
pub fn parse_secret(text: &str) -> Option<(String, String)> {
    bootstrap_token::split_id_and_secret(text)
        .map(|(id, secret)| (id.to_owned(), secret.to_owned()))
}

/// Lists all join tokens, including the expired ones, sorted by id.
pub async fn list_tokens(client: &Client) -> Result<Vec<TokenInfo>, kube::Error> {
    let secrets: Api<Secret> = Api::namespaced(client.clone(), NAMESPACE);
    let fields = format!("type={SECRET_TYPE}");
    let token_secrets = secrets.list(&ListParams::default().fields(&fields)).await?;
    let mut tokens: Vec<TokenInfo> =
        token_secrets.into_iter().filter_map(|secret| token_info_from_secret(&secret)).collect();
    tokens.sort_by(|a, b| a.id.cmp(&b.id));
    Ok(tokens)
}

/// Deletes a join token. `token` is either the token's id or the whole token. Returns whether the
/// token existed.
pub async fn delete_token(client: &Client, token: &str) -> Result<bool, kube::Error> {
    let secrets: Api<Secret> = Api::namespaced(client.clone(), NAMESPACE);
    let name = format!("{SECRET_NAME_PREFIX}{}", id_of(token));
    match secrets.delete(&name, &DeleteParams::default()).await {
        Ok(_) => Ok(true),
        Err(kube::Error::Api(status)) if status.is_not_found() => Ok(false),
        Err(error) => Err(error),
    }
}

/// Returns the id of a token. `token` can be the id alone, `ID.SECRET`, or the whole join token.
pub fn id_of(token: &str) -> &str {
    match token.split('.').collect::<Vec<_>>().as_slice() {
        [_, _, id, _] => id,
        [id, _] => id,
        _ => token,
    }
}

fn random_token(ca_pin: &str) -> JoinToken {
    JoinToken {
        ca_pin: ca_pin.to_owned(),
        id: random_alphanumeric(ID_LENGTH),
        secret: random_alphanumeric(SECRET_LENGTH),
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
        // Round down to whole seconds, because other software that reads these Secrets expects
        // whole seconds.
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

/// Generates a random string of lower-case letters and digits.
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
