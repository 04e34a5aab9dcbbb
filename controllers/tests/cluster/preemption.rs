//! Tests preemption with the real scheduler. The tests follow the conformance tests of Kubernetes.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::StreamExt;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::{Event, Node, Pod};
use k8s_openapi::api::scheduling::v1::PriorityClass;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, Client, ResourceExt};
use serde_json::{Value, json};
use skiff_api::scheduling::{Explanation, Verdict};
use skiff_apiserver::user::UserInfo;
use tokio::task::JoinHandle;

use crate::{Cluster, eventually, hollow, typed};

/// An extended resource that only the pods of these tests request.
const TEST_RESOURCE: &str = "example.com/room";

/// Starts the real scheduler for the test cluster.
pub(crate) fn start_scheduler(cluster: &Cluster) -> JoinHandle<()> {
    let (explainer, questions) = skiff_scheduler::Explainer::new();
    cluster.server.set_scheduler(Some(Arc::new(move |pod| {
        let explainer = explainer.clone();
        Box::pin(async move { explainer.explain(pod).await })
    })));
    let user = UserInfo::new("system:kube-scheduler", ["system:authenticated"]);
    let client = (cluster.wrap_client)(cluster.server.client(user));
    let cancel = cluster.cancel.clone();
    tokio::spawn(async move {
        skiff_scheduler::run(client, questions, cancel).await.unwrap();
    })
}

/// Starts the scheduler and two hollow nodes. Each node offers the amount `room` of the test
/// resource.
pub(crate) async fn start_scheduler_and_nodes(
    cluster: &Cluster,
    room: &str,
) -> [JoinHandle<()>; 2] {
    let (hollow_state, nodes) = hollow::start_two_nodes(&cluster.client).await;
    hollow_state.uses_real_scheduler.store(true, Ordering::Relaxed);
    let api: Api<Node> = Api::all(cluster.client.clone());
    for name in ["node-1", "node-2"] {
        let room = json!({ "cpu": "4", "memory": "8Gi", "pods": "110", TEST_RESOURCE: room });
        let status = json!({ "status": { "capacity": room, "allocatable": room } });
        api.patch_status(name, &PatchParams::default(), &Patch::Merge(&status)).await.unwrap();
        // Wait until the node has no taints. While the second node is tainted, pods would preempt
        // each other on the first node.
        eventually(&format!("{name} without taints"), || async {
            let spec = api.get(name).await.unwrap().spec.unwrap_or_default();
            spec.taints.unwrap_or_default().is_empty().then_some(())
        })
        .await;
    }
    [start_scheduler(cluster), nodes]
}

pub(crate) async fn add_priority_class(client: &Client, name: &str, value: i32) -> PriorityClass {
    let api: Api<PriorityClass> = Api::all(client.clone());
    let class = json!({ "metadata": { "name": name }, "value": value });
    api.create(&PostParams::default(), &typed(class)).await.unwrap()
}

pub(crate) fn pod_spec_with_priority(class: &str, room: &str) -> Value {
    let room = json!({ TEST_RESOURCE: room });
    json!({
        "priorityClassName": class,
        "containers": [{ "name": "c", "image": "x", "resources": { "requests": room, "limits": room } }],
    })
}

pub(crate) async fn add_pod(api: &Api<Pod>, name: &str, spec: Value, finalizers: &[&str]) {
    let pod = json!({ "metadata": { "name": name, "finalizers": finalizers }, "spec": spec });
    api.create(&PostParams::default(), &typed(pod)).await.unwrap();
}

pub(crate) async fn wait_for_node_name(api: &Api<Pod>, name: &str) -> String {
    eventually(&format!("the node of {name}"), || async {
        api.get(name).await.unwrap().spec.unwrap().node_name
    })
    .await
}

async fn fetch_scheduling_explanation(client: &Client, pod: &str) -> Explanation {
    let path = format!("/api/v1/namespaces/default/pods/{pod}/scheduling");
    client.request(http::Request::get(path).body(Vec::new()).unwrap()).await.unwrap()
}

/// Covers three conformance tests of Kubernetes: "validates basic preemption works", "validates
/// lower priority pod preemption by critical pod" and "validates pod disruption condition is added
/// to the preempted pod".
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_least_important_pod_makes_room_that_is_kept() {
    const BLOCKING_FINALIZER: &str = "example.com/hold";
    let cluster = Cluster::start().await;
    let client = &cluster.client;
    let tasks = start_scheduler_and_nodes(&cluster, "3").await;
    for (name, value) in [("low", 1), ("medium", 100), ("high", 1000)] {
        add_priority_class(client, name, value).await;
    }
    let pods: Api<Pod> = Api::namespaced(client.clone(), "default");
    add_pod(&pods, "victim", pod_spec_with_priority("low", "2"), &[BLOCKING_FINALIZER]).await;
    let node = wait_for_node_name(&pods, "victim").await;
    add_pod(&pods, "other", pod_spec_with_priority("medium", "2"), &[]).await;
    assert_ne!(wait_for_node_name(&pods, "other").await, node);
    let scheduled = fetch_scheduling_explanation(client, "victim").await;
    assert_eq!(scheduled.verdict, Verdict::Scheduled);
    assert!(scheduled.ranking.iter().any(|ranked| ranked.name == node), "{scheduled:?}");

    add_pod(&pods, "preemptor", pod_spec_with_priority("high", "2"), &[]).await;
    let victim = eventually("the deletion of the victim", || async {
        let pod = pods.get("victim").await.unwrap();
        pod.metadata.deletion_timestamp.is_some().then_some(pod)
    })
    .await;
    let target = skiff_api::pod::condition(&victim, "DisruptionTarget").unwrap();
    let reason = (target.status.as_str(), target.reason.as_deref());
    assert_eq!(reason, ("True", Some("PreemptionByScheduler")));
    let nominated = pods.get("preemptor").await.unwrap().status.unwrap().nominated_node_name;
    assert_eq!(nominated.as_deref(), Some(&*node));
    let waiting = fetch_scheduling_explanation(client, "preemptor").await;
    assert_eq!((waiting.verdict, waiting.node.as_deref()), (Verdict::Preempting, Some(&*node)));

    // The freed resources are reserved for the preemptor. A pod that arrives meanwhile does not get
    // them, although it would fit.
    add_pod(&pods, "late", pod_spec_with_priority("low", "2"), &[]).await;
    eventually("the refusal of the late pod", || async {
        let pod = pods.get("late").await.unwrap();
        skiff_api::pod::condition(&pod, "PodScheduled").map(drop)
    })
    .await;
    let release = json!({ "metadata": { "finalizers": null } });
    pods.patch("victim", &PatchParams::default(), &Patch::Merge(&release)).await.unwrap();
    assert_eq!(wait_for_node_name(&pods, "preemptor").await, node);
    let nominated = pods.get("preemptor").await.unwrap().status.unwrap().nominated_node_name;
    assert_eq!(nominated, None, "a binding ends the nomination");
    let refused = fetch_scheduling_explanation(client, "late").await;
    assert_eq!((refused.verdict, refused.refused.len()), (Verdict::Unschedulable, 2));
    assert_eq!(refused.refused[0].reasons[0].plugin, "NodeResourcesFit");

    let system: Api<Pod> = Api::namespaced(client.clone(), "kube-system");
    add_pod(&system, "critical", pod_spec_with_priority("system-cluster-critical", "2"), &[]).await;
    wait_for_node_name(&system, "critical").await;
    assert!(pods.get_opt("other").await.unwrap().is_none(), "the medium pod had to go");
    assert!(pods.get("preemptor").await.unwrap().metadata.deletion_timestamp.is_none());
    let events: Api<Event> = Api::namespaced(client.clone(), "default");
    eventually("the victims' events", || async {
        let events = events.list(&ListParams::default()).await.unwrap().items;
        let preempted = events.iter().filter(|event| event.reason.as_deref() == Some("Preempted"));
        (preempted.count() == 2).then_some(())
    })
    .await;
    cluster.stop().await;
    tasks.iter().for_each(JoinHandle::abort);
}

/// Covers the conformance test "runs ReplicaSets to verify preemption running path". The
/// replacements of the victims must not take the freed resources back, and no pod is preempted
/// twice.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replacements_of_victims_do_not_take_the_room_back() {
    let cluster = Cluster::start().await;
    let client = &cluster.client;
    let tasks = start_scheduler_and_nodes(&cluster, "1000").await;
    let pods: Api<Pod> = Api::namespaced(client.clone(), "default");
    let created = tokio::spawn({
        let pods = pods.clone();
        async move {
            let mut seen = std::collections::BTreeSet::new();
            let mut names = Vec::new();
            let events = watcher(pods, watcher::Config::default()).default_backoff();
            let mut events = std::pin::pin!(events.applied_objects());
            while let Some(Ok(pod)) = events.next().await {
                if seen.insert(pod.uid()) {
                    names.push(pod.labels().get("name").cloned().unwrap_or_default());
                }
                // The test creates the pod `end` last, after all other pods have settled.
                if pod.name_any() == "end" {
                    break;
                }
            }
            names.sort();
            names
        }
    });
    let spec_on_first_node = |class: &str, room: &str| {
        let mut spec = pod_spec_with_priority(class, room);
        // Select the node by its name, because hollow nodes have no host name label.
        spec["affinity"] = json!({ "nodeAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": {
            "nodeSelectorTerms": [{ "matchFields": [{ "key": "metadata.name", "operator": "In", "values": ["node-1"] }] }] } } });
        spec
    };
    let sets: Api<ReplicaSet> = Api::namespaced(client.clone(), "default");
    for (number, room) in [(1, "200"), (2, "300"), (3, "450")] {
        let name = format!("p{number}");
        add_priority_class(client, &name, number).await;
        let set = json!({ "metadata": { "name": name }, "spec": {
            "replicas": 1, "selector": { "matchLabels": { "name": name } },
            "template": { "metadata": { "labels": { "name": name } }, "spec": spec_on_first_node(&name, room) } } });
        sets.create(&PostParams::default(), &typed(set)).await.unwrap();
        eventually(&format!("the pod of {name}"), || async {
            let status = sets.get(&name).await.unwrap().status.unwrap_or_default();
            (status.ready_replicas == Some(1)).then_some(())
        })
        .await;
    }
    add_priority_class(client, "p4", 4).await;
    add_pod(&pods, "p4", spec_on_first_node("p4", "500"), &[]).await;
    assert_eq!(wait_for_node_name(&pods, "p4").await, "node-1");
    eventually("the refusal of both replacements", || async {
        let pods = pods.list(&ListParams::default()).await.unwrap().items;
        let is_unschedulable = |pod: &&Pod| {
            let condition = skiff_api::pod::condition(pod, "PodScheduled");
            condition.is_some_and(|condition| condition.status == "False")
        };
        (pods.len() == 4 && pods.iter().filter(is_unschedulable).count() == 2).then_some(())
    })
    .await;
    // When this last pod is scheduled, any reaction to the unschedulable pods has already happened.
    add_pod(&pods, "end", json!({ "containers": [{ "name": "c", "image": "x" }] }), &[]).await;
    wait_for_node_name(&pods, "end").await;
    assert_eq!(created.await.unwrap(), ["", "", "p1", "p1", "p2", "p2", "p3"]);
    cluster.stop().await;
    tasks.iter().for_each(JoinHandle::abort);
}

/// Covers the conformance test "verify PriorityClass endpoints can be operated with different HTTP
/// methods".
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_description_of_a_priority_class_can_change() {
    let cluster = Cluster::start().await;
    let api: Api<PriorityClass> = Api::all(cluster.client.clone());
    let class = add_priority_class(&cluster.client, "p1", 1).await;
    let patch = PatchParams::default();
    let update = PostParams::default();
    let raised = json!({ "value": 10 });
    assert!(api.patch("p1", &patch, &Patch::Strategic(&raised)).await.is_err());
    assert!(api.replace("p1", &update, &PriorityClass { value: 10, ..class }).await.is_err());
    let described = json!({ "description": "patched" });
    let class = api.patch("p1", &patch, &Patch::Strategic(&described)).await.unwrap();
    let class = PriorityClass { description: Some("updated".into()), ..class };
    api.replace("p1", &update, &class).await.unwrap();
    let listed = api.list(&ListParams::default()).await.unwrap().items;
    let stored = listed.iter().find(|class| class.name_any() == "p1").unwrap();
    assert_eq!((stored.value, stored.description.as_deref()), (1, Some("updated")));
    api.delete("p1", &DeleteParams::default()).await.unwrap();
    cluster.stop().await;
}
