//! Chooses the devices for the containers of a pod, without any I/O.
//!
//! The pod as a whole must not get more devices than the scheduler counted for it. Therefore later
//! containers reuse the devices of an init container. A sidecar keeps running, so its devices are
//! not reused.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Pod};
use serde::{Deserialize, Serialize};
use skiff_api::pod::{is_sidecar, parse_quantity, spec};

/// The devices of a pod. The outer map has an entry for each container, and the inner map lists the
/// device IDs for each resource.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Allocation(BTreeMap<String, BTreeMap<String, Vec<String>>>);

impl Allocation {
    /// Returns true if no container of the pod has a device.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the IDs of the devices that are assigned to `container`, by resource name. Returns
    /// `None` if the container has no devices.
    pub(crate) fn of(&self, container: &str) -> Option<&BTreeMap<String, Vec<String>>> {
        self.0.get(container)
    }

    /// Returns the IDs of the pod's devices of one resource. An ID appears several times if several
    /// containers use the device.
    pub(super) fn ids_of(&self, resource: &str) -> Vec<String> {
        self.0
            .values()
            .filter_map(|by_resource| by_resource.get(resource))
            .flatten()
            .cloned()
            .collect()
    }

    /// Returns the IDs of all of the pod's devices. An ID appears several times if several
    /// containers use the device.
    pub(crate) fn ids(&self) -> impl Iterator<Item = &str> {
        self.0.values().flat_map(BTreeMap::values).flatten().map(String::as_str)
    }
}

/// The error for a container that requests more devices than are free.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "Allocate failed due to requested number of devices unavailable for {resource}. Requested: \
     {asked}, Available: {free}, which is unexpected"
)]
pub(crate) struct Short {
    /// The resource's name.
    pub resource: String,
    /// Number of devices that a container requests.
    pub asked: usize,
    /// The number of devices that are available to the container.
    pub free: usize,
}

/// Chooses devices for each container of the pod. `free` lists the IDs of the free devices for each
/// resource. Requests for resources that are not in `free` are ignored.
pub(crate) fn allocate(
    pod: &Pod,
    mut free: BTreeMap<String, Vec<String>>,
) -> Result<Allocation, Short> {
    let mut allocation = Allocation::default();
    // The devices of init containers, which later containers can reuse.
    let mut reusable: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let spec = spec(pod);
    let inits = spec.init_containers.iter().flatten().map(|init| (init, !is_sidecar(init)));
    for (container, exits_before_next) in
        inits.chain(spec.containers.iter().map(|container| (container, false)))
    {
        for (resource, requested) in requested_device_counts(container) {
            let Some(free) = free.get_mut(&resource) else { continue };
            let reusable = reusable.entry(resource.clone()).or_default();
            if requested > reusable.len() + free.len() {
                return Err(Short {
                    resource,
                    asked: requested,
                    free: reusable.len() + free.len(),
                });
            }
            let mut given: Vec<String> = reusable.drain(..requested.min(reusable.len())).collect();
            given.extend(free.drain(..requested - given.len()));
            if exits_before_next {
                reusable.splice(0..0, given.iter().cloned());
            }
            allocation.0.entry(container.name.clone()).or_default().insert(resource, given);
        }
    }
    Ok(allocation)
}

/// Returns the name and the requested number of each extended resource of a container. For these
/// resources, the request always equals the limit.
pub(super) fn requested_device_counts(
    container: &Container,
) -> impl Iterator<Item = (String, usize)> {
    let limits = container.resources.as_ref().and_then(|resources| resources.limits.as_ref());
    limits.into_iter().flatten().filter_map(|(name, amount)| {
        let count = usize::try_from(parse_quantity(amount)?.units()).ok()?;
        (name.contains('/') && count > 0).then(|| (name.clone(), count))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::pod::testing::pod;

    fn gpu_container(name: &str, count: u32) -> Value {
        json!({"name": name, "resources": {"limits": {"amd.com/gpu": count.to_string(), "cpu": "1"}}})
    }

    fn sidecar(name: &str, count: u32) -> Value {
        let mut container = gpu_container(name, count);
        container["restartPolicy"] = json!("Always");
        container
    }

    #[test]
    fn concurrent_containers_share_no_device() {
        let cases = [
            (
                "beside each other",
                json!({"containers": [gpu_container("a", 1), gpu_container("b", 2)]}),
                Ok(vec![("a", vec!["0"]), ("b", vec!["1", "2"])]),
            ),
            (
                "one after the other",
                json!({"initContainers": [gpu_container("i", 3), gpu_container("j", 1)], "containers": [gpu_container("a", 2), gpu_container("b", 1)]}),
                Ok(vec![
                    ("a", vec!["0", "1"]),
                    ("b", vec!["2"]),
                    ("i", vec!["0", "1", "2"]),
                    ("j", vec!["0"]),
                ]),
            ),
            (
                "a sidecar keeps what it has",
                json!({"initContainers": [sidecar("s", 1), gpu_container("i", 2)], "containers": [gpu_container("a", 2)]}),
                Ok(vec![("a", vec!["1", "2"]), ("i", vec!["1", "2"]), ("s", vec!["0"])]),
            ),
            (
                "too many",
                json!({"containers": [gpu_container("a", 2), gpu_container("b", 2)]}),
                Err((2, 1)),
            ),
            ("none", json!({"containers": [{"name": "a"}]}), Ok(vec![])),
        ];
        for (name, spec, expected) in cases {
            let free = ["0", "1", "2"].map(str::to_owned).to_vec();
            let found = allocate(&pod(spec), [("amd.com/gpu".to_owned(), free)].into());
            let found = found.as_ref().map_err(|short| (short.asked, short.free)).map(|found| {
                let ids = |all: &BTreeMap<String, Vec<String>>| all["amd.com/gpu"].clone();
                found.0.iter().map(|(name, all)| (name.as_str(), ids(all))).collect::<Vec<_>>()
            });
            let expected = expected.map(|all| {
                let owned = |ids: Vec<&str>| ids.into_iter().map(str::to_owned).collect();
                all.into_iter().map(|(name, ids)| (name, owned(ids))).collect::<Vec<(_, Vec<_>)>>()
            });
            assert_eq!(found, expected, "{name}");
        }
    }

    #[test]
    fn other_resources_are_ignored() {
        let asks = pod(json!({"containers": [gpu_container("a", 7)]}));
        assert!(allocate(&asks, BTreeMap::new()).unwrap().is_empty());
    }
}
