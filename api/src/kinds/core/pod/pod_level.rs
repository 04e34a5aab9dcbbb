//! Defaults and validation of pod-level resources.
//!
//! Pod-level resources are the requests and limits in `spec.resources`, which apply to the whole
//! pod. They must be consistent with the resources of the pod's containers.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use super::resources::{ResourceList, compare_quantities, is_huge_page};
use crate::field::{Errors, Path, list, or_default, text};
use crate::messages;
use crate::quantity::Quantity as Amount;

pub(super) fn has_pod_level_resources(spec: &PodSpec) -> bool {
    spec.resources.as_ref().is_some_and(|pod| pod.limits.is_some() || pod.requests.is_some())
}

/// Fills in missing pod-level requests and limits.
///
/// If the pod has limits, a missing request defaults to the total request of the containers, or
/// else to the pod's limit. Huge pages cannot be overcommitted, so the containers' total limit for
/// huge pages becomes the pod's limit.
pub(super) fn set_defaults(spec: &mut PodSpec) {
    if !has_pod_level_resources(spec) {
        return;
    }
    let container_requests = peak_container_usage(spec, |resources| &resources.requests);
    let container_limits = peak_container_usage(spec, |resources| &resources.limits);
    let pod_resources = spec.resources.get_or_insert_default();
    let requests = pod_resources.requests.get_or_insert_default();
    for (name, amount) in container_limits {
        if is_huge_page(&name) && !requests.contains_key(&name) {
            pod_resources.limits.get_or_insert_default().entry(name).or_insert(amount);
        }
    }
    let Some(limits) = &pod_resources.limits else { return };
    let is_compute = |name: &str| matches!(name, "cpu" | "memory");
    let requested = container_requests.iter().filter(|(name, _)| is_compute(name));
    let limits = limits.iter().filter(|(name, _)| is_compute(name) || is_huge_page(name));
    for (name, amount) in requested.chain(limits) {
        requests.entry(name.clone()).or_insert_with(|| amount.clone());
    }
}

/// Checks that the requests and limits of the containers fit within the pod-level resources. `path`
/// is the field path of `spec.resources`.
pub(super) fn validate(errors: &mut Errors, spec: &PodSpec, path: &Path<'_>) {
    let Some(pod_resources) = &spec.resources else { return };
    let exceeded_bound = |pod_amounts: &Option<ResourceList>, name: &str, amount: &Quantity| {
        let bound = pod_amounts.as_ref()?.get(name)?;
        (compare_quantities(amount, bound) == Some(Ordering::Greater)).then(|| bound.0.clone())
    };
    let mut huge_page_limits = peak_container_usage(spec, |resources| &resources.limits);
    huge_page_limits.retain(|name, _| is_huge_page(name));
    for (field, pod_amounts, totals) in [
        (
            "requests",
            &pod_resources.requests,
            peak_container_usage(spec, |resources| &resources.requests),
        ),
        ("limits", &pod_resources.limits, huge_page_limits),
    ] {
        for (name, sum) in &totals {
            let Some(bound) = exceeded_bound(pod_amounts, name, sum) else { continue };
            let detail = format!(
                "must be greater than or equal to aggregate container {field} of {}",
                sum.0
            );
            errors.invalid(&path.child(field).key(name), bound, detail);
        }
    }
    let path = path.child("containers");
    for (index, container) in spec.containers.iter().enumerate() {
        for (name, limit) in or_default(&container.resources).limits.iter().flatten() {
            let Some(bound) = exceeded_bound(&pod_resources.limits, name, limit) else { continue };
            let detail = messages::above_pod_limit(bound);
            errors.invalid(&path.index(index).key(name).child("limits"), limit.0.as_str(), detail);
        }
    }
}

/// Returns, for each resource, the largest amount that the pod's containers need at the same time.
/// `pick` selects their requests or their limits. The result is written in the units that the
/// containers use.
fn peak_container_usage(
    spec: &PodSpec,
    pick: fn(&ResourceRequirements) -> &Option<ResourceList>,
) -> ResourceList {
    // Pair each container with a flag. The flag says whether the container keeps running after the
    // next container has started.
    let init_containers = list(&spec.init_containers)
        .iter()
        .map(|container| (container, text(&container.restart_policy) == "Always"));
    let regular_containers = spec.containers.iter().map(|container| (container, true));
    // For each resource, track the sum of the containers that keep running, and the peak so far.
    let mut amounts = BTreeMap::<&String, (Amount, Amount)>::new();
    for (container, keeps_running) in init_containers.chain(regular_containers) {
        for (name, quantity) in container.resources.iter().flat_map(pick).flatten() {
            let (running, peak) = amounts.entry(name).or_default();
            let with_this_container = *running + quantity.0.parse().unwrap_or_default();
            *peak = with_this_container.max(*peak);
            if keeps_running {
                *running = with_this_container;
            }
        }
    }
    amounts
        .into_iter()
        .map(|(name, (_, peak))| (name.clone(), Quantity(peak.to_string())))
        .collect()
}
