//! Istio's DestinationRules.

use serde::Deserialize;

use super::{PortSelector, TlsMode};
use crate::resources::StringMap;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct DestinationRuleSpec {
    pub(crate) host: String,
    pub(crate) export_to: Vec<String>,
    pub(crate) traffic_policy: Option<TrafficSettings>,
    pub(crate) subsets: Vec<Subset>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Subset {
    pub(crate) name: String,
    pub(crate) labels: StringMap,
    pub(crate) traffic_policy: Option<TrafficSettings>,
}

/// A `trafficPolicy`, or one entry of its `portLevelSettings`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct TrafficSettings {
    pub(crate) load_balancer: Option<LoadBalancer>,
    pub(crate) connection_pool: Option<ConnectionPool>,
    pub(crate) outlier_detection: Option<OutlierDetection>,
    pub(crate) tls: Option<TlsMode>,
    pub(crate) retry_budget: Option<RetryBudget>,
    pub(crate) port_level_settings: Vec<TrafficSettings>,
    /// The port of an entry of `portLevelSettings`.
    pub(crate) port: PortSelector,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct LoadBalancer {
    pub(crate) simple: String,
    pub(crate) consistent_hash: ConsistentHash,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ConsistentHash {
    pub(crate) http_header_name: Option<String>,
    pub(crate) http_cookie: HttpCookie,
    pub(crate) http_query_parameter_name: Option<String>,
    pub(crate) use_source_ip: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct HttpCookie {
    pub(crate) name: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct ConnectionPool {
    pub(crate) tcp: TcpPool,
    pub(crate) http: HttpPool,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct TcpPool {
    pub(crate) max_connections: u32,
    pub(crate) connect_timeout: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct HttpPool {
    pub(crate) http1_max_pending_requests: u32,
    pub(crate) http2_max_requests: u32,
    pub(crate) max_requests_per_connection: u32,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct OutlierDetection {
    /// Here, zero turns the threshold off, and only a missing field selects the default.
    #[serde(rename = "consecutive5xxErrors")]
    pub(crate) consecutive_5xx_errors: Option<u32>,
    pub(crate) consecutive_gateway_errors: u32,
    pub(crate) consecutive_errors: u32,
    pub(crate) base_ejection_time: String,
    pub(crate) max_ejection_percent: u32,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct RetryBudget {
    pub(crate) percent: Option<f64>,
}
