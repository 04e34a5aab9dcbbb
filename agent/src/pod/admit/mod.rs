//! Node admission: refuses pods that this node cannot run. Pure except for device
//! allocation.
//!
//! A refused pod has failed, with reason and message in its status; its controller
//! creates another one. Only new pods are checked ([`is_new`]); running ones are never
//! refused.
//!
//! [`refusal`] checks features of the machine, [`fit`] the Node object and free
//! resources, and [`preempt`] selects pods to evict for a critical one.
//! [`super::context::Context::admit`] runs all checks.

pub mod fit;
pub mod preempt;
mod sysctls;

pub use sysctls::{sysctl_name, sysctl_pattern};

use std::borrow::Cow;

use k8s_openapi::api::core::v1::{AppArmorProfile, Pod, Toleration};
use skiff_api::pod::{is_critical, spec};
use skiff_api::reasons;

use super::model::EVICTED;
use super::resources::qos_class;
use crate::devices::{Devices, Refused};
use crate::node::Pressures;
use crate::runtime::{Container, labels};

/// Reason for refusing a pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// The reason as Kubernetes spells it.
    pub reason: Cow<'static, str>,
    /// The message.
    pub message: String,
}

impl Refusal {
    /// A refusal with this reason and message.
    pub fn new(reason: impl Into<Cow<'static, str>>, message: impl Into<String>) -> Self {
        Self { reason: reason.into(), message: message.into() }
    }
}

/// Whether the pod is new on this node. `found` are its containers.
pub fn is_new(pod: &Pod, found: &[Container]) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    phase.is_none_or(|phase| phase == "Pending")
        && pod.metadata.deletion_timestamp.is_none()
        && found.iter().all(|one| one.label(labels::CONTAINER) != labels::SANDBOX)
}

/// Whether an agent of this node has admitted the pod: only agents set the start time.
pub fn was_taken(pod: &Pod) -> bool {
    pod.status.as_ref().is_some_and(|status| status.start_time.is_some())
}

/// Allocates the pod's devices. Returns the reason if that is impossible.
pub fn without_devices(devices: &Devices, pod: &Pod) -> Option<Refusal> {
    match devices.allocate(pod) {
        // The containers wait until these devices are released.
        Ok(()) | Err(Refused::NotYet) => None,
        Err(Refused::Short(short)) => {
            Some(Refusal::new("UnexpectedAdmissionError", short.to_string()))
        }
    }
}

/// Label with the operating system that a pod needs.
const OS_LABEL: &str = "kubernetes.io/os";

/// State of the node that admission depends on.
#[derive(Debug, Clone, Copy, Default)]
pub struct Host {
    /// Whether the kernel enforces AppArmor profiles.
    pub app_armor: bool,
    /// Resource pressure.
    pub pressures: Pressures,
    /// Whether the machine is shutting down.
    pub shutting_down: bool,
}

/// The reason why `pod` may not run on this node; `None` if it may.
pub fn refusal(pod: &Pod, host: &Host) -> Option<Refusal> {
    refusal_with(pod, host, &[])
}

/// Like [`refusal`], on a node that allows these unsafe sysctls.
pub(crate) fn refusal_with(pod: &Pod, host: &Host, unsafe_sysctls: &[String]) -> Option<Refusal> {
    let spec = spec(pod);
    if host.shutting_down {
        let message = "Pod was rejected as the node is shutting down.";
        return Some(Refusal::new(reasons::NODE_SHUTDOWN, message));
    }
    let conditions = host.pressures.conditions();
    if !conditions.is_empty() && !is_critical(pod) && !endures(pod, &conditions) {
        let message = format!("The node had condition: [{}]. ", conditions.join(" "));
        return Some(Refusal::new(EVICTED, message));
    }
    let labels = pod.metadata.labels.as_ref();
    if labels.and_then(|labels| labels.get(OS_LABEL)).is_some_and(|os| os != "linux") {
        let message =
            format!("Failed to admit pod as the `{OS_LABEL}` label doesn't match node label");
        return Some(Refusal::new("PodOSSelectorNodeLabelDoesNotMatch", message));
    }
    if spec.os.as_ref().is_some_and(|os| os.name != "linux") {
        let message = "Failed to admit pod as the OS field doesn't match node OS";
        return Some(Refusal::new("PodOSNotSupported", message));
    }
    let context = spec.security_context.as_ref();
    if let Some(message) = sysctls::forbidden(spec, unsafe_sysctls) {
        return Some(Refusal::new(reasons::SYSCTL_FORBIDDEN, message));
    }
    let confines = |profile: Option<&AppArmorProfile>| {
        profile.is_some_and(|profile| profile.type_ != "Unconfined")
    };
    let mut containers = spec.init_containers.iter().flatten().chain(&spec.containers);
    let confined = confines(context.and_then(|context| context.app_armor_profile.as_ref()))
        || containers.any(|container| {
            let own = container.security_context.as_ref();
            confines(own.and_then(|own| own.app_armor_profile.as_ref()))
        });
    if confined && !host.app_armor {
        let message = "Cannot enforce AppArmor: AppArmor is not enabled on the host";
        return Some(Refusal::new("AppArmor", message));
    }
    None
}

/// Whether a pod is admitted despite these conditions: under memory pressure, one that
/// requests memory or tolerates the condition.
fn endures(pod: &Pod, conditions: &[&str]) -> bool {
    let tolerates = |one: &Toleration| {
        let key = one.key.as_deref().unwrap_or_default();
        let effect = one.effect.as_deref().unwrap_or_default();
        matches!(key, "" | "node.kubernetes.io/memory-pressure")
            && matches!(effect, "" | "NoSchedule")
            && (one.operator.as_deref() == Some("Exists")
                || (!key.is_empty() && one.value.as_deref().is_none_or(str::is_empty)))
    };
    conditions == ["MemoryPressure"]
        && (qos_class(spec(pod)) != "BestEffort"
            || spec(pod).tolerations.iter().flatten().any(tolerates))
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
                    "forbidden sysctl: \"net.ipv4.tcp_syncookies\" not allowed with host net enabled",
                )),
            ),
            (
                json!({"hostIPC": true, "securityContext": sysctl("kernel.shm_rmid_forced")}),
                Some((
                    "SysctlForbidden",
                    "forbidden sysctl: \"kernel.shm_rmid_forced\" not allowed with host ipc enabled",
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
            let found = refusal(&pod(spec.clone()), &Host::default());
            let found = found.as_ref().map(|found| (found.reason.as_ref(), found.message.as_str()));
            assert_eq!(found, expected, "{spec}");
        }
        let armored = pod(json!({"containers": [], "securityContext": armor("RuntimeDefault")}));
        assert_eq!(refusal(&armored, &Host { app_armor: true, ..Host::default() }), None);
    }

    #[test]
    fn pods_for_other_operating_systems_are_refused() {
        for (os, refused) in [("linux", false), ("windows", true)] {
            let mut pod = pod(json!({"containers": []}));
            pod.metadata.labels = Some([(OS_LABEL.to_owned(), os.to_owned())].into());
            let found = refusal(&pod, &Host::default()).map(|found| found.reason);
            let expected = refused.then_some("PodOSSelectorNodeLabelDoesNotMatch".into());
            assert_eq!(found, expected, "{os}");
        }
    }

    #[test]
    fn running_pods_skip_admission() {
        let fresh = pod(json!({"containers": []}));
        let with = |status: serde_json::Value| Pod {
            status: Some(serde_json::from_value(status).unwrap()),
            ..fresh.clone()
        };
        let mut leaves = fresh.clone();
        leaves.metadata.deletion_timestamp =
            Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(at(9)));
        let cases = [
            ("it is new", fresh.clone(), vec![], true),
            ("the API says that it waits", with(json!({"phase": "Pending"})), vec![], true),
            ("it ran", with(json!({"phase": "Running"})), vec![], false),
            ("it has ended", with(json!({"phase": "Failed"})), vec![], false),
            ("it is to go", leaves, vec![], false),
            ("it has a sandbox", fresh, vec![sandbox(0, false)], false),
        ];
        for (name, pod, found, expected) in cases {
            assert_eq!(is_new(&pod, &found), expected, "{name}");
        }
    }

    #[test]
    fn under_pressure_only_tolerating_pods_are_admitted() {
        let memory = Pressures { memory: true, ..Pressures::default() };
        let both = Pressures { disk: true, ..memory };
        let plain = || json!({"containers": [{"name": "a"}]});
        let asks =
            || json!({"containers": [{"name": "a", "resources": {"requests": {"cpu": "1m"}}}]});
        let tolerates = |key: &str| json!({"containers": [], "tolerations": [{"key": key, "operator": "Exists"}]});
        let critical = || json!({"containers": [], "priority": 2_000_000_000});
        let cases = [
            ("nothing is short", plain(), Pressures::default(), None),
            ("memory", plain(), memory, Some("The node had condition: [MemoryPressure]. ")),
            ("it has asked for something", asks(), memory, None),
            ("it tolerates", tolerates("node.kubernetes.io/memory-pressure"), memory, None),
            (
                "it tolerates something else",
                tolerates("node.kubernetes.io/disk-pressure"),
                memory,
                Some("The node had condition: [MemoryPressure]. "),
            ),
            (
                "disk too",
                asks(),
                both,
                Some("The node had condition: [MemoryPressure DiskPressure]. "),
            ),
            ("critical", critical(), both, None),
        ];
        for (name, spec, pressures, expected) in cases {
            let found = refusal(&pod(spec), &Host { pressures, ..Host::default() });
            assert_eq!(found.as_ref().map(|found| found.message.as_str()), expected, "{name}");
            assert!(found.is_none_or(|found| found.reason == "Evicted"));
        }
    }
}
