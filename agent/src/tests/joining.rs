//! Tests that a node joins a real API server over TLS, and then serves logs and exec. Also tests
//! invalid attempts to join.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod, Secret, ServiceAccount};
use kube::api::{AttachParams, ListParams, LogParams, Patch, PatchParams, PostParams};
use kube::config::Kubeconfig;
use kube::{Api, Client, Config};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use skiff_apiserver::{ApiServer, join, pki};
use skiff_store::Store;
use skiff_test_needs::scaled;
use tokio_util::sync::CancellationToken;

use super::start_agent_server;
use crate::JoinError;
use crate::images::Images;
use crate::runtime::fake::FakeRuntime;
use crate::runtime::{ContainerSpec, Output, Runtime, labels};

pub(super) struct Cluster {
    pub(super) server: ApiServer,
    admin: Client,
    pub(super) url: String,
    pub(super) dir: tempfile::TempDir,
}

impl Cluster {
    pub(super) async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let bind = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let advertise = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 10));
        let config = skiff_apiserver::Config::new(dir.path().join("master"), bind, advertise);
        std::fs::create_dir(dir.path().join("master")).unwrap();
        let server = skiff_apiserver::start(config, Store::memory().await.unwrap()).await.unwrap();
        let file = Kubeconfig::read_from(server.kubeconfig()).unwrap();
        let config = Config::from_custom_kubeconfig(file, &Default::default()).await.unwrap();
        let admin = Client::try_from(config).unwrap();
        let url = format!("https://127.0.0.1:{}", server.local_addr().port());
        Self { server, admin, url, dir }
    }

    pub(super) async fn token(&self) -> String {
        use rustls_pki_types::{CertificateDer, pem::PemObject};
        let ca = CertificateDer::from_pem_slice(self.server.pki().ca_pem().as_bytes()).unwrap();
        let pin = pki::pin(&ca);
        let ttl = Duration::from_secs(600);
        join::create_token(&self.admin, &pin, join::Purpose::Node, ttl).await.unwrap().to_string()
    }
}

fn from_json<T: DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).unwrap()
}

#[tokio::test]
async fn a_node_joins_with_a_token_and_keeps_its_identity() {
    let cluster = Cluster::start().await;
    let token = cluster.token().await;
    let data = cluster.dir.path().join("n1");
    let joined = crate::join(&cluster.url, Some(&token), &data, "n1", |_| ()).await.unwrap();
    let nodes: Api<Node> = Api::all(joined.client.clone());
    let node = from_json(json!({ "metadata": { "name": "n1" } }));
    nodes.create(&PostParams::default(), &node).await.unwrap();
    let secrets: Api<Secret> = Api::all(joined.client.clone());
    assert!(secrets.list(&ListParams::default()).await.is_err(), "secrets of others");

    // After the join, the node no longer needs the token.
    join::delete_token(&cluster.admin, &token).await.unwrap();
    let again = crate::join(&cluster.url, None, &data, "n1", |_| ()).await.unwrap();
    Api::<Node>::all(again.client).get("n1").await.unwrap();
    let other = crate::join(&cluster.url, None, &data, "n2", |_| ()).await;
    assert!(matches!(other, Err(JoinError::NoToken(_))), "another node's identity");

    let fresh = cluster.dir.path().join("n3");
    let late = crate::join(&cluster.url, Some(&token), &fresh, "n3", |_| ()).await;
    assert!(matches!(late, Err(JoinError::Request(_))), "a token that has ended");
    let pin = token.split('.').nth(1).unwrap();
    let wrong = token.replace(pin, &"0".repeat(64));
    let wrong = crate::join(&cluster.url, Some(&wrong), &fresh, "n3", |_| ()).await;
    assert!(matches!(wrong, Err(JoinError::Server { .. })), "a server with another authority");
    assert!(!fresh.exists(), "nothing is kept of a join that failed");
    cluster.server.shutdown().await;
}

#[tokio::test]
async fn logs_and_exec_work_through_the_api_server() {
    let cluster = Cluster::start().await;
    let data = cluster.dir.path().join("n1");
    let token = cluster.token().await;
    let joined = crate::join(&cluster.url, Some(&token), &data, "n1", |_| ()).await.unwrap();

    let runtime = Arc::new(FakeRuntime::new());
    runtime.add_image("busybox");
    let spec = ContainerSpec {
        name: "c".into(),
        image: "busybox".into(),
        labels: labels::of_container("i", "n1", "default", "p", "c"),
        ..ContainerSpec::default()
    };
    let id = runtime.create(&spec).await.unwrap();
    runtime.start(&id).await.unwrap();
    runtime.write_log(&id, Output::Stdout("hello\n".into()));
    runtime.set_exec_code("false", 3);

    let config = crate::Config { instance: "i".into(), ..crate::Config::new("n1", data) };
    let images = Images::new(runtime.clone());
    let cancel = CancellationToken::new();
    let (port, serving) = start_agent_server(&joined, &config, runtime, images, &cancel).await;

    let nodes: Api<Node> = Api::all(joined.client.clone());
    let node = from_json(json!({ "metadata": { "name": "n1" } }));
    nodes.create(&PostParams::default(), &node).await.unwrap();
    let status = json!({ "status": {
        "addresses": [{ "type": "InternalIP", "address": "127.0.0.1" }],
        "daemonEndpoints": { "kubeletEndpoint": { "Port": port } },
    } });
    nodes.patch_status("n1", &PatchParams::default(), &Patch::Merge(status)).await.unwrap();
    let accounts: Api<ServiceAccount> = Api::namespaced(cluster.admin.clone(), "default");
    let account = from_json(json!({ "metadata": { "name": "default" } }));
    accounts.create(&PostParams::default(), &account).await.unwrap();
    let pods: Api<Pod> = Api::namespaced(cluster.admin.clone(), "default");
    let pod = from_json(json!({
        "metadata": { "name": "p" },
        "spec": { "nodeName": "n1", "containers": [{ "name": "c", "image": "busybox" }] },
    }));
    pods.create(&PostParams::default(), &pod).await.unwrap();

    // The agent obtains its certificate before it accepts connections.
    assert_eq!(pods.logs("p", &LogParams::default()).await.unwrap(), "hello\n");
    let params = AttachParams::default().stdin(false);
    let mut process = pods.exec("p", ["false"], &params).await.unwrap();
    let status = process.take_status().unwrap().await.unwrap();
    assert_eq!(status.reason.as_deref(), Some("NonZeroExitCode"));
    assert_eq!(status.details.unwrap().causes.unwrap()[0].message.as_deref(), Some("3"));
    let unknown = AttachParams::default().stdin(false).container("none");
    assert!(pods.exec("p", ["true"], &unknown).await.is_err());

    cancel.cancel();
    serving.await.unwrap().unwrap();
    cluster.server.shutdown().await;
}

/// Moves the clock of the node and the API server by `days`. TLS verifies the server's certificate
/// with the machine's real clock, so the tests must begin in the past.
fn move_clock_by_days(days: i64) {
    skiff_util::clock::move_clock(jiff::SignedDuration::from_hours(24 * days));
}

#[tokio::test]
async fn a_node_outlives_a_boot_in_the_past_and_a_long_suspend() {
    move_clock_by_days(-300);
    let cluster = Cluster::start().await;
    let token = cluster.token().await;
    let data = cluster.dir.path().join("n1");
    crate::join(&cluster.url, Some(&token), &data, "n1", |_| ()).await.unwrap();

    move_clock_by_days(-30);
    let joined = crate::join(&cluster.url, None, &data, "n1", |_| ()).await.unwrap();
    let refused = joined.client.apiserver_version().await;
    assert!(matches!(refused, Err(kube::Error::Api(status)) if status.code == 401));
    move_clock_by_days(30);
    joined.client.apiserver_version().await.expect("the refusal ends with its connection");

    let stored = || std::fs::read(data.join("agent/pki/identity.json")).unwrap();
    let first = stored();
    tokio::spawn(joined.renewal.keep_valid());
    tokio::task::yield_now().await;
    move_clock_by_days(300);
    let renewed = async {
        while stored() == first {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(scaled(Duration::from_secs(60)), renewed).await.unwrap();

    // The first certificate expires. Each old connection then fails once, and new connections use
    // the renewed certificate.
    move_clock_by_days(100);
    for _ in 0..5 {
        let _ = joined.client.apiserver_version().await;
    }
    joined.client.apiserver_version().await.unwrap();
}

#[tokio::test]
async fn an_expired_node_names_the_command_for_a_token() {
    move_clock_by_days(-300);
    let cluster = Cluster::start().await;
    let token = cluster.token().await;
    let data = cluster.dir.path().join("n1");
    let joined = crate::join(&cluster.url, Some(&token), &data, "n1", |_| ()).await.unwrap();
    move_clock_by_days(300);
    let fresh = cluster.dir.path().join("n2");
    let late = crate::join(&cluster.url, Some(&token), &fresh, "n2", |_| ()).await;
    move_clock_by_days(100);
    let ended =
        tokio::time::timeout(scaled(Duration::from_secs(60)), joined.renewal.keep_valid()).await;
    for error in [late.err().unwrap(), ended.unwrap()] {
        assert!(error.to_string().contains("skiff token create"), "{error}");
    }
}
