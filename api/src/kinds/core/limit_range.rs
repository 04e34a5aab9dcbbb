//! Defaults and validation of the LimitRange kind, which sets limits and default requests for the
//! pods of a namespace.

use std::cmp::Ordering;
use std::collections::{BTreeMap, HashSet};

use k8s_openapi::api::core::v1::{LimitRange, LimitRangeItem};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::catalogue::{Resource, Typed, Validate};
use crate::field::{Errors, Path, SPEC, fill_text, or_default, text};
use crate::kinds::core::pod::resources::{self, ResourceList};
use crate::kinds::core::resource_quota::is_standard_quota_resource;
use crate::quantity::Quantity as Amount;
use crate::table::NAME_AND_CREATION;
use crate::validation::names;

pub(crate) const ENTRY: Resource = Resource {
    kind: "LimitRange",
    plural: "limitranges",
    singular: "limitrange",
    created_by_update: true,
    short_names: &["limits"],
    behaviour: &Typed::<LimitRange> {
        default: Some(set_defaults),
        prepare: Some(use_uid_if_name_missing),
        printer: &NAME_AND_CREATION,
        ..Typed::with_validation()
    },
    ..Resource::BASE
};

fn set_defaults(range: &mut LimitRange) {
    range.spec.iter_mut().flat_map(|spec| &mut spec.limits).for_each(default_limit_item);
}

/// If a LimitRange has no name, uses its UID as the name. All other kinds require a name.
fn use_uid_if_name_missing(range: &mut LimitRange) {
    fill_text(&mut range.metadata.name, text(&range.metadata.uid));
}

/// Rounds up the quantities of a LimitRange item, and fills in the defaults of a `Container` item.
///
/// A missing default limit is set to the maximum. A missing default request is set to the default
/// limit, or to the minimum if there is no default limit.
fn default_limit_item(item: &mut LimitRangeItem) {
    resources::round_up_to_millis([
        &mut item.min,
        &mut item.max,
        &mut item.default,
        &mut item.default_request,
        &mut item.max_limit_request_ratio,
    ]);
    if item.type_ != "Container" {
        return;
    }
    let copy_missing = |to: &mut Option<BTreeMap<String, Quantity>>,
                        from: Option<BTreeMap<String, Quantity>>| {
        for (name, quantity) in from.into_iter().flatten() {
            to.get_or_insert_default().entry(name).or_insert(quantity);
        }
    };
    copy_missing(&mut item.default, item.max.clone());
    copy_missing(&mut item.default_request, item.default.clone());
    copy_missing(&mut item.default_request, item.min.clone());
}

impl Validate for LimitRange {
    fn validate(errors: &mut Errors, range: &Self) {
        let spec = or_default(&range.spec);
        let path = SPEC.child("limits");
        let mut seen = HashSet::new();
        for (index, item) in spec.limits.iter().enumerate() {
            let path = path.index(index);
            let kind = item.type_.as_str();
            if !seen.insert(kind) {
                errors.duplicate(&path.child("type"), kind);
            }
            validate_limit_item(errors, item, &path);
        }
    }
}

/// Checks one item of a LimitRange. For each resource, the values must have this order: minimum ≤
/// default request ≤ default limit ≤ maximum.
fn validate_limit_item(errors: &mut Errors, item: &LimitRangeItem, path: &Path<'_>) {
    let kind = item.type_.as_str();
    errors.check_format(&path.child("type"), kind, names::qualified_name);
    if !kind.contains('/') && !matches!(kind, "Pod" | "Container" | "PersistentVolumeClaim") {
        errors.invalid(
            &path.child("type"),
            kind,
            "must be a standard limit type or fully qualified",
        );
    }
    let resource_lists = [
        ("min", &item.min),
        ("defaultRequest", &item.default_request),
        ("default", &item.default),
        ("max", &item.max),
        ("maxLimitRequestRatio", &item.max_limit_request_ratio),
    ];
    for (field, amounts) in resource_lists {
        let path = path.child(field);
        if kind == "Pod" && matches!(field, "default" | "defaultRequest") && amounts.is_some() {
            errors.forbidden(&path, "may not be specified when `type` is 'Pod'");
        }
        for (name, _) in amounts.iter().flatten() {
            validate_resource_name(errors, kind, name, &path.key(name));
        }
    }
    if kind == "PersistentVolumeClaim" {
        let has_storage = |amounts: &Option<ResourceList>| {
            amounts.as_ref().is_some_and(|amounts| amounts.contains_key("storage"))
        };
        if !has_storage(&item.min) && !has_storage(&item.max) {
            let detail = "either minimum or maximum storage value is required, but neither was \
                          provided";
            errors.required(path, detail);
        }
    }
    let names = resource_lists
        .iter()
        .flat_map(|(_, amounts)| amounts.iter().flatten())
        .map(|(name, _)| name);
    let names: std::collections::BTreeSet<&String> = names.collect();
    let quantity_in = |amounts: &Option<ResourceList>, name: &str| -> Option<Quantity> {
        amounts.as_ref()?.get(name).cloned()
    };
    for name in names {
        // Each row compares a lower and an upper bound. Kubernetes reports the error for the field
        // in the row's first entry.
        for (field, low, low_name, high, high_name) in [
            ("min", &item.min, "min", &item.max, "max"),
            ("defaultRequest", &item.min, "min", &item.default_request, "default request"),
            ("defaultRequest", &item.default_request, "default request", &item.max, "max"),
            (
                "defaultRequest",
                &item.default_request,
                "default request",
                &item.default,
                "default limit",
            ),
            ("default", &item.min, "min", &item.default, "default"),
            ("default", &item.default, "default", &item.max, "max"),
        ] {
            let Some(low) = quantity_in(low, name) else { continue };
            let Some(high) = quantity_in(high, name) else { continue };
            if resources::compare_quantities(&low, &high) == Some(Ordering::Greater) {
                let detail = format!(
                    "{low_name} value {} is greater than {high_name} value {}",
                    low.0, high.0
                );
                // The validation error names the LimitRange field `field`, and must show that
                // field's value. Find out whether that value is the lower or the upper bound of the
                // comparison.
                let field_is_lower_bound = field == low_name || low_name == "default request";
                let value = if field_is_lower_bound { low.0 } else { high.0 };
                errors.invalid(&path.child(field).key(name), value, detail);
            }
        }
        validate_overcommitment(errors, item, name, path);
    }
}

fn validate_resource_name(errors: &mut Errors, kind: &str, name: &str, path: &Path<'_>) {
    if matches!(kind, "Pod" | "Container") {
        return resources::validate_container_resource_name(errors, name, path);
    }
    errors.check_format(path, name, names::qualified_name);
    if !name.contains('/') && name != "storage" && !is_standard_quota_resource(name) {
        errors.invalid(path, name, "must be a standard resource type or fully qualified");
    }
}

/// Checks the settings that allow the limit of the resource `name` to exceed its request:
/// `default`, `defaultRequest` and `maxLimitRequestRatio`.
fn validate_overcommitment(
    errors: &mut Errors,
    item: &LimitRangeItem,
    name: &str,
    path: &Path<'_>,
) {
    let amount_in =
        |amounts: &Option<ResourceList>| amounts.as_ref()?.get(name)?.0.parse::<Amount>().ok();
    if let (Some(limit), Some(request)) =
        (amount_in(&item.default), amount_in(&item.default_request))
        && limit != request
        && !resources::allows_overcommit(name)
    {
        let detail =
            format!("default value {limit} must equal to defaultRequest value {request} in {name}");
        errors.invalid(&path.child("defaultRequest").key(name), request.to_string(), detail);
    }
    let Some(ratio) = amount_in(&item.max_limit_request_ratio) else { return };
    let largest_ratio = amount_in(&item.max)
        .zip(amount_in(&item.min))
        .map(|(max, min)| max.millis() as f64 / min.millis() as f64);
    let detail = if ratio.millis() < 1000 {
        format!("ratio {ratio} is less than 1")
    } else if let Some(largest_ratio) = largest_ratio
        && ratio.millis() as f64 / 1000.0 > largest_ratio
    {
        format!("ratio {ratio} is greater than max/min = {largest_ratio:.6}")
    } else {
        return;
    };
    errors.invalid(&path.child("maxLimitRequestRatio").key(name), ratio.to_string(), detail);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::testing::Kind;

    #[test]
    fn container_defaults_come_from_max_and_min() {
        let object = json!({"spec": {"limits": [
            {"type": "Container", "max": {"cpu": "2"}, "min": {"cpu": "1", "memory": "1Mi"}},
            {"type": "Pod", "max": {"cpu": "2"}},
        ]}});
        let mut object: LimitRange = serde_json::from_value(object).unwrap();
        set_defaults(&mut object);
        let limits = serde_json::to_value(object.spec.unwrap().limits).unwrap();
        assert_eq!(limits[0]["default"], json!({"cpu": "2"}));
        assert_eq!(limits[0]["defaultRequest"], json!({"cpu": "2", "memory": "1Mi"}));
        assert_eq!(limits[1]["default"], json!(null));
    }

    #[test]
    fn limit_ranges() {
        let kind = Kind::<LimitRange> {
            minimal: json!({"metadata": {"name": "l", "namespace": "dev"}, "spec": {"limits": [{"type": "Container", "max": {"cpu": "2"}, "min": {"cpu": "1"}}]}}),
            default: set_defaults,
        };
        kind.assert_create_cases(&[
            ("/spec/limits/-", json!({"type": "Container"}), &["spec.limits[1].type: Duplicate"]),
            ("/spec/limits/0", json!({"type": "Pod", "max": {"cpu": "1"}, "min": {"cpu": "2"}}), &["spec.limits[0].min[cpu]: Invalid: min value 2 is greater than max value 1"]),
            ("/spec/limits/0", json!({"type": "Pod", "default": {"cpu": "1"}}), &["spec.limits[0].default: Forbidden: may not be specified when `type` is 'Pod'"]),
            ("/spec/limits/0", json!({"type": "PersistentVolumeClaim"}), &["spec.limits[0]: Required: either minimum or maximum storage value"]),
            ("/spec/limits/0", json!({"type": "Container", "maxLimitRequestRatio": {"cpu": "500m"}, "max": {"cpu": "1"}}), &["spec.limits[0].maxLimitRequestRatio[cpu]: Invalid: ratio 500m is less than 1"]),
        ]);
    }
}
