//! Limits on what a pod leaves on the node's disk: `sizeLimit` of an emptyDir and
//! limits of `ephemeral-storage`. Pure.

use k8s_openapi::api::core::v1::{Container, Pod, Volume};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use skiff_api::pod::{is_evictable, is_sidecar, parse_quantity, spec};

const STORAGE: &str = "ephemeral-storage";

/// Whether a volume is an emptyDir on the node's disk.
pub fn is_on_disk(volume: &Volume) -> bool {
    volume.empty_dir.as_ref().is_some_and(|empty| empty.medium.as_deref().is_none_or(str::is_empty))
}

/// Whether the pod may be evicted for its use of the disk.
pub fn has_disk_limits(pod: &Pod) -> bool {
    is_evictable(pod)
        && (limited_volumes(pod).next().is_some()
            || containers(pod).any(|one| container_limit(one).is_some()))
}

/// A limit in bytes; `None` for zero, which is no limit.
pub fn limit_bytes(limit: &Quantity) -> Option<u64> {
    parse_quantity(limit)
        .and_then(|limit| u64::try_from(limit.bytes()).ok())
        .filter(|bytes| *bytes > 0)
}

/// Volumes on the disk that have a limit.
pub fn limited_volumes(pod: &Pod) -> impl Iterator<Item = (&Volume, &Quantity)> {
    let volumes = spec(pod).volumes.iter().flatten().filter(|volume| is_on_disk(volume));
    volumes.filter_map(|volume| {
        let limit = volume.empty_dir.as_ref()?.size_limit.as_ref()?;
        limit_bytes(limit).map(|_| (volume, limit))
    })
}

/// Init and main containers.
pub fn containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    spec(pod).init_containers.iter().flatten().chain(&spec(pod).containers)
}

/// The container's own limit of `ephemeral-storage`.
pub fn container_limit(container: &Container) -> Option<&Quantity> {
    let limits = container.resources.as_ref()?.limits.as_ref()?;
    limits.get(STORAGE).filter(|limit| limit_bytes(limit).is_some())
}

/// Limit of the pod as a whole in bytes: the sum of the limits of containers that run
/// together, at its largest. As in the kubelet, containers
/// without a limit add nothing to the sum, but their use counts.
pub fn pod_limit(pod: &Pod) -> Option<u64> {
    let limit = |one: &Container| container_limit(one).and_then(limit_bytes).unwrap_or(0);
    let mut sidecars = 0_u64;
    let mut largest = 0;
    for init in spec(pod).init_containers.iter().flatten() {
        let together = sidecars.saturating_add(limit(init));
        largest = together.max(largest);
        if is_sidecar(init) {
            sidecars = together;
        }
    }
    let main = spec(pod).containers.iter().map(limit).fold(sidecars, u64::saturating_add);
    Some(main.max(largest)).filter(|limit| *limit > 0)
}
