//! The routes of the Gateway API. All five kinds share these types. A TLSRoute, TCPRoute or
//! UDPRoute uses only a few of the fields.

use serde::Deserialize;
use serde_json::Value;

use super::{Object, Reference, decode_and_check};

pub(crate) type RouteObject = Object<RouteSpec>;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RouteSpec {
    pub(crate) parent_refs: Vec<Reference>,
    pub(crate) hostnames: Vec<String>,
    pub(crate) rules: Vec<RuleSpec>,
}

/// The `parentRefs` of a route as JSON. The route's status must repeat them unchanged.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RawParents {
    pub(crate) parent_refs: Vec<Value>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RuleSpec {
    pub(crate) name: Option<String>,
    pub(crate) matches: Vec<MatchSpec>,
    pub(crate) filters: Vec<FilterSpec>,
    pub(crate) backend_refs: Vec<BackendRef>,
    pub(crate) timeouts: TimeoutsSpec,
    pub(crate) retry: Option<RetrySpec>,
    pub(crate) session_persistence: Option<SessionPersistence>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct MatchSpec {
    pub(crate) path: PathMatchSpec,
    pub(crate) method: Option<MethodMatch>,
    pub(crate) headers: Vec<ValueMatchSpec>,
    pub(crate) query_params: Vec<ValueMatchSpec>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct PathMatchSpec {
    #[serde(rename = "type")]
    pub(crate) type_: String,
    pub(crate) value: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct ValueMatchSpec {
    #[serde(rename = "type")]
    pub(crate) type_: String,
    pub(crate) name: String,
    pub(crate) value: String,
}

/// The field `method` of a match. It is a string in an HTTPRoute, and an object in a GRPCRoute.
#[derive(Deserialize)]
#[serde(from = "Value")]
pub(crate) enum MethodMatch {
    Http(String),
    Grpc(GrpcMethod),
    Invalid,
}

impl From<Value> for MethodMatch {
    fn from(value: Value) -> Self {
        if let Value::String(method) = value {
            return Self::Http(method);
        }
        let (method, wrong_types) = decode_and_check(&value, "");
        if wrong_types.is_empty() { Self::Grpc(method) } else { Self::Invalid }
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct GrpcMethod {
    #[serde(rename = "type")]
    pub(crate) type_: String,
    pub(crate) service: Option<String>,
    pub(crate) method: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct BackendRef {
    pub(crate) group: Option<String>,
    pub(crate) kind: Option<String>,
    pub(crate) namespace: Option<String>,
    pub(crate) name: String,
    pub(crate) port: Option<u16>,
    pub(crate) weight: Option<u32>,
    pub(crate) filters: Vec<FilterSpec>,
}

impl BackendRef {
    pub(crate) fn to_reference(&self) -> Reference {
        Reference {
            group: self.group.clone(),
            kind: self.kind.clone(),
            namespace: self.namespace.clone(),
            name: self.name.clone(),
            section_name: None,
            port: self.port,
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct TimeoutsSpec {
    pub(crate) request: String,
    pub(crate) backend_request: String,
}

/// Some versions of the CRD set no range for these numbers, so they may be negative.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct RetrySpec {
    pub(crate) attempts: Option<i64>,
    pub(crate) codes: Vec<i64>,
    pub(crate) backoff: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct SessionPersistence {
    #[serde(rename = "type")]
    pub(crate) type_: String,
    pub(crate) session_name: Option<String>,
    pub(crate) absolute_timeout: String,
    pub(crate) cookie_config: CookieConfig,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct CookieConfig {
    pub(crate) lifetime_type: String,
}

/// A filter of a rule or a backend. Its `type` says which of the other fields applies.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct FilterSpec {
    #[serde(rename = "type")]
    pub(crate) type_: String,
    pub(crate) request_header_modifier: HeaderModifier,
    pub(crate) response_header_modifier: HeaderModifier,
    pub(crate) request_redirect: RedirectSpec,
    pub(crate) url_rewrite: RewriteSpec,
    pub(crate) request_mirror: MirrorSpec,
    pub(crate) cors: CorsSpec,
    pub(crate) external_auth: ExternalAuthSpec,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct HeaderModifier {
    pub(crate) set: Vec<Header>,
    pub(crate) add: Vec<Header>,
    pub(crate) remove: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Header {
    pub(crate) name: String,
    pub(crate) value: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RedirectSpec {
    pub(crate) scheme: Option<String>,
    pub(crate) hostname: Option<String>,
    pub(crate) port: Option<u16>,
    pub(crate) path: Option<PathModifier>,
    pub(crate) status_code: Option<u16>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct RewriteSpec {
    pub(crate) hostname: Option<String>,
    pub(crate) path: Option<PathModifier>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PathModifier {
    #[serde(rename = "type")]
    pub(crate) type_: String,
    pub(crate) replace_full_path: String,
    pub(crate) replace_prefix_match: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct MirrorSpec {
    pub(crate) backend_ref: Reference,
    pub(crate) percent: Option<f64>,
    pub(crate) fraction: Fraction,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Fraction {
    pub(crate) numerator: Option<f64>,
    pub(crate) denominator: Option<f64>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct CorsSpec {
    pub(crate) allow_origins: Vec<String>,
    pub(crate) allow_methods: Vec<String>,
    pub(crate) allow_headers: Vec<String>,
    pub(crate) expose_headers: Vec<String>,
    pub(crate) allow_credentials: bool,
    pub(crate) max_age: Option<u32>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ExternalAuthSpec {
    pub(crate) protocol: String,
    pub(crate) backend_ref: Reference,
    pub(crate) http: HttpAuth,
    pub(crate) forward_body: ForwardBody,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct HttpAuth {
    pub(crate) path: String,
    pub(crate) allowed_headers: Vec<String>,
    pub(crate) allowed_response_headers: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ForwardBody {
    pub(crate) max_size: i64,
}
