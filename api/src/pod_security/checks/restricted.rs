//! The checks of the `restricted` Pod Security level. Some of them are stricter versions of a
//! `baseline` check.

use std::collections::BTreeSet;

use serde_json::Value;

use super::baseline;
use super::words::{
    describe_violating_pod_and_containers, format_container_names, has_user_namespace,
    is_exempt_windows_pod, quote_and_join, report_violation, singular_or_plural,
    violating_container_names,
};
use crate::pod_security::{Version, Violation};
use crate::untyped::{items, text};

pub(super) fn check_privilege_escalation(version: Version, pod: &Value) -> Option<Violation> {
    if !version.is_at_least_minor_version(8) || is_exempt_windows_pod(version, pod) {
        return None;
    }
    let names =
        violating_container_names(pod, |context| context["allowPrivilegeEscalation"] != false);
    let offenders = describe_violating_pod_and_containers(false, &names)?;
    let detail = format!("{offenders} must set securityContext.allowPrivilegeEscalation=false");
    report_violation("allowPrivilegeEscalation != false", detail)
}

pub(super) fn check_capabilities(version: Version, pod: &Value) -> Option<Violation> {
    if !version.is_at_least_minor_version(22) {
        return baseline::check_capabilities(version, pod);
    }
    if is_exempt_windows_pod(version, pod) {
        return None;
    }
    let not_dropping_all = violating_container_names(pod, |context| {
        !items(&context["capabilities"]["drop"]).iter().any(|capability| capability == "ALL")
    });
    let mut details = Vec::new();
    if !not_dropping_all.is_empty() {
        details.push(format!(
            "{} must set securityContext.capabilities.drop=[\"ALL\"]",
            format_container_names(&not_dropping_all)
        ));
    }
    if let Some((_, detail)) = baseline::find_forbidden_capabilities(pod, &["NET_BIND_SERVICE"]) {
        details.push(detail);
    }
    if details.is_empty() {
        return None;
    }
    report_violation("unrestricted capabilities", details.join("; "))
}

pub(super) fn check_proc_mount(_: Version, pod: &Value) -> Option<Violation> {
    let mut forbidden_types = BTreeSet::new();
    let names = violating_container_names(pod, |context| {
        let kind = text(&context["procMount"]);
        let is_forbidden = !matches!(kind, "" | "Default");
        if is_forbidden {
            forbidden_types.insert(kind);
        }
        is_forbidden
    });
    let offenders = describe_violating_pod_and_containers(false, &names)?;
    let detail = format!(
        "{offenders} must not set securityContext.procMount to {}",
        quote_and_join(forbidden_types)
    );
    report_violation("procMount", detail)
}

pub(super) fn check_volume_types(_: Version, pod: &Value) -> Option<Violation> {
    const ALLOWED: [&str; 9] = [
        "configMap",
        "csi",
        "downwardAPI",
        "emptyDir",
        "ephemeral",
        "image",
        "persistentVolumeClaim",
        "projected",
        "secret",
    ];
    let mut names = Vec::new();
    let mut forbidden_types = BTreeSet::new();
    for volume in items(&pod["spec"]["volumes"]) {
        let fields = volume.as_object().into_iter().flatten();
        let mut sources =
            fields.filter(|(key, value)| *key != "name" && !value.is_null()).map(|(key, _)| key);
        if let Some(kind) = sources.find(|key| !ALLOWED.contains(&key.as_str())) {
            names.push(text(&volume["name"]));
            forbidden_types.insert(kind.as_str());
        }
    }
    if names.is_empty() {
        return None;
    }
    let volume_count = names.len();
    let type_count = forbidden_types.len();
    let detail = format!(
        "{} {} {} {} {}",
        singular_or_plural("volume", "volumes", volume_count),
        quote_and_join(names),
        singular_or_plural("uses", "use", volume_count),
        singular_or_plural("restricted volume type", "restricted volume types", type_count),
        quote_and_join(forbidden_types)
    );
    report_violation("restricted volume types", detail)
}

pub(super) fn check_run_as_non_root(version: Version, pod: &Value) -> Option<Violation> {
    const REASON: &str = "runAsNonRoot != true";
    if has_user_namespace(version, pod) {
        return None;
    }
    let pod_value = &pod["spec"]["securityContext"]["runAsNonRoot"];
    let set_to_false = violating_container_names(pod, |context| context["runAsNonRoot"] == false);
    if let Some(offenders) =
        describe_violating_pod_and_containers(*pod_value == false, &set_to_false)
    {
        return report_violation(
            REASON,
            format!("{offenders} must not set securityContext.runAsNonRoot=false"),
        );
    }
    if *pod_value == true {
        return None;
    }
    let not_set = violating_container_names(pod, |context| context["runAsNonRoot"].is_null());
    let offenders = describe_violating_pod_and_containers(false, &not_set)?;
    report_violation(
        REASON,
        format!("pod or {offenders} must set securityContext.runAsNonRoot=true"),
    )
}

pub(super) fn check_run_as_user(version: Version, pod: &Value) -> Option<Violation> {
    if !version.is_at_least_minor_version(23) || has_user_namespace(version, pod) {
        return None;
    }
    let runs_as_root = |context: &Value| context["runAsUser"] == 0;
    let names = violating_container_names(pod, runs_as_root);
    let offenders = describe_violating_pod_and_containers(
        runs_as_root(&pod["spec"]["securityContext"]),
        &names,
    )?;
    report_violation("runAsUser=0", format!("{offenders} must not set runAsUser=0"))
}

pub(super) fn check_seccomp_profile(version: Version, pod: &Value) -> Option<Violation> {
    if !version.is_at_least_minor_version(19) {
        return baseline::check_seccomp_profile(version, pod);
    }
    if is_exempt_windows_pod(version, pod) {
        return None;
    }
    if let Some(baseline_violation) = baseline::check_seccomp_profile(version, pod) {
        return Some(baseline_violation);
    }
    if !pod["spec"]["securityContext"]["seccompProfile"].is_null() {
        return None;
    }
    let names = violating_container_names(pod, |context| context["seccompProfile"].is_null());
    let offenders = describe_violating_pod_and_containers(false, &names)?;
    let detail = format!(
        "pod or {offenders} must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \
         \"Localhost\""
    );
    report_violation("seccompProfile", detail)
}
