//! Translates a TrafficPolicy into a policy of the route table.
//!
//! The API server has checked types and ranges against the definition in `gateway/control/`.
//! Any other mistake makes the policy invalid, which closes its routes.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderName;
use ipnet::IpNet;
use serde_json::Value;

use super::access::{Access, KeySource, Subrequest};
use super::grpc_binding::Transcoder;
use super::jwt_keys::Key;
use super::{
    ApiKeys, Authorization, Caching, CircuitBreaker, Compression, Delivery, Fault, FixedResponse,
    Jwt, Keys, MutualTls, Requirement, ScaleToZero, Traffic, Transform,
};
use crate::message::digest;
use crate::message::headers::is_editable;
use crate::table::{
    AuthTarget, BasicAuth, ConfigError, ConfigResult, ExternalAuth, Policy, RateLimit, Retry,
    Template, Upstream, Within as _, invalid, parse_range,
};

/// Returns the decoded data of a `Secret` or `ConfigMap` in the policy's namespace, by kind and name.
pub type Read<'a> = &'a dyn Fn(&str, &str) -> Option<BTreeMap<String, Vec<u8>>>;

/// Translates a spec. The field `invalid` of the result names the first mistake.
pub fn translate(namespace: &str, name: &str, spec: &Value, read: Read<'_>) -> Policy {
    translate_with_error(namespace, name, spec, read).0
}

/// As [`translate`], and also returns the mistake of an invalid policy.
pub fn translate_with_error(
    namespace: &str,
    name: &str,
    spec: &Value,
    read: Read<'_>,
) -> (Policy, Option<ConfigError>) {
    let name = format!("TrafficPolicy {namespace}/{name}");
    let sum = Cell::new(0);
    let add = |part: &dyn std::fmt::Debug| sum.set(digest(format!("{sum:?}{part:?}").as_bytes()));
    spec.as_object()
        .into_iter()
        .flatten()
        .filter(|it| it.0 != "targetRefs")
        .for_each(|it| add(&it));
    match policy(namespace, spec, &|kind, name| read(kind, name).inspect(|data| add(data))) {
        Ok(mut policy) => {
            policy.traffic_mut().digest = sum.get();
            (Policy { name, ..policy }, None)
        }
        Err(error) => {
            (Policy { name, invalid: Some(error.to_string()), ..Policy::default() }, Some(error))
        }
    }
}

fn policy(namespace: &str, spec: &Value, read: Read<'_>) -> ConfigResult<Policy> {
    let request = field(spec, "request", Transform::request)?.unwrap_or_default();
    let wait = field(spec, "waitForBackend", duration)?;
    let wake_timeout = wait.unwrap_or(Duration::from_secs(60));
    let traffic = Traffic {
        api_keys: field(spec, "apiKey", |spec| api_keys(spec, read))?,
        response: field(spec, "response", |own| Transform::response(own, &request))?
            .unwrap_or_default(),
        request,
        fixed_response: field(spec, "fixedResponse", FixedResponse::read)?,
        compression: spec.get("compression").map(compression),
        consumer: field(spec, "consumer", |name| Ok(Template::parse(text(name))?))?,
        jwt: field(spec, "jwt", |spec| jwt(namespace, spec, read))?,
        access: Access {
            external: field(spec, "externalAuth", |spec| external_auth(spec, read))?,
            mutual_tls: field(spec, "mutualTLS", mutual_tls)?,
            authorization: field(spec, "authorization", |it| Authorization::read(namespace, it))?,
            ..Access::default()
        },
        cache: field(spec, "cache", |spec| {
            Ok(Caching { default_ttl: field(spec, "defaultTTL", duration)? })
        })?,
        grpc_web: spec["grpcWeb"] == true,
        transcoder: field(spec, "grpcTranscoding", |spec| transcoder(spec, read))?,
        scale_to_zero: field(spec, "scaleToZero", |spec| {
            scale_to_zero(namespace, spec, wake_timeout)
        })?,
        wait_for_backend: wait.or(spec.get("scaleToZero").map(|_| wake_timeout)),
        circuit_breaker: field(spec, "circuitBreaker", circuit_breaker)?,
        retry: field(spec, "retry", retry)?,
        delivery: Delivery::read(spec)?,
        fault: field(spec, "fault", Fault::read)?,
        ..Traffic::default()
    };
    Ok(Policy {
        allow: field(spec, "allow", ranges)?.unwrap_or_default(),
        deny: field(spec, "deny", ranges)?.unwrap_or_default(),
        max_body_bytes: spec["maxBodyBytes"].as_u64(),
        max_concurrent_per_client: number(&spec["maxConcurrentPerClient"]),
        rate_limits: field(spec, "rateLimits", |list| items(list).map(rate_limit).collect())?
            .unwrap_or_default(),
        basic_auth: field(spec, "basicAuth", |spec| basic_auth(spec, read))?,
        traffic: Some(Arc::new(traffic)),
        ..Policy::default()
    })
}

fn mutual_tls(mode: &Value) -> ConfigResult<MutualTls> {
    match text(mode) {
        "Strict" => Ok(MutualTls::Strict),
        "Permissive" => Ok(MutualTls::Permissive),
        _ => Err(invalid!("{mode} is neither Strict nor Permissive")),
    }
}

fn rate_limit(spec: &Value) -> ConfigResult<RateLimit> {
    Ok(RateLimit {
        requests: number(&spec["requests"]).ok_or("requests is required")?,
        per: duration(&spec["per"])?,
        burst: number(&spec["burst"]),
        key: Template::parse(text(&spec["key"]))?,
    })
}

fn basic_auth(spec: &Value, read: Read<'_>) -> ConfigResult<BasicAuth> {
    let mut secret = data(read, "Secret", &spec["secretRef"])?;
    let file = secret.remove("auth").ok_or("the Secret has no key auth")?;
    let realm = spec["realm"].as_str().unwrap_or("Restricted");
    Ok(BasicAuth::from_htpasswd(realm, &String::from_utf8_lossy(&file))?)
}

fn api_keys(spec: &Value, read: Read<'_>) -> ConfigResult<ApiKeys> {
    let mut keys = data(read, "Secret", &spec["secretRef"])?;
    keys.retain(|_, key| !key.trim_ascii().is_empty());
    Ok(ApiKeys {
        header: header(spec["header"].as_str().unwrap_or("x-api-key"))?,
        parameter: spec["queryParameter"].as_str().map(str::to_owned),
        names: keys.keys().cloned().collect(),
        names_by_digest: keys
            .into_iter()
            .map(|(name, key)| (digest(key.trim_ascii()), name))
            .collect(),
    })
}

fn jwt(namespace: &str, spec: &Value, read: Read<'_>) -> ConfigResult<Jwt> {
    let keys = match (spec["jwksURL"].as_str(), spec.get("secretRef"), spec.get("configMapRef")) {
        (Some(url), None, None) => {
            let (upstream, target) = Upstream::trusting(url, authorities(spec, read)?)?;
            let trust = upstream.tls.as_ref().map(|tls| tls.fingerprint);
            let id = digest(format!("{namespace} {url} {trust:?}").as_bytes());
            Keys::Url(KeySource { url: url.to_owned(), upstream, target, id })
        }
        (None, Some(reference), None) => Keys::Fixed(jwt_keys(read, "Secret", reference)?),
        (None, None, Some(reference)) => Keys::Fixed(jwt_keys(read, "ConfigMap", reference)?),
        _ => return Err("set one of jwksURL, secretRef and configMapRef".into()),
    };
    let requirement = |spec: &Value| Requirement {
        claim: text(&spec["claim"]).to_owned(),
        values: texts(&spec["values"]),
        methods: texts(&spec["methods"]),
    };
    Ok(Jwt {
        keys,
        issuer: spec["issuer"].as_str().map(str::to_owned),
        audiences: texts(&spec["audiences"]),
        cookie: spec["cookie"].as_str().map(str::to_owned),
        required: items(&spec["require"]).map(requirement).collect(),
    })
}

/// The name decides the type, so that a malformed public key never becomes an HMAC secret.
fn jwt_keys(read: Read<'_>, kind: &str, reference: &Value) -> ConfigResult<Vec<Key>> {
    let mut keys = Vec::new();
    for (name, content) in data(read, kind, reference)? {
        match name.rsplit('.').next() {
            Some("jwks" | "json") => keys.extend(Key::from_jwks(&content)?),
            Some("pem") => keys.push(
                Key::from_pem(&content)
                    .ok_or_else(|| invalid!("{name} is not a PEM PUBLIC KEY"))?,
            ),
            Some("hmac") if kind != "Secret" => {
                return Err(ConfigError {
                    needs_secret: true,
                    ..invalid!("{name} belongs in a Secret")
                });
            }
            Some("hmac") if content.len() < 32 => {
                return Err(invalid!("{name} is shorter than 32 bytes"));
            }
            Some("hmac") => keys.push(Key::from_secret(content)),
            _ => {}
        }
    }
    if keys.is_empty() {
        Err(invalid!("the {kind} has no usable key in jwks.json, *.pem or hmac"))
    } else {
        Ok(keys)
    }
}

/// Joins the `ca.crt` of all `caCertificateRefs`.
fn authorities(spec: &Value, read: Read<'_>) -> ConfigResult<Option<Vec<u8>>> {
    let entry = |reference: &Value| {
        let kind = reference["kind"].as_str().unwrap_or("ConfigMap");
        let pem = data(read, kind, reference)?.remove("ca.crt");
        pem.ok_or_else(|| invalid!("{kind} {} has no key ca.crt", reference["name"]))
    };
    let all: Vec<_> = items(&spec["caCertificateRefs"]).map(entry).collect::<ConfigResult<_>>()?;
    Ok((!all.is_empty()).then(|| all.join(&b'\n')))
}

fn external_auth(spec: &Value, read: Read<'_>) -> ConfigResult<Box<Subrequest>> {
    let (upstream, target) = Upstream::trusting(text(&spec["url"]), authorities(spec, read)?)?;
    let names = |list: &Value| items(list).map(|name| header(text(name))).collect();
    let service = ExternalAuth {
        upstream,
        target: AuthTarget::Fixed(Template::parse(&target)?),
        request_headers: field(spec, "requestHeaders", names)?,
        response_headers: field(spec, "responseHeaders", names)?.unwrap_or_default(),
        signin: spec["signinURL"].as_str().map(Template::parse).transpose()?,
    };
    Ok(Subrequest::new(service, Default::default()))
}

fn compression(spec: &Value) -> Arc<Compression> {
    let types = spec.get("types").map(|types| texts(types).join(" "));
    Arc::new(Compression::new(number(&spec["level"]), spec["minBytes"].as_u64(), types.as_deref()))
}

fn transcoder(spec: &Value, read: Read<'_>) -> ConfigResult<Transcoder> {
    let reference = &spec["configMapRef"];
    let services = texts(&spec["services"]);
    let descriptors = data(read, "ConfigMap", reference)?.remove(text(&reference["key"]));
    let missing = || invalid!("the ConfigMap has no key {}", reference["key"]);
    Transcoder::new(&descriptors.ok_or_else(missing)?, &services)
}

fn scale_to_zero(namespace: &str, spec: &Value, wait: Duration) -> ConfigResult<ScaleToZero> {
    Ok(ScaleToZero {
        deployment: (namespace.to_owned(), text(&spec["deployment"]).to_owned()),
        idle: field(spec, "idleAfter", duration)?
            .unwrap_or(Duration::from_secs(300))
            .max(Duration::from_secs(1)),
        wait,
    })
}

fn circuit_breaker(spec: &Value) -> ConfigResult<CircuitBreaker> {
    Ok(CircuitBreaker {
        consecutive_failures: number(&spec["consecutiveFailures"]).unwrap_or(5),
        open_for: field(spec, "openFor", duration)?.unwrap_or(Duration::from_secs(10)),
        max_concurrent: number(&spec["maxConcurrent"]),
    })
}

fn retry(spec: &Value) -> ConfigResult<Retry> {
    Ok(Retry {
        attempts: number(&spec["attempts"]).unwrap_or(2),
        codes: items(&spec["codes"]).filter_map(|code| code.as_u64()?.try_into().ok()).collect(),
        backoff: field(spec, "backoff", duration)?.unwrap_or(Duration::from_millis(25)),
    })
}

/// Parses an optional field, and names it in the error.
pub(super) fn field<T>(
    spec: &Value,
    name: &str,
    parse: impl FnOnce(&Value) -> ConfigResult<T>,
) -> ConfigResult<Option<T>> {
    spec.get(name).map(parse).transpose().within(name)
}

fn data(read: Read<'_>, kind: &str, reference: &Value) -> ConfigResult<BTreeMap<String, Vec<u8>>> {
    let name = text(&reference["name"]);
    read(kind, name).ok_or_else(|| ConfigError {
        needs_secret: kind == "Secret",
        ..invalid!("{kind} {name:?} does not exist in the policy's namespace")
    })
}

fn ranges(list: &Value) -> ConfigResult<Vec<IpNet>> {
    let not_a_range = |item| invalid!("{item} is not an address or CIDR range");
    items(list).map(|item| parse_range(text(item)).map_err(|_| not_a_range(item))).collect()
}

pub(super) fn duration(value: &Value) -> ConfigResult<Duration> {
    skiff_duration::parse_lenient(text(value))
        .filter(|time| !time.is_zero() && time.as_secs() / 3600 <= 8784)
        .ok_or_else(|| invalid!("{value} is not a duration between 1ms and a year, such as 30s"))
}

pub(super) fn header(name: &str) -> ConfigResult<HeaderName> {
    let parsed = name.parse().ok().filter(|name: &HeaderName| is_editable(name.as_str()));
    parsed.ok_or_else(|| invalid!("{name:?} is not a header that a policy may use"))
}

pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn texts(list: &Value) -> Vec<String> {
    items(list).map(|item| text(item).to_owned()).collect()
}

pub(super) fn number(value: &Value) -> Option<u32> {
    value.as_u64().map(|number| number.try_into().unwrap_or(u32::MAX))
}
