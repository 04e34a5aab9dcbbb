//! Detects pods that exceed their disk limits. These are the `sizeLimit` of an `emptyDir` volume
//! and the limits for `ephemeral-storage`. This module does no I/O.
//!
//! Nothing stops a pod from writing more than its limit. Instead, the pod is evicted when a
//! measurement shows that it exceeds the limit. Volumes in memory are not checked, because the
//! kernel limits their size.

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use skiff_api::messages::{EMPTY_DIR, EXCEEDED_ITS, EXCEEDS_THE};

use super::rank::PodUse;
use crate::pod::disk_limits::{container_limit, limit_bytes, limited_volumes, pod_limit};

/// Returns the kubelet's eviction message for the first disk limit that the pod exceeds. Returns
/// `None` if the pod is within all limits.
pub(crate) fn exceeded(pod: &Pod, used: &PodUse) -> Option<String> {
    for (volume, limit) in limited_volumes(pod) {
        if exceeds_limit(used.volumes.get(&volume.name).copied(), limit) {
            let name = &volume.name;
            return Some(format!(
                "Usage of {EMPTY_DIR} volume {name:?} {EXCEEDS_THE} limit {:?}. ",
                limit.0
            ));
        }
    }
    if let Some(limit) = pod_limit(pod)
        && used.total() > limit
    {
        let limit = super::rank::format_bytes(limit);
        return Some(format!(
            "Pod ephemeral local storage usage {EXCEEDS_THE} total limit of containers {limit}. "
        ));
    }
    skiff_api::pod::spec(pod).containers.iter().find_map(|container| {
        let limit = container_limit(container)?;
        let used = used.containers.get(&container.name).copied();
        exceeds_limit(used, limit).then(|| {
            let name = &container.name;
            format!("Container {name} {EXCEEDED_ITS} local ephemeral storage limit {:?}. ", limit.0)
        })
    })
}

fn exceeds_limit(used: Option<u64>, limit: &Quantity) -> bool {
    used.is_some_and(|used| limit_bytes(limit).is_some_and(|limit| used > limit))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::pod::disk_limits::has_disk_limits;
    use crate::pod::testing::pod;

    fn usage_in_mib(containers: &[(&str, u64)], volumes: &[(&str, u64)]) -> PodUse {
        let map = |all: &[(&str, u64)]| {
            all.iter().map(|(name, bytes)| ((*name).to_owned(), *bytes << 20)).collect()
        };
        PodUse { containers: map(containers), volumes: map(volumes), files: 0 }
    }

    fn container_with_disk_limit(name: &str, limit: &str) -> Value {
        json!({"name": name, "resources": {"limits": {"ephemeral-storage": limit}}})
    }

    #[test]
    fn pods_beyond_a_disk_limit_get_the_kubelets_message() {
        let scratch = |medium: &str| json!([{"name": "scratch", "emptyDir": {"medium": medium, "sizeLimit": "10Mi"}}]);
        let volume = || json!({"containers": [{"name": "a"}], "volumes": scratch("")});
        let two = || json!({"containers": [container_with_disk_limit("a", "10Mi"), container_with_disk_limit("b", "20Mi")]});
        let some =
            || json!({"containers": [container_with_disk_limit("a", "10Mi"), {"name": "b"}]});
        let free = || json!({"containers": [{"name": "a"}]});
        let memory = || json!({"containers": [{"name": "a"}], "volumes": scratch("Memory")});
        let mut sidecar = container_with_disk_limit("s", "10Mi");
        sidecar["restartPolicy"] = json!("Always");
        let inits = json!({"initContainers": [sidecar, container_with_disk_limit("i", "10Mi")], "containers": []});
        let cases = [
            ("beside a sidecar", inits, usage_in_mib(&[("s", 7), ("i", 11)], &[]), None),
            ("a volume within", volume(), usage_in_mib(&[], &[("scratch", 10)]), None),
            (
                "a volume beyond",
                volume(),
                usage_in_mib(&[], &[("scratch", 11)]),
                Some("Usage of EmptyDir volume \"scratch\" exceeds the limit \"10Mi\". "),
            ),
            ("a volume in memory", memory(), usage_in_mib(&[], &[("scratch", 11)]), None),
            ("all within", two(), usage_in_mib(&[("a", 9), ("b", 9)], &[("v", 9)]), None),
            (
                "a container beyond",
                two(),
                usage_in_mib(&[("a", 11)], &[]),
                Some("Container a exceeded its local ephemeral storage limit \"10Mi\". "),
            ),
            (
                "together with volumes beyond",
                two(),
                usage_in_mib(&[("a", 9), ("b", 9)], &[("v", 13)]),
                Some(
                    "Pod ephemeral local storage usage exceeds the total limit of containers \
                     30Mi. ",
                ),
            ),
            (
                "beside one without a limit",
                some(),
                usage_in_mib(&[("a", 5), ("b", 9)], &[]),
                Some(
                    "Pod ephemeral local storage usage exceeds the total limit of containers \
                     10Mi. ",
                ),
            ),
            ("none at all", free(), usage_in_mib(&[("a", 900)], &[]), None),
            ("not measured", two(), PodUse::default(), None),
        ];
        for (name, spec, used, expected) in cases {
            let pod = pod(spec);
            assert_eq!(exceeded(&pod, &used).as_deref(), expected, "{name}");
        }
        let asked = [(volume(), true), (two(), true), (some(), true), (free(), false)];
        for (spec, expected) in asked.into_iter().chain([(memory(), false)]) {
            assert_eq!(has_disk_limits(&pod(spec.clone())), expected, "{spec}");
        }
    }
}
