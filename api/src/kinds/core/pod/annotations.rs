//! Validation of the annotations that have a special meaning in pods and pod templates.
//!
//! These include the mirror pod annotation and the deletion cost. The other annotations are older
//! alternatives to the fields for tolerations, seccomp and AppArmor.

use std::collections::{BTreeSet, HashSet};

use k8s_openapi::api::core::v1::{PodSpec, SeccompProfile, Toleration};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::security::validate_relative_path;
use super::{for_each_container, os, scheduling};
use crate::field::{Errors, Path, list, or_default, text};

pub(super) const ANNOTATIONS_PATH: Path<'static> = Path::root("metadata.annotations");

const MIRROR: &str = "kubernetes.io/config.mirror";
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
const TOLERATIONS: &str = "scheduler.alpha.kubernetes.io/tolerations";
/// The annotation that is the older form of the pod's field `seccompProfile`.
pub const POD_SECCOMP: &str = "seccomp.security.alpha.kubernetes.io/pod";
/// The annotation for a container's seccomp profile. The full key ends with the container's name.
pub(crate) const CONTAINER_SECCOMP_PREFIX: &str = "container.seccomp.security.alpha.kubernetes.io/";
/// The annotation for a container's AppArmor profile. The full key ends with the container's name.
pub(crate) const CONTAINER_APP_ARMOR_PREFIX: &str =
    "container.apparmor.security.beta.kubernetes.io/";

pub(super) fn is_mirror_pod(meta: &ObjectMeta) -> bool {
    annotation_value(meta, MIRROR).is_some()
}

/// Checks the annotations of a pod or pod template that Kubernetes interprets: those for mirror
/// pods, deletion cost, tolerations, seccomp and AppArmor. `path` is the field path of the
/// annotations.
pub(super) fn validate(errors: &mut Errors, meta: &ObjectMeta, spec: &PodSpec, path: &Path<'_>) {
    let Some(annotations) = &meta.annotations else { return };
    if let Some(value) = annotation_value(meta, MIRROR)
        && text(&spec.node_name).is_empty()
    {
        errors.invalid(
            &path.key(MIRROR),
            value,
            "must set spec.nodeName if mirror pod annotation is set",
        );
    }
    let mut container_names = HashSet::new();
    for_each_container(spec, path, |container, _| {
        _ = container_names.insert(container.name.clone())
    });
    errors.check_portability_rules(|errors| {
        for (key, value) in annotations {
            validate_annotation(errors, key, value, &container_names, path);
        }
    });
}

fn validate_annotation(
    errors: &mut Errors,
    key: &str,
    value: &str,
    container_names: &HashSet<String>,
    path: &Path<'_>,
) {
    if key == DELETION_COST {
        if value.parse::<i32>().is_err() || (value != "0" && value.starts_with(['+', '0'])) {
            errors.invalid(&path.key(key), value, "must be a 32bit integer");
        }
    } else if key == TOLERATIONS && !value.is_empty() {
        let decoded = serde_json::from_str(value)
            .and_then(|json| skiff_codec::decode::<Option<Vec<Toleration>>>(&json));
        match decoded {
            Ok(tolerations) => {
                scheduling::validate_tolerations(errors, list(&tolerations), &path.child(key))
            }
            Err(error) => errors.invalid(path, key, error.to_string()),
        }
    } else if key == POD_SECCOMP || key.starts_with(CONTAINER_SECCOMP_PREFIX) {
        match parse_profile_annotation(value) {
            Some((_, file)) => validate_relative_path(errors, file, &path.child(key)),
            None => errors.invalid(&path.child(key), value, "must be a valid seccomp profile"),
        }
    } else if let Some(container) = key.strip_prefix(CONTAINER_APP_ARMOR_PREFIX) {
        if !container_names.contains(container) {
            errors.invalid(&path.key(key), container, "container not found");
        }
        if value == "docker/default"
            || (!value.is_empty() && parse_profile_annotation(value).is_none())
        {
            errors.invalid(
                &path.key(key),
                value,
                format!("invalid AppArmor profile name: {value:?}"),
            );
        }
    }
}

/// Checks that the seccomp and AppArmor annotations specify the same profiles as the
/// `securityContext` fields. `path` is the field path of `spec`.
pub(super) fn validate_annotations_match_security_context(
    errors: &mut Errors,
    meta: &ObjectMeta,
    spec: &PodSpec,
    path: &Path<'_>,
) {
    fn seccomp_type_and_file(field: &Option<SeccompProfile>) -> Option<(&str, &str)> {
        field.as_ref().map(|field| (field.type_.as_str(), text(&field.localhost_profile)))
    }
    let mut compare = |feature: &str, key: &str, field: Option<(&str, &str)>, path: &Path<'_>| {
        let Some(value) = annotation_value(meta, key) else { return };
        let Some(field) = field else { return };
        let (child, part) = match parse_profile_annotation(value) {
            Some(annotated) if annotated == field => return,
            Some((kind, _)) if kind == field.0 => ("localhostProfile", "profile"),
            _ => ("type", "type"),
        };
        errors.forbidden(
            &path.child(child),
            format!("{feature} {part} in annotation and field must match"),
        );
    };
    let pod_context = or_default(&spec.security_context);
    let seccomp_field = "securityContext.seccompProfile";
    compare(
        "seccomp",
        POD_SECCOMP,
        seccomp_type_and_file(&pod_context.seccomp_profile),
        &path.child(seccomp_field),
    );
    for_each_container(spec, path, |container, path| {
        let context = or_default(&container.security_context);
        let name = &container.name;
        compare(
            "seccomp",
            &format!("{CONTAINER_SECCOMP_PREFIX}{name}"),
            seccomp_type_and_file(&context.seccomp_profile),
            &path.child(seccomp_field),
        );
        let app_armor = context
            .app_armor_profile
            .as_ref()
            .map(|profile| (profile.type_.as_str(), text(&profile.localhost_profile)));
        if !os::is_windows(spec) {
            compare(
                "apparmor",
                &format!("{CONTAINER_APP_ARMOR_PREFIX}{name}"),
                app_armor,
                &path.child("securityContext.appArmorProfile"),
            );
        }
    });
}

/// Rejects an update that adds, changes or removes an AppArmor annotation or the mirror pod
/// annotation. The mirror pod annotation is protected because `kubectl drain` skips pods that have
/// it.
pub(super) fn reject_protected_annotation_changes(
    errors: &mut Errors,
    new: &ObjectMeta,
    old: &ObjectMeta,
) {
    let keys =
        new.annotations.iter().chain(&old.annotations).flat_map(|annotations| annotations.keys());
    let changed: BTreeSet<_> =
        keys.filter(|key| annotation_value(new, key) != annotation_value(old, key)).collect();
    for key in changed {
        let description = match key.as_str() {
            MIRROR => "mirror pod annotation",
            key if key.starts_with(CONTAINER_APP_ARMOR_PREFIX) => "AppArmor annotations",
            _ => continue,
        };
        let verb = if annotation_value(old, key).is_some() { "remove or update" } else { "add" };
        errors.forbidden(&ANNOTATIONS_PATH.key(key), format!("may not {verb} {description}"));
    }
}

/// Parses the value of a seccomp or AppArmor annotation. Returns the matching values of the fields
/// `type` and `localhostProfile`, or `None` if the value is invalid.
fn parse_profile_annotation(value: &str) -> Option<(&'static str, &str)> {
    match value {
        "unconfined" => Some(("Unconfined", "")),
        "runtime/default" | "docker/default" => Some(("RuntimeDefault", "")),
        _ => Some(("Localhost", value.strip_prefix("localhost/")?)),
    }
}

fn annotation_value<'a>(meta: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    meta.annotations.as_ref()?.get(key).map(String::as_str)
}
