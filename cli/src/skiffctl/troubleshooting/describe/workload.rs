//! The `describe` output for workloads, PodDisruptionBudgets and HorizontalPodAutoscalers. It shows
//! the desired state and the current state of their pods.

use jiff::Timestamp;
use serde_json::Value;
use skiff_api::table::human_duration;
use skiff_api::untyped::items;

use super::page::{
    Page, format_bool, format_local_time, format_selector, join_or_none, put, value_text,
    value_text_or,
};
use super::pod_spec::write_pod_template;
use super::related::RelatedObjects;

/// The fields that are shown as columns in the table of a workload's conditions.
const CONDITION_COLUMNS: [&str; 3] = ["type", "status", "reason"];

fn integer_or_zero(value: &Value) -> i64 {
    value.as_i64().unwrap_or(0)
}

pub(super) async fn describe_deployment(
    page: &mut Page,
    deployment: &Value,
    related: &RelatedObjects<'_>,
) {
    let spec = &deployment["spec"];
    let status = &deployment["status"];
    page.write_name_and_namespace(deployment);
    page.write_creation_time(deployment);
    page.write_labels_and_annotations(deployment);
    put!(page, 0, "Selector:\t{}", format_selector(&spec["selector"]));
    put!(
        page,
        0,
        "Replicas:\t{} desired | {} updated | {} total | {} available | {} unavailable",
        spec["replicas"].as_i64().unwrap_or(1),
        integer_or_zero(&status["updatedReplicas"]),
        integer_or_zero(&status["replicas"]),
        integer_or_zero(&status["availableReplicas"]),
        integer_or_zero(&status["unavailableReplicas"])
    );
    put!(page, 0, "StrategyType:\t{}", value_text(&spec["strategy"]["type"]));
    put!(page, 0, "MinReadySeconds:\t{}", integer_or_zero(&spec["minReadySeconds"]));
    let rolling = &spec["strategy"]["rollingUpdate"];
    if rolling.is_object() {
        let unavailable = value_text(&rolling["maxUnavailable"]);
        let surge = value_text(&rolling["maxSurge"]);
        put!(page, 0, "RollingUpdateStrategy:\t{unavailable} max unavailable, {surge} max surge");
    }
    write_pod_template(page, &spec["template"]);
    page.write_conditions(deployment, &CONDITION_COLUMNS);
    let all_replica_sets = related.list("replicasets.apps", "").await.unwrap_or_default();
    let (old, new) = format_old_and_new_replica_sets(deployment, &all_replica_sets);
    if !all_replica_sets.is_empty() {
        put!(page, 0, "OldReplicaSets:\t{old}");
        put!(page, 0, "NewReplicaSet:\t{new}");
    }
}

/// Formats the ReplicaSets of a Deployment. Returns one text for the old ReplicaSets, and one text
/// for the current ReplicaSet.
fn format_old_and_new_replica_sets(deployment: &Value, sets: &[Value]) -> (String, String) {
    const REVISION: &str = "deployment.kubernetes.io/revision";
    let uid = &deployment["metadata"]["uid"];
    let owned = sets.iter().filter(|set| {
        items(&set["metadata"]["ownerReferences"]).iter().any(|owner| owner["uid"] == *uid)
    });
    let revision = |object: &Value| value_text(&object["metadata"]["annotations"][REVISION]);
    let current = revision(deployment);
    let (new, old): (Vec<&Value>, Vec<&Value>) = owned.partition(|set| revision(set) == current);
    let show = |sets: Vec<&Value>| {
        let shown: Vec<String> = sets
            .into_iter()
            .map(|set| {
                let name = value_text(&set["metadata"]["name"]);
                let created = integer_or_zero(&set["status"]["replicas"]);
                format!(
                    "{name} ({created}/{} replicas created)",
                    integer_or_zero(&set["spec"]["replicas"])
                )
            })
            .collect();
        join_or_none(&shown, ", ")
    };
    (show(old), show(new))
}

/// Writes how many of a workload's pods are in each phase.
async fn write_pod_counts(page: &mut Page, object: &Value, related: &RelatedObjects<'_>) {
    let Some(mut pods) = related.list_matching_pods(&object["spec"]["selector"]).await else {
        put!(page, 0, "Pods Status:\terror in fetching pods");
        return;
    };
    let uid = &object["metadata"]["uid"];
    pods.retain(|pod| {
        items(&pod["metadata"]["ownerReferences"]).iter().any(|owner| owner["uid"] == *uid)
    });
    let count = |phase: &str| pods.iter().filter(|pod| pod["status"]["phase"] == *phase).count();
    put!(
        page,
        0,
        "Pods Status:\t{} Running / {} Waiting / {} Succeeded / {} Failed",
        count("Running"),
        count("Pending"),
        count("Succeeded"),
        count("Failed")
    );
}

pub(super) async fn describe_replica_set(
    page: &mut Page,
    replica_set: &Value,
    related: &RelatedObjects<'_>,
) {
    page.write_name_and_namespace(replica_set);
    put!(page, 0, "Selector:\t{}", format_selector(&replica_set["spec"]["selector"]));
    page.write_labels_and_annotations(replica_set);
    page.write_controlling_owner(replica_set);
    let current = integer_or_zero(&replica_set["status"]["replicas"]);
    let desired = replica_set["spec"]["replicas"].as_i64().unwrap_or(1);
    put!(page, 0, "Replicas:\t{current} current / {desired} desired");
    write_pod_counts(page, replica_set, related).await;
    write_pod_template(page, &replica_set["spec"]["template"]);
    page.write_conditions(replica_set, &CONDITION_COLUMNS);
}

pub(super) async fn describe_stateful_set(
    page: &mut Page,
    stateful_set: &Value,
    related: &RelatedObjects<'_>,
) {
    let spec = &stateful_set["spec"];
    page.write_name_and_namespace(stateful_set);
    page.write_creation_time(stateful_set);
    put!(page, 0, "Selector:\t{}", format_selector(&spec["selector"]));
    page.write_labels_and_annotations(stateful_set);
    let desired = spec["replicas"].as_i64().unwrap_or(1);
    put!(
        page,
        0,
        "Replicas:\t{desired} desired | {} total",
        integer_or_zero(&stateful_set["status"]["replicas"])
    );
    let strategy = &spec["updateStrategy"];
    put!(page, 0, "Update Strategy:\t{}", value_text(&strategy["type"]));
    if strategy["rollingUpdate"].is_object() {
        put!(page, 1, "Partition:\t{}", integer_or_zero(&strategy["rollingUpdate"]["partition"]));
        page.write_unless_null(1, "MaxUnavailable", &strategy["rollingUpdate"]["maxUnavailable"]);
    }
    write_pod_counts(page, stateful_set, related).await;
    write_pod_template(page, &spec["template"]);
    let claims = items(&spec["volumeClaimTemplates"]);
    put!(page, 0, "Volume Claims:{}", if claims.is_empty() { "\t<none>" } else { "" });
    for claim in claims {
        put!(page, 1, "Name:\t{}", value_text(&claim["metadata"]["name"]));
        put!(page, 1, "StorageClass:\t{}", value_text(&claim["spec"]["storageClassName"]));
        page.write_labels("  ", "Labels", &claim["metadata"]["labels"]);
        page.write_labels("  ", "Annotations", &claim["metadata"]["annotations"]);
        let size = &claim["spec"]["resources"]["requests"]["storage"];
        put!(page, 1, "Capacity:\t{}", value_text_or(size, "<default>"));
        put!(page, 1, "Access Modes:\t{}", value_text(&claim["spec"]["accessModes"]));
    }
}

pub(super) async fn describe_daemon_set(
    page: &mut Page,
    daemon_set: &Value,
    related: &RelatedObjects<'_>,
) {
    let spec = &daemon_set["spec"];
    let status = &daemon_set["status"];
    page.write_name_and_namespace(daemon_set);
    put!(page, 0, "Selector:\t{}", format_selector(&spec["selector"]));
    put!(page, 0, "Node-Selector:\t{}", format_selector(&spec["template"]["spec"]["nodeSelector"]));
    page.write_labels_and_annotations(daemon_set);
    let counts = [
        ("Desired Number of Nodes Scheduled", "desiredNumberScheduled"),
        ("Current Number of Nodes Scheduled", "currentNumberScheduled"),
        ("Number of Nodes Scheduled with Up-to-date Pods", "updatedNumberScheduled"),
        ("Number of Nodes Scheduled with Available Pods", "numberAvailable"),
        ("Number of Nodes Misscheduled", "numberMisscheduled"),
    ];
    for (title, field) in counts {
        put!(page, 0, "{title}: {}", integer_or_zero(&status[field]));
    }
    write_pod_counts(page, daemon_set, related).await;
    write_pod_template(page, &spec["template"]);
}

pub(super) fn describe_job(page: &mut Page, job: &Value) {
    let spec = &job["spec"];
    let status = &job["status"];
    page.write_name_and_namespace(job);
    put!(page, 0, "Selector:\t{}", format_selector(&spec["selector"]));
    page.write_labels_and_annotations(job);
    page.write_controlling_owner(job);
    put!(page, 0, "Parallelism:\t{}", value_text_or(&spec["parallelism"], "<unset>"));
    put!(page, 0, "Completions:\t{}", value_text_or(&spec["completions"], "<unset>"));
    page.write_if_some(0, "Completion Mode", spec["completionMode"].as_str());
    put!(page, 0, "Suspend:\t{}", spec["suspend"] == true);
    page.write_unless_null(0, "Backoff Limit", &spec["backoffLimit"]);
    page.write_unless_null(0, "TTL Seconds After Finished", &spec["ttlSecondsAfterFinished"]);
    if !status["startTime"].is_null() {
        put!(page, 0, "Start Time:\t{}", format_local_time(&status["startTime"]));
    }
    if !status["completionTime"].is_null() {
        put!(page, 0, "Completed At:\t{}", format_local_time(&status["completionTime"]));
        if let Some(seconds) = seconds_between(&status["startTime"], &status["completionTime"]) {
            put!(page, 0, "Duration:\t{}", human_duration(seconds));
        }
    }
    if !spec["activeDeadlineSeconds"].is_null() {
        put!(page, 0, "Active Deadline Seconds:\t{}s", value_text(&spec["activeDeadlineSeconds"]));
    }
    let ready = status["ready"].as_i64().map_or(String::new(), |ready| format!(" ({ready} Ready)"));
    put!(
        page,
        0,
        "Pods Statuses:\t{} Active{ready} / {} Succeeded / {} Failed",
        integer_or_zero(&status["active"]),
        integer_or_zero(&status["succeeded"]),
        integer_or_zero(&status["failed"])
    );
    if spec["completionMode"] == "Indexed" {
        put!(
            page,
            0,
            "Completed Indexes:\t{}",
            value_text_or(&status["completedIndexes"], "<none>")
        );
    }
    write_pod_template(page, &spec["template"]);
}

fn seconds_between(start: &Value, end: &Value) -> Option<i64> {
    let parse = |value: &Value| value.as_str()?.parse::<Timestamp>().ok();
    Some(parse(end)?.duration_since(parse(start)?).as_secs())
}

pub(super) fn describe_cron_job(page: &mut Page, cron_job: &Value) {
    let spec = &cron_job["spec"];
    let status = &cron_job["status"];
    page.write_name_and_namespace(cron_job);
    page.write_labels_and_annotations(cron_job);
    put!(page, 0, "Schedule:\t{}", value_text(&spec["schedule"]));
    page.write_if_some(0, "Time Zone", spec["timeZone"].as_str());
    put!(page, 0, "Concurrency Policy:\t{}", value_text(&spec["concurrencyPolicy"]));
    put!(page, 0, "Suspend:\t{}", format_bool(&spec["suspend"]));
    let limits = [
        ("Successful Job History Limit", "successfulJobsHistoryLimit", ""),
        ("Failed Job History Limit", "failedJobsHistoryLimit", ""),
        ("Starting Deadline Seconds", "startingDeadlineSeconds", "s"),
    ];
    for (title, field, unit) in limits {
        let value = spec[field].as_i64().map_or("<unset>".into(), |value| format!("{value}{unit}"));
        put!(page, 0, "{title}:\t{value}");
    }
    let job_spec = &spec["jobTemplate"]["spec"];
    put!(
        page,
        0,
        "Selector:\t{}",
        if job_spec["selector"].is_null() {
            "<unset>".into()
        } else {
            format_selector(&job_spec["selector"])
        }
    );
    put!(page, 0, "Parallelism:\t{}", value_text_or(&job_spec["parallelism"], "<unset>"));
    put!(page, 0, "Completions:\t{}", value_text_or(&job_spec["completions"], "<unset>"));
    if !job_spec["activeDeadlineSeconds"].is_null() {
        put!(
            page,
            0,
            "Active Deadline Seconds:\t{}s",
            value_text(&job_spec["activeDeadlineSeconds"])
        );
    }
    write_pod_template(page, &job_spec["template"]);
    put!(page, 0, "Last Schedule Time:\t{}", format_local_time(&status["lastScheduleTime"]));
    let active: Vec<String> =
        items(&status["active"]).iter().map(|job| value_text(&job["name"])).collect();
    put!(page, 0, "Active Jobs:\t{}", join_or_none(&active, ", "));
}

pub(super) fn describe_disruption_budget(page: &mut Page, budget: &Value) {
    let spec = &budget["spec"];
    let status = &budget["status"];
    page.write_name_and_namespace(budget);
    for (title, field) in [("Min available", "minAvailable"), ("Max unavailable", "maxUnavailable")]
    {
        page.write_unless_null(0, title, &spec[field]);
    }
    put!(page, 0, "Selector:\t{}", format_selector(&spec["selector"]));
    put!(page, 0, "Status:");
    let counts = [
        ("Allowed disruptions", "disruptionsAllowed"),
        ("Current", "currentHealthy"),
        ("Desired", "desiredHealthy"),
        ("Total", "expectedPods"),
    ];
    for (title, field) in counts {
        put!(page, 2, "{title}:\t{}", integer_or_zero(&status[field]));
    }
}

pub(super) fn describe_autoscaler(page: &mut Page, autoscaler: &Value) {
    let spec = &autoscaler["spec"];
    let status = &autoscaler["status"];
    page.write_name_and_namespace(autoscaler);
    page.write_labels_and_annotations(autoscaler);
    page.write_creation_time(autoscaler);
    let target = &spec["scaleTargetRef"];
    put!(page, 0, "Reference:\t{}/{}", value_text(&target["kind"]), value_text(&target["name"]));
    put!(page, 0, "Metrics:\t( current / target )");
    for (index, metric) in items(&spec["metrics"]).iter().enumerate() {
        let (title, current, target) =
            metric_title_and_values(metric, &status["currentMetrics"][index]);
        put!(page, 1, "{title}:\t{current} / {target}");
    }
    put!(page, 0, "Min replicas:\t{}", value_text_or(&spec["minReplicas"], "<unset>"));
    put!(page, 0, "Max replicas:\t{}", value_text(&spec["maxReplicas"]));
    for (title, field) in [("Scale Up", "scaleUp"), ("Scale Down", "scaleDown")] {
        let rules = &spec["behavior"][field];
        if !rules.is_object() {
            continue;
        }
        put!(page, 0, "{title}:");
        if let Some(window) = rules["stabilizationWindowSeconds"].as_i64() {
            put!(page, 1, "Stabilization Window: {window} seconds");
        }
        put!(page, 1, "Select Policy: {}", value_text_or(&rules["selectPolicy"], "Max"));
        put!(page, 1, "Policies:");
        for policy in items(&rules["policies"]) {
            let kind = value_text(&policy["type"]);
            let value = value_text(&policy["value"]);
            put!(
                page,
                2,
                "- Type: {kind}\tValue: {value}\tPeriod: {} seconds",
                value_text(&policy["periodSeconds"])
            );
        }
    }
    let kind = value_text(&target["kind"]);
    let current = integer_or_zero(&status["currentReplicas"]);
    let desired = integer_or_zero(&status["desiredReplicas"]);
    put!(page, 0, "{kind} pods:\t{current} current / {desired} desired");
    let columns = ["type", "status", "reason", "message"];
    page.write_conditions(autoscaler, &columns);
}

/// Returns the title, the current value and the target of an autoscaler's metric, in this order.
fn metric_title_and_values(metric: &Value, current: &Value) -> (String, String, String) {
    let kind = value_text(&metric["type"]);
    let field = format!(
        "{}{}",
        kind[..kind.len().min(1)].to_lowercase(),
        kind.get(1..).unwrap_or_default()
    );
    let metric_spec = &metric[&field];
    let now = &current[&field]["current"];
    let percent = |value: &Value| value.as_i64().map(|value| format!("{value}%"));
    let value = |value: &Value| {
        let fields = ["averageValue", "value"];
        fields.iter().find_map(|field| value[*field].as_str().map(str::to_owned))
    };
    let target =
        percent(&metric_spec["target"]["averageUtilization"]).or(value(&metric_spec["target"]));
    let now = match percent(&now["averageUtilization"]) {
        Some(share) => Some(format!("{share} ({})", value_text(&now["averageValue"]))),
        None => value(now),
    };
    let title = match metric_spec["name"].as_str() {
        Some(name) if metric_spec["target"]["averageUtilization"].is_null() => {
            format!("resource {name} on pods")
        }
        Some(name) => format!("resource {name} on pods  (as a percentage of request)"),
        None => {
            format!("{:?} on {}", value_text(&metric_spec["metric"]["name"]), kind.to_lowercase())
        }
    };
    (title, now.unwrap_or_else(|| "<unknown>".into()), target.unwrap_or_else(|| "<unset>".into()))
}
