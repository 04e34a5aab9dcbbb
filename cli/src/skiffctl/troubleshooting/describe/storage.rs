//! The `describe` output for PersistentVolumes, PersistentVolumeClaims and StorageClasses.

use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, Pod, VolumeNodeAffinity,
};
use k8s_openapi::api::storage::v1::StorageClass;

use super::format::{
    bracketed, format_local_time, join_or_none, key_value_pairs, or_unset, quantity_of, value_of,
};
use super::page::{Page, put};
use super::related::{Filter, RelatedObjects};
use super::volume::write_persistent_volume_source;
use crate::skiffctl::shared::typed::{items, text};

pub(super) async fn describe_claim(
    page: &mut Page,
    claim: PersistentVolumeClaim,
    related: &RelatedObjects<'_>,
) {
    let metadata = claim.metadata;
    let spec = claim.spec.unwrap_or_default();
    let status = claim.status.unwrap_or_default();
    page.write_name_and_namespace(&metadata);
    put!(page, 0, "StorageClass:\t{}", text(&spec.storage_class_name));
    page.write_status(&metadata, text(&status.phase));
    put!(page, 0, "Volume:\t{}", text(&spec.volume_name));
    page.write_labels_and_annotations(&metadata);
    put!(page, 0, "Finalizers:\t{}", bracketed(items(&metadata.finalizers)));
    put!(page, 0, "Capacity:\t{}", quantity_of(&status.capacity, "storage").unwrap_or_default());
    put!(page, 0, "Access Modes:\t{}", format_access_modes(items(&status.access_modes)));
    put!(page, 0, "VolumeMode:\t{}", text(&spec.volume_mode));
    if let Some(source) = &spec.data_source {
        put!(page, 0, "DataSource:");
        put!(page, 1, "APIGroup:\t{}", text(&source.api_group));
        put!(page, 1, "Kind:\t{}", source.kind);
        put!(page, 1, "Name:\t{}", source.name);
    }
    let mut pods: Vec<Pod> = related.list(Filter::All).await.unwrap_or_default();
    pods.retain(|pod| uses_claim(pod, text(&metadata.name)));
    let users: Vec<String> = pods.into_iter().filter_map(|pod| pod.metadata.name).collect();
    page.write_list_or_none("", "Used By", &users);
    let titles = ["Type", "Status", "LastProbeTime", "LastTransitionTime", "Reason", "Message"];
    let rows = status.conditions.into_iter().flatten().map(|condition| {
        [
            condition.type_,
            condition.status,
            format_local_time(&condition.last_probe_time),
            format_local_time(&condition.last_transition_time),
            condition.reason.unwrap_or_default(),
            condition.message.unwrap_or_default(),
        ]
    });
    page.write_conditions(titles, rows);
}

pub(super) fn describe_persistent_volume(page: &mut Page, volume: PersistentVolume) {
    let metadata = volume.metadata;
    let spec = volume.spec.unwrap_or_default();
    let status = volume.status.unwrap_or_default();
    page.write_name_and_namespace(&metadata);
    page.write_labels_and_annotations(&metadata);
    put!(page, 0, "Finalizers:\t{}", bracketed(items(&metadata.finalizers)));
    put!(page, 0, "StorageClass:\t{}", text(&spec.storage_class_name));
    page.write_status(&metadata, text(&status.phase));
    match &spec.claim_ref {
        Some(claim) => put!(page, 0, "Claim:\t{}/{}", text(&claim.namespace), text(&claim.name)),
        None => put!(page, 0, "Claim:\t"),
    }
    put!(page, 0, "Reclaim Policy:\t{}", text(&spec.persistent_volume_reclaim_policy));
    put!(page, 0, "Access Modes:\t{}", format_access_modes(items(&spec.access_modes)));
    put!(page, 0, "VolumeMode:\t{}", text(&spec.volume_mode));
    put!(page, 0, "Capacity:\t{}", quantity_of(&spec.capacity, "storage").unwrap_or_default());
    write_node_affinity(page, spec.node_affinity.clone().unwrap_or_default());
    put!(page, 0, "Message:\t{}", text(&status.message));
    put!(page, 0, "Source:");
    write_persistent_volume_source(page, spec);
}

pub(super) fn describe_storage_class(page: &mut Page, class: StorageClass) {
    const DEFAULT_CLASS_ANNOTATION: &str = "storageclass.kubernetes.io/is-default-class";
    let annotations = &class.metadata.annotations;
    page.write_name(&class.metadata);
    let is_default = value_of(annotations, DEFAULT_CLASS_ANNOTATION) == Some("true");
    put!(page, 0, "IsDefaultClass:\t{}", if is_default { "Yes" } else { "No" });
    page.write_annotations("", annotations);
    put!(page, 0, "Provisioner:\t{}", class.provisioner);
    put!(page, 0, "Parameters:\t{}", join_or_none(&key_value_pairs(&class.parameters), ","));
    put!(page, 0, "AllowVolumeExpansion:\t{}", or_unset(class.allow_volume_expansion));
    put!(page, 0, "MountOptions:\t{}", join_or_none(items(&class.mount_options), ", "));
    put!(page, 0, "ReclaimPolicy:\t{}", text(&class.reclaim_policy));
    put!(page, 0, "VolumeBindingMode:\t{}", text(&class.volume_binding_mode));
}

fn uses_claim(pod: &Pod, name: &str) -> bool {
    let volumes = items(&skiff_api::pod::spec(pod).volumes).iter();
    let mut claims = volumes.filter_map(|volume| volume.persistent_volume_claim.as_ref());
    claims.any(|claim| claim.claim_name == name)
}

fn write_node_affinity(page: &mut Page, affinity: VolumeNodeAffinity) {
    let terms = affinity.required.unwrap_or_default().node_selector_terms;
    if terms.is_empty() {
        put!(page, 0, "Node Affinity:\t<none>");
        return;
    }
    put!(page, 0, "Node Affinity:\t");
    put!(page, 1, "Required Terms:\t");
    for (index, term) in terms.iter().enumerate() {
        let mut rules = Vec::new();
        for rule in items(&term.match_expressions) {
            let operator = rule.operator.to_lowercase();
            let values = join_or_none(items(&rule.values), ", ");
            rules.push(format!("{} {operator} [{values}]", rule.key));
        }
        page.write_list("    ", &format!("Term {index}"), &rules);
    }
}

fn format_access_modes(modes: &[String]) -> String {
    let abbreviations = modes.iter().map(|mode| match mode.as_str() {
        "ReadWriteOnce" => "RWO",
        "ReadOnlyMany" => "ROX",
        "ReadWriteMany" => "RWX",
        "ReadWriteOncePod" => "RWOP",
        unknown => unknown,
    });
    Vec::from_iter(abbreviations).join(",")
}
