//! The `describe` output for PersistentVolumes, PersistentVolumeClaims and StorageClasses.

use serde_json::Value;
use skiff_api::untyped::items;

use super::page::{
    Page, join_array_or_none, join_or_none, put, sorted_fields, value_text, value_text_or,
};
use super::pod_spec::write_volume_source;
use super::related::RelatedObjects;

/// The access modes of volumes, each with its abbreviation.
const ACCESS_MODE_ABBREVIATIONS: [(&str, &str); 4] = [
    ("ReadWriteOnce", "RWO"),
    ("ReadOnlyMany", "ROX"),
    ("ReadWriteMany", "RWX"),
    ("ReadWriteOncePod", "RWOP"),
];

fn format_access_modes(value: &Value) -> String {
    let short = |mode: &Value| {
        let known = ACCESS_MODE_ABBREVIATIONS.iter().find(|(long, _)| mode == long);
        known.map_or_else(|| value_text(mode), |(_, short)| (*short).to_owned())
    };
    items(value).iter().map(short).collect::<Vec<_>>().join(",")
}

pub(super) async fn describe_claim(page: &mut Page, claim: &Value, related: &RelatedObjects<'_>) {
    let spec = &claim["spec"];
    page.write_name_and_namespace(claim);
    put!(page, 0, "StorageClass:\t{}", value_text(&spec["storageClassName"]));
    page.write_status(claim);
    put!(page, 0, "Volume:\t{}", value_text(&spec["volumeName"]));
    page.write_labels_and_annotations(claim);
    put!(page, 0, "Finalizers:\t{}", value_text_or(&claim["metadata"]["finalizers"], "[]"));
    put!(page, 0, "Capacity:\t{}", value_text(&claim["status"]["capacity"]["storage"]));
    put!(page, 0, "Access Modes:\t{}", format_access_modes(&claim["status"]["accessModes"]));
    put!(page, 0, "VolumeMode:\t{}", value_text(&spec["volumeMode"]));
    if let Some(data) = spec.get("dataSource") {
        put!(page, 0, "DataSource:");
        for (title, field) in [("APIGroup", "apiGroup"), ("Kind", "kind"), ("Name", "name")] {
            put!(page, 1, "{title}:\t{}", value_text(&data[field]));
        }
    }
    let name = &claim["metadata"]["name"];
    let uses_claim = |pod: &Value| {
        let mut volumes = items(&pod["spec"]["volumes"]).iter();
        volumes.any(|volume| volume["persistentVolumeClaim"]["claimName"] == *name)
    };
    let pods = related.list("pods", "").await.unwrap_or_default();
    let users: Vec<String> = pods
        .iter()
        .filter(|pod| uses_claim(pod))
        .map(|pod| value_text(&pod["metadata"]["name"]))
        .collect();
    page.write_list_or_none("", "Used By", &users);
    let columns = ["type", "status", "lastProbeTime", "lastTransitionTime", "reason", "message"];
    page.write_conditions(claim, &columns);
}

pub(super) fn describe_persistent_volume(page: &mut Page, volume: &Value) {
    let spec = &volume["spec"];
    page.write_name_and_namespace(volume);
    page.write_labels_and_annotations(volume);
    put!(page, 0, "Finalizers:\t{}", value_text_or(&volume["metadata"]["finalizers"], "[]"));
    put!(page, 0, "StorageClass:\t{}", value_text(&spec["storageClassName"]));
    page.write_status(volume);
    let claim = &spec["claimRef"];
    let claim = if claim.is_object() {
        format!("{}/{}", value_text(&claim["namespace"]), value_text(&claim["name"]))
    } else {
        String::new()
    };
    put!(page, 0, "Claim:\t{claim}");
    put!(page, 0, "Reclaim Policy:\t{}", value_text(&spec["persistentVolumeReclaimPolicy"]));
    put!(page, 0, "Access Modes:\t{}", format_access_modes(&spec["accessModes"]));
    put!(page, 0, "VolumeMode:\t{}", value_text(&spec["volumeMode"]));
    put!(page, 0, "Capacity:\t{}", value_text(&spec["capacity"]["storage"]));
    let terms = items(&spec["nodeAffinity"]["required"]["nodeSelectorTerms"]);
    put!(page, 0, "Node Affinity:\t{}", if terms.is_empty() { "<none>" } else { "" });
    if !terms.is_empty() {
        put!(page, 1, "Required Terms:\t");
    }
    for (index, term) in terms.iter().enumerate() {
        let rules: Vec<String> = items(&term["matchExpressions"])
            .iter()
            .map(|rule| {
                let operator = value_text(&rule["operator"]).to_lowercase();
                let values = join_array_or_none(&rule["values"], ", ");
                format!("{} {operator} [{values}]", value_text(&rule["key"]))
            })
            .collect();
        page.write_list("    ", &format!("Term {index}"), &rules);
    }
    put!(page, 0, "Message:\t{}", value_text(&volume["status"]["message"]));
    put!(page, 0, "Source:");
    write_volume_source(page, spec);
}

pub(super) fn describe_storage_class(page: &mut Page, class: &Value) {
    const DEFAULT_CLASS_ANNOTATION: &str = "storageclass.kubernetes.io/is-default-class";
    put!(page, 0, "Name:\t{}", value_text(&class["metadata"]["name"]));
    let is_default = class["metadata"]["annotations"][DEFAULT_CLASS_ANNOTATION] == "true";
    put!(page, 0, "IsDefaultClass:\t{}", if is_default { "Yes" } else { "No" });
    page.write_annotations("", "Annotations", &class["metadata"]["annotations"]);
    put!(page, 0, "Provisioner:\t{}", value_text(&class["provisioner"]));
    let parameters: Vec<String> = sorted_fields(&class["parameters"])
        .into_iter()
        .map(|(key, value)| format!("{key}={}", value_text(value)))
        .collect();
    put!(page, 0, "Parameters:\t{}", join_or_none(&parameters, ","));
    put!(
        page,
        0,
        "AllowVolumeExpansion:\t{}",
        value_text_or(&class["allowVolumeExpansion"], "<unset>")
    );
    put!(page, 0, "MountOptions:\t{}", join_array_or_none(&class["mountOptions"], ", "));
    put!(page, 0, "ReclaimPolicy:\t{}", value_text(&class["reclaimPolicy"]));
    put!(page, 0, "VolumeBindingMode:\t{}", value_text(&class["volumeBindingMode"]));
}
