//! Plans changes to the revisions of a workload. Pure.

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

use super::Versioned;
use crate::framework::error::Error;
use crate::framework::meta;
use crate::workloads::deployment::template_hash;

/// Annotation of `kubectl apply`. Revisions do without it: it repeats the template.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// The next change to the revisions.
#[derive(Debug, PartialEq)]
pub(super) enum Change {
    /// None: the newest revision has the current template.
    None(Arc<ControllerRevision>),
    /// An earlier revision has the current template and takes this number.
    Renumber(Arc<ControllerRevision>, i64),
    /// No revision has the current template: create this one.
    Create(Box<ControllerRevision>),
}

/// Compares the workload's template with the observed revisions.
pub(super) fn plan_change<O: Versioned>(
    owner: &O,
    observed: &[Arc<ControllerRevision>],
) -> Result<Change, Error> {
    let Some(template) = owner.template() else {
        return Err(Error::Invalid(format!("the {} has no template", O::kind(&()))));
    };
    let data = data(template)?;
    let newest = observed.iter().map(|revision| revision.revision).max().unwrap_or(0);
    let next = newest.saturating_add(1);
    let same = |revision: &&&Arc<ControllerRevision>| {
        let known = revision.data.as_ref().map(|known| &known.0);
        known.is_some_and(|known| *known == data || has_template(known, template))
    };
    // The newest one usually matches, and reading them takes time.
    let mut newest_first: Vec<&Arc<ControllerRevision>> =
        observed.iter().filter(|revision| is_usable::<O>(revision)).collect();
    newest_first.sort_by_key(|revision| Reverse(revision.revision));
    let known = newest_first.iter().find(same).copied();
    Ok(match known {
        Some(known) if known.revision == newest => Change::None(Arc::clone(known)),
        Some(known) => Change::Renumber(Arc::clone(known), next),
        None => {
            let hash = template_hash(template, owner.collision_count())?;
            let mut labels =
                template.metadata.as_ref().map(meta::labels).cloned().unwrap_or_default();
            labels.insert(O::HASH_LABEL.into(), hash.clone());
            Change::Create(Box::new(ControllerRevision {
                metadata: ObjectMeta {
                    name: Some(meta::derived_name(
                        meta::name(owner.meta()),
                        &hash,
                        O::LONGEST_NAME,
                    )),
                    namespace: owner.meta().namespace.clone(),
                    labels: Some(labels),
                    annotations: annotations(owner.meta()),
                    owner_references: Some(vec![meta::controller_reference(owner)]),
                    ..ObjectMeta::default()
                },
                data: Some(RawExtension(data)),
                revision: next,
            }))
        }
    })
}

/// Whether pods can be made from the revision. A stored one may have too long a name.
pub(crate) fn is_usable<O: Versioned>(revision: &ControllerRevision) -> bool {
    meta::name(&revision.metadata).len() <= O::LONGEST_NAME
}

/// Unused revisions beyond the limit, oldest first.
pub(super) fn plan_cleanup(
    limit: Option<i32>,
    observed: &[Arc<ControllerRevision>],
    is_used: impl Fn(&ControllerRevision) -> bool,
) -> Vec<Arc<ControllerRevision>> {
    let mut unused: Vec<_> = observed.iter().filter(|revision| !is_used(revision)).collect();
    unused.sort_by_key(|revision| revision.revision);
    // A negative limit keeps all.
    let kept = usize::try_from(limit.unwrap_or(10)).unwrap_or(usize::MAX);
    let surplus = unused.len().saturating_sub(kept);
    unused.into_iter().take(surplus).cloned().collect()
}

/// The pod template that a revision restores.
pub(crate) fn template_of(revision: &ControllerRevision) -> Option<PodTemplateSpec> {
    restored(&revision.data.as_ref()?.0)
}

fn restored(data: &Value) -> Option<PodTemplateSpec> {
    skiff_codec::decode(data.pointer("/spec/template")?).ok()
}

/// The patch that restores the template, as `kubectl` applies it.
fn data(template: &PodTemplateSpec) -> Result<Value, Error> {
    let mut template = serde_json::to_value(template)
        .map_err(|err| Error::Invalid(format!("pod template: {err}")))?;
    template.put(&["$patch"], json!("replace"));
    Ok(json!({ "spec": { "template": template } }))
}

/// Whether a revision's patch restores an equal template, maybe spelled differently.
fn has_template(data: &Value, template: &PodTemplateSpec) -> bool {
    restored(data).is_some_and(|known| {
        equal(&*or_default(&known.metadata), &*or_default(&template.metadata))
            && same_spec(&or_default(&known.spec), &or_default(&template.spec))
    })
}

/// The annotations of a revision. `kubectl rollout history` shows
/// `kubernetes.io/change-cause`.
fn annotations(owner: &ObjectMeta) -> Option<BTreeMap<String, String>> {
    let mut annotations = owner.annotations.clone()?;
    annotations.remove(LAST_APPLIED);
    Some(annotations).filter(|annotations| !annotations.is_empty())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::apps::v1::{DaemonSet, DaemonSetSpec, StatefulSet};

    use super::*;
    use crate::testing;

    fn set(template: PodTemplateSpec) -> DaemonSet {
        let spec = DaemonSetSpec { template, ..DaemonSetSpec::default() };
        let mut metadata = testing::meta("log");
        metadata.annotations =
            testing::labels(&[("kubernetes.io/change-cause", "a new image"), (LAST_APPLIED, "{}")]);
        DaemonSet { metadata, spec: Some(spec), status: None }
    }

    fn created(set: &DaemonSet, observed: &[Arc<ControllerRevision>]) -> Arc<ControllerRevision> {
        match plan_change(set, observed).unwrap() {
            Change::Create(revision) => Arc::new(*revision),
            other => panic!("expected a new revision, not {other:?}"),
        }
    }

    #[test]
    fn templates_match_despite_empty_values() {
        let mut verbose = testing::template("log:1");
        verbose.spec.as_mut().unwrap().host_network = Some(false);
        let first = created(&set(verbose.clone()), &[]);
        assert_eq!(template_of(&first), Some(verbose));
        assert_eq!(
            first.metadata.annotations,
            testing::labels(&[("kubernetes.io/change-cause", "a new image")])
        );
        let lean = set(testing::template("log:1"));
        let observed = [Arc::clone(&first)];
        assert_eq!(plan_change(&lean, &observed).unwrap(), Change::None(Arc::clone(&first)));
        let second = created(&set(testing::template("log:2")), &observed);
        assert_eq!(second.revision, 2);
        let both = [Arc::clone(&first), second];
        assert_eq!(plan_change(&lean, &both).unwrap(), Change::Renumber(first, 3));
    }

    #[test]
    fn unused_revisions_beyond_the_limit_go_oldest_first() {
        let revision = |number| {
            let metadata = testing::meta(&format!("log-{number}"));
            Arc::new(ControllerRevision { metadata, revision: number, ..Default::default() })
        };
        let observed = [5, 3, 1, 4, 2].map(revision);
        let used = |revision: &ControllerRevision| [1, 5].contains(&revision.revision);
        let cases =
            [(None, vec![]), (Some(2), vec![2]), (Some(0), vec![2, 3, 4]), (Some(-1), vec![])];
        for (limit, expected) in cases {
            let surplus = plan_cleanup(limit, &observed, used);
            let numbers: Vec<i64> = surplus.iter().map(|revision| revision.revision).collect();
            assert_eq!(numbers, expected, "{limit:?}");
        }
    }

    #[test]
    fn a_stored_revision_is_replaced_only_if_its_name_fits_no_label() {
        for (length, is_kept) in [(52, true), (53, false)] {
            let mut daemons = set(testing::template("db:1"));
            daemons.metadata.name = Some("a".repeat(length));
            let stored = created(&daemons, &[]);
            let set: StatefulSet =
                testing::typed(json!({ "metadata": daemons.metadata, "spec": daemons.spec }));
            let change = plan_change(&set, &[Arc::clone(&stored)]).unwrap();
            assert_eq!(change == Change::None(stored), is_kept, "{length}");
        }
    }
}
