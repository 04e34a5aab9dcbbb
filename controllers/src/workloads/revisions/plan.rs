//! Plans the changes to the ControllerRevisions of a workload. This module does no I/O.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::runtime::RawExtension;
use serde_json::{Value, json};
use skiff_api::field::or_default;
use skiff_api::pod::same_spec;
use skiff_api::shape::equal;
use skiff_api::untyped::Place as _;

use super::RevisionedWorkload;
use crate::framework::error::Error;
use crate::framework::meta;
use crate::workloads::deployment::template_hash;

/// The annotation that `kubectl apply` writes. It is not copied to revisions, because it would
/// repeat the pod template.
const LAST_APPLIED_ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// A workload's newest revision must have the current pod template. This is the write that achieves
/// that.
#[derive(Debug, PartialEq)]
pub(super) enum RevisionChange {
    /// No write is needed, because this revision is the newest and has the current template.
    UpToDate(Arc<ControllerRevision>),
    /// This earlier revision has the current template. It gets this number, which makes it the
    /// newest revision.
    Renumber(Arc<ControllerRevision>, i64),
    /// No revision has the current template, so this revision must be created.
    Create(Box<ControllerRevision>),
}

/// Compares the workload's pod template with the `observed` revisions, and decides whether a
/// revision must be created or renumbered.
pub(super) fn plan_revision_change<O: RevisionedWorkload>(
    owner: &O,
    observed: &[Arc<ControllerRevision>],
) -> Result<RevisionChange, Error> {
    let Some(template) = owner.template() else {
        return Err(Error::Invalid(format!("the {} has no pod template", O::kind(&()))));
    };
    let patch = template_patch(template)?;
    let newest_number = observed.iter().map(|revision| revision.revision).max().unwrap_or(0);
    let next_number = newest_number.saturating_add(1);
    let has_current_template = |revision: &ControllerRevision| {
        let Some(RawExtension(stored_patch)) = &revision.data else { return false };
        *stored_patch == patch || patch_restores_template(stored_patch, template)
    };

    // Compare the newest revision first. It usually matches, and decoding a revision takes time.
    let mut newest_first: Vec<&Arc<ControllerRevision>> =
        observed.iter().filter(|revision| has_usable_name::<O>(revision)).collect();
    newest_first.sort_by_key(|revision| Reverse(revision.revision));
    let matching = newest_first.into_iter().find(|revision| has_current_template(revision));
    if let Some(revision) = matching {
        if revision.revision == newest_number {
            return Ok(RevisionChange::UpToDate(Arc::clone(revision)));
        }
        return Ok(RevisionChange::Renumber(Arc::clone(revision), next_number));
    }

    // No existing ControllerRevision contains the workload's current pod template, so build a new
    // one. Its name ends with a hash of the template.
    let hash = template_hash(template, owner.collision_count())?;
    let name = meta::name_with_suffix(meta::name(owner.meta()), &hash, O::MAX_REVISION_NAME_LENGTH);
    let template_labels = template.metadata.as_ref().map(meta::labels);
    let mut labels = template_labels.cloned().unwrap_or_default();
    labels.insert(O::HASH_LABEL.into(), hash);
    let revision = ControllerRevision {
        metadata: ObjectMeta {
            name: Some(name),
            namespace: owner.meta().namespace.clone(),
            labels: Some(labels),
            annotations: revision_annotations(owner.meta()),
            owner_references: Some(vec![meta::controller_reference(owner)]),
            ..ObjectMeta::default()
        },
        data: Some(RawExtension(patch)),
        revision: next_number,
    };
    Ok(RevisionChange::Create(Box::new(revision)))
}

/// Returns whether pods can be created from the revision. A stored revision may have a name that is
/// too long for the label of a pod.
pub(crate) fn has_usable_name<O: RevisionedWorkload>(revision: &ControllerRevision) -> bool {
    meta::name(&revision.metadata).len() <= O::MAX_REVISION_NAME_LENGTH
}

/// Returns the unused revisions that exceed the history `limit`, oldest first. The default limit is
/// 10.
pub(super) fn plan_revision_cleanup(
    limit: Option<i32>,
    observed: &[Arc<ControllerRevision>],
    is_used: impl Fn(&ControllerRevision) -> bool,
) -> Vec<Arc<ControllerRevision>> {
    let mut unused: Vec<_> = observed.iter().filter(|revision| !is_used(revision)).collect();
    unused.sort_by_key(|revision| revision.revision);
    // A negative limit keeps all revisions.
    let revisions_to_keep = usize::try_from(limit.unwrap_or(10)).unwrap_or(usize::MAX);
    let surplus_count = unused.len().saturating_sub(revisions_to_keep);
    unused.into_iter().take(surplus_count).cloned().collect()
}

/// Decodes the pod template that is stored in a revision. Returns `None` if the revision contains
/// no valid template.
pub(crate) fn revision_pod_template(revision: &ControllerRevision) -> Option<PodTemplateSpec> {
    decode_template_from_patch(&revision.data.as_ref()?.0)
}

fn decode_template_from_patch(patch: &Value) -> Option<PodTemplateSpec> {
    skiff_codec::decode(patch.pointer("/spec/template")?).ok()
}

/// Builds the patch that a revision stores. `kubectl rollout undo` applies this patch to restore
/// the pod template.
fn template_patch(template: &PodTemplateSpec) -> Result<Value, Error> {
    let mut template = serde_json::to_value(template)
        .map_err(|err| Error::Invalid(format!("cannot convert the pod template to JSON: {err}")))?;
    template.put(&["$patch"], json!("replace"));
    Ok(json!({ "spec": { "template": template } }))
}

/// Returns whether the pod template in a revision's patch is equivalent to `template`. The two
/// templates may be written differently, for example with empty values.
fn patch_restores_template(patch: &Value, template: &PodTemplateSpec) -> bool {
    let Some(stored) = decode_template_from_patch(patch) else { return false };
    let has_same_metadata = equal(&*or_default(&stored.metadata), &*or_default(&template.metadata));
    has_same_metadata && same_spec(&or_default(&stored.spec), &or_default(&template.spec))
}

/// Returns the workload's annotations that are copied to a new revision. For example,
/// `kubectl rollout history` shows the annotation `kubernetes.io/change-cause`.
fn revision_annotations(owner: &ObjectMeta) -> Option<BTreeMap<String, String>> {
    let mut annotations = owner.annotations.clone()?;
    annotations.remove(LAST_APPLIED_ANNOTATION);
    Some(annotations).filter(|annotations| !annotations.is_empty())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::apps::v1::{DaemonSet, DaemonSetSpec, StatefulSet};

    use super::*;
    use crate::testing;

    fn daemon_set_with_template(template: PodTemplateSpec) -> DaemonSet {
        let spec = DaemonSetSpec { template, ..DaemonSetSpec::default() };
        let mut metadata = testing::meta("log");
        metadata.annotations = testing::labels(&[
            ("kubernetes.io/change-cause", "a new image"),
            (LAST_APPLIED_ANNOTATION, "{}"),
        ]);
        DaemonSet { metadata, spec: Some(spec), status: None }
    }

    fn expect_new_revision(
        set: &DaemonSet,
        observed: &[Arc<ControllerRevision>],
    ) -> Arc<ControllerRevision> {
        match plan_revision_change(set, observed).unwrap() {
            RevisionChange::Create(revision) => Arc::new(*revision),
            other => panic!("expected a new revision, not {other:?}"),
        }
    }

    #[test]
    fn templates_match_despite_empty_values() {
        let mut verbose = testing::template("log:1");
        verbose.spec.as_mut().unwrap().host_network = Some(false);
        let first = expect_new_revision(&daemon_set_with_template(verbose.clone()), &[]);
        assert_eq!(revision_pod_template(&first), Some(verbose));
        assert_eq!(
            first.metadata.annotations,
            testing::labels(&[("kubernetes.io/change-cause", "a new image")])
        );
        let lean = daemon_set_with_template(testing::template("log:1"));
        let observed = [Arc::clone(&first)];
        assert_eq!(
            plan_revision_change(&lean, &observed).unwrap(),
            RevisionChange::UpToDate(Arc::clone(&first))
        );
        let second =
            expect_new_revision(&daemon_set_with_template(testing::template("log:2")), &observed);
        assert_eq!(second.revision, 2);
        let both = [Arc::clone(&first), second];
        assert_eq!(plan_revision_change(&lean, &both).unwrap(), RevisionChange::Renumber(first, 3));
    }

    #[test]
    fn unused_revisions_beyond_the_limit_are_deleted_oldest_first() {
        let revision = |number| {
            let metadata = testing::meta(&format!("log-{number}"));
            Arc::new(ControllerRevision { metadata, revision: number, ..Default::default() })
        };
        let observed = [5, 3, 1, 4, 2].map(revision);
        let used = |revision: &ControllerRevision| [1, 5].contains(&revision.revision);
        let cases =
            [(None, vec![]), (Some(2), vec![2]), (Some(0), vec![2, 3, 4]), (Some(-1), vec![])];
        for (limit, expected) in cases {
            let surplus = plan_revision_cleanup(limit, &observed, used);
            let numbers: Vec<i64> = surplus.iter().map(|revision| revision.revision).collect();
            assert_eq!(numbers, expected, "{limit:?}");
        }
    }

    #[test]
    fn a_stored_revision_is_replaced_only_if_its_name_fits_no_label() {
        for (length, is_kept) in [(52, true), (53, false)] {
            let mut daemon_set = daemon_set_with_template(testing::template("db:1"));
            daemon_set.metadata.name = Some("a".repeat(length));
            let stored = expect_new_revision(&daemon_set, &[]);
            let set: StatefulSet =
                testing::typed(json!({ "metadata": daemon_set.metadata, "spec": daemon_set.spec }));
            let change = plan_revision_change(&set, &[Arc::clone(&stored)]).unwrap();
            assert_eq!(change == RevisionChange::UpToDate(stored), is_kept, "{length}");
        }
    }
}
