//! Authentication: finds the user of a request by certificate or token.
//!
//! The client certificate of the connection comes first, then the bearer token
//! (ServiceAccount, then bootstrap). A client without credentials is
//! `system:anonymous`; one with invalid credentials gets a 401 and is never treated
//! as anonymous.
//!
//! ServiceAccounts, Pods, Nodes and Secrets are read from the store at every
//! request, so a deleted account is locked out at once. Only the result of verifying
//! a token's signature is cached, because it cannot change.
//!
//! Unlike in Kubernetes, the user of a client certificate has no UID and no `credential-id`.

pub mod bootstrap_token;
pub mod impersonation;
pub mod secret_token;
mod service_account;
pub mod token_request;
pub mod token_review;

use std::sync::Arc;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use http::{HeaderMap, HeaderValue, header};
use jiff::Timestamp;
use rustls_pki_types::CertificateDer;

use crate::error::ApiError;
use crate::pki::tls::ClientVerifier;
use crate::pki::{Pki, ca};
use crate::request::user::{self, UserInfo};
use crate::stored::Objects;
use service_account::VerifiedTokens;
pub(crate) use service_account::service_account_user;

pub use crate::compat::authn::*;

/// The client of a connection, by its certificate. Created once per connection.
#[derive(Debug, Clone, Default)]
pub enum Peer {
    /// The client has no certificate.
    #[default]
    Unknown,
    /// A certificate of the cluster's authority.
    Certificate {
        /// Name and groups, from common name and organizations.
        user: UserInfo,
        /// Expiry of the certificate, which the connection may outlive.
        not_after: Timestamp,
    },
    /// An invalid certificate.
    Refused,
}

impl Peer {
    /// Reads the certificates of a finished handshake.
    pub fn new(verifier: &ClientVerifier, chain: Option<&[CertificateDer<'_>]>) -> Self {
        let Some(chain) = chain.filter(|chain| !chain.is_empty()) else { return Self::Unknown };
        match Self::from_certificate_chain(verifier, chain) {
            Ok(peer) => peer,
            Err(error) => {
                tracing::debug!(%error, "client certificate refused");
                Self::Refused
            }
        }
    }

    /// Whether the client has a certificate that does not authenticate it at that time.
    pub(crate) fn is_refused_at(&self, time: Timestamp) -> bool {
        match self {
            Self::Unknown => false,
            Self::Certificate { not_after, .. } => time > *not_after,
            Self::Refused => true,
        }
    }

    fn from_certificate_chain(
        verifier: &ClientVerifier,
        chain: &[CertificateDer<'_>],
    ) -> Result<Self, crate::pki::PkiError> {
        verifier.verify(chain, skiff_clock::now())?;
        let certificate = ca::parse(&chain[0])?;
        let subject = ca::subject(&certificate)?;
        if subject.common_name.is_empty() {
            return Err(crate::pki::PkiError::Certificate("it names no user".to_owned()));
        }
        let not_after = Timestamp::from_second(certificate.validity().not_after.timestamp())
            .unwrap_or(Timestamp::MIN);
        let user = UserInfo {
            name: subject.common_name,
            groups: subject.organizations,
            ..UserInfo::default()
        };
        Ok(Self::Certificate { user, not_after })
    }
}

/// Authenticates requests.
pub struct Authenticator {
    objects: Objects,
    pub(crate) pki: Arc<Pki>,
    issuer: String,
    verified_tokens: VerifiedTokens,
    token_uses: secret_token::UnrecordedTokenUses,
}

impl Authenticator {
    /// Checks certificates and tokens against `pki` and stored objects.
    pub fn new(objects: Objects, pki: Arc<Pki>, cluster_domain: &str) -> Self {
        let issuer = format!("https://kubernetes.default.svc.{cluster_domain}");
        Self {
            objects,
            pki,
            issuer,
            verified_tokens: VerifiedTokens::default(),
            token_uses: Default::default(),
        }
    }

    /// Issuer of ServiceAccount tokens, which is also the API server's audience.
    pub fn issuer(&self) -> &str {
        &self.issuer
    }

    /// Authenticates a request with these headers on a connection of `peer`.
    /// Impersonation is applied later, see [`impersonation`].
    pub fn authenticate(&self, headers: &HeaderMap, peer: &Peer) -> Result<UserInfo, ApiError> {
        self.authenticate_at(headers, peer, skiff_clock::now())
    }

    /// Catches up with the other masters if the cluster has signed `token`, and returns whether
    /// it has. A refused token may belong to an account or pod that has not arrived here yet.
    pub(crate) async fn catch_up_if_token_is_signed(
        &self,
        token: Option<&str>,
    ) -> Result<bool, ApiError> {
        let is_signed = token.is_some_and(|token| self.verified_claims(token).is_some());
        if is_signed {
            self.objects.store().snapshot_latest().await?;
        }
        Ok(is_signed)
    }

    /// As [`Self::authenticate`], also for the token of a browser and on a lagging master.
    pub(crate) async fn authenticate_request(
        &self,
        headers: &mut HeaderMap,
        peer: &Peer,
    ) -> Result<UserInfo, ApiError> {
        move_websocket_token_to_authorization(headers).ok_or_else(ApiError::unauthorized)?;
        match self.authenticate(headers, peer) {
            Err(_) if self.catch_up_if_token_is_signed(bearer_token(headers)?).await? => {
                self.authenticate(headers, peer)
            }
            result => result,
        }
    }

    fn authenticate_at(
        &self,
        headers: &HeaderMap,
        peer: &Peer,
        now: Timestamp,
    ) -> Result<UserInfo, ApiError> {
        if let Peer::Certificate { user, not_after } = peer
            && now <= *not_after
        {
            return Ok(with_authenticated_group(user.clone()));
        }
        if let Some(token) = bearer_token(headers)? {
            return self
                .authenticate_token(token, &[self.issuer.as_str()], now)
                .map(|(user, _)| with_authenticated_group(user))
                .ok_or_else(ApiError::unauthorized);
        }
        match peer {
            Peer::Unknown => Ok(UserInfo::new(user::ANONYMOUS, [user::UNAUTHENTICATED])),
            Peer::Certificate { .. } | Peer::Refused => Err(ApiError::unauthorized()),
        }
    }

    /// The user of a token, and those of `audiences` for which it is valid.
    fn authenticate_token(
        &self,
        token: &str,
        audiences: &[&str],
        now: Timestamp,
    ) -> Option<(UserInfo, Vec<String>)> {
        if let Some(user_and_audiences) = self.authenticate_service_account(token, audiences, now) {
            return Some(user_and_audiences);
        }
        // Bootstrap tokens have no audiences and are valid only for this server.
        let user = bootstrap_token::authenticate(&self.objects, token, now)?;
        audiences.contains(&self.issuer.as_str()).then(|| (user, vec![self.issuer.clone()]))
    }

    /// The document at `/.well-known/openid-configuration`.
    pub fn openid_configuration(&self) -> serde_json::Value {
        serde_json::json!({
            "issuer": self.issuer,
            "jwks_uri": format!("{}/openid/v1/jwks", self.issuer),
            "response_types_supported": ["id_token"],
            "subject_types_supported": ["public"],
            "id_token_signing_alg_values_supported": ["ES256"],
        })
    }

    /// The document at `/openid/v1/jwks`.
    pub fn jwks(&self) -> serde_json::Value {
        self.pki.service_account().jwks()
    }
}

fn with_authenticated_group(mut user: UserInfo) -> UserInfo {
    if !user.in_group(user::AUTHENTICATED) {
        user.groups.push(user::AUTHENTICATED.to_owned());
    }
    user
}

/// Moves a token from the WebSocket subprotocols, the only header that a browser can set, to
/// `Authorization`, which is never forwarded to nodes or pods. `None` if it is malformed.
fn move_websocket_token_to_authorization(headers: &mut HeaderMap) -> Option<()> {
    const PREFIX: &str = "base64url.bearer.authorization.k8s.io.";
    let lines = headers.get_all(header::SEC_WEBSOCKET_PROTOCOL).into_iter();
    let offered = lines.flat_map(|line| line.to_str().unwrap_or_default().split(','));
    let (tokens, others): (Vec<_>, Vec<_>) =
        offered.map(str::trim).partition(|protocol| protocol.starts_with(PREFIX));
    let token = match tokens[..] {
        [] => return Some(()),
        [protocol] if !others.is_empty() => {
            BASE64_URL_SAFE_NO_PAD.decode(protocol.strip_prefix(PREFIX)?).ok()?
        }
        _ => return None,
    };
    let token = HeaderValue::from_bytes(&[b"Bearer ".as_slice(), &token].concat()).ok()?;
    let others = HeaderValue::from_str(&others.join(",")).ok()?;
    headers.insert(header::SEC_WEBSOCKET_PROTOCOL, others);
    headers.entry(header::AUTHORIZATION).or_insert(token);
    Some(())
}

/// The bearer token of a request. Other schemes are ignored, as upstream. A header
/// that is not text is an error.
fn bearer_token(headers: &HeaderMap) -> Result<Option<&str>, ApiError> {
    let Some(value) = headers.get(header::AUTHORIZATION) else { return Ok(None) };
    // `HeaderValue::to_str` checks the same, but byte by byte, and tokens are long.
    let text = str::from_utf8(value.as_bytes()).ok().filter(|text| text.is_ascii());
    let text = text.ok_or_else(ApiError::unauthorized)?;
    let Some((scheme, token)) = text.trim().split_once(' ') else { return Ok(None) };
    let token = token.trim();
    Ok((scheme.eq_ignore_ascii_case("bearer") && !token.is_empty()).then_some(token))
}

#[cfg(test)]
mod tests;
