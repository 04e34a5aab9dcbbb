//! The rules of a TrafficPolicy as the user writes them. `gateway/control/definitions/policy.yaml`
//! describes each field. The control plane reads `targetRefs`, and looks for unknown fields.
//!
//! Whole numbers are `u64`, because the CRD sets no maximum for most of them.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PolicySpec {
    #[serde(rename = "mutualTLS")]
    pub(super) mutual_tls: Option<String>,
    pub(super) authorization: Option<AuthorizationSpec>,
    pub(super) allow: Vec<String>,
    pub(super) deny: Vec<String>,
    pub(super) max_body_bytes: Option<u64>,
    pub(super) max_concurrent_per_client: Option<u64>,
    pub(super) rate_limits: Vec<RateLimitSpec>,
    pub(super) basic_auth: Option<BasicAuthSpec>,
    pub(super) api_key: Option<ApiKeySpec>,
    pub(super) jwt: Option<JwtSpec>,
    pub(super) external_auth: Option<ExternalAuthSpec>,
    pub(super) request: Option<MessageSpec>,
    pub(super) response: Option<MessageSpec>,
    pub(super) fixed_response: Option<MessageSpec>,
    pub(super) compression: Option<CompressionSpec>,
    pub(super) consumer: Option<String>,
    pub(super) cache: Option<CacheSpec>,
    pub(super) retry: Option<RetrySpec>,
    pub(super) load_balancer: Option<LoadBalancerSpec>,
    pub(super) outlier_detection: Option<OutlierDetectionSpec>,
    pub(super) timeout: Option<String>,
    pub(super) connection_pool: Option<ConnectionPoolSpec>,
    pub(super) fault: Option<FaultSpec>,
    pub(super) circuit_breaker: Option<CircuitBreakerSpec>,
    pub(super) grpc_web: bool,
    pub(super) grpc_transcoding: Option<TranscodingSpec>,
    pub(super) scale_to_zero: Option<ScaleToZeroSpec>,
    pub(super) wait_for_backend: Option<String>,
}

/// A missing `allow` list admits every client, but an empty list admits none.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct AuthorizationSpec {
    pub(super) deny: Option<Vec<RuleSpec>>,
    pub(super) allow: Option<Vec<RuleSpec>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RuleSpec {
    pub(super) service_accounts: Option<RuleValues>,
    pub(super) namespaces: Option<RuleValues>,
    pub(super) addresses: Option<RuleValues>,
    pub(super) ports: Option<RuleValues>,
    pub(super) methods: Option<RuleValues>,
    pub(super) paths: Option<RuleValues>,
    pub(super) hosts: Option<RuleValues>,
    pub(super) headers: Option<BTreeMap<String, RuleValues>>,
    pub(super) claims: Option<BTreeMap<String, RuleValues>>,
    pub(super) except: Option<Box<RuleSpec>>,
    /// All other fields. A rule that ignored a misspelt field would match too many requests.
    #[serde(flatten)]
    pub(super) unknown: BTreeMap<String, IgnoredAny>,
}

/// The values that one field of a rule accepts. The CRD has no schema for `except`, so a value may
/// be a string, a number or a boolean there.
pub(super) type RuleValues = Vec<Value>;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct RateLimitSpec {
    pub(super) requests: Option<u64>,
    pub(super) per: String,
    pub(super) burst: Option<u64>,
    pub(super) key: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct BasicAuthSpec {
    pub(super) secret_ref: DataRef,
    pub(super) realm: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ApiKeySpec {
    pub(super) secret_ref: DataRef,
    pub(super) header: Option<String>,
    pub(super) query_parameter: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct JwtSpec {
    #[serde(rename = "jwksURL")]
    pub(super) jwks_url: Option<String>,
    pub(super) secret_ref: Option<DataRef>,
    pub(super) config_map_ref: Option<DataRef>,
    pub(super) ca_certificate_refs: Vec<DataRef>,
    pub(super) issuer: Option<String>,
    pub(super) audiences: Vec<String>,
    pub(super) cookie: Option<String>,
    pub(super) require: Vec<ClaimSpec>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct ClaimSpec {
    pub(super) claim: String,
    pub(super) values: Vec<String>,
    pub(super) methods: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ExternalAuthSpec {
    pub(super) url: String,
    pub(super) ca_certificate_refs: Vec<DataRef>,
    #[serde(rename = "signinURL")]
    pub(super) signin_url: Option<String>,
    pub(super) request_headers: Option<Vec<String>>,
    pub(super) response_headers: Vec<String>,
}

/// A Secret or a ConfigMap in the policy's namespace.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct DataRef {
    /// Only an entry of `caCertificateRefs` has a kind.
    pub(super) kind: Option<String>,
    pub(super) name: String,
    /// Only the reference in `grpcTranscoding` has a key.
    pub(super) key: String,
}

/// The templates in `request`, `response` or `fixedResponse`.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct MessageSpec {
    pub(super) headers: BTreeMap<String, String>,
    pub(super) body: Option<Value>,
    pub(super) xml: Option<String>,
    pub(super) text: Option<String>,
    #[serde(rename = "fromXML")]
    pub(super) from_xml: Option<FromXmlSpec>,
    /// Only `request` has this field.
    pub(super) method: Option<String>,
    /// Only `response` has this field.
    pub(super) fault: Option<Value>,
    /// Only `fixedResponse` has this field.
    pub(super) status: Option<u64>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct FromXmlSpec {
    pub(super) lists: Vec<String>,
    pub(super) numbers: Vec<String>,
    pub(super) booleans: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct CompressionSpec {
    pub(super) level: Option<u64>,
    pub(super) min_bytes: Option<u64>,
    pub(super) types: Option<Vec<String>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct CacheSpec {
    #[serde(rename = "defaultTTL")]
    pub(super) default_ttl: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RetrySpec {
    pub(super) attempts: Option<u64>,
    pub(super) codes: Vec<u16>,
    pub(super) backoff: Option<String>,
    pub(super) budget_percent: Option<u64>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct LoadBalancerSpec {
    #[serde(rename = "type")]
    pub(super) type_: String,
    pub(super) key: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct OutlierDetectionSpec {
    pub(super) consecutive_failures: Option<u64>,
    pub(super) eject_for: Option<String>,
    pub(super) max_percent: Option<u64>,
    pub(super) only_gateway_errors: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ConnectionPoolSpec {
    pub(super) max_connections: Option<u64>,
    pub(super) max_pending: Option<u64>,
    pub(super) max_requests: Option<u64>,
    pub(super) max_requests_per_connection: Option<u64>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct FaultSpec {
    pub(super) delay: Option<DelaySpec>,
    pub(super) abort: Option<AbortSpec>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct DelaySpec {
    pub(super) duration: String,
    pub(super) percent: Option<f64>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct AbortSpec {
    pub(super) status: Option<u64>,
    pub(super) grpc_status: Option<u64>,
    pub(super) percent: Option<f64>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct CircuitBreakerSpec {
    pub(super) consecutive_failures: Option<u64>,
    pub(super) open_for: Option<String>,
    pub(super) max_concurrent: Option<u64>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct TranscodingSpec {
    pub(super) config_map_ref: DataRef,
    pub(super) services: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ScaleToZeroSpec {
    pub(super) deployment: String,
    pub(super) idle_after: Option<String>,
}
