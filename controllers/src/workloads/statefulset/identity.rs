//! Derives the stable identity of a StatefulSet's pods: their names, ordinals, labels and claims.
//! This module does no I/O.
//!
//! In the StatefulSet `web`, the pod with the ordinal 2 is always `web-2`. Its claim for the
//! template `data` is `data-web-2`. Because these names never change, a replacement pod finds the
//! volumes of the pod that it replaces.

use k8s_openapi::api::apps::v1::{StatefulSet, StatefulSetSpec};
use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, PersistentVolumeClaimVolumeSource, Pod, PodTemplateSpec, Volume,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::retention::owner_of_new_claim;
use crate::framework::meta;
use crate::framework::pods;
use crate::workloads::revisions::REVISION_LABEL;

/// The pod label that contains the pod's name. A Service can use this label to select a single pod.
const POD_NAME_LABEL: &str = "statefulset.kubernetes.io/pod-name";
/// The pod label that contains the pod's ordinal.
const POD_INDEX_LABEL: &str = "apps.kubernetes.io/pod-index";

pub(super) fn pod_name(set: &str, ordinal: i32) -> String {
    format!("{set}-{ordinal}")
}

/// Returns the pod's name in a form that fits into a host name or a label value. If the name is too
/// long, the part before the ordinal is shortened.
fn host_name_for_pod(pod: &str) -> String {
    let (set, ordinal) = pod.rsplit_once('-').unwrap_or_default();
    meta::name_with_suffix(set, ordinal, meta::LONGEST_LABEL)
}

/// Returns the ordinal in the pod name `pod`. Returns `None` if `pod` is not a possible pod name
/// for the StatefulSet `set`.
pub(super) fn ordinal_in_pod_name(set: &str, pod: &str) -> Option<i32> {
    let (owner, ordinal) = split_off_ordinal(pod)?;
    (owner == set).then_some(ordinal)
}

/// Splits a pod name such as `web-1` into the StatefulSet's name and the ordinal. Returns `None`
/// for a name such as `web-01`, because a StatefulSet would never give this name to a pod.
pub(super) fn split_off_ordinal(pod: &str) -> Option<(&str, i32)> {
    let (set, digits) = pod.rsplit_once('-')?;
    let ordinal: i32 = digits.parse().ok()?;
    (ordinal.to_string() == digits).then_some((set, ordinal))
}

/// Returns the name of the claim that the pod with this `ordinal` gets from the claim `template`.
pub(super) fn claim_name(set: &str, template: &PersistentVolumeClaim, ordinal: i32) -> String {
    format!("{}-{set}-{ordinal}", meta::name(&template.metadata))
}

/// Returns the names of all StatefulSets that could own a claim, judging only by the claim's name.
/// For example, `data-web-db-0` could belong to `web-db` or to `db`.
pub(super) fn possible_set_names(claim: &str) -> impl Iterator<Item = &str> {
    let stem = split_off_ordinal(claim).map(|(stem, _)| stem).unwrap_or_default();
    stem.match_indices('-').filter_map(|(position, _)| stem.get(position.saturating_add(1)..))
}

pub(super) fn claim_templates(set: &StatefulSet) -> &[PersistentVolumeClaim] {
    let templates = set.spec.as_ref().and_then(|spec| spec.volume_claim_templates.as_ref());
    templates.map(Vec::as_slice).unwrap_or_default()
}

/// Builds the PersistentVolumeClaim that the pod with this `ordinal` gets from the claim
/// `template`.
pub(super) fn build_claim(
    set: &StatefulSet,
    template: &PersistentVolumeClaim,
    ordinal: i32,
) -> PersistentVolumeClaim {
    let mut labels = template.metadata.labels.clone().unwrap_or_default();
    let selector_labels = set.spec.as_ref().and_then(|spec| spec.selector.match_labels.clone());
    labels.extend(selector_labels.unwrap_or_default());
    let mut owners = template.metadata.owner_references.clone().unwrap_or_default();
    // An object can have only one controller, and the template may already specify it.
    if meta::controller_of(&template.metadata).is_none() {
        owners.extend(owner_of_new_claim(set));
    }
    PersistentVolumeClaim {
        metadata: ObjectMeta {
            name: Some(claim_name(meta::name(&set.metadata), template, ordinal)),
            namespace: set.metadata.namespace.clone(),
            labels: Some(labels),
            annotations: template.metadata.annotations.clone(),
            finalizers: template.metadata.finalizers.clone(),
            owner_references: Some(owners).filter(|owners| !owners.is_empty()),
            ..ObjectMeta::default()
        },
        spec: template.spec.clone(),
        status: None,
    }
}

/// Builds the pod with this `ordinal` from `template`. `revision` is the name of the revision that
/// contains the template.
pub(super) fn build_pod(
    set: &StatefulSet,
    spec: &StatefulSetSpec,
    template: &PodTemplateSpec,
    revision: &str,
    ordinal: i32,
) -> Pod {
    let set_name = meta::name(&set.metadata);
    let namespace = meta::namespace(&set.metadata);
    let owner = meta::controller_reference(set);
    let mut pod = pods::from_template(template, namespace, set_name, owner);
    let name_of_pod = pod_name(set_name, ordinal);
    let labels = pod.metadata.labels.get_or_insert_default();
    labels.extend(identity_labels(&name_of_pod, ordinal));
    labels.insert(REVISION_LABEL.to_owned(), revision.to_owned());
    pod.metadata.name = Some(name_of_pod.clone());
    let pod_spec = pod.spec.get_or_insert_default();
    pod_spec.hostname = Some(host_name_for_pod(&name_of_pod));
    pod_spec.subdomain = spec.service_name.clone();
    add_claim_volumes(
        set_name,
        claim_templates(set),
        ordinal,
        pod_spec.volumes.get_or_insert_default(),
    );
    pod
}

/// Adds one volume for each claim template to the front of `volumes`. An existing volume with the
/// name of a claim template is removed.
fn add_claim_volumes(
    set: &str,
    templates: &[PersistentVolumeClaim],
    ordinal: i32,
    volumes: &mut Vec<Volume>,
) {
    volumes.retain(|volume| {
        templates.iter().all(|template| meta::name(&template.metadata) != volume.name)
    });
    let claims = templates.iter().map(|template| Volume {
        name: meta::name(&template.metadata).to_owned(),
        persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource {
            claim_name: claim_name(set, template, ordinal),
            read_only: None,
        }),
        ..Volume::default()
    });
    volumes.splice(0..0, claims);
}

/// Returns the labels that distinguish a pod from the other pods of its StatefulSet: its name and
/// its ordinal.
pub(super) fn identity_labels(pod: &str, ordinal: i32) -> [(String, String); 2] {
    [
        (POD_NAME_LABEL.to_owned(), host_name_for_pod(pod)),
        (POD_INDEX_LABEL.to_owned(), ordinal.to_string()),
    ]
}

/// Returns whether the pod has the correct labels for its name and its ordinal.
pub(super) fn has_identity_labels(pod: &Pod, ordinal: i32) -> bool {
    let labels = meta::labels(&pod.metadata);
    identity_labels(meta::name(&pod.metadata), ordinal)
        .iter()
        .all(|(label, value)| labels.get(label) == Some(value))
}

#[cfg(test)]
mod tests {
    use super::super::tests::{claim_template, stateful_set};
    use super::*;
    use crate::testing;

    #[test]
    fn ordinals_are_parsed_from_pod_names() {
        let cases = [
            ("web-0", Some(0)),
            ("web-12", Some(12)),
            ("web-2147483647", Some(i32::MAX)),
            ("web-2147483648", None),
            ("web-01", None),
            ("web-+1", None),
            ("web--1", None),
            ("web-", None),
            ("web", None),
            ("web-db-1", None),
            ("other-1", None),
        ];
        for (name, expected) in cases {
            assert_eq!(ordinal_in_pod_name("web", name), expected, "{name}");
        }
        assert_eq!(possible_set_names("data-web-db-0").collect::<Vec<_>>(), ["web-db", "db"]);
        assert_eq!(possible_set_names("data").count(), 0);
    }

    #[test]
    fn a_pod_has_its_name_host_name_labels_and_claims() {
        let mut set = stateful_set(3);
        let spec = set.spec.as_mut().unwrap();
        spec.volume_claim_templates = Some(vec![claim_template("data")]);
        let mut template = testing::template("web:1");
        let volume = |name: &str| Volume { name: name.into(), ..Volume::default() };
        template.spec.as_mut().unwrap().volumes = Some(vec![volume("data"), volume("tmp")]);
        let pod = build_pod(&set, set.spec.as_ref().unwrap(), &template, "web-abc", 2);
        assert_eq!(pod.metadata.name.as_deref(), Some("web-2"));
        assert!(has_identity_labels(&pod, 2));
        assert_eq!(
            pod.metadata.labels,
            testing::labels(&[
                ("app", "web"),
                ("controller-revision-hash", "web-abc"),
                ("statefulset.kubernetes.io/pod-name", "web-2"),
                ("apps.kubernetes.io/pod-index", "2"),
            ])
        );
        let spec = pod.spec.unwrap();
        assert_eq!(
            (spec.hostname.as_deref(), spec.subdomain.as_deref()),
            (Some("web-2"), Some("web"))
        );
        let volumes = spec.volumes.unwrap();
        let names: Vec<&str> = volumes.iter().map(|volume| volume.name.as_str()).collect();
        assert_eq!(names, ["data", "tmp"], "the claim replaces the volume of its name");
        assert_eq!(volumes[0].persistent_volume_claim.as_ref().unwrap().claim_name, "data-web-2");

        let mut data = claim_template("data");
        data.metadata.owner_references = Some(testing::controlled_by("Database", "uid-db"));
        let claim = build_claim(&set, &data, 2);
        assert_eq!(claim.metadata.owner_references, data.metadata.owner_references);
        assert_eq!(claim.metadata.name.as_deref(), Some("data-web-2"));
        assert_eq!(claim.metadata.labels, testing::labels(&[("app", "web"), ("tier", "disk")]));
    }
}
