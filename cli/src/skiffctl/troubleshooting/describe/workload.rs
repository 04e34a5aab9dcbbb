//! The `describe` output for workloads and PodDisruptionBudgets. It shows the desired state and the
//! current state of their pods.

use k8s_openapi::api::apps::v1::{
    DaemonSet, Deployment, ReplicaSet, ReplicaSetCondition, ReplicaSetSpec, ReplicaSetStatus,
    StatefulSet,
};
use k8s_openapi::api::batch::v1::{CronJob, Job, JobSpec};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, ReplicationController};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, Time};
use skiff_api::table::human_duration;

use super::format::{
    bracketed, format_bool, format_int_or_string, format_local_time, format_selector, join_or_none,
    key_value_pairs, or_unset, value_of,
};
use super::page::{Page, put};
use super::pod_spec::write_pod_template;
use super::related::{Filter, RelatedObjects};
use super::volume::requested_storage;
use crate::skiffctl::shared::target;
use crate::skiffctl::shared::typed::{items, non_empty, text};

/// The titles of the columns in the table of a workload's conditions.
const CONDITION_TITLES: [&str; 3] = ["Type", "Status", "Reason"];

pub(super) async fn describe_deployment(
    page: &mut Page,
    deployment: Deployment,
    related: &RelatedObjects<'_>,
) {
    let metadata = deployment.metadata;
    let spec = deployment.spec.unwrap_or_default();
    let status = deployment.status.unwrap_or_default();
    page.write_name_and_namespace(&metadata);
    page.write_creation_time(&metadata);
    page.write_labels_and_annotations(&metadata);
    put!(page, 0, "Selector:\t{}", format_selector(Some(&spec.selector)));
    put!(
        page,
        0,
        "Replicas:\t{} desired | {} updated | {} total | {} available | {} unavailable",
        spec.replicas.unwrap_or(1),
        status.updated_replicas.unwrap_or(0),
        status.replicas.unwrap_or(0),
        status.available_replicas.unwrap_or(0),
        status.unavailable_replicas.unwrap_or(0)
    );
    let strategy = spec.strategy.unwrap_or_default();
    put!(page, 0, "StrategyType:\t{}", text(&strategy.type_));
    put!(page, 0, "MinReadySeconds:\t{}", spec.min_ready_seconds.unwrap_or(0));
    if let Some(rolling) = &strategy.rolling_update {
        let unavailable =
            rolling.max_unavailable.as_ref().map(format_int_or_string).unwrap_or_default();
        let surge = rolling.max_surge.as_ref().map(format_int_or_string).unwrap_or_default();
        put!(page, 0, "RollingUpdateStrategy:\t{unavailable} max unavailable, {surge} max surge");
    }
    write_pod_template(page, spec.template);
    let conditions = status.conditions.into_iter().flatten();
    let rows = conditions
        .map(|condition| [condition.type_, condition.status, condition.reason.unwrap_or_default()]);
    page.write_conditions(CONDITION_TITLES, rows);
    let all_replica_sets: Vec<ReplicaSet> = related.list(Filter::All).await.unwrap_or_default();
    if !all_replica_sets.is_empty() {
        write_old_and_new_replica_sets(page, &metadata, &all_replica_sets);
    }
}

fn write_old_and_new_replica_sets(page: &mut Page, deployment: &ObjectMeta, sets: &[ReplicaSet]) {
    const REVISION: &str = "deployment.kubernetes.io/revision";
    let current_revision = value_of(&deployment.annotations, REVISION);
    let mut old = Vec::new();
    let mut new = Vec::new();
    for set in sets.iter().filter(|set| is_owned_by(&set.metadata, deployment)) {
        let name = text(&set.metadata.name);
        let created = set.status.as_ref().map_or(0, |status| status.replicas);
        let desired = set.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(0);
        let summary = format!("{name} ({created}/{desired} replicas created)");
        if value_of(&set.metadata.annotations, REVISION) == current_revision {
            new.push(summary);
        } else {
            old.push(summary);
        }
    }
    put!(page, 0, "OldReplicaSets:\t{}", join_or_none(&old, ", "));
    put!(page, 0, "NewReplicaSet:\t{}", join_or_none(&new, ", "));
}

fn is_owned_by(object: &ObjectMeta, owner: &ObjectMeta) -> bool {
    items(&object.owner_references).iter().any(|reference| reference.uid == text(&owner.uid))
}

/// Writes how many of a workload's pods are in each phase.
async fn write_pod_counts(
    page: &mut Page,
    workload: &ObjectMeta,
    selector: &LabelSelector,
    related: &RelatedObjects<'_>,
) {
    let selector = target::selector_text(selector);
    let Some(mut pods) = related.list::<Pod>(Filter::Labels(&selector)).await else {
        put!(page, 0, "Pods Status:\terror in fetching pods");
        return;
    };
    pods.retain(|pod| is_owned_by(&pod.metadata, workload));
    let count = |phase: &str| pods.iter().filter(|pod| skiff_api::pod::phase(pod) == phase).count();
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
    replica_set: ReplicaSet,
    related: &RelatedObjects<'_>,
) {
    let metadata = replica_set.metadata;
    let spec = replica_set.spec.unwrap_or_default();
    let status = replica_set.status.unwrap_or_default();
    page.write_name_and_namespace(&metadata);
    put!(page, 0, "Selector:\t{}", format_selector(Some(&spec.selector)));
    page.write_labels_and_annotations(&metadata);
    page.write_controlling_owner(&metadata);
    let desired = spec.replicas.unwrap_or(1);
    put!(page, 0, "Replicas:\t{} current / {desired} desired", status.replicas);
    write_pod_counts(page, &metadata, &spec.selector, related).await;
    write_pod_template(page, spec.template.unwrap_or_default());
    let conditions = status.conditions.into_iter().flatten();
    let rows = conditions
        .map(|condition| [condition.type_, condition.status, condition.reason.unwrap_or_default()]);
    page.write_conditions(CONDITION_TITLES, rows);
}

/// Converts the fields of a ReplicationController that [`describe_replica_set`] shows, because both
/// kinds have the same page.
pub(super) fn into_replica_set(controller: ReplicationController) -> ReplicaSet {
    let spec = controller.spec.unwrap_or_default();
    let status = controller.status.unwrap_or_default();
    let conditions = status.conditions.into_iter().flatten().map(|condition| ReplicaSetCondition {
        type_: condition.type_,
        status: condition.status,
        reason: condition.reason,
        ..Default::default()
    });
    ReplicaSet {
        metadata: controller.metadata,
        spec: Some(ReplicaSetSpec {
            replicas: spec.replicas,
            selector: LabelSelector { match_labels: spec.selector, match_expressions: None },
            template: spec.template,
            ..Default::default()
        }),
        status: Some(ReplicaSetStatus {
            replicas: status.replicas,
            conditions: Some(conditions.collect()),
            ..Default::default()
        }),
    }
}

pub(super) async fn describe_stateful_set(
    page: &mut Page,
    stateful_set: StatefulSet,
    related: &RelatedObjects<'_>,
) {
    let metadata = stateful_set.metadata;
    let spec = stateful_set.spec.unwrap_or_default();
    let status = stateful_set.status.unwrap_or_default();
    page.write_name_and_namespace(&metadata);
    page.write_creation_time(&metadata);
    put!(page, 0, "Selector:\t{}", format_selector(Some(&spec.selector)));
    page.write_labels_and_annotations(&metadata);
    let desired = spec.replicas.unwrap_or(1);
    put!(page, 0, "Replicas:\t{desired} desired | {} total", status.replicas);
    let strategy = spec.update_strategy.unwrap_or_default();
    put!(page, 0, "Update Strategy:\t{}", text(&strategy.type_));
    if let Some(rolling) = &strategy.rolling_update {
        put!(page, 1, "Partition:\t{}", rolling.partition.unwrap_or(0));
        let unavailable = rolling.max_unavailable.as_ref().map(format_int_or_string);
        page.write_if_some(1, "MaxUnavailable", unavailable);
    }
    write_pod_counts(page, &metadata, &spec.selector, related).await;
    write_pod_template(page, spec.template);
    let claims = spec.volume_claim_templates.unwrap_or_default();
    put!(page, 0, "Volume Claims:{}", if claims.is_empty() { "\t<none>" } else { "" });
    for claim in claims {
        write_claim_template(page, claim);
    }
}

fn write_claim_template(page: &mut Page, claim: PersistentVolumeClaim) {
    let metadata = claim.metadata;
    let spec = claim.spec.unwrap_or_default();
    put!(page, 1, "Name:\t{}", text(&metadata.name));
    put!(page, 1, "StorageClass:\t{}", text(&spec.storage_class_name));
    page.write_labels("  ", "Labels", &metadata.labels);
    page.write_labels("  ", "Annotations", &metadata.annotations);
    put!(page, 1, "Capacity:\t{}", requested_storage(&spec).unwrap_or("<default>"));
    let access_modes = spec.access_modes.as_deref().map(bracketed);
    put!(page, 1, "Access Modes:\t{}", text(&access_modes));
}

pub(super) async fn describe_daemon_set(
    page: &mut Page,
    daemon_set: DaemonSet,
    related: &RelatedObjects<'_>,
) {
    let metadata = daemon_set.metadata;
    let spec = daemon_set.spec.unwrap_or_default();
    let status = daemon_set.status.unwrap_or_default();
    page.write_name_and_namespace(&metadata);
    put!(page, 0, "Selector:\t{}", format_selector(Some(&spec.selector)));
    let node_labels = spec.template.spec.as_ref().map(|pod| key_value_pairs(&pod.node_selector));
    put!(page, 0, "Node-Selector:\t{}", join_or_none(items(&node_labels), ","));
    page.write_labels_and_annotations(&metadata);
    let updated = status.updated_number_scheduled.unwrap_or(0);
    let available = status.number_available.unwrap_or(0);
    put!(page, 0, "Desired Number of Nodes Scheduled: {}", status.desired_number_scheduled);
    put!(page, 0, "Current Number of Nodes Scheduled: {}", status.current_number_scheduled);
    put!(page, 0, "Number of Nodes Scheduled with Up-to-date Pods: {updated}");
    put!(page, 0, "Number of Nodes Scheduled with Available Pods: {available}");
    put!(page, 0, "Number of Nodes Misscheduled: {}", status.number_misscheduled);
    write_pod_counts(page, &metadata, &spec.selector, related).await;
    write_pod_template(page, spec.template);
}

pub(super) fn describe_job(page: &mut Page, job: Job) {
    let metadata = job.metadata;
    let spec = job.spec.unwrap_or_default();
    let status = job.status.unwrap_or_default();
    page.write_name_and_namespace(&metadata);
    put!(page, 0, "Selector:\t{}", format_selector(spec.selector.as_ref()));
    page.write_labels_and_annotations(&metadata);
    page.write_controlling_owner(&metadata);
    write_parallelism_and_completions(page, &spec);
    page.write_if_some(0, "Completion Mode", spec.completion_mode.as_ref());
    put!(page, 0, "Suspend:\t{}", spec.suspend.unwrap_or(false));
    page.write_if_some(0, "Backoff Limit", spec.backoff_limit);
    page.write_if_some(0, "TTL Seconds After Finished", spec.ttl_seconds_after_finished);
    if status.start_time.is_some() {
        put!(page, 0, "Start Time:\t{}", format_local_time(&status.start_time));
    }
    if status.completion_time.is_some() {
        put!(page, 0, "Completed At:\t{}", format_local_time(&status.completion_time));
    }
    if let (Some(Time(start)), Some(Time(end))) = (&status.start_time, &status.completion_time) {
        put!(page, 0, "Duration:\t{}", human_duration(end.duration_since(*start).as_secs()));
    }
    write_active_deadline(page, &spec);
    let ready = status.ready.map(|ready| format!(" ({ready} Ready)")).unwrap_or_default();
    put!(
        page,
        0,
        "Pods Statuses:\t{} Active{ready} / {} Succeeded / {} Failed",
        status.active.unwrap_or(0),
        status.succeeded.unwrap_or(0),
        status.failed.unwrap_or(0)
    );
    if text(&spec.completion_mode) == "Indexed" {
        let indexes = non_empty(&status.completed_indexes).unwrap_or("<none>");
        put!(page, 0, "Completed Indexes:\t{indexes}");
    }
    write_pod_template(page, spec.template);
}

pub(super) fn describe_cron_job(page: &mut Page, cron_job: CronJob) {
    let metadata = cron_job.metadata;
    let spec = cron_job.spec.unwrap_or_default();
    let status = cron_job.status.unwrap_or_default();
    page.write_name_and_namespace(&metadata);
    page.write_labels_and_annotations(&metadata);
    put!(page, 0, "Schedule:\t{}", spec.schedule);
    page.write_if_some(0, "Time Zone", spec.time_zone.as_ref());
    put!(page, 0, "Concurrency Policy:\t{}", text(&spec.concurrency_policy));
    put!(page, 0, "Suspend:\t{}", format_bool(spec.suspend.unwrap_or(false)));
    let successful_limit = or_unset(spec.successful_jobs_history_limit);
    let failed_limit = or_unset(spec.failed_jobs_history_limit);
    let deadline = or_unset(spec.starting_deadline_seconds.map(|seconds| format!("{seconds}s")));
    put!(page, 0, "Successful Job History Limit:\t{successful_limit}");
    put!(page, 0, "Failed Job History Limit:\t{failed_limit}");
    put!(page, 0, "Starting Deadline Seconds:\t{deadline}");
    let job_spec = spec.job_template.spec.unwrap_or_default();
    let selector = job_spec.selector.as_ref().map(|selector| format_selector(Some(selector)));
    put!(page, 0, "Selector:\t{}", or_unset(selector));
    write_parallelism_and_completions(page, &job_spec);
    write_active_deadline(page, &job_spec);
    write_pod_template(page, job_spec.template);
    put!(page, 0, "Last Schedule Time:\t{}", format_local_time(&status.last_schedule_time));
    let active_jobs: Vec<String> =
        items(&status.active).iter().map(|job| text(&job.name).to_owned()).collect();
    put!(page, 0, "Active Jobs:\t{}", join_or_none(&active_jobs, ", "));
}

fn write_parallelism_and_completions(page: &mut Page, spec: &JobSpec) {
    put!(page, 0, "Parallelism:\t{}", or_unset(spec.parallelism));
    put!(page, 0, "Completions:\t{}", or_unset(spec.completions));
}

fn write_active_deadline(page: &mut Page, spec: &JobSpec) {
    if let Some(seconds) = spec.active_deadline_seconds {
        put!(page, 0, "Active Deadline Seconds:\t{seconds}s");
    }
}

pub(super) fn describe_disruption_budget(page: &mut Page, budget: PodDisruptionBudget) {
    let spec = budget.spec.unwrap_or_default();
    let status = budget.status.unwrap_or_default();
    page.write_name_and_namespace(&budget.metadata);
    let min_available = spec.min_available.as_ref().map(format_int_or_string);
    let max_unavailable = spec.max_unavailable.as_ref().map(format_int_or_string);
    page.write_if_some(0, "Min available", min_available);
    page.write_if_some(0, "Max unavailable", max_unavailable);
    put!(page, 0, "Selector:\t{}", format_selector(spec.selector.as_ref()));
    put!(page, 0, "Status:");
    put!(page, 2, "Allowed disruptions:\t{}", status.disruptions_allowed);
    put!(page, 2, "Current:\t{}", status.current_healthy);
    put!(page, 2, "Desired:\t{}", status.desired_healthy);
    put!(page, 2, "Total:\t{}", status.expected_pods);
}
