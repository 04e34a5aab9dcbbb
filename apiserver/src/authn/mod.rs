//! Authentication: finds out who sent a request, from a client certificate or a token.
//!
//! The connection's client certificate is tried first. Then the bearer token is tried, first as a
//! ServiceAccount token and then as a bootstrap token. A client without credentials is the user
//! `system:anonymous`. A client with invalid credentials gets the response 401, and is never
//! treated as anonymous.
//!
//! ServiceAccounts, Pods, Nodes and Secrets are read from the store for every request, so a deleted
//! ServiceAccount is locked out at once. Only the verification of a token's signature is cached,
//! because its result cannot change. A revoked certificate or token is invalid.
//!
//! Unlike in Kubernetes, the user of a client certificate has no UID and no `credential-id`.

pub mod bootstrap_token;
pub(crate) mod impersonation;
mod origin;
pub mod secret_token;
mod service_account;
pub(crate) mod token_request;
pub(crate) mod token_review;

use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use http::{HeaderMap, HeaderValue, header};
use jiff::Timestamp;
use rustls_pki_types::CertificateDer;

use crate::error::ApiError;
use crate::pki::revocation::{ClientCertificate, ISSUED_KEY, Target};
use crate::pki::tls::ClientVerifier;
use crate::pki::{Pki, PkiError};
use crate::request::user::{self, UserInfo};
use crate::stored::Objects;
use service_account::VerifiedTokens;
pub(crate) use service_account::service_account_user;

/// The identity that a client has shown with its TLS certificate. It is determined once for each
/// connection.
#[derive(Debug, Clone, Default)]
pub(crate) enum Peer {
    /// The client has presented no TLS certificate, so its identity is not known from the
    /// connection. It may still send a token.
    #[default]
    Unknown,
    /// The client has a certificate from the cluster's certificate authority. The certificate can
    /// expire or be revoked while the connection is open.
    Certificate(ClientCertificate),
    /// The client has presented an invalid certificate.
    Refused,
}

impl Peer {
    /// Identifies the client from the certificate chain that it presented in the TLS handshake.
    pub(crate) fn new(verifier: &ClientVerifier, chain: Option<&[CertificateDer<'_>]>) -> Self {
        let Some(chain) = chain.filter(|chain| !chain.is_empty()) else { return Self::Unknown };
        match Self::from_certificate_chain(verifier, chain) {
            Ok(peer) => peer,
            Err(error) => {
                tracing::debug!(%error, "client certificate refused");
                Self::Refused
            }
        }
    }

    /// If `user` is a node with this certificate, notes the certificate's time of issue in `user`.
    /// The time then reaches the node's signing request, and so its renewed certificate.
    pub(crate) fn note_time_of_node_certificate(&self, user: &mut UserInfo) {
        if let Self::Certificate(certificate) = self
            && user.in_group(user::NODES)
        {
            user.extra.insert(ISSUED_KEY.to_owned(), vec![certificate.issued.to_string()]);
        }
    }

    fn from_certificate_chain(
        verifier: &ClientVerifier,
        chain: &[CertificateDer<'_>],
    ) -> Result<Self, PkiError> {
        verifier.verify(chain, skiff_util::clock::now())?;
        ClientCertificate::read(&chain[0]).map(Self::Certificate)
    }
}

/// Authenticates requests.
pub(crate) struct Authenticator {
    objects: Objects,
    pub(crate) pki: Arc<Pki>,
    issuer: String,
    verified_tokens: VerifiedTokens,
    token_uses: secret_token::UnrecordedTokenUses,
}

impl Authenticator {
    /// Creates an authenticator that verifies tokens with the keys in `pki`, and checks them
    /// against the stored `objects`.
    pub(crate) fn new(objects: Objects, pki: Arc<Pki>, cluster_domain: &str) -> Self {
        let issuer = format!("https://kubernetes.default.svc.{cluster_domain}");
        Self {
            objects,
            pki,
            issuer,
            verified_tokens: VerifiedTokens::default(),
            token_uses: Default::default(),
        }
    }

    /// Returns the issuer of ServiceAccount tokens. The same URL is the audience of tokens that are
    /// meant for the API server.
    pub(crate) fn issuer(&self) -> &str {
        &self.issuer
    }

    /// Returns the user who sent a request, from the request's headers and the connection's client
    /// certificate in `peer`. Impersonation is applied later; see [`impersonation`].
    pub(crate) fn authenticate(
        &self,
        headers: &HeaderMap,
        peer: &Peer,
    ) -> Result<UserInfo, ApiError> {
        self.authenticate_at_time(headers, peer, skiff_util::clock::now())
    }

    /// Whether the client has presented a certificate that is invalid, is revoked, or has expired
    /// at `time`.
    pub(crate) fn refuses_certificate(&self, peer: &Peer, time: Timestamp) -> bool {
        match peer {
            Peer::Unknown => false,
            Peer::Certificate(certificate) => {
                time > certificate.not_after
                    || self.pki.revocations().cover_certificate(certificate)
            }
            Peer::Refused => true,
        }
    }

    /// Returns the next time at which one of a request's credentials expires.
    pub(crate) fn next_expiry(&self, headers: &HeaderMap, peer: &Peer) -> Option<Timestamp> {
        let mut times = Vec::new();
        if let Peer::Certificate(certificate) = peer {
            times.push(certificate.not_after);
        }
        if let Ok(Some(token)) = bearer_token(headers) {
            times.extend(self.expiry_of_service_account_token(token));
            times.extend(bootstrap_token::expiry(&self.objects, token));
        }
        // A credential that has already expired is not the one by which the client has access.
        let recently = skiff_util::clock::earlier(skiff_util::clock::now(), Duration::from_secs(1));
        times.into_iter().filter(|time| *time > recently).min()
    }

    /// Prepares a second try for a rejected token. The token's ServiceAccount or pod may not be
    /// replicated to this master yet.
    ///
    /// If the token has a valid signature of this cluster, this method waits until this master has
    /// all committed writes. It then returns `true`, and the caller should authenticate again. For
    /// any other token, it returns `false` at once.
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

    /// Like [`Self::authenticate`], with three additions. It refuses foreign web pages, and accepts
    /// a token that a browser sends as a WebSocket subprotocol. It also retries a rejected token after this master has caught up
    /// with the other masters.
    pub(crate) async fn authenticate_request(
        &self,
        headers: &mut HeaderMap,
        peer: &Peer,
    ) -> Result<UserInfo, ApiError> {
        origin::refuse_foreign_page(headers)?;
        move_websocket_token_to_authorization(headers).ok_or_else(ApiError::unauthorized)?;
        match self.authenticate(headers, peer) {
            Err(_) if self.catch_up_if_token_is_signed(bearer_token(headers)?).await? => {
                self.authenticate(headers, peer)
            }
            result => result,
        }
    }

    fn authenticate_at_time(
        &self,
        headers: &HeaderMap,
        peer: &Peer,
        now: Timestamp,
    ) -> Result<UserInfo, ApiError> {
        if let Peer::Certificate(certificate) = peer
            && !self.refuses_certificate(peer, now)
        {
            return Ok(with_authenticated_group(certificate.user.clone()));
        }
        if let Some(token) = bearer_token(headers)? {
            return self
                .authenticate_token(token, &[self.issuer.as_str()], now)
                .map(|(user, _)| with_authenticated_group(user))
                .ok_or_else(ApiError::unauthorized);
        }
        match peer {
            Peer::Unknown => Ok(UserInfo::new(user::ANONYMOUS, [user::UNAUTHENTICATED])),
            Peer::Certificate(certificate) if now <= certificate.not_after => {
                let message = "Unauthorized: the client certificate has been revoked".to_owned();
                Err(ApiError { message, ..ApiError::unauthorized() })
            }
            Peer::Certificate(_) | Peer::Refused => Err(ApiError::unauthorized()),
        }
    }

    /// Returns the user of a ServiceAccount token or bootstrap token. Also returns the entries of
    /// `audiences` that the token is valid for. Returns `None` if there is no such entry.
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
        if self.pki.revocations().contains(&Target::token(token, "")) {
            return None;
        }
        audiences.contains(&self.issuer.as_str()).then(|| (user, vec![self.issuer.clone()]))
    }

    /// Returns the OpenID discovery document, which is served at
    /// `/.well-known/openid-configuration`.
    pub(crate) fn openid_configuration(&self) -> serde_json::Value {
        serde_json::json!({
            "issuer": self.issuer,
            "jwks_uri": format!("{}/openid/v1/jwks", self.issuer),
            "response_types_supported": ["id_token"],
            "subject_types_supported": ["public"],
            "id_token_signing_alg_values_supported": ["ES256"],
        })
    }

    /// Returns the public keys that verify ServiceAccount tokens, as the JSON Web Key Set that is
    /// served at `/openid/v1/jwks`.
    pub(crate) fn jwks(&self) -> serde_json::Value {
        self.pki.service_account().jwks()
    }
}

fn with_authenticated_group(mut user: UserInfo) -> UserInfo {
    if !user.in_group(user::AUTHENTICATED) {
        user.groups.push(user::AUTHENTICATED.to_owned());
    }
    user
}

/// Moves a bearer token from the header `Sec-WebSocket-Protocol` to the header `Authorization`.
/// Returns `None` if such a token is present but malformed.
///
/// Browsers send the token as a subprotocol, because they cannot set any other header of a
/// WebSocket request. The token is safer in `Authorization`, because that header is never forwarded
/// to nodes or pods.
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

/// Returns the bearer token in the `Authorization` header, if there is one. As in Kubernetes, other
/// authentication schemes are ignored. Returns an error if the header is not ASCII text.
fn bearer_token(headers: &HeaderMap) -> Result<Option<&str>, ApiError> {
    let Some(value) = headers.get(header::AUTHORIZATION) else { return Ok(None) };
    // `HeaderValue::to_str` would do the same check, but it works byte by byte, which is slow for
    // long tokens.
    let text = str::from_utf8(value.as_bytes()).ok().filter(|text| text.is_ascii());
    let text = text.ok_or_else(ApiError::unauthorized)?;
    let Some((scheme, token)) = text.trim().split_once(' ') else { return Ok(None) };
    let token = token.trim();
    Ok((scheme.eq_ignore_ascii_case("bearer") && !token.is_empty()).then_some(token))
}

#[cfg(test)]
mod tests;
