//! A lagging master catches up before it refuses a request, and a started one before it grants one.

use crate::common::etcd::EtcdServer;
use crate::common::{configmap, join_on, serve_on, start_on};
use serde_json::{Value, json};
use skiff_apiserver::authz::policy_cache::PolicyCache;
use skiff_apiserver::cluster_id::{ANY, HEADER, Stamp};
use skiff_apiserver::user::UserInfo;
use skiff_store::{MemoryNetwork, Store};
use skiff_test_needs::{ETCD, scaled, skipped};

/// Writes through one master while another is disconnected, and then reconnects it.
async fn behind<T>(network: &MemoryNetwork, id: u64, write: impl Future<Output = T>) -> T {
    network.cut(id);
    let written = write.await;
    network.heal();
    written
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lagging_master_catches_up_before_refusing() {
    let network = MemoryNetwork::default();
    let stores = Store::memory_group(3, &network).await.unwrap();
    let led = async |store: &Store| {
        let mut leadership = store.leadership();
        let leader = leadership.wait_for(|now| now.leader.is_some()).await.unwrap().leader;
        leader.unwrap()
    };
    let leader = led(&stores[0]).await;
    let lagging = leader % 3 + 1;
    let at = |id: u64| stores[usize::try_from(id).unwrap() - 1].clone();
    let ahead = start_on(at(leader), |config| config).await;
    let late = join_on(at(lagging), |config| config).await;

    let namespace = json!({"metadata": {"name": "new"}});
    behind(&network, lagging, ahead.post("/api/v1/namespaces", namespace)).await.expect(201);
    late.post("/api/v1/namespaces/new/configmaps", configmap("a")).await.expect(201);

    let maps = "/api/v1/namespaces/default/configmaps";
    let first = behind(&network, lagging, async {
        ahead.post(maps, configmap("a")).await.expect(201);
        ahead.post(maps, configmap("b")).await.expect(201);
        ahead.get(&format!("{maps}?limit=1")).await.expect(200)
    })
    .await;
    let next = first["metadata"]["continue"].as_str().unwrap();
    let rest = late.get(&format!("{maps}?limit=1&continue={next}")).await.expect(200);
    assert_eq!(rest["items"].as_array().unwrap().len(), 1);

    let made = behind(&network, lagging, ahead.post(maps, configmap("c"))).await.expect(201);
    let version = made["metadata"]["resourceVersion"].as_str().unwrap();
    let mut events = late.watch(&format!("{maps}?watch=1&resourceVersion={version}")).await;
    ahead.delete(&format!("{maps}/c"), Value::Null).await.expect(200);
    assert_eq!(events.brief().await, "DELETED c");

    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    let account = json!({"metadata": {"name": "bot"}});
    behind(&network, lagging, ahead.post(accounts, account)).await.expect(201);
    late.post(&format!("{accounts}/bot/token"), json!({"spec": {}})).await.expect(201);

    // An address released through one master can be allocated through the other.
    let services = "/api/v1/namespaces/default/services";
    let service = |name: &str| {
        let spec = json!({"clusterIP": "10.96.7.7", "ports": [{"port": 80}]});
        json!({"metadata": {"name": name}, "spec": spec})
    };
    ahead.post(services, service("old")).await.expect(201);
    late.get(&format!("{services}/old")).await.expect(200);
    behind(&network, lagging, ahead.delete(&format!("{services}/old"), Value::Null))
        .await
        .expect(200);
    late.post(services, service("new")).await.expect(201);

    // A right is revoked while a master is down.
    let bindings = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
    let binding = json!({
        "metadata": {"name": "ann"},
        "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "User", "name": "ann"}],
    });
    late.post(bindings, binding).await.expect(201);
    late.server.shutdown().await;
    network.cut(lagging);
    ahead.delete(&format!("{bindings}/ann"), Value::Null).await.expect(200);
    let late = serve_on(at(lagging)).await;
    let stale = format!("{maps}?resourceVersion=0");
    let header = HEADER;
    let as_ann = async |uri| {
        late.send_as(ann(), http::Method::GET, uri, &[(header.as_str(), ANY)], "").await
    };
    as_ann(&stale).await.expect(503);
    let live = as_ann("/livez").await;
    assert!(live.code == 200 && Stamp::read(&live.headers).is_some(), "{live:?}");
    late.get(&stale).await.expect(200);
    assert_eq!(late.get("/skiff/v1/members").await.expect(200)["hasQuorum"], false);
    network.heal();
    late.server.bootstrap().await.unwrap();
    as_ann(&stale).await.expect(403);
}

fn ann() -> UserInfo {
    UserInfo::new("ann", ["system:authenticated"])
}

#[tokio::test]
async fn a_single_master_judges_its_first_request() {
    let server = serve_on(Store::memory().await.unwrap()).await;
    server.send_as(ann(), http::Method::GET, "/api/v1/secrets", &[], "").await.expect(403);
}

/// Otherwise every refusal waits for the cache, until the next write.
#[tokio::test]
async fn authorization_passes_revisions_without_events() {
    if skipped(ETCD) {
        return;
    }
    let etcd = EtcdServer::start();
    let leader = etcd.store().await;
    let store = Store::etcd(etcd.config()).await.unwrap();
    let cache = PolicyCache::new(store.clone());
    let before = store.revision();
    let check = async {
        // The election takes revisions.
        leader.close().await.unwrap();
        store.leadership().wait_for(|now| now.is_leader).await.unwrap();
        assert!(store.revision() > before);
        cache.catch_up(scaled(crate::common::DEADLINE)).await;
        assert!(cache.is_current());
    };
    tokio::select! {
        () = cache.follow(Default::default()) => panic!("the cache has stopped"),
        () = check => {}
    }
}
