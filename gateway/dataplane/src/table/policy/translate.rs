//! Translates a TrafficPolicy into a policy of the routing table.
//!
//! The API server has already checked ranges against the CRD in `gateway/control/`. Any other
//! mistake, such as a field of the wrong type, makes the policy invalid. Its routes then reject all
//! requests.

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
use super::spec::{
    ApiKeySpec, BasicAuthSpec, CircuitBreakerSpec, ClaimSpec, CompressionSpec, DataRef,
    ExternalAuthSpec, JwtSpec, PolicySpec, RateLimitSpec, RetrySpec, ScaleToZeroSpec,
    TranscodingSpec,
};
use super::{
    ApiKeyAuthSettings, Authorization, CacheSettings, CircuitBreaker, ClaimRequirement,
    Compression, Delivery, FaultInjection, FixedResponse, JwtKeys, JwtSettings, MessageTransform,
    MutualTls, ScaleToZeroSettings,
};
use crate::message::headers::is_editable;
use crate::message::truncated_sha256;
use crate::table::decode::{decode_strictly, quoted};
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
    let read_and_hash =
        |kind: &str, name: &str| read(kind, name).inspect(|data| add_to_digest(data));
    let decoded = decode_strictly::<PolicySpec>(spec, "spec");
    match decoded.and_then(|spec| parse_policy(namespace, &spec, &read_and_hash)) {
        Ok(policy) => Policy { name, digest: sum.get(), ..policy },
        Err(error) => Policy { name, invalid: Some(error), ..Policy::default() },
    }
}

fn parse_policy(namespace: &str, spec: &PolicySpec, read: Read<'_>) -> ConfigResult<Policy> {
    let request =
        optional_field("request", spec.request.as_ref(), MessageTransform::from_request_spec)?
            .unwrap_or_default();
    let wait = optional_field("waitForBackend", spec.wait_for_backend.as_deref(), parse_duration)?;
    let wake_timeout = wait.unwrap_or(Duration::from_secs(60));
    let rate_limits = spec.rate_limits.iter().map(parse_rate_limit);
    Ok(Policy {
        api_keys: optional_field("apiKey", spec.api_key.as_ref(), |spec| {
            parse_api_keys(spec, read)
        })?
        .map(Arc::new),
        response: optional_field("response", spec.response.as_ref(), |spec| {
            MessageTransform::from_response_spec(spec, &request)
        })?
        .and_then(MessageTransform::unless_empty),
        request: request.unless_empty(),
        fixed_response: optional_field(
            "fixedResponse",
            spec.fixed_response.as_ref(),
            FixedResponse::from_spec,
        )?
        .map(Arc::new),
        compression: spec.compression.as_ref().map(parse_compression),
        consumer: optional_field("consumer", spec.consumer.as_deref(), Template::parse)?,
        jwt: optional_field("jwt", spec.jwt.as_ref(), |spec| parse_jwt(namespace, spec, read))?
            .map(Arc::new),
        access: Access {
            external: optional_field("externalAuth", spec.external_auth.as_ref(), |spec| {
                parse_external_auth(spec, read)
            })?,
            mutual_tls: optional_field("mutualTLS", spec.mutual_tls.as_deref(), parse_mutual_tls)?,
            authorization: optional_field("authorization", spec.authorization.as_ref(), |spec| {
                Authorization::from_spec(namespace, spec)
            })?,
            ..Access::default()
        },
        cache: optional_field("cache", spec.cache.as_ref(), |spec| {
            let default_ttl =
                optional_field("defaultTTL", spec.default_ttl.as_deref(), parse_duration)?;
            Ok(CacheSettings { default_ttl })
        })?,
        grpc_web: spec.grpc_web,
        transcoder: optional_field("grpcTranscoding", spec.grpc_transcoding.as_ref(), |spec| {
            parse_grpc_transcoding(spec, read)
        })?
        .map(Arc::new),
        scale_to_zero: optional_field("scaleToZero", spec.scale_to_zero.as_ref(), |spec| {
            parse_scale_to_zero_settings(namespace, spec, wake_timeout)
        })?,
        wait_for_backend: wait.or(spec.scale_to_zero.is_some().then_some(wake_timeout)),
        circuit_breaker: optional_field(
            "circuitBreaker",
            spec.circuit_breaker.as_ref(),
            parse_circuit_breaker,
        )?,
        retry: optional_field("retry", spec.retry.as_ref(), parse_retry)?,
        delivery: Delivery::from_spec(spec)?,
        fault: optional_field("fault", spec.fault.as_ref(), FaultInjection::from_spec)?,
        allow: parse_address_ranges(&spec.allow).within("allow")?,
        deny: parse_address_ranges(&spec.deny).within("deny")?,
        max_body_bytes: spec.max_body_bytes,
        max_concurrent_per_client: spec.max_concurrent_per_client.map(saturating_u32),
        rate_limits: rate_limits.collect::<ConfigResult<Vec<_>>>().within("rateLimits")?,
        basic_auth: optional_field("basicAuth", spec.basic_auth.as_ref(), |spec| {
            parse_basic_auth(spec, read)
        })?,
        ..Policy::default()
    })
}

fn parse_mutual_tls(mode: &str) -> ConfigResult<MutualTls> {
    match mode {
        "Strict" => Ok(MutualTls::Strict),
        "Permissive" => Ok(MutualTls::Permissive),
        _ => Err(invalid!("{} is neither Strict nor Permissive", quoted(mode))),
    }
}

fn parse_rate_limit(spec: &RateLimitSpec) -> ConfigResult<RateLimit> {
    Ok(RateLimit {
        requests: spec.requests.map(saturating_u32).ok_or("the field requests is required")?,
        per: parse_duration(&spec.per)?,
        burst: spec.burst.map(saturating_u32),
        key: Template::parse(&spec.key)?,
    })
}

fn parse_basic_auth(spec: &BasicAuthSpec, read: Read<'_>) -> ConfigResult<BasicAuth> {
    let mut secret = read_referenced_data(read, "Secret", &spec.secret_ref)?;
    let file = secret
        .remove("auth")
        .ok_or("the Secret has no key auth, which must contain the htpasswd file")?;
    let realm = spec.realm.as_deref().unwrap_or("Restricted");
    let (auth, skipped) = BasicAuth::from_htpasswd(realm, &String::from_utf8_lossy(&file))?;
    if let Some(ConfigError { message: cause, .. }) = skipped {
        tracing::warn!(realm, cause, "skipped a line of an htpasswd file, so a user cannot log in");
    }
    Ok(auth)
}

fn parse_api_keys(spec: &ApiKeySpec, read: Read<'_>) -> ConfigResult<ApiKeyAuthSettings> {
    let mut keys = read_referenced_data(read, "Secret", &spec.secret_ref)?;
    keys.retain(|_, key| !key.trim_ascii().is_empty());
    Ok(ApiKeyAuthSettings {
        header: editable_header_name(spec.header.as_deref().unwrap_or("x-api-key"))?,
        parameter: spec.query_parameter.clone(),
        names: keys.keys().cloned().collect(),
        names_by_digest: keys
            .into_iter()
            .map(|(name, key)| (truncated_sha256(key.trim_ascii()), name))
            .collect(),
    })
}

fn parse_jwt(namespace: &str, spec: &JwtSpec, read: Read<'_>) -> ConfigResult<JwtSettings> {
    let keys = match (spec.jwks_url.as_deref(), &spec.secret_ref, &spec.config_map_ref) {
        (Some(url), None, None) => {
            let authorities = load_ca_certificates(&spec.ca_certificate_refs, read)?;
            let (upstream, target) = Upstream::from_url(url, authorities)?;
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
    let requirement = |spec: &ClaimSpec| ClaimRequirement {
        claim: spec.claim.clone(),
        values: spec.values.clone(),
        methods: spec.methods.clone(),
    };
    Ok(JwtSettings {
        keys,
        issuer: spec.issuer.clone(),
        audiences: spec.audiences.clone(),
        cookie: spec.cookie.clone(),
        required: spec.require.iter().map(requirement).collect(),
    })
}

/// Loads the JWT keys in a Secret or ConfigMap. The name of each entry decides the key's type, so
/// that a malformed public key is never mistaken for an HMAC secret.
fn load_jwt_keys(
    read: Read<'_>,
    kind: &str,
    reference: &DataRef,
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
fn load_ca_certificates(references: &[DataRef], read: Read<'_>) -> ConfigResult<Option<Vec<u8>>> {
    let entry = |reference: &DataRef| {
        let kind = reference.kind.as_deref().unwrap_or("ConfigMap");
        let pem = read_referenced_data(read, kind, reference)?.remove("ca.crt");
        pem.ok_or_else(|| invalid!("{kind} {} has no key ca.crt", quoted(&reference.name)))
    };
    let bundles: Vec<_> = references.iter().map(entry).collect::<ConfigResult<_>>()?;
    Ok((!bundles.is_empty()).then(|| bundles.join(&b'\n')))
}

fn parse_external_auth(spec: &ExternalAuthSpec, read: Read<'_>) -> ConfigResult<Box<ExternalAuth>> {
    let authorities = load_ca_certificates(&spec.ca_certificate_refs, read)?;
    let (upstream, target) = Upstream::from_url(&spec.url, authorities)?;
    Ok(Box::new(ExternalAuth {
        upstream,
        target: AuthTarget::Fixed(Template::parse(&target)?),
        request_headers: optional_field(
            "requestHeaders",
            spec.request_headers.as_deref(),
            parse_header_names,
        )?,
        response_headers: parse_header_names(&spec.response_headers).within("responseHeaders")?,
        signin: spec.signin_url.as_deref().map(Template::parse).transpose()?,
        options: SubrequestOptions::default(),
    }))
}

fn parse_header_names(names: &[String]) -> ConfigResult<Vec<HeaderName>> {
    names.iter().map(String::as_str).map(editable_header_name).collect()
}

fn parse_compression(spec: &CompressionSpec) -> Arc<Compression> {
    let types = spec.types.as_ref().map(|types| types.join(" "));
    Arc::new(Compression::new(spec.level.map(saturating_u32), spec.min_bytes, types.as_deref()))
}

fn parse_grpc_transcoding(spec: &TranscodingSpec, read: Read<'_>) -> ConfigResult<Transcoder> {
    let reference = &spec.config_map_ref;
    let descriptors = read_referenced_data(read, "ConfigMap", reference)?.remove(&reference.key);
    let missing = || invalid!("the ConfigMap has no key {}", quoted(&reference.key));
    Transcoder::new(&descriptors.ok_or_else(missing)?, &spec.services)
}

fn parse_scale_to_zero_settings(
    namespace: &str,
    spec: &ScaleToZeroSpec,
    wait: Duration,
) -> ConfigResult<ScaleToZeroSettings> {
    Ok(ScaleToZeroSettings {
        deployment: (namespace.to_owned(), spec.deployment.clone()),
        idle: optional_field("idleAfter", spec.idle_after.as_deref(), parse_duration)?
            .unwrap_or(Duration::from_secs(300))
            .max(Duration::from_secs(1)),
        wait,
    })
}

fn parse_circuit_breaker(spec: &CircuitBreakerSpec) -> ConfigResult<CircuitBreaker> {
    Ok(CircuitBreaker {
        consecutive_failures: spec.consecutive_failures.map_or(5, saturating_u32),
        open_for: optional_field("openFor", spec.open_for.as_deref(), parse_duration)?
            .unwrap_or(Duration::from_secs(10)),
        max_concurrent: spec.max_concurrent.map(saturating_u32),
    })
}

fn parse_retry(spec: &RetrySpec) -> ConfigResult<Retry> {
    Ok(Retry {
        attempts: spec.attempts.map_or(2, saturating_u32),
        codes: spec.codes.clone(),
        backoff: optional_field("backoff", spec.backoff.as_deref(), parse_duration)?
            .unwrap_or(Duration::from_millis(25)),
    })
}

/// Parses the field `name` if it is present. An error message is prefixed with the field's name.
pub(super) fn optional_field<Field, T>(
    name: &str,
    field: Option<Field>,
    parse: impl FnOnce(Field) -> ConfigResult<T>,
) -> ConfigResult<Option<T>> {
    field.map(parse).transpose().within(name)
}

fn read_referenced_data(
    read: Read<'_>,
    kind: &str,
    reference: &DataRef,
) -> ConfigResult<BTreeMap<String, Vec<u8>>> {
    let name = reference.name.as_str();
    read(kind, name).ok_or_else(|| ConfigError {
        needs_secret: kind == "Secret",
        ..invalid!("{kind} {name:?} does not exist in the policy's namespace")
    })
}

fn parse_address_ranges(list: &[String]) -> ConfigResult<Vec<IpNet>> {
    let not_a_range = |text: &str| invalid!("{} is not an address or CIDR range", quoted(text));
    list.iter().map(|text| parse_range(text).map_err(|_| not_a_range(text))).collect()
}

pub(super) fn parse_duration(text: &str) -> ConfigResult<Duration> {
    skiff_text::duration::parse_lenient(text)
        .filter(|time| !time.is_zero() && time.as_secs() / 3600 <= 8784)
        .ok_or_else(|| {
            invalid!("{} is not a duration between 1ms and a year, such as 30s", quoted(text))
        })
}

pub(super) fn editable_header_name(name: &str) -> ConfigResult<HeaderName> {
    let parsed = name.parse().ok().filter(|name: &HeaderName| is_editable(name.as_str()));
    parsed.ok_or_else(|| invalid!("{name:?} is not a header that a policy may use"))
}

pub(super) fn saturating_u32(number: u64) -> u32 {
    number.try_into().unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy_from_yaml(spec: &str) -> Policy {
        translate("shop", "p", &serde_yaml::from_str(spec).unwrap(), &|_, _| None)
    }

    fn mistake_in(spec: &str) -> String {
        policy_from_yaml(spec).invalid.map(|error| error.message).unwrap_or_default()
    }

    #[test]
    fn a_field_that_cannot_be_decoded_makes_the_policy_invalid() {
        for (spec, expected) in [
            ("allow: 10.0.0.0/8", "spec.allow cannot be a string"),
            ("deny: null", "spec.deny cannot be null"),
            ("basicAuth: null", "spec.basicAuth cannot be null"),
            ("maxBodyBytes: -1", "spec.maxBodyBytes cannot be the number -1"),
            ("rateLimits: {requests: 1}", "spec.rateLimits cannot be an object"),
            ("jwt: {audiences: shop}", "spec.jwt.audiences cannot be a string"),
            ("jwt: {issuer: [us]}", "spec.jwt.issuer cannot be a list"),
            ("authorization: {deny: {}}", "spec.authorization.deny cannot be an object"),
            ("authorization: {allow: [null]}", "spec.authorization.allow[0] cannot be null"),
            (
                "authorization: {deny: [{except: {paths: null}}]}",
                "spec.authorization.deny[0].except.paths cannot be null",
            ),
        ] {
            assert_eq!(mistake_in(spec), format!("{expected}; correct this field"), "{spec}");
        }
    }

    #[test]
    fn a_wrong_value_is_named_with_its_field() {
        for (spec, expected) in [
            ("allow: [web]", r#"allow: "web" is not an address or CIDR range"#),
            ("mutualTLS: strict", r#"mutualTLS: "strict" is neither Strict nor Permissive"#),
            ("rateLimits: [{per: 1s}]", "rateLimits: the field requests is required"),
            (
                "authorization: {deny: [{except: {path: [/a]}}]}",
                "authorization: deny: except: path: an authorization rule has no such field",
            ),
            (
                "authorization: {deny: [{except: {hosts: [[a]]}}]}",
                "authorization: deny: except: hosts: list only strings, numbers and booleans",
            ),
        ] {
            assert_eq!(mistake_in(spec), expected, "{spec}");
        }
    }

    #[test]
    fn unusual_values_that_the_crd_allows_are_valid() {
        for spec in [
            "maxConcurrentPerClient: 5000000000",
            "response: {body: null}",
            "fault: {abort: {percent: 50}}",
            "authorization: {deny: [{except: {ports: ['80'], claims: {admin: [true]}}}]}",
        ] {
            assert_eq!(mistake_in(spec), "", "{spec}");
        }
    }
}
