//! Node admission: rejects the pods that this node cannot run. Apart from allocating devices, the
//! functions here have no side effects.
//!
//! A rejected pod gets the phase `Failed`, with a reason and a message in its status. The pod's
//! controller then creates another pod. Only new pods are checked ([`is_new`]), so a running pod is
//! never rejected.
//!
//! [`check_machine_can_run_pod`] checks the features of the machine. [`fit`] checks the Node object and the free
//! resources. [`preempt`] selects the pods to evict for a critical pod.
//! [`super::context::Context::admit`] runs all checks.

pub(crate) mod fit;
pub(crate) mod preempt;
mod sysctls;

pub(crate) use sysctls::sysctl_name;
pub use sysctls::{InvalidSysctlPattern, sysctl_pattern};

use k8s_openapi::api::core::v1::{Pod, Toleration};
use skiff_api::pod::confinement::needs_app_armor;
use skiff_api::pod::{is_critical, spec};
use skiff_api::reasons;

use super::model::{EVICTED, Refusal};
use super::resources::qos_class;
use crate::devices::{Devices, Refused};
use crate::node::Pressures;
use crate::runtime::{Container, labels};

/// Whether the pod is new on this node: it is still pending, is not terminating, and has no
/// sandbox. `containers` are the pod's existing containers on this node.
pub(crate) fn is_new(pod: &Pod, containers: &[Container]) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    let is_pending = phase.is_none_or(|phase| phase == "Pending");
    let is_terminating = pod.metadata.deletion_timestamp.is_some();
    let has_sandbox =
        containers.iter().any(|container| container.label(labels::CONTAINER) == labels::SANDBOX);
    is_pending && !is_terminating && !has_sandbox
}

/// Whether this node's agent has already admitted the pod, possibly before a restart. The pod's
/// `startTime` shows this, because only agents set that field.
pub(crate) fn was_taken(pod: &Pod) -> bool {
    pod.status.as_ref().is_some_and(|status| status.start_time.is_some())
}

/// Tries to allocate the devices, such as GPUs, that the pod requests. Returns `None` if that
/// succeeds, or will succeed when terminating pods have stopped. If the pod would have to run
/// without its devices, returns the reason for rejecting it.
pub(crate) fn without_devices(devices: &Devices, pod: &Pod) -> Option<Refusal> {
    match devices.allocate(pod) {
        // `NotYet` means that other pods are about to release the devices. The pod is admitted, and
        // its containers wait for the devices.
        Ok(()) | Err(Refused::NotYet) => None,
        Err(Refused::Short(shortage)) => {
            Some(Refusal::new("UnexpectedAdmissionError", shortage.to_string()))
        }
    }
}

/// The message for a container that has an AppArmor profile, on a node without AppArmor.
pub(crate) const NO_APP_ARMOR: &str =
    "Cannot enforce AppArmor: AppArmor is not enabled on the host";

/// The label that specifies which operating system a pod needs.
const OS_LABEL: &str = "kubernetes.io/os";

/// The parts of the machine's state that affect the admission of a pod.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Host {
    /// Whether the kernel enforces AppArmor profiles.
    pub app_armor: bool,
    /// Tells which resources, such as memory or disk space, the node is short of.
    pub pressures: Pressures,
    /// Whether the machine is shutting down.
    pub shutting_down: bool,
}

/// Returns the reason why this node must refuse to run `pod`, or `None` if the pod may run. Checks
/// the machine's state, such as resource pressure, and its features, such as AppArmor.
/// `unsafe_sysctls` are the sysctls that the node allows in addition to the safe ones.
pub(crate) fn check_machine_can_run_pod(
    pod: &Pod,
    host: &Host,
    unsafe_sysctls: &[String],
) -> Option<Refusal> {
    let spec = spec(pod);
    if host.shutting_down {
        let message = "Pod was rejected as the node is shutting down.";
        return Some(Refusal::new(reasons::NODE_SHUTDOWN, message));
    }
    let conditions = host.pressures.conditions();
    if !conditions.is_empty() && !is_critical(pod) && !is_admitted_under_pressure(pod, &conditions)
    {
        let message = format!("The node had condition: [{}]. ", conditions.join(" "));
        return Some(Refusal::new(EVICTED, message));
    }
    let os_label = pod.metadata.labels.as_ref().and_then(|labels| labels.get(OS_LABEL));
    if os_label.is_some_and(|os| os != "linux") {
        let message =
            format!("Failed to admit pod as the `{OS_LABEL}` label doesn't match node label");
        return Some(Refusal::new("PodOSSelectorNodeLabelDoesNotMatch", message));
    }
    if spec.os.as_ref().is_some_and(|os| os.name != "linux") {
        let message = "Failed to admit pod as the OS field doesn't match node OS";
        return Some(Refusal::new("PodOSNotSupported", message));
    }
    if let Some(message) = sysctls::forbidden_sysctl_message(spec, unsafe_sysctls) {
        return Some(Refusal::new(reasons::SYSCTL_FORBIDDEN, message));
    }
    let mut containers = spec.init_containers.iter().flatten().chain(&spec.containers);
    if !host.app_armor && containers.any(|container| needs_app_armor(pod, container)) {
        return Some(Refusal::new("AppArmor", NO_APP_ARMOR));
    }
    None
}

/// Whether the pod is admitted although the node has these pressure conditions. This is possible
/// only if `MemoryPressure` is the only condition. The pod must then have a QoS class above
/// `BestEffort`, or tolerate the taint for memory pressure.
fn is_admitted_under_pressure(pod: &Pod, conditions: &[&str]) -> bool {
    if conditions != ["MemoryPressure"] {
        return false;
    }
    if qos_class(spec(pod)) != "BestEffort" {
        return true;
    }
    spec(pod).tolerations.iter().flatten().any(tolerates_memory_pressure)
}

/// Whether the toleration matches the taint `node.kubernetes.io/memory-pressure:NoSchedule`.
fn tolerates_memory_pressure(toleration: &Toleration) -> bool {
    // An empty key matches all keys, and an empty effect matches all effects.
    let key = toleration.key.as_deref().unwrap_or_default();
    let effect = toleration.effect.as_deref().unwrap_or_default();
    let key_matches = matches!(key, "" | "node.kubernetes.io/memory-pressure");
    let effect_matches = matches!(effect, "" | "NoSchedule");

    // The taint has no value. So the toleration must accept any value, or expect an empty one.
    let accepts_any_value = toleration.operator.as_deref() == Some("Exists");
    let expects_empty_value =
        !key.is_empty() && toleration.value.as_deref().is_none_or(str::is_empty);

    key_matches && effect_matches && (accepts_any_value || expects_empty_value)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::testing::{at, pod, sandbox};
    use super::*;

    #[test]
    fn unsupported_features_are_refused() {
        let sysctl = |name: &str| json!({"sysctls": [{"name": name, "value": "1"}]});
        let armor = |kind: &str| json!({"appArmorProfile": {"type": kind}});
        let cases = [
            (json!({}), None),
            (json!({"os": {"name": "linux"}}), None),
            (
                json!({"os": {"name": "windows"}}),
                Some((
                    "PodOSNotSupported",
                    "Failed to admit pod as the OS field doesn't match node OS",
                )),
            ),
            (json!({"securityContext": sysctl("kernel.shm_rmid_forced")}), None),
            (json!({"securityContext": sysctl("net/ipv4/tcp_syncookies")}), None),
            (
                json!({"securityContext": sysctl("kernel.msgmax")}),
                Some(("SysctlForbidden", "forbidden sysctl: \"kernel.msgmax\" not allowlisted")),
            ),
            (
                json!({"hostNetwork": true, "securityContext": sysctl("net.ipv4.tcp_syncookies")}),
                Some((
                    "SysctlForbidden",
                    "forbidden sysctl: \"net.ipv4.tcp_syncookies\" not allowed with host net \
                     enabled",
                )),
            ),
            (
                json!({"hostIPC": true, "securityContext": sysctl("kernel.shm_rmid_forced")}),
                Some((
                    "SysctlForbidden",
                    "forbidden sysctl: \"kernel.shm_rmid_forced\" not allowed with host ipc \
                     enabled",
                )),
            ),
            (json!({"securityContext": armor("Unconfined")}), None),
            (
                json!({"containers": [{"name": "a", "securityContext": armor("RuntimeDefault")}]}),
                Some(("AppArmor", "Cannot enforce AppArmor: AppArmor is not enabled on the host")),
            ),
        ];
        for (mut spec, expected) in cases {
            if spec.get("containers").is_none() {
                spec["containers"] = json!([]);
            }
            let result = check_machine_can_run_pod(&pod(spec.clone()), &Host::default(), &[]);
            let actual =
                result.as_ref().map(|refusal| (refusal.reason.as_ref(), refusal.message.as_str()));
            assert_eq!(actual, expected, "{spec}");
        }
        let armored =
            pod(json!({"containers": [{"name": "a"}], "securityContext": armor("RuntimeDefault")}));
        assert_eq!(
            check_machine_can_run_pod(&armored, &Host { app_armor: true, ..Host::default() }, &[]),
            None
        );
    }

    #[test]
    fn an_app_armor_annotation_needs_app_armor_too() {
        for (profile, is_refused) in [("localhost/deny-write", true), ("unconfined", false)] {
            let mut pod = pod(json!({"containers": [{"name": "a"}]}));
            let key = "container.apparmor.security.beta.kubernetes.io/a";
            pod.metadata.annotations = Some([(key.to_owned(), profile.to_owned())].into());
            assert_eq!(
                check_machine_can_run_pod(&pod, &Host::default(), &[]).is_some(),
                is_refused,
                "{profile}"
            );
        }
    }

    #[test]
    fn pods_for_other_operating_systems_are_refused() {
        for (os, refused) in [("linux", false), ("windows", true)] {
            let mut pod = pod(json!({"containers": []}));
            pod.metadata.labels = Some([(OS_LABEL.to_owned(), os.to_owned())].into());
            let reason = check_machine_can_run_pod(&pod, &Host::default(), &[])
                .map(|refusal| refusal.reason);
            let expected = refused.then_some("PodOSSelectorNodeLabelDoesNotMatch".into());
            assert_eq!(reason, expected, "{os}");
        }
    }

    #[test]
    fn running_pods_skip_admission() {
        let fresh = pod(json!({"containers": []}));
        let with_status = |status: serde_json::Value| Pod {
            status: Some(serde_json::from_value(status).unwrap()),
            ..fresh.clone()
        };
        let mut terminating = fresh.clone();
        terminating.metadata.deletion_timestamp =
            Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(at(9)));
        let cases = [
            ("it is new", fresh.clone(), vec![], true),
            ("the API says that it waits", with_status(json!({"phase": "Pending"})), vec![], true),
            ("it ran", with_status(json!({"phase": "Running"})), vec![], false),
            ("it has ended", with_status(json!({"phase": "Failed"})), vec![], false),
            ("it is to go", terminating, vec![], false),
            ("it has a sandbox", fresh, vec![sandbox(0, false)], false),
        ];
        for (name, pod, containers, expected) in cases {
            assert_eq!(is_new(&pod, &containers), expected, "{name}");
        }
    }

    #[test]
    fn under_pressure_only_tolerating_pods_are_admitted() {
        let memory = Pressures { memory: true, ..Pressures::default() };
        let both = Pressures { disk: true, ..memory };
        let plain = || json!({"containers": [{"name": "a"}]});
        let with_request =
            || json!({"containers": [{"name": "a", "resources": {"requests": {"cpu": "1m"}}}]});
        let tolerates = |key: &str| json!({"containers": [], "tolerations": [{"key": key, "operator": "Exists"}]});
        let critical = || json!({"containers": [], "priority": 2_000_000_000});
        let cases = [
            ("nothing is short", plain(), Pressures::default(), None),
            ("memory", plain(), memory, Some("The node had condition: [MemoryPressure]. ")),
            ("it has asked for something", with_request(), memory, None),
            ("it tolerates", tolerates("node.kubernetes.io/memory-pressure"), memory, None),
            (
                "it tolerates something else",
                tolerates("node.kubernetes.io/disk-pressure"),
                memory,
                Some("The node had condition: [MemoryPressure]. "),
            ),
            (
                "disk too",
                with_request(),
                both,
                Some("The node had condition: [MemoryPressure DiskPressure]. "),
            ),
            ("critical", critical(), both, None),
        ];
        for (name, spec, pressures, expected) in cases {
            let result =
                check_machine_can_run_pod(&pod(spec), &Host { pressures, ..Host::default() }, &[]);
            assert_eq!(result.as_ref().map(|refusal| refusal.message.as_str()), expected, "{name}");
            assert!(result.is_none_or(|refusal| refusal.reason == "Evicted"));
        }
    }
}
