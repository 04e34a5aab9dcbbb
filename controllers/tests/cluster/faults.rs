//! Tests workloads and preemption over an unreliable connection. Watches are cut off, and writes
//! time out after they have taken effect.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt as _;
use http::{Method, Request};
use http_body_util::{BodyStream, StreamBody};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::Pod;
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use kube::client::Body;
use kube::{Api, Client, ResourceExt};
use serde_json::{Value, json};

use crate::preemption::{
    self, add_pod, add_priority_class, pod_spec_with_priority, wait_for_node_name,
};
use crate::statefulsets::{image_patch, patch_stateful_set, stateful_set, wait_until_settled};
use crate::{Cluster, eventually, hollow, typed};

const WATCH_LIFETIME: Duration = Duration::from_millis(1500);

/// Wraps `client` so that it loses the responses to some writes, and closes each watch early. For
/// each method and path, the first write and then every third write loses its response.
fn unreliable_client(client: Client) -> Client {
    let writes = Arc::new(Mutex::new(HashMap::<String, usize>::new()));
    let service = tower::service_fn(move |request: Request<Body>| {
        let client = client.clone();
        let is_watch = request.uri().query().is_some_and(|query| query.contains("watch=true"));
        let is_lost = request.method() != Method::GET && {
            let key = format!("{} {}", request.method(), request.uri().path());
            let mut writes = writes.lock().unwrap();
            writes.entry(key).and_modify(|count| *count += 1).or_default().is_multiple_of(3)
        };
        async move {
            let response = client.send(request).await?;
            if is_lost {
                let timed_out = std::io::Error::from(std::io::ErrorKind::TimedOut);
                return Err(tower::BoxError::from(timed_out));
            }
            let end = tokio::time::sleep(if is_watch { WATCH_LIFETIME } else { Duration::MAX });
            Ok(response.map(|body| StreamBody::new(BodyStream::new(body).take_until(end).boxed())))
        }
    });
    Client::new(service, "default")
}

async fn start_unreliable_cluster() -> Cluster {
    let mut cluster = Cluster::start().await;
    cluster.wrap_client = unreliable_client;
    cluster.change_leader().await;
    cluster
}

fn job_pod_template() -> Value {
    json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "main", "image": "x"}]}})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stateful_set_replaces_each_pod_once() {
    let cluster = start_unreliable_cluster().await;
    let client = &cluster.client;
    let (hollow_state, nodes) = hollow::start_two_nodes(client).await;
    let sets: Api<StatefulSet> = Api::default_namespaced(client.clone());
    sets.create(&PostParams::default(), &stateful_set("db", 3)).await.unwrap();
    wait_until_settled(client, "db", 3).await;
    hollow_state.reset_min_and_max();
    patch_stateful_set(client, "db", image_patch("db:2")).await;
    wait_until_settled(client, "db", 3).await;
    assert_eq!(hollow_state.created_pods.load(Ordering::Relaxed), 6);
    assert_eq!(*hollow_state.min_ready_pods.lock().unwrap(), Some(2), "one at a time");
    nodes.abort();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_counts_each_pod_once_over_a_change_of_leader() {
    let mut cluster = start_unreliable_cluster().await;
    let (hollow_state, nodes) = hollow::start_two_nodes(&cluster.client).await;
    hollow_state.finish_pods_at_once.store(true, Ordering::Relaxed);
    let jobs: Api<Job> = Api::default_namespaced(cluster.client.clone());
    let job = json!({"metadata": {"name": "sum"},
        "spec": {"completions": 6, "parallelism": 2, "template": job_pod_template()}});
    jobs.create(&PostParams::default(), &typed(job)).await.unwrap();
    let created = || hollow_state.created_pods.load(Ordering::Relaxed);
    eventually("half of the pods", || async { (created() >= 3).then_some(()) }).await;
    cluster.change_leader().await;
    let status = eventually("the job's end", || async {
        jobs.get("sum").await.unwrap().status.filter(|status| status.completion_time.is_some())
    })
    .await;
    assert_eq!((status.succeeded, status.failed, created()), (Some(6), None, 6));
    nodes.abort();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cron_job_runs_once() {
    let cluster = start_unreliable_cluster().await;
    let (hollow_state, nodes) = hollow::start_two_nodes(&cluster.client).await;
    hollow_state.finish_pods_at_once.store(true, Ordering::Relaxed);
    let crons: Api<CronJob> = Api::default_namespaced(cluster.client.clone());
    let cron = json!({"metadata": {"name": "yearly"},
        "spec": {"schedule": "@yearly", "jobTemplate": {"spec": {"template": job_pod_template()}}}});
    crons.create(&PostParams::default(), &typed(cron)).await.unwrap();
    let overdue = Patch::Merge(json!({"status": {"lastScheduleTime": "2020-01-01T00:00:00Z"}}));
    crons.patch_status("yearly", &PatchParams::default(), &overdue).await.unwrap();
    eventually("the run's success", || async {
        crons.get("yearly").await.unwrap().status?.last_successful_time
    })
    .await;
    assert_eq!(hollow_state.created_pods.load(Ordering::Relaxed), 1);
    nodes.abort();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_preemptor_takes_one_victim() {
    let cluster = start_unreliable_cluster().await;
    let tasks = preemption::start_scheduler_and_nodes(&cluster, "2").await;
    add_priority_class(&cluster.client, "low", 1).await;
    add_priority_class(&cluster.client, "high", 1000).await;
    let pods: Api<Pod> = Api::default_namespaced(cluster.client.clone());
    for (name, class) in [("a", "low"), ("b", "low"), ("c", "low"), ("d", "low"), ("e", "high")] {
        add_pod(&pods, name, pod_spec_with_priority(class, "1"), &[]).await;
        wait_for_node_name(&pods, name).await;
    }
    let mut remaining_pods = pods.list(&ListParams::default()).await.unwrap().items;
    remaining_pods.retain(|pod| pod.metadata.deletion_timestamp.is_none());
    assert_eq!(
        remaining_pods.len(),
        4,
        "{:?}",
        remaining_pods.iter().map(Pod::name_any).collect::<Vec<_>>()
    );
    tasks.iter().for_each(|task| task.abort());
    cluster.stop().await;
}
