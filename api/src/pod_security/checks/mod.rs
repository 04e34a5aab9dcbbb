//! Lists the checks of each level of the Pod Security Standards.
//!
//! The `baseline` checks run first. Within each level, the checks are sorted by the names that they
//! have in Kubernetes.

mod baseline;
mod pod;
mod restricted;
mod words;

use k8s_openapi::api::core::v1::PodTemplateSpec;

use self::pod::CheckedPod;
use super::{Level, Policy, Version, Violation};

/// A function that runs one Pod Security check on a pod. It returns `None` if the pod passes.
type PodSecurityCheck = fn(Version, &CheckedPod<'_>) -> Option<Violation>;

/// Says whether a Pod Security check of the `baseline` level also runs at the stricter `restricted`
/// level.
#[derive(PartialEq)]
enum BaselineCheckScope {
    /// The check runs at both the `baseline` and the `restricted` level.
    Both,
    /// The check runs only at the `baseline` level, because `restricted` replaces it with a
    /// stricter check.
    BaselineOnly,
}

const BASELINE_CHECKS: [(PodSecurityCheck, BaselineCheckScope); 12] = [
    (baseline::check_app_armor, BaselineCheckScope::Both),
    (baseline::check_capabilities, BaselineCheckScope::BaselineOnly),
    (baseline::check_host_namespaces, BaselineCheckScope::Both),
    (baseline::check_host_path_volumes, BaselineCheckScope::BaselineOnly),
    (baseline::check_host_ports, BaselineCheckScope::Both),
    (baseline::check_probe_hosts, BaselineCheckScope::Both),
    (baseline::check_privileged, BaselineCheckScope::Both),
    (baseline::check_proc_mount, BaselineCheckScope::BaselineOnly),
    (baseline::check_se_linux_options, BaselineCheckScope::Both),
    (baseline::check_seccomp_profile, BaselineCheckScope::BaselineOnly),
    (baseline::check_sysctls, BaselineCheckScope::Both),
    (baseline::check_windows_host_process, BaselineCheckScope::Both),
];

const RESTRICTED_CHECKS: [PodSecurityCheck; 7] = [
    restricted::check_privilege_escalation,
    restricted::check_capabilities,
    restricted::check_proc_mount,
    restricted::check_volume_types,
    restricted::check_run_as_non_root,
    restricted::check_run_as_user,
    restricted::check_seccomp_profile,
];

/// Runs the checks of `policy` on a pod or a pod template, and returns all violations.
pub fn violations(policy: Policy, pod: &PodTemplateSpec) -> Vec<Violation> {
    if policy.level == Level::Privileged {
        return Vec::new();
    }
    let pod = CheckedPod::new(pod);
    checks_for_policy(policy).filter_map(|check| check(policy.version, &pod)).collect()
}

/// Returns the checks of a policy. Their violations are reported in this order.
fn checks_for_policy(policy: Policy) -> impl Iterator<Item = PodSecurityCheck> {
    let is_restricted = policy.level == Level::Restricted;
    let baseline_checks = BASELINE_CHECKS
        .iter()
        .filter(move |(_, levels)| !is_restricted || *levels == BaselineCheckScope::Both)
        .map(|(check, _)| *check);
    let restricted_checks = RESTRICTED_CHECKS.iter().filter(move |_| is_restricted).copied();
    baseline_checks.chain(restricted_checks)
}
