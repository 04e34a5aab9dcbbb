//! Pod-level resources: their defaults, and their agreement with the containers'.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use super::resources::{ResourceList, compare, is_huge_page};
use crate::field::{Errors, Path, list, or_default, text};
use crate::messages;
use crate::quantity::Quantity as Amount;

pub(super) fn is_set(spec: &PodSpec) -> bool {
    spec.resources.as_ref().is_some_and(|pod| pod.limits.is_some() || pod.requests.is_some())
}

/// Fills in the requests of a pod with limits: the containers' total, or else the limit.
/// Huge pages cannot be overcommitted, so their total becomes the limit.
pub(super) fn default(spec: &mut PodSpec) {
    if !is_set(spec) {
        return;
    }
    let requested = total(spec, |own| &own.requests);
    let limited = total(spec, |own| &own.limits);
    let pod = spec.resources.get_or_insert_default();
    let requests = pod.requests.get_or_insert_default();
    for (name, amount) in limited {
        if is_huge_page(&name) && !requests.contains_key(&name) {
            pod.limits.get_or_insert_default().entry(name).or_insert(amount);
        }
    }
    let Some(limits) = &pod.limits else { return };
    let is_compute = |name: &str| matches!(name, "cpu" | "memory");
    let requested = requested.iter().filter(|(name, _)| is_compute(name));
    let limits = limits.iter().filter(|(name, _)| is_compute(name) || is_huge_page(name));
    for (name, amount) in requested.chain(limits) {
        requests.entry(name.clone()).or_insert_with(|| amount.clone());
    }
}

/// Checks that the containers fit into the pod's resources at `path`.
pub(super) fn validate(errors: &mut Errors, spec: &PodSpec, path: &Path<'_>) {
    let Some(pod) = &spec.resources else { return };
    let exceeded = |of_pod: &Option<ResourceList>, name: &str, amount: &Quantity| {
        let bound = of_pod.as_ref()?.get(name)?;
        (compare(amount, bound) == Some(Ordering::Greater)).then(|| bound.0.clone())
    };
    let mut pages = total(spec, |own| &own.limits);
    pages.retain(|name, _| is_huge_page(name));
    for (field, of_pod, totals) in [
        ("requests", &pod.requests, total(spec, |own| &own.requests)),
        ("limits", &pod.limits, pages),
    ] {
        for (name, sum) in &totals {
            let Some(bound) = exceeded(of_pod, name, sum) else { continue };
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
            let Some(bound) = exceeded(&pod.limits, name, limit) else { continue };
            let detail = messages::above_pod_limit(bound);
            errors.invalid(&path.index(index).key(name).child("limits"), limit.0.as_str(), detail);
        }
    }
}

/// The most that the containers need at one time, in the units that they use.
fn total(spec: &PodSpec, pick: fn(&ResourceRequirements) -> &Option<ResourceList>) -> ResourceList {
    let init =
        list(&spec.init_containers).iter().map(|one| (one, text(&one.restart_policy) == "Always"));
    let mut amounts = BTreeMap::<&String, (Amount, Amount)>::new();
    for (container, stays) in init.chain(spec.containers.iter().map(|one| (one, true))) {
        for (name, quantity) in container.resources.iter().flat_map(pick).flatten() {
            let (running, most) = amounts.entry(name).or_default();
            let now = *running + quantity.0.parse().unwrap_or_default();
            *most = now.max(*most);
            if stays {
                *running = now;
            }
        }
    }
    amounts
        .into_iter()
        .map(|(name, (_, most))| (name.clone(), Quantity(most.to_string())))
        .collect()
}
