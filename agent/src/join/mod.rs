//! Joins a machine to the cluster as a node, and keeps the node's client certificate valid.
//!
//! The first start needs a join token. The token contains a pin, which is the hash of the cluster's
//! CA certificate. With the pin, the node authenticates the server ([`pinned`]). The token's ID and
//! secret then authorize a request for a client certificate ([`request`]), and [`node_identity_error`] stores
//! that certificate.
//!
//! Later starts need no token, unless the node's certificate has been revoked. The node renews its certificate long before it expires, and each TLS
//! handshake uses the current certificate.

mod identity;
mod pinned;
mod renewal;
mod request;
mod token;

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use kube::Client;
use skiff_client::Credentials;

use identity::CurrentIdentity;
pub(crate) use identity::Identity;
pub use pinned::ServerError;
pub use renewal::Renewal;
use request::CertificatePurpose;
pub use request::RequestError;
pub(crate) use request::{obtain_client_certificate, obtain_serving_certificate};
pub(crate) use token::JoinToken;
pub use token::TokenError;

/// Maximum number of times that a joining node repeats its certificate request. Retries are needed
/// after the whole cluster was off. The node's name counts as taken until its Node is no longer
/// Ready.
const REJOIN_RETRIES: u32 = 15;
/// Pause before a joining node repeats its certificate request.
const REJOIN_PAUSE: Duration = Duration::from_secs(5);

/// A node that starts with a token waits this long to learn whether its certificate is refused.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(3);

/// The subdirectory of the data directory in which the node's key and certificate are stored.
const PKI_DIR: &str = "agent/pki";

/// A machine that has joined the cluster.
pub struct Joined {
    /// An API client that authenticates as the node.
    pub client: Client,
    /// The cluster's CA certificate in PEM format.
    pub server_ca_pem: String,
    /// The task that renews the node's client certificate; see [`Renewal::run`].
    pub renewal: Renewal,
}

/// Reasons why joining failed.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The join token is malformed.
    #[error(transparent)]
    Token(#[from] TokenError),
    /// The node has no valid stored identity, and no token was given.
    #[error(
        "{0} holds no identity of this node that is still valid; give a token to join the \
         cluster (`skiff token create`)"
    )]
    NoToken(PathBuf),
    /// The server's address is not an HTTPS URL with a host.
    #[error("{0:?} is not an address like https://HOST:6443")]
    Address(String),
    /// The server is unreachable, or its CA does not match the hash in the join token.
    #[error("cannot trust {server} as the cluster's API server: {why}")]
    Server {
        /// The server's URL.
        server: String,
        /// The reason why the server cannot be reached or trusted.
        why: ServerError,
    },
    /// The request for the node's client certificate failed.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The node's key and certificate cannot be read, stored or used.
    #[error("cannot use the node's identity in {}: {why}", path.display())]
    Identity {
        /// The directory in which the identity is stored.
        path: PathBuf,
        /// The reason why the node's client certificate and key cannot be read, stored or used.
        why: String,
    },
    /// The API client cannot be created.
    #[error("cannot build a client for the API server: {0}")]
    Client(String),
}

impl JoinError {
    fn node_identity_error(dir: &Path, why: impl ToString) -> Self {
        Self::Identity { path: dir.to_owned(), why: why.to_string() }
    }
}

/// Joins the cluster at `server_url` as `node_name`. If `data_dir` already contains a usable
/// identity, that identity is used instead of the token.
///
/// If a server reports that it has no quorum, `lost_quorum` is called with the local address of
/// that connection. Other servers may be behind the same URL, so the request can be retried on a
/// new connection.
pub async fn join(
    server_url: &str,
    token: Option<&str>,
    data_dir: &Path,
    node_name: &str,
    lost_quorum: impl Fn(SocketAddr) + Clone + Send + Sync + 'static,
) -> Result<Joined, JoinError> {
    let server = parse_server_url(server_url)?;
    let token = token.map(str::parse::<JoinToken>).transpose()?;
    let dir = data_dir.join(PKI_DIR);
    let now = skiff_util::clock::now();
    let stored = load_stored_identity(&dir, node_name, token.as_ref())?;
    // A token can replace a revoked certificate. Without a token, there is no reason to ask.
    let is_refused = match (&stored, &token) {
        (Some(stored), Some(_)) => is_refused_by_master(&server, stored).await,
        _ => false,
    };
    let identity = match (stored, token) {
        (Some(stored), _) if stored.is_reusable_at_node_start(now) && !is_refused => stored,
        (stored, token) => {
            let new = match token {
                Some(token) => {
                    obtain_identity_with_token(
                        &server,
                        &token,
                        node_name,
                        stored.is_some(),
                        lost_quorum.clone(),
                    )
                    .await
                }
                None => Err(JoinError::NoToken(dir.clone())),
            };
            match (new, stored) {
                (Ok(new), _) => {
                    new.save(&dir).map_err(|error| JoinError::node_identity_error(&dir, error))?;
                    new
                }
                // A wrong clock on this machine or on the master may be the only problem. Keep the
                // certificate, because it will work once the clock is set.
                (Err(error), Some(stored)) if !stored.has_expired(now) => {
                    if is_refused {
                        tracing::warn!(%error, "the master refuses this node's certificate");
                    }
                    stored
                }
                (Err(error), Some(_)) => {
                    tracing::warn!("{}", certificate_not_valid_warning());
                    return Err(error);
                }
                (Err(error), None) => return Err(error),
            }
        }
    };
    let ca_pem = identity.ca_pem.clone();
    let current = CurrentIdentity::new(&identity)
        .map_err(|error| JoinError::node_identity_error(&dir, error))?;
    let current = Arc::new(current);
    let client = new_api_client(
        server,
        &ca_pem,
        Credentials::Certificate(Arc::<CurrentIdentity>::clone(&current)),
    )?;
    let client = skiff_client::on_lost_quorum(client, lost_quorum);
    let renewal =
        Renewal { client: client.clone(), identity, current, dir, node_name: node_name.to_owned() };
    Ok(Joined { client, server_ca_pem: ca_pem, renewal })
}

/// Whether the master at `server` refuses the certificate of `identity`. A node must be able to
/// start while its masters are down, so a missing answer is no refusal.
async fn is_refused_by_master(server: &http::Uri, identity: &Identity) -> bool {
    let ask = async {
        let credentials = Credentials::Certificate(Arc::new(CurrentIdentity::new(identity).ok()?));
        let client = new_api_client(server.clone(), &identity.ca_pem, credentials).ok()?;
        client.apiserver_version().await.err()
    };
    let answer = tokio::time::timeout(REFUSAL_TIMEOUT, ask).await;
    matches!(answer, Ok(Some(kube::Error::Api(status))) if status.code == 401)
}

/// Obtains a new identity for the node with a join token. `is_known` tells whether the node has had
/// an identity before.
async fn obtain_identity_with_token(
    server: &http::Uri,
    token: &JoinToken,
    node_name: &str,
    is_known: bool,
    lost_quorum: impl Fn(SocketAddr) + Send + Sync + 'static,
) -> Result<Identity, JoinError> {
    let (client, ca_pem) = verify_server_and_connect(server, token).await?;
    let client = skiff_client::on_lost_quorum(client, lost_quorum);
    let mut retries = 0..REJOIN_RETRIES;
    loop {
        match request::obtain_certificate(&client, node_name, CertificatePurpose::Client).await {
            Ok(issued) => return Ok(Identity { ca_pem, ..Identity::from(issued) }),
            Err(RequestError::Denied(why)) if is_known && retries.next().is_some() => {
                tracing::info!(why, "waiting for the node's name to become free");
                tokio::time::sleep(REJOIN_PAUSE).await;
            }
            Err(error) if error.is_interrupted() && retries.next().is_some() => {
                tracing::warn!(%error, "lost the master during the join; the node will try again");
                tokio::time::sleep(REJOIN_PAUSE).await;
            }
            Err(error) if error.is_unauthorized() => {
                let old = if is_known {
                    "the node's old certificate is no longer valid, and "
                } else {
                    ""
                };
                let why = format!(
                    "{old}the token has expired or was deleted (Unauthorized); give a new token \
                     (skiff token create)"
                );
                return Err(RequestError::Denied(why).into());
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Returns the warning that the node's certificate has expired or is not valid yet.
fn certificate_not_valid_warning() -> String {
    format!(
        "the node's certificate is not valid at {}; if that time is wrong, set the clock \
         (`timedatectl set-ntp true`), otherwise give a new token (`skiff token create`)",
        skiff_util::clock::now().strftime("%F %T UTC")
    )
}

/// Returns whether the node in `data_dir` has already joined the cluster of `token`. If so, the
/// node needs the token only if its certificate is revoked.
pub fn has_joined(data_dir: &Path, token: &str) -> bool {
    let Ok(Some(name)) = crate::name::read(data_dir) else { return false };
    let Ok(token) = token.parse::<JoinToken>() else { return false };
    let stored = load_stored_identity(&data_dir.join(PKI_DIR), &name, Some(&token));
    matches!(stored, Ok(Some(identity)) if identity.is_reusable_at_node_start(skiff_util::clock::now()))
}

/// Loads the node's stored identity. Returns `None` if there is none, or if `token` is for another
/// cluster.
fn load_stored_identity(
    dir: &Path,
    node_name: &str,
    token: Option<&JoinToken>,
) -> Result<Option<Identity>, JoinError> {
    Ok(Identity::load(dir, node_name)
        .map_err(|error| JoinError::node_identity_error(dir, error))?
        .filter(|identity| token.is_none_or(|token| token.is_for_ca(&identity.ca_pem))))
}

/// Returns an API client that authenticates with `token`. First verifies that the CA of the server
/// at `server_url` matches the hash in the token.
pub async fn token_client(server_url: &str, token: &str) -> Result<Client, JoinError> {
    let token: JoinToken = token.parse()?;
    let server = parse_server_url(server_url)?;
    Ok(verify_server_and_connect(&server, &token).await?.0)
}

fn parse_server_url(url: &str) -> Result<http::Uri, JoinError> {
    let is_valid =
        |server: &http::Uri| server.scheme_str() == Some("https") && server.host().is_some();
    url.parse().ok().filter(is_valid).ok_or_else(|| JoinError::Address(url.to_owned()))
}

/// Verifies the server against the CA hash in `token`. Returns a client that authenticates with the
/// token, and the server's CA certificate as PEM.
async fn verify_server_and_connect(
    server: &http::Uri,
    token: &JoinToken,
) -> Result<(Client, String), JoinError> {
    let ca_pem = pinned::fetch_ca(server, token)
        .await
        .map_err(|why| JoinError::Server { server: server.to_string(), why })?;
    let token = Credentials::Token(token.bearer_token());
    let client = new_api_client(server.clone(), &ca_pem, token)?;
    Ok((client, ca_pem))
}

fn new_api_client(
    server: http::Uri,
    ca_pem: &str,
    credentials: Credentials,
) -> Result<Client, JoinError> {
    let ca = identity::pem_to_der(ca_pem).map_err(|error| JoinError::Client(error.to_string()))?;
    // The API server records this name as the field manager in `managedFields`, and tools expect
    // the name `kubelet` there.
    skiff_client::connect(server, ca.into(), credentials, "kubelet")
        .map_err(|error| JoinError::Client(error.to_string()))
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair};
    use sha2::{Digest as _, Sha256};

    use super::*;

    #[test]
    fn a_token_is_needed_until_the_node_is_in_its_cluster() {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "system:node:n1");
        let certificate = params.self_signed(&key).unwrap();
        let token_for = |ca: &[u8]| {
            let pin: String = Sha256::digest(ca).iter().map(|byte| format!("{byte:02x}")).collect();
            format!("skiff1.{pin}.abcdef.0123456789abcdef")
        };
        let token = token_for(certificate.der());
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        crate::name::keep(dir, "n1").unwrap();
        assert!(!has_joined(dir, &token), "no identity");

        let identity = Identity {
            ca_pem: certificate.pem(),
            certificate_pem: certificate.pem(),
            key_pem: key.serialize_pem(),
        };
        identity.save(&dir.join(PKI_DIR)).unwrap();
        assert!(has_joined(dir, &token));
        assert!(!has_joined(dir, &token_for(b"another cluster")));
        assert!(!has_joined(dir, ""));
        crate::name::allow_new_node_name(dir).unwrap();
        assert!(!has_joined(dir, &token), "the next name may be another");
    }
}
