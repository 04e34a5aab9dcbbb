//! Verifies ServiceAccount tokens.
//!
//! The signature of a token is verified only once. The token's claims are then cached, with the
//! token's digest as the key. Four things are checked for every request: the expiration time, the
//! revocations, the ServiceAccount and the token's bound object.

use std::{collections::HashMap, sync::Arc};

use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use serde::Deserialize;
use serde_json::Value;
use skiff_api::meta;

use super::{Authenticator, secret_token};
use crate::authz::node;
use crate::pki::revocation::{Revocations, Target, time_in_token_id};
use crate::request::user::UserInfo;
use crate::stored::Objects;

/// The maximum number of verified tokens in the cache. When the cache is full, all entries are
/// removed.
const CACHE_SIZE: usize = 4096;

/// A token remains valid for this long after the `deletionTimestamp` of its ServiceAccount or bound
/// object. This applies only while that object is still stored.
const DELETION_LEEWAY: SignedDuration = SignedDuration::from_secs(60);

/// The tolerated clock difference between two masters, if one issues a token and the other verifies
/// it.
const MAX_CLOCK_SKEW_SECONDS: i64 = 60;

/// The JWT claims of a ServiceAccount token. The token either comes from a TokenRequest, or is a
/// legacy token in a Secret.
#[derive(Deserialize)]
#[serde(untagged)]
pub(super) enum Token {
    Requested(Box<Claims>),
    InSecret(secret_token::Claims),
}

/// The JWT claims of a token that was issued for a TokenRequest.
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

/// The `kubernetes.io` claim of a token: its ServiceAccount, and the objects that the token is
/// bound to.
#[derive(Debug, Clone, Deserialize)]
struct Bound {
    namespace: String,
    serviceaccount: Ref,
    pod: Option<Ref>,
    node: Option<Ref>,
    secret: Option<Ref>,
}

/// The name and UID of an object that a token refers to.
#[derive(Debug, Clone, Deserialize)]
struct Ref {
    name: String,
    uid: String,
}

/// An object that must exist for a token to be valid.
struct RequiredObject<'a> {
    resource: &'static str,
    namespace: &'a str,
    reference: &'a Ref,
}

impl Claims {
    fn is_revoked(&self, token: &str, revocations: &Revocations) -> bool {
        if revocations.is_empty() {
            return false;
        }
        let valid_from = Timestamp::from_second(self.nbf).unwrap_or_default();
        let issued = time_in_token_id(&self.jti).unwrap_or(valid_from);
        let node_user = self.bound.node.as_ref().map(|node| node::user_name(&node.name));
        let mut holders = std::iter::once(self.sub.clone()).chain(node_user);
        revocations.contains(&Target::token(token, &self.jti))
            || holders.any(|user| revocations.cover(&Target::User(user), issued))
    }
}

impl Bound {
    fn required_objects(&self) -> impl Iterator<Item = RequiredObject<'_>> {
        let namespace = self.namespace.as_str();
        // A token that is bound to a pod mentions the pod's node only for information. The Node
        // must exist only if the token is bound to the Node itself.
        let node = self.node.as_ref().filter(|_| self.pod.is_none());
        let references = [
            ("serviceaccounts", namespace, Some(&self.serviceaccount)),
            ("pods", namespace, self.pod.as_ref()),
            ("secrets", namespace, self.secret.as_ref()),
            ("nodes", "", node),
        ];
        references.into_iter().filter_map(|(resource, namespace, reference)| {
            Some(RequiredObject { resource, namespace, reference: reference? })
        })
    }
}

impl RequiredObject<'_> {
    /// Returns `None` if the object is gone, even if another object now has its name.
    fn read(&self, objects: &Objects) -> Option<Arc<Value>> {
        let object = objects.get_shared("", self.resource, self.namespace, &self.reference.name)?;
        (meta::uid(&object) == self.reference.uid).then_some(object)
    }
}

/// If `object` is being deleted, returns the last time at which its tokens are valid.
fn end_of_deletion_leeway(object: &Value) -> Option<Timestamp> {
    meta::parse_time(meta::text(object, "deletionTimestamp"))?.checked_add(DELETION_LEEWAY).ok()
}

/// Caches the claims of tokens whose signature is valid. The key is the SHA-256 digest of the
/// token.
#[derive(Default)]
pub(super) struct VerifiedTokens(Mutex<HashMap<[u8; 32], Arc<Token>>>);

impl Authenticator {
    /// Returns the user of a ServiceAccount token. Also returns the entries of `audiences` that the
    /// token is valid for. Returns `None` if there is no such entry.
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
            Token::Requested(claims) if claims.is_revoked(token, &self.pki.revocations()) => {
                return None;
            }
            Token::Requested(claims) => {
                user_from_valid_claims(claims, &self.issuer, now, &self.objects)?
            }
            Token::InSecret(claims) => self.authenticate_secret_token(token, claims, now)?,
        };
        Some((user, matching_audiences))
    }

    /// Returns when a ServiceAccount token stops being valid, unless the store changes before that.
    pub(super) fn expiry_of_service_account_token(&self, token: &str) -> Option<Timestamp> {
        let claims = self.verified_claims(token)?;
        let Token::Requested(claims) = &*claims else { return None };
        let expiry = Timestamp::from_second(claims.exp.saturating_add(MAX_CLOCK_SKEW_SECONDS));
        let after_deletions = claims.bound.required_objects().filter_map(|required| {
            let object = required.read(&self.objects)?;
            end_of_deletion_leeway(&object)
        });
        after_deletions.chain(expiry).min()
    }

    /// Returns the claims of a token, or `None` if the token is malformed or its signature is
    /// invalid.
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

/// Returns the user that a token's claims describe. Returns `None` if the claims are not valid at
/// the time `now`. Also returns `None` if the ServiceAccount or a bound object no longer exists.
fn user_from_valid_claims(
    claims: &Claims,
    issuer: &str,
    now: Timestamp,
    objects: &Objects,
) -> Option<UserInfo> {
    let Bound { namespace, serviceaccount, pod, node, .. } = &claims.bound;
    let seconds = now.as_second();
    let mut user = service_account_user(namespace, &serviceaccount.name, &serviceaccount.uid);
    if claims.iss != issuer
        || claims.sub != user.name
        || claims.exp <= seconds - MAX_CLOCK_SKEW_SECONDS
        || claims.nbf > seconds + MAX_CLOCK_SKEW_SECONDS
    {
        return None;
    }
    for required in claims.bound.required_objects() {
        let object = required.read(objects)?;
        if end_of_deletion_leeway(&object).is_some_and(|end| now > end) {
            return None;
        }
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
