//! Tests authentication over TLS, and authorization, for anonymous clients, users, pods and nodes.

mod escalation;
mod gateway;
mod mesh;
mod revocation;
mod slow_motion;
mod streams;

use std::time::Duration;

use axum::body::Body;
use k8s_openapi::api::{
    certificates::v1::CertificateSigningRequest,
    core::v1::{Namespace, Node, Secret},
};
use kube::{
    Api, Client, Config,
    api::{ListParams, PostParams},
    config::Kubeconfig,
};
use rustls_pki_types::{CertificateDer, pem::PemObject};
use serde_json::json;
use skiff_apiserver::{join, pki, user::UserInfo};

const DEFAULT_NAMESPACE: &str = "/api/v1/namespaces/default";

fn node_user(name: &str) -> UserInfo {
    UserInfo::new(&format!("system:node:{name}"), ["system:nodes", "system:authenticated"])
}

/// Converts `yaml` to JSON, and sends it as the body of a request by `user`. For the method PATCH,
/// the body is a merge patch.
async fn send_yaml_as(
    server: &crate::common::Server,
    user: &UserInfo,
    method: &str,
    uri: &str,
    yaml: &str,
) -> crate::common::Answer {
    let media = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
    let body = serde_yaml::from_str::<serde_json::Value>(yaml).unwrap().to_string();
    server
        .send_as(user.clone(), method.parse().unwrap(), uri, &[("content-type", media)], body)
        .await
}

/// Builds a TLS client that authenticates with the bearer token `token`. The client is anonymous if
/// `token` is `None`.
fn tls_client(server: &crate::common::Server, token: Option<&str>) -> Client {
    let url = format!("https://127.0.0.1:{}", server.server.local_addr().port());
    let mut config = Config::new(url.parse().unwrap());
    let ca = CertificateDer::from_pem_slice(server.server.pki().ca_pem().as_bytes()).unwrap();
    config.root_cert = Some(vec![ca.to_vec()]);
    config.auth_info.token = token.map(|token| token.to_owned().into());
    Client::try_from(config).unwrap()
}

/// Returns the status code with which the server rejected a request. Panics if the result is not
/// such a rejection.
fn refusal_code<T: std::fmt::Debug>(answer: Result<T, kube::Error>) -> u16 {
    match answer {
        Err(kube::Error::Api(status)) => status.code,
        other => {
            panic!("the server should have rejected the request, but the result was {other:?}")
        }
    }
}

async fn get_text(client: &Client, path: &str) -> Result<String, kube::Error> {
    client.request_text(http::Request::get(path).body(Vec::new()).unwrap()).await
}

#[tokio::test]
async fn the_admin_kubeconfig_has_all_permissions() {
    let server = crate::common::start().await;
    let file = Kubeconfig::read_from(server.server.kubeconfig()).unwrap();
    let config = Config::from_custom_kubeconfig(file, &Default::default()).await.unwrap();
    let client = Client::try_from(config).unwrap();
    Api::<Secret>::all(client).list(&ListParams::default()).await.unwrap();
}

#[tokio::test]
async fn anonymous_clients_read_only_health_and_version() {
    let server = crate::common::start().await;
    let anonymous = tls_client(&server, None);
    for path in ["/healthz", "/livez", "/readyz", "/version"] {
        get_text(&anonymous, path).await.unwrap();
    }
    for path in ["/metrics", "/apis", "/openapi/v3", "/api/v1/pods", "/api/v1/namespaces/default"] {
        assert_eq!(refusal_code(get_text(&anonymous, path).await), 403, "{path}");
    }
    let bad = tls_client(&server, Some("abcdef.0123456789abcdef"));
    assert_eq!(
        refusal_code(get_text(&bad, "/version").await),
        401,
        "an invalid token should be rejected, not treated as anonymous"
    );
}

#[tokio::test]
async fn a_foreign_certificate_is_401() {
    let server = crate::common::start().await;
    let now = jiff::Timestamp::now();
    let generated = pki::CertificateAuthority::generate(now).unwrap();
    let foreign =
        pki::CertificateAuthority::from_pem(&generated.certificate_pem, &generated.key_pem)
            .unwrap();
    let masters = pki::Leaf::client("kubernetes-admin", &["system:masters"]);
    let identity = foreign.issue(&masters, now).unwrap();
    let url = format!("https://127.0.0.1:{}", server.server.local_addr().port());
    let kubeconfig_text =
        pki::kubeconfig::render(&url, server.server.pki().ca_pem(), "x", &identity);
    let file = Kubeconfig::from_yaml(&kubeconfig_text.unwrap()).unwrap();
    let config = Config::from_custom_kubeconfig(file, &Default::default()).await.unwrap();
    let client = Client::try_from(config).unwrap();
    // A TLS client may withhold its certificate if the server does not list the certificate's
    // authority. The request is then anonymous, and gets 403 instead of 401.
    let refused = refusal_code(get_text(&client, "/api/v1/secrets").await);
    assert!(matches!(refused, 401 | 403), "{refused}");
}

#[tokio::test]
async fn bootstrap_tokens_only_allow_certificate_requests() {
    let server = crate::common::start().await;
    let admin = server.admin();
    let ca = CertificateDer::from_pem_slice(server.server.pki().ca_pem().as_bytes()).unwrap();
    let ttl = Duration::from_secs(600);
    let token = join::create_token(&admin, &pki::pin(&ca), join::Purpose::Node, ttl).await.unwrap();
    assert_eq!(join::list_tokens(&admin).await.unwrap().len(), 1);
    let joining = tls_client(&server, Some(&format!("{}.{}", token.id, token.secret)));

    assert_eq!(
        refusal_code(Api::<Node>::all(joining.clone()).list(&ListParams::default()).await),
        403
    );
    assert_eq!(
        refusal_code(Api::<Secret>::all(joining.clone()).list(&ListParams::default()).await),
        403
    );
    let requests: Api<CertificateSigningRequest> = Api::all(joining.clone());
    requests.list(&ListParams::default()).await.unwrap();

    assert!(join::delete_token(&admin, &token.to_string()).await.unwrap());
    assert!(!join::delete_token(&admin, &token.id).await.unwrap());
    assert_eq!(refusal_code(requests.list(&ListParams::default()).await), 401);
}

#[tokio::test]
async fn nodes_cannot_change_other_nodes() {
    let server = crate::common::start().await;
    let client = |name: &str| {
        server.server.client(UserInfo::new(
            &format!("system:node:{name}"),
            ["system:nodes", "system:authenticated"],
        ))
    };
    let node = |name: &str| -> Node {
        serde_json::from_value(json!({ "metadata": { "name": name } })).unwrap()
    };
    let as_n1: Api<Node> = Api::all(client("n1"));
    let as_n2: Api<Node> = Api::all(client("n2"));
    let created = as_n1.create(&PostParams::default(), &node("n1")).await.unwrap();
    assert_eq!(created.spec.unwrap().taints.unwrap()[0].key, "node.kubernetes.io/not-ready");
    assert_eq!(refusal_code(as_n1.create(&PostParams::default(), &node("n2")).await), 403);
    let mut labelled_n1 = as_n2.get("n1").await.unwrap();
    labelled_n1.metadata.labels.get_or_insert_default().insert("x".into(), "y".into());
    assert_eq!(refusal_code(as_n2.replace("n1", &PostParams::default(), &labelled_n1).await), 403);
    as_n1.replace("n1", &PostParams::default(), &labelled_n1).await.unwrap();
    assert_eq!(refusal_code(as_n2.delete("n1", &Default::default()).await), 403);
    let namespaces: Api<Namespace> = Api::all(client("n1"));
    assert_eq!(refusal_code(namespaces.delete("default", &Default::default()).await), 403);
}

#[tokio::test]
async fn nodes_read_only_secrets_of_their_pods() {
    let server = crate::common::start().await;
    for name in ["mine", "other"] {
        let secret = json!({"metadata": {"name": name}, "stringData": {"k": "v"}});
        server.post(&format!("{DEFAULT_NAMESPACE}/secrets"), secret).await.expect(201);
    }
    let mut pod = crate::common::pod("p");
    pod["spec"]["volumes"] = json!([{"name": "v", "secret": {"secretName": "mine"}}]);
    server.post(&format!("{DEFAULT_NAMESPACE}/pods"), pod).await.expect(201);
    let binding = json!({"metadata": {"name": "p"}, "target": {"kind": "Node", "name": "n1"}});
    server.post(&format!("{DEFAULT_NAMESPACE}/pods/p/binding"), binding).await.expect(201);

    let n1 = node_user("n1");
    #[rustfmt::skip]
    let cases = [
        ("GET", "/secrets/mine", 200),
        ("GET", "//secrets//mine/", 200),
        ("HEAD", "/secrets/mine", 200),
        ("GET", "/secrets?fieldSelector=metadata.name%3Dmine", 200),
        ("GET", "/secrets/other", 403),
        ("GET", "/secrets/%6Fther", 403),
        ("HEAD", "/secrets/other", 403),
        ("OPTIONS", "/secrets/mine", 403),
        ("GET", "/secrets", 403),
        ("GET", "/secrets/", 403),
        ("GET", "/%73ecrets", 403),
        ("GET", "/secrets?fieldSelector=metadata.name!%3Dmine", 403),
        ("GET", "/secrets?fieldSelector=&fieldSelector=metadata.name%3Dmine", 403),
        ("GET", "/secrets/mine%2F..%2Fother", 403),
        ("GET", "/secrets/mine/status", 403),
        ("GET", "/secrets/mine/../other", 403),
        ("DELETE", "/secrets?fieldSelector=metadata.name%3Dmine", 403),
        ("DELETE", "/secrets/mine", 403),
        ("GET", "/pods/p/exec?command=id", 403),
    ];
    for (method, path, code) in cases {
        let method: http::Method = method.parse().unwrap();
        let uri = format!("{DEFAULT_NAMESPACE}{path}");
        let answer = server.send_as(n1.clone(), method.clone(), &uri, &[], Body::empty()).await;
        assert_eq!(answer.code, code, "{method} {path}: {}", answer.body);
    }
    for uri in
        ["/api/v1/secrets", "/api/v1/watch/secrets", "/api/v1/watch/namespaces/default/secrets"]
    {
        let answer = server.send_as(n1.clone(), http::Method::GET, uri, &[], Body::empty()).await;
        assert_eq!(answer.code, 403, "{uri}");
    }
    // The request is authorized by its first field selector. A second field selector must not give
    // access to other Secrets.
    let two_selectors = "fieldSelector=metadata.name%3Dmine&fieldSelector=metadata.name%3Dother";
    let uri = format!("{DEFAULT_NAMESPACE}/secrets?{two_selectors}");
    let list = server.send_as(n1.clone(), http::Method::GET, &uri, &[], Body::empty()).await;
    assert!(!list.expect(200).to_string().contains("\"other\""));
    let uri = "/api/v1/watch/namespaces/default/secrets/mine\
               ?fieldSelector=metadata.name%3Dother&timeoutSeconds=1";
    let response = server.send_as(n1, http::Method::GET, uri, &[], Body::empty()).await;
    assert_eq!((response.code, response.body), (200, json!("")));
    let uri = format!("{DEFAULT_NAMESPACE}/secrets/mine");
    let other_node = node_user("n2");
    let answer = server.send_as(other_node, http::Method::GET, &uri, &[], Body::empty()).await;
    answer.expect(403);

    // The server closes an open watch when the node loses its permission to read the Secret.
    let watch = format!("{DEFAULT_NAMESPACE}/secrets?watch=1&fieldSelector=metadata.name%3Dmine");
    let mut events = server.watch_by(node_user("n1"), &watch).await;
    assert_eq!(events.brief().await, "ADDED mine");
    server.patch(&uri, "merge-patch", json!({"stringData": {"k": "second"}})).await.expect(200);
    assert_eq!(events.brief().await, "MODIFIED mine");
    server
        .delete(&format!("{DEFAULT_NAMESPACE}/pods/p"), json!({"gracePeriodSeconds": 0}))
        .await
        .expect(200);
    server.patch(&uri, "merge-patch", json!({"stringData": {"k": "third"}})).await.expect(200);
    assert_eq!(events.next().await.unwrap()["object"]["code"], 403);
    assert_eq!(events.next().await, None);
}

#[tokio::test]
async fn nodes_act_only_for_their_own_pods() {
    let server = crate::common::start().await;
    server.post(&format!("{DEFAULT_NAMESPACE}/pods"), crate::common::pod("p")).await.expect(201);
    let binding = json!({"metadata": {"name": "p"}, "target": {"kind": "Node", "name": "n1"}});
    server.post(&format!("{DEFAULT_NAMESPACE}/pods/p/binding"), binding).await.expect(201);
    let pod = server.get(&format!("{DEFAULT_NAMESPACE}/pods/p")).await.expect(200);
    let post = async |node: &str, path: &str, body: serde_json::Value| {
        let uri = format!("{DEFAULT_NAMESPACE}{path}");
        let headers = [("content-type", "application/json")];
        server.send_as(node_user(node), http::Method::POST, &uri, &headers, body.to_string()).await
    };

    // A node can get a ServiceAccount token only if the token is bound to a pod on that node.
    let token = |uid: &str| {
        let bound = json!({"kind": "Pod", "apiVersion": "v1", "name": "p", "uid": uid});
        json!({"spec": {"audiences": [], "boundObjectRef": bound}})
    };
    let uid = pod["metadata"]["uid"].as_str().unwrap();
    let account = "/serviceaccounts/default/token";
    post("n1", account, json!({"spec": {"audiences": []}})).await.expect(403);
    post("n1", account, token("another")).await.expect(403);
    post("n2", account, token(uid)).await.expect(403);
    post("n1", account, token(uid)).await.expect(201);

    // A node must not be able to gain permissions by creating a mirror pod, for example a mirror
    // pod that refers to a Secret.
    let mut mirror = crate::common::pod("m");
    mirror["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "x"});
    mirror["spec"]["nodeName"] = json!("n1");
    let mut mirror_with_secret = mirror.clone();
    let from = json!({"secretKeyRef": {"name": "s", "key": "k"}});
    mirror_with_secret["spec"]["containers"][0]["env"] = json!([{"name": "E", "valueFrom": from}]);
    let unowned = post("n1", "/pods", mirror.clone()).await.expect(403).to_string();
    assert!(unowned.contains("must register"), "{unowned}");
    server.post("/api/v1/nodes", json!({"metadata": {"name": "n1"}})).await.expect(201);
    post("n1", "/pods", mirror_with_secret).await.expect(403);
    post("n2", "/pods", mirror.clone()).await.expect(403);
    post("n1", "/pods", mirror).await.expect(201);
    let headers = [("content-type", "application/merge-patch+json")];
    let remove_mirror_annotation =
        json!({"metadata": {"annotations": {"kubernetes.io/config.mirror": null}}});
    let uri = format!("{DEFAULT_NAMESPACE}/pods/m/status");
    let answer = server
        .send_as(
            node_user("n1"),
            http::Method::PATCH,
            &uri,
            &headers,
            remove_mirror_annotation.to_string(),
        )
        .await;
    answer.expect(422);

    // A node can evict its own ready pod, although the eviction also writes to the status of the
    // pod's PodDisruptionBudget.
    let ready = "status: {phase: Running, conditions: [{type: Ready, status: 'True'}]}";
    send_yaml_as(
        &server,
        &node_user("n1"),
        "PATCH",
        &format!("{DEFAULT_NAMESPACE}/pods/p/status"),
        ready,
    )
    .await
    .expect(200);
    let budgets = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";
    let budget = json!({"metadata": {"name": "b"}, "spec": {"minAvailable": 0, "selector": {}}});
    server.post(budgets, budget).await.expect(201);
    let admin = UserInfo::new("admin", ["system:masters"]);
    let allow_one_disruption = "status: {observedGeneration: 1, disruptionsAllowed: 1, currentHealthy: 1, \
                  desiredHealthy: 0, expectedPods: 1}";
    send_yaml_as(&server, &admin, "PATCH", &format!("{budgets}/b/status"), allow_one_disruption)
        .await
        .expect(200);
    let eviction = || json!({"metadata": {"name": "p"}});
    post("n2", "/pods/p/eviction", eviction()).await.expect(403);
    post("n1", "/pods/p/eviction", eviction()).await.expect(201);
    let budget = server.get(&format!("{budgets}/b")).await.expect(200);
    assert!(budget["status"]["disruptedPods"]["p"].is_string(), "{budget}");
}

#[tokio::test]
async fn read_permissions_do_not_allow_exec() {
    let server = crate::common::start().await;
    server.post(&format!("{DEFAULT_NAMESPACE}/pods"), crate::common::pod("p")).await.expect(201);
    let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
    let rules = json!([{"apiGroups": [""], "resources": ["pods", "pods/exec"], "verbs": ["get"]}]);
    let role = json!({"metadata": {"name": "reader"}, "rules": rules});
    server.post(&format!("{rbac}/roles"), role).await.expect(201);
    let binding = json!({
        "metadata": {"name": "reader"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "reader"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "jane"}],
    });
    server.post(&format!("{rbac}/rolebindings"), binding).await.expect(201);
    let jane = UserInfo::new("jane", ["system:authenticated"]);
    for (path, code) in [("/pods/p", 200), ("/pods/p/exec?command=id", 403)] {
        let uri = format!("{DEFAULT_NAMESPACE}{path}");
        let answer =
            server.send_as(jane.clone(), http::Method::GET, &uri, &[], Body::empty()).await;
        assert_eq!(answer.code, code, "{path}: {}", answer.body);
    }
}

#[tokio::test]
async fn impersonation_needs_a_permission() {
    let server = crate::common::start().await;
    let jane = UserInfo::new("jane", ["system:authenticated"]);
    let masters = ("impersonate-group", "system:masters");
    let cases = [
        (vec![("impersonate-user", "admin"), masters], 403),
        (vec![("impersonate-user", "admin")], 403),
        (vec![("impersonate-user", "system:node:n1"), ("impersonate-group", "system:nodes")], 403),
        (vec![masters], 400),
        (vec![("impersonate-user", ""), masters], 400),
    ];
    for (headers, code) in cases {
        let uri = "/version";
        let answer =
            server.send_as(jane.clone(), http::Method::GET, uri, &headers, Body::empty()).await;
        assert_eq!(answer.code, code, "{headers:?}: {}", answer.body);
    }
    // An administrator who impersonates Jane has only Jane's permissions.
    let headers = [("impersonate-user", "jane")];
    let as_jane = server.send(http::Method::GET, "/api/v1/secrets", &headers, Body::empty()).await;
    as_jane.expect(403);
}
