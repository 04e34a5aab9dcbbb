//! `rollout history` and `rollout undo`: list the revisions of a workload, and roll back to an
//! earlier revision.
//!
//! The revisions of a Deployment are its ReplicaSets. The revisions of other workloads are
//! ControllerRevisions. The `data` of a ControllerRevision is a patch that restores the pod
//! template.

use anyhow::{Context, bail};
use serde_json::{Value, json};
use skiff_api::untyped::Place as _;

use super::WorkloadKind;
use crate::skiffctl::advanced::apply::LAST_APPLIED;
use crate::skiffctl::args::{DryRun, WriteObjectArgs};
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::errors::Failures;
use crate::skiffctl::shared::tabs;
use crate::skiffctl::shared::target::{self, FoundObject};
use crate::skiffctl::shared::write::{
    JSON_PATCH, ResultPrinter, STRATEGIC_MERGE_PATCH, field_manager_query, remove_field,
};
use crate::skiffctl::troubleshooting::describe;

/// The annotation that contains the revision number of a Deployment or a ReplicaSet.
const REVISION_ANNOTATION: &str = "deployment.kubernetes.io/revision";
/// The annotation that records why a revision was created.
const CHANGE_CAUSE_ANNOTATION: &str = "kubernetes.io/change-cause";
/// The name of the label that tells the ReplicaSets of one Deployment apart. The Deployment
/// controller adds this label to the pod template of each ReplicaSet. The pod template that the
/// user wrote does not have this label.
const TEMPLATE_HASH: &str = "pod-template-hash";

/// The annotations that controllers and `apply` maintain. A rollback does not change these
/// annotations.
const MAINTAINED_ANNOTATIONS: [&str; 6] = [
    LAST_APPLIED,
    REVISION_ANNOTATION,
    "deployment.kubernetes.io/revision-history",
    "deployment.kubernetes.io/desired-replicas",
    "deployment.kubernetes.io/max-replicas",
    "deprecated.deployment.rollback.to",
];

/// A revision number, and the ReplicaSet or ControllerRevision that contains the pod template of
/// that revision.
type Revision = (i64, Value);

/// Returns the revisions of a workload, oldest first.
async fn fetch_revisions(session: &Session, found: &FoundObject) -> anyhow::Result<Vec<Revision>> {
    let workload = WorkloadKind::from_kind(&found.kind)?;
    let is_deployment = workload == WorkloadKind::Deployment;
    let resource = if is_deployment { "replicasets.apps" } else { "controllerrevisions.apps" };
    let selector = target::selector_of(&found.object).unwrap_or_default();
    let kind = session.kinds().await?.find(resource)?;
    let list = session.get(&kind.selector_path(&found.namespace, &selector)).await?;
    let is_owned = |object: &Value| {
        let owners = object["metadata"]["ownerReferences"].as_array();
        owners.into_iter().flatten().any(|owner| owner["uid"] == found.object["metadata"]["uid"])
    };
    let number = |object: &Value| {
        if is_deployment { annotated_revision(object) } else { object["revision"].as_i64() }
    };
    let mut revisions: Vec<Revision> = target::into_list_items(list)
        .into_iter()
        .filter(is_owned)
        .filter_map(|object| Some((number(&object)?, object)))
        .collect();
    revisions.sort_by_key(|(revision, _)| *revision);
    Ok(revisions)
}

pub(super) fn annotated_revision(object: &Value) -> Option<i64> {
    object["metadata"]["annotations"][REVISION_ANNOTATION].as_str()?.parse().ok()
}

/// Returns the pod template in a ReplicaSet or a ControllerRevision.
fn pod_template_of(revision: &Value) -> Value {
    let source = if revision["data"].is_object() { &revision["data"] } else { revision };
    let mut template = source["spec"]["template"].clone();
    remove_field(&mut template, "$patch");
    template
}

pub(super) async fn run(
    session: &Session,
    objects: &[FoundObject],
    revision: i64,
) -> anyhow::Result<()> {
    for found in objects {
        let revisions = fetch_revisions(session, found).await?;
        if revision != 0 {
            let wanted = revisions.into_iter().find(|(number, _)| *number == revision);
            let (_, wanted) = wanted
                .with_context(|| format!("unable to find the specified revision {revision}"))?;
            println!("{} with revision #{revision}", found.type_and_name());
            print!("{}", describe::describe_pod_template(&pod_template_of(&wanted)));
            continue;
        }
        if revisions.is_empty() {
            println!("{}\nNo rollout history found.", found.type_and_name());
            continue;
        }
        let mut table = format!("{} \nREVISION\tCHANGE-CAUSE\n", found.type_and_name());
        for (number, object) in revisions {
            let cause = object["metadata"]["annotations"][CHANGE_CAUSE_ANNOTATION].as_str();
            table.push_str(&format!("{number}\t{}\n", cause.unwrap_or("<none>")));
        }
        println!("{}", tabs::align(&table));
    }
    Ok(())
}

pub(super) async fn roll_back_workloads_and_report(
    session: &Session,
    objects: &[FoundObject],
    write: &WriteObjectArgs,
    to_revision: i64,
) -> anyhow::Result<()> {
    let report = ResultPrinter::new(write)?;
    let mut failures = Failures::default();
    for found in objects {
        match roll_back_workload(session, found, write, to_revision).await {
            Ok((object, done)) => report.print_result(&found.kind, object, &done)?,
            Err(error) => failures.add(error),
        }
    }
    failures.into_result()
}

/// Rolls one workload back. Returns the workload after the rollback, and the text that reports the
/// result, such as `rolled back`.
pub(crate) async fn roll_back_workload(
    session: &Session,
    found: &FoundObject,
    write: &WriteObjectArgs,
    to_revision: i64,
) -> anyhow::Result<(Value, String)> {
    let object = &found.object;
    if object["spec"]["paused"] == true {
        bail!(
            "you cannot rollback a paused deployment; resume it first with 'skiffctl rollout \
             resume' and try again"
        );
    }
    let revisions = fetch_revisions(session, found).await?;
    let current = revisions.last().map_or(0, |(number, _)| *number);
    let (number, wanted) = plan_undo(current, &revisions, to_revision)?;
    if write.dry_run == DryRun::Client {
        if write.output.is_none() {
            print!("{}", describe::describe_pod_template(&pod_template_of(wanted)));
        }
        return Ok((object.clone(), "rolled back".into()));
    }
    let path = found.path() + &field_manager_query(write, "rollout");
    let changed = if wanted["data"].is_object() {
        session.patch(&path, STRATEGIC_MERGE_PATCH, &wanted["data"]).await?
    } else {
        let mut template = pod_template_of(wanted);
        remove_field(template.place(&["metadata", "labels"]), TEMPLATE_HASH);
        if template == object["spec"]["template"] {
            object.clone()
        } else {
            // Replace the whole pod template. A merge would keep the fields that the earlier
            // revision does not have.
            let patch = json!([
                {"op": "replace", "path": "/spec/template", "value": template},
                {"op": "add", "path": "/metadata/annotations", "value": annotations_after_rollback(object, wanted)},
            ]);
            session.patch(&path, JSON_PATCH, &patch).await?
        }
    };
    let is_unchanged = changed["metadata"]["generation"] == object["metadata"]["generation"];
    let done = if is_unchanged {
        format!("skipped rollback (current template already matches revision {number})")
    } else {
        "rolled back".into()
    };
    Ok((changed, done))
}

/// Returns the annotations that a Deployment has after a rollback to `replica_set`. The Deployment
/// keeps the annotations that controllers and `apply` maintain. All other annotations come from the
/// ReplicaSet.
fn annotations_after_rollback(deployment: &Value, replica_set: &Value) -> Value {
    let select = |object: &Value, maintained: bool| {
        let all = object["metadata"]["annotations"].as_object().cloned().unwrap_or_default();
        all.into_iter()
            .filter(move |(key, _)| MAINTAINED_ANNOTATIONS.contains(&key.as_str()) == maintained)
    };
    let from_deployment = select(deployment, true);
    let from_replica_set = select(replica_set, false);
    Value::Object(from_deployment.chain(from_replica_set).collect())
}

/// Finds the revision to roll back to. If `to_revision` is 0, this is the newest revision before
/// the `current` revision.
fn plan_undo(current: i64, revisions: &[Revision], to_revision: i64) -> anyhow::Result<&Revision> {
    let found = match to_revision {
        0 => revisions.iter().rev().find(|(revision, _)| *revision < current),
        wanted => revisions.iter().find(|(revision, _)| *revision == wanted),
    };
    match found {
        Some(revision) => Ok(revision),
        None if to_revision == 0 => bail!("no rollout history found"),
        None => bail!("unable to find specified revision {to_revision} in history"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undo_finds_the_revision() {
        let revisions = [1, 3, 4].map(|number| (number, json!({})));
        let undo = |to: i64| plan_undo(4, &revisions, to).ok().map(|(number, _)| *number);
        assert_eq!(undo(0), Some(3));
        assert_eq!(undo(1), Some(1));
        assert_eq!(undo(2), None);
        assert!(plan_undo(4, &revisions[2..], 0).is_err());
    }

    #[test]
    fn templates_come_from_both_kinds_of_revisions() {
        let replica_set = json!({"spec": {"template": {"a": 1}}});
        let revision = json!({"data": {"spec": {"template": {"a": 1, "$patch": "replace"}}}});
        assert_eq!(pod_template_of(&replica_set), pod_template_of(&revision));
    }
}
