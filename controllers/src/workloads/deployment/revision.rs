//! Revisions of a Deployment: one ReplicaSet for its current template and one for
//! each earlier template, numbered by annotation.
//!
//! `kubectl rollout history` lists the ReplicaSets by their
//! `deployment.kubernetes.io/revision`, and `rollout undo` copies the template
//! of one of them back into the Deployment. A rollback needs no code of its own: an
//! earlier template finds its old ReplicaSet, which then takes the next revision.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, ReplicaSetSpec};
use k8s_openapi::api::core::v1::{PodSpec, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sha2::{Digest, Sha256};
use skiff_api::pod::same_spec;
use skiff_api::shape::{Struct, canonicalize};

use super::spec::{self, max_surge, replicas};
use crate::framework::error::Error;
use crate::framework::meta;

/// Label that tells the pods of one ReplicaSet from those of its siblings.
pub(crate) const HASH_LABEL: &str = "pod-template-hash";
/// Annotation: position in the Deployment's history.
pub(crate) const REVISION: &str = "deployment.kubernetes.io/revision";
/// Annotation: earlier positions of a ReplicaSet that came back.
const REVISION_HISTORY: &str = "deployment.kubernetes.io/revision-history";
/// Length limit of that annotation; the oldest positions go first.
const LONGEST_HISTORY: usize = 2000;
/// Annotation: `spec.replicas` of the Deployment when the set was sized.
const DESIRED_REPLICAS: &str = "deployment.kubernetes.io/desired-replicas";
/// Annotation: the same plus the surge.
const MAX_REPLICAS: &str = "deployment.kubernetes.io/max-replicas";
/// Annotations that concern the Deployment itself, not its template.
const NOT_COPIED: [&str; 6] = [
    "kubectl.kubernetes.io/last-applied-configuration",
    REVISION,
    REVISION_HISTORY,
    DESIRED_REPLICAS,
    MAX_REPLICAS,
    "deprecated.deployment.rollback.to",
];
/// Letters and digits that cannot spell words.
const ALPHABET: &[u8; 27] = b"bcdfghjklmnpqrstvwxz2456789";

/// The ReplicaSets of a Deployment, sorted by role.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Sets {
    /// The one with the Deployment's current template.
    pub(crate) new: Option<Arc<ReplicaSet>>,
    /// All others, oldest first.
    pub(crate) old: Vec<Arc<ReplicaSet>>,
}

impl Sets {
    /// Sorts the sets that a Deployment owns. If several have its template, the one
    /// with the highest revision is the new one, then the oldest, so that all passes
    /// agree.
    pub(crate) fn of(deployment: &Deployment, mut owned: Vec<Arc<ReplicaSet>>) -> Self {
        owned.sort_by(|one, two| age(one).cmp(&age(two)));
        let template = spec::template(deployment);
        let same = |set: &ReplicaSet| template.is_some_and(|template| has_template(set, template));
        let new = owned
            .iter()
            .enumerate()
            .filter(|(_, set)| same(set))
            .max_by_key(|(position, set)| (revision_of(&set.metadata), Reverse(*position)))
            .map(|(position, _)| position);
        let new = new.map(|position| owned.remove(position));
        Self { new, old: owned }
    }

    /// All of them, the new one last.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<ReplicaSet>> {
        self.old.iter().chain(&self.new)
    }
}

fn age(set: &ReplicaSet) -> (Option<jiff::Timestamp>, &str) {
    (set.metadata.creation_timestamp.as_ref().map(|time| time.0), meta::name(&set.metadata))
}

/// Whether the set has this template, apart from its own hash label.
fn has_template(set: &ReplicaSet, template: &PodTemplateSpec) -> bool {
    let Some(own) = set.spec.as_ref().and_then(|spec| spec.template.as_ref()) else { return false };
    without_hash(own) == without_hash(template)
        && match (&own.spec, &template.spec) {
            // Most revisions differ in an image, which is cheap to compare.
            (Some(own), Some(wanted)) => images(own).eq(images(wanted)) && same_spec(own, wanted),
            (own, wanted) => own == wanted,
        }
}

fn images(spec: &PodSpec) -> impl Iterator<Item = (&str, Option<&str>)> {
    spec.containers.iter().map(|container| (container.name.as_str(), container.image.as_deref()))
}

fn without_hash(template: &PodTemplateSpec) -> ObjectMeta {
    let mut made = template.metadata.clone().unwrap_or_default();
    if let Some(labels) = &mut made.labels {
        labels.remove(HASH_LABEL);
    }
    // Only labels, annotations and finalizers reach the pods.
    ObjectMeta {
        labels: made.labels.filter(|labels| !labels.is_empty()),
        annotations: made.annotations.filter(|annotations| !annotations.is_empty()),
        finalizers: made.finalizers.filter(|finalizers| !finalizers.is_empty()),
        ..ObjectMeta::default()
    }
}

/// The template's hash. It depends neither on the build or the machine nor on
/// whether empty values are written out. Each `collision` gives another one.
pub(crate) fn template_hash(
    template: &PodTemplateSpec,
    collision: Option<i32>,
) -> Result<String, Error> {
    let invalid = |err: serde_json::Error| Error::Invalid(format!("pod template: {err}"));
    let mut value = skiff_codec::encode(template).map_err(invalid)?;
    if let Some(shape) = Struct::named("core.v1.PodTemplateSpec") {
        canonicalize(&mut value, shape)
            .map_err(|err| Error::Invalid(format!("pod template: {err}")))?;
    }
    // The types fix the order of the fields, on which existing names depend.
    let canonical: PodTemplateSpec = skiff_codec::decode(&value).map_err(invalid)?;
    let text = serde_json::to_vec(&canonical).map_err(invalid)?;
    let mut hasher = Sha256::new();
    hasher.update(&text);
    if let Some(collision) = collision {
        hasher.update(collision.to_le_bytes());
    }
    let digest = hasher.finalize();
    Ok(digest
        .iter()
        .take(10)
        .map(|byte| char::from(ALPHABET[usize::from(*byte) % ALPHABET.len()]))
        .collect())
}

/// The ReplicaSet for a Deployment's current template.
pub(crate) fn new_set(
    deployment: &Deployment,
    template: &PodTemplateSpec,
    size: i32,
    revision: i64,
) -> Result<ReplicaSet, Error> {
    let hash = template_hash(
        template,
        deployment.status.as_ref().and_then(|status| status.collision_count),
    )?;
    let mut template = template.clone();
    let labels = template.metadata.get_or_insert_default().labels.get_or_insert_default();
    labels.insert(HASH_LABEL.into(), hash.clone());
    let labels = labels.clone();
    let mut selector =
        deployment.spec.as_ref().map(|spec| spec.selector.clone()).unwrap_or_default();
    selector.match_labels.get_or_insert_default().insert(HASH_LABEL.into(), hash.clone());
    let mut annotations = copied_annotations(deployment);
    annotations.insert(REVISION.into(), revision.to_string());
    annotations.extend(size_annotations(deployment));
    Ok(ReplicaSet {
        metadata: ObjectMeta {
            name: Some(meta::derived_name(
                meta::name(&deployment.metadata),
                &hash,
                meta::LONGEST_NAME,
            )),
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

/// Revision of the new set: one above all others.
pub(crate) fn next_revision(sets: &Sets) -> i64 {
    sets.old.iter().map(|set| revision_of(&set.metadata)).max().unwrap_or(0) + 1
}

/// The revision an object carries, 0 without one.
pub(crate) fn revision_of(meta: &ObjectMeta) -> i64 {
    meta::annotation(meta, REVISION).and_then(|revision| revision.parse().ok()).unwrap_or(0)
}

/// Annotations of the new set: the Deployment's, so that its
/// `kubernetes.io/change-cause` shows in the history, its revision, and those that
/// it has already.
pub(crate) fn desired_annotations(
    deployment: &Deployment,
    set: &ReplicaSet,
    revision: i64,
) -> BTreeMap<String, String> {
    let mut annotations = set.metadata.annotations.clone().unwrap_or_default();
    annotations.extend(copied_annotations(deployment));
    let known = revision_of(&set.metadata);
    if known < revision {
        if known > 0 {
            let history = annotations.entry(REVISION_HISTORY.into()).or_default();
            if !history.is_empty() {
                history.push(',');
            }
            history.push_str(&known.to_string());
            while history.len() > LONGEST_HISTORY {
                *history = history.split_once(',').unwrap_or_default().1.to_owned();
            }
        }
        annotations.insert(REVISION.into(), revision.to_string());
    }
    annotations
}

fn copied_annotations(deployment: &Deployment) -> BTreeMap<String, String> {
    let annotations = deployment.metadata.annotations.iter().flatten();
    annotations
        .filter(|(name, _)| !NOT_COPIED.contains(&name.as_str()))
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect()
}

/// The annotations that record the Deployment's size when a set was sized.
pub(crate) fn size_annotations(deployment: &Deployment) -> [(String, String); 2] {
    let desired = replicas(deployment);
    [
        (DESIRED_REPLICAS.into(), desired.to_string()),
        (MAX_REPLICAS.into(), desired.saturating_add(max_surge(deployment)).to_string()),
    ]
}

/// The Deployment's size when `set` was sized.
pub(crate) fn desired_replicas(set: &ReplicaSet) -> Option<i32> {
    meta::annotation(&set.metadata, DESIRED_REPLICAS)?.parse().ok()
}

/// The same plus the surge.
pub(crate) fn max_replicas(set: &ReplicaSet) -> Option<i32> {
    meta::annotation(&set.metadata, MAX_REPLICAS)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ResourceRequirements;
    use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

    use super::*;
    use crate::testing;
    use crate::workloads::deployment::fixtures::{deployment, set};

    #[test]
    fn hash_tells_templates_apart() {
        let one = template_hash(&testing::template("web:1"), None).unwrap();
        assert_eq!(one, template_hash(&testing::template("web:1"), None).unwrap());
        assert_ne!(one, template_hash(&testing::template("web:2"), None).unwrap());
        assert_ne!(one, template_hash(&testing::template("web:1"), Some(1)).unwrap());
        assert_eq!(one.len(), 10);
        assert_eq!(one, "4fhkfv5cwg", "names must not depend on the build");
    }

    #[test]
    fn the_set_with_the_current_template_is_new() {
        let deployment = deployment(3, "web:2");
        let sets =
            Sets::of(&deployment, vec![set("web:2", 1, 1), set("web:1", 2, 2), set("web:3", 0, 0)]);
        assert_eq!(sets.new, Some(set("web:2", 1, 1)));
        assert_eq!(sets.old.len(), 2);
    }

    /// A template that writes out the empty values that Go programs omit, as some
    /// clients and earlier releases do, with a memory limit in any unit.
    fn verbose(image: &str, memory: &str) -> PodTemplateSpec {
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
            let mut set = Arc::unwrap_or_clone(set("web:1", 1, 1));
            set.metadata.annotations = testing::labels(&[(REVISION, &revision.to_string())]);
            set.spec.as_mut().unwrap().template = Some(template.clone());
            Arc::new(set)
        };
        let mut lean = verbose("web:1", "536870912");
        let spec = lean.spec.as_mut().unwrap();
        (spec.host_network, spec.hostname) = (None, None);
        let mut deployment = deployment(3, "web:1");
        deployment.spec.as_mut().unwrap().template = lean.clone();
        let stored = with_template(&verbose("web:1", "512Mi"), 2);
        let other = with_template(&verbose("web:1", "513Mi"), 3);
        let sets = Sets::of(&deployment, vec![Arc::clone(&other), Arc::clone(&stored)]);
        assert_eq!(sets.new.as_ref(), Some(&stored));
        // An earlier release stored the two spellings as two templates. The set
        // whose pods run stays the new one.
        let retired = with_template(&lean, 1);
        let sets = Sets::of(&deployment, vec![retired, Arc::clone(&stored)]);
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
            let mut set = Arc::unwrap_or_clone(set(image, 0, 0));
            set.metadata.annotations = testing::labels(&[(REVISION, &revision.to_string())]);
            Arc::new(set)
        };
        let sets =
            Sets::of(&deployment, vec![with_revision("web:1", 1), with_revision("web:2", 2)]);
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
        let set = new_set(&deployment, &testing::template("web:1"), 3, 1).unwrap();
        let annotations = set.metadata.annotations.unwrap();
        let names: Vec<&str> = annotations.keys().map(String::as_str).collect();
        assert_eq!(names, [DESIRED_REPLICAS, MAX_REPLICAS, REVISION, "kubernetes.io/change-cause"]);
        assert_eq!(annotations[MAX_REPLICAS], "4");
    }
}
