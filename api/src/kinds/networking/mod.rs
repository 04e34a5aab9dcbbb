//! The API group `networking.k8s.io`, which contains Ingresses, NetworkPolicies and the kinds that
//! manage the IP addresses of Services.

mod ingress;
mod ingress_class;
mod ip_address;
mod network_policy;
mod service_cidr;

use std::net::IpAddr;

use crate::catalogue::Resource;
use crate::field::{Errors, Path};
use crate::validation::{MetaRules, names};

const CLUSTER_META: MetaRules = MetaRules::cluster(names::subdomain_name);

/// The base for the catalogue entries of this API group. It contains the fields that they share.
const NETWORKING: Resource = Resource { group: "networking.k8s.io", ..Resource::BASE };

pub(crate) const ENTRIES: &[Resource] = &[
    ingress_class::ENTRY,
    ingress::ENTRY,
    ip_address::ENTRY,
    network_policy::ENTRY,
    service_cidr::ENTRY,
];

/// Validates a reference that identifies an object by its API group, kind and name.
fn validate_typed_reference(
    errors: &mut Errors,
    group: Option<&str>,
    kind: &str,
    name: &str,
    path: &Path<'_>,
) {
    if let Some(group) = group {
        errors.check_format(&path.child("apiGroup"), group, names::dns1123_subdomain);
    }
    errors.check_required_format(&path.child("kind"), kind, names::path_segment);
    errors.check_required_format(&path.child("name"), name, names::path_segment);
}

/// Checks that `value` is an IP address in canonical form, as the newer API fields require. Returns
/// the error messages, or an empty list if the value is valid.
pub(super) fn canonical_ip_errors(value: &str) -> Vec<String> {
    match value.parse::<IpAddr>().map(|address| address.to_canonical().to_string()) {
        Ok(canonical) if canonical == value => Vec::new(),
        Ok(canonical) => vec![format!("must be in canonical form ({canonical:?})")],
        Err(_) => vec!["must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)".to_owned()],
    }
}
