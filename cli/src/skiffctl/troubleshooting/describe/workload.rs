//! The pages of workloads: what they want, and how far their pods are.

use jiff::Timestamp;
use serde_json::Value;
use skiff_api::table::human_duration;
use skiff_api::untyped::items;

use super::page::{Page, join_or_none, put, selector, text, text_or, time, truth};
use super::pod_spec::template;
use super::related::Related;

/// Columns of the conditions of workloads.
const CONDITIONS: [&str; 3] = ["type", "status", "reason"];

fn number(value: &Value) -> i64 {
    value.as_i64().unwrap_or(0)
}

pub(super) async fn deployment(page: &mut Page, deployment: &Value, related: &Related<'_>) {
    let spec = &deployment["spec"];
    let status = &deployment["status"];
    page.name(deployment);
    page.created(deployment);
    page.metadata(deployment);
    put!(page, 0, "Selector:\t{}", selector(&spec["selector"]));
    put!(
        page,
        0,
        "Replicas:\t{} desired | {} updated | {} total | {} available | {} unavailable",
        spec["replicas"].as_i64().unwrap_or(1),
        number(&status["updatedReplicas"]),
        number(&status["replicas"]),
        number(&status["availableReplicas"]),
        number(&status["unavailableReplicas"])
    );
    put!(page, 0, "StrategyType:\t{}", text(&spec["strategy"]["type"]));
    put!(page, 0, "MinReadySeconds:\t{}", number(&spec["minReadySeconds"]));
    let rolling = &spec["strategy"]["rollingUpdate"];
    if rolling.is_object() {
        let unavailable = text(&rolling["maxUnavailable"]);
        let surge = text(&rolling["maxSurge"]);
        put!(page, 0, "RollingUpdateStrategy:\t{unavailable} max unavailable, {surge} max surge");
    }
    template(page, &spec["template"]);
    page.conditions(deployment, &CONDITIONS);
    let sets = related.list("replicasets.apps", "").await.unwrap_or_default();
    let (old, new) = replica_sets(deployment, &sets);
    if !sets.is_empty() {
        put!(page, 0, "OldReplicaSets:\t{old}");
        put!(page, 0, "NewReplicaSet:\t{new}");
    }
}

/// Describes the earlier replica sets that have pods, and the current one.
fn replica_sets(deployment: &Value, sets: &[Value]) -> (String, String) {
    const REVISION: &str = "deployment.kubernetes.io/revision";
    let uid = &deployment["metadata"]["uid"];
    let owned = sets.iter().filter(|set| {
        items(&set["metadata"]["ownerReferences"]).iter().any(|owner| owner["uid"] == *uid)
    });
    let revision = |object: &Value| text(&object["metadata"]["annotations"][REVISION]);
    let current = revision(deployment);
    let (new, old): (Vec<&Value>, Vec<&Value>) = owned.partition(|set| revision(set) == current);
    let show = |sets: Vec<&Value>| {
        let shown: Vec<String> = sets
            .into_iter()
            .map(|set| {
                let name = text(&set["metadata"]["name"]);
                let made = number(&set["status"]["replicas"]);
                format!("{name} ({made}/{} replicas created)", number(&set["spec"]["replicas"]))
            })
            .collect();
        join_or_none(&shown, ", ")
    };
    (show(old), show(new))
}

/// Numbers of pods by phase.
async fn pods(page: &mut Page, object: &Value, related: &Related<'_>) {
    let Some(mut pods) = related.pods(&object["spec"]["selector"]).await else {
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

pub(super) async fn replica_set(page: &mut Page, set: &Value, related: &Related<'_>) {
    page.name(set);
    put!(page, 0, "Selector:\t{}", selector(&set["spec"]["selector"]));
    page.metadata(set);
    page.controller(set);
    let current = number(&set["status"]["replicas"]);
    let desired = set["spec"]["replicas"].as_i64().unwrap_or(1);
    put!(page, 0, "Replicas:\t{current} current / {desired} desired");
    pods(page, set, related).await;
    template(page, &set["spec"]["template"]);
    page.conditions(set, &CONDITIONS);
}

pub(super) async fn stateful_set(page: &mut Page, set: &Value, related: &Related<'_>) {
    let spec = &set["spec"];
    page.name(set);
    page.created(set);
    put!(page, 0, "Selector:\t{}", selector(&spec["selector"]));
    page.metadata(set);
    let desired = spec["replicas"].as_i64().unwrap_or(1);
    put!(page, 0, "Replicas:\t{desired} desired | {} total", number(&set["status"]["replicas"]));
    let strategy = &spec["updateStrategy"];
    put!(page, 0, "Update Strategy:\t{}", text(&strategy["type"]));
    if strategy["rollingUpdate"].is_object() {
        put!(page, 1, "Partition:\t{}", number(&strategy["rollingUpdate"]["partition"]));
        page.unless_null(1, "MaxUnavailable", &strategy["rollingUpdate"]["maxUnavailable"]);
    }
    pods(page, set, related).await;
    template(page, &spec["template"]);
    let claims = items(&spec["volumeClaimTemplates"]);
    put!(page, 0, "Volume Claims:{}", if claims.is_empty() { "\t<none>" } else { "" });
    for claim in claims {
        put!(page, 1, "Name:\t{}", text(&claim["metadata"]["name"]));
        put!(page, 1, "StorageClass:\t{}", text(&claim["spec"]["storageClassName"]));
        page.labels("  ", "Labels", &claim["metadata"]["labels"]);
        page.labels("  ", "Annotations", &claim["metadata"]["annotations"]);
        let size = &claim["spec"]["resources"]["requests"]["storage"];
        put!(page, 1, "Capacity:\t{}", text_or(size, "<default>"));
        put!(page, 1, "Access Modes:\t{}", text(&claim["spec"]["accessModes"]));
    }
}

pub(super) async fn daemon_set(page: &mut Page, set: &Value, related: &Related<'_>) {
    let spec = &set["spec"];
    let status = &set["status"];
    page.name(set);
    put!(page, 0, "Selector:\t{}", selector(&spec["selector"]));
    put!(page, 0, "Node-Selector:\t{}", selector(&spec["template"]["spec"]["nodeSelector"]));
    page.metadata(set);
    let counts = [
        ("Desired Number of Nodes Scheduled", "desiredNumberScheduled"),
        ("Current Number of Nodes Scheduled", "currentNumberScheduled"),
        ("Number of Nodes Scheduled with Up-to-date Pods", "updatedNumberScheduled"),
        ("Number of Nodes Scheduled with Available Pods", "numberAvailable"),
        ("Number of Nodes Misscheduled", "numberMisscheduled"),
    ];
    for (title, field) in counts {
        put!(page, 0, "{title}: {}", number(&status[field]));
    }
    pods(page, set, related).await;
    template(page, &spec["template"]);
}

pub(super) fn job(page: &mut Page, job: &Value) {
    let spec = &job["spec"];
    let status = &job["status"];
    page.name(job);
    put!(page, 0, "Selector:\t{}", selector(&spec["selector"]));
    page.metadata(job);
    page.controller(job);
    put!(page, 0, "Parallelism:\t{}", text_or(&spec["parallelism"], "<unset>"));
    put!(page, 0, "Completions:\t{}", text_or(&spec["completions"], "<unset>"));
    page.optional(0, "Completion Mode", spec["completionMode"].as_str());
    put!(page, 0, "Suspend:\t{}", spec["suspend"] == true);
    page.unless_null(0, "Backoff Limit", &spec["backoffLimit"]);
    page.unless_null(0, "TTL Seconds After Finished", &spec["ttlSecondsAfterFinished"]);
    if !status["startTime"].is_null() {
        put!(page, 0, "Start Time:\t{}", time(&status["startTime"]));
    }
    if !status["completionTime"].is_null() {
        put!(page, 0, "Completed At:\t{}", time(&status["completionTime"]));
        if let Some(seconds) = seconds_between(&status["startTime"], &status["completionTime"]) {
            put!(page, 0, "Duration:\t{}", human_duration(seconds));
        }
    }
    if !spec["activeDeadlineSeconds"].is_null() {
        put!(page, 0, "Active Deadline Seconds:\t{}s", text(&spec["activeDeadlineSeconds"]));
    }
    let ready = status["ready"].as_i64().map_or(String::new(), |ready| format!(" ({ready} Ready)"));
    put!(
        page,
        0,
        "Pods Statuses:\t{} Active{ready} / {} Succeeded / {} Failed",
        number(&status["active"]),
        number(&status["succeeded"]),
        number(&status["failed"])
    );
    if spec["completionMode"] == "Indexed" {
        put!(page, 0, "Completed Indexes:\t{}", text_or(&status["completedIndexes"], "<none>"));
    }
    template(page, &spec["template"]);
}

fn seconds_between(start: &Value, end: &Value) -> Option<i64> {
    let parse = |value: &Value| value.as_str()?.parse::<Timestamp>().ok();
    Some(parse(end)?.duration_since(parse(start)?).as_secs())
}

pub(super) fn cron_job(page: &mut Page, job: &Value) {
    let spec = &job["spec"];
    let status = &job["status"];
    page.name(job);
    page.metadata(job);
    put!(page, 0, "Schedule:\t{}", text(&spec["schedule"]));
    page.optional(0, "Time Zone", spec["timeZone"].as_str());
    put!(page, 0, "Concurrency Policy:\t{}", text(&spec["concurrencyPolicy"]));
    put!(page, 0, "Suspend:\t{}", truth(&spec["suspend"]));
    let limits = [
        ("Successful Job History Limit", "successfulJobsHistoryLimit", ""),
        ("Failed Job History Limit", "failedJobsHistoryLimit", ""),
        ("Starting Deadline Seconds", "startingDeadlineSeconds", "s"),
    ];
    for (title, field, unit) in limits {
        let value = spec[field].as_i64().map_or("<unset>".into(), |value| format!("{value}{unit}"));
        put!(page, 0, "{title}:\t{value}");
    }
    let made = &spec["jobTemplate"]["spec"];
    put!(
        page,
        0,
        "Selector:\t{}",
        if made["selector"].is_null() { "<unset>".into() } else { selector(&made["selector"]) }
    );
    put!(page, 0, "Parallelism:\t{}", text_or(&made["parallelism"], "<unset>"));
    put!(page, 0, "Completions:\t{}", text_or(&made["completions"], "<unset>"));
    if !made["activeDeadlineSeconds"].is_null() {
        put!(page, 0, "Active Deadline Seconds:\t{}s", text(&made["activeDeadlineSeconds"]));
    }
    template(page, &made["template"]);
    put!(page, 0, "Last Schedule Time:\t{}", time(&status["lastScheduleTime"]));
    let active: Vec<String> =
        items(&status["active"]).iter().map(|job| text(&job["name"])).collect();
    put!(page, 0, "Active Jobs:\t{}", join_or_none(&active, ", "));
}

pub(super) fn disruption_budget(page: &mut Page, budget: &Value) {
    let spec = &budget["spec"];
    let status = &budget["status"];
    page.name(budget);
    for (title, field) in [("Min available", "minAvailable"), ("Max unavailable", "maxUnavailable")]
    {
        page.unless_null(0, title, &spec[field]);
    }
    put!(page, 0, "Selector:\t{}", selector(&spec["selector"]));
    put!(page, 0, "Status:");
    let counts = [
        ("Allowed disruptions", "disruptionsAllowed"),
        ("Current", "currentHealthy"),
        ("Desired", "desiredHealthy"),
        ("Total", "expectedPods"),
    ];
    for (title, field) in counts {
        put!(page, 2, "{title}:\t{}", number(&status[field]));
    }
}

pub(super) fn autoscaler(page: &mut Page, scaler: &Value) {
    let spec = &scaler["spec"];
    let status = &scaler["status"];
    page.name(scaler);
    page.metadata(scaler);
    page.created(scaler);
    let target = &spec["scaleTargetRef"];
    put!(page, 0, "Reference:\t{}/{}", text(&target["kind"]), text(&target["name"]));
    put!(page, 0, "Metrics:\t( current / target )");
    for (place, metric) in items(&spec["metrics"]).iter().enumerate() {
        let (title, current, target) = metric_line(metric, &status["currentMetrics"][place]);
        put!(page, 1, "{title}:\t{current} / {target}");
    }
    put!(page, 0, "Min replicas:\t{}", text_or(&spec["minReplicas"], "<unset>"));
    put!(page, 0, "Max replicas:\t{}", text(&spec["maxReplicas"]));
    for (title, field) in [("Scale Up", "scaleUp"), ("Scale Down", "scaleDown")] {
        let rules = &spec["behavior"][field];
        if !rules.is_object() {
            continue;
        }
        put!(page, 0, "{title}:");
        if let Some(window) = rules["stabilizationWindowSeconds"].as_i64() {
            put!(page, 1, "Stabilization Window: {window} seconds");
        }
        put!(page, 1, "Select Policy: {}", text_or(&rules["selectPolicy"], "Max"));
        put!(page, 1, "Policies:");
        for policy in items(&rules["policies"]) {
            let kind = text(&policy["type"]);
            let value = text(&policy["value"]);
            put!(
                page,
                2,
                "- Type: {kind}\tValue: {value}\tPeriod: {} seconds",
                text(&policy["periodSeconds"])
            );
        }
    }
    let kind = text(&target["kind"]);
    let current = number(&status["currentReplicas"]);
    let desired = number(&status["desiredReplicas"]);
    put!(page, 0, "{kind} pods:\t{current} current / {desired} desired");
    let columns = ["type", "status", "reason", "message"];
    page.conditions(scaler, &columns);
}

/// Title, current value and target of a metric.
fn metric_line(metric: &Value, current: &Value) -> (String, String, String) {
    let kind = text(&metric["type"]);
    let field = format!(
        "{}{}",
        kind[..kind.len().min(1)].to_lowercase(),
        kind.get(1..).unwrap_or_default()
    );
    let wanted = &metric[&field];
    let now = &current[&field]["current"];
    let percent = |value: &Value| value.as_i64().map(|value| format!("{value}%"));
    let value = |value: &Value| {
        let fields = ["averageValue", "value"];
        fields.iter().find_map(|field| value[*field].as_str().map(str::to_owned))
    };
    let target = percent(&wanted["target"]["averageUtilization"]).or(value(&wanted["target"]));
    let now = match percent(&now["averageUtilization"]) {
        Some(share) => Some(format!("{share} ({})", text(&now["averageValue"]))),
        None => value(now),
    };
    let title = match wanted["name"].as_str() {
        Some(name) if wanted["target"]["averageUtilization"].is_null() => {
            format!("resource {name} on pods")
        }
        Some(name) => format!("resource {name} on pods  (as a percentage of request)"),
        None => format!("{:?} on {}", text(&wanted["metric"]["name"]), kind.to_lowercase()),
    };
    (title, now.unwrap_or_else(|| "<unknown>".into()), target.unwrap_or_else(|| "<unset>".into()))
}
