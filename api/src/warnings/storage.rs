//! Warnings about volumes and claims.

use serde_json::Value;

use super::{Warnings, labels};
use crate::untyped::text;

const STORAGE_CLASS_ANNOTATION: (&str, &str) = (
    "volume.beta.kubernetes.io/storage-class",
    r#"deprecated since v1.8; use "storageClassName" attribute instead"#,
);

/// The volume plug-ins that Kubernetes has deprecated or removed, each with its warning text. A
/// plug-in's field has the same name in a pod's volume and in a PersistentVolume.
const DEPRECATED_PLUGINS: &[(&str, &str)] = &[
    ("cephfs", "deprecated in v1.28, non-functional in v1.31+"),
    ("flocker", "deprecated in v1.22, non-functional in v1.25+"),
    ("gitRepo", "deprecated in v1.11, and disabled by default in v1.33+"),
    ("glusterfs", "deprecated in v1.25, non-functional in v1.26+"),
    ("photonPersistentDisk", "deprecated in v1.11, non-functional in v1.16+"),
    ("quobyte", "deprecated in v1.22, non-functional in v1.25+"),
    ("rbd", "deprecated in v1.28, non-functional in v1.31+"),
    ("scaleIO", "deprecated in v1.16, non-functional in v1.22+"),
    ("storageos", "deprecated in v1.22, non-functional in v1.25+"),
];

/// Warns if a volume uses a deprecated or removed volume plug-in.
pub(super) fn check_volume_plugin(warnings: &mut Warnings, path: &str, volume: &Value) {
    for (plugin, warning) in DEPRECATED_PLUGINS {
        // Behave like Kubernetes. It does not warn about `flocker` and `quobyte` in a
        // PersistentVolume, and it spells `storageos` as `storageOS` in the warning.
        let is_omitted = path == "spec" && matches!(*plugin, "flocker" | "quobyte");
        if volume.get(plugin).is_some() && !is_omitted {
            let plugin = plugin.replace("storageos", "storageOS");
            warnings.add_for_field(&format!("{path}.{plugin}"), warning);
        }
    }
}

/// Warns about deprecated annotations, settings, node labels and volume plug-ins in a
/// PersistentVolume.
pub(crate) fn persistent_volume(volume: &Value, warnings: &mut Warnings) {
    let mount_options = (
        crate::mount_options::ANNOTATION,
        r#"deprecated since v1.31; use "mountOptions" attribute instead"#,
    );
    warnings.check_deprecated_annotations("", volume, &[STORAGE_CLASS_ANNOTATION, mount_options]);
    let spec = &volume["spec"];
    if text(&spec["persistentVolumeReclaimPolicy"]) == "Recycle" {
        warnings.add_for_field(
            "spec.persistentVolumeReclaimPolicy",
            "The Recycle reclaim policy is deprecated. Instead, the recommended approach is to \
             use dynamic provisioning.",
        );
    }
    let path = "spec.nodeAffinity.required.nodeSelectorTerms";
    labels::check_node_selector_terms(
        warnings,
        path,
        &spec["nodeAffinity"]["required"]["nodeSelectorTerms"],
    );
    check_volume_plugin(warnings, "spec", spec);
}

/// Warns about the deprecated storage class annotation and about fractional byte sizes in a
/// PersistentVolumeClaim.
pub(crate) fn persistent_volume_claim(claim: &Value, warnings: &mut Warnings) {
    warnings.check_deprecated_annotations("", claim, &[STORAGE_CLASS_ANNOTATION]);
    check_claim_spec(warnings, "spec", &claim["spec"]);
}

/// Warns if the storage request or limit in a claim's spec is not a whole number of bytes.
pub(super) fn check_claim_spec(warnings: &mut Warnings, path: &str, spec: &Value) {
    for amounts in ["requests", "limits"] {
        let path = format!("{path}.resources.{amounts}");
        warnings.check_whole_bytes(&path, &spec["resources"][amounts], "storage");
    }
}

/// Warns if a CSIDriver requests tokens without setting `serviceAccountTokenInSecrets`, because the
/// tokens could then appear in logs.
pub(crate) fn csi_driver(driver: &Value, warnings: &mut Warnings) {
    let spec = &driver["spec"];
    if spec.get("tokenRequests").is_some() && spec.get("serviceAccountTokenInSecrets").is_none() {
        let warning = "spec.serviceAccountTokenInSecrets is unset; if supported by this CSI \
                       driver, set to true to prevent possible logging of tokens in volume attributes";
        warnings.add(warning.to_owned());
    }
}
