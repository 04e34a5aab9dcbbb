//! Chooses the SELinux level of a pod's containers and files. This module does no I/O.
//!
//! Docker would pick a random level for each sandbox, and for each container that has a label
//! option. The agent derives the level from the pod's UID instead. In this way, the pod's
//! containers can share `/dev/shm` and volumes, and their files remain readable after a reboot.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{Pod, SELinuxOptions};
use sha2::{Digest, Sha256};
use skiff_api::pod::{all_containers, spec, uid};

use crate::runtime::ContainerSpec;

/// The SELinux level of files that every container may use.
pub(crate) const SHARED: &str = "s0";

/// The Docker label in which a sandbox records its SELinux level.
pub(crate) const LABEL: &str = "skiff.selinux-level";

/// Gives the pod's SELinux level to its sandbox. This also sets the level of the pod's `/dev/shm`.
pub(crate) fn set_selinux_level_of_sandbox(pod: &Pod, sandbox: &mut ContainerSpec) {
    let level = selinux_level_for_pod(pod);
    sandbox.security_opt.push(format!("label=level:{level}"));
    sandbox.labels.insert(LABEL.into(), level);
}

/// Gives a container the SELinux `level` of its sandbox, unless the container specifies a level
/// itself.
///
/// An empty `level` means that the agent adopted a sandbox with a random level. Docker then passes
/// that level on by itself.
pub(crate) fn inherit_from_sandbox(level: &str, container: &mut ContainerSpec) {
    let has_option =
        |prefix: &str| container.security_opt.iter().any(|option| option.starts_with(prefix));
    // The SELinux level is passed to Docker as a security option `label=level:...`. Docker does not
    // confine a container that uses the host's IPC or PID namespace, unless the container has some
    // `label=` option. So add the level to such a container only if it already has a `label=`
    // option.
    //
    // A privileged container remains unconfined even with a `label=` option. It needs the level,
    // because each start changes the SELinux label of the pod's `/dev/mqueue`.
    let needs_host = container.ipc == "host" || container.pid == "host";
    if !level.is_empty() && !has_option("label=level:") && (has_option("label=") || !needs_host) {
        container.security_opt.push(format!("label=level:{level}"));
    }
}

/// Returns the SELinux level for the pod's files. This is the sandbox's `level` if all of the pod's
/// containers use that level. Otherwise it is `s0`, whose files every container may use.
pub(crate) fn selinux_level_for_pod_files(pod: &Pod, level: &str) -> String {
    let has_other_level = all_containers(pod).iter().any(|container| {
        let context = container.security_context.as_ref();
        let requested =
            context.and_then(|context| requested_selinux_level(&context.se_linux_options));
        requested.is_some_and(|requested| requested != level)
    });
    let file_level = if has_other_level || level.is_empty() { SHARED } else { level };
    file_level.to_owned()
}

/// Returns those `paths` that belong only to this pod, so that the agent may change their SELinux
/// labels.
///
/// `subPath` mounts are left out. If such a mount is part of a `hostPath` volume, its label must
/// not change. If it is part of another volume, it gets its label together with that volume.
pub(crate) fn paths_private_to_pod(
    pod_dir: &Path,
    paths: impl Iterator<Item = PathBuf>,
) -> BTreeSet<PathBuf> {
    let subpaths_dir = pod_dir.join("subpaths");
    paths.filter(|path| path.starts_with(pod_dir) && !path.starts_with(&subpaths_dir)).collect()
}

fn selinux_level_for_pod(pod: &Pod) -> String {
    let context = spec(pod).security_context.as_ref();
    context.and_then(|context| requested_selinux_level(&context.se_linux_options)).unwrap_or_else(
        || {
            // A container's SELinux level contains two categories, which are numbers such as `c12` and
            // `c345`. Derive two different categories from the pod's UID. Use only 1,022 of the 1,024
            // categories, because Docker reserves the last two.
            let hash = Sha256::digest(uid(pod));
            let first = u16::from_be_bytes([hash[0], hash[1]]) % 1022;
            let second = (first + 1 + u16::from_be_bytes([hash[2], hash[3]]) % 1021) % 1022;
            format!("s0:c{},c{}", first.min(second), first.max(second))
        },
    )
}

fn requested_selinux_level(options: &Option<SELinuxOptions>) -> Option<String> {
    options.as_ref()?.level.clone().filter(|level| !level.is_empty())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(uid: &str, of_pod: &str, of_container: &str) -> Pod {
        let context = |level| json!({"seLinuxOptions": {"level": level}});
        crate::pod::testing::from_json(json!({"metadata": {"uid": uid}, "spec": {
            "securityContext": context(of_pod),
            "containers": [{"name": "a", "securityContext": context(of_container)}]}}))
    }

    #[test]
    fn files_have_a_level_that_all_containers_may_use() {
        let of_new = |pod: Pod| {
            let mut sandbox = ContainerSpec { pid: "host".into(), ..Default::default() };
            set_selinux_level_of_sandbox(&pod, &mut sandbox);
            assert_eq!(sandbox.security_opt, [format!("label=level:{}", sandbox.labels[LABEL])]);
            selinux_level_for_pod_files(&pod, &sandbox.labels[LABEL])
        };
        assert_eq!(of_new(pod("u", "", "")), "s0:c4,c975");
        assert_ne!(of_new(pod("v", "", "")), of_new(pod("u", "", "")));
        assert_eq!(of_new(pod("u", "s0:c1,c2", "s0:c1,c2")), "s0:c1,c2");
        assert_eq!(of_new(pod("u", "s0:c1,c2", "s0:c3,c4")), SHARED);
        assert_eq!(selinux_level_for_pod_files(&pod("u", "", ""), ""), SHARED, "adopted");
    }

    #[test]
    fn containers_share_their_sandboxs_level() {
        for (level, ipc, options, expected) in [
            ("s0:c1", "container:s", "", "label=level:s0:c1"),
            ("s0:c1", "container:s", "label=level:s0:c2", "label=level:s0:c2"),
            ("s0:c1", "host", "", ""),
            ("s0:c1", "host", "label=type:a_t", "label=type:a_t label=level:s0:c1"),
            ("", "container:s", "", ""),
        ] {
            for privileged in [false, true] {
                let mut made = ContainerSpec { ipc: ipc.into(), privileged, ..Default::default() };
                made.security_opt.extend(options.split_whitespace().map(str::to_owned));
                inherit_from_sandbox(level, &mut made);
                assert_eq!(made.security_opt.join(" "), expected);
            }
        }
    }

    #[test]
    fn host_paths_are_not_the_pods_own() {
        let paths =
            ["/p/etc-hosts", "/p/volumes/v", "/p/subpaths/host/a/0", "/srv"].map(PathBuf::from);
        let private = paths_private_to_pod(Path::new("/p"), paths.iter().cloned());
        assert_eq!(Vec::from_iter(private), paths[..2]);
    }
}
