//! Reads the limits on a pod's use of the node's disk. These are the `sizeLimit` of `emptyDir`
//! volumes, and the containers' limits for `ephemeral-storage`. The functions here have no side
//! effects.

use k8s_openapi::api::core::v1::{Container, Pod, Volume};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use skiff_api::pod::{is_evictable, is_sidecar, parse_quantity, spec};

const EPHEMERAL_STORAGE: &str = "ephemeral-storage";

/// Whether the volume is an `emptyDir` that is stored on the node's disk, not in memory.
pub(crate) fn is_on_disk(volume: &Volume) -> bool {
    let Some(empty_dir) = &volume.empty_dir else { return false };
    // A missing or empty `medium` means the node's disk.
    empty_dir.medium.as_deref().is_none_or(str::is_empty)
}

/// Returns whether the agent must monitor the pod's disk usage. That is the case if the pod can be
/// evicted and has a disk limit. A disk limit is an `ephemeral-storage` limit, or the `sizeLimit`
/// of an `emptyDir` on disk.
pub(crate) fn has_disk_limits(pod: &Pod) -> bool {
    if !is_evictable(pod) {
        return false;
    }
    let has_limited_volume = limited_volumes(pod).next().is_some();
    has_limited_volume || containers(pod).any(|container| container_limit(container).is_some())
}

/// Converts a limit to bytes. Returns `None` if the limit is invalid or zero, because zero means
/// that there is no limit.
pub(crate) fn limit_bytes(limit: &Quantity) -> Option<u64> {
    let quantity = parse_quantity(limit)?;
    let bytes = u64::try_from(quantity.bytes()).ok()?;
    (bytes > 0).then_some(bytes)
}

/// Returns each `emptyDir` volume on the node's disk that has a `sizeLimit`, together with that
/// limit.
pub(crate) fn limited_volumes(pod: &Pod) -> impl Iterator<Item = (&Volume, &Quantity)> {
    let volumes = spec(pod).volumes.iter().flatten().filter(|volume| is_on_disk(volume));
    volumes.filter_map(|volume| {
        let limit = volume.empty_dir.as_ref()?.size_limit.as_ref()?;
        limit_bytes(limit).map(|_| (volume, limit))
    })
}

/// Returns the pod's init containers, followed by its main containers.
pub(crate) fn containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    spec(pod).init_containers.iter().flatten().chain(&spec(pod).containers)
}

/// Returns the container's limit for `ephemeral-storage`, or `None` if it has no such limit.
pub(crate) fn container_limit(container: &Container) -> Option<&Quantity> {
    let limits = container.resources.as_ref()?.limits.as_ref()?;
    limits.get(EPHEMERAL_STORAGE).filter(|limit| limit_bytes(limit).is_some())
}

/// Returns the `ephemeral-storage` limit of the whole pod in bytes, or `None` if no container has
/// such a limit.
///
/// Add up the limits of the containers that run at the same time. The largest such sum is the pod's
/// limit. As in the kubelet, a container without a limit adds nothing to the sum, but its disk
/// usage still counts.
pub(crate) fn pod_limit(pod: &Pod) -> Option<u64> {
    let limit_of =
        |container: &Container| container_limit(container).and_then(limit_bytes).unwrap_or(0);

    // Each init container runs together with the sidecars that were started before it.
    let mut sidecars_total = 0_u64;
    let mut peak_during_init = 0;
    for init_container in spec(pod).init_containers.iter().flatten() {
        let running_total = sidecars_total.saturating_add(limit_of(init_container));
        peak_during_init = running_total.max(peak_during_init);
        if is_sidecar(init_container) {
            sidecars_total = running_total;
        }
    }

    // The main containers run together with all sidecars.
    let main_limits = spec(pod).containers.iter().map(limit_of);
    let total_after_init = main_limits.fold(sidecars_total, u64::saturating_add);

    let peak = total_after_init.max(peak_during_init);
    (peak > 0).then_some(peak)
}
