//! The checks of the `restricted` Pod Security level. Some of them are stricter versions of a
//! `baseline` check.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Volume;

use super::baseline;
use super::pod::CheckedPod;
use super::words::{
    describe_violating_pod_and_containers, format_container_names, quote_and_join,
    report_violation, singular_or_plural,
};
use crate::pod_security::{Version, Violation};

pub(super) fn check_privilege_escalation(
    version: Version,
    pod: &CheckedPod<'_>,
) -> Option<Violation> {
    if !version.is_at_least_minor_version(8) || pod.is_exempt_windows_pod(version) {
        return None;
    }
    let names =
        pod.violating_container_names(|context| context.allow_privilege_escalation != Some(false));
    let offenders = describe_violating_pod_and_containers(false, &names)?;
    let detail = format!("{offenders} must set securityContext.allowPrivilegeEscalation=false");
    report_violation("allowPrivilegeEscalation != false", detail)
}

pub(super) fn check_capabilities(version: Version, pod: &CheckedPod<'_>) -> Option<Violation> {
    if !version.is_at_least_minor_version(22) {
        return baseline::check_capabilities(version, pod);
    }
    if pod.is_exempt_windows_pod(version) {
        return None;
    }
    let not_dropping_all = pod.violating_container_names(|context| {
        let dropped =
            context.capabilities.as_ref().and_then(|capabilities| capabilities.drop.as_ref());
        !dropped.into_iter().flatten().any(|capability| capability == "ALL")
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

pub(super) fn check_proc_mount(_: Version, pod: &CheckedPod<'_>) -> Option<Violation> {
    let mut forbidden_types = BTreeSet::new();
    let names = pod.violating_container_names(|context| {
        let kind = context.proc_mount.as_deref().unwrap_or_default();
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

pub(super) fn check_volume_types(_: Version, pod: &CheckedPod<'_>) -> Option<Violation> {
    let mut names = Vec::new();
    let mut forbidden_types = BTreeSet::new();
    for volume in pod.volumes() {
        if let Some(kind) = restricted_type_of(volume) {
            names.push(volume.name.as_str());
            forbidden_types.insert(kind);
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

/// Returns the volume's type, if the level `restricted` does not allow that type.
fn restricted_type_of(volume: &Volume) -> Option<&'static str> {
    // The pattern has no `..`, so that a new type of volume does not compile until it is listed.
    let Volume {
        name: _,
        // The following types are allowed.
        config_map: _,
        csi: _,
        downward_api: _,
        empty_dir: _,
        ephemeral: _,
        image: _,
        persistent_volume_claim: _,
        projected: _,
        secret: _,
        // The remaining types are restricted.
        aws_elastic_block_store,
        azure_disk,
        azure_file,
        cephfs,
        cinder,
        fc,
        flex_volume,
        flocker,
        gce_persistent_disk,
        git_repo,
        glusterfs,
        host_path,
        iscsi,
        nfs,
        photon_persistent_disk,
        portworx_volume,
        quobyte,
        rbd,
        scale_io,
        storageos,
        vsphere_volume,
    } = volume;
    let types = [
        ("awsElasticBlockStore", aws_elastic_block_store.is_some()),
        ("azureDisk", azure_disk.is_some()),
        ("azureFile", azure_file.is_some()),
        ("cephfs", cephfs.is_some()),
        ("cinder", cinder.is_some()),
        ("fc", fc.is_some()),
        ("flexVolume", flex_volume.is_some()),
        ("flocker", flocker.is_some()),
        ("gcePersistentDisk", gce_persistent_disk.is_some()),
        ("gitRepo", git_repo.is_some()),
        ("glusterfs", glusterfs.is_some()),
        ("hostPath", host_path.is_some()),
        ("iscsi", iscsi.is_some()),
        ("nfs", nfs.is_some()),
        ("photonPersistentDisk", photon_persistent_disk.is_some()),
        ("portworxVolume", portworx_volume.is_some()),
        ("quobyte", quobyte.is_some()),
        ("rbd", rbd.is_some()),
        ("scaleIO", scale_io.is_some()),
        ("storageos", storageos.is_some()),
        ("vsphereVolume", vsphere_volume.is_some()),
    ];
    types.into_iter().find_map(|(kind, is_used)| is_used.then_some(kind))
}

pub(super) fn check_run_as_non_root(version: Version, pod: &CheckedPod<'_>) -> Option<Violation> {
    const REASON: &str = "runAsNonRoot != true";
    if pod.has_user_namespace(version) {
        return None;
    }
    let pod_value = pod.context.run_as_non_root;
    let set_to_false =
        pod.violating_container_names(|context| context.run_as_non_root == Some(false));
    if let Some(offenders) =
        describe_violating_pod_and_containers(pod_value == Some(false), &set_to_false)
    {
        return report_violation(
            REASON,
            format!("{offenders} must not set securityContext.runAsNonRoot=false"),
        );
    }
    if pod_value == Some(true) {
        return None;
    }
    let not_set = pod.violating_container_names(|context| context.run_as_non_root.is_none());
    let offenders = describe_violating_pod_and_containers(false, &not_set)?;
    report_violation(
        REASON,
        format!("pod or {offenders} must set securityContext.runAsNonRoot=true"),
    )
}

pub(super) fn check_run_as_user(version: Version, pod: &CheckedPod<'_>) -> Option<Violation> {
    if !version.is_at_least_minor_version(23) || pod.has_user_namespace(version) {
        return None;
    }
    let pod_violates = pod.context.run_as_user == Some(0);
    let names = pod.violating_container_names(|context| context.run_as_user == Some(0));
    let offenders = describe_violating_pod_and_containers(pod_violates, &names)?;
    report_violation("runAsUser=0", format!("{offenders} must not set runAsUser=0"))
}

pub(super) fn check_seccomp_profile(version: Version, pod: &CheckedPod<'_>) -> Option<Violation> {
    if !version.is_at_least_minor_version(19) {
        return baseline::check_seccomp_profile(version, pod);
    }
    if pod.is_exempt_windows_pod(version) {
        return None;
    }
    if let Some(baseline_violation) = baseline::check_seccomp_profile(version, pod) {
        return Some(baseline_violation);
    }
    if pod.context.seccomp_profile.is_some() {
        return None;
    }
    let names = pod.violating_container_names(|context| context.seccomp_profile.is_none());
    let offenders = describe_violating_pod_and_containers(false, &names)?;
    let detail = format!(
        "pod or {offenders} must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \
         \"Localhost\""
    );
    report_violation("seccompProfile", detail)
}
