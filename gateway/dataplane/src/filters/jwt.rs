//! Checks JSON Web Tokens (JWT). A token's signature authenticates the client, and its claims
//! decide whether the request is authorized.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::StatusCode;
use http::header::WWW_AUTHENTICATE;
use parking_lot::Mutex;
use serde_json::Value;
use skiff_util::panics::{Work, guard};

use crate::message::{self, RequestRefusal};
use crate::request::Request;
use crate::table::Dialler;
use crate::table::policy::jwt_keys::{self, VerificationKey};
use crate::table::policy::{ClaimRequirement, JwksSource, JwtKeys, JwtSettings};
use crate::upstream;

const CLOCK_SKEW_SECONDS: f64 = 5.0;
const REFRESH_PERIOD: Duration = Duration::from_secs(300);
/// The minimum time between two downloads of a key set. It limits the downloads that tokens with
/// unknown keys can cause.
const MIN_REFRESH_PERIOD: Duration = Duration::from_secs(5);

/// The downloaded JWT key sets, by the id of their source.
#[derive(Default)]
pub(super) struct DownloadedJwtKeySets(Mutex<HashMap<u128, Arc<KeySet>>>);

#[derive(Default)]
struct KeySet {
    /// The keys of the last successful download, or the error if no download has succeeded yet. It
    /// is `None` until the first attempt has ended.
    keys: Mutex<Option<Result<Arc<[VerificationKey]>, RequestRefusal>>>,
    /// The time of the last download attempt. The mutex is locked while a download is running.
    last_attempt: Arc<tokio::sync::Mutex<Option<Instant>>>,
}

impl JwtSettings {
    /// Verifies the request's JWT. Then stores the token's payload (its claims) and its user name
    /// in the request.
    ///
    /// `policy_digest` is a hash of the policy's settings. If the request was already checked with
    /// the same settings, the earlier payload is reused, and the token is not verified again.
    pub(super) async fn authenticate(
        &self,
        policy_digest: u128,
        key_sets: &DownloadedJwtKeySets,
        request: &mut Request,
    ) -> Result<(), RequestRefusal> {
        let claims = match request.auth_results.previous_auth_result(policy_digest) {
            Some(claims) => claims,
            None => Arc::new(self.verify_token(key_sets, request).await?),
        };
        request.user = Some(message::json_to_plain_text(&claims["sub"]));
        request.claims = Value::clone(&claims);
        request.auth_results.remember_auth_result(policy_digest, claims);
        Ok(())
    }

    async fn verify_token(
        &self,
        key_sets: &DownloadedJwtKeySets,
        request: &Request,
    ) -> Result<Value, RequestRefusal> {
        let headers = &request.head.headers;
        let token = message::authorization_credentials(headers, "Bearer")
            .or_else(|| message::cookie(headers, self.cookie.as_ref()?));
        let token = token.ok_or_else(|| unauthorized_refusal("the request has no bearer token"))?;
        let claims = match &self.keys {
            JwtKeys::Fixed(keys) => jwt_keys::verify_signed_token(keys, token),
            JwtKeys::Url(source) => {
                key_sets.verify_with_downloaded_keys(source, &request.dialler, token).await?
            }
        };
        let claims =
            claims.ok_or_else(|| unauthorized_refusal("no key verifies the token's signature"))?;
        self.check_standard_claims(&claims, jiff::Timestamp::now().as_second() as f64)?;
        let method = request.head.method.as_str();
        if let Some(unmet) = self.required.iter().find(|required| !required.is_met(&claims, method))
        {
            return Err(RequestRefusal::new(
                StatusCode::FORBIDDEN,
                format!("the token's claim {} lacks a required value", unmet.claim),
            ));
        }
        Ok(claims)
    }

    fn check_standard_claims(&self, claims: &Value, now: f64) -> Result<(), RequestRefusal> {
        // The token's fields `exp` and `nbf` say when it expires and when it becomes valid. These
        // fields may be missing. But if such a field is not a number, the token is rejected.
        let fails = |claim, test: &dyn Fn(f64) -> bool| {
            claims.get(claim).is_some_and(|time: &Value| time.as_f64().is_none_or(test))
        };
        if fails("exp", &|time| time + CLOCK_SKEW_SECONDS <= now) {
            Err(unauthorized_refusal("the token has expired"))
        } else if fails("nbf", &|time| time - CLOCK_SKEW_SECONDS > now) {
            Err(unauthorized_refusal("the token is not valid yet"))
        } else if self.issuer.as_ref().is_some_and(|issuer| claims["iss"] != *issuer) {
            Err(unauthorized_refusal("the token has another issuer than the policy requires"))
        } else if !self.audiences.is_empty()
            && !claim_has_any_value(&claims["aud"], &self.audiences)
        {
            Err(unauthorized_refusal("the token has another audience than the policy requires"))
        } else {
            Ok(())
        }
    }
}

impl ClaimRequirement {
    /// A claim is a field of a JWT. A policy can require that a claim has one of several values.
    /// Returns `true` if the token's `claims` meet this requirement, or if the requirement does not
    /// apply to the HTTP `method`.
    fn is_met(&self, claims: &Value, method: &str) -> bool {
        // A requirement for GET also covers HEAD, because backends serve HEAD with their GET
        // handler. Case is ignored, because some backends ignore the case of the method.
        let covers = |listed: &String| {
            listed.eq_ignore_ascii_case(method)
                || listed == "GET" && method.eq_ignore_ascii_case("HEAD")
        };
        if !self.methods.is_empty() && !self.methods.iter().any(covers) {
            return true;
        }
        match (self.claim.as_str(), message::json_value_at_path(claims, &self.claim)) {
            ("scope" | "scp", Value::String(scopes)) => {
                claim_has_any_value(&scopes.split(' ').collect(), &self.values)
            }
            (_, claim) => claim_has_any_value(claim, &self.values),
        }
    }
}

fn unauthorized_refusal(reason: &str) -> RequestRefusal {
    RequestRefusal::new(StatusCode::UNAUTHORIZED, reason)
        .with_header(WWW_AUTHENTICATE, "Bearer".into())
}

fn claim_has_any_value(claim: &Value, wanted: &[String]) -> bool {
    let values = claim.as_array().map_or(std::slice::from_ref(claim), Vec::as_slice);
    values
        .iter()
        .any(|value| !value.is_null() && wanted.contains(&message::json_to_plain_text(value)))
}

impl DownloadedJwtKeySets {
    /// Returns the token's claims, or `None` if no key from `source` verifies the token. Fails if
    /// the keys cannot be downloaded.
    async fn verify_with_downloaded_keys(
        &self,
        source: &JwksSource,
        dialler: &Dialler,
        token: &str,
    ) -> Result<Option<Value>, RequestRefusal> {
        let fence_id = source.upstream.endpoints.fence().map_or(0, |fence| fence.id());
        let key_set = self.0.lock().entry(source.id ^ fence_id).or_default().clone();
        let known_keys = key_set.current_keys().ok();
        let claims =
            known_keys.as_ref().and_then(|keys| jwt_keys::verify_signed_token(keys, token));
        let period = if claims.is_some() { REFRESH_PERIOD } else { MIN_REFRESH_PERIOD };
        key_set.refresh_if_due(source, dialler, period);
        if claims.is_some() {
            return Ok(claims);
        }
        // The issuer may have signed the token with a new key. If a download of the keys is
        // running, wait for it.
        drop(key_set.last_attempt.lock().await);
        let keys = key_set.current_keys().map_err(|cause| {
            RequestRefusal::unavailable(format!(
                "cannot get keys from {}: {}",
                source.url, cause.reason
            ))
        })?;
        // The old keys were already tried above, and failed. So verify the token again only if new
        // keys have been downloaded since then.
        if known_keys.is_some_and(|known_keys| Arc::ptr_eq(&known_keys, &keys)) {
            return Ok(None);
        }
        Ok(jwt_keys::verify_signed_token(&keys, token))
    }
}

impl KeySet {
    fn current_keys(&self) -> Result<Arc<[VerificationKey]>, RequestRefusal> {
        self.keys
            .lock()
            .clone()
            .unwrap_or_else(|| Err(RequestRefusal::unavailable("the keys are not downloaded yet")))
    }

    /// Starts a download of the keys, unless one is running or the last attempt was less than
    /// `period` ago. The download runs in a separate task, so that it is not cancelled when the
    /// client disconnects.
    fn refresh_if_due(self: &Arc<Self>, source: &JwksSource, dialler: &Dialler, period: Duration) {
        let Ok(mut attempted) = self.last_attempt.clone().try_lock_owned() else { return };
        if attempted.is_none_or(|time| time.elapsed() >= period) {
            let key_set = self.clone();
            let source = source.clone();
            let dialler = dialler.clone();
            let name = || "a download of JWT keys".to_owned();
            tokio::spawn(guard(Work::Connection, name, async move {
                let keys = download_keys(&source, &dialler).await.inspect_err(|error| {
                    tracing::warn!(url = source.url, error = error.reason, "cannot get JWT keys")
                });
                let keys = keys.or_else(|cause| key_set.current_keys().map_err(|_| cause));
                *key_set.keys.lock() = Some(keys);
                *attempted = Some(Instant::now());
            }));
        }
    }
}

async fn download_keys(
    JwksSource { upstream, target, .. }: &JwksSource,
    dialler: &Dialler,
) -> Result<Arc<[VerificationKey]>, RequestRefusal> {
    let head = upstream::build_get_request(upstream, target)?;
    let response = upstream::fetch_whole_response(
        upstream,
        dialler,
        &head,
        Default::default(),
        Duration::from_secs(5),
    )
    .await?;
    if !response.status().is_success() {
        return Err(RequestRefusal::bad_gateway(format!(
            "the key server answered {} to the request for the JWT verification keys",
            response.status()
        )));
    }
    Ok(VerificationKey::from_jwks(response.body()).map_err(RequestRefusal::bad_gateway)?.into())
}
