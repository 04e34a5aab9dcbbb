//! Tests masters whose copy of the store is out of date.
//!
//! A lagging master must catch up with the other masters before it rejects a request. A master that
//! has just started must catch up before it allows a request.

use crate::common::etcd::EtcdServer;
use crate::common::{configmap, join_on, serve_on, start_on};
use serde_json::{Value, json};
use skiff_apiserver::authz::policy_cache::PolicyCache;
use skiff_apiserver::cluster_id::{ANY, HEADER, Stamp};
use skiff_apiserver::user::UserInfo;
use skiff_store::{MemoryNetwork, Store};
use skiff_test_needs::{ETCD, scaled, skipped};

/// Disconnects the master `id`, runs `write` through another master, and then reconnects the master
/// `id`. Returns the result of `write`.
async fn write_while_disconnected<T>(
    network: &MemoryNetwork,
    id: u64,
    write: impl Future<Output = T>,
) -> T {
    network.cut(id);
    let written = write.await;
    network.heal();
    written
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lagging_master_catches_up_before_refusing() {
    let network = MemoryNetwork::default();
    let stores = Store::memory_group(3, &network).await.unwrap();
    let wait_for_leader = async |store: &Store| {
        let mut leadership = store.leadership();
        let leader = leadership.wait_for(|state| state.leader.is_some()).await.unwrap().leader;
        leader.unwrap()
    };
    let leader = wait_for_leader(&stores[0]).await;
    let lagging = leader % 3 + 1;
    let store_of = |id: u64| stores[usize::try_from(id).unwrap() - 1].clone();
    let leader_master = start_on(store_of(leader), |config| config).await;
    let lagging_master = join_on(store_of(lagging), |config| config).await;

    let namespace = json!({"metadata": {"name": "new"}});
    write_while_disconnected(
        &network,
        lagging,
        leader_master.post("/api/v1/namespaces", namespace),
    )
    .await
    .expect(201);
    lagging_master.post("/api/v1/namespaces/new/configmaps", configmap("a")).await.expect(201);

    let maps = "/api/v1/namespaces/default/configmaps";
    let first_page = write_while_disconnected(&network, lagging, async {
        leader_master.post(maps, configmap("a")).await.expect(201);
        leader_master.post(maps, configmap("b")).await.expect(201);
        leader_master.get(&format!("{maps}?limit=1")).await.expect(200)
    })
    .await;
    let next = first_page["metadata"]["continue"].as_str().unwrap();
    let second_page =
        lagging_master.get(&format!("{maps}?limit=1&continue={next}")).await.expect(200);
    assert_eq!(second_page["items"].as_array().unwrap().len(), 1);

    let created =
        write_while_disconnected(&network, lagging, leader_master.post(maps, configmap("c")))
            .await
            .expect(201);
    let version = created["metadata"]["resourceVersion"].as_str().unwrap();
    let mut events =
        lagging_master.watch(&format!("{maps}?watch=1&resourceVersion={version}")).await;
    leader_master.delete(&format!("{maps}/c"), Value::Null).await.expect(200);
    assert_eq!(events.brief().await, "DELETED c");

    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    let account = json!({"metadata": {"name": "bot"}});
    write_while_disconnected(&network, lagging, leader_master.post(accounts, account))
        .await
        .expect(201);
    lagging_master.post(&format!("{accounts}/bot/token"), json!({"spec": {}})).await.expect(201);

    // A cluster IP that was released through the leader can be allocated again through the lagging
    // master.
    let services = "/api/v1/namespaces/default/services";
    let service = |name: &str| {
        let spec = json!({"clusterIP": "10.96.7.7", "ports": [{"port": 80}]});
        json!({"metadata": {"name": name}, "spec": spec})
    };
    leader_master.post(services, service("old")).await.expect(201);
    lagging_master.get(&format!("{services}/old")).await.expect(200);
    write_while_disconnected(
        &network,
        lagging,
        leader_master.delete(&format!("{services}/old"), Value::Null),
    )
    .await
    .expect(200);
    lagging_master.post(services, service("new")).await.expect(201);

    // Ann's permission is revoked while a master is stopped. After its restart, that master must
    // not authorize her from its stale data.
    let bindings = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
    let binding = json!({
        "metadata": {"name": "ann"},
        "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "User", "name": "ann"}],
    });
    lagging_master.post(bindings, binding).await.expect(201);
    lagging_master.server.shutdown().await;
    network.cut(lagging);
    leader_master.delete(&format!("{bindings}/ann"), Value::Null).await.expect(200);
    let restarted_master = serve_on(store_of(lagging)).await;
    let stale_list_uri = format!("{maps}?resourceVersion=0");
    let header = HEADER;
    let as_ann = async |uri| {
        restarted_master.send_as(ann(), http::Method::GET, uri, &[(header.as_str(), ANY)], "").await
    };
    as_ann(&stale_list_uri).await.expect(503);
    let live = as_ann("/livez").await;
    assert!(live.code == 200 && Stamp::read(&live.headers).is_some(), "{live:?}");
    restarted_master.get(&stale_list_uri).await.expect(200);
    assert_eq!(restarted_master.get("/skiff/v1/members").await.expect(200)["hasQuorum"], false);
    network.heal();
    restarted_master.server.bootstrap().await.unwrap();
    as_ann(&stale_list_uri).await.expect(403);
}

fn ann() -> UserInfo {
    UserInfo::new("ann", ["system:authenticated"])
}

#[tokio::test]
async fn a_single_master_judges_its_first_request() {
    let server = serve_on(Store::memory().await.unwrap()).await;
    server.send_as(ann(), http::Method::GET, "/api/v1/secrets", &[], "").await.expect(403);
}

/// The authorization cache must also advance to revisions that have no watch event. Otherwise,
/// every denied request would wait for the cache until the next write arrives.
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
        // A leader election raises etcd's revision, but changes no object.
        leader.close().await.unwrap();
        store.leadership().wait_for(|state| state.is_leader).await.unwrap();
        assert!(store.revision() > before);
        cache.catch_up(scaled(crate::common::DEADLINE)).await;
        assert!(cache.is_current());
    };
    tokio::select! {
        () = cache.follow(Default::default()) => panic!(
            "the authorization cache stopped following the store"
        ),
        () = check => {}
    }
}
