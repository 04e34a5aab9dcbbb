//! The labels that the agent puts on Docker containers to record their pod and their state.

use std::collections::{BTreeMap, HashMap};

/// The label that identifies the Skiff installation on this machine. See [`crate::instance`].
pub(crate) const INSTANCE: &str = "skiff.instance";
/// The node's name.
pub(crate) const NODE: &str = "skiff.node";
/// The pod's namespace.
pub(crate) const POD_NAMESPACE: &str = "skiff.pod.namespace";
/// The pod's name.
pub(crate) const POD_NAME: &str = "skiff.pod.name";
/// The pod's UID.
pub(crate) const POD_UID: &str = "skiff.pod.uid";
/// The container's name in the pod, or [`SANDBOX`].
pub const CONTAINER: &str = "skiff.container";
/// The label with the number of earlier containers that had this name in the pod.
pub(crate) const ATTEMPT: &str = "skiff.attempt";
/// The label with the number of consecutive restarts. The count is reset once the container has run
/// for ten minutes.
pub(crate) const CRASHES: &str = "skiff.crashes";
/// The label that selects the delays between restarts. Its value is [`STEADY`], or empty for
/// Kubernetes' usual back-off.
pub(crate) const BACK_OFF: &str = "skiff.back-off";
/// The value of [`BACK_OFF`] for a container whose restart delay must not grow. It is used for a
/// container that many other containers depend on, such as the mesh proxy.
pub(crate) const STEADY: &str = "steady";
/// The label with the attempt number of the sandbox that the container joined.
pub(crate) const SANDBOX_ATTEMPT: &str = "skiff.sandbox-attempt";
/// The label with a hash of the container's spec.
pub(crate) const SPEC_HASH: &str = "skiff.spec-hash";

/// The label on a container for which the agent has tried to put the image's `VOLUME`s on the pod's
/// volumes. The containers of Skiff 0.1.6 and earlier lack this label.
pub(crate) const VOLUMES_PLACED: &str = "skiff.volumes-placed";

/// The label that lists, as JSON, the devices of all containers of the pod. See [`crate::devices`].
pub(crate) const DEVICES: &str = "skiff.devices";

/// Labels with this prefix are passed to the OCI runtime as annotations.
pub(crate) const ANNOTATION_PREFIX: &str = "skiff.annotation.";

/// The label with the group of the shim that the container has joined. It starts with
/// [`ANNOTATION_PREFIX`], so containerd gets it as an annotation. See [`super::shims`].
pub(crate) const SHIM_GROUP: &str = "skiff.annotation.io.containerd.runc.v2.group";

/// The label with the image reference to show in the container's status. The reference is saved
/// because the image's tags may change later.
pub(crate) const IMAGE: &str = "skiff.image";

/// The label with the image that the container was created from. It helps to recognize a copy that
/// a user made with `docker commit`.
pub(super) const CREATED_FROM: &str = "skiff.created-from";

/// The label with the number of seconds that the container gets to exit when Docker itself shuts
/// down.
pub(crate) const STOP_TIMEOUT: &str = "skiff.stop-timeout";

/// The label on a sandbox that contains the handler of the pod's RuntimeClass.
pub(crate) const HANDLER: &str = "skiff.handler";

/// The value of [`CONTAINER`] for the sandbox, which keeps a pod's namespaces alive. It cannot be
/// confused with a real container name, because those never contain a slash.
pub const SANDBOX: &str = "/sandbox";

/// Returns whether the OCI runtime `handler`, such as gVisor or Kata, has its own network stack.
/// Such a stack hides the pod's sockets and packets from the node's kernel.
pub(crate) fn has_own_network_stack(handler: &str) -> bool {
    ["runsc", "gvisor", "kata"].iter().any(|name| handler.contains(name))
}

/// Returns whether a container has Skiff's labels although Skiff did not create it. That happens if
/// a user saves a pod's container as an image with `docker commit`, and runs that image.
///
/// A container counts as such a copy only if both of these are true:
/// - Its name is not the name that Skiff would give to a container with these labels.
/// - Its image is not the image in the label [`CREATED_FROM`].
///
/// One of them alone is not enough, because users can rename containers, and an adopted container
/// may lack that label.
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

/// Returns the labels that all containers of one agent have.
pub fn of_node(instance: &str, node: &str) -> BTreeMap<String, String> {
    BTreeMap::from([(INSTANCE.into(), instance.into()), (NODE.into(), node.into())])
}

/// Returns the labels that one container of a pod keeps across all its restarts.
pub(crate) fn of_container(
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
            ("without the label", "skiff_i_c_p_ns_u_0", "", false),
            ("copy", "/web", "other", true),
            ("copy without the label", "/web", "", true),
            ("copy named after the original", "/skiff_i_c_p_ns_u_0-copy", "other", true),
        ] {
            let labels =
                [(INSTANCE, "i"), (POD_UID, "u"), (ATTEMPT, "0"), (CREATED_FROM, created_from)];
            let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
            assert_eq!(has_only_inherited_labels(name, "image", &labels), expected, "{case}");
        }
    }
}
