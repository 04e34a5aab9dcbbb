//! Annotations of pods and pod templates that have rules: the mirror annotation, the
//! deletion cost, and the older forms of tolerations and security profiles.

use std::collections::{BTreeSet, HashSet};

use k8s_openapi::api::core::v1::{PodSpec, SeccompProfile, Toleration};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::security::descending_path;
use super::{each_container, os, scheduling};
use crate::field::{Errors, Path, list, or_default, text};

pub(super) const PATH: Path<'static> = Path::root("metadata.annotations");

const MIRROR: &str = "kubernetes.io/config.mirror";
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
const TOLERATIONS: &str = "scheduler.alpha.kubernetes.io/tolerations";
const POD_SECCOMP: &str = "seccomp.security.alpha.kubernetes.io/pod";
// A container's name follows these two.
const SECCOMP: &str = "container.seccomp.security.alpha.kubernetes.io/";
const APP_ARMOR: &str = "container.apparmor.security.beta.kubernetes.io/";

pub(super) fn is_mirror(meta: &ObjectMeta) -> bool {
    get(meta, MIRROR).is_some()
}

/// Checks the annotations at `path`.
pub(super) fn validate(errors: &mut Errors, meta: &ObjectMeta, spec: &PodSpec, path: &Path<'_>) {
    let Some(annotations) = &meta.annotations else { return };
    if let Some(value) = get(meta, MIRROR)
        && text(&spec.node_name).is_empty()
    {
        errors.invalid(
            &path.key(MIRROR),
            value,
            "must set spec.nodeName if mirror pod annotation is set",
        );
    }
    let mut containers = HashSet::new();
    each_container(spec, path, |container, _| _ = containers.insert(container.name.clone()));
    errors.portability(|errors| {
        for (key, value) in annotations {
            annotation(errors, key, value, &containers, path);
        }
    });
}

fn annotation(
    errors: &mut Errors,
    key: &str,
    value: &str,
    containers: &HashSet<String>,
    path: &Path<'_>,
) {
    if key == DELETION_COST {
        if value.parse::<i32>().is_err() || (value != "0" && value.starts_with(['+', '0'])) {
            errors.invalid(&path.key(key), value, "must be a 32bit integer");
        }
    } else if key == TOLERATIONS && !value.is_empty() {
        match serde_json::from_str(value)
            .and_then(|json| skiff_codec::decode::<Option<Vec<Toleration>>>(&json))
        {
            Ok(all) => scheduling::tolerations(errors, list(&all), &path.child(key)),
            Err(error) => errors.invalid(path, key, error.to_string()),
        }
    } else if key == POD_SECCOMP || key.starts_with(SECCOMP) {
        match profile(value) {
            Some((_, file)) => descending_path(errors, file, &path.child(key)),
            None => errors.invalid(&path.child(key), value, "must be a valid seccomp profile"),
        }
    } else if let Some(container) = key.strip_prefix(APP_ARMOR) {
        if !containers.contains(container) {
            errors.invalid(&path.key(key), container, "container not found");
        }
        if value == "docker/default" || (!value.is_empty() && profile(value).is_none()) {
            errors.invalid(
                &path.key(key),
                value,
                format!("invalid AppArmor profile name: {value:?}"),
            );
        }
    }
}

/// Checks that profiles in annotations agree with those in the specification at `path`.
pub(super) fn match_fields(
    errors: &mut Errors,
    meta: &ObjectMeta,
    spec: &PodSpec,
    path: &Path<'_>,
) {
    fn seccomp(field: &Option<SeccompProfile>) -> Option<(&str, &str)> {
        field.as_ref().map(|field| (field.type_.as_str(), text(&field.localhost_profile)))
    }
    let mut compare = |what: &str, key: &str, field: Option<(&str, &str)>, path: &Path<'_>| {
        let (Some(value), Some(field)) = (get(meta, key), field) else { return };
        let (child, part) = match profile(value) {
            Some(named) if named == field => return,
            Some((kind, _)) if kind == field.0 => ("localhostProfile", "profile"),
            _ => ("type", "type"),
        };
        errors.forbidden(
            &path.child(child),
            format!("{what} {part} in annotation and field must match"),
        );
    };
    let pod = or_default(&spec.security_context);
    let at = "securityContext.seccompProfile";
    compare("seccomp", POD_SECCOMP, seccomp(&pod.seccomp_profile), &path.child(at));
    each_container(spec, path, |container, path| {
        let own = or_default(&container.security_context);
        let name = &container.name;
        compare(
            "seccomp",
            &format!("{SECCOMP}{name}"),
            seccomp(&own.seccomp_profile),
            &path.child(at),
        );
        let armor = own
            .app_armor_profile
            .as_ref()
            .map(|own| (own.type_.as_str(), text(&own.localhost_profile)));
        if !os::is_windows(spec) {
            compare(
                "apparmor",
                &format!("{APP_ARMOR}{name}"),
                armor,
                &path.child("securityContext.appArmorProfile"),
            );
        }
    });
}

/// Refuses changes of AppArmor annotations, and of the mirror annotation, which makes
/// `drain` skip a pod.
pub(super) fn kept(errors: &mut Errors, new: &ObjectMeta, old: &ObjectMeta) {
    let keys = new.annotations.iter().chain(&old.annotations).flat_map(|all| all.keys());
    let changed: BTreeSet<_> = keys.filter(|key| get(new, key) != get(old, key)).collect();
    for key in changed {
        let what = match key.as_str() {
            MIRROR => "mirror pod annotation",
            key if key.starts_with(APP_ARMOR) => "AppArmor annotations",
            _ => continue,
        };
        let verb = if get(old, key).is_some() { "remove or update" } else { "add" };
        errors.forbidden(&PATH.key(key), format!("may not {verb} {what}"));
    }
}

/// Type and local name of the profile in an annotation, as the fields spell them.
fn profile(value: &str) -> Option<(&'static str, &str)> {
    match value {
        "unconfined" => Some(("Unconfined", "")),
        "runtime/default" | "docker/default" => Some(("RuntimeDefault", "")),
        _ => Some(("Localhost", value.strip_prefix("localhost/")?)),
    }
}

fn get<'a>(meta: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    meta.annotations.as_ref()?.get(key).map(String::as_str)
}
