//! Container labels that identify the pod and its state.

use std::collections::{BTreeMap, HashMap};

/// The installation on this machine; see [`crate::instance`].
pub const INSTANCE: &str = "skiff.instance";
/// The node's name.
pub const NODE: &str = "skiff.node";
/// The pod's namespace.
pub const POD_NAMESPACE: &str = "skiff.pod.namespace";
/// The pod's name.
pub const POD_NAME: &str = "skiff.pod.name";
/// The pod's UID.
pub const POD_UID: &str = "skiff.pod.uid";
/// The container's name in the pod, or [`SANDBOX`].
pub const CONTAINER: &str = "skiff.container";
/// Number of earlier containers with this name in the pod.
pub const ATTEMPT: &str = "skiff.attempt";
/// Number of consecutive restarts, reset after ten minutes of running.
pub const CRASHES: &str = "skiff.crashes";
/// The delays between restarts: [`STEADY`], or empty for those of Kubernetes.
pub const BACK_OFF: &str = "skiff.back-off";
/// Value of [`BACK_OFF`] for a container that many others wait for.
pub const STEADY: &str = "steady";
/// Number of the sandbox that the container joined.
pub const SANDBOX_ATTEMPT: &str = "skiff.sandbox-attempt";
/// Hash of the container's spec.
pub const SPEC_HASH: &str = "skiff.spec-hash";

/// The devices of all containers of the pod, as JSON; see [`crate::devices`].
pub const DEVICES: &str = "skiff.devices";

/// Prefix of the labels that the OCI runtime gets as annotations.
pub(crate) const ANNOTATION_PREFIX: &str = "skiff.annotation.";

/// The image reference in the container's status. The image may be retagged later.
pub const IMAGE: &str = "skiff.image";

/// The image that the container was created from; see [`is_copy`].
pub(super) const CREATED_FROM: &str = "skiff.created-from";

/// Seconds that the container gets to stop when the runtime shuts down.
pub(crate) const STOP_TIMEOUT: &str = "skiff.stop-timeout";

/// The handler of the pod's RuntimeClass, on its sandbox.
pub const HANDLER: &str = "skiff.handler";

/// Value of [`CONTAINER`] for the container that holds a pod's namespaces. A
/// slash cannot occur in a container's name.
pub const SANDBOX: &str = "/sandbox";

/// Whether the runtime of a [`HANDLER`] keeps sockets and packets from the node's kernel.
pub(crate) fn has_own_network_stack(handler: &str) -> bool {
    ["runsc", "gvisor", "kata"].iter().any(|name| handler.contains(name))
}

/// Whether a container has only inherited its labels, through an image from `docker commit`.
///
/// A copy has neither the name nor the image that the labels describe. An original may lack one:
/// users rename containers, and released agents wrote no [`CREATED_FROM`].
pub(super) fn has_only_inherited_labels(
    name: &str,
    image: &str,
    labels: &HashMap<String, String>,
) -> bool {
    let label = |key: &str| labels.get(key).filter(|value| !value.is_empty());
    let Some(instance) = label(INSTANCE) else { return false };
    let name_suffix =
        label(POD_UID).zip(label(ATTEMPT)).map(|(uid, attempt)| format!("_{uid}_{attempt}"));
    let has_expected_name = name.trim_start_matches('/').starts_with(&format!("skiff_{instance}_"))
        && name.ends_with(&name_suffix.unwrap_or_default());
    !has_expected_name && label(CREATED_FROM).is_none_or(|original| original != image)
}

/// Labels of all containers of one agent.
pub fn of_node(instance: &str, node: &str) -> BTreeMap<String, String> {
    BTreeMap::from([(INSTANCE.into(), instance.into()), (NODE.into(), node.into())])
}

/// Labels of all attempts of one container.
pub fn of_container(
    instance: &str,
    node: &str,
    namespace: &str,
    pod: &str,
    container: &str,
) -> BTreeMap<String, String> {
    let mut labels = of_node(instance, node);
    labels.insert(POD_NAMESPACE.into(), namespace.into());
    labels.insert(POD_NAME.into(), pod.into());
    labels.insert(CONTAINER.into(), container.into());
    labels
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_has_another_name_and_another_image() {
        for (case, name, created_from, expected) in [
            ("original", "/skiff_i_c_p_ns_u_0", "image", false),
            ("renamed", "/web", "image", false),
            ("of a released agent", "skiff_i_c_p_ns_u_0", "", false),
            ("copy", "/web", "other", true),
            ("copy of a released agent's", "/web", "", true),
            ("copy named after the original", "/skiff_i_c_p_ns_u_0-copy", "other", true),
        ] {
            let labels =
                [(INSTANCE, "i"), (POD_UID, "u"), (ATTEMPT, "0"), (CREATED_FROM, created_from)];
            let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
            assert_eq!(has_only_inherited_labels(name, "image", &labels), expected, "{case}");
        }
    }
}
