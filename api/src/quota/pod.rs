//! Computes the total resource requests and limits of a pod, for ResourceQuotas and LimitRanges.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use super::{Usage, parse};
use crate::messages::MUST_SPECIFY;
use crate::pod::is_terminal_phase;
use crate::quantity::Quantity;
use crate::untyped::items;

/// If a quota limits one of these resources, every container must specify a value for that
/// resource.
const REQUIRED_WHEN_LIMITED: [&str; 6] =
    ["cpu", "memory", "requests.cpu", "requests.memory", "limits.cpu", "limits.memory"];

/// Returns the total requests or limits of a pod. `side` is `"requests"` or `"limits"`.
///
/// Main containers run in parallel, so their amounts are added up. Init containers run one after
/// the other, so only the largest init container counts. A sidecar is added to every container that
/// starts after it. Pod-level resources override the result. The overhead of the pod's sandbox is
/// not included.
pub fn amounts(pod: &Value, side: &str) -> Usage {
    total_for_pod(pod, side, |container| parse(&container["resources"][side]))
}

/// Returns the total requests or limits of a pod, like [`amounts`], but with the overhead. A
/// container that is being resized counts with the larger of its old and new size.
pub(super) fn requests_or_limits_including_resize(pod: &Value, side: &str) -> Usage {
    let mut sum = total_for_pod(pod, side, |container| {
        let mut container_amounts = parse(&container["resources"][side]);
        let lists = ["containerStatuses", "initContainerStatuses"];
        let mut statuses = lists.into_iter().flat_map(|list| items(&pod["status"][list]));
        if let Some(status) = statuses.find(|status| status["name"] == container["name"]) {
            keep_larger_amounts(&mut container_amounts, parse(&status["resources"][side]));
            if side == "requests" {
                keep_larger_amounts(&mut container_amounts, parse(&status["allocatedResources"]));
            }
        }
        container_amounts
    });
    add_overhead(&mut sum, pod, side);
    sum
}

fn total_for_pod(pod: &Value, side: &str, amounts_of: impl Fn(&Value) -> Usage) -> Usage {
    let spec = &pod["spec"];
    let mut sum = Usage::new();
    for container in items(&spec["containers"]) {
        add_usage(&mut sum, &amounts_of(container));
    }
    let mut sidecars = Usage::new();
    let mut peak = Usage::new();
    for container in items(&spec["initContainers"]) {
        let mut container_amounts = amounts_of(container);
        if container["restartPolicy"] == "Always" {
            add_usage(&mut sum, &container_amounts);
            add_usage(&mut sidecars, &container_amounts);
            container_amounts.clone_from(&sidecars);
        } else {
            add_usage(&mut container_amounts, &sidecars);
        }
        keep_larger_amounts(&mut peak, container_amounts);
    }
    keep_larger_amounts(&mut sum, peak);
    sum.extend(parse(&spec["resources"][side]));
    sum
}

fn add_overhead(sum: &mut Usage, pod: &Value, side: &str) {
    let overhead = parse(&pod["spec"]["overhead"]);
    match side {
        // A pod without a limit for a resource stays unlimited, so add the overhead only to
        // existing limits.
        "limits" => {
            for (name, sum) in sum.iter_mut().filter(|(_, sum)| !sum.is_zero()) {
                *sum += overhead.get(name).copied().unwrap_or_default();
            }
        }
        _ => add_usage(sum, &overhead),
    }
}

fn add_usage(sum: &mut Usage, more: &Usage) {
    for (name, amount) in more {
        *sum.entry(name.clone()).or_default() += *amount;
    }
}

fn keep_larger_amounts(peak: &mut Usage, other: Usage) {
    for (name, amount) in other {
        let peak = peak.entry(name).or_default();
        *peak = (*peak).max(amount);
    }
}

/// Whether a pod counts against quotas, because it uses or may still use resources on its node.
pub(super) fn counts_against_quota(pod: &Value, now: Timestamp) -> bool {
    if pod["status"]["phase"].as_str().is_some_and(is_terminal_phase) {
        return false;
    }
    let deletion_timestamp = pod["metadata"]["deletionTimestamp"].as_str();
    let Some(deleted_at) = deletion_timestamp.and_then(|text| text.parse::<Timestamp>().ok())
    else {
        return true;
    };
    let Some(grace_seconds) = pod["metadata"]["deletionGracePeriodSeconds"].as_i64() else {
        return true;
    };
    // A terminating pod stops counting against ResourceQuotas when its grace period has expired.
    // Otherwise a pod on a lost node would keep counting, because that node never confirms the
    // deletion.
    let grace_period = SignedDuration::from_secs(grace_seconds);
    let grace_ends_at = deleted_at.saturating_add(grace_period).unwrap_or(deleted_at);
    now <= grace_ends_at
}

/// Returns a pod's requests and limits under the resource names that quotas use, such as
/// `requests.cpu`.
pub(super) fn pod_usage(pod: &Value) -> Usage {
    let mut usage = Usage::new();
    for (name, amount) in requests_or_limits_including_resize(pod, "requests") {
        if matches!(name.as_str(), "cpu" | "memory" | "ephemeral-storage") || is_huge_page(&name) {
            usage.insert(name.clone(), amount);
        }
        usage.insert(format!("requests.{name}"), amount);
    }
    for (name, amount) in requests_or_limits_including_resize(pod, "limits") {
        usage.insert(format!("limits.{name}"), amount);
    }
    usage
}

fn is_huge_page(name: &str) -> bool {
    name.starts_with("hugepages-")
}

/// Checks that each container specifies the CPU and memory values that the quota limits in `hard`.
/// A pod without those values cannot be counted, and must be rejected.
///
/// Returns Kubernetes' error message that lists the containers with missing values, or `None` if no
/// value is missing.
pub fn unspecified(hard: &Usage, pod: &Value) -> Option<String> {
    let mut missing: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    // If the pod has pod-level resources, its containers do not have to specify resources.
    let has_pod_level_resources = ["requests", "limits"]
        .iter()
        .any(|side| !parse(&pod["spec"]["resources"][*side]).is_empty());
    if has_pod_level_resources {
        return None;
    }
    for name in REQUIRED_WHEN_LIMITED.into_iter().filter(|name| hard.contains_key(*name)) {
        let (side, resource) = name.split_once('.').unwrap_or(("requests", name));
        let lists = [&pod["spec"]["containers"], &pod["spec"]["initContainers"]];
        for container in lists.into_iter().flat_map(items) {
            if container["resources"][side][resource].is_null() {
                let container_name = container["name"].as_str().unwrap_or_default();
                missing.entry(name).or_default().insert(container_name);
            }
        }
    }
    if missing.is_empty() {
        return None;
    }
    let texts: Vec<String> = missing
        .into_iter()
        .map(|(name, containers)| {
            format!("{name} for: {}", containers.into_iter().collect::<Vec<_>>().join(","))
        })
        .collect();
    Some(format!("{MUST_SPECIFY} {}", texts.join("; ")))
}

/// Whether the pod has the QoS class `BestEffort`. In that class, neither the pod nor its
/// containers have a request or limit for CPU or memory.
pub(super) fn is_best_effort(pod: &Value) -> bool {
    let spec = &pod["spec"];
    let sets_cpu_or_memory = |resources: &Value| {
        ["requests", "limits"].iter().any(|side| {
            let amounts = parse(&resources[*side]);
            ["cpu", "memory"]
                .iter()
                .any(|name| amounts.get(*name).is_some_and(|amount| *amount > Quantity::ZERO))
        })
    };
    let lists = [&spec["containers"], &spec["initContainers"]];
    !sets_cpu_or_memory(&spec["resources"])
        && !lists
            .into_iter()
            .flat_map(items)
            .any(|container| sets_cpu_or_memory(&container["resources"]))
}
