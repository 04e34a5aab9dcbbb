//! Tests that a revoked credential is refused, that its open watches end, and that the revocation
//! outlasts a restore and a master's absence.

use std::time::Duration;

use http_body_util::BodyExt as _;
use jiff::Timestamp;
use serde_json::Value;
use skiff_apiserver::pki::revocation::{ClientCertificate, Revocation, Revocations, Target};
use skiff_apiserver::pki::{Issued, Leaf};
use skiff_store::{MemoryNetwork, Store};
use skiff_test_needs::scaled;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};

use super::*;
use crate::certificates::{signing_request, wait_for_certificate};
use crate::common::{ADVERTISED, DEADLINE, Server, https, pod, serve_on, start, start_on};

const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
const BOT: &str = "/api/v1/namespaces/default/serviceaccounts/bot";

async fn revoke(client: &Client, target: Target) {
    Revocation { time: Timestamp::now(), target }.publish(client).await.unwrap();
}

async fn eventually(what: &str, check: impl AsyncFn() -> bool) {
    let waiting = async {
        while !check().await {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(scaled(DEADLINE), waiting).await.expect(what);
}

fn issue_admin(server: &Server) -> Issued {
    let pki = server.server.pki();
    pki.ca().issue_after(&pki::admin_leaf(), Timestamp::now(), &pki.revocations()).unwrap()
}

fn target_of(issued: &Issued) -> Target {
    Target::Certificate(ClientCertificate::from_pem(issued.certificate_pem.as_bytes()).unwrap().id)
}

async fn client_of(file: Kubeconfig) -> Client {
    let config = Config::from_custom_kubeconfig(file, &Default::default()).await.unwrap();
    Client::try_from(config).unwrap()
}

async fn certificate_client(server: &Server, identity: &Issued) -> Client {
    let url = format!("https://{}", server.server.local_addr());
    let text = pki::kubeconfig::render(&url, server.server.pki().ca_pem(), "x", identity).unwrap();
    client_of(Kubeconfig::from_yaml(&text).unwrap()).await
}

/// Creates the ServiceAccount `bot`, which may do everything, and its pod `p` on the node `n1`.
async fn create_bot(server: &Server) {
    let accounts = format!("{DEFAULT_NAMESPACE}/serviceaccounts");
    server.post(&accounts, json!({"metadata": {"name": "bot"}})).await.expect(201);
    let binding = json!({
        "metadata": {"name": "bot"},
        "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "ServiceAccount", "name": "bot", "namespace": "default"}],
    });
    server.post(BINDINGS, binding).await.expect(201);
    let mut pod = pod("p");
    pod["spec"]["serviceAccountName"] = json!("bot");
    pod["spec"]["nodeName"] = json!("n1");
    server.post(&format!("{DEFAULT_NAMESPACE}/pods"), pod).await.expect(201);
}

async fn token_of_pod(server: &Server) -> String {
    let spec = json!({"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": "p"}});
    let answer = server.post(&format!("{BOT}/token"), json!({"spec": spec})).await.expect(201);
    answer["status"]["token"].as_str().unwrap().to_owned()
}

async fn open_stream(client: &Client, path: &str) -> kube::client::Body {
    let request = http::Request::get(path).body(Vec::new().into()).unwrap();
    let response = client.send(request).await.unwrap();
    assert_eq!(response.status(), 200, "{path}");
    response.into_body()
}

async fn assert_ends(what: &str, stream: kube::client::Body) {
    let _ = timeout(scaled(DEADLINE), stream.collect()).await.expect(what);
}

#[tokio::test]
async fn a_revoked_certificate_loses_its_requests_watches_and_tunnels() {
    let server = start().await;
    let [lost, kept] = [(); 2].map(|()| issue_admin(&server));
    let lost_client = certificate_client(&server, &lost).await;
    let kept_client = certificate_client(&server, &kept).await;
    let watch = format!("{SECRETS}?watch=1");
    let lost_watch = open_stream(&lost_client, &watch).await;
    let lost_dashboard = open_stream(&lost_client, "/skiff/picture").await;
    let mut kept_watch = open_stream(&kept_client, &watch).await;
    let mut tunnel = https::connect(&server, Some(&lost)).await.unwrap();
    let upgrade = format!(
        "GET {watch} HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
         Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
    );
    tunnel.write_all(upgrade.as_bytes()).await.unwrap();
    let mut status = [0; 12];
    tunnel.read_exact(&mut status).await.unwrap();
    assert_eq!(&status, b"HTTP/1.1 101");

    // A webhook that is down would refuse every other Secret.
    let webhook = json!({"metadata": {"name": "down"}, "webhooks": [{
        "name": "down.skiff.test", "admissionReviewVersions": ["v1"], "sideEffects": "None",
        "clientConfig": {"service": {"namespace": "default", "name": "down"}},
        "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["*"], "resources": ["secrets"]}],
    }]});
    let webhooks = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    server.post(webhooks, webhook).await.expect(201);
    server.post(SECRETS, json!({"metadata": {"name": "blocked"}})).await.expect(500);
    let quota = json!({"metadata": {"name": "none"}, "spec": {"hard": {"secrets": "0"}}});
    server.post("/api/v1/namespaces/kube-system/resourcequotas", quota).await.expect(201);
    revoke(&server.admin(), target_of(&lost)).await;

    assert_ends("the watch", lost_watch).await;
    assert_ends("the dashboard", lost_dashboard).await;
    let mut rest = Vec::new();
    let _ = timeout(scaled(DEADLINE), tunnel.read_to_end(&mut rest)).await.expect("the tunnel");
    assert_eq!(refusal_code(get_text(&lost_client, SECRETS).await), 401);

    server.delete(&format!("{webhooks}/down"), Value::Null).await.expect(200);
    server.post(SECRETS, json!({"metadata": {"name": "later"}})).await.expect(201);
    let event = timeout(scaled(DEADLINE), kept_watch.frame()).await.unwrap().unwrap().unwrap();
    assert!(String::from_utf8_lossy(event.data_ref().unwrap()).contains("later"));
}

#[tokio::test]
async fn a_watch_ends_with_its_token_or_its_permission() {
    for (loss, code) in [
        ("account", 401),
        ("pod", 401),
        ("binding", 403),
        ("token", 401),
        ("user", 401),
        ("node", 401),
    ] {
        let server = start().await;
        create_bot(&server).await;
        let token = token_of_pod(&server).await;
        let client = tls_client(&server, Some(&token));
        let watch = open_stream(&client, &format!("{SECRETS}?watch=1")).await;
        let dashboard = open_stream(&client, "/skiff/picture").await;
        let trace = "/skiff/trace?kind=Pod&namespace=default&name=p&watch=true";
        let trace = open_stream(&client, trace).await;
        let claims = server.server.pki().service_account().verify(&token).unwrap();
        let delete = async |path: &str| {
            server.delete(path, json!({"gracePeriodSeconds": 0})).await.expect(200);
        };
        let admin = server.admin();
        match loss {
            "account" => delete(BOT).await,
            "pod" => delete(&format!("{DEFAULT_NAMESPACE}/pods/p")).await,
            "binding" => delete(&format!("{BINDINGS}/bot")).await,
            "token" => revoke(&admin, Target::token(&token, claims["jti"].as_str().unwrap())).await,
            "user" => revoke(&admin, Target::User(claims["sub"].as_str().unwrap().into())).await,
            _ => revoke(&admin, Target::User("system:node:n1".into())).await,
        }
        for stream in [watch, dashboard, trace] {
            assert_ends(loss, stream).await;
        }
        assert_eq!(refusal_code(get_text(&client, SECRETS).await), code, "{loss}");
        if matches!(loss, "token" | "user" | "node") {
            let renewed = tls_client(&server, Some(&token_of_pod(&server).await));
            get_text(&renewed, SECRETS).await.expect(loss);
        }
    }
}

#[tokio::test]
async fn a_watch_ends_when_its_certificate_expires() {
    let server = start().await;
    let leaf = Leaf { validity: scaled(Duration::from_secs(4)), ..pki::admin_leaf() };
    let issued = server.server.pki().ca().issue(&leaf, Timestamp::now()).unwrap();
    let client = certificate_client(&server, &issued).await;
    assert_ends("the watch", open_stream(&client, &format!("{SECRETS}?watch=1")).await).await;
}

#[tokio::test]
async fn a_node_cannot_escape_by_renewing_its_certificate() {
    let server = start().await;
    let node = "system:node:n1";
    let joined = Timestamp::now() - Duration::from_secs(60);
    let leaf = Leaf::client(node, &["system:nodes"]);
    let first = server.server.pki().ca().issue(&leaf, joined).unwrap();
    let mut request = signing_request("renewal", node, &["system:nodes"], Vec::new());
    request["spec"]["signerName"] = json!("kubernetes.io/kube-apiserver-client-kubelet");
    let requests = Api::<CertificateSigningRequest>::all(certificate_client(&server, &first).await);
    requests
        .create(&PostParams::default(), &serde_json::from_value(request).unwrap())
        .await
        .unwrap();

    let renewed = wait_for_certificate(&server, "renewal").await;
    let earlier = Revocation { time: joined, target: Target::User(node.into()) };
    let renewed = ClientCertificate::from_pem(&renewed).unwrap();
    assert!(Revocations::from_iter([earlier]).cover_certificate(&renewed));
}

#[tokio::test]
async fn a_revoked_admin_kubeconfig_is_replaced() {
    let server = start().await;
    let read = async || client_of(Kubeconfig::read_from(server.server.kubeconfig()).unwrap()).await;
    for round in ["first", "second"] {
        let copy = read().await;
        let time = server.server.pki().revocations().next_time(Timestamp::now());
        Revocation { time, target: Target::Administrators }.publish(&copy).await.unwrap();
        eventually(round, async || get_text(&copy, SECRETS).await.is_err()).await;
        eventually(round, async || get_text(&read().await, SECRETS).await.is_ok()).await;
    }
}

#[tokio::test]
async fn a_master_stores_its_revocations_again_after_a_restore() {
    let dir = tempfile::tempdir().unwrap();
    let start_on_empty_store = async || {
        let address = ([127, 0, 0, 1], 0).into();
        let config = skiff_apiserver::Config::new(dir.path(), address, ADVERTISED.into());
        skiff_apiserver::start(config, Store::memory().await.unwrap()).await.unwrap()
    };
    let target = Target::User("jane".into());
    let before = start_on_empty_store().await;
    revoke(&before.client(UserInfo::loopback()), target.clone()).await;
    eventually("the revocation", async || before.pki().revocations().contains(&target)).await;
    before.shutdown().await;

    let after = start_on_empty_store().await;
    assert!(after.pki().revocations().contains(&target));
    let admin = after.client(UserInfo::loopback());
    let is_stored = async || Revocations::fetch(&admin).await.unwrap().contains(&target);
    eventually("the Secret", is_stored).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_master_that_missed_a_revocation_does_not_accept_the_certificate() {
    let network = MemoryNetwork::default();
    let stores = Store::memory_group(3, &network).await.unwrap();
    let mut leadership = stores[0].leadership();
    let leader = leadership.wait_for(|state| state.leader.is_some()).await.unwrap().leader.unwrap();
    let absent = leader % 3 + 1;
    let store_of = |id: u64| stores[usize::try_from(id).unwrap() - 1].clone();
    let leader = start_on(store_of(leader), |config| config).await;
    network.cut(absent);
    let restarted = serve_on(store_of(absent)).await;
    let lost = issue_admin(&restarted);
    revoke(&leader.admin(), target_of(&lost)).await;

    let stale_list = format!("{SECRETS}?resourceVersion=0");
    let thief = certificate_client(&restarted, &lost).await;
    let request = http::Request::get(&stale_list).body(Vec::new().into()).unwrap();
    // The client would repeat the request after a 503, so wait only for the first response.
    let first_answer = timeout(scaled(Duration::from_secs(1)), thief.send(request)).await;
    assert!(!matches!(first_answer, Ok(Ok(response)) if response.status() != 503));
    let root = pki::command_identity(restarted.server.pki().ca()).unwrap();
    get_text(&certificate_client(&restarted, &root).await, "/skiff/v1/members").await.unwrap();

    network.heal();
    restarted.server.bootstrap().await.unwrap();
    assert_eq!(refusal_code(get_text(&thief, &stale_list).await), 401);
}
