//! Tests the API server with clients of the `kube` crate, both within the process and over TLS.

use std::time::Duration;

use crate::common::{DEADLINE, configmap, start};
use futures::{StreamExt as _, TryStreamExt as _};
use k8s_openapi::api::core::v1::{ConfigMap, Endpoints, Namespace, Service};
use kube::api::{
    DeleteParams, ListParams, Patch, PatchParams, PostParams, WatchEvent, WatchParams,
};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Api, Client};
use serde_json::json;
use skiff_apiserver::user::UserInfo;
use skiff_test_needs::scaled;
use tokio::net::{TcpListener, TcpStream};

async fn admin_tls_config(server: &crate::common::Server) -> kube::Config {
    let kubeconfig = Kubeconfig::read_from(server.server.kubeconfig()).unwrap();
    kube::Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await.unwrap()
}

async fn admin_tls_client(server: &crate::common::Server) -> Client {
    Client::try_from(admin_tls_config(server).await).unwrap()
}

#[tokio::test]
async fn both_transports_serve_the_same_api() {
    let server = start().await;
    for (name, client) in [("direct", server.admin()), ("tls", admin_tls_client(&server).await)] {
        let maps: Api<ConfigMap> = Api::default_namespaced(client);
        let map: ConfigMap = serde_json::from_value(configmap(name)).unwrap();
        let mut events = maps.watch(&WatchParams::default(), "0").await.unwrap().boxed();
        maps.create(&PostParams::default(), &map).await.unwrap();
        let patch = Patch::Merge(json!({"data": {"more": "yes"}}));
        maps.patch(name, &PatchParams::default(), &patch).await.unwrap();
        maps.delete(name, &DeleteParams::default()).await.unwrap();
        let mut seen = Vec::new();
        while seen.len() < 3 {
            let event = tokio::time::timeout(scaled(DEADLINE), events.try_next())
                .await
                .unwrap()
                .unwrap()
                .unwrap();
            let (kind, map) = match event {
                WatchEvent::Added(map) => ("added", map),
                WatchEvent::Modified(map) => ("modified", map),
                WatchEvent::Deleted(map) => ("deleted", map),
                other => panic!("{other:?}"),
            };
            if map.metadata.name.as_deref() == Some(name) {
                seen.push(kind);
            }
        }
        assert_eq!(seen, ["added", "modified", "deleted"], "{name}");
    }
}

#[tokio::test]
async fn every_cluster_starts_with_the_same_objects() {
    let server = start().await;
    let client = server.admin();
    let namespaces =
        Api::<Namespace>::all(client.clone()).list(&ListParams::default()).await.unwrap();
    let names: Vec<_> =
        namespaces.iter().filter_map(|namespace| namespace.metadata.name.as_deref()).collect();
    assert_eq!(names, ["default", "kube-node-lease", "kube-public", "kube-system"]);
    let kubernetes =
        Api::<Service>::namespaced(client.clone(), "default").get("kubernetes").await.unwrap();
    assert_eq!(kubernetes.spec.unwrap().cluster_ip.as_deref(), Some("10.96.0.1"));
    let dns =
        Api::<Service>::namespaced(client.clone(), "kube-system").get("kube-dns").await.unwrap();
    assert_eq!(dns.spec.unwrap().cluster_ip.as_deref(), Some("10.96.0.10"));
    #[allow(deprecated)]
    let endpoints =
        Api::<Endpoints>::namespaced(client, "default").get("kubernetes").await.unwrap();
    let port = endpoints.subsets.unwrap()[0].ports.as_ref().unwrap()[0].port;
    assert_eq!(port, i32::from(server.server.local_addr().port()));
}

#[tokio::test]
async fn anonymous_clients_cannot_list_objects() {
    let server = start().await;
    let anonymous =
        server.server.client(UserInfo::new("system:anonymous", ["system:unauthenticated"]));
    let refused =
        Api::<ConfigMap>::default_namespaced(anonymous.clone()).list(&ListParams::default()).await;
    match refused.unwrap_err() {
        kube::Error::Api(status) => {
            assert_eq!(status.code, 403);
            assert_eq!(
                status.message,
                "configmaps is forbidden: User \"system:anonymous\" cannot list resource \"configmaps\" in API group \
                 \"\" in the namespace \"default\""
            );
        }
        other => panic!("{other}"),
    }
    let healthz = http::Request::get("/healthz").body(Vec::new()).unwrap();
    assert_eq!(anonymous.request_text(healthz).await.unwrap(), "ok");
}

#[tokio::test]
async fn shutdown_ends_watches() {
    let server = start().await;
    let client = admin_tls_client(&server).await;
    let maps: Api<ConfigMap> = Api::default_namespaced(client);
    let mut events = maps.watch(&WatchParams::default(), "0").await.unwrap().boxed();
    let crate::common::Server { server, .. } = server;
    // If the shutdown did not close the watch, the server would wait for its whole grace period of
    // five seconds.
    let stopped = tokio::time::timeout(scaled(Duration::from_secs(4)), server.shutdown());
    stopped.await.expect("the server should stop before its grace period is over");
    let watch_end = tokio::time::timeout(scaled(DEADLINE), async {
        while let Ok(Some(_)) = events.try_next().await {}
    });
    watch_end.await.expect("the shutdown should close the watch");
}

#[tokio::test]
async fn shutdown_answers_a_client_that_has_just_connected() {
    let server = start().await;
    let mut connection = TcpStream::connect(server.server.local_addr()).await.unwrap();
    // The TCP connection to the server is already open. The client uses it through a relay, so that
    // the TLS handshake starts only after the shutdown has begun.
    let relay = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut config = admin_tls_config(&server).await;
    config.cluster_url = format!("https://{}", relay.local_addr().unwrap()).parse().unwrap();
    let maps: Api<ConfigMap> = Api::default_namespaced(Client::try_from(config).unwrap());
    tokio::spawn(async move {
        let (mut client, _) = relay.accept().await.unwrap();
        tokio::io::copy_bidirectional(&mut client, &mut connection).await
    });
    let map = serde_json::from_value(configmap("late")).unwrap();
    let params = PostParams::default();
    let ((), created) = tokio::join!(biased; server.server.shutdown(), maps.create(&params, &map));
    assert_eq!(created.unwrap().metadata.name.as_deref(), Some("late"));
}

#[tokio::test]
async fn a_second_start_writes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let store = skiff_store::Store::memory().await.unwrap();
    let port = skiff_test_needs::Port::reserve();
    let advertised = crate::common::ADVERTISED;
    let config = skiff_apiserver::Config::new(dir.path(), port.address(), advertised.into());
    skiff_apiserver::start(config.clone(), store.clone()).await.unwrap().shutdown().await;
    let revision = store.revision();
    let second = skiff_apiserver::start(config, store.clone()).await.unwrap();
    assert_eq!(store.revision(), revision);
    second.shutdown().await;
}
