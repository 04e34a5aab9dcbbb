//! JSON Web Tokens: authentication by signature, authorization by claims.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::StatusCode;
use http::header::WWW_AUTHENTICATE;
use parking_lot::Mutex;
use serde_json::Value;
use skiff_panics::{Work, guard};

use crate::message::{self, Refusal};
use crate::request::Request;
use crate::table::Dialler;
use crate::table::traffic::jwt_keys::{self, Key};
use crate::table::traffic::{Jwt, KeySource, Keys, Requirement};
use crate::upstream;

const CLOCK_SKEW_SECONDS: f64 = 5.0;
const REFRESH_PERIOD: Duration = Duration::from_secs(300);
/// Tokens with unknown keys cause at most one download in this time.
const MIN_REFRESH_PERIOD: Duration = Duration::from_secs(5);

/// Downloaded keys by the id of their source.
#[derive(Default)]
pub(super) struct KeySets(Mutex<HashMap<u128, Arc<KeySet>>>);

#[derive(Default)]
struct KeySet {
    /// The last good download, or the cause of the failure if there was none.
    keys: Mutex<Option<Result<Arc<[Key]>, Refusal>>>,
    /// The time of the last attempt; locked during a download.
    attempted: Arc<tokio::sync::Mutex<Option<Instant>>>,
}

impl Jwt {
    /// `policy` is the digest of the policy.
    pub(super) async fn authenticate(
        &self,
        policy: u128,
        key_sets: &KeySets,
        request: &mut Request,
    ) -> Result<(), Refusal> {
        let claims = match request.proofs.recall(policy) {
            Some(claims) => claims,
            None => Arc::new(self.verify(key_sets, request).await?),
        };
        (request.user, request.claims) =
            (Some(message::json_text(&claims["sub"])), Value::clone(&claims));
        request.proofs.keep(policy, claims);
        Ok(())
    }

    async fn verify(&self, key_sets: &KeySets, request: &Request) -> Result<Value, Refusal> {
        let headers = &request.head.headers;
        let token = message::credentials(headers, "Bearer")
            .or_else(|| message::cookie(headers, self.cookie.as_ref()?));
        let token = token.ok_or_else(|| unauthorized("no bearer token"))?;
        let claims = match &self.keys {
            Keys::Fixed(keys) => jwt_keys::verify(keys, token),
            Keys::Url(source) => key_sets.verify(source, &request.dialler, token).await?,
        };
        let claims = claims.ok_or_else(|| unauthorized("no key verifies the token"))?;
        self.validate(&claims, jiff::Timestamp::now().as_second() as f64)?;
        if let Some(unmet) = self
            .required
            .iter()
            .find(|required| !required.holds(&claims, request.head.method.as_str()))
        {
            return Err(Refusal::new(
                StatusCode::FORBIDDEN,
                format!("the claim {} lacks a required value", unmet.claim),
            ));
        }
        Ok(claims)
    }

    fn validate(&self, claims: &Value, now: f64) -> Result<(), Refusal> {
        // A time that is not a number fails its test.
        let fails = |claim, test: &dyn Fn(f64) -> bool| {
            claims.get(claim).is_some_and(|time: &Value| time.as_f64().is_none_or(test))
        };
        if fails("exp", &|time| time + CLOCK_SKEW_SECONDS <= now) {
            Err(unauthorized("the token has expired"))
        } else if fails("nbf", &|time| time - CLOCK_SKEW_SECONDS > now) {
            Err(unauthorized("the token is not valid yet"))
        } else if self.issuer.as_ref().is_some_and(|issuer| claims["iss"] != *issuer) {
            Err(unauthorized("the token has another issuer"))
        } else if !self.audiences.is_empty() && !has_any(&claims["aud"], &self.audiences) {
            Err(unauthorized("the token has another audience"))
        } else {
            Ok(())
        }
    }
}

impl Requirement {
    fn holds(&self, claims: &Value, method: &str) -> bool {
        // Backends answer HEAD with their GET handler, and some ignore the method's case.
        let covers = |listed: &String| {
            listed.eq_ignore_ascii_case(method)
                || listed == "GET" && method.eq_ignore_ascii_case("HEAD")
        };
        if !self.methods.is_empty() && !self.methods.iter().any(covers) {
            return true;
        }
        match (self.claim.as_str(), message::json_field(claims, &self.claim)) {
            ("scope" | "scp", Value::String(scopes)) => {
                has_any(&scopes.split(' ').collect(), &self.values)
            }
            (_, claim) => has_any(claim, &self.values),
        }
    }
}

fn unauthorized(reason: &str) -> Refusal {
    Refusal::new(StatusCode::UNAUTHORIZED, reason).with(WWW_AUTHENTICATE, "Bearer".into())
}

fn has_any(claim: &Value, wanted: &[String]) -> bool {
    let values = claim.as_array().map_or(std::slice::from_ref(claim), Vec::as_slice);
    values.iter().any(|value| !value.is_null() && wanted.contains(&message::json_text(value)))
}

impl KeySets {
    async fn verify(
        &self,
        source: &KeySource,
        dialler: &Dialler,
        token: &str,
    ) -> Result<Option<Value>, Refusal> {
        let fence_id = source.upstream.endpoints.fence().map_or(0, |fence| fence.id());
        let set = self.0.lock().entry(source.id ^ fence_id).or_default().clone();
        let known = set.current().ok();
        let claims = known.as_ref().and_then(|keys| jwt_keys::verify(keys, token));
        let period = if claims.is_some() { REFRESH_PERIOD } else { MIN_REFRESH_PERIOD };
        set.refresh(source, dialler, period);
        if claims.is_some() {
            return Ok(claims);
        }
        // The issuer may have a new key. Wait for the download, if one is running.
        drop(set.attempted.lock().await);
        let keys = set.current().map_err(|cause| {
            Refusal::unavailable(format!("cannot get keys from {}: {}", source.url, cause.reason))
        })?;
        Ok(if known.is_some_and(|known| Arc::ptr_eq(&known, &keys)) {
            None
        } else {
            jwt_keys::verify(&keys, token)
        })
    }
}

impl KeySet {
    fn current(&self) -> Result<Arc<[Key]>, Refusal> {
        self.keys.lock().clone().unwrap_or_else(|| Err(Refusal::unavailable("not downloaded yet")))
    }

    /// Downloads in a task of its own, which a departing client cannot cancel.
    fn refresh(self: &Arc<Self>, source: &KeySource, dialler: &Dialler, period: Duration) {
        let Ok(mut attempted) = self.attempted.clone().try_lock_owned() else { return };
        if attempted.is_none_or(|time| time.elapsed() >= period) {
            let set = self.clone();
            let source = source.clone();
            let dialler = dialler.clone();
            let name = || "a download of JWT keys".to_owned();
            tokio::spawn(guard(Work::Connection, name, async move {
                let keys = download(&source, &dialler).await.inspect_err(|error| {
                    tracing::warn!(url = source.url, error = error.reason, "cannot get JWT keys")
                });
                let keys = keys.or_else(|cause| set.current().map_err(|_| cause));
                *set.keys.lock() = Some(keys);
                *attempted = Some(Instant::now());
            }));
        }
    }
}

async fn download(
    KeySource { upstream, target, .. }: &KeySource,
    dialler: &Dialler,
) -> Result<Arc<[Key]>, Refusal> {
    let head = upstream::get(upstream, target)?;
    let response =
        upstream::fetch(upstream, dialler, &head, Default::default(), Duration::from_secs(5))
            .await?;
    if !response.status().is_success() {
        return Err(Refusal::bad_gateway(format!("the server answered {}", response.status())));
    }
    Ok(Key::from_jwks(response.body()).map_err(Refusal::bad_gateway)?.into())
}
