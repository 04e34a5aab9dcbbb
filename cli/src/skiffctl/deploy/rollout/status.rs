//! `rollout status`: waits until a rollout is complete, and prints its progress with the same
//! messages as kubectl.

use anyhow::{Context, bail};
use serde_json::Value;
use skiff_api::untyped::text;

use super::WorkloadKind;
use super::history::annotated_revision;
use crate::skiffctl::advanced::wait;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::duration;
use crate::skiffctl::shared::target::FoundObject;

pub(super) async fn run(
    session: &Session,
    objects: &[FoundObject],
    timeout: &str,
    watch: bool,
    revision: i64,
) -> anyhow::Result<()> {
    let limit = duration::parse(timeout)?;
    let limit = if limit.is_zero() { duration::FOREVER } else { limit };
    let follow_all = async {
        for found in objects {
            follow_rollout(session, found, watch, revision).await?;
        }
        Ok(())
    };
    tokio::time::timeout(limit, follow_all).await.context("timed out waiting for the condition")?
}

async fn follow_rollout(
    session: &Session,
    found: &FoundObject,
    watch: bool,
    revision: i64,
) -> anyhow::Result<()> {
    let workload = WorkloadKind::from_kind(&found.kind)?;
    let mut last_printed = String::new();
    let decide = |object: Option<&Value>| {
        let Some(object) = object else {
            let name = found.name();
            return Some(Err(anyhow::anyhow!("object has been deleted: {name}")));
        };
        let current_revision = annotated_revision(object).unwrap_or(0);
        if workload == WorkloadKind::Deployment && revision > 0 && current_revision != revision {
            return Some(Err(anyhow::anyhow!(
                "desired revision ({revision}) is different from the running revision \
                 ({current_revision})"
            )));
        }
        match rollout_progress(workload, object) {
            Ok((message, done)) => {
                if message != last_printed {
                    println!("{message}");
                    last_printed = message;
                }
                (done || !watch).then_some(Ok(()))
            }
            Err(error) => Some(Err(error)),
        }
    };
    let decided =
        wait::watch_object_until(session, &found.kind, &found.namespace, found.name(), decide);
    decided.await?
}

/// Returns a message that describes the progress of a rollout, and `true` if the rollout is
/// complete.
fn rollout_progress(workload: WorkloadKind, object: &Value) -> anyhow::Result<(String, bool)> {
    let spec = &object["spec"];
    let status = &object["status"];
    let number = |value: &Value| value.as_i64().unwrap_or(0);
    let strategy = &spec["updateStrategy"];
    if workload != WorkloadKind::Deployment && strategy["type"] == "OnDelete" {
        bail!("rollout status is only available for RollingUpdate strategy type");
    }
    let is_spec_observed =
        number(&object["metadata"]["generation"]) <= number(&status["observedGeneration"]);
    let name = text(&object["metadata"]["name"]);
    if !is_spec_observed {
        let kind = match workload {
            WorkloadKind::Deployment => "deployment",
            WorkloadKind::DaemonSet => "daemon set",
            WorkloadKind::StatefulSet => "statefulset",
        };
        return Ok((format!("Waiting for {kind} spec update to be observed..."), false));
    }
    Ok(match workload {
        WorkloadKind::Deployment => return deployment_progress(name, spec, status),
        WorkloadKind::DaemonSet => {
            let waiting = format!("Waiting for daemon set {name:?} rollout to finish:");
            let desired = number(&status["desiredNumberScheduled"]);
            let updated = number(&status["updatedNumberScheduled"]);
            let available = number(&status["numberAvailable"]);
            if updated < desired {
                (
                    format!("{waiting} {updated} out of {desired} new pods have been updated..."),
                    false,
                )
            } else if available < desired {
                (format!("{waiting} {available} of {desired} updated pods are available..."), false)
            } else {
                (format!("daemon set {name:?} successfully rolled out"), true)
            }
        }
        WorkloadKind::StatefulSet => {
            let desired = spec["replicas"].as_i64().unwrap_or(1);
            let ready = number(&status["readyReplicas"]);
            let updated = number(&status["updatedReplicas"]);
            let partition = strategy["rollingUpdate"]["partition"].as_i64();
            if ready < desired {
                (format!("Waiting for {} pods to be ready...", desired - ready), false)
            } else if let Some(partition) = partition {
                let desired = desired - partition;
                let message = if updated < desired {
                    format!(
                        "Waiting for partitioned roll out to finish: {updated} out of {desired} \
                         new pods have been updated..."
                    )
                } else {
                    format!(
                        "partitioned roll out complete: {updated} new pods have been updated..."
                    )
                };
                (message, updated >= desired)
            } else {
                let current = text(&status["currentRevision"]);
                let next = text(&status["updateRevision"]);
                let message = if current == next {
                    let pods = number(&status["currentReplicas"]);
                    format!(
                        "statefulset rolling update complete {pods} pods at revision {current}..."
                    )
                } else {
                    format!(
                        "waiting for statefulset rolling update to complete {updated} pods at \
                         revision {next}..."
                    )
                };
                (message, current == next)
            }
        }
    })
}

/// Returns a message that describes the progress of a Deployment's rollout, and `true` if the
/// rollout is complete.
fn deployment_progress(name: &str, spec: &Value, status: &Value) -> anyhow::Result<(String, bool)> {
    let number = |value: &Value| value.as_i64().unwrap_or(0);
    let mut conditions = status["conditions"].as_array().into_iter().flatten();
    if conditions.any(|condition| condition["reason"] == "ProgressDeadlineExceeded") {
        bail!("deployment {name:?} exceeded its progress deadline");
    }
    let desired = spec["replicas"].as_i64().unwrap_or(1);
    let updated = number(&status["updatedReplicas"]);
    let total = number(&status["replicas"]);
    let available = number(&status["availableReplicas"]);
    let waiting = format!("Waiting for deployment {name:?} rollout to finish:");
    Ok(if updated < desired {
        (format!("{waiting} {updated} out of {desired} new replicas have been updated..."), false)
    } else if total > updated {
        (format!("{waiting} {} old replicas are pending termination...", total - updated), false)
    } else if available < updated {
        (format!("{waiting} {available} of {updated} updated replicas are available..."), false)
    } else {
        (format!("deployment {name:?} successfully rolled out"), true)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn progress_has_the_messages_of_kubectl() {
        let deployment = |observed: i64, updated: i64, total: i64, available: i64| {
            json!({"metadata": {"name": "web", "generation": 2}, "spec": {"replicas": 3}, "status": {
                "observedGeneration": observed, "updatedReplicas": updated, "replicas": total, "availableReplicas": available}})
        };
        let daemon = |updated: i64, available: i64| {
            json!({"metadata": {"name": "d", "generation": 1}, "status": {"observedGeneration": 1,
                "desiredNumberScheduled": 2, "updatedNumberScheduled": updated, "numberAvailable": available}})
        };
        let stateful = |ready: i64, updated: i64| {
            json!({"metadata": {"name": "s", "generation": 1}, "spec": {"replicas": 2,
                "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": 0}}},
                "status": {"observedGeneration": 1, "readyReplicas": ready, "updatedReplicas": updated}})
        };
        use WorkloadKind::{DaemonSet, Deployment, StatefulSet};
        let waiting = "Waiting for deployment \"web\" rollout to finish:";
        let cases = [
            (Deployment, deployment(1, 3, 3, 3), "Waiting for deployment spec update to be observed...".into(), false),
            (Deployment, deployment(2, 1, 4, 3), format!(
                "{waiting} 1 out of 3 new replicas have been updated..."
            ), false),
            (Deployment, deployment(2, 3, 4, 3), format!(
                "{waiting} 1 old replicas are pending termination..."
            ), false),
            (Deployment, deployment(2, 3, 3, 2), format!(
                "{waiting} 2 of 3 updated replicas are available..."
            ), false),
            (Deployment, deployment(2, 3, 3, 3), "deployment \"web\" successfully rolled out".into(), true),
            (DaemonSet, daemon(1, 1), "Waiting for daemon set \"d\" rollout to finish: 1 out of 2 new pods have been updated...".into(), false),
            (DaemonSet, daemon(2, 1), "Waiting for daemon set \"d\" rollout to finish: 1 of 2 updated pods are available...".into(), false),
            (DaemonSet, daemon(2, 2), "daemon set \"d\" successfully rolled out".into(), true),
            (StatefulSet, stateful(1, 1), "Waiting for 1 pods to be ready...".into(), false),
            (StatefulSet, stateful(2, 1), "Waiting for partitioned roll out to finish: 1 out of 2 new pods have been updated...".into(), false),
            (StatefulSet, stateful(2, 2), "partitioned roll out complete: 2 new pods have been updated...".into(), true),
        ];
        for (workload, object, message, done) in cases {
            assert_eq!(rollout_progress(workload, &object).unwrap(), (message, done));
        }
        let mut late = deployment(2, 1, 4, 3);
        late["status"]["conditions"] =
            json!([{"type": "Progressing", "reason": "ProgressDeadlineExceeded"}]);
        assert!(rollout_progress(Deployment, &late).is_err());
    }
}
