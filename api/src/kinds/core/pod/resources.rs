//! Validation of resource names and quantities, and of the requests and limits of containers and
//! pods. This file also computes a pod's QoS class.

use std::cmp::Ordering;
use std::collections::{BTreeMap, HashMap, HashSet};

use k8s_openapi::api::core::v1::{PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::field::{Errors, Path, list, or_default, text};
use crate::messages;
use crate::quantity::{ParseError, Quantity as Amount};
use crate::validation::names;

/// A map from a resource name, such as `cpu`, to a quantity.
pub(crate) type ResourceList = BTreeMap<String, Quantity>;

fn parse_quantity(quantity: &Quantity) -> Result<Amount, ParseError> {
    quantity.0.parse()
}

/// Whether a quantity is negative or malformed.
pub(crate) fn is_negative(quantity: &Quantity) -> bool {
    parse_quantity(quantity).map_or(true, Amount::is_negative)
}

pub(crate) fn is_positive(quantity: &Quantity) -> bool {
    parse_quantity(quantity).is_ok_and(|amount| amount > Amount::ZERO)
}

/// Compares two quantities by value. Returns `None` if either quantity is malformed.
pub(crate) fn compare_quantities(left: &Quantity, right: &Quantity) -> Option<Ordering> {
    Some(parse_quantity(left).ok()?.cmp(&parse_quantity(right).ok()?))
}

/// Checks that a quantity is well formed and not negative.
pub(crate) fn validate_non_negative_quantity(
    errors: &mut Errors,
    quantity: &Quantity,
    path: &Path<'_>,
) {
    match parse_quantity(quantity) {
        Err(error) => errors.invalid(path, quantity.0.as_str(), error.to_string()),
        Ok(amount) if amount.is_negative() => {
            errors.invalid(path, quantity.0.as_str(), "must be greater than or equal to 0");
        }
        Ok(_) => {}
    }
}

/// Checks the quantity of the resource `name`. The quantity cannot be negative, and it must be a
/// whole number if the resource is countable.
pub(crate) fn validate_resource_quantity(
    errors: &mut Errors,
    name: &str,
    quantity: &Quantity,
    path: &Path<'_>,
) {
    validate_non_negative_quantity(errors, quantity, path);
    let is_whole_number = |amount: Amount| Amount::from_units(amount.units()) == amount;
    if is_integer_resource(name)
        && parse_quantity(quantity).is_ok_and(|amount| !is_whole_number(amount))
    {
        errors.invalid(path, quantity.0.as_str(), "must be an integer");
    }
}

/// Whether a resource is counted in whole numbers. This applies to object counts in quotas, and to
/// extended resources such as devices.
fn is_integer_resource(name: &str) -> bool {
    is_extended_resource(name)
        || matches!(
            name,
            "pods"
                | "services"
                | "replicationcontrollers"
                | "resourcequotas"
                | "secrets"
                | "configmaps"
                | "persistentvolumeclaims"
                | "services.nodeports"
                | "services.loadbalancers"
        )
}

/// Whether `name` is an extended resource, which a device plugin or an administrator defines.
fn is_extended_resource(name: &str) -> bool {
    !is_native_resource(name) && !name.starts_with("requests.")
}

/// Whether `name` is a resource that Kubernetes itself defines, such as `cpu`. Such a name has no
/// domain prefix, or its prefix ends with `kubernetes.io`.
pub(crate) fn is_native_resource(name: &str) -> bool {
    !name.contains('/') || name.contains("kubernetes.io/")
}

/// Whether the request for the resource `name` may be less than the limit.
pub(crate) fn allows_overcommit(name: &str) -> bool {
    !is_extended_resource(name) && !is_huge_page(name)
}

/// Rounds each quantity up to a multiple of `1m` (one thousandth), which is the precision of
/// resource lists.
pub(crate) fn round_up_to_millis<const N: usize>(lists: [&mut Option<ResourceList>; N]) {
    for quantity in lists.into_iter().flatten().flat_map(BTreeMap::values_mut) {
        // In canonical form, only a quantity that ends in `u` or `n`, or has a negative exponent,
        // can be more precise than `1m`.
        if (quantity.0.ends_with(['u', 'n']) || quantity.0.contains("e-"))
            && let Ok(amount) = parse_quantity(quantity)
            && amount != Amount::from_millis(amount.millis())
        {
            quantity.0 = Amount::from_millis(amount.millis()).to_string();
        }
    }
}

pub(crate) fn is_huge_page(name: &str) -> bool {
    name.starts_with("hugepages-")
}

/// Checks the name of a container's resource. The name must be a qualified name. Without a domain
/// prefix, it must also be a standard resource such as `cpu`.
pub(crate) fn validate_container_resource_name(errors: &mut Errors, name: &str, path: &Path<'_>) {
    let messages = names::qualified_name(name);
    let well_formed = messages.is_empty();
    errors.invalid_each(path, name, messages);
    if well_formed && !name.contains('/') && !is_standard_container_resource(name) {
        errors.invalid(path, name, "must be a standard resource for containers");
    }
    let is_usable_in_quotas = || {
        is_extended_resource(name) && names::qualified_name(&format!("requests.{name}")).is_empty()
    };
    if well_formed && !is_native_resource(name) && !is_usable_in_quotas() {
        let detail = "doesn't follow extended resource name standard";
        errors.check_portability_rules(|errors| errors.invalid(path, name, detail));
    }
}

fn is_standard_container_resource(name: &str) -> bool {
    matches!(name, "cpu" | "memory" | "ephemeral-storage") || is_huge_page(name)
}

/// Checks the requests and limits of a container. `pod_claims` are the names of
/// the pod's resource claims.
pub(super) fn validate_container_resources(
    errors: &mut Errors,
    requirements: &ResourceRequirements,
    pod_claims: &HashSet<&str>,
    path: &Path<'_>,
) {
    validate_names_and_quantities(errors, requirements, path);
    validate_requests_against_limits(errors, requirements, path);
    let claims_path = path.child("claims");
    let mut seen = HashMap::<&str, HashSet<&str>>::new();
    for (index, claim) in list(&requirements.claims).iter().enumerate() {
        let path = claims_path.index(index);
        errors.check_portability_rules(|errors| {
            // Report duplicates in the container's `resources.claims`. Each item of that list names
            // a ResourceClaim, and its field `request` can select one of the claim's device
            // requests. An item without `request` selects all of them, so no other item may name
            // the same claim.
            let request = text(&claim.request);
            let seen_requests = seen.entry(&claim.name).or_default();
            errors.check_format_unless_empty(&path.child("request"), request, names::dns1123_label);
            if !seen_requests.insert(request)
                || (seen_requests.len() > 1 && seen_requests.contains(""))
            {
                errors.duplicate(&path, claim.name.as_str());
            }
        });
        if claim.name.is_empty() {
            errors.required(&path, "");
        } else if !pod_claims.contains(claim.name.as_str()) {
            errors.not_found(&path, claim.name.as_str());
        }
    }
}

/// Checks the pod-level requests and limits in `spec.resources`.
pub(super) fn validate_pod_level_resources(
    errors: &mut Errors,
    requirements: &ResourceRequirements,
    path: &Path<'_>,
) {
    for (field, amounts) in [("limits", &requirements.limits), ("requests", &requirements.requests)]
    {
        let field_path = path.child(field);
        for name in amounts.iter().flatten().map(|(name, _)| name.as_str()) {
            if !matches!(name, "cpu" | "memory") && !is_huge_page(name) {
                errors.not_supported(&field_path.key(name), name, &["cpu", "hugepages-", "memory"]);
            }
        }
    }
    if !list(&requirements.claims).is_empty() {
        errors.forbidden(&path.child("claims"), "claims may not be set for Resources at pod-level");
    }
    validate_names_and_quantities(errors, requirements, path);
    errors.check_portability_rules(|errors| {
        validate_requests_against_limits(errors, requirements, path)
    });
}

fn validate_names_and_quantities(
    errors: &mut Errors,
    requirements: &ResourceRequirements,
    path: &Path<'_>,
) {
    for (field, amounts) in [("limits", &requirements.limits), ("requests", &requirements.requests)]
    {
        let path = path.child(field);
        for (name, quantity) in amounts.iter().flatten() {
            let path = path.key(name);
            validate_container_resource_name(errors, name, &path);
            validate_resource_quantity(errors, name, quantity, &path);
            errors.check_portability_rules(|errors| {
                validate_huge_page_multiple(errors, name, quantity, &path)
            });
        }
    }
}

/// Checks that each request is consistent with its limit, and that huge pages are used only
/// together with CPU or memory.
fn validate_requests_against_limits(
    errors: &mut Errors,
    requirements: &ResourceRequirements,
    path: &Path<'_>,
) {
    let limits = &*or_default(&requirements.limits);
    let requests = &*or_default(&requirements.requests);
    let limits_path = path.child("limits");
    let requests_path = path.child("requests");
    for (name, request) in requests {
        let may_overcommit = allows_overcommit(name);
        let Some(limit) = limits.get(name) else {
            if !may_overcommit {
                let detail = "Limit must be set for non overcommitable resources";
                errors.required(&limits_path, detail);
            }
            continue;
        };
        let order = compare_quantities(request, limit);
        if !may_overcommit && order.is_some_and(Ordering::is_ne) {
            let detail = format!("must be equal to {name} limit of {}", limit.0);
            errors.invalid(&requests_path, request.0.as_str(), detail);
        } else if may_overcommit && order == Some(Ordering::Greater) {
            let detail = messages::above_limit(name, &limit.0);
            errors.invalid(&requests_path, request.0.as_str(), detail);
        }
    }
    let has_resource = |is_wanted: fn(&str) -> bool| {
        limits.keys().chain(requests.keys()).any(|name| is_wanted(name))
    };
    if has_resource(is_huge_page) && !has_resource(|name| matches!(name, "cpu" | "memory")) {
        errors.forbidden(path, "HugePages require cpu or memory");
    }
}

/// Checks that a quantity of huge pages is a multiple of the page size. The size is part of the
/// resource's name, as in `hugepages-2Mi`.
fn validate_huge_page_multiple(
    errors: &mut Errors,
    name: &str,
    quantity: &Quantity,
    path: &Path<'_>,
) {
    let Some(size) = name.strip_prefix("hugepages-") else { return };
    // A malformed or fractional page size becomes 0, which is rejected below.
    let page_bytes = match size.parse::<Amount>() {
        Ok(size) if Amount::from_units(size.units()) == size => size.units(),
        _ => 0,
    };
    if page_bytes <= 0
        || parse_quantity(quantity).is_ok_and(|amount| amount.units() % page_bytes != 0)
    {
        let detail = format!("{} is not positive integer multiple of {name}", quantity.0);
        errors.invalid(path, quantity.0.as_str(), detail);
    }
}

/// Checks `overhead`, which lists the resources that the pod's sandbox uses. The same rules apply
/// as for a container's limits.
pub(crate) fn validate_pod_overhead(errors: &mut Errors, overhead: &ResourceList, path: &Path<'_>) {
    let limits = ResourceRequirements { limits: Some(overhead.clone()), ..Default::default() };
    validate_names_and_quantities(errors, &limits, path);
    errors
        .check_portability_rules(|errors| validate_requests_against_limits(errors, &limits, path));
}

/// Returns the quality of service (QoS) class of a pod, which depends on CPU and memory:
///
/// - `Guaranteed`: Every container has both limits, and its requests equal those limits.
/// - `BestEffort`: No container has a request or a limit.
/// - `Burstable`: All other pods.
///
/// If the pod has pod-level resources, they are used instead of the containers' resources.
pub fn qos_class(spec: &PodSpec) -> &'static str {
    const QOS_RESOURCES: [&str; 2] = ["cpu", "memory"];
    let containers = spec.containers.iter().chain(list(&spec.init_containers));
    let all_requirements: Vec<&ResourceRequirements> = match &spec.resources {
        Some(pod) if pod.limits.is_some() || pod.requests.is_some() => vec![pod],
        _ => {
            const NONE: &ResourceRequirements =
                &ResourceRequirements { claims: None, limits: None, requests: None };
            containers.map(|container| container.resources.as_ref().unwrap_or(NONE)).collect()
        }
    };
    let positive_quantity = |amounts: &Option<ResourceList>, name: &str| {
        amounts
            .as_ref()
            .and_then(|amounts| amounts.get(name))
            .filter(|quantity| is_positive(quantity))
            .cloned()
    };
    let mut any_request_or_limit = false;
    let mut all_guaranteed = true;
    for requirements in all_requirements {
        for name in QOS_RESOURCES {
            let request = positive_quantity(&requirements.requests, name);
            let limit = positive_quantity(&requirements.limits, name);
            any_request_or_limit |= request.is_some() || limit.is_some();
            all_guaranteed &= match (&request, &limit) {
                (Some(request), Some(limit)) => {
                    compare_quantities(request, limit) == Some(Ordering::Equal)
                }
                (None, Some(_)) => true,
                (_, None) => false,
            };
        }
    }
    match (any_request_or_limit, all_guaranteed) {
        (false, _) => "BestEffort",
        (true, true) => "Guaranteed",
        (true, false) => "Burstable",
    }
}
