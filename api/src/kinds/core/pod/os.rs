//! Validation of the fields that depend on a pod's operating system, including `windowsOptions`.

use k8s_openapi::api::core::v1::{PodSpec, WindowsSecurityContextOptions};
use serde_json::Value;

use super::for_each_container;
use crate::field::{Errors, Path, json};
use crate::validation::names;

pub(super) const NOT_ON_WINDOWS: &str = "cannot be set for a windows pod";

pub(super) fn is_windows(spec: &PodSpec) -> bool {
    spec.os.as_ref().is_some_and(|os| os.name == "windows")
}

pub(super) fn validate(errors: &mut Errors, spec: &PodSpec, path: &Path<'_>) {
    validate_windows_options(errors, spec, path);
    let Some(os) = &spec.os else { return };
    reject_fields_of_other_os(errors, &os.name, &json(&spec.security_context), path);
    for_each_container(spec, path, |container, path| {
        reject_fields_of_other_os(errors, &os.name, &json(&container.security_context), path);
    });
    for (field, is_set) in [
        ("hostUsers", spec.host_users.is_some()),
        ("hostPID", spec.host_pid == Some(true)),
        ("hostIPC", spec.host_ipc == Some(true)),
        ("shareProcessNamespace", spec.share_process_namespace.is_some()),
        ("resources", spec.resources.is_some()),
    ] {
        if is_set && is_windows(spec) {
            errors.forbidden(&path.child(field), NOT_ON_WINDOWS);
        }
    }
}

/// Rejects the fields of a security context that the operating system `os` does not support.
fn reject_fields_of_other_os(
    errors: &mut Errors,
    os: &str,
    context: &Value,
    owner_path: &Path<'_>,
) {
    for (field, _) in context.as_object().into_iter().flatten() {
        let detail = match (os, field.as_str()) {
            ("linux", "windowsOptions") => "windows options cannot be set for a linux pod",
            ("windows", field) if !matches!(field, "windowsOptions" | "runAsNonRoot") => {
                NOT_ON_WINDOWS
            }
            _ => continue,
        };
        errors.forbidden(&owner_path.child("securityContext").child(field), detail);
    }
}

/// Checks the `windowsOptions` of a pod and of its containers. If one container sets `hostProcess`,
/// all containers must be host processes.
fn validate_windows_options(errors: &mut Errors, spec: &PodSpec, path: &Path<'_>) {
    const FIELD: &str = "securityContext.windowsOptions";
    let pod_options =
        spec.security_context.as_ref().and_then(|context| context.windows_options.as_ref());
    validate_windows_account(errors, pod_options, &path.child(FIELD));
    let pod_host_process = pod_options.and_then(|options| options.host_process);
    let mut any_host_process = false;
    let mut all_host_processes = true;
    for_each_container(spec, path, |container, path| {
        let path = path.child(FIELD);
        let context = container.security_context.as_ref();
        let options = context.and_then(|context| context.windows_options.as_ref());
        validate_windows_account(errors, options, &path);
        // A container that does not set `hostProcess` inherits the pod's value.
        let container_host_process = options.and_then(|options| options.host_process);
        let is_host_process = container_host_process.or(pod_host_process) == Some(true);
        if let Some(pod_value) = pod_host_process
            && pod_value != is_host_process
        {
            let detail = format!(
                "pod hostProcess value must be identical if both are specified, was {pod_value}"
            );
            errors.invalid(&path.child("hostProcess"), is_host_process, detail);
        }
        any_host_process |= is_host_process;
        all_host_processes &= is_host_process;
    });
    if any_host_process && !all_host_processes {
        let detail = "If pod contains any hostProcess containers then all containers must be \
                      HostProcess containers";
        errors.invalid(path, "", detail);
    }
    if any_host_process && spec.host_network != Some(true) {
        let detail = "hostNetwork must be true if pod contains any hostProcess containers";
        errors.invalid(&path.child("hostNetwork"), false, detail);
    }
}

fn validate_windows_account(
    errors: &mut Errors,
    options: Option<&WindowsSecurityContextOptions>,
    path: &Path<'_>,
) {
    let Some(options) = options else { return };
    if let Some(name) = &options.gmsa_credential_spec_name {
        errors.check_format(&path.child("gmsaCredentialSpecName"), name, names::dns1123_subdomain);
    }
    if let Some(spec) = options.gmsa_credential_spec.as_deref()
        && !(1..=64 * 1024).contains(&spec.len())
    {
        errors.invalid(
            &path.child("gmsaCredentialSpec"),
            spec,
            "must have between 1 byte and 64 KiB",
        );
    }
    if let Some(name) = &options.run_as_user_name {
        errors.check_format(&path.child("runAsUserName"), name, windows_user_name_errors);
    }
}

/// Checks that a Windows user name has the format `USER` or `DOMAIN\USER`, and returns the error
/// messages.
fn windows_user_name_errors(name: &str) -> Vec<String> {
    let (domain, user) = match name.split_once('\\') {
        Some((domain, user)) => (Some(domain), user),
        None => (None, name),
    };
    let is_domain = |domain: &str| {
        let is_net_bios_name = (1..=15).contains(&domain.chars().count())
            && !domain.starts_with('.')
            && !domain.contains(|c| "/:*?\"<>|".contains(c));
        let is_label = |label: &str| names::dns1123_label(&label.to_ascii_lowercase()).is_empty();
        is_net_bios_name || (domain.len() < 256 && domain.split('.').all(is_label))
    };
    let problem = if name.contains(|c: char| c.is_ascii_control()) {
        "cannot contain control characters"
    } else if !domain.is_none_or(is_domain) {
        "the domain must be a NetBIOS name, or a DNS name under 256 characters"
    } else if user.len() > 104 || user.trim_matches(['.', ' ']).is_empty() {
        "the user must have 1 to 104 characters, and not only periods or spaces"
    } else if user.contains(|c| r#""/\:;|=,+*?<>@[]"#.contains(c)) {
        r#"the user cannot contain the following characters: "/\:;|=,+*?<>@[]"#
    } else {
        return Vec::new();
    };
    vec![problem.to_owned()]
}
