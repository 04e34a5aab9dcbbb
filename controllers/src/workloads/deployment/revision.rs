//! Keeps the revision history of a Deployment in the Deployment's ReplicaSets.
//!
//! A user must be able to return to an earlier version of an application. A Deployment therefore
//! keeps one ReplicaSet for its current pod template, and one for each earlier template. The
//! annotation `deployment.kubernetes.io/revision` numbers these ReplicaSets. This number is
//! unrelated to the revision of the store.
//!
//! `kubectl rollout history` lists the ReplicaSets by their revision numbers.
//! `kubectl rollout undo` copies the template of one ReplicaSet back into the Deployment. A
//! rollback needs no special code in the controller. The old ReplicaSet now has the Deployment's
//! template, so it counts as the new ReplicaSet again and gets the next revision number.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, ReplicaSetSpec};
use k8s_openapi::api::core::v1::{PodSpec, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sha2::{Digest, Sha256};
use skiff_api::pod::same_spec;
use skiff_api::shape::{Struct, canonicalize};

use super::spec::{self, desired_pod_count, max_total_pod_count, replica_set_size, saturating_sum};
use crate::framework::error::Error;
use crate::framework::meta;

/// The label with the hash of the pod template. It distinguishes the pods of one ReplicaSet from
/// the pods of the Deployment's other ReplicaSets.
pub(crate) const HASH_LABEL: &str = "pod-template-hash";
/// The annotation with a ReplicaSet's revision number, which is its position in the Deployment's
/// history.
pub(crate) const REVISION: &str = "deployment.kubernetes.io/revision";
/// A rollback can reuse a ReplicaSet. This annotation then lists the ReplicaSet's earlier revision
/// numbers.
const REVISION_HISTORY: &str = "deployment.kubernetes.io/revision-history";
/// The maximum length of the annotation [`REVISION_HISTORY`]. If the annotation gets longer, its
/// oldest revision numbers are removed.
const MAX_HISTORY_BYTES: usize = 2000;
/// The annotation that records the Deployment's `spec.replicas` at the time when the ReplicaSet was
/// created or last resized.
const DESIRED_REPLICAS: &str = "deployment.kubernetes.io/desired-replicas";
/// The annotation that records the Deployment's `spec.replicas` plus `maxSurge` at the time when
/// the ReplicaSet was created or last resized.
const MAX_REPLICAS: &str = "deployment.kubernetes.io/max-replicas";
/// The annotations that are not copied from a Deployment to its ReplicaSets, because they do not
/// describe the pod template.
const ANNOTATIONS_NOT_COPIED: [&str; 6] = [
    "kubectl.kubernetes.io/last-applied-configuration",
    REVISION,
    REVISION_HISTORY,
    DESIRED_REPLICAS,
    MAX_REPLICAS,
    "deprecated.deployment.rollback.to",
];
/// The characters of a template hash. There are no vowels, so that a hash cannot spell a word.
const HASH_ALPHABET: &[u8; 27] = b"bcdfghjklmnpqrstvwxz2456789";
/// The number of characters in a template hash.
const HASH_LENGTH: usize = 10;

/// The ReplicaSets that a Deployment owns, divided into the new ReplicaSet and the old ReplicaSets.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct OwnedReplicaSets {
    /// The ReplicaSet with the Deployment's current pod template, or `None` if it does not exist
    /// yet.
    pub(crate) new: Option<Arc<ReplicaSet>>,
    /// The Deployment's other ReplicaSets, oldest first.
    pub(crate) old: Vec<Arc<ReplicaSet>>,
}

impl OwnedReplicaSets {
    /// Divides the ReplicaSets that a Deployment owns into the new ReplicaSet and the old
    /// ReplicaSets.
    pub(crate) fn classify(deployment: &Deployment, mut owned: Vec<Arc<ReplicaSet>>) -> Self {
        owned.sort_by(|left, right| {
            creation_time_and_name(left).cmp(&creation_time_and_name(right))
        });

        let Some(position) = position_of_new_replica_set(deployment, &owned) else {
            return Self { new: None, old: owned };
        };
        let new = owned.remove(position);
        Self { new: Some(new), old: owned }
    }

    /// Returns the old ReplicaSets, followed by the new ReplicaSet.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<ReplicaSet>> {
        self.old.iter().chain(&self.new)
    }

    /// Returns the *active* ReplicaSets, which are those whose `spec.replicas` is above zero.
    pub(crate) fn active(&self) -> impl Iterator<Item = &Arc<ReplicaSet>> {
        self.all().filter(|replica_set| replica_set_size(replica_set) > 0)
    }

    /// Calls `count_pods` for each ReplicaSet, and returns the sum of the results.
    pub(crate) fn sum_over_all(&self, count_pods: fn(&ReplicaSet) -> i32) -> i32 {
        saturating_sum(self.all().map(|replica_set| count_pods(replica_set)))
    }
}

/// Returns the sort key that puts the oldest ReplicaSet first.
fn creation_time_and_name(replica_set: &ReplicaSet) -> (Option<jiff::Timestamp>, &str) {
    let created = replica_set.metadata.creation_timestamp.as_ref().map(|time| time.0);
    (created, meta::name(&replica_set.metadata))
}

/// Returns the position in `oldest_first` of the ReplicaSet with the Deployment's current template.
fn position_of_new_replica_set(
    deployment: &Deployment,
    oldest_first: &[Arc<ReplicaSet>],
) -> Option<usize> {
    let template = spec::template(deployment)?;
    let candidates = oldest_first.iter().enumerate();
    let matching = candidates.filter(|(_, replica_set)| has_template(replica_set, template));

    // Several ReplicaSets can have the Deployment's template, and the controller must always pick
    // the same one as the new ReplicaSet. So prefer the highest revision number, and among equal
    // numbers the oldest ReplicaSet.
    let (position, _) = matching.max_by_key(|(position, replica_set)| {
        (revision_of(&replica_set.metadata), Reverse(*position))
    })?;
    Some(position)
}

/// Returns true if the ReplicaSet has the pod template `desired`. The comparison ignores the label
/// `pod-template-hash`, which the controller adds to the template of each ReplicaSet.
fn has_template(replica_set: &ReplicaSet, desired: &PodTemplateSpec) -> bool {
    let Some(spec) = &replica_set.spec else { return false };
    let Some(observed) = &spec.template else { return false };
    if comparable_metadata(observed) != comparable_metadata(desired) {
        return false;
    }

    match (&observed.spec, &desired.spec) {
        (Some(observed_spec), Some(desired_spec)) => {
            // Compare the images first. This is cheap, and most revisions differ in an image.
            let same_images = container_images(observed_spec).eq(container_images(desired_spec));
            same_images && same_spec(observed_spec, desired_spec)
        }
        (None, None) => true,
        _ => false,
    }
}

/// Returns the name and the image of each container in a pod's spec.
fn container_images(spec: &PodSpec) -> impl Iterator<Item = (&str, Option<&str>)> {
    spec.containers.iter().map(|container| (container.name.as_str(), container.image.as_deref()))
}

/// Returns the part of a template's metadata that matters when two templates are compared.
fn comparable_metadata(template: &PodTemplateSpec) -> ObjectMeta {
    let mut metadata = template.metadata.clone().unwrap_or_default();
    if let Some(labels) = &mut metadata.labels {
        labels.remove(HASH_LABEL);
    }

    // Pods get only the labels, annotations and finalizers from their template. An empty field
    // counts the same as a missing field.
    ObjectMeta {
        labels: metadata.labels.filter(|labels| !labels.is_empty()),
        annotations: metadata.annotations.filter(|annotations| !annotations.is_empty()),
        finalizers: metadata.finalizers.filter(|finalizers| !finalizers.is_empty()),
        ..ObjectMeta::default()
    }
}

/// Computes a short hash of a pod template, for use in names and labels.
///
/// The hash is the same in every build and on every machine. It also does not depend on whether the
/// template contains or omits empty values. Each `collision_count` gives a different hash.
pub(crate) fn template_hash(
    template: &PodTemplateSpec,
    collision_count: Option<i32>,
) -> Result<String, Error> {
    let to_error = |err: serde_json::Error| {
        Error::Invalid(format!("cannot compute the hash of the pod template: {err}"))
    };

    // Convert the template to its canonical form, so that equal templates get the same hash.
    let mut value = skiff_codec::encode(template).map_err(to_error)?;
    if let Some(shape) = Struct::named("core.v1.PodTemplateSpec") {
        canonicalize(&mut value, shape).map_err(|err| {
            Error::Invalid(format!("cannot compute the hash of the pod template: {err}"))
        })?;
    }

    // Convert the value back to the Rust type, because the type determines the order of the fields
    // in the JSON text. That text is hashed, and the hash is part of each ReplicaSet's name. With
    // another order, the hashes would no longer match the names of existing ReplicaSets.
    let canonical: PodTemplateSpec = skiff_codec::decode(&value).map_err(to_error)?;
    let json = serde_json::to_vec(&canonical).map_err(to_error)?;

    let mut hasher = Sha256::new();
    hasher.update(&json);
    if let Some(collision_count) = collision_count {
        hasher.update(collision_count.to_le_bytes());
    }
    let digest = hasher.finalize();

    // Convert the first bytes of the digest to one character each.
    let to_character =
        |byte: &u8| char::from(HASH_ALPHABET[usize::from(*byte) % HASH_ALPHABET.len()]);
    Ok(digest.iter().take(HASH_LENGTH).map(to_character).collect())
}

/// Builds the ReplicaSet for the Deployment's current `template`, with `size` replicas and the
/// revision number `revision`.
pub(crate) fn build_replica_set(
    deployment: &Deployment,
    template: &PodTemplateSpec,
    size: i32,
    revision: i64,
) -> Result<ReplicaSet, Error> {
    let collision_count = deployment.status.as_ref().and_then(|status| status.collision_count);
    let hash = template_hash(template, collision_count)?;
    let name = meta::name_with_suffix(meta::name(&deployment.metadata), &hash, meta::LONGEST_NAME);

    // Add the hash to the labels of the pods. The ReplicaSet itself gets the same labels.
    let mut template = template.clone();
    let pod_labels = template.metadata.get_or_insert_default().labels.get_or_insert_default();
    pod_labels.insert(HASH_LABEL.into(), hash.clone());
    let labels = pod_labels.clone();

    // Add the hash to the selector, so that the ReplicaSet does not select pods of other revisions.
    let mut selector =
        deployment.spec.as_ref().map(|spec| spec.selector.clone()).unwrap_or_default();
    selector.match_labels.get_or_insert_default().insert(HASH_LABEL.into(), hash);

    let mut annotations = annotations_to_copy(deployment);
    annotations.insert(REVISION.into(), revision.to_string());
    annotations.extend(replica_count_annotations(deployment));

    Ok(ReplicaSet {
        metadata: ObjectMeta {
            name: Some(name),
            namespace: deployment.metadata.namespace.clone(),
            labels: Some(labels),
            annotations: Some(annotations),
            owner_references: Some(vec![meta::controller_reference(deployment)]),
            ..ObjectMeta::default()
        },
        spec: Some(ReplicaSetSpec {
            replicas: Some(size),
            min_ready_seconds: spec::min_ready_seconds(deployment),
            selector,
            template: Some(template),
        }),
        status: None,
    })
}

/// Returns the revision number for the new ReplicaSet, which is one above the highest number of the
/// old ReplicaSets.
pub(crate) fn next_revision(replica_sets: &OwnedReplicaSets) -> i64 {
    let old_revisions = replica_sets.old.iter().map(|old| revision_of(&old.metadata));
    old_revisions.max().unwrap_or(0) + 1
}

/// Returns the revision number in an object's annotation, or 0 if the object has no valid number.
pub(crate) fn revision_of(meta: &ObjectMeta) -> i64 {
    meta::annotation(meta, REVISION).and_then(|revision| revision.parse().ok()).unwrap_or(0)
}

/// Returns the annotations that the new ReplicaSet should have. The ReplicaSet keeps its existing
/// annotations, gets those of the Deployment, and gets a revision number of at least `revision`.
pub(crate) fn desired_annotations(
    deployment: &Deployment,
    replica_set: &ReplicaSet,
    revision: i64,
) -> BTreeMap<String, String> {
    // Copy the Deployment's annotations, so that `kubectl rollout history` can show the
    // `kubernetes.io/change-cause` of this revision.
    let mut annotations = replica_set.metadata.annotations.clone().unwrap_or_default();
    annotations.extend(annotations_to_copy(deployment));

    // The revision number of a ReplicaSet never decreases.
    let previous_revision = revision_of(&replica_set.metadata);
    if previous_revision >= revision {
        return annotations;
    }

    // If the ReplicaSet already has an earlier revision number, it is being reused, as in a
    // rollback. Save that earlier number in the ReplicaSet's annotation `revision-history`.
    if previous_revision > 0 {
        let history = annotations.entry(REVISION_HISTORY.into()).or_default();
        append_to_revision_history(history, previous_revision);
    }
    annotations.insert(REVISION.into(), revision.to_string());
    annotations
}

/// Appends `revision` to a comma-separated list of revision numbers. If the list gets too long,
/// the oldest numbers are removed.
fn append_to_revision_history(history: &mut String, revision: i64) {
    if !history.is_empty() {
        history.push(',');
    }
    history.push_str(&revision.to_string());

    while history.len() > MAX_HISTORY_BYTES {
        let (_oldest, newer) = history.split_once(',').unwrap_or_default();
        *history = newer.to_owned();
    }
}

/// Returns the Deployment's annotations that are copied to its new ReplicaSet.
fn annotations_to_copy(deployment: &Deployment) -> BTreeMap<String, String> {
    let annotations = deployment.metadata.annotations.iter().flatten();
    annotations
        .filter(|(name, _)| !ANNOTATIONS_NOT_COPIED.contains(&name.as_str()))
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect()
}

/// Returns two annotations for a ReplicaSet. They record how many replicas its Deployment currently
/// wants. The controller later compares them with the Deployment, to find out whether the
/// Deployment was scaled.
pub(crate) fn replica_count_annotations(deployment: &Deployment) -> [(String, String); 2] {
    [
        (DESIRED_REPLICAS.into(), desired_pod_count(deployment).to_string()),
        (MAX_REPLICAS.into(), max_total_pod_count(deployment).to_string()),
    ]
}

/// Returns the `spec.replicas` that the Deployment had when the ReplicaSet was created or last
/// resized. Returns `None` if the ReplicaSet has no valid annotation with this number.
pub(crate) fn annotated_desired_replicas(replica_set: &ReplicaSet) -> Option<i32> {
    meta::annotation(&replica_set.metadata, DESIRED_REPLICAS)?.parse().ok()
}

/// Returns the `spec.replicas` plus `maxSurge` that the Deployment had when the ReplicaSet was
/// created or last resized. Returns `None` if the ReplicaSet has no valid annotation with this
/// number.
pub(crate) fn annotated_max_replicas(replica_set: &ReplicaSet) -> Option<i32> {
    meta::annotation(&replica_set.metadata, MAX_REPLICAS)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ResourceRequirements;
    use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

    use super::*;
    use crate::testing;
    use crate::workloads::deployment::fixtures::{deployment, replica_set};

    #[test]
    fn hash_tells_templates_apart() {
        let hash = template_hash(&testing::template("web:1"), None).unwrap();
        assert_eq!(hash, template_hash(&testing::template("web:1"), None).unwrap());
        assert_ne!(hash, template_hash(&testing::template("web:2"), None).unwrap());
        assert_ne!(hash, template_hash(&testing::template("web:1"), Some(1)).unwrap());
        assert_eq!(hash.len(), 10);
        assert_eq!(hash, "4fhkfv5cwg", "names must not depend on the build");
    }

    #[test]
    fn the_set_with_the_current_template_is_new() {
        let deployment = deployment(3, "web:2");
        let sets = OwnedReplicaSets::classify(
            &deployment,
            vec![
                replica_set("web:2", 1, 1),
                replica_set("web:1", 2, 2),
                replica_set("web:3", 0, 0),
            ],
        );
        assert_eq!(sets.new, Some(replica_set("web:2", 1, 1)));
        assert_eq!(sets.old.len(), 2);
    }

    /// Builds a pod template that contains empty values which Go programs would omit. Some clients
    /// write such templates, and stored objects have them. `memory` is the memory limit, in any
    /// unit.
    fn template_with_empty_values(image: &str, memory: &str) -> PodTemplateSpec {
        let mut template = testing::template(image);
        let spec = template.spec.get_or_insert_default();
        spec.host_network = Some(false);
        spec.hostname = Some(String::new());
        let limits = [("memory".to_owned(), Quantity(memory.to_owned()))].into();
        spec.containers[0].resources =
            Some(ResourceRequirements { limits: Some(limits), ..ResourceRequirements::default() });
        template
    }

    #[test]
    fn templates_match_despite_empty_values_and_other_units() {
        let with_template = |template: &PodTemplateSpec, revision: i64| {
            let mut set = Arc::unwrap_or_clone(replica_set("web:1", 1, 1));
            set.metadata.annotations = testing::labels(&[(REVISION, &revision.to_string())]);
            set.spec.as_mut().unwrap().template = Some(template.clone());
            Arc::new(set)
        };
        let mut lean = template_with_empty_values("web:1", "536870912");
        let spec = lean.spec.as_mut().unwrap();
        spec.host_network = None;
        spec.hostname = None;
        let mut deployment = deployment(3, "web:1");
        deployment.spec.as_mut().unwrap().template = lean.clone();
        let stored = with_template(&template_with_empty_values("web:1", "512Mi"), 2);
        let other = with_template(&template_with_empty_values("web:1", "513Mi"), 3);
        let sets =
            OwnedReplicaSets::classify(&deployment, vec![Arc::clone(&other), Arc::clone(&stored)]);
        assert_eq!(sets.new.as_ref(), Some(&stored));
        // A stored Deployment may have two ReplicaSets for two spellings of the same
        // template. The ReplicaSet with the higher revision number runs the pods, so it must stay
        // the new ReplicaSet.
        let retired = with_template(&lean, 1);
        let sets = OwnedReplicaSets::classify(&deployment, vec![retired, Arc::clone(&stored)]);
        assert_eq!(sets.new.as_ref(), Some(&stored));
    }

    #[test]
    fn the_hash_ignores_empty_values() {
        let mut full = testing::template("web:1");
        let spec = full.spec.as_mut().unwrap();
        spec.host_network = Some(false);
        spec.containers[0].resources = Some(ResourceRequirements::default());
        assert_eq!(
            template_hash(&full, None).unwrap(),
            template_hash(&testing::template("web:1"), None).unwrap()
        );
    }

    #[test]
    fn a_rollback_gives_the_old_set_the_next_revision() {
        let deployment = deployment(3, "web:1");
        let with_revision = |image, revision: i64| {
            let mut set = Arc::unwrap_or_clone(replica_set(image, 0, 0));
            set.metadata.annotations = testing::labels(&[(REVISION, &revision.to_string())]);
            Arc::new(set)
        };
        let sets = OwnedReplicaSets::classify(
            &deployment,
            vec![with_revision("web:1", 1), with_revision("web:2", 2)],
        );
        assert_eq!(next_revision(&sets), 3);
        let new = sets.new.unwrap();
        let annotations = desired_annotations(&deployment, &new, 3);
        assert_eq!(annotations[REVISION], "3");
        assert_eq!(annotations[REVISION_HISTORY], "1");
        let mut settled = Arc::unwrap_or_clone(new);
        settled.metadata.annotations = Some(annotations.clone());
        assert_eq!(
            desired_annotations(&deployment, &settled, 3),
            annotations,
            "nothing is written twice"
        );
    }

    #[test]
    fn change_cause_is_copied_and_apply_state_is_not() {
        let mut deployment = deployment(3, "web:1");
        deployment.metadata.annotations = testing::labels(&[
            ("kubernetes.io/change-cause", "image web:1"),
            ("kubectl.kubernetes.io/last-applied-configuration", "{}"),
        ]);
        let set = build_replica_set(&deployment, &testing::template("web:1"), 3, 1).unwrap();
        let annotations = set.metadata.annotations.unwrap();
        let names: Vec<&str> = annotations.keys().map(String::as_str).collect();
        assert_eq!(names, [DESIRED_REPLICAS, MAX_REPLICAS, REVISION, "kubernetes.io/change-cause"]);
        assert_eq!(annotations[MAX_REPLICAS], "4");
    }
}
