//! Tests that a CronJob starts each run only once, even if the leader changes.

use k8s_openapi::api::batch::v1::{CronJob, CronJobStatus, Job};
use k8s_openapi::api::core::v1::Event;
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use kube::{Api, ResourceExt};
use serde_json::json;

use crate::{Cluster, eventually, typed};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_run_starts_once_though_the_leader_dies_before_it_is_recorded() {
    let mut cluster = Cluster::start().await;
    let crons: Api<CronJob> = Api::namespaced(cluster.client.clone(), "default");
    let jobs: Api<Job> = Api::namespaced(cluster.client.clone(), "default");
    let cron: CronJob = typed(json!({
        "metadata": { "name": "new-year" },
        "spec": {
            "schedule": "@yearly", "suspend": true, "successfulJobsHistoryLimit": 0,
            "jobTemplate": { "spec": {
                // The Job controller ignores this Job, so that the test can finish the Job itself.
                "managedBy": "example.com/test",
                "template": { "spec": { "restartPolicy": "Never", "containers": [{ "name": "main", "image": "x" }] } },
            } },
        },
    }));
    crons.create(&PostParams::default(), &cron).await.unwrap();
    let patch = |patch| Patch::Merge(patch);
    let long_ago =
        json!({ "status": { "lastScheduleTime": "2020-01-01T00:00:00Z", "active": null } });
    let params = PatchParams::default();
    crons.patch_status("new-year", &params, &patch(long_ago.clone())).await.unwrap();
    crons
        .patch("new-year", &params, &patch(json!({ "spec": { "suspend": false } })))
        .await
        .unwrap();

    let wait_for_status = async |what: &str, accept: fn(&CronJobStatus) -> bool| {
        eventually(what, || async { crons.get("new-year").await.unwrap().status.filter(&accept) })
            .await
    };
    let started = wait_for_status("the run", |status| status.active.is_some()).await;
    let scheduled_at = started.last_schedule_time.unwrap().0;
    let job = jobs.get(&format!("new-year-{}", scheduled_at.as_second() / 60)).await.unwrap();
    assert_eq!(
        job.annotations()["batch.kubernetes.io/cronjob-scheduled-timestamp"],
        scheduled_at.to_string()
    );

    // Wait for the Event first, because a leader that stops loses the Events that it has not
    // written yet.
    let events: Api<Event> = Api::namespaced(cluster.client.clone(), "default");
    let created =
        ListParams::default().fields("reason=SuccessfulCreate,involvedObject.name=new-year");
    let count_start_events = async || events.list(&created).await.unwrap().items.len();
    eventually("the event", || async { (count_start_events().await == 1).then_some(()) }).await;

    cluster.stop_controllers().await;
    crons.patch_status("new-year", &params, &patch(long_ago)).await.unwrap();
    let now = jiff::Timestamp::now();
    let true_condition = |type_| json!({ "type": type_, "status": "True" });
    let ended = json!({ "status": { "startTime": now, "completionTime": now, "succeeded": 1,
        "conditions": [true_condition("SuccessCriteriaMet"), true_condition("Complete")] } });
    jobs.patch_status(&job.name_any(), &params, &patch(ended)).await.unwrap();
    cluster.start_controllers();

    let recorded =
        wait_for_status("the record", |status| status.last_successful_time.is_some()).await;
    assert_eq!((recorded.last_schedule_time.unwrap().0, recorded.active), (scheduled_at, None));
    eventually("the history to be cleared", || async {
        jobs.list(&ListParams::default()).await.unwrap().items.is_empty().then_some(())
    })
    .await;
    assert_eq!(count_start_events().await, 1, "the run started twice");
    cluster.stop().await;
}
