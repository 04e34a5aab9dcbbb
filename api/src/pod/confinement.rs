//! Finds the AppArmor profile, the seccomp profile and the SELinux type that confine a container.
//!
//! A profile can be set for the container or for its pod, and in a field or in an older annotation.
//! The container's setting wins over the pod's setting, and a field wins over an annotation.

use std::path::{Component, Path};

use k8s_openapi::api::core::v1::{Container, Pod};

use super::spec;
pub use crate::kinds::core::pod::annotations::POD_SECCOMP;
pub(crate) use crate::kinds::core::pod::annotations::{
    CONTAINER_APP_ARMOR_PREFIX, CONTAINER_SECCOMP_PREFIX,
};

/// The SELinux types that confine a container no further than the default type does. Manifests use
/// them to get more access, so a node without SELinux gives such a container what it asks for.
const PERMISSIVE_SELINUX_TYPES: [&str; 13] = [
    "container_device_plugin_t",
    "container_device_t",
    "container_engine_t",
    "container_init_t",
    "container_kvm_t",
    "container_logreader_t",
    "container_runtime_t",
    "container_t",
    "control_t",
    "spc_t",
    "super_t",
    "svirt_lxc_net_t",
    "unconfined_t",
];

/// An AppArmor or seccomp profile.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Profile<'a> {
    /// The container runs without a profile.
    Unconfined,
    /// The container runtime's default profile.
    RuntimeDefault,
    /// The profile with this name on the node.
    Localhost(&'a str),
}

impl<'a> Profile<'a> {
    fn from_field(kind: &str, name: Option<&'a str>) -> Self {
        match kind {
            "Unconfined" => Self::Unconfined,
            "Localhost" => Self::Localhost(name.unwrap_or_default()),
            _ => Self::RuntimeDefault,
        }
    }

    /// Reads the annotation `key` of a pod. An invalid value becomes the name of a profile, so that
    /// the container does not start without one.
    fn from_annotation(pod: &'a Pod, key: &str) -> Option<Self> {
        match pod.metadata.annotations.as_ref()?.get(key)?.as_str() {
            "" => None,
            "unconfined" => Some(Self::Unconfined),
            "runtime/default" | "docker/default" => Some(Self::RuntimeDefault),
            value => Some(Self::Localhost(value.strip_prefix("localhost/").unwrap_or(value))),
        }
    }
}

/// Returns the container's AppArmor profile, or `None` if the pod specifies none.
pub fn app_armor_profile<'a>(pod: &'a Pod, container: &'a Container) -> Option<Profile<'a>> {
    let of_container = || container.security_context.as_ref()?.app_armor_profile.as_ref();
    let of_pod = || spec(pod).security_context.as_ref()?.app_armor_profile.as_ref();
    let [of_container, of_pod] = [of_container(), of_pod()].map(|field| {
        field.map(|field| Profile::from_field(&field.type_, field.localhost_profile.as_deref()))
    });
    let key = format!("{CONTAINER_APP_ARMOR_PREFIX}{}", container.name);
    of_container.or(Profile::from_annotation(pod, &key)).or(of_pod)
}

/// Whether the container can run only on a node with AppArmor.
pub fn needs_app_armor(pod: &Pod, container: &Container) -> bool {
    app_armor_profile(pod, container).is_some_and(|profile| profile != Profile::Unconfined)
}

/// Returns the container's seccomp profile, or `None` if the pod specifies none.
///
/// An annotation can neither replace a field's profile nor turn seccomp off, because admission
/// policies such as the Pod Security Standards check only the fields.
pub fn seccomp_profile<'a>(pod: &'a Pod, container: &'a Container) -> Option<Profile<'a>> {
    let of_container = || container.security_context.as_ref()?.seccomp_profile.as_ref();
    let of_pod = || spec(pod).security_context.as_ref()?.seccomp_profile.as_ref();
    let [of_container, of_pod] = [of_container(), of_pod()].map(|field| {
        field.map(|field| Profile::from_field(&field.type_, field.localhost_profile.as_deref()))
    });
    let annotated = |key: &str| {
        Profile::from_annotation(pod, key).filter(|profile| *profile != Profile::Unconfined)
    };
    let key = format!("{CONTAINER_SECCOMP_PREFIX}{}", container.name);
    of_container.or(of_pod).or(annotated(&key)).or(annotated(POD_SECCOMP))
}

/// Whether the name of a seccomp profile stays inside the node's directory of profiles.
pub fn is_inside_profile_dir(name: &str) -> bool {
    Path::new(name)
        .components()
        .all(|part| matches!(part, Component::Normal(_) | Component::CurDir))
}

/// Returns the container's SELinux type, if the container can run only on a node with SELinux.
///
/// A level does not need SELinux. Each pod has its own level by default, so a pod sets its level
/// only to share files with other pods.
pub fn confining_selinux_type<'a>(pod: &'a Pod, container: &'a Container) -> Option<&'a str> {
    let context = container.security_context.as_ref();
    if context.is_some_and(|context| context.privileged == Some(true)) {
        return None;
    }
    let of_container = context.and_then(|context| context.se_linux_options.as_ref());
    let of_pod = || spec(pod).security_context.as_ref()?.se_linux_options.as_ref();
    let name = of_container.or_else(of_pod)?.type_.as_deref()?;
    (!name.is_empty() && !PERMISSIVE_SELINUX_TYPES.contains(&name)).then_some(name)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::Profile::{Localhost, RuntimeDefault, Unconfined};
    use super::*;

    fn pod(annotations: Value, pod_context: &Value, container_context: &Value) -> Pod {
        let container = json!({"name": "c", "securityContext": container_context});
        let spec = json!({"securityContext": pod_context, "containers": [container]});
        serde_json::from_value(json!({"metadata": {"annotations": annotations}, "spec": spec}))
            .unwrap()
    }

    #[test]
    fn fields_and_annotations_choose_the_profile() {
        let none = json!({});
        let context =
            |profile: Value| json!({"appArmorProfile": profile, "seccompProfile": profile});
        let default = context(json!({"type": "RuntimeDefault"}));
        let named = context(json!({"type": "Localhost", "localhostProfile": "field"}));
        // Each case has the container's annotation, the pod's and the container's security context,
        // and the expected AppArmor and seccomp profiles.
        let cases = [
            ("", &none, &none, None, None),
            ("runtime/default", &none, &none, Some(RuntimeDefault), Some(RuntimeDefault)),
            ("localhost/a", &none, &none, Some(Localhost("a")), Some(Localhost("a"))),
            ("localhost/a", &default, &none, Some(Localhost("a")), Some(RuntimeDefault)),
            ("localhost/a", &none, &named, Some(Localhost("field")), Some(Localhost("field"))),
            ("", &default, &none, Some(RuntimeDefault), Some(RuntimeDefault)),
            ("misspelt", &none, &none, Some(Localhost("misspelt")), Some(Localhost("misspelt"))),
            ("unconfined", &default, &none, Some(Unconfined), Some(RuntimeDefault)),
            ("unconfined", &none, &none, Some(Unconfined), None),
        ];
        for (value, pod_context, container_context, app_armor, seccomp) in cases {
            let keys = [CONTAINER_APP_ARMOR_PREFIX, CONTAINER_SECCOMP_PREFIX];
            let annotations = Value::from_iter(keys.map(|prefix| (format!("{prefix}c"), value)));
            let pod = pod(annotations, pod_context, container_context);
            let container = &spec(&pod).containers[0];
            assert_eq!(app_armor_profile(&pod, container), app_armor, "{pod:?}");
            assert_eq!(seccomp_profile(&pod, container), seccomp, "{pod:?}");
        }
        let pod = pod(json!({POD_SECCOMP: "localhost/a"}), &none, &none);
        assert_eq!(seccomp_profile(&pod, &spec(&pod).containers[0]), Some(Localhost("a")));
    }

    #[test]
    fn a_seccomp_profile_cannot_be_any_file() {
        let names = ["a.json", "./b/a.json", "../a.json", "b/../../a.json", "/etc/a.json"];
        assert_eq!(names.map(is_inside_profile_dir), [true, true, false, false, false]);
    }

    #[test]
    fn only_a_custom_type_needs_selinux() {
        let none = json!({});
        let custom = json!({"seLinuxOptions": {"type": "web.process"}});
        let cases = [
            (&custom, none.clone(), Some("web.process")),
            (&none, custom.clone(), Some("web.process")),
            (&custom, json!({"seLinuxOptions": {"type": "spc_t"}}), None),
            (&custom, json!({"privileged": true}), None),
            (&none, json!({"seLinuxOptions": {"level": "s0:c1,c2"}}), None),
        ];
        for (pod_context, container_context, expected) in cases {
            let pod = pod(json!({}), pod_context, &container_context);
            assert_eq!(
                confining_selinux_type(&pod, &spec(&pod).containers[0]),
                expected,
                "{pod:?}"
            );
        }
    }
}
