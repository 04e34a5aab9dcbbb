//! `rollout history` and `rollout undo`.
//!
//! The revisions of a deployment are its replica sets. Those of other workloads
//! are ControllerRevisions, whose data is a patch that restores the template.

use anyhow::{Context, bail};
use serde_json::{Value, json};
use skiff_api::untyped::Place as _;

use super::Workload;
use crate::skiffctl::advanced::apply::LAST_APPLIED;
use crate::skiffctl::args::{DryRun, WriteArgs};
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::errors::Failures;
use crate::skiffctl::shared::tabs;
use crate::skiffctl::shared::target::{self, Found};
use crate::skiffctl::shared::write::{JSON_PATCH, Report, STRATEGIC, query, unset};
use crate::skiffctl::troubleshooting::describe;

/// Annotation with the revision, on deployments and replica sets.
const REVISION: &str = "deployment.kubernetes.io/revision";
/// Annotation with the reason for a revision.
const CAUSE: &str = "kubernetes.io/change-cause";
/// Label that distinguishes replica sets. It is not part of the user's
/// template.
const TEMPLATE_HASH: &str = "pod-template-hash";

/// Annotations that controllers and `apply` maintain. A rollback leaves them alone.
const MAINTAINED: [&str; 6] = [
    LAST_APPLIED,
    REVISION,
    "deployment.kubernetes.io/revision-history",
    "deployment.kubernetes.io/desired-replicas",
    "deployment.kubernetes.io/max-replicas",
    "deprecated.deployment.rollback.to",
];

/// A number with the object that holds the template.
type Revision = (i64, Value);

/// Returns the revisions of a workload, oldest first.
async fn revisions(session: &Session, found: &Found) -> anyhow::Result<Vec<Revision>> {
    let workload = Workload::of(&found.kind)?;
    let of_deployment = workload == Workload::Deployment;
    let resource = if of_deployment { "replicasets.apps" } else { "controllerrevisions.apps" };
    let selector = target::selector_of(&found.object).unwrap_or_default();
    let kind = session.kinds().await?.find(resource)?;
    let list = session.get(&kind.selector_path(&found.namespace, &selector)).await?;
    let owned = |object: &Value| {
        let owners = object["metadata"]["ownerReferences"].as_array();
        owners.into_iter().flatten().any(|owner| owner["uid"] == found.object["metadata"]["uid"])
    };
    let number = |object: &Value| {
        if of_deployment { revision_of(object) } else { object["revision"].as_i64() }
    };
    let mut revisions: Vec<Revision> = target::items(list)
        .into_iter()
        .filter(owned)
        .filter_map(|object| Some((number(&object)?, object)))
        .collect();
    revisions.sort_by_key(|(revision, _)| *revision);
    Ok(revisions)
}

pub(super) fn revision_of(object: &Value) -> Option<i64> {
    object["metadata"]["annotations"][REVISION].as_str()?.parse().ok()
}

fn template(revision: &Value) -> Value {
    let source = if revision["data"].is_object() { &revision["data"] } else { revision };
    let mut template = source["spec"]["template"].clone();
    unset(&mut template, "$patch");
    template
}

pub(super) async fn run(session: &Session, objects: &[Found], revision: i64) -> anyhow::Result<()> {
    for found in objects {
        let revisions = revisions(session, found).await?;
        if revision != 0 {
            let wanted = revisions.into_iter().find(|(number, _)| *number == revision);
            let (_, wanted) = wanted
                .with_context(|| format!("unable to find the specified revision {revision}"))?;
            println!("{} with revision #{revision}", found.shown());
            print!("{}", describe::template(&template(&wanted)));
            continue;
        }
        if revisions.is_empty() {
            println!("{}\nNo rollout history found.", found.shown());
            continue;
        }
        let mut table = format!("{} \nREVISION\tCHANGE-CAUSE\n", found.shown());
        for (number, object) in revisions {
            let cause = object["metadata"]["annotations"][CAUSE].as_str();
            table.push_str(&format!("{number}\t{}\n", cause.unwrap_or("<none>")));
        }
        println!("{}", tabs::align(&table));
    }
    Ok(())
}

pub(super) async fn undo(
    session: &Session,
    objects: &[Found],
    write: &WriteArgs,
    to_revision: i64,
) -> anyhow::Result<()> {
    let report = Report::new(write)?;
    let mut failures = Failures::default();
    for found in objects {
        match undo_one(session, found, write, to_revision).await {
            Ok((object, done)) => report.show(&found.kind, object, &done)?,
            Err(error) => failures.add(error),
        }
    }
    failures.result()
}

/// Returns the workload after its rollback, and the words for what happened.
pub(crate) async fn undo_one(
    session: &Session,
    found: &Found,
    write: &WriteArgs,
    to_revision: i64,
) -> anyhow::Result<(Value, String)> {
    let object = &found.object;
    if object["spec"]["paused"] == true {
        bail!(
            "you cannot rollback a paused deployment; resume it first with 'skiffctl rollout resume' and try again"
        );
    }
    let revisions = revisions(session, found).await?;
    let current = revisions.last().map_or(0, |(number, _)| *number);
    let (number, wanted) = plan_undo(current, &revisions, to_revision)?;
    if write.dry_run == DryRun::Client {
        if write.output.is_none() {
            print!("{}", describe::template(&template(wanted)));
        }
        return Ok((object.clone(), "rolled back".into()));
    }
    let path = found.path() + &query(write, "rollout");
    let changed = if wanted["data"].is_object() {
        session.patch(&path, STRATEGIC, &wanted["data"]).await?
    } else {
        let mut template = template(wanted);
        unset(template.place(&["metadata", "labels"]), TEMPLATE_HASH);
        if template == object["spec"]["template"] {
            object.clone()
        } else {
            // The whole template is replaced, to remove fields that the old one lacks.
            let patch = json!([
                {"op": "replace", "path": "/spec/template", "value": template},
                {"op": "add", "path": "/metadata/annotations", "value": annotations(object, wanted)},
            ]);
            session.patch(&path, JSON_PATCH, &patch).await?
        }
    };
    let same = changed["metadata"]["generation"] == object["metadata"]["generation"];
    let done = if same {
        format!("skipped rollback (current template already matches revision {number})")
    } else {
        "rolled back".into()
    };
    Ok((changed, done))
}

/// Annotations of a deployment after its rollback to a replica set.
fn annotations(deployment: &Value, replica_set: &Value) -> Value {
    let of = |object: &Value, maintained: bool| {
        let all = object["metadata"]["annotations"].as_object().cloned().unwrap_or_default();
        all.into_iter().filter(move |(key, _)| MAINTAINED.contains(&key.as_str()) == maintained)
    };
    Value::Object(of(deployment, true).chain(of(replica_set, false)).collect())
}

/// Finds `to_revision`, or for 0 the one before the current.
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
        let set = json!({"spec": {"template": {"a": 1}}});
        let revision = json!({"data": {"spec": {"template": {"a": 1, "$patch": "replace"}}}});
        assert_eq!(template(&set), template(&revision));
    }
}
