//! The kind ServiceCIDR, which describes a range of IP addresses for Services.

use k8s_openapi::api::networking::v1::{ServiceCIDR, ServiceCIDRSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use serde_json::Value;

use super::NETWORKING;
use crate::catalogue::subresources::status_subresource;
use crate::catalogue::{Part, Resource, Rules, Typed, Validate};
use crate::field::{Errors, SPEC, json, list, or_default};
use crate::table::{self, AGE, Column, NAME, Printer};
use crate::untyped::items;
use crate::validation::{MetaRules, names};

/// The name of the ServiceCIDR for the address range in the API server's configuration. Skiff
/// allocates addresses only from this range.
const DEFAULT_RANGE: &str = "kubernetes";

pub(crate) const ENTRY: Resource = Resource {
    kind: "ServiceCIDR",
    plural: "servicecidrs",
    singular: "servicecidr",
    inert: true,
    namespaced: false,
    subresources: &[status_subresource("ServiceCIDR", "networking.k8s.io", "v1")],
    behaviour: &Typed::<ServiceCIDR> {
        prepare: Some(mark_default_range_ready),
        rules: Rules { status_keeps_labels: true, ..Rules::STATUS },
        printer: &PRINTER,
        ..Typed::with_validation()
    },
    ..NETWORKING
};

/// Sets the condition `Ready` on the default ServiceCIDR. Other ServiceCIDRs get no condition,
/// because Skiff allocates no addresses from them.
fn mark_default_range_ready(range: &mut ServiceCIDR) {
    let Some(created_at) = range.metadata.creation_timestamp.clone() else { return };
    if range.metadata.name.as_deref() == Some(DEFAULT_RANGE) {
        range.status.get_or_insert_default().conditions = Some(vec![Condition {
            type_: "Ready".to_owned(),
            status: "True".to_owned(),
            reason: "InUse".to_owned(),
            message: "Kubernetes Service CIDR is ready".to_owned(),
            last_transition_time: created_at,
            observed_generation: None,
        }]);
    }
}

impl Validate for ServiceCIDR {
    const META: MetaRules = MetaRules::cluster(names::subdomain_name);

    /// Validates a new ServiceCIDR. It must have either one address range, or one range for each IP
    /// family.
    fn validate(errors: &mut Errors, cidr: &Self) {
        validate_cidrs(errors, &or_default(&cidr.spec));
    }

    /// Validates an update of a ServiceCIDR. The address ranges are immutable, except that a second
    /// range may be added.
    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, part: Part) {
        if part != Part::Main {
            return;
        }
        let new = or_default(&new.spec);
        let old = or_default(&old.spec);
        validate_cidrs(errors, &new);
        let keeps_single_old_range =
            list(&old.cidrs).len() == 1 && list(&new.cidrs).starts_with(list(&old.cidrs));
        if !keeps_single_old_range {
            errors.immutable(&SPEC.child("cidrs"), &new.cidrs, &old.cidrs);
        }
    }
}

fn validate_cidrs(errors: &mut Errors, spec: &ServiceCIDRSpec) {
    let cidrs = list(&spec.cidrs);
    let path = SPEC.child("cidrs");
    if cidrs.is_empty() {
        errors.required(&path, "at least one CIDR required");
    }
    if cidrs.len() > 2 {
        errors.invalid(&path, json(cidrs), "may only hold up to 2 values");
    }
    for (index, cidr) in cidrs.iter().enumerate() {
        let canonical = names::parse_cidr(cidr)
            .map(|(address, prefix_length)| format!("{}/{prefix_length}", address.to_canonical()));
        let messages = match canonical {
            Some(canonical) if canonical != *cidr => {
                vec![format!("must be in canonical form ({canonical:?})")]
            }
            _ => names::cidr(cidr),
        };
        errors.invalid_each(&path.index(index), cidr, messages);
    }
    if let [first, second] = cidrs
        && first.contains(':') == second.contains(':')
    {
        let detail = "may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and \
                      2001:db8::/64";
        errors.invalid(&path, json(cidrs), detail);
    }
}

static PRINTER: Printer = Printer {
    columns: &[NAME, Column::text("CIDRs", "Ranges of addresses for services."), AGE],
    row: |object, now| {
        let ranges: Vec<&str> =
            items(&object["spec"]["cidrs"]).iter().filter_map(Value::as_str).collect();
        vec![table::name(object), ranges.join(",").into(), table::age(object, now)]
    },
};

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::testing::Kind;

    #[test]
    fn validation() {
        let kind = Kind::<ServiceCIDR> {
            minimal: json!({"metadata": {"name": "c"}, "spec": {"cidrs": ["10.0.0.0/16"]}}),
            default: |_| {},
        };
        kind.assert_create_cases(&[
            ("/spec/cidrs", json!([]), &["spec.cidrs: Required: at least one CIDR required"]),
            ("/spec/cidrs/0", json!("x"), &["spec.cidrs[0]: Invalid"]),
            ("/spec/cidrs/-", json!("fd00::/108"), &[]),
            (
                "/spec/cidrs/-",
                json!("10.1.0.0/16"),
                &["spec.cidrs: Invalid: may specify no more than one"],
            ),
        ]);
        kind.assert_update_cases(
            Part::Main,
            &[
                ("/spec/cidrs/-", json!("fd00::/108"), &[]),
                (
                    "/spec/cidrs/0",
                    json!("10.1.0.0/16"),
                    &["spec.cidrs: Invalid: field is immutable"],
                ),
            ],
        );
    }

    #[test]
    fn only_the_default_range_is_ready() {
        let behaviour = ENTRY.behaviour;
        for (name, ready) in [("kubernetes", json!("True")), ("other", Value::Null)] {
            let mut range = json!({
                "metadata": {"name": name, "creationTimestamp": "2026-01-01T00:00:00Z"},
                "spec": {"cidrs": ["10.96.0.0/16"]},
                "status": {"conditions": [{"type": "Ready", "status": "Unknown"}]},
            });
            behaviour.prepare_create(&mut range);
            assert_eq!(range["status"]["conditions"][0]["status"], ready, "{name}");
        }
    }
}
