//! Describes which clients a Service admits. This module does no I/O.

use ipnet::IpNet;
use skiff_api::source_ranges;
pub(crate) use skiff_api::source_ranges::{
    ANNOTATION as SOURCE_RANGES_ANNOTATION, GATEWAY_ANNOTATION as GATEWAY_RANGES_ANNOTATION,
};

use crate::resources::gateway::Frontend;
use crate::resources::service::Service;

/// The clients that may connect to a Gateway or to the Ingresses.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Audience {
    Everyone,
    /// The cluster's pods and nodes, and the clients in these ranges.
    ClusterAnd(Vec<IpNet>),
}

/// Returns the source ranges that a Gateway or the IngressClass requests for its Service.
pub(crate) fn requested_source_ranges(frontend: &Frontend) -> Option<&str> {
    annotation_for_service(frontend, SOURCE_RANGES_ANNOTATION)
}

/// Returns the ranges of client addresses that a Service accepts from outside the cluster, or
/// `None` if it accepts all clients. An invalid range matches no client.
pub(crate) fn allowed_source_ranges(service: &Service) -> Option<Vec<IpNet>> {
    let listed = service.spec.load_balancer_source_ranges.iter().map(String::as_str);
    source_ranges::from_fields(listed, |name| service.metadata.annotation(name)).map(parse_ranges)
}

/// Does the same as [`allowed_source_ranges`] for the annotations of a Gateway or the IngressClass.
pub(crate) fn source_ranges_of_frontend(frontend: &Frontend) -> Option<Vec<IpNet>> {
    source_ranges::from_fields([], |name| annotation_for_service(frontend, name)).map(parse_ranges)
}

fn annotation_for_service<'a>(frontend: &'a Frontend, name: &str) -> Option<&'a str> {
    let for_service = frontend.spec.infrastructure.annotations.get(name);
    for_service.map(String::as_str).or_else(|| frontend.metadata.annotation(name))
}

fn parse_ranges(ranges: Vec<&str>) -> Vec<IpNet> {
    ranges.into_iter().filter_map(|range| range.parse().ok()).collect()
}
