//! Validation of environment variables.
//!
//! This file also checks references to pod fields and container resources. Both environment
//! variables and downward API volumes use such references.

use k8s_openapi::api::core::v1::{
    EnvFromSource, EnvVar, EnvVarSource, ObjectFieldSelector, ResourceFieldSelector,
};

use crate::field::{Errors, Format, Path, text};
use crate::kinds::core::pod::security::validate_relative_path;
use crate::validation::names;

/// Pod fields that environment variables can refer to.
const ENV_FIELDS: [&str; 9] = [
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];

/// Pod fields that downward API volumes can refer to.
const VOLUME_FIELDS: [&str; 5] = [
    "metadata.name",
    "metadata.namespace",
    "metadata.labels",
    "metadata.annotations",
    "metadata.uid",
];

/// All pod fields that a `fieldPath` can identify. Environment variables and downward API volumes
/// each support only some of these fields.
const KNOWN_FIELDS: [&str; 16] = [
    "metadata.annotations",
    "metadata.labels",
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.hostNetwork",
    "spec.nodeName",
    "spec.restartPolicy",
    "spec.schedulerName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.nominatedNodeName",
    "status.phase",
    "status.podIP",
    "status.podIPs",
];

/// The container resources that a `resourceFieldRef` can refer to.
const SUPPORTED_RESOURCES: [&str; 6] = [
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
];

/// How a container receives the value of a pod field or resource: as an environment variable, or as
/// a file in a downward API volume.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ExposedAs {
    Variable,
    File,
}

pub(super) fn validate_variables(errors: &mut Errors, vars: &[EnvVar], path: &Path<'_>) {
    for (index, var) in vars.iter().enumerate() {
        let path = path.index(index);
        errors.check_required_format(&path.child("name"), &var.name, names::env_var_name);
        if let Some(source) = &var.value_from {
            validate_value_from(
                errors,
                source,
                !text(&var.value).is_empty(),
                &path.child("valueFrom"),
            );
        }
    }
}

fn validate_value_from(
    errors: &mut Errors,
    source: &EnvVarSource,
    has_value: bool,
    path: &Path<'_>,
) {
    let mut source_count = 0;
    if let Some(field) = &source.field_ref {
        source_count += 1;
        validate_field_ref(errors, field, ExposedAs::Variable, &path.child("fieldRef"));
    }
    if let Some(resource) = &source.resource_field_ref {
        source_count += 1;
        let path = path.child("resourceFieldRef");
        validate_resource_field_ref(errors, resource, ExposedAs::Variable, &path);
    }
    if let Some(key) = &source.config_map_key_ref {
        source_count += 1;
        validate_key_reference(errors, &key.name, &key.key, &path.child("configMapKeyRef"));
    }
    if let Some(key) = &source.secret_key_ref {
        source_count += 1;
        validate_key_reference(errors, &key.name, &key.key, &path.child("secretKeyRef"));
    }
    if let Some(file) = &source.file_key_ref {
        source_count += 1;
        let path = path.child("fileKeyRef");
        for (field, value) in
            [("key", &file.key), ("path", &file.path), ("volumeName", &file.volume_name)]
        {
            errors.check_not_empty(value, &path.child(field));
        }
        errors.check_portability_rules(|errors| {
            errors.check_format_unless_empty(&path.child("key"), &file.key, names::env_var_name)
        });
        validate_relative_path(errors, &file.path, &path.child("path"));
    }
    if source_count == 0 {
        let detail = "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, \
                      `secretKeyRef` or `fileKeyRef`";
        errors.invalid(path, "", detail);
    } else if has_value {
        errors.invalid(path, "", "may not be specified when `value` is not empty");
    } else if source_count > 1 {
        errors.invalid(path, "", "may not have more than one field specified at a time");
    }
}

fn validate_key_reference(errors: &mut Errors, name: &str, key: &str, path: &Path<'_>) {
    validate_referenced_name(errors, name, names::dns1123_subdomain, &path.child("name"));
    errors.check_required_format(&path.child("key"), key, names::config_key);
}

/// Checks the name in a reference to a ConfigMap or Secret. The name must not be empty.
///
/// The name's format is checked only for compatibility with Kubernetes. Skiff does not depend on
/// that check, because an optional reference with a malformed name simply finds no object.
fn validate_referenced_name(errors: &mut Errors, name: &str, rule: Format, path: &Path<'_>) {
    errors.check_not_empty(name, path);
    errors.check_portability_rules(|errors| errors.check_format_unless_empty(path, name, rule));
}

/// Checks `envFrom`, which turns all keys of a ConfigMap or Secret into environment variables.
pub(super) fn validate_env_from(errors: &mut Errors, sources: &[EnvFromSource], path: &Path<'_>) {
    for (index, source) in sources.iter().enumerate() {
        let item_path = path.index(index);
        let prefix = text(&source.prefix);
        errors.check_format_unless_empty(&item_path.child("prefix"), prefix, names::env_var_name);
        let references = [
            ("configMapRef", source.config_map_ref.as_ref().map(|reference| &reference.name)),
            ("secretRef", source.secret_ref.as_ref().map(|reference| &reference.name)),
        ];
        let mut count = 0;
        for (field, name) in references {
            let Some(name) = name else { continue };
            count += 1;
            validate_referenced_name(
                errors,
                name,
                |name| names::subdomain_name(name, names::NameForm::Prefix),
                &item_path.child(field).child("name"),
            );
        }
        match count {
            0 => {
                errors.invalid(path, "", "must specify one of: `configMapRef` or `secretRef`");
            }
            1 => {}
            _ => errors.invalid(path, "", "may not have more than one field specified at a time"),
        }
    }
}

/// Checks a `fieldRef`, which refers to a field of the pod, such as `metadata.name`.
pub(super) fn validate_field_ref(
    errors: &mut Errors,
    reference: &ObjectFieldSelector,
    exposed_as: ExposedAs,
    path: &Path<'_>,
) {
    if text(&reference.api_version).is_empty() {
        errors.required(&path.child("apiVersion"), "");
        return;
    }
    let field = reference.field_path.as_str();
    let path = path.child("fieldPath");
    if field.is_empty() {
        errors.required(&path, "");
        return;
    }
    let version = text(&reference.api_version);
    if version != "v1" {
        let detail = format!("error converting fieldPath: unsupported pod version: {version}");
        errors.check_portability_rules(|errors| errors.invalid(&path, field, detail));
    }
    if let Some((map, key)) = split_map_and_key(field) {
        match map {
            "metadata.annotations" => {
                errors.invalid_each(&path, key, names::qualified_name(&key.to_lowercase()));
            }
            "metadata.labels" => errors.check_format(&path, key, names::qualified_name),
            _ => errors.invalid(&path, map, "does not support subscript"),
        }
        return;
    }
    let supported: &[&str] = match exposed_as {
        ExposedAs::Variable => &ENV_FIELDS,
        ExposedAs::File => &VOLUME_FIELDS,
    };
    if !KNOWN_FIELDS.contains(&field) {
        let detail = format!("error converting fieldPath: field label not supported: {field}");
        errors.invalid(&path, field, detail);
    } else {
        errors.one_of(&path, Some(field), supported);
    }
}

/// Splits a field path such as `metadata.labels['app']` into the map (`metadata.labels`) and the
/// key (`app`). Returns `None` if the path has no key.
fn split_map_and_key(field: &str) -> Option<(&str, &str)> {
    let (map, rest) = field.split_once("['")?;
    Some((map, rest.strip_suffix("']")?))
}

/// Checks a `resourceFieldRef`, which refers to a request or limit of a container, such as
/// `limits.cpu`.
pub(super) fn validate_resource_field_ref(
    errors: &mut Errors,
    reference: &ResourceFieldSelector,
    exposed_as: ExposedAs,
    path: &Path<'_>,
) {
    let resource = reference.resource.as_str();
    if exposed_as == ExposedAs::File && text(&reference.container_name).is_empty() {
        errors.required(&path.child("containerName"), "");
    } else if resource.is_empty() {
        errors.required(&path.child("resource"), "");
    } else if resource.starts_with("limits.hugepages-")
        || resource.starts_with("requests.hugepages-")
    {
        // Accept every size of huge pages, because the available sizes depend on the node.
    } else {
        errors.one_of(&path.child("resource"), Some(resource), &SUPPORTED_RESOURCES);
    }
    if let Some(divisor) = &reference.divisor {
        validate_divisor(errors, &divisor.0, resource, &path.child("divisor"));
    }
}

/// Checks the `divisor` of a `resourceFieldRef`. A missing divisor is stored as `0`, and has the
/// same effect as `1`.
fn validate_divisor(errors: &mut Errors, divisor: &str, resource: &str, path: &Path<'_>) {
    const CPU_DIVISORS: [&str; 2] = ["1m", "1"];
    const BYTE_DIVISORS: [&str; 13] =
        ["1", "1k", "1M", "1G", "1T", "1P", "1E", "1Ki", "1Mi", "1Gi", "1Ti", "1Pi", "1Ei"];
    if divisor.is_empty() || divisor == "0" {
        return;
    }
    let kind = resource.split_once('.').map_or("", |(_, kind)| kind);
    if kind == "cpu" && !CPU_DIVISORS.contains(&divisor) {
        errors.invalid(
            path,
            divisor,
            "only divisor's values 1m and 1 are supported with the cpu resource",
        );
    }
    if kind.starts_with("hugepages-") && !BYTE_DIVISORS.contains(&divisor) {
        let detail = format!("must be one of {}", BYTE_DIVISORS.join(", "));
        errors.check_portability_rules(|errors| errors.invalid(path, divisor, detail));
    }
    if matches!(kind, "memory" | "ephemeral-storage") && !BYTE_DIVISORS.contains(&divisor) {
        errors.invalid(
            path,
            divisor,
            format!(
                "only divisor's values 1, 1k, 1M, 1G, 1T, 1P, 1E, 1Ki, 1Mi, 1Gi, 1Ti, 1Pi, 1Ei \
                 are supported with the {kind} resource"
            ),
        );
    }
}
