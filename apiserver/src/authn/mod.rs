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

pub mod bootstrap_token;
pub mod impersonation;
pub mod secret_token;
mod service_account;
pub mod token_request;
pub mod token_review;

use std::sync::Arc;

use http::{HeaderMap, header};
use jiff::Timestamp;
use rustls_pki_types::CertificateDer;

use crate::stored::Objects;
use crate::{
    error::ApiError,
    pki::{Pki, ca, tls::ClientVerifier},
    user::{self, UserInfo},
};
use service_account::VerifiedTokens;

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
        match Self::read(verifier, chain) {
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

    fn read(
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
    pki: Arc<Pki>,
    issuer: String,
    verified: VerifiedTokens,
    uses: secret_token::Uses,
}

impl Authenticator {
    /// Checks certificates and tokens against `pki` and stored objects.
    pub fn new(objects: Objects, pki: Arc<Pki>, cluster_domain: &str) -> Self {
        let issuer = format!("https://kubernetes.default.svc.{cluster_domain}");
        Self { objects, pki, issuer, verified: VerifiedTokens::default(), uses: Default::default() }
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

    fn authenticate_at(
        &self,
        headers: &HeaderMap,
        peer: &Peer,
        now: Timestamp,
    ) -> Result<UserInfo, ApiError> {
        if let Peer::Certificate { user, not_after } = peer
            && now <= *not_after
        {
            return Ok(authenticated(user.clone()));
        }
        if let Some(token) = bearer(headers)? {
            return self
                .token(token, &[self.issuer.as_str()], now)
                .map(|(user, _)| authenticated(user))
                .ok_or_else(ApiError::unauthorized);
        }
        match peer {
            Peer::Unknown => Ok(UserInfo::new(user::ANONYMOUS, [user::UNAUTHENTICATED])),
            Peer::Certificate { .. } | Peer::Refused => Err(ApiError::unauthorized()),
        }
    }

    /// The user of a token, and those of `audiences` for which it is valid.
    fn token(
        &self,
        token: &str,
        audiences: &[&str],
        now: Timestamp,
    ) -> Option<(UserInfo, Vec<String>)> {
        if let Some(found) = self.service_account(token, audiences, now) {
            return Some(found);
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

fn authenticated(mut user: UserInfo) -> UserInfo {
    if !user.in_group(user::AUTHENTICATED) {
        user.groups.push(user::AUTHENTICATED.to_owned());
    }
    user
}

/// The bearer token of a request. Other schemes are ignored, as upstream. A header
/// that is not text is an error.
fn bearer(headers: &HeaderMap) -> Result<Option<&str>, ApiError> {
    let Some(value) = headers.get(header::AUTHORIZATION) else { return Ok(None) };
    let text = value.to_str().map_err(|_| ApiError::unauthorized())?;
    let Some((scheme, token)) = text.trim().split_once(' ') else { return Ok(None) };
    let token = token.trim();
    Ok((scheme.eq_ignore_ascii_case("bearer") && !token.is_empty()).then_some(token))
}

#[cfg(test)]
mod tests;
