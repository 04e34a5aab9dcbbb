//! Resource requests and limits of a pod, as ResourceQuotas and LimitRanges
//! count them.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use super::{Usage, parse};
use crate::messages::MUST_SPECIFY;
use crate::pod::is_terminal_phase;
use crate::quantity::Quantity;
use crate::untyped::items;

/// Names that every container must set once a quota limits them.
const REQUIRED_WHEN_LIMITED: [&str; 6] =
    ["cpu", "memory", "requests.cpu", "requests.memory", "limits.cpu", "limits.memory"];

/// Requests or limits (`side`) of a whole pod.
///
/// Main containers run in parallel, so their amounts add up. Init containers run
/// one after the other, so the largest counts. Sidecars add to everything that
/// starts after them. Pod-level resources override the result. `with_overhead` adds
/// the cost of the sandbox.
pub fn amounts(pod: &Value, side: &str, with_overhead: bool) -> Usage {
    total_for_pod(pod, side, with_overhead, |container| parse(&container["resources"][side]))
}

/// As [`amounts`], but a container that is being resized counts with the larger of its sizes.
fn amounts_including_resize(pod: &Value, side: &str) -> Usage {
    total_for_pod(pod, side, true, |container| {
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
    })
}

fn total_for_pod(
    pod: &Value,
    side: &str,
    with_overhead: bool,
    amounts_of: impl Fn(&Value) -> Usage,
) -> Usage {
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
    if with_overhead {
        let overhead = parse(&spec["overhead"]);
        match side {
            // The sandbox gives no limit to a pod without one.
            "limits" => {
                for (name, sum) in sum.iter_mut().filter(|(_, sum)| !sum.is_zero()) {
                    *sum += overhead.get(name).copied().unwrap_or_default();
                }
            }
            _ => add_usage(&mut sum, &overhead),
        }
    }
    sum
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

/// Whether a pod uses, or may still use, resources of its node.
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
    // If the node is lost, it never confirms the deletion. So a terminating pod stops counting
    // when its grace period has expired.
    let grace_period = SignedDuration::from_secs(grace_seconds);
    let grace_ends_at = deleted_at.saturating_add(grace_period).unwrap_or(deleted_at);
    now <= grace_ends_at
}

/// The usage of a pod that counts.
pub(super) fn pod_usage(pod: &Value) -> Usage {
    let mut usage = Usage::new();
    for (name, amount) in amounts_including_resize(pod, "requests") {
        if matches!(name.as_str(), "cpu" | "memory" | "ephemeral-storage") || is_huge_page(&name) {
            usage.insert(name.clone(), amount);
        }
        usage.insert(format!("requests.{name}"), amount);
    }
    for (name, amount) in amounts_including_resize(pod, "limits") {
        usage.insert(format!("limits.{name}"), amount);
    }
    usage
}

fn is_huge_page(name: &str) -> bool {
    name.starts_with("hugepages-")
}

/// Upstream's message about containers that do not set a resource under quota;
/// empty if all do. Such pods cannot be counted and are refused.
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

/// Whether neither the pod nor any container requests or limits CPU or memory.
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
