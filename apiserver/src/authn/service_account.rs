//! Verifies ServiceAccount tokens.
//!
//! The signature of a token is verified once, and its claims are cached by the
//! token's digest. Expiry, the ServiceAccount and the object that the token is bound
//! to are checked at every request.

use std::{collections::HashMap, sync::Arc};

use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use serde::Deserialize;
use serde_json::Value;
use skiff_api::meta;

use super::{Authenticator, secret_token};
use crate::request::user::UserInfo;
use crate::stored::Objects;

/// Number of cached tokens. A full cache is emptied.
const CACHE_SIZE: usize = 4096;

/// Time that tokens outlive the `deletionTimestamp` of an object that is still stored.
const DELETION_LEEWAY: SignedDuration = SignedDuration::from_secs(60);

/// Tolerated difference between the clocks of the issuing and the verifying master.
const MAX_CLOCK_SKEW_SECONDS: i64 = 60;

/// Claims of either kind of token.
#[derive(Deserialize)]
#[serde(untagged)]
pub(super) enum Token {
    Requested(Box<Claims>),
    InSecret(secret_token::Claims),
}

/// Claims of a token from a TokenRequest.
#[derive(Debug, Clone, Deserialize)]
pub(super) struct Claims {
    iss: String,
    sub: String,
    aud: Vec<String>,
    exp: i64,
    #[serde(default)]
    nbf: i64,
    #[serde(default)]
    jti: String,
    #[serde(rename = "kubernetes.io")]
    bound: Bound,
}

#[derive(Debug, Clone, Deserialize)]
struct Bound {
    namespace: String,
    serviceaccount: Ref,
    pod: Option<Ref>,
    node: Option<Ref>,
    secret: Option<Ref>,
}

#[derive(Debug, Clone, Deserialize)]
struct Ref {
    name: String,
    uid: String,
}

/// Cache of claims with a valid signature, by the token's digest.
#[derive(Default)]
pub(super) struct VerifiedTokens(Mutex<HashMap<[u8; 32], Arc<Token>>>);

impl Authenticator {
    /// The user of a ServiceAccount token, and those of `audiences` for which it is
    /// valid.
    pub(super) fn authenticate_service_account(
        &self,
        token: &str,
        audiences: &[&str],
        now: Timestamp,
    ) -> Option<(UserInfo, Vec<String>)> {
        let claims = self.verified_claims(token)?;
        let valid_for = match &*claims {
            Token::Requested(claims) => &claims.aud[..],
            Token::InSecret(_) => std::slice::from_ref(&self.issuer),
        };
        let matching_audiences: Vec<String> = valid_for
            .iter()
            .filter(|audience| audiences.contains(&audience.as_str()))
            .cloned()
            .collect();
        if matching_audiences.is_empty() {
            return None;
        }
        let user = match &*claims {
            Token::Requested(claims) => {
                user_from_valid_claims(claims, &self.issuer, now, &self.objects)?
            }
            Token::InSecret(claims) => self.authenticate_secret_token(token, claims, now)?,
        };
        Some((user, matching_audiences))
    }

    pub(super) fn verified_claims(&self, token: &str) -> Option<Arc<Token>> {
        let digest: [u8; 32] = digest(&SHA256, token.as_bytes()).as_ref().try_into().ok()?;
        let cached_claims = |tokens: &VerifiedTokens| tokens.0.lock().get(&digest).cloned();
        if let Some(claims) = cached_claims(&self.verified_tokens) {
            return Some(claims);
        }
        let claims: Value = self.pki.service_account().verify(token)?;
        let claims: Arc<Token> = Arc::new(serde_json::from_value(claims).ok()?);
        let mut tokens = self.verified_tokens.0.lock();
        if tokens.len() >= CACHE_SIZE {
            tokens.clear();
        }
        tokens.insert(digest, Arc::clone(&claims));
        Some(claims)
    }
}

pub(crate) fn service_account_user(namespace: &str, name: &str, uid: &str) -> UserInfo {
    UserInfo {
        name: format!("system:serviceaccount:{namespace}:{name}"),
        uid: uid.to_owned(),
        groups: vec![
            "system:serviceaccounts".into(),
            format!("system:serviceaccounts:{namespace}"),
        ],
        ..UserInfo::default()
    }
}

/// The user of these claims, if they are valid now.
fn user_from_valid_claims(
    claims: &Claims,
    issuer: &str,
    now: Timestamp,
    objects: &Objects,
) -> Option<UserInfo> {
    let Bound { namespace, serviceaccount, pod, node, secret } = &claims.bound;
    let seconds = now.as_second();
    let mut user = service_account_user(namespace, &serviceaccount.name, &serviceaccount.uid);
    if claims.iss != issuer
        || claims.sub != user.name
        || claims.exp <= seconds - MAX_CLOCK_SKEW_SECONDS
        || claims.nbf > seconds + MAX_CLOCK_SKEW_SECONDS
    {
        return None;
    }
    let exists = |resource: &str, namespace: &str, wanted: &Ref| {
        let object = objects.get_shared("", resource, namespace, &wanted.name)?;
        let is_deleted = meta::parse_time(meta::text(&object, "deletionTimestamp"))
            .is_some_and(|deletion_time| now.duration_since(deletion_time) > DELETION_LEEWAY);
        (meta::uid(&object) == wanted.uid && !is_deleted).then_some(())
    };
    exists("serviceaccounts", namespace, serviceaccount)?;
    for (resource, bound) in [("pods", pod), ("secrets", secret)] {
        if let Some(bound) = bound {
            exists(resource, namespace, bound)?;
        }
    }
    // In a pod's token the node is only informational.
    if let (Some(node), None) = (node, pod) {
        exists("nodes", "", node)?;
    }

    let mut add_extra = |key: &str, value: String| {
        user.extra.insert(format!("authentication.kubernetes.io/{key}"), vec![value]);
    };
    if !claims.jti.is_empty() {
        add_extra("credential-id", format!("JTI={}", claims.jti));
    }
    for (kind, bound) in [("pod", pod), ("node", node)] {
        if let Some(bound) = bound {
            add_extra(&format!("{kind}-name"), bound.name.clone());
            if !bound.uid.is_empty() {
                add_extra(&format!("{kind}-uid"), bound.uid.clone());
            }
        }
    }
    Some(user)
}
