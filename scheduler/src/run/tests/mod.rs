//! Tests that send sequences of pod and node changes to the scheduler. The fake API server never
//! responds, so the tests observe the decisions in the scheduler's cache.

mod large;

use std::convert::Infallible;

use kube::client::Body;
use serde_json::{Value, json};

use super::*;
use crate::testing::{from_json, node};

/// Creates a scheduler for an empty cluster.
fn empty_scheduler() -> Scheduler {
    let silent_api = tower::service_fn(|_: http::Request<Body>| {
        std::future::pending::<Result<http::Response<Body>, Infallible>>()
    });
    let (updates_tx, _) = mpsc::channel(1);
    let mut scheduler = Scheduler::new(Client::new(silent_api, "default"), updates_tx);
    scheduler.synced = SyncedKinds {
        pods: true,
        nodes: true,
        namespaces: true,
        claims: true,
        volumes: true,
        classes: true,
        budgets: true,
        lacks_csi: false,
        lacks_network_policies: false,
    };
    scheduler
}

/// Returns the JSON of a pod that has no node yet. `owner` is the name of the pod's ReplicaSet, if
/// it has one.
fn pending_pod_json(name: &str, owner: Option<&str>, mut spec: Value) -> Value {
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
    fn receive_pod_json(&mut self, pod: Value) {
        let pod = from_json(pod);
        self.apply_update(MainLoopMessage::Pod(Box::new(Change::Put(pod))));
    }

    fn receive_pending_pod(&mut self, name: &str, owner: Option<&str>, spec: Value) {
        self.receive_pod_json(pending_pod_json(name, owner, spec));
    }

    fn receive_bound_pod(&mut self, name: &str, node: &str, priority: i32) {
        let mut pod = pending_pod_json(name, None, one_core_spec(priority));
        pod["spec"]["nodeName"] = json!(node);
        self.receive_pod_json(pod);
    }

    fn receive_pod_deletion(&mut self, name: &str) {
        let pod = from_json(pending_pod_json(name, None, json!({})));
        self.apply_update(MainLoopMessage::Pod(Box::new(Change::Delete(pod))));
    }

    fn receive_node(&mut self, name: &str, patch: Value) {
        self.apply_update(MainLoopMessage::Node(Box::new(Change::Put(node(name, patch)))));
    }

    /// Runs scheduling rounds until the scheduler has no work that is due within the next minute.
    async fn run_until_idle(&mut self) {
        while let Some(due) = self.run_scheduling_round().await.unwrap() {
            let wait = due.saturating_duration_since(Instant::now());
            if wait > Duration::from_secs(60) {
                return;
            }
            tokio::time::sleep(wait).await;
        }
    }

    fn node_of(&self, pod: &str) -> Option<&str> {
        self.cluster.pod_by_uid(pod)?.node.as_deref()
    }
}

fn spec_with_affinity_to(app: &str) -> Value {
    json!({"affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
        {"labelSelector": {"matchLabels": {"app": app}}, "topologyKey": "kubernetes.io/hostname"}
    ]}}})
}

#[tokio::test]
async fn a_kubelet_gets_no_pod_that_needs_network_rules() {
    let policy = || -> NetworkPolicy {
        from_json(json!({"metadata": {"namespace": "default", "name": "deny"}}))
    };
    let policy_change = |change| MainLoopMessage::NetworkPolicy(Box::new(change));
    let mut scheduler = empty_scheduler();
    scheduler.receive_node("a", json!({"status": {"nodeInfo": {"kubeletVersion": "v1.35.0"}}}));
    scheduler.receive_pending_pod("web", None, json!({}));
    assert!(!scheduler.synced.is_cache_complete(), "the policies are not known yet");

    scheduler.apply_update(policy_change(Change::Put(policy())));
    scheduler.apply_update(policy_change(Change::Listed([].into())));
    scheduler.receive_pending_pod("host", None, json!({"hostNetwork": true}));
    scheduler.run_until_idle().await;
    assert_eq!((scheduler.node_of("web"), scheduler.node_of("host")), (None, Some("a")));

    scheduler.apply_update(policy_change(Change::Delete(policy())));
    scheduler.run_until_idle().await;
    assert_eq!(scheduler.node_of("web"), Some("a"));

    let labels = json!({skiff_api::account::LABEL: "ann"});
    let account = from_json(json!({"metadata": {"name": "default", "labels": labels}}));
    scheduler.apply_update(MainLoopMessage::Namespace(Box::new(Change::Put(account))));
    scheduler.receive_pending_pod("student", None, json!({}));
    scheduler.run_until_idle().await;
    assert_eq!(scheduler.node_of("student"), None);
}

#[tokio::test]
async fn a_pod_is_placed_after_the_pod_of_its_affinity() {
    let mut scheduler = empty_scheduler();
    scheduler.receive_node("a", json!({}));
    scheduler.receive_pending_pod("web", None, spec_with_affinity_to("cache"));
    scheduler.run_until_idle().await;
    assert_eq!(scheduler.node_of("web"), None);
    scheduler.receive_pending_pod("cache", None, json!({}));
    scheduler.run_until_idle().await;
    assert_eq!((scheduler.node_of("cache"), scheduler.node_of("web")), (Some("a"), Some("a")));
}

#[tokio::test]
async fn a_pod_is_placed_after_another_one_reduces_the_skew() {
    let mut scheduler = empty_scheduler();
    scheduler.receive_node("a", json!({}));
    // Node `b` has enough CPU for one small pod, but not for the pod `web-2`.
    scheduler.receive_node("b", json!({"status": {"allocatable": {"cpu": "100m"}}}));
    let spread = |cpu: &str| {
        json!({
            "containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}],
            "topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "kubernetes.io/hostname",
                "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {"matchLabels": {"app": "web"}}}],
        })
    };
    scheduler.receive_pending_pod("web-1", Some("web"), spread("1"));
    scheduler.run_until_idle().await;
    scheduler.receive_pending_pod("web-2", Some("web"), spread("1"));
    scheduler.run_until_idle().await;
    assert_eq!((scheduler.node_of("web-1"), scheduler.node_of("web-2")), (Some("a"), None));
    scheduler.receive_pending_pod("web-3", Some("web"), spread("100m"));
    scheduler.run_until_idle().await;
    assert_eq!((scheduler.node_of("web-3"), scheduler.node_of("web-2")), (Some("b"), Some("a")));
}

#[tokio::test]
async fn all_unschedulable_replicas_are_reported_and_placed_later() {
    let mut scheduler = empty_scheduler();
    scheduler.receive_node("a", json!({"status": {"allocatable": {"cpu": "1"}}}));
    let two_cores = json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": "2"}}}]});
    for name in ["web-1", "web-2"] {
        scheduler.receive_pending_pod(name, Some("web"), two_cores.clone());
    }
    scheduler.run_until_idle().await;
    assert_eq!(scheduler.writes.len(), 2, "each pod reports why it has no node");
    scheduler.receive_node("a", json!({"status": {"allocatable": {"cpu": "4"}}}));
    scheduler.run_until_idle().await;
    assert_eq!((scheduler.node_of("web-1"), scheduler.node_of("web-2")), (Some("a"), Some("a")));
}

/// Returns a scheduler with one node, `a`. The pod `low` uses all of the node's CPU.
async fn scheduler_with_full_node() -> Scheduler {
    let mut scheduler = empty_scheduler();
    scheduler.receive_node("a", json!({"status": {"allocatable": {"cpu": "1"}}}));
    scheduler.receive_pending_pod("low", None, one_core_spec(0));
    scheduler.run_until_idle().await;
    assert_eq!(scheduler.node_of("low"), Some("a"));
    scheduler
}

/// Returns the spec of a pod that requests one core, which fills a small node of these tests.
fn one_core_spec(priority: i32) -> Value {
    json!({"priority": priority, "containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}}}]})
}

#[tokio::test]
async fn the_room_of_a_victim_is_kept_until_the_preemptor_has_it() {
    let mut scheduler = scheduler_with_full_node().await;
    scheduler.receive_pending_pod("high", None, one_core_spec(10));
    scheduler.run_until_idle().await;
    let victim = scheduler.cluster.pod_by_uid("low").unwrap();
    assert!(victim.terminating && victim.preempted);
    assert_eq!(scheduler.cluster.nominated_node("high"), Some("a"));
    // The scheduler writes the victim's condition before it deletes the victim. So the watch first
    // shows an update in which the victim is not terminating yet.
    scheduler.receive_bound_pod("low", "a", 0);
    assert!(scheduler.cluster.pod_by_uid("low").unwrap().terminating);

    for name in ["replacement", "another-high"] {
        scheduler.receive_pending_pod(
            name,
            None,
            one_core_spec(if name == "replacement" { 0 } else { 10 }),
        );
    }
    scheduler.run_until_idle().await;
    scheduler.receive_pod_deletion("low");
    scheduler.run_until_idle().await;
    assert_eq!(scheduler.node_of("high"), Some("a"));
    assert_eq!((scheduler.node_of("replacement"), scheduler.node_of("another-high")), (None, None));
    assert_eq!(scheduler.cluster.nominated_node("high"), None);
}

#[tokio::test]
async fn a_more_important_pod_takes_the_room_of_a_nominee() {
    let mut scheduler = scheduler_with_full_node().await;
    scheduler.receive_pending_pod("high", None, one_core_spec(10));
    scheduler.run_until_idle().await;
    scheduler.receive_pending_pod("highest", None, one_core_spec(20));
    scheduler.run_until_idle().await;
    assert_eq!(scheduler.cluster.nominated_node("highest"), Some("a"));
    assert_eq!(scheduler.cluster.nominated_node("high"), None);
    scheduler.receive_pod_deletion("low");
    scheduler.run_until_idle().await;
    assert_eq!((scheduler.node_of("highest"), scheduler.node_of("high")), (Some("a"), None));
}

#[tokio::test]
async fn the_next_leader_keeps_the_room_of_a_nominee() {
    let mut scheduler = empty_scheduler();
    // In this test, the scheduler receives the pods before it receives their node.
    let mut nominee = pending_pod_json("high", None, one_core_spec(10));
    nominee["status"] = json!({"nominatedNodeName": "a"});
    nominee["spec"]["schedulerName"] = json!("default-scheduler");
    scheduler.receive_pod_json(nominee);
    scheduler.receive_pending_pod("early", None, one_core_spec(5));
    scheduler.receive_node("a", json!({"status": {"allocatable": {"cpu": "1"}}}));
    scheduler.run_until_idle().await;
    assert_eq!((scheduler.node_of("high"), scheduler.node_of("early")), (Some("a"), None));
}

#[tokio::test]
async fn a_victim_that_is_not_evicted_is_preempted_again() {
    let mut scheduler = scheduler_with_full_node().await;
    scheduler.receive_pending_pod("high", None, one_core_spec(10));
    scheduler.run_until_idle().await;
    let pod = scheduler.queue.get("high").unwrap().clone();
    let victim = scheduler.evicting["low"].clone();
    scheduler.apply_update(MainLoopMessage::EvictionFailed(pod, victim));
    assert!(!scheduler.cluster.pod_by_uid("low").unwrap().terminating);
    scheduler.run_until_idle().await;
    assert!(scheduler.cluster.pod_by_uid("low").unwrap().terminating);
}

#[tokio::test]
async fn a_binding_that_took_effect_keeps_its_room_despite_an_error() {
    let mut scheduler = scheduler_with_full_node().await;
    let pod = scheduler.queue.get("low").unwrap().clone();
    scheduler.receive_bound_pod("low", "a", 0);
    scheduler.apply_update(MainLoopMessage::BindingFailed(pod));
    scheduler.receive_pending_pod("other", None, one_core_spec(0));
    scheduler.run_until_idle().await;
    assert_eq!((scheduler.node_of("low"), scheduler.node_of("other")), (Some("a"), None));
}

#[tokio::test]
async fn a_new_node_wakes_pods_that_lack_room() {
    let mut scheduler = scheduler_with_full_node().await;
    scheduler.receive_pending_pod("web", None, one_core_spec(0));
    scheduler.run_until_idle().await;
    scheduler.receive_node("b", json!({}));
    scheduler.run_until_idle().await;
    assert_eq!(scheduler.node_of("web"), Some("b"));
}

#[tokio::test]
async fn a_nominee_that_others_bind_keeps_no_room() {
    let mut scheduler = scheduler_with_full_node().await;
    scheduler.receive_pending_pod("high", None, one_core_spec(10));
    scheduler.run_until_idle().await;
    scheduler.receive_bound_pod("high", "b", 10);
    assert_eq!(scheduler.cluster.nominated_node("high"), None);
}

#[tokio::test]
async fn a_gated_pod_waits_for_its_gates() {
    let mut scheduler = empty_scheduler();
    scheduler.receive_node("a", json!({}));
    scheduler.receive_pending_pod(
        "gated",
        None,
        json!({"schedulingGates": [{"name": "example.com/quota"}]}),
    );
    scheduler.run_until_idle().await;
    assert_eq!(scheduler.node_of("gated"), None);
    scheduler.receive_pending_pod("gated", None, json!({}));
    scheduler.run_until_idle().await;
    assert_eq!(scheduler.node_of("gated"), Some("a"));
}

#[tokio::test]
async fn hopeless_pods_are_not_tried_when_others_end() {
    let mut scheduler = scheduler_with_full_node().await;
    let giant = json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": "2"}}}]});
    (0..3).for_each(|number| {
        scheduler.receive_pending_pod(&format!("giant-{number}"), None, giant.clone())
    });
    scheduler.run_until_idle().await;
    scheduler.receive_pod_deletion("low");
    scheduler.requeue_unschedulable_pods(Instant::now());
    assert!(scheduler.queue.pop().is_none());
}

#[tokio::test]
async fn decisions_wait_for_a_new_list_of_budgets() {
    let mut scheduler = empty_scheduler();
    scheduler.receive_node("a", json!({}));
    scheduler.apply_update(MainLoopMessage::Budget(Box::new(Change::Listing)));
    scheduler.receive_pending_pod("web", None, json!({}));
    scheduler.run_until_idle().await;
    assert_eq!(scheduler.node_of("web"), None, "decided without any budget");
    scheduler.apply_update(MainLoopMessage::Budget(Box::new(Change::Listed([].into()))));
    scheduler.run_until_idle().await;
    assert_eq!(scheduler.node_of("web"), Some("a"));
}

#[tokio::test]
async fn replicas_that_cause_a_panic_are_left_out_for_a_while() {
    async fn placed_after_rebuild(
        quarantine: &ObjectsIgnoredAfterPanic,
    ) -> Result<[bool; 3], CacheRebuildReason> {
        let mut scheduler = empty_scheduler();
        scheduler.receive_node("a", json!({}));
        let pods = [("bug-1", "bug"), ("bug-2", "bug"), ("web", "web")];
        for (name, owner) in pods {
            let pod = from_json(pending_pod_json(name, Some(owner), json!({})));
            scheduler.apply_update_with_panic_guard(
                MainLoopMessage::Pod(Box::new(Change::Put(pod))),
                quarantine,
            )?;
        }
        while scheduler.run_scheduling_round().await?.is_some() {}
        Ok(pods.map(|(name, _)| scheduler.node_of(name).is_some()))
    }
    for panic_location in ["Pod default/bug-1", "placement of Pod default/bug-1"] {
        skiff_util::panics::plant(Work::Scheduling, panic_location);
        let mut quarantine = ObjectsIgnoredAfterPanic::default();
        let Err(CacheRebuildReason::PanicOnObject(subject)) =
            placed_after_rebuild(&quarantine).await
        else {
            panic!("{panic_location}")
        };
        quarantine.add(subject);
        assert_eq!(
            placed_after_rebuild(&quarantine).await.unwrap(),
            [false, false, true],
            "{panic_location}"
        );
        skiff_util::clock::sleep_until(quarantine.next_object_retry_time()).await;
        quarantine.stop_ignoring_objects_after_backoff();
        assert_eq!(placed_after_rebuild(&quarantine).await.unwrap(), [true; 3], "{panic_location}");
    }
}

#[tokio::test]
async fn a_new_list_of_pods_waits_for_bindings() {
    let mut scheduler = scheduler_with_full_node().await;
    let quarantine = ObjectsIgnoredAfterPanic::default();
    let list = || MainLoopMessage::Pod(Box::new(Change::Listing));
    assert!(matches!(
        scheduler.apply_update_with_panic_guard(list(), &quarantine),
        Err(CacheRebuildReason::RelistDuringBindings)
    ));
    scheduler.receive_bound_pod("low", "a", 0);
    assert!(scheduler.apply_update_with_panic_guard(list(), &quarantine).is_ok());
}

#[tokio::test]
async fn a_nominee_whose_node_is_deleted_preempts_elsewhere() {
    let mut scheduler = scheduler_with_full_node().await;
    scheduler.receive_node("b", json!({"status": {"allocatable": {"cpu": "1"}}}));
    scheduler.receive_bound_pod("middle", "b", 5);
    scheduler.receive_pending_pod("high", None, one_core_spec(10));
    scheduler.run_until_idle().await;
    assert_eq!(scheduler.cluster.nominated_node("high"), Some("a"));
    scheduler.apply_update(MainLoopMessage::Node(Box::new(Change::Delete(node("a", json!({}))))));
    scheduler.run_until_idle().await;
    assert_eq!(scheduler.cluster.nominated_node("high"), Some("b"));
}

#[tokio::test]
async fn a_pod_keeps_its_room_until_its_new_volume_is_known_or_lost() {
    let mut scheduler = empty_scheduler();
    scheduler.receive_node("a", json!({"status": {"allocatable": {"cpu": "1"}}}));
    let class = json!({"metadata": {"name": "later"}, "provisioner": "x/y", "volumeBindingMode": "WaitForFirstConsumer"});
    scheduler.cluster.volumes_mut().upsert_class(from_json(class));
    let mut spec = one_core_spec(0);
    spec["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
    scheduler.receive_pending_pod("db", None, spec);
    scheduler.receive_pending_pod("web", None, one_core_spec(0));
    for (phase, volume, placed) in
        [("Pending", "", "db"), ("Bound", "v", "db"), ("Lost", "v", "web")]
    {
        let claim = json!({
            "metadata": {"name": "data", "namespace": "default", "annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
            "spec": {"storageClassName": "later", "volumeName": volume}, "status": {"phase": phase},
        });
        scheduler.apply_update(MainLoopMessage::Claim(Box::new(Change::Put(from_json(claim)))));
        scheduler.run_scheduling_round().await.unwrap();
        assert_eq!(scheduler.node_of(placed), Some("a"), "{phase}");
    }
}

#[tokio::test]
async fn a_change_during_a_failed_binding_counts_for_the_next_attempt() {
    let mut scheduler = scheduler_with_full_node().await;
    let pod = scheduler.queue.get("low").unwrap().clone();
    scheduler.receive_pending_pod("low", None, json!({"tolerations": [{"operator": "Exists"}]}));
    scheduler.apply_update(MainLoopMessage::BindingFailed(pod));
    assert!(scheduler.queue.get("low").unwrap().spec.tolerations.is_some());
}

#[tokio::test]
async fn a_pod_gets_the_room_of_a_node_that_was_full_when_it_was_uncordoned() {
    let mut scheduler = scheduler_with_full_node().await;
    scheduler.receive_pending_pod("web", None, one_core_spec(0));
    for is_cordoned in [true, false] {
        let status = json!({"allocatable": {"cpu": "1"}});
        scheduler
            .receive_node("a", json!({"spec": {"unschedulable": is_cordoned}, "status": status}));
        scheduler.run_until_idle().await;
    }
    scheduler.receive_pod_deletion("low");
    scheduler.run_until_idle().await;
    assert_eq!(scheduler.node_of("web"), Some("a"));
}

#[tokio::test]
async fn a_pod_preempts_once_its_affinity_is_met() {
    let mut scheduler = scheduler_with_full_node().await;
    let mut spec = one_core_spec(10);
    spec["affinity"] = spec_with_affinity_to("cache")["affinity"].take();
    scheduler.receive_pending_pod("web", None, spec);
    scheduler.run_until_idle().await;
    scheduler.receive_pending_pod("cache", None, json!({"priority": 10}));
    scheduler.run_until_idle().await;
    assert_eq!(scheduler.cluster.nominated_node("web"), Some("a"));
}

#[tokio::test]
async fn a_pod_that_waits_for_its_claims_is_not_bound_to_a_cordoned_node() {
    let mut scheduler = scheduler_with_full_node().await;
    scheduler.start_binding_claims(
        scheduler.queue.get("low").unwrap().clone(),
        "a".into(),
        Vec::new(),
    );
    scheduler.receive_node("a", json!({"spec": {"unschedulable": true}}));
    scheduler.run_until_idle().await;
    assert_eq!(scheduler.node_of("low"), None);
}

#[tokio::test]
async fn the_successor_of_a_built_in_daemon_preempts_nobody() {
    let mut scheduler = scheduler_with_full_node().await;
    scheduler.receive_node("a", json!({"status": {"allocatable": {"cpu": "2"}}}));
    for (name, daemon) in [("old", "mesh"), ("new", "mesh"), ("other", "gateway")] {
        let mut pod = pending_pod_json(name, None, one_core_spec(10));
        pod["metadata"]["namespace"] = json!("kube-system");
        pod["spec"]["containers"][0]["name"] = json!(daemon);
        pod["spec"]["containers"][0]["image"] = json!(skiff_api::gateway::IMAGE);
        scheduler.receive_pod_json(pod);
        scheduler.run_until_idle().await;
        assert_eq!(scheduler.node_of(name).is_some(), daemon == "mesh", "{name}");
        assert!(scheduler.evicting.is_empty(), "{name}");
    }
}

#[tokio::test]
async fn a_refused_binding_is_repeated_unless_the_pod_has_a_node() {
    for (code, node, is_repeated) in [(404, "", true), (409, "", true), (409, "a", false)] {
        let api = tower::service_fn(move |request: http::Request<Body>| async move {
            let (code, body) = match request.method().as_str() {
                "GET" => (200_u16, pending_pod_json("web", None, json!({"nodeName": node}))),
                _ => (code, json!({"status": "Failure", "code": code})),
            };
            http::Response::builder().status(code).body(Body::from(body.to_string().into_bytes()))
        });
        let (updates_tx, mut updates_rx) = mpsc::channel(1);
        let mut scheduler = Scheduler::new(Client::new(api, "default"), updates_tx);
        scheduler.start_binding(Arc::new(crate::testing::pod("web", json!({}))), "a".into());
        scheduler.writes.join_next().await.unwrap().unwrap();
        assert_eq!(
            matches!(updates_rx.try_recv(), Ok(MainLoopMessage::BindingFailed(_))),
            is_repeated,
            "{code}"
        );
    }
}
