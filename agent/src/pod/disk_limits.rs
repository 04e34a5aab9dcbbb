//! Limits on what a pod leaves on the node's disk: `sizeLimit` of an emptyDir and
//! limits of `ephemeral-storage`. Pure.

use k8s_openapi::api::core::v1::{Container, Pod, Volume};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use skiff_api::pod::{is_evictable, is_sidecar, parse_quantity, spec};

const EPHEMERAL_STORAGE: &str = "ephemeral-storage";

/// Whether a volume is an emptyDir on the node's disk.
pub fn is_on_disk(volume: &Volume) -> bool {
    let Some(empty_dir) = &volume.empty_dir else { return false };
    // A missing or empty `medium` means the node's disk.
    empty_dir.medium.as_deref().is_none_or(str::is_empty)
}

/// Whether the pod may be evicted for its use of the disk.
pub fn has_disk_limits(pod: &Pod) -> bool {
    if !is_evictable(pod) {
        return false;
    }
    let has_limited_volume = limited_volumes(pod).next().is_some();
    has_limited_volume || containers(pod).any(|container| container_limit(container).is_some())
}

/// A limit in bytes; `None` for zero, which is no limit.
pub fn limit_bytes(limit: &Quantity) -> Option<u64> {
    let quantity = parse_quantity(limit)?;
    let bytes = u64::try_from(quantity.bytes()).ok()?;
    (bytes > 0).then_some(bytes)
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
    limits.get(EPHEMERAL_STORAGE).filter(|limit| limit_bytes(limit).is_some())
}

/// Limit of the pod as a whole in bytes: the sum of the limits of containers that run
/// together, at its largest. As in the kubelet, containers
/// without a limit add nothing to the sum, but their use counts.
pub fn pod_limit(pod: &Pod) -> Option<u64> {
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
