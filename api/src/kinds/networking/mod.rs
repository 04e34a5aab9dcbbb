//! networking.k8s.io: Ingresses, network policies and service addresses.

mod ingress;
mod ingress_class;
mod ip_address;
mod network_policy;
mod service_cidr;

use k8s_openapi::api::networking::v1 as k;

use crate::catalogue::{Resource, Typed};
use crate::validation::{MetaRules, names};

const CLUSTER_META: MetaRules = MetaRules::cluster(names::subdomain_name);

/// Fields that all entries of the group share.
const NETWORKING: Resource = Resource {
    group: "networking.k8s.io",
    version: "v1",
    behaviour: &Typed::<k::IngressClass>::PLAIN,
    ..Resource::BASE
};

pub(crate) const ENTRIES: &[Resource] = &[
    ingress_class::ENTRY,
    ingress::ENTRY,
    ip_address::ENTRY,
    network_policy::ENTRY,
    service_cidr::ENTRY,
];
