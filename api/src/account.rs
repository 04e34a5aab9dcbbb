//! The rules that separate an account from the others. An account is a namespace that
//! `skiff user add` has created, for example for a student.
//!
//! The API server refuses new objects that break these rules. Nodes apply the same rules to objects
//! that are already stored, and `skiff check` lists such objects.

use k8s_openapi::api::core::v1::{PersistentVolume, PodSpec, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::volume::{PROVISIONED_BY, is_built_in, size_limit, storage_capacity, volume_annotation};

/// The label that marks a namespace as created by the command `skiff user`.
pub const LABEL: &str = "skiff.dev/user";

/// Why an account's Service gets no external IP, and what the user can do instead.
pub const NO_EXTERNAL_IPS: &str = "a Service of a user's namespace cannot have externalIPs, \
    because the Service would receive other users' connections to these addresses; remove \
    spec.externalIPs, and use an Ingress or the type NodePort";

/// Why an account's pod gets no inline `nfs` volume, and what the user can do instead.
pub const NO_INLINE_NFS: &str = "a pod of a user's namespace cannot have an nfs volume, because \
    the pod could open everything that the server exports to the nodes; use a \
    PersistentVolumeClaim, for which an administrator can create a PersistentVolume";

/// Whether the namespace with this metadata belongs to an account.
pub fn is_account(namespace: &ObjectMeta) -> bool {
    namespace.labels.as_ref().is_some_and(|labels| labels.contains_key(LABEL))
}

/// Returns the `externalIPs` of a Service.
pub fn external_ips(service: &Service) -> &[String] {
    service.spec.as_ref().and_then(|spec| spec.external_ips.as_deref()).unwrap_or_default()
}

/// Returns the name of the pod's first inline `nfs` volume.
pub fn inline_nfs_volume(pod: &PodSpec) -> Option<&str> {
    let volume = pod.volumes.iter().flatten().find(|volume| volume.nfs.is_some())?;
    Some(&volume.name)
}

/// Returns the capacity of a volume in bytes, if nothing stops a pod from writing more than that.
/// In an account, the agent therefore measures such a volume.
///
/// These are the plain directories that Skiff provisions. A volume that an administrator has
/// created is left out, because its capacity is often arbitrary, and others may write to it too.
pub fn unenforced_capacity(volume: &PersistentVolume) -> Option<u64> {
    let is_provisioned = volume_annotation(volume, PROVISIONED_BY).is_some_and(is_built_in);
    if !is_provisioned || size_limit(volume).is_some() {
        return None;
    }
    u64::try_from(storage_capacity(volume.spec.as_ref()?).bytes()).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::volume::{LOCAL_PROVISIONER, SHARED_PROVISIONER, SIZE_ENFORCED};

    #[test]
    fn only_skiffs_plain_directories_have_an_unenforced_capacity() {
        let cases = [
            (json!({PROVISIONED_BY: LOCAL_PROVISIONER}), Some(5 << 20)),
            (json!({PROVISIONED_BY: SHARED_PROVISIONER}), Some(5 << 20)),
            (json!({PROVISIONED_BY: LOCAL_PROVISIONER, SIZE_ENFORCED: "true"}), None),
            (json!({PROVISIONED_BY: "csi.example.com"}), None),
            (json!({}), None),
        ];
        for (annotations, expected) in cases {
            let spec = json!({"capacity": {"storage": "5Mi"}});
            let volume = json!({"metadata": {"annotations": annotations}, "spec": spec});
            let volume = serde_json::from_value(volume).unwrap();
            assert_eq!(unenforced_capacity(&volume), expected, "{annotations}");
        }
    }
}
