//! The API group `admissionregistration.k8s.io`, which contains admission webhooks and admission
//! policies.

mod matching;
mod mutating_admission_policy;
mod mutating_admission_policy_binding;
mod mutating_webhook_configuration;
mod validating_admission_policy;
mod validating_admission_policy_binding;
mod validating_webhook_configuration;
mod webhook;

use crate::catalogue::{Legacy, Resource};
use crate::validation::{MetaRules, names};

const META: MetaRules = MetaRules::cluster(names::subdomain_name);

/// The base for the catalogue entries of this API group. It contains the fields that they share.
const ADMISSION: Resource = Resource { group: "admissionregistration.k8s.io", ..Resource::BASE };

/// Describes how a kind that is stored as `v1beta1` is also served as `v1`. Kubernetes 1.36 adds
/// `v1` with the same fields, so no conversion is needed.
const fn v1_view_of_v1beta1(plural: &'static str) -> Legacy {
    Legacy {
        current: (ADMISSION.group, "v1beta1", plural),
        own_type: false,
        reshaped: false,
        warning: None,
        to_current: |_| {},
        from_current: |_| {},
        allows: |_| false,
    }
}

pub(crate) const ENTRIES: &[Resource] = &[
    mutating_admission_policy::ENTRY,
    mutating_admission_policy_binding::ENTRY,
    Resource {
        version: "v1",
        legacy: Some(&v1_view_of_v1beta1(mutating_admission_policy::ENTRY.plural)),
        ..mutating_admission_policy::ENTRY
    },
    Resource {
        version: "v1",
        legacy: Some(&v1_view_of_v1beta1(mutating_admission_policy_binding::ENTRY.plural)),
        ..mutating_admission_policy_binding::ENTRY
    },
    mutating_webhook_configuration::ENTRY,
    validating_admission_policy::ENTRY,
    validating_admission_policy_binding::ENTRY,
    validating_webhook_configuration::ENTRY,
];
