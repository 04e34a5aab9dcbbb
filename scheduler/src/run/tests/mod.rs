//! Event sequences of pods and nodes, with an API that never answers.

mod large;

use std::convert::Infallible;

use kube::client::Body;
use serde_json::{Value, json};

use super::*;
use crate::testing::{node, typed};

/// Creates a scheduler for an empty cluster.
fn scheduler() -> Scheduler {
    let silent = tower::service_fn(|_: http::Request<Body>| {
        std::future::pending::<Result<http::Response<Body>, Infallible>>()
    });
    let (updates_tx, _) = mpsc::channel(1);
    let mut scheduler = Scheduler::new(Client::new(silent, "default"), updates_tx);
    scheduler.synced = Synced {
        pods: true,
        nodes: true,
        namespaces: true,
        claims: true,
        volumes: true,
        classes: true,
        budgets: true,
        lacks_csi: false,
    };
    scheduler
}

/// A pod as the API returns it before it has a node.
fn pending(name: &str, owner: Option<&str>, mut spec: Value) -> Value {
    spec["containers"] = spec.get("containers").cloned().unwrap_or(json!([{"name": "c"}]));
    let owners = owner.map(|uid| {
        json!([{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": uid, "uid": uid, "controller": true}])
    });
    json!({
        "metadata": {"name": name, "namespace": "default", "uid": name,
            "labels": {"app": owner.unwrap_or(name)}, "ownerReferences": owners},
        "spec": spec,
    })
}

impl Scheduler {
    fn see(&mut self, pod: Value) {
        let pod = typed(pod);
        self.handle(Update::Pod(Box::new(Change::Put(pod))));
    }

    fn see_pod(&mut self, name: &str, owner: Option<&str>, spec: Value) {
        self.see(pending(name, owner, spec));
    }

    fn see_bound(&mut self, name: &str, node: &str, priority: i32) {
        let mut pod = pending(name, None, wants_all(priority));
        pod["spec"]["nodeName"] = json!(node);
        self.see(pod);
    }

    fn see_end(&mut self, name: &str) {
        let pod = typed(pending(name, None, json!({})));
        self.handle(Update::Pod(Box::new(Change::Delete(pod))));
    }

    fn see_node(&mut self, name: &str, patch: Value) {
        self.handle(Update::Node(Box::new(Change::Put(node(name, patch)))));
    }

    /// Runs the scheduler until only retries after minutes are left.
    async fn settle(&mut self) {
        while let Some(due) = self.run_round().await.unwrap() {
            let wait = due.saturating_duration_since(Instant::now());
            if wait > Duration::from_secs(60) {
                return;
            }
            tokio::time::sleep(wait).await;
        }
    }

    fn node_of(&self, pod: &str) -> Option<&str> {
        self.cluster.pods_by_uid(pod)?.node.as_deref()
    }
}

fn near(app: &str) -> Value {
    json!({"affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
        {"labelSelector": {"matchLabels": {"app": app}}, "topologyKey": "kubernetes.io/hostname"}
    ]}}})
}

#[tokio::test]
async fn a_pod_is_placed_after_the_pod_of_its_affinity() {
    let mut scheduler = scheduler();
    scheduler.see_node("a", json!({}));
    scheduler.see_pod("web", None, near("cache"));
    scheduler.settle().await;
    assert_eq!(scheduler.node_of("web"), None);
    scheduler.see_pod("cache", None, json!({}));
    scheduler.settle().await;
    assert_eq!((scheduler.node_of("cache"), scheduler.node_of("web")), (Some("a"), Some("a")));
}

#[tokio::test]
async fn a_pod_is_placed_after_another_one_reduces_the_skew() {
    let mut scheduler = scheduler();
    scheduler.see_node("a", json!({}));
    // Resources for one small pod, but not for "web-2".
    scheduler.see_node("b", json!({"status": {"allocatable": {"cpu": "100m"}}}));
    let spread = |cpu: &str| {
        json!({
            "containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}],
            "topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "kubernetes.io/hostname",
                "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {"matchLabels": {"app": "web"}}}],
        })
    };
    scheduler.see_pod("web-1", Some("web"), spread("1"));
    scheduler.settle().await;
    scheduler.see_pod("web-2", Some("web"), spread("1"));
    scheduler.settle().await;
    assert_eq!((scheduler.node_of("web-1"), scheduler.node_of("web-2")), (Some("a"), None));
    scheduler.see_pod("web-3", Some("web"), spread("100m"));
    scheduler.settle().await;
    assert_eq!((scheduler.node_of("web-3"), scheduler.node_of("web-2")), (Some("b"), Some("a")));
}

#[tokio::test]
async fn all_unschedulable_replicas_are_reported_and_placed_later() {
    let mut scheduler = scheduler();
    scheduler.see_node("a", json!({"status": {"allocatable": {"cpu": "1"}}}));
    let two_cores = json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": "2"}}}]});
    for name in ["web-1", "web-2"] {
        scheduler.see_pod(name, Some("web"), two_cores.clone());
    }
    scheduler.settle().await;
    assert_eq!(scheduler.writes.len(), 2, "each pod reports why it has no node");
    scheduler.see_node("a", json!({"status": {"allocatable": {"cpu": "4"}}}));
    scheduler.settle().await;
    assert_eq!((scheduler.node_of("web-1"), scheduler.node_of("web-2")), (Some("a"), Some("a")));
}

/// A node with room for one pod, which `low` has.
async fn full() -> Scheduler {
    let mut scheduler = scheduler();
    scheduler.see_node("a", json!({"status": {"allocatable": {"cpu": "1"}}}));
    scheduler.see_pod("low", None, wants_all(0));
    scheduler.settle().await;
    assert_eq!(scheduler.node_of("low"), Some("a"));
    scheduler
}

fn wants_all(priority: i32) -> Value {
    json!({"priority": priority, "containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}}}]})
}

#[tokio::test]
async fn the_room_of_a_victim_is_kept_until_the_preemptor_has_it() {
    let mut scheduler = full().await;
    scheduler.see_pod("high", None, wants_all(10));
    scheduler.settle().await;
    let victim = scheduler.cluster.pods_by_uid("low").unwrap();
    assert!(victim.terminating && victim.preempted);
    assert_eq!(scheduler.cluster.nominated_node("high"), Some("a"));
    // The condition of the victim is written before its deletion.
    scheduler.see_bound("low", "a", 0);
    assert!(scheduler.cluster.pods_by_uid("low").unwrap().terminating);

    for name in ["replacement", "another-high"] {
        scheduler.see_pod(name, None, wants_all(if name == "replacement" { 0 } else { 10 }));
    }
    scheduler.settle().await;
    scheduler.see_end("low");
    scheduler.settle().await;
    assert_eq!(scheduler.node_of("high"), Some("a"));
    assert_eq!((scheduler.node_of("replacement"), scheduler.node_of("another-high")), (None, None));
    assert_eq!(scheduler.cluster.nominated_node("high"), None);
}

#[tokio::test]
async fn a_more_important_pod_takes_the_room_of_a_nominee() {
    let mut scheduler = full().await;
    scheduler.see_pod("high", None, wants_all(10));
    scheduler.settle().await;
    scheduler.see_pod("highest", None, wants_all(20));
    scheduler.settle().await;
    assert_eq!(scheduler.cluster.nominated_node("highest"), Some("a"));
    assert_eq!(scheduler.cluster.nominated_node("high"), None);
    scheduler.see_end("low");
    scheduler.settle().await;
    assert_eq!((scheduler.node_of("highest"), scheduler.node_of("high")), (Some("a"), None));
}

#[tokio::test]
async fn the_next_leader_keeps_the_room_of_a_nominee() {
    let mut scheduler = scheduler();
    // The pods are listed before the nodes.
    let mut nominee = pending("high", None, wants_all(10));
    nominee["status"] = json!({"nominatedNodeName": "a"});
    nominee["spec"]["schedulerName"] = json!("default-scheduler");
    scheduler.see(nominee);
    scheduler.see_pod("early", None, wants_all(5));
    scheduler.see_node("a", json!({"status": {"allocatable": {"cpu": "1"}}}));
    scheduler.settle().await;
    assert_eq!((scheduler.node_of("high"), scheduler.node_of("early")), (Some("a"), None));
}

#[tokio::test]
async fn a_victim_that_is_not_evicted_is_preempted_again() {
    let mut scheduler = full().await;
    scheduler.see_pod("high", None, wants_all(10));
    scheduler.settle().await;
    let pod = scheduler.queue.get("high").unwrap().clone();
    let victim = scheduler.evicting["low"].clone();
    scheduler.handle(Update::NotEvicted(pod, victim));
    assert!(!scheduler.cluster.pods_by_uid("low").unwrap().terminating);
    scheduler.settle().await;
    assert!(scheduler.cluster.pods_by_uid("low").unwrap().terminating);
}

#[tokio::test]
async fn a_binding_that_took_effect_keeps_its_room_despite_an_error() {
    let mut scheduler = full().await;
    let pod = scheduler.queue.get("low").unwrap().clone();
    scheduler.see_bound("low", "a", 0);
    scheduler.handle(Update::NotBound(pod));
    scheduler.see_pod("other", None, wants_all(0));
    scheduler.settle().await;
    assert_eq!((scheduler.node_of("low"), scheduler.node_of("other")), (Some("a"), None));
}

#[tokio::test]
async fn a_new_node_wakes_pods_that_lack_room() {
    let mut scheduler = full().await;
    scheduler.see_pod("web", None, wants_all(0));
    scheduler.settle().await;
    scheduler.see_node("b", json!({}));
    scheduler.settle().await;
    assert_eq!(scheduler.node_of("web"), Some("b"));
}

#[tokio::test]
async fn a_nominee_that_others_bind_keeps_no_room() {
    let mut scheduler = full().await;
    scheduler.see_pod("high", None, wants_all(10));
    scheduler.settle().await;
    scheduler.see_bound("high", "b", 10);
    assert_eq!(scheduler.cluster.nominated_node("high"), None);
}

#[tokio::test]
async fn a_gated_pod_waits_for_its_gates() {
    let mut scheduler = scheduler();
    scheduler.see_node("a", json!({}));
    scheduler.see_pod("gated", None, json!({"schedulingGates": [{"name": "example.com/quota"}]}));
    scheduler.settle().await;
    assert_eq!(scheduler.node_of("gated"), None);
    scheduler.see_pod("gated", None, json!({}));
    scheduler.settle().await;
    assert_eq!(scheduler.node_of("gated"), Some("a"));
}

#[tokio::test]
async fn hopeless_pods_are_not_tried_when_others_end() {
    let mut scheduler = full().await;
    let giant = json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": "2"}}}]});
    (0..3).for_each(|number| scheduler.see_pod(&format!("giant-{number}"), None, giant.clone()));
    scheduler.settle().await;
    scheduler.see_end("low");
    scheduler.wake(Instant::now());
    assert!(scheduler.queue.pop().is_none());
}

#[tokio::test]
async fn decisions_wait_for_a_new_list_of_budgets() {
    let mut scheduler = scheduler();
    scheduler.see_node("a", json!({}));
    scheduler.handle(Update::Budget(Box::new(Change::Listing)));
    scheduler.see_pod("web", None, json!({}));
    scheduler.settle().await;
    assert_eq!(scheduler.node_of("web"), None, "decided without any budget");
    scheduler.handle(Update::Budget(Box::new(Change::Listed([].into()))));
    scheduler.settle().await;
    assert_eq!(scheduler.node_of("web"), Some("a"));
}

#[tokio::test]
async fn replicas_that_cause_a_panic_are_left_out_for_a_while() {
    async fn rebuilt(quarantine: &Quarantine) -> Result<[bool; 3], Rebuild> {
        let mut scheduler = scheduler();
        scheduler.see_node("a", json!({}));
        let pods = [("bug-1", "bug"), ("bug-2", "bug"), ("web", "web")];
        for (name, owner) in pods {
            let pod = typed(pending(name, Some(owner), json!({})));
            scheduler.handle_guarded(Update::Pod(Box::new(Change::Put(pod))), quarantine)?;
        }
        while scheduler.run_round().await?.is_some() {}
        Ok(pods.map(|(name, _)| scheduler.node_of(name).is_some()))
    }
    for place in ["Pod default/bug-1", "placement of Pod default/bug-1"] {
        skiff_panics::plant(Work::Scheduling, place);
        let mut quarantine = Quarantine::default();
        let Err(Rebuild::Without(subject)) = rebuilt(&quarantine).await else { panic!("{place}") };
        quarantine.add(subject);
        assert_eq!(rebuilt(&quarantine).await.unwrap(), [false, false, true], "{place}");
        skiff_clock::sleep_until(quarantine.next_release()).await;
        quarantine.release();
        assert_eq!(rebuilt(&quarantine).await.unwrap(), [true; 3], "{place}");
    }
}

#[tokio::test]
async fn a_new_list_of_pods_waits_for_bindings() {
    let mut scheduler = full().await;
    let quarantine = Quarantine::default();
    let list = || Update::Pod(Box::new(Change::Listing));
    assert!(matches!(scheduler.handle_guarded(list(), &quarantine), Err(Rebuild::AfterWrites)));
    scheduler.see_bound("low", "a", 0);
    assert!(scheduler.handle_guarded(list(), &quarantine).is_ok());
}

#[tokio::test]
async fn a_nominee_whose_node_is_deleted_preempts_elsewhere() {
    let mut scheduler = full().await;
    scheduler.see_node("b", json!({"status": {"allocatable": {"cpu": "1"}}}));
    scheduler.see_bound("middle", "b", 5);
    scheduler.see_pod("high", None, wants_all(10));
    scheduler.settle().await;
    assert_eq!(scheduler.cluster.nominated_node("high"), Some("a"));
    scheduler.handle(Update::Node(Box::new(Change::Delete(node("a", json!({}))))));
    scheduler.settle().await;
    assert_eq!(scheduler.cluster.nominated_node("high"), Some("b"));
}

#[tokio::test]
async fn a_pod_keeps_its_room_until_its_new_volume_is_known_or_lost() {
    let mut scheduler = scheduler();
    scheduler.see_node("a", json!({"status": {"allocatable": {"cpu": "1"}}}));
    let class = json!({"metadata": {"name": "later"}, "provisioner": "x/y", "volumeBindingMode": "WaitForFirstConsumer"});
    scheduler.cluster.volumes_mut().upsert_class(typed(class));
    let mut spec = wants_all(0);
    spec["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
    scheduler.see_pod("db", None, spec);
    scheduler.see_pod("web", None, wants_all(0));
    for (phase, volume, placed) in
        [("Pending", "", "db"), ("Bound", "v", "db"), ("Lost", "v", "web")]
    {
        let claim = json!({
            "metadata": {"name": "data", "namespace": "default", "annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
            "spec": {"storageClassName": "later", "volumeName": volume}, "status": {"phase": phase},
        });
        scheduler.handle(Update::Claim(Box::new(Change::Put(typed(claim)))));
        scheduler.run_round().await.unwrap();
        assert_eq!(scheduler.node_of(placed), Some("a"), "{phase}");
    }
}

#[tokio::test]
async fn a_change_during_a_failed_binding_counts_for_the_next_attempt() {
    let mut scheduler = full().await;
    let pod = scheduler.queue.get("low").unwrap().clone();
    scheduler.see_pod("low", None, json!({"tolerations": [{"operator": "Exists"}]}));
    scheduler.handle(Update::NotBound(pod));
    assert!(scheduler.queue.get("low").unwrap().spec.tolerations.is_some());
}

#[tokio::test]
async fn a_pod_gets_the_room_of_a_node_that_was_full_when_it_was_uncordoned() {
    let mut scheduler = full().await;
    scheduler.see_pod("web", None, wants_all(0));
    for is_cordoned in [true, false] {
        let status = json!({"allocatable": {"cpu": "1"}});
        scheduler.see_node("a", json!({"spec": {"unschedulable": is_cordoned}, "status": status}));
        scheduler.settle().await;
    }
    scheduler.see_end("low");
    scheduler.settle().await;
    assert_eq!(scheduler.node_of("web"), Some("a"));
}

#[tokio::test]
async fn a_pod_preempts_once_its_affinity_is_met() {
    let mut scheduler = full().await;
    let mut spec = wants_all(10);
    spec["affinity"] = near("cache")["affinity"].take();
    scheduler.see_pod("web", None, spec);
    scheduler.settle().await;
    scheduler.see_pod("cache", None, json!({"priority": 10}));
    scheduler.settle().await;
    assert_eq!(scheduler.cluster.nominated_node("web"), Some("a"));
}

#[tokio::test]
async fn a_pod_that_waits_for_its_claims_is_not_bound_to_a_cordoned_node() {
    let mut scheduler = full().await;
    scheduler.pre_bind(scheduler.queue.get("low").unwrap().clone(), "a".into(), Vec::new());
    scheduler.see_node("a", json!({"spec": {"unschedulable": true}}));
    scheduler.settle().await;
    assert_eq!(scheduler.node_of("low"), None);
}

#[tokio::test]
async fn the_successor_of_a_built_in_daemon_preempts_nobody() {
    let mut scheduler = full().await;
    scheduler.see_node("a", json!({"status": {"allocatable": {"cpu": "2"}}}));
    for (name, daemon) in [("old", "mesh"), ("new", "mesh"), ("other", "gateway")] {
        let mut pod = pending(name, None, wants_all(10));
        pod["metadata"]["namespace"] = json!("kube-system");
        pod["spec"]["containers"][0]["name"] = json!(daemon);
        pod["spec"]["containers"][0]["image"] = json!(skiff_api::gateway::IMAGE);
        scheduler.see(pod);
        scheduler.settle().await;
        assert_eq!(scheduler.node_of(name).is_some(), daemon == "mesh", "{name}");
        assert!(scheduler.evicting.is_empty(), "{name}");
    }
}

#[tokio::test]
async fn a_refused_binding_is_repeated_unless_the_pod_has_a_node() {
    for (code, node, is_repeated) in [(404, "", true), (409, "", true), (409, "a", false)] {
        let api = tower::service_fn(move |request: http::Request<Body>| async move {
            let (code, body) = match request.method().as_str() {
                "GET" => (200_u16, pending("web", None, json!({"nodeName": node}))),
                _ => (code, json!({"status": "Failure", "code": code})),
            };
            http::Response::builder().status(code).body(Body::from(body.to_string().into_bytes()))
        });
        let (updates_tx, mut updates_rx) = mpsc::channel(1);
        let mut scheduler = Scheduler::new(Client::new(api, "default"), updates_tx);
        scheduler.bind(Arc::new(crate::testing::pod("web", json!({}))), "a".into());
        scheduler.writes.join_next().await.unwrap().unwrap();
        assert_eq!(matches!(updates_rx.try_recv(), Ok(Update::NotBound(_))), is_repeated, "{code}");
    }
}
