//! Chooses the SELinux level of a pod's containers and files. Pure.
//!
//! Docker would pick a random level for each sandbox, and for each container with a label
//! option. A level from the pod's UID lets its containers share `/dev/shm` and volumes, and
//! keeps their files readable after a reboot.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{Pod, SELinuxOptions};
use sha2::{Digest, Sha256};
use skiff_api::pod::{all_containers, spec, uid};

use crate::runtime::ContainerSpec;

/// The level of files that every container may use.
pub(crate) const SHARED: &str = "s0";

/// Gives a sandbox or container its pod's level, unless it has its own.
pub(crate) fn assign(pod: &Pod, container: &mut ContainerSpec) {
    let has = |prefix: &str| container.security_opt.iter().any(|one| one.starts_with(prefix));
    // Docker leaves these unconfined, but only without a label option.
    let needs_host = container.privileged || container.ipc == "host" || container.pid == "host";
    if !has("label=level:") && (has("label=") || !needs_host) {
        container.security_opt.push(format!("label=level:{}", of_pod(pod)));
    }
}

/// The level of the pod's files: its own, if all its containers have that.
pub(crate) fn of_files(pod: &Pod) -> String {
    let level = of_pod(pod);
    let differs = all_containers(pod).iter().any(|one| {
        let own = one.security_context.as_ref().and_then(|own| asked(&own.se_linux_options));
        own.is_some_and(|own| own != level)
    });
    if differs { SHARED.to_owned() } else { level }
}

/// The `paths` that belong to the pod alone. A `subPath` may be part of a `hostPath`; other
/// ones get their label with their volume.
pub(crate) fn own_files(pod_dir: &Path, paths: impl Iterator<Item = PathBuf>) -> BTreeSet<PathBuf> {
    let parts = pod_dir.join("subpaths");
    paths.filter(|path| path.starts_with(pod_dir) && !path.starts_with(&parts)).collect()
}

fn of_pod(pod: &Pod) -> String {
    let context = spec(pod).security_context.as_ref();
    context.and_then(|context| asked(&context.se_linux_options)).unwrap_or_else(|| {
        // Two different categories. Docker reserves the last two of the 1,024.
        let hash = Sha256::digest(uid(pod));
        let first = u16::from_be_bytes([hash[0], hash[1]]) % 1022;
        let second = (first + 1 + u16::from_be_bytes([hash[2], hash[3]]) % 1021) % 1022;
        format!("s0:c{},c{}", first.min(second), first.max(second))
    })
}

fn asked(options: &Option<SELinuxOptions>) -> Option<String> {
    options.as_ref()?.level.clone().filter(|level| !level.is_empty())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(uid: &str, of_pod: &str, of_container: &str) -> Pod {
        let context = |level| json!({"seLinuxOptions": {"level": level}});
        crate::pod::testing::typed(json!({"metadata": {"uid": uid}, "spec": {
            "securityContext": context(of_pod),
            "containers": [{"name": "a", "securityContext": context(of_container)}]}}))
    }

    #[test]
    fn files_have_a_level_that_all_containers_may_use() {
        // Running pods depend on this value after an upgrade.
        assert_eq!(of_files(&pod("u", "", "")), "s0:c4,c975");
        assert_ne!(of_files(&pod("v", "", "")), of_files(&pod("u", "", "")));
        assert_eq!(of_files(&pod("u", "s0:c1,c2", "s0:c1,c2")), "s0:c1,c2");
        assert_eq!(of_files(&pod("u", "s0:c1,c2", "s0:c3,c4")), SHARED);
    }

    #[test]
    fn confined_containers_share_the_pods_level() {
        for (ipc, options, expected) in [
            ("shareable", "", "label=level:s0:c1"),
            ("container:s", "label=level:s0:c2", "label=level:s0:c2"),
            ("host", "", ""),
            ("host", "label=type:a_t", "label=type:a_t label=level:s0:c1"),
        ] {
            let security_opt = options.split_whitespace().map(str::to_owned).collect();
            let mut made = ContainerSpec { ipc: ipc.into(), security_opt, ..Default::default() };
            assign(&pod("u", "s0:c1", ""), &mut made);
            assert_eq!(made.security_opt.join(" "), expected);
        }
    }

    #[test]
    fn host_paths_are_not_the_pods_own() {
        let paths =
            ["/p/etc-hosts", "/p/volumes/v", "/p/subpaths/host/a/0", "/srv"].map(PathBuf::from);
        let own = own_files(Path::new("/p"), paths.iter().cloned());
        assert_eq!(Vec::from_iter(own), paths[..2]);
    }
}
