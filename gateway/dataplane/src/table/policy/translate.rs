//! Translates a TrafficPolicy into a policy of the routing table.
//!
//! The API server has already checked types and ranges against the CRD in `gateway/control/`. Any
//! other mistake makes the policy invalid, and its routes then reject all requests.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderName;
use ipnet::IpNet;
use serde_json::Value;

use super::access::{Access, JwksSource, SubrequestOptions};
use super::grpc_binding::Transcoder;
use super::jwt_keys::VerificationKey;
use super::{
    ApiKeyAuthSettings, Authorization, CacheSettings, CircuitBreaker, ClaimRequirement,
    Compression, Delivery, FaultInjection, FixedResponse, JwtKeys, JwtSettings, MessageTransform,
    MutualTls, ScaleToZeroSettings,
};
use crate::message::headers::is_editable;
use crate::message::truncated_sha256;
use crate::table::{
    AuthTarget, BasicAuth, ConfigError, ConfigResult, ExternalAuth, Policy, RateLimit, Retry,
    Template, Upstream, Within as _, invalid, parse_range,
};

/// A function that returns the decoded data of an object in the policy's namespace. It takes the
/// object's kind (`Secret` or `ConfigMap`) and name.
pub type Read<'a> = &'a dyn Fn(&str, &str) -> Option<BTreeMap<String, Vec<u8>>>;

/// Translates the spec of a TrafficPolicy. If the spec has mistakes, the field `invalid` of the
/// result describes the first one.
pub fn translate(namespace: &str, name: &str, spec: &Value, read: Read<'_>) -> Policy {
    let name = format!("TrafficPolicy {namespace}/{name}");
    // Compute a hash of the policy. It includes the spec without `targetRefs`, and the data of each
    // Secret and ConfigMap that is read while the spec is parsed.
    let sum = Cell::new(0);
    let add_to_digest = |part: &dyn std::fmt::Debug| {
        sum.set(truncated_sha256(format!("{sum:?}{part:?}").as_bytes()))
    };
    for entry in spec.as_object().into_iter().flatten() {
        if entry.0 != "targetRefs" {
            add_to_digest(&entry);
        }
    }
    match parse_policy(namespace, spec, &|kind, name| {
        read(kind, name).inspect(|data| add_to_digest(data))
    }) {
        Ok(policy) => Policy { name, digest: sum.get(), ..policy },
        Err(error) => Policy { name, invalid: Some(error), ..Policy::default() },
    }
}

fn parse_policy(namespace: &str, spec: &Value, read: Read<'_>) -> ConfigResult<Policy> {
    let request =
        optional_field(spec, "request", MessageTransform::from_request_spec)?.unwrap_or_default();
    let wait = optional_field(spec, "waitForBackend", parse_duration)?;
    let wake_timeout = wait.unwrap_or(Duration::from_secs(60));
    Ok(Policy {
        api_keys: optional_field(spec, "apiKey", |spec| parse_api_keys(spec, read))?.map(Arc::new),
        response: optional_field(spec, "response", |spec| {
            MessageTransform::from_response_spec(spec, &request)
        })?
        .and_then(MessageTransform::unless_empty),
        request: request.unless_empty(),
        fixed_response: optional_field(spec, "fixedResponse", FixedResponse::from_spec)?
            .map(Arc::new),
        compression: spec.get("compression").map(parse_compression),
        consumer: optional_field(spec, "consumer", |name| Template::parse(str_or_empty(name)))?,
        jwt: optional_field(spec, "jwt", |spec| parse_jwt(namespace, spec, read))?.map(Arc::new),
        access: Access {
            external: optional_field(spec, "externalAuth", |spec| parse_external_auth(spec, read))?,
            mutual_tls: optional_field(spec, "mutualTLS", parse_mutual_tls)?,
            authorization: optional_field(spec, "authorization", |spec| {
                Authorization::from_spec(namespace, spec)
            })?,
            ..Access::default()
        },
        cache: optional_field(spec, "cache", |spec| {
            Ok(CacheSettings { default_ttl: optional_field(spec, "defaultTTL", parse_duration)? })
        })?,
        grpc_web: spec["grpcWeb"] == true,
        transcoder: optional_field(spec, "grpcTranscoding", |spec| {
            parse_grpc_transcoding(spec, read)
        })?
        .map(Arc::new),
        scale_to_zero: optional_field(spec, "scaleToZero", |spec| {
            parse_scale_to_zero_settings(namespace, spec, wake_timeout)
        })?,
        wait_for_backend: wait.or(spec.get("scaleToZero").map(|_| wake_timeout)),
        circuit_breaker: optional_field(spec, "circuitBreaker", parse_circuit_breaker)?,
        retry: optional_field(spec, "retry", parse_retry)?,
        delivery: Delivery::from_spec(spec)?,
        fault: optional_field(spec, "fault", FaultInjection::from_spec)?,
        allow: optional_field(spec, "allow", parse_address_ranges)?.unwrap_or_default(),
        deny: optional_field(spec, "deny", parse_address_ranges)?.unwrap_or_default(),
        max_body_bytes: spec["maxBodyBytes"].as_u64(),
        max_concurrent_per_client: saturating_u32(&spec["maxConcurrentPerClient"]),
        rate_limits: optional_field(spec, "rateLimits", |list| {
            array_items(list).map(parse_rate_limit).collect()
        })?
        .unwrap_or_default(),
        basic_auth: optional_field(spec, "basicAuth", |spec| parse_basic_auth(spec, read))?,
        ..Policy::default()
    })
}

fn parse_mutual_tls(mode: &Value) -> ConfigResult<MutualTls> {
    match str_or_empty(mode) {
        "Strict" => Ok(MutualTls::Strict),
        "Permissive" => Ok(MutualTls::Permissive),
        _ => Err(invalid!("{mode} is neither Strict nor Permissive")),
    }
}

fn parse_rate_limit(spec: &Value) -> ConfigResult<RateLimit> {
    Ok(RateLimit {
        requests: saturating_u32(&spec["requests"]).ok_or("the field requests is required")?,
        per: parse_duration(&spec["per"])?,
        burst: saturating_u32(&spec["burst"]),
        key: Template::parse(str_or_empty(&spec["key"]))?,
    })
}

fn parse_basic_auth(spec: &Value, read: Read<'_>) -> ConfigResult<BasicAuth> {
    let mut secret = read_referenced_data(read, "Secret", &spec["secretRef"])?;
    let file = secret
        .remove("auth")
        .ok_or("the Secret has no key auth, which must contain the htpasswd file")?;
    let realm = spec["realm"].as_str().unwrap_or("Restricted");
    let (auth, skipped) = BasicAuth::from_htpasswd(realm, &String::from_utf8_lossy(&file))?;
    if let Some(ConfigError { message: cause, .. }) = skipped {
        tracing::warn!(realm, cause, "skipped a line of an htpasswd file, so a user cannot log in");
    }
    Ok(auth)
}

fn parse_api_keys(spec: &Value, read: Read<'_>) -> ConfigResult<ApiKeyAuthSettings> {
    let mut keys = read_referenced_data(read, "Secret", &spec["secretRef"])?;
    keys.retain(|_, key| !key.trim_ascii().is_empty());
    Ok(ApiKeyAuthSettings {
        header: editable_header_name(spec["header"].as_str().unwrap_or("x-api-key"))?,
        parameter: spec["queryParameter"].as_str().map(str::to_owned),
        names: keys.keys().cloned().collect(),
        names_by_digest: keys
            .into_iter()
            .map(|(name, key)| (truncated_sha256(key.trim_ascii()), name))
            .collect(),
    })
}

fn parse_jwt(namespace: &str, spec: &Value, read: Read<'_>) -> ConfigResult<JwtSettings> {
    let keys = match (spec["jwksURL"].as_str(), spec.get("secretRef"), spec.get("configMapRef")) {
        (Some(url), None, None) => {
            let (upstream, target) = Upstream::from_url(url, load_ca_certificates(spec, read)?)?;
            let trust = upstream.tls.as_ref().map(|tls| tls.fingerprint);
            let id = truncated_sha256(format!("{namespace} {url} {trust:?}").as_bytes());
            JwtKeys::Url(JwksSource { url: url.to_owned(), upstream, target, id })
        }
        (None, Some(reference), None) => JwtKeys::Fixed(load_jwt_keys(read, "Secret", reference)?),
        (None, None, Some(reference)) => {
            JwtKeys::Fixed(load_jwt_keys(read, "ConfigMap", reference)?)
        }
        _ => return Err("set one of jwksURL, secretRef and configMapRef".into()),
    };
    let requirement = |spec: &Value| ClaimRequirement {
        claim: str_or_empty(&spec["claim"]).to_owned(),
        values: string_list(&spec["values"]),
        methods: string_list(&spec["methods"]),
    };
    Ok(JwtSettings {
        keys,
        issuer: spec["issuer"].as_str().map(str::to_owned),
        audiences: string_list(&spec["audiences"]),
        cookie: spec["cookie"].as_str().map(str::to_owned),
        required: array_items(&spec["require"]).map(requirement).collect(),
    })
}

/// Loads the JWT keys in a Secret or ConfigMap. The name of each entry decides the key's type, so
/// that a malformed public key is never mistaken for an HMAC secret.
fn load_jwt_keys(
    read: Read<'_>,
    kind: &str,
    reference: &Value,
) -> ConfigResult<Vec<VerificationKey>> {
    let mut keys = Vec::new();
    for (name, content) in read_referenced_data(read, kind, reference)? {
        match name.rsplit('.').next() {
            Some("jwks" | "json") => keys.extend(VerificationKey::from_jwks(&content)?),
            Some("pem") => keys.push(
                VerificationKey::from_pem(&content)
                    .ok_or_else(|| invalid!("{name} is not a PEM PUBLIC KEY"))?,
            ),
            Some("hmac") if kind != "Secret" => {
                return Err(ConfigError {
                    needs_secret: true,
                    ..invalid!("the HMAC key {name} belongs in a Secret")
                });
            }
            Some("hmac") if content.len() < 32 => {
                return Err(invalid!("the HMAC key {name} is shorter than 32 bytes"));
            }
            Some("hmac") => keys.push(VerificationKey::from_secret(content)),
            _ => {}
        }
    }
    if keys.is_empty() {
        Err(invalid!("the {kind} has no usable key in jwks.json, *.pem or hmac"))
    } else {
        Ok(keys)
    }
}

/// Concatenates the `ca.crt` entries of all objects in `caCertificateRefs`. Returns `None` if there
/// are no references.
fn load_ca_certificates(spec: &Value, read: Read<'_>) -> ConfigResult<Option<Vec<u8>>> {
    let entry = |reference: &Value| {
        let kind = reference["kind"].as_str().unwrap_or("ConfigMap");
        let pem = read_referenced_data(read, kind, reference)?.remove("ca.crt");
        pem.ok_or_else(|| invalid!("{kind} {} has no key ca.crt", reference["name"]))
    };
    let bundles: Vec<_> =
        array_items(&spec["caCertificateRefs"]).map(entry).collect::<ConfigResult<_>>()?;
    Ok((!bundles.is_empty()).then(|| bundles.join(&b'\n')))
}

fn parse_external_auth(spec: &Value, read: Read<'_>) -> ConfigResult<Box<ExternalAuth>> {
    let (upstream, target) =
        Upstream::from_url(str_or_empty(&spec["url"]), load_ca_certificates(spec, read)?)?;
    let names = |list: &Value| {
        array_items(list).map(|name| editable_header_name(str_or_empty(name))).collect()
    };
    Ok(Box::new(ExternalAuth {
        upstream,
        target: AuthTarget::Fixed(Template::parse(&target)?),
        request_headers: optional_field(spec, "requestHeaders", names)?,
        response_headers: optional_field(spec, "responseHeaders", names)?.unwrap_or_default(),
        signin: spec["signinURL"].as_str().map(Template::parse).transpose()?,
        options: SubrequestOptions::default(),
    }))
}

fn parse_compression(spec: &Value) -> Arc<Compression> {
    let types = spec.get("types").map(|types| string_list(types).join(" "));
    Arc::new(Compression::new(
        saturating_u32(&spec["level"]),
        spec["minBytes"].as_u64(),
        types.as_deref(),
    ))
}

fn parse_grpc_transcoding(spec: &Value, read: Read<'_>) -> ConfigResult<Transcoder> {
    let reference = &spec["configMapRef"];
    let services = string_list(&spec["services"]);
    let descriptors =
        read_referenced_data(read, "ConfigMap", reference)?.remove(str_or_empty(&reference["key"]));
    let missing = || invalid!("the ConfigMap has no key {}", reference["key"]);
    Transcoder::new(&descriptors.ok_or_else(missing)?, &services)
}

fn parse_scale_to_zero_settings(
    namespace: &str,
    spec: &Value,
    wait: Duration,
) -> ConfigResult<ScaleToZeroSettings> {
    Ok(ScaleToZeroSettings {
        deployment: (namespace.to_owned(), str_or_empty(&spec["deployment"]).to_owned()),
        idle: optional_field(spec, "idleAfter", parse_duration)?
            .unwrap_or(Duration::from_secs(300))
            .max(Duration::from_secs(1)),
        wait,
    })
}

fn parse_circuit_breaker(spec: &Value) -> ConfigResult<CircuitBreaker> {
    Ok(CircuitBreaker {
        consecutive_failures: saturating_u32(&spec["consecutiveFailures"]).unwrap_or(5),
        open_for: optional_field(spec, "openFor", parse_duration)?
            .unwrap_or(Duration::from_secs(10)),
        max_concurrent: saturating_u32(&spec["maxConcurrent"]),
    })
}

fn parse_retry(spec: &Value) -> ConfigResult<Retry> {
    Ok(Retry {
        attempts: saturating_u32(&spec["attempts"]).unwrap_or(2),
        codes: array_items(&spec["codes"])
            .filter_map(|code| code.as_u64()?.try_into().ok())
            .collect(),
        backoff: optional_field(spec, "backoff", parse_duration)?
            .unwrap_or(Duration::from_millis(25)),
    })
}

/// Parses the field `name` of `spec` if the field is present. An error message is prefixed with the
/// field's name.
pub(super) fn optional_field<T>(
    spec: &Value,
    name: &str,
    parse: impl FnOnce(&Value) -> ConfigResult<T>,
) -> ConfigResult<Option<T>> {
    spec.get(name).map(parse).transpose().within(name)
}

fn read_referenced_data(
    read: Read<'_>,
    kind: &str,
    reference: &Value,
) -> ConfigResult<BTreeMap<String, Vec<u8>>> {
    let name = str_or_empty(&reference["name"]);
    read(kind, name).ok_or_else(|| ConfigError {
        needs_secret: kind == "Secret",
        ..invalid!("{kind} {name:?} does not exist in the policy's namespace")
    })
}

fn parse_address_ranges(list: &Value) -> ConfigResult<Vec<IpNet>> {
    let not_a_range = |item| invalid!("{item} is not an address or CIDR range");
    array_items(list)
        .map(|item| parse_range(str_or_empty(item)).map_err(|_| not_a_range(item)))
        .collect()
}

pub(super) fn parse_duration(value: &Value) -> ConfigResult<Duration> {
    skiff_text::duration::parse_lenient(str_or_empty(value))
        .filter(|time| !time.is_zero() && time.as_secs() / 3600 <= 8784)
        .ok_or_else(|| invalid!("{value} is not a duration between 1ms and a year, such as 30s"))
}

pub(super) fn editable_header_name(name: &str) -> ConfigResult<HeaderName> {
    let parsed = name.parse().ok().filter(|name: &HeaderName| is_editable(name.as_str()));
    parsed.ok_or_else(|| invalid!("{name:?} is not a header that a policy may use"))
}

pub(super) fn array_items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

pub(super) fn str_or_empty(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn string_list(list: &Value) -> Vec<String> {
    array_items(list).map(|item| str_or_empty(item).to_owned()).collect()
}

pub(super) fn saturating_u32(value: &Value) -> Option<u32> {
    value.as_u64().map(|number| number.try_into().unwrap_or(u32::MAX))
}
