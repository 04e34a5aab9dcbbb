//! Describes which clients a Service admits. This module does no I/O.

use ipnet::IpNet;
use serde_json::Value;
pub(crate) use skiff_api::source_ranges::{
    ANNOTATION as SOURCE_RANGES_ANNOTATION, GATEWAY_ANNOTATION as GATEWAY_RANGES_ANNOTATION,
};
use skiff_api::{meta, source_ranges};

use crate::json::Json as _;

/// The clients that may connect to a Gateway or to the Ingresses.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Audience {
    Everyone,
    /// The cluster's pods and nodes, and the clients in these ranges.
    ClusterAnd(Vec<IpNet>),
}

/// Returns the source ranges that a Gateway or the IngressClass requests for its Service.
pub(crate) fn requested_source_ranges(frontend: &Value) -> Option<&str> {
    annotation_for_service(frontend, SOURCE_RANGES_ANNOTATION)
}

/// Returns the ranges of client addresses that a Service accepts from outside the cluster, or
/// `None` if it accepts all clients. An invalid range matches no client.
pub(crate) fn allowed_source_ranges(service: &Value) -> Option<Vec<IpNet>> {
    let listed = service["spec"]["loadBalancerSourceRanges"].list().iter().map(Value::text);
    source_ranges::from_fields(listed, |name| meta::annotation(service, name)).map(parse_ranges)
}

/// Does the same as [`allowed_source_ranges`] for the annotations of a Gateway or the IngressClass.
pub(crate) fn source_ranges_of_frontend(frontend: &Value) -> Option<Vec<IpNet>> {
    source_ranges::from_fields([], |name| annotation_for_service(frontend, name)).map(parse_ranges)
}

fn annotation_for_service<'a>(frontend: &'a Value, name: &str) -> Option<&'a str> {
    let for_service = frontend.pointer("/spec/infrastructure/annotations");
    let for_service = for_service.and_then(|all| all.get(name)?.as_str());
    for_service.or_else(|| meta::annotation(frontend, name))
}

fn parse_ranges(ranges: Vec<&str>) -> Vec<IpNet> {
    ranges.into_iter().filter_map(|range| range.parse().ok()).collect()
}
