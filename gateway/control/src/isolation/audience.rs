//! Describes which clients a Service admits. This module does no I/O.

use ipnet::IpNet;
use serde_json::Value;
use skiff_api::meta;

use crate::json::Json as _;

/// The annotation that is the older form of a Service's field `loadBalancerSourceRanges`.
pub(crate) const SOURCE_RANGES_ANNOTATION: &str =
    "service.beta.kubernetes.io/load-balancer-source-ranges";

/// The clients that may connect to a Gateway or to the Ingresses.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Audience {
    Everyone,
    /// The cluster's pods and nodes, and the clients in these ranges.
    ClusterAnd(Vec<IpNet>),
}

/// Returns the ranges of client addresses that a Service's load balancer accepts, or `None` if it
/// accepts all clients. An invalid range matches no client.
pub(crate) fn allowed_source_ranges(service: &Value) -> Option<Vec<IpNet>> {
    let listed = service["spec"]["loadBalancerSourceRanges"].texts().join(",");
    let annotated = || meta::annotation(service, SOURCE_RANGES_ANNOTATION);
    parse_source_ranges(&listed).or_else(|| parse_source_ranges(annotated()?))
}

pub(crate) fn parse_source_ranges(text: &str) -> Option<Vec<IpNet>> {
    let ranges = text.split(',').filter_map(|range| range.trim().parse().ok());
    (!text.trim().is_empty()).then(|| ranges.collect())
}
