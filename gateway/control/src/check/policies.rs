//! Reads a few fields of TrafficPolicies. These fields can make a route reject requests, or they
//! replace its backend.
//!
//! The full translation of policies is not used, because it would link the JWT and protobuf code
//! into `skiffctl`.

use serde_json::Value;
use skiff_gateway_dataplane::table::{ConfigError, Upstream};

use super::cluster::SimulatedCluster;
use crate::isolation::{NamespaceIsolation, Purpose};
use crate::json::Json as _;
use crate::kind::{Kind, ObjectKey};
use crate::memo::Reader;

/// The fields of a TrafficPolicy that contain the URL of a server, as JSON pointers.
pub(super) const SERVER_URL_FIELDS: [&str; 2] = ["/spec/jwt/jwksURL", "/spec/externalAuth/url"];

/// Checks the URLs of the authentication servers in a TrafficPolicy. Returns an error for each URL
/// that needs a ReferenceGrant but has none.
pub(super) fn forbidden_server_errors(reader: &Reader<'_>, policy: &Value) -> Vec<ConfigError> {
    Vec::from_iter(SERVER_URL_FIELDS.into_iter().filter_map(|field| {
        let (server, _) = Upstream::from_url(policy.pointer(field)?.text(), None).ok()?;
        NamespaceIsolation::default()
            .add_address_check(reader, &server, None, Purpose::Authentication)
            .err()
    }))
}

/// Returns whether a TrafficPolicy gives an Ingress a fixed response, so that the Ingress needs no
/// Service.
pub(super) fn has_fixed_response(cluster: &SimulatedCluster<'_>, ingress: &ObjectKey) -> bool {
    let is_this_ingress =
        |target: &Value| target["kind"] == "Ingress" && target["name"] == *ingress.name;
    cluster.list(Kind::TrafficPolicy).any(|(key, policy)| {
        key.namespace == ingress.namespace
            && policy["spec"]["fixedResponse"].is_object()
            && policy["spec"]["targetRefs"].list().iter().any(is_this_ingress)
    })
}
