//! Describes which clients a Service admits. This module does no I/O.

use ipnet::IpNet;
use serde_json::Value;
use skiff_api::meta;

use crate::json::Json as _;

/// The annotation that is the older form of a Service's field `loadBalancerSourceRanges`.
pub(crate) const SOURCE_RANGES_ANNOTATION: &str =
    "service.beta.kubernetes.io/load-balancer-source-ranges";
/// The API server allows [`SOURCE_RANGES_ANNOTATION`] only on a LoadBalancer Service. The gateway's
/// Services of other types have their ranges in this annotation instead.
pub(crate) const GATEWAY_RANGES_ANNOTATION: &str = "skiff.dev/source-ranges";

/// The clients that may connect to a Gateway or to the Ingresses.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Audience {
    Everyone,
    /// The cluster's pods and nodes, and the clients in these ranges.
    ClusterAnd(Vec<IpNet>),
}

/// Returns the source ranges that a Gateway or the IngressClass requests for its Service.
pub(crate) fn requested_source_ranges(frontend: &Value) -> Option<&str> {
    let for_service = frontend.pointer("/spec/infrastructure/annotations");
    let for_service = for_service.and_then(|all| all.get(SOURCE_RANGES_ANNOTATION)?.as_str());
    for_service.or_else(|| meta::annotation(frontend, SOURCE_RANGES_ANNOTATION))
}

/// Returns the ranges of client addresses that a Service accepts from outside the cluster, or
/// `None` if it accepts all clients. An invalid range matches no client.
pub(crate) fn allowed_source_ranges(service: &Value) -> Option<Vec<IpNet>> {
    let listed = service["spec"]["loadBalancerSourceRanges"].texts().join(",");
    let annotated = |name: &str| parse_source_ranges(meta::annotation(service, name)?);
    parse_source_ranges(&listed)
        .or_else(|| annotated(SOURCE_RANGES_ANNOTATION))
        .or_else(|| annotated(GATEWAY_RANGES_ANNOTATION))
}

pub(crate) fn parse_source_ranges(text: &str) -> Option<Vec<IpNet>> {
    let ranges = text.split(',').filter_map(|range| range.trim().parse().ok());
    (!text.trim().is_empty()).then(|| ranges.collect())
}
