//! Computes how much of a ResourceQuota each object uses.
//!
//! A quota's `spec.hard` sets limits for resource names such as `pods`, `requests.cpu` and
//! `count/deployments.apps`. Each resource name belongs to one kind of object.
//!
//! - [`usage`] computes the usage of one object.
//! - [`matches()`] checks whether an object is within the quota's scopes.
//! - [`relevant`] selects the limits that belong to one kind.
//! - [`exceeded`] reports a request that would exceed the limits.
//!
//! Admission uses these rules to add single objects to a quota's status. The quota controller uses
//! the same rules to count all objects again.
//!
//! The rules follow `pkg/quota/v1/evaluator/core` of Kubernetes v1.35.

mod pod;
mod scope;

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use serde_json::Value;

use crate::messages::EXCEEDED_QUOTA;
use crate::quantity::Quantity;

pub use pod::{amounts, unspecified};
pub use scope::matches;

/// A map from a resource name, such as `requests.cpu`, to the amount that is used or allowed.
pub type Usage = BTreeMap<String, Quantity>;

/// Identifies a kind of object that quotas count, by its API group and its plural name.
pub type Kind = (String, String);

/// The text that follows a storage class's name in a resource name, as in
/// `gold.storageclass.storage.k8s.io/requests.storage`.
const STORAGE_CLASS_SUFFIX: &str = ".storageclass.storage.k8s.io/";

/// The core resources whose objects a quota can also count without the `count/` prefix. For
/// example, `pods` exists besides `count/pods`.
const LEGACY_COUNT_NAMES: [&str; 7] = [
    "pods",
    "services",
    "replicationcontrollers",
    "resourcequotas",
    "secrets",
    "configmaps",
    "persistentvolumeclaims",
];

/// Parses a JSON object that maps resource names to quantities. Malformed quantities are skipped,
/// because validation has already rejected them.
pub fn parse(amounts: &Value) -> Usage {
    amounts
        .as_object()
        .into_iter()
        .flatten()
        .filter_map(|(key, value)| {
            let amount = match value {
                Value::String(text) => text.parse().ok()?,
                Value::Number(number) => number.to_string().parse().ok()?,
                _ => return None,
            };
            Some((key.clone(), amount))
        })
        .collect()
}

/// Converts `usage` to a JSON object that maps resource names to quantity strings.
pub fn render(usage: &Usage) -> Value {
    let amounts = usage.iter().map(|(key, amount)| (key.clone(), amount.to_string().into()));
    Value::Object(amounts.collect())
}

/// Returns the kind of object that a resource name in a quota's `spec.hard` applies to. Returns
/// `None` if the name is unknown.
pub fn kind_of(name: &str) -> Option<Kind> {
    let core_kind = |plural: &str| Some((String::new(), plural.to_owned()));
    if let Some(counted) = name.strip_prefix("count/") {
        let (plural, group) = counted.split_once('.').unwrap_or((counted, ""));
        return Some((group.to_owned(), plural.to_owned()));
    }
    if LEGACY_COUNT_NAMES.contains(&name) {
        return core_kind(name);
    }
    match name {
        "services.loadbalancers" | "services.nodeports" => core_kind("services"),
        "requests.storage" => core_kind("persistentvolumeclaims"),
        _ if name.contains(STORAGE_CLASS_SUFFIX) => core_kind("persistentvolumeclaims"),
        "cpu" | "memory" | "ephemeral-storage" => core_kind("pods"),
        _ if name.starts_with("requests.")
            || name.starts_with("limits.")
            || name.starts_with("hugepages-") =>
        {
            core_kind("pods")
        }
        _ => None,
    }
}

/// Whether the quota usage of this resource's objects depends on their fields. An object of any
/// other resource simply counts as 1.
pub fn reads_content(group: &str, resource: &str) -> bool {
    group.is_empty() && matches!(resource, "pods" | "services" | "persistentvolumeclaims")
}

/// Returns the kinds of objects that count towards the quota limits in `hard`.
pub fn kinds(hard: &Usage) -> BTreeSet<Kind> {
    hard.keys().filter_map(|name| kind_of(name)).collect()
}

/// Returns the quota limits in `hard` that apply to objects of the given API group and resource.
pub fn relevant(hard: &Usage, group: &str, resource: &str) -> Usage {
    let applies =
        |name: &str| kind_of(name).is_some_and(|kind| kind.0 == group && kind.1 == resource);
    hard.iter()
        .filter(|(name, _)| applies(name))
        .map(|(name, hard)| (name.clone(), *hard))
        .collect()
}

/// Returns the quota usage of one object, with an entry for each resource name that the object
/// counts towards.
///
/// A pod is an exception if it has terminated, or if its deletion grace period has expired at the
/// time `now`. Such a pod counts only towards `count/pods`.
pub fn usage(group: &str, resource: &str, object: &Value, now: Timestamp) -> Usage {
    let single_object = Quantity::from_units(1);
    let dot = if group.is_empty() { "" } else { "." };
    let mut usage = Usage::from([(format!("count/{resource}{dot}{group}"), single_object)]);
    if !group.is_empty() {
        return usage;
    }
    match resource {
        "pods" if !pod::counts_against_quota(object, now) => return usage,
        "pods" => usage.extend(pod::pod_usage(object)),
        "services" => usage.extend(service_usage(object)),
        "persistentvolumeclaims" => usage.extend(claim_usage(object)),
        _ => {}
    }
    if LEGACY_COUNT_NAMES.contains(&resource) {
        usage.insert(resource.to_owned(), single_object);
    }
    usage
}

fn service_usage(service: &Value) -> Usage {
    let spec = &service["spec"];
    let ports = || spec["ports"].as_array().into_iter().flatten();
    let service_type = spec["type"].as_str().unwrap_or_default();
    let node_ports = match service_type {
        "NodePort" => ports().count(),
        "LoadBalancer" if spec["allocateLoadBalancerNodePorts"] == false => {
            ports().filter(|port| port["nodePort"].as_i64().is_some_and(|port| port != 0)).count()
        }
        "LoadBalancer" => ports().count(),
        _ => 0,
    };
    let as_quantity =
        |number: usize| Quantity::from_units(i64::try_from(number).unwrap_or(i64::MAX));
    Usage::from([
        ("services.nodeports".to_owned(), as_quantity(node_ports)),
        (
            "services.loadbalancers".to_owned(),
            as_quantity(usize::from(service_type == "LoadBalancer")),
        ),
    ])
}

fn claim_usage(claim: &Value) -> Usage {
    let requested = parse(&claim["spec"]["resources"]["requests"]).remove("storage");
    // A claim that is being resized counts with the larger of its requested and its allocated size.
    let allocated = parse(&claim["status"]["allocatedResources"]).remove("storage");
    let storage = requested.max(allocated);
    let mut usage = Usage::new();
    if let Some(storage) = storage {
        usage.insert("requests.storage".to_owned(), storage);
    }
    let class = crate::volume::class_of_untyped_claim(claim).unwrap_or_default();
    if !class.is_empty() {
        let single_claim = Quantity::from_units(1);
        usage.insert(format!("{class}{STORAGE_CLASS_SUFFIX}persistentvolumeclaims"), single_claim);
        if let Some(storage) = storage {
            usage.insert(format!("{class}{STORAGE_CLASS_SUFFIX}requests.storage"), storage);
        }
    }
    usage
}

/// Adds up the usage of all `objects` of one kind that are within the scopes of the quota's `spec`.
///
/// `hard` must contain only the limits that are [`relevant`] for that kind. The result has an entry
/// for every resource name in `hard`, even if the usage is zero.
pub fn total<'a>(
    hard: &Usage,
    spec: &Value,
    (group, resource): (&str, &str),
    objects: impl IntoIterator<Item = &'a Value>,
    now: Timestamp,
) -> Usage {
    let mut sum: Usage = hard.keys().map(|name| (name.clone(), Quantity::ZERO)).collect();
    for object in objects {
        if !matches(spec, group, resource, object) {
            continue;
        }
        for (name, amount) in usage(group, resource, object, now) {
            if let Some(sum) = sum.get_mut(&name) {
                *sum += amount;
            }
        }
    }
    sum
}

/// Adds each amount in `more` to the amount of the same resource in `sum`.
pub fn add(sum: &mut Usage, more: Usage) {
    for (name, amount) in more {
        *sum.entry(name).or_default() += amount;
    }
}

/// Returns Kubernetes' "exceeded quota" error message if `used` plus `requested` exceeds a limit in
/// `hard`. Returns `None` if the request fits.
pub fn exceeded(quota: &str, hard: &Usage, used: &Usage, requested: &Usage) -> Option<String> {
    struct ExceededLimit<'a> {
        name: &'a str,
        requested: Quantity,
        used: Quantity,
        hard: Quantity,
    }

    let mut exceeded_limits = Vec::new();
    for (name, &requested) in requested {
        let Some(&hard) = hard.get(name) else { continue };
        let used = used.get(name).copied().unwrap_or_default();
        if used + requested > hard {
            exceeded_limits.push(ExceededLimit { name, requested, used, hard });
        }
    }
    if exceeded_limits.is_empty() {
        return None;
    }
    let format_amounts = |pick: fn(&ExceededLimit<'_>) -> Quantity| {
        let pairs = exceeded_limits.iter().map(|limit| format!("{}={}", limit.name, pick(limit)));
        pairs.collect::<Vec<_>>().join(",")
    };
    Some(format!(
        "{EXCEEDED_QUOTA}: {quota}, requested: {}, used: {}, limited: {}",
        format_amounts(|limit| limit.requested),
        format_amounts(|limit| limit.used),
        format_amounts(|limit| limit.hard)
    ))
}

#[cfg(test)]
mod tests;
