//! Tests the stream `/skiff/raft` and the Event of a new leader.
//!
//! The stores of these tests have no addresses, so the masters cannot ask each other for their
//! state. `tests/e2e/failover.rs` covers that part.

use std::time::Duration;

use serde_json::{Value, json};
use skiff_apiserver::user::UserInfo;
use skiff_store::{MemoryNetwork, Store};
use skiff_test_needs::{ETCD, scaled, skipped};

use crate::common::etcd::EtcdServer;
use crate::common::{DEADLINE, Events, Server, configmap, join_on, start_on};

const ELECTIONS: &str = "/api/v1/events?fieldSelector=reason%3DLeaderElected";

async fn watch_as_student(master: &Server) -> Events {
    master.watch_by(UserInfo::new("student", ["system:authenticated"]), "/skiff/raft").await
}

/// Skips the lines of the stream until one is `wanted`.
async fn read_until(stream: &mut Events, wanted: impl Fn(&Value) -> bool) -> Value {
    let read = async {
        loop {
            let overview = stream.next().await.unwrap();
            if wanted(&overview) {
                return overview;
            }
        }
    };
    tokio::time::timeout(scaled(DEADLINE), read).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failover_is_streamed_and_recorded() {
    let network = MemoryNetwork::default();
    let stores = Store::memory_group(3, &network).await.unwrap();
    let mut masters = Vec::new();
    for store in &stores {
        masters.push(join_on(store.clone(), |config| config).await);
    }
    let master = |id: u64| &masters[usize::try_from(id).unwrap() - 1];
    let mut stream = watch_as_student(master(1)).await;
    let before = read_until(&mut stream, |overview| overview["state"] == "HasLeader").await;
    let old_leader = before["leader"].as_u64().unwrap();
    let survivor = master(old_leader % 3 + 1);
    let mut stream = watch_as_student(survivor).await;
    let mut elections = survivor.watch(&format!("{ELECTIONS}&watch=1")).await;

    // The other masters elect a new leader, which records the election.
    network.cut(old_leader);
    let has_new_leader =
        |overview: &Value| overview["state"] == "HasLeader" && overview["leader"] != old_leader;
    let after = read_until(&mut stream, has_new_leader).await;
    let ending = format!("; the previous leader was member {old_leader}");
    let is_about_failover =
        |change: &Value| change["object"]["message"].as_str().unwrap().ends_with(&ending);
    let change = read_until(&mut elections, is_about_failover).await;
    let message = change["object"]["message"].as_str().unwrap();
    let beginning = format!("member {} was elected leader for term ", after["leader"]);
    assert!(message.starts_with(&beginning), "{message}");
    let recorded = survivor.get(ELECTIONS).await.expect(200);
    let recorded = recorded["items"].as_array().unwrap();
    let copies = Vec::from_iter(recorded.iter().filter(|event| event["message"] == message));
    assert!(copies.len() == 1 && copies[0]["count"] == 1, "{copies:?}");

    // The old leader has no quorum, but a student can still start to watch it.
    let mut isolated = watch_as_student(master(old_leader)).await;
    let overview = read_until(&mut isolated, |overview| overview["state"] == "NoMajority").await;
    assert_eq!(overview["leader"], Value::Null);
    for shown in overview["masters"].as_array().unwrap() {
        let is_isolated = shown["id"] == old_leader;
        assert_eq!(shown["isServing"], is_isolated, "{shown}");
        assert_eq!(shown["answers"], is_isolated, "{shown}");
        assert_eq!(shown["raft"]["role"] == "Electing", is_isolated, "{shown}");
    }
}

#[tokio::test]
async fn a_single_master_sends_only_changes_and_records_no_election() {
    let master = start_on(Store::memory().await.unwrap(), |config| config).await;
    let mut stream = watch_as_student(&master).await;
    let first = stream.next().await.unwrap();
    assert_eq!(first["state"], "HasLeader");
    assert_eq!(first["masters"][0]["raft"]["role"], "Leader");

    master.post("/api/v1/namespaces/default/configmaps", configmap("a")).await.expect(201);
    let written = master.store.stats().applied_index;
    let has_write =
        |line: &Value| line["masters"][0]["raft"]["appliedIndex"].as_u64().unwrap() >= written;
    let mut last = read_until(&mut stream, has_write).await;
    while let Ok(next) = tokio::time::timeout(scaled(Duration::from_secs(1)), stream.next()).await {
        let next = next.unwrap();
        assert_ne!(next, last);
        last = next;
    }

    // A second client gets a line at once, although nothing changes.
    let joined = watch_as_student(&master).await.next().await.unwrap();
    assert_eq!(joined["state"], "HasLeader");
    assert_eq!(master.get("/skiff/raft?check").await.expect(200), json!({}));
    assert_eq!(master.get(ELECTIONS).await.expect(200)["items"], json!([]));
}

#[tokio::test]
async fn the_stream_says_that_etcd_keeps_the_data() {
    if skipped(ETCD) {
        return;
    }
    let etcd = EtcdServer::start();
    let master = start_on(etcd.store().await, |config| config).await;
    let overview = watch_as_student(&master).await.next().await.unwrap();
    assert_eq!(overview, json!({"state": "Etcd", "leader": null, "masters": []}));
}
