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
const REQUIRED: [&str; 6] =
    ["cpu", "memory", "requests.cpu", "requests.memory", "limits.cpu", "limits.memory"];

/// Requests or limits (`side`) of a whole pod.
///
/// Main containers run in parallel, so their amounts add up. Init containers run
/// one after the other, so the largest counts. Sidecars add to everything that
/// starts after them. Pod-level resources override the result. `overhead` adds
/// the cost of the sandbox.
pub fn amounts(pod: &Value, side: &str, overhead: bool) -> Usage {
    total(pod, side, overhead, |container| parse(&container["resources"][side]))
}

/// As [`amounts`], but a container that is being resized counts with the larger of its sizes.
fn held(pod: &Value, side: &str) -> Usage {
    total(pod, side, true, |container| {
        let mut own = parse(&container["resources"][side]);
        let lists = ["containerStatuses", "initContainerStatuses"];
        let mut statuses = lists.into_iter().flat_map(|list| items(&pod["status"][list]));
        if let Some(status) = statuses.find(|status| status["name"] == container["name"]) {
            raise(&mut own, parse(&status["resources"][side]));
            if side == "requests" {
                raise(&mut own, parse(&status["allocatedResources"]));
            }
        }
        own
    })
}

fn total(pod: &Value, side: &str, overhead: bool, of: impl Fn(&Value) -> Usage) -> Usage {
    let spec = &pod["spec"];
    let mut sum = Usage::new();
    for container in items(&spec["containers"]) {
        add(&mut sum, &of(container));
    }
    let mut sidecars = Usage::new();
    let mut peak = Usage::new();
    for container in items(&spec["initContainers"]) {
        let mut own = of(container);
        if container["restartPolicy"] == "Always" {
            add(&mut sum, &own);
            add(&mut sidecars, &own);
            own.clone_from(&sidecars);
        } else {
            add(&mut own, &sidecars);
        }
        raise(&mut peak, own);
    }
    raise(&mut sum, peak);
    sum.extend(parse(&spec["resources"][side]));
    if overhead {
        let overhead = parse(&spec["overhead"]);
        match side {
            // The sandbox gives no limit to a pod without one.
            "limits" => {
                for (name, sum) in sum.iter_mut().filter(|(_, sum)| !sum.is_zero()) {
                    *sum += overhead.get(name).copied().unwrap_or_default();
                }
            }
            _ => add(&mut sum, &overhead),
        }
    }
    sum
}

fn add(sum: &mut Usage, more: &Usage) {
    for (name, amount) in more {
        *sum.entry(name.clone()).or_default() += *amount;
    }
}

fn raise(peak: &mut Usage, other: Usage) {
    for (name, amount) in other {
        let peak = peak.entry(name).or_default();
        *peak = (*peak).max(amount);
    }
}

/// Whether a pod uses, or may still use, resources of its node.
pub(super) fn counts(pod: &Value, now: Timestamp) -> bool {
    if pod["status"]["phase"].as_str().is_some_and(is_terminal_phase) {
        return false;
    }
    let deleted = pod["metadata"]["deletionTimestamp"].as_str();
    let deleted = deleted.and_then(|at| at.parse::<Timestamp>().ok());
    let grace = pod["metadata"]["deletionGracePeriodSeconds"].as_i64();
    // The node may be gone, so the pod stops counting after its grace period.
    match (deleted, grace) {
        (Some(at), Some(grace)) => {
            now <= at.saturating_add(SignedDuration::from_secs(grace)).unwrap_or(at)
        }
        _ => true,
    }
}

/// The usage of a pod that counts.
pub(super) fn usage(pod: &Value) -> Usage {
    let mut usage = Usage::new();
    for (name, amount) in held(pod, "requests") {
        if matches!(name.as_str(), "cpu" | "memory" | "ephemeral-storage") || is_huge_page(&name) {
            usage.insert(name.clone(), amount);
        }
        usage.insert(format!("requests.{name}"), amount);
    }
    for (name, amount) in held(pod, "limits") {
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
    // Pod-level resources take the place of the containers'.
    if ["requests", "limits"].iter().any(|side| !parse(&pod["spec"]["resources"][*side]).is_empty())
    {
        return None;
    }
    for name in REQUIRED.into_iter().filter(|name| hard.contains_key(*name)) {
        let (side, resource) = name.split_once('.').unwrap_or(("requests", name));
        let lists = [&pod["spec"]["containers"], &pod["spec"]["initContainers"]];
        for container in lists.into_iter().flat_map(items) {
            if container["resources"][side][resource].is_null() {
                missing
                    .entry(name)
                    .or_default()
                    .insert(container["name"].as_str().unwrap_or_default());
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
    let says = |resources: &Value| {
        ["requests", "limits"].iter().any(|side| {
            let amounts = parse(&resources[*side]);
            ["cpu", "memory"]
                .iter()
                .any(|name| amounts.get(*name).is_some_and(|amount| *amount > Quantity::ZERO))
        })
    };
    let lists = [&spec["containers"], &spec["initContainers"]];
    !says(&spec["resources"])
        && !lists.into_iter().flat_map(items).any(|container| says(&container["resources"]))
}
