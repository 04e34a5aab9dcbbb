//! Assigns devices to the containers of a pod. Pure.
//!
//! The pod as a whole gets no more devices than the scheduler counted for it: later
//! containers reuse those of an init container, while a sidecar keeps its own.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Pod};
use serde::{Deserialize, Serialize};
use skiff_api::pod::{is_sidecar, parse_quantity, spec};

/// Devices of a pod: ids by resource, by container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Allocation(BTreeMap<String, BTreeMap<String, Vec<String>>>);

impl Allocation {
    /// Whether no container has a device.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The devices of one container.
    pub fn of(&self, container: &str) -> Option<&BTreeMap<String, Vec<String>>> {
        self.0.get(container)
    }

    /// Ids of the devices of one resource, possibly with duplicates.
    pub(super) fn ids_of(&self, resource: &str) -> Vec<String> {
        self.0
            .values()
            .filter_map(|by_resource| by_resource.get(resource))
            .flatten()
            .cloned()
            .collect()
    }

    /// Ids of all devices, possibly with duplicates.
    pub fn ids(&self) -> impl Iterator<Item = &str> {
        self.0.values().flat_map(BTreeMap::values).flatten().map(String::as_str)
    }
}

/// Too few free devices.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "Allocate failed due to requested number of devices unavailable for {resource}. Requested: {asked}, Available: {free}, which is unexpected"
)]
pub struct Short {
    /// The resource's name.
    pub resource: String,
    /// Number of devices that a container requests.
    pub asked: usize,
    /// Number of devices available to it.
    pub free: usize,
}

/// Assigns devices from `free`, by resource. Resources that are not in `free` are
/// ignored.
pub fn allocate(pod: &Pod, mut free: BTreeMap<String, Vec<String>>) -> Result<Allocation, Short> {
    let mut allocation = Allocation::default();
    // Devices of ended init containers.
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

/// Numbers of devices that a container requests. For devices, requests equal limits.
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
