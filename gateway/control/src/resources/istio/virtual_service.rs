//! Istio's VirtualServices.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::PortSelector;
use crate::resources::StringMap;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct VirtualServiceSpec {
    pub(crate) hosts: Vec<String>,
    pub(crate) gateways: Vec<String>,
    pub(crate) export_to: Vec<String>,
    pub(crate) http: Vec<RoutingRule>,
    pub(crate) tcp: Vec<RoutingRule>,
}

/// An HTTP or TCP rule. A TCP rule has only the fields `match` and `route`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RoutingRule {
    pub(crate) name: Option<String>,
    #[serde(rename = "match")]
    pub(crate) matches: Vec<RequestMatch>,
    pub(crate) route: Vec<WeightedDestination>,
    pub(crate) headers: HeaderChanges,
    pub(crate) rewrite: Rewrite,
    pub(crate) redirect: Option<Redirect>,
    pub(crate) direct_response: Option<DirectResponse>,
    pub(crate) timeout: String,
    pub(crate) retries: Option<Retries>,
    pub(crate) fault: Option<Fault>,
    pub(crate) mirror: Option<Destination>,
    pub(crate) mirror_percentage: Percentage,
    pub(crate) mirror_percent: Option<f64>,
    #[serde(rename = "mirror_percent")]
    pub(crate) old_mirror_percent: Option<f64>,
    pub(crate) mirrors: Vec<Mirror>,
    pub(crate) cors_policy: Option<CorsPolicy>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RequestMatch {
    pub(crate) uri: Option<StringMatch>,
    pub(crate) ignore_uri_case: bool,
    pub(crate) method: Option<StringMatch>,
    pub(crate) scheme: Option<StringMatch>,
    pub(crate) authority: Option<StringMatch>,
    pub(crate) headers: BTreeMap<String, StringMatch>,
    pub(crate) without_headers: BTreeMap<String, StringMatch>,
    pub(crate) query_params: BTreeMap<String, StringMatch>,
    pub(crate) port: u16,
    pub(crate) source_labels: StringMap,
    pub(crate) source_namespace: String,
    pub(crate) gateways: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct StringMatch {
    pub(crate) exact: Option<String>,
    pub(crate) prefix: Option<String>,
    pub(crate) regex: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct WeightedDestination {
    pub(crate) destination: Destination,
    pub(crate) weight: u32,
    pub(crate) headers: HeaderChanges,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Destination {
    pub(crate) host: String,
    pub(crate) subset: String,
    pub(crate) port: PortSelector,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct HeaderChanges {
    pub(crate) request: Option<HeaderOperations>,
    pub(crate) response: Option<HeaderOperations>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct HeaderOperations {
    pub(crate) set: StringMap,
    pub(crate) add: StringMap,
    pub(crate) remove: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Rewrite {
    pub(crate) uri: Option<String>,
    pub(crate) authority: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Redirect {
    pub(crate) uri: Option<String>,
    pub(crate) authority: Option<String>,
    pub(crate) scheme: Option<String>,
    pub(crate) port: u32,
    pub(crate) redirect_code: Option<u32>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct DirectResponse {
    pub(crate) status: Option<u32>,
    pub(crate) body: ResponseBody,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct ResponseBody {
    pub(crate) string: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Retries {
    pub(crate) attempts: u32,
    pub(crate) per_try_timeout: Option<String>,
    pub(crate) retry_on: Option<String>,
    pub(crate) backoff: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Fault {
    pub(crate) delay: Delay,
    pub(crate) abort: Option<Abort>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Delay {
    pub(crate) fixed_delay: String,
    pub(crate) percentage: Percentage,
    pub(crate) percent: Option<f64>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Abort {
    pub(crate) http_status: u32,
    pub(crate) grpc_status: Option<String>,
    pub(crate) percentage: Percentage,
    pub(crate) percent: Option<f64>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Percentage {
    pub(crate) value: Option<f64>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Mirror {
    pub(crate) destination: Destination,
    pub(crate) percentage: Percentage,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct CorsPolicy {
    pub(crate) allow_origins: Vec<StringMatch>,
    pub(crate) allow_origin: Vec<String>,
    pub(crate) allow_methods: Vec<String>,
    pub(crate) allow_headers: Vec<String>,
    pub(crate) expose_headers: Vec<String>,
    pub(crate) allow_credentials: bool,
    pub(crate) max_age: String,
}
