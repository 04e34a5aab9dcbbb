//! Validation of the security contexts of pods and containers.

use std::collections::HashSet;

use k8s_openapi::api::core::v1::{
    AppArmorProfile, PodSecurityContext, PodSpec, SeccompProfile, SecurityContext, Sysctl,
};

use super::for_each_container;
use crate::field::{Errors, Path, json, list, text};
use crate::validation::names;

/// Checks the security context of a pod.
pub(super) fn validate_pod_security_context(errors: &mut Errors, spec: &PodSpec, path: &Path<'_>) {
    if spec.share_process_namespace == Some(true) && spec.host_pid == Some(true) {
        let detail = "ShareProcessNamespace and HostPID cannot both be enabled";
        errors.invalid(&path.child("shareProcessNamespace"), true, detail);
    }
    if spec.host_users == Some(false) {
        for (field, enabled) in [
            ("hostNetwork", spec.host_network),
            ("hostPID", spec.host_pid),
            ("hostIPC", spec.host_ipc),
        ] {
            if enabled == Some(true) {
                let detail = "when `hostUsers` is false";
                errors.forbidden(&path.child(field), detail);
            }
        }
    }
    let Some(context) = &spec.security_context else { return };
    let path = path.child("securityContext");
    validate_pod_user_and_group_ids(errors, context, &path);
    errors.one_of(
        &path.child("fsGroupChangePolicy"),
        context.fs_group_change_policy.as_deref(),
        &["OnRootMismatch", "Always"],
    );
    errors.one_of(
        &path.child("supplementalGroupsPolicy"),
        context.supplemental_groups_policy.as_deref(),
        &["Merge", "Strict"],
    );
    let policy = context.se_linux_change_policy.as_deref();
    errors.check_portability_rules(|errors| {
        errors.one_of(&path.child("seLinuxChangePolicy"), policy, &["Recursive"])
    });
    validate_seccomp_profile(
        errors,
        context.seccomp_profile.as_ref(),
        &path.child("seccompProfile"),
    );
    validate_app_armor_profile(
        errors,
        context.app_armor_profile.as_ref(),
        &path.child("appArmorProfile"),
    );
    validate_sysctls(errors, spec, list(&context.sysctls), &path.child("sysctls"));
}

/// Checks the container fields that depend on `hostUsers`. `procMount: Unmasked` requires a user
/// namespace, and `volumeDevices` cannot be used with a user namespace.
pub(super) fn validate_user_namespace(errors: &mut Errors, spec: &PodSpec, path: &Path<'_>) {
    let has_user_namespace = spec.host_users == Some(false);
    for_each_container(spec, path, |container, path| {
        let proc_mount =
            container.security_context.as_ref().and_then(|context| context.proc_mount.as_deref());
        if !has_user_namespace && proc_mount == Some("Unmasked") {
            let detail = "`hostUsers` must be false to use `Unmasked`";
            errors.invalid(&path.child("securityContext.procMount"), proc_mount, detail);
        }
        if has_user_namespace && !list(&container.volume_devices).is_empty() {
            errors.forbidden(&path.child("volumeDevices"), "when `hostUsers` is false");
        }
    });
}

fn validate_pod_user_and_group_ids(
    errors: &mut Errors,
    context: &PodSecurityContext,
    path: &Path<'_>,
) {
    validate_user_and_group_ids(
        errors,
        &[
            ("runAsUser", context.run_as_user),
            ("runAsGroup", context.run_as_group),
            ("fsGroup", context.fs_group),
        ],
        path,
    );
    let groups_path = path.child("supplementalGroups");
    for (index, group) in list(&context.supplemental_groups).iter().enumerate() {
        for message in names::id(*group) {
            errors.invalid(&groups_path.index(index), *group, message);
        }
    }
}

fn validate_user_and_group_ids(
    errors: &mut Errors,
    fields: &[(&str, Option<i64>)],
    path: &Path<'_>,
) {
    for (field, id) in fields {
        let Some(id) = *id else { continue };
        for message in names::id(id) {
            errors.invalid(&path.child(field), id, message);
        }
    }
}

fn validate_sysctls(errors: &mut Errors, spec: &PodSpec, sysctls: &[Sysctl], path: &Path<'_>) {
    const MAX_LENGTH: usize = 253;
    const REGEX: &str = r"([a-z0-9]([-_a-z0-9]*[a-z0-9])?[\./])*[a-z0-9]([-_a-z0-9]*[a-z0-9])?";
    let mut seen = HashSet::new();
    for (index, sysctl) in sysctls.iter().enumerate() {
        let path = path.index(index);
        let path = path.child("name");
        let name = sysctl.name.as_str();
        if name.is_empty() {
            errors.required(&path, "");
        } else if name.len() > MAX_LENGTH || !name.split(['.', '/']).all(is_sysctl_segment) {
            let detail =
                format!("must have at most {MAX_LENGTH} characters and match regex ^({REGEX})$");
            errors.invalid(&path, name, detail);
        } else if !seen.insert(name) {
            errors.duplicate(&path, name);
        }
        let name_dotted = name.replace('/', ".");
        if spec.host_network == Some(true) && name_dotted.starts_with("net.") {
            errors.invalid(&path, name, "may not be specified when 'hostNetwork' is true");
        }
        let ipc_prefixes = ["kernel.shm", "kernel.msg", "kernel.sem", "fs.mqueue."];
        if spec.host_ipc == Some(true)
            && ipc_prefixes.iter().any(|prefix| name_dotted.starts_with(prefix))
        {
            errors.invalid(&path, name, "may not be specified when 'hostIPC' is true");
        }
    }
}

fn is_sysctl_segment(segment: &str) -> bool {
    names::has_only_allowed_bytes(segment, names::is_lowercase_or_digit, b"-_")
}

pub(super) fn validate_container_security_context(
    errors: &mut Errors,
    context: &SecurityContext,
    path: &Path<'_>,
) {
    validate_user_and_group_ids(
        errors,
        &[("runAsUser", context.run_as_user), ("runAsGroup", context.run_as_group)],
        path,
    );
    errors.one_of(
        &path.child("procMount"),
        context.proc_mount.as_deref(),
        &["Default", "Unmasked"],
    );
    validate_seccomp_profile(
        errors,
        context.seccomp_profile.as_ref(),
        &path.child("seccompProfile"),
    );
    validate_app_armor_profile(
        errors,
        context.app_armor_profile.as_ref(),
        &path.child("appArmorProfile"),
    );
    if context.allow_privilege_escalation != Some(false) {
        return;
    }
    // Both `privileged` and `CAP_SYS_ADMIN` allow privilege escalation, so they contradict
    // `allowPrivilegeEscalation: false`.
    if context.privileged == Some(true) {
        let detail = "cannot set `allowPrivilegeEscalation` to false and `privileged` to true";
        errors.invalid(path, json(context), detail);
    }
    let added = context.capabilities.as_ref().and_then(|capabilities| capabilities.add.as_ref());
    for capability in added.into_iter().flatten() {
        if capability == "CAP_SYS_ADMIN" {
            let detail = "cannot set `allowPrivilegeEscalation` to false and `capabilities.Add` \
                          CAP_SYS_ADMIN";
            errors.invalid(path, json(context), detail);
        }
    }
}

fn validate_seccomp_profile(
    errors: &mut Errors,
    profile: Option<&SeccompProfile>,
    path: &Path<'_>,
) {
    let Some(profile) = profile else { return };
    let kinds = ["Localhost", "RuntimeDefault", "Unconfined"];
    errors.required_one_of(&path.child("type"), Some(&profile.type_), &kinds);
    let file = profile.localhost_profile.as_ref();
    let path = path.child("localhostProfile");
    match (profile.type_.as_str(), file) {
        ("Localhost", None) => {
            errors.required(&path, "must be set when seccomp type is Localhost");
        }
        ("Localhost", Some(file)) => validate_relative_path(errors, file, &path),
        (_, Some(file)) => {
            let detail = "can only be set when seccomp type is Localhost";
            errors.invalid(&path, file.as_str(), detail);
        }
        (_, None) => {}
    }
}

fn validate_app_armor_profile(
    errors: &mut Errors,
    profile: Option<&AppArmorProfile>,
    path: &Path<'_>,
) {
    let Some(profile) = profile else { return };
    let kinds = ["Localhost", "RuntimeDefault", "Unconfined"];
    errors.required_one_of(&path.child("type"), Some(&profile.type_), &kinds);
    let name = text(&profile.localhost_profile);
    let path = path.child("localhostProfile");
    match profile.type_.as_str() {
        "Localhost" if name.trim().is_empty() => {
            errors.required(&path, "must be set when AppArmor type is Localhost");
        }
        "Localhost" if name.trim() != name => {
            errors.invalid(&path, name, "must not be padded with whitespace");
        }
        "Localhost" if name.len() > 4095 => {
            errors.check_portability_rules(|errors| errors.too_long(&path, 4095))
        }
        "Localhost" => {}
        _ if profile.localhost_profile.is_some() => {
            errors.invalid(&path, name, "can only be set when AppArmor type is Localhost");
        }
        _ => {}
    }
}

/// Rejects a file path that is absolute or contains `..`, because such a path could point outside
/// its base directory.
pub(crate) fn validate_relative_path(errors: &mut Errors, value: &str, path: &Path<'_>) {
    if value.starts_with('/') {
        errors.invalid(path, value, "must be a relative path");
    }
    reject_parent_dir_components(errors, value, path);
}

/// Rejects a file path that has `..` as one of its components.
pub(crate) fn reject_parent_dir_components(errors: &mut Errors, value: &str, path: &Path<'_>) {
    if value.split('/').any(|element| element == "..") {
        errors.invalid(path, value, "must not contain '..'");
    }
}
