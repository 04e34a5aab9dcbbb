//! Computes the names of CSI volumes and of their VolumeAttachments.
//!
//! The names must be the same as in Kubernetes, because kubelets and CSI drivers compute them too.

use k8s_openapi::api::core::v1::{CSIPersistentVolumeSource, PersistentVolume};
use k8s_openapi::api::storage::v1::CSIDriver;
use sha2::{Digest, Sha256};

/// This Node annotation says that the controller attaches and detaches volumes, not the node
/// itself.
pub const CONTROLLER_ATTACHES: &str = "volumes.kubernetes.io/controller-managed-attach-detach";

const UNIQUE_NAME_PREFIX: &str = "kubernetes.io/csi/";

/// Returns the volume's `spec.csi`, which contains the driver and the volume handle. Returns `None`
/// if the volume is not a CSI volume.
pub fn source(volume: &PersistentVolume) -> Option<&CSIPersistentVolumeSource> {
    volume.spec.as_ref()?.csi.as_ref()
}

/// The name of a volume in a Node's `volumesInUse` and `volumesAttached`.
pub fn unique_name(driver: &str, handle: &str) -> String {
    format!("{UNIQUE_NAME_PREFIX}{driver}^{handle}")
}

/// Splits a [`unique_name`] into the driver's name and the volume handle. Returns `None` if the
/// name has another form.
pub fn split_unique_name(name: &str) -> Option<(&str, &str)> {
    name.strip_prefix(UNIQUE_NAME_PREFIX)?.split_once('^')
}

/// The name of the VolumeAttachment of a volume on a node.
pub fn attachment_name(driver: &str, handle: &str, node: &str) -> String {
    let digest = Sha256::digest([handle, driver, node].concat());
    digest.iter().fold("csi-".to_owned(), |name, byte| format!("{name}{byte:02x}"))
}

/// Whether the volumes of a driver need VolumeAttachments. If the driver has no CSIDriver object,
/// the result is `true`.
pub fn requires_attach(driver: Option<&CSIDriver>) -> bool {
    driver.is_none_or(|driver| driver.spec.attach_required != Some(false))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_upstreams() {
        // The SHA-256 of `abc`.
        let expected = "csi-ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert_eq!(attachment_name("b", "a", "c"), expected);
        assert_eq!(unique_name("d", "h"), "kubernetes.io/csi/d^h");
        assert_eq!(split_unique_name(&unique_name("d", "a^/b")), Some(("d", "a^/b")));
    }
}
