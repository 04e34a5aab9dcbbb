//! Tests what the gateway's ServiceAccount can read and write. Its permissions must be narrow,
//! because every node can get its token.

use serde_json::{Value, json};
use skiff_api::gateway::{GROUP, NGINX_DEFAULTS, POLICY_GROUP, USER};
use skiff_api::meta;
use skiff_apiserver::user::UserInfo;

use super::{DEFAULT_NAMESPACE, send_yaml_as};
use crate::common::{self, Server};

const SECRETS: &str = "/api/v1/secrets?fieldSelector=type!%3Dhelm.sh%2Frelease.v1";
const INGRESSES: &str = "/apis/networking.k8s.io/v1/namespaces/default/ingresses";
const GATEWAY_API: &str = "/apis/gateway.networking.k8s.io/v1";

/// The API group, kind, plural name and scope of each CRD that these tests create.
const GATEWAY_KINDS: [(&str, &str, &str, &str); 5] = [
    (GROUP, "GatewayClass", "gatewayclasses", "Cluster"),
    (GROUP, "Gateway", "gateways", "Namespaced"),
    (GROUP, "HTTPRoute", "httproutes", "Namespaced"),
    (GROUP, "ReferenceGrant", "referencegrants", "Namespaced"),
    (POLICY_GROUP, "TrafficPolicy", "trafficpolicies", "Namespaced"),
];

fn gateway_user() -> UserInfo {
    UserInfo::new(USER, [])
}

/// Starts a server with the gateway's CRDs, the GatewayClass `skiff`, and the Secrets `a`, `b` and
/// `c`.
async fn start_with_gateway_crds() -> Server {
    let server = common::start().await;
    for (group, kind, plural, scope) in GATEWAY_KINDS {
        let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
        let definition = json!({
            "metadata": {
                "name": format!("{plural}.{group}"),
                "annotations": {"api-approved.kubernetes.io": "unapproved"},
            },
            "spec": {
                "group": group, "scope": scope, "names": {"kind": kind, "plural": plural},
                "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}],
            },
        });
        let definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
        server.post(definitions, definition).await.expect(201);
    }
    let class = "spec: {controllerName: skiff.dev/gateway}";
    create_from_yaml(&server, &format!("{GATEWAY_API}/gatewayclasses"), "skiff", class).await;
    for name in ["a", "b", "c"] {
        create_from_yaml(&server, &format!("{DEFAULT_NAMESPACE}/secrets"), name, "data: {k: b2xk}")
            .await;
    }
    server
}

async fn create_from_yaml(server: &Server, collection: &str, name: &str, yaml: &str) {
    let mut object: Value = serde_yaml::from_str(yaml).unwrap();
    object["metadata"]["name"] = json!(name);
    let custom_kind = GATEWAY_KINDS.iter().find(|(_, _, plural, _)| collection.ends_with(*plural));
    if let Some((group, kind, ..)) = custom_kind {
        object["apiVersion"] = json!(format!("{group}/v1"));
        object["kind"] = json!(kind);
    }
    server.post(collection, object).await.expect(201);
}

fn ingress_with_tls_secret(class: &str, secret: &str) -> String {
    format!(
        "spec: {{ingressClassName: {class}, rules: [{{host: a}}], tls: [{{secretName: {secret}}}]}}"
    )
}

/// Lists `uri` as the gateway, and returns the names of the objects, separated by spaces.
async fn names_visible_to_gateway(server: &Server, uri: &str) -> String {
    let list = send_yaml_as(server, &gateway_user(), "GET", uri, "").await.expect(200);
    Vec::from_iter(list["items"].as_array().unwrap().iter().map(meta::name)).join(" ")
}

#[tokio::test]
async fn the_gateway_reads_only_what_its_routes_name() {
    let server = start_with_gateway_crds().await;
    let token = "type: bootstrap.kubernetes.io/token";
    create_from_yaml(&server, &format!("{DEFAULT_NAMESPACE}/secrets"), "token", token).await;
    for (class, secret) in [("skiff", "a"), ("traefik", "b"), ("skiff", "token")] {
        create_from_yaml(&server, INGRESSES, secret, &ingress_with_tls_secret(class, secret)).await;
    }
    let foreign = "{metadata: {annotations: {nginx.ingress.kubernetes.io/auth-secret: default/b}},
                    spec: {rules: [{host: a}]}}";
    create_from_yaml(&server, &INGRESSES.replace("default", "kube-public"), "i", foreign).await;
    let gateway = "spec: {gatewayClassName: skiff, listeners: [{tls: {certificateRefs: [
        {namespace: default, name: b}, {namespace: default, name: c}, {namespace: '', name: default/b}]}}]}";
    create_from_yaml(
        &server,
        &format!("{GATEWAY_API}/namespaces/kube-public/gateways"),
        "g",
        gateway,
    )
    .await;
    let grant =
        "spec: {from: [{group: gateway.networking.k8s.io, kind: Gateway, namespace: kube-public}],
                        to: [{group: '', kind: Secret, name: c}]}";
    for (namespace, expected) in [("kube-public", "a"), ("default", "a c")] {
        let grants = format!("{GATEWAY_API}/namespaces/{namespace}/referencegrants");
        create_from_yaml(&server, &grants, "g", grant).await;
        assert_eq!(
            names_visible_to_gateway(&server, SECRETS).await,
            expected,
            "with a grant in {namespace}"
        );
    }
    server.delete(&format!("{GATEWAY_API}/gatewayclasses/skiff"), Value::Null).await.expect(200);
    assert_eq!(names_visible_to_gateway(&server, SECRETS).await, "a");

    for name in ["a", "m"] {
        create_from_yaml(&server, &format!("{DEFAULT_NAMESPACE}/configmaps"), name, "{}").await;
    }
    let policies = format!("/apis/{POLICY_GROUP}/v1/namespaces/default/trafficpolicies");
    create_from_yaml(&server, &policies, "p", "spec: {grpcTranscoding: {configMapRef: {name: m}}}")
        .await;
    assert_eq!(names_visible_to_gateway(&server, "/api/v1/configmaps").await, "m");

    let pods = "/api/v1/namespaces/kube-system/pods?";
    let gateway_selector = "labelSelector=app.kubernetes.io%2Fname%3Dskiff-gateway";
    assert_eq!(names_visible_to_gateway(&server, &format!("{pods}{gateway_selector}")).await, "");
    for uri in [pods, &format!("{pods}labelSelector=&{gateway_selector}"), "/api/v1/secrets"] {
        send_yaml_as(&server, &gateway_user(), "GET", uri, "").await.expect(403);
    }
}

#[tokio::test]
async fn settings_name_any_secret_but_the_ingress_ca() {
    let server = start_with_gateway_crds().await;
    let system = "/api/v1/namespaces/kube-system";
    for name in ["skiff-ingress-ca", "skiff-ingress-hosts-0"] {
        create_from_yaml(&server, &format!("{system}/secrets"), name, "{}").await;
    }
    let route = ingress_with_tls_secret("skiff", "skiff-ingress-ca");
    create_from_yaml(&server, &INGRESSES.replace("default", "kube-system"), "i", &route).await;
    let mut events = server.watch_by(gateway_user(), &format!("{SECRETS}&watch=1")).await;
    assert_eq!(events.brief().await, "ADDED skiff-ingress-hosts-0");
    let data =
        "data: {default-ssl-certificate: default/a, global-auth-ca-secret: skiff-ingress-ca}";
    create_from_yaml(&server, &format!("{system}/configmaps"), "skiff-gateway", data).await;
    assert_eq!(events.brief().await, "ADDED a");
    assert_eq!(names_visible_to_gateway(&server, SECRETS).await, "a skiff-ingress-hosts-0");
    assert_eq!(names_visible_to_gateway(&server, "/api/v1/configmaps").await, "skiff-gateway");
}

#[tokio::test]
async fn only_a_new_cluster_has_the_defaults_of_ingress_nginx() {
    let server = common::start().await;
    let system = "/api/v1/namespaces/kube-system";
    let new = server.get(system).await.expect(200);
    assert_eq!(meta::annotation(&new, NGINX_DEFAULTS), Some("true"));
    let older = json!({"metadata": {"annotations": null}});
    server.patch(system, "merge-patch", older).await.expect(200);
    let next = common::join_on(server.store.clone(), |config| config).await;
    assert_eq!(meta::annotation(&next.get(system).await.expect(200), NGINX_DEFAULTS), None);
}

#[tokio::test]
async fn a_watch_follows_references_and_contents() {
    let server = start_with_gateway_crds().await;
    let watch = async |revision: &str| {
        server
            .watch_by(gateway_user(), &format!("{SECRETS}&watch=1&resourceVersion={revision}"))
            .await
    };
    let change =
        async |uri: String, patch| server.patch(&uri, "merge-patch", patch).await.expect(200);
    let mut events = watch("0").await;
    create_from_yaml(&server, INGRESSES, "i", &ingress_with_tls_secret("skiff", "a")).await;
    let added = events.next().await.unwrap();
    assert_eq!(added["object"]["data"]["k"], "b2xk");
    for name in ["b", "a"] {
        change(format!("{DEFAULT_NAMESPACE}/secrets/{name}"), json!({"data": {"k": "bmV3"}})).await;
    }
    assert_eq!(events.brief().await, "MODIFIED a");
    change(format!("{INGRESSES}/i"), json!({"spec": {"tls": [{"secretName": "b"}]}})).await;

    let mut resumed = watch(meta::resource_version(&added["object"])).await;
    for events in [&mut events, &mut resumed] {
        assert_eq!(events.next().await.unwrap()["object"]["data"]["k"], "bmV3");
        let deleted = events.next().await.unwrap();
        assert!(deleted["type"] == "DELETED" && deleted["object"]["data"].is_null(), "{deleted}");
    }
    server.delete(&format!("{DEFAULT_NAMESPACE}/secrets/b"), Value::Null).await.expect(200);
    assert_eq!(events.brief().await, "DELETED b");
    create_from_yaml(&server, &format!("{DEFAULT_NAMESPACE}/secrets"), "b", "{}").await;
    assert_eq!(events.brief().await, "ADDED b");
    assert_eq!(watch("999999").await.next().await.unwrap()["object"]["code"], 410);
}

#[tokio::test]
async fn a_watch_sends_nothing_after_the_end_of_its_pod() {
    let server = start_with_gateway_crds().await;
    let pods = "/api/v1/namespaces/kube-system/pods";
    create_from_yaml(&server, "/api/v1/namespaces/kube-system/serviceaccounts", "default", "{}")
        .await;
    let pod = server.post(pods, common::pod("g")).await.expect(201);
    let mut user = gateway_user();
    for (key, value) in [("name", "g"), ("uid", meta::uid(&pod))] {
        user.extra.insert(format!("authentication.kubernetes.io/pod-{key}"), vec![value.into()]);
    }
    let mut events = server.watch_by(user, &format!("{SECRETS}&watch=1")).await;
    create_from_yaml(&server, INGRESSES, "i", &ingress_with_tls_secret("skiff", "a")).await;
    assert_eq!(events.brief().await, "ADDED a");
    server.delete(&format!("{pods}/g"), Value::Null).await.expect(200);
    let replaced = json!({"data": {"k": "bmV3"}});
    server
        .patch(&format!("{DEFAULT_NAMESPACE}/secrets/a"), "merge-patch", replaced)
        .await
        .expect(200);
    assert_eq!(events.next().await, None);
}

#[tokio::test]
async fn the_gateway_writes_only_what_its_routes_ask_for() {
    let server = start_with_gateway_crds().await;
    let services = format!("{DEFAULT_NAMESPACE}/services");
    let slices = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
    let deployments = "/apis/apps/v1/namespaces/default/deployments";
    create_from_yaml(&server, INGRESSES, "i", &ingress_with_tls_secret("skiff", "a")).await;
    let gateway = "spec: {gatewayClassName: skiff, addresses: [{value: 192.0.2.7}]}";
    create_from_yaml(&server, &format!("{GATEWAY_API}/namespaces/default/gateways"), "g", gateway)
        .await;
    let policies = format!("/apis/{POLICY_GROUP}/v1/namespaces/default/trafficpolicies");
    create_from_yaml(&server, &policies, "p", "spec: {scaleToZero: {deployment: sleepy}}").await;
    for name in ["sleepy", "vault"] {
        server.post(deployments, common::deployment(name)).await.expect(201);
    }
    let service = "{metadata: {name: g-skiff, labels: {app.kubernetes.io/managed-by: skiff-gateway},
                               ownerReferences: [{apiVersion: a/v1, kind: Gateway, name: g, uid: u}]},
                    spec: {type: NodePort, ports: [{port: 80}]}}";
    let slice = "{addressType: IPv4, metadata: {name: g-skiff-x, labels: {
        kubernetes.io/service-name: g-skiff, endpointslice.kubernetes.io/managed-by: skiff-gateway}}}";
    #[rustfmt::skip]
    let cases = [
        ("PATCH", INGRESSES, "i/status", "status: {loadBalancer: {ingress: [{ip: 192.0.2.1}]}}", 200),
        ("PATCH", INGRESSES, "i/status", "metadata: {annotations: {ingress.kubernetes.io/auth-secret: b}}", 403),
        ("POST", &services, "", &service.replace("g-skiff", "webhook"), 403),
        ("POST", &services, "", service, 201),
        ("PATCH", &services, "g-skiff", "spec: {externalIPs: [192.0.2.7]}", 200),
        ("PATCH", &services, "g-skiff", "spec: {externalIPs: [192.0.2.8]}", 403),
        ("PATCH", &services, "g-skiff", "spec: {selector: {app: vault}}", 403),
        ("PATCH", &services, "g-skiff", "spec: {type: LoadBalancer}", 403),
        ("PATCH", &services, "kubernetes", "metadata: {labels: {app.kubernetes.io/managed-by: skiff-gateway}}", 403),
        ("POST", slices, "", &slice.replace("g-skiff", "kubernetes"), 403),
        ("POST", slices, "", slice, 201),
        ("PATCH", slices, "g-skiff-x", "metadata: {labels: {kubernetes.io/service-name: kubernetes}}", 403),
        ("DELETE", &services, "g-skiff", "{}", 200),
        ("DELETE", slices, "g-skiff-x", "{}", 200),
        ("PATCH", deployments, "sleepy/scale", "spec: {replicas: 0}", 200),
        ("PATCH", deployments, "sleepy/scale", "spec: {replicas: 1}", 200),
        ("PATCH", deployments, "sleepy/scale", "spec: {replicas: 9}", 403),
        ("PATCH", deployments, "vault/scale", "spec: {replicas: 1}", 403),
    ];
    for (method, collection, name, body, code) in cases {
        let answer =
            send_yaml_as(&server, &gateway_user(), method, &format!("{collection}/{name}"), body)
                .await;
        assert_eq!(answer.code, code, "{method} {name} {body}: {}", answer.body);
    }
}

#[tokio::test]
async fn a_start_takes_wider_rules_from_the_gateway() {
    let server = common::start().await;
    let role = "/apis/rbac.authorization.k8s.io/v1/clusterroles/skiff:gateway";
    let desired = server.get(role).await.expect(200);
    let wide = json!({"rules": [{"apiGroups": [""], "resources": ["secrets"], "verbs": ["list"]}]});
    server.patch(role, "merge-patch", wide).await.expect(200);
    send_yaml_as(&server, &gateway_user(), "GET", "/api/v1/secrets", "").await.expect(403);
    let next = common::join_on(server.store.clone(), |config| config).await;
    assert_eq!(next.get(role).await.expect(200)["rules"], desired["rules"]);
}

#[tokio::test]
async fn a_missing_target_gets_a_warning() {
    let server = start_with_gateway_crds().await;
    let policies = format!("/apis/{POLICY_GROUP}/v1/namespaces/default/trafficpolicies");
    let host = |host| json!({"spec": {"rules": [{"host": host}]}});
    let target = |kind, name| {
        let version = format!("{POLICY_GROUP}/v1");
        let spec = json!({"targetRefs": [{"kind": kind, "name": name}]});
        json!({"apiVersion": version, "kind": "TrafficPolicy", "spec": spec})
    };
    for (path, name, mut object, expected) in [
        (INGRESSES, "blog", host("a.test"), ""),
        (&policies, "a", target("Ingress", "blog"), ""),
        (&policies, "b", target("Ingress", "bolg"), "did you mean blog?"),
        (&policies, "c", target("HTTPRoute", "blog"), "HTTPRoute blog does not exist"),
        (&policies, "d", target("Namespace", "default"), ""),
        (&policies, "e", target("Namespace", "shop"), "does not apply"),
    ] {
        object["metadata"] = json!({"name": name});
        let answer = server.post(path, object).await;
        let warnings = answer.warnings().concat();
        answer.expect(201);
        assert!(
            warnings.contains(expected) && warnings.is_empty() == expected.is_empty(),
            "{name}: {warnings}"
        );
    }
}

#[tokio::test]
async fn an_access_rule_needs_a_target_that_the_gateway_serves() {
    let server = start_with_gateway_crds().await;
    let in_default = |plural| format!("{GATEWAY_API}/namespaces/default/{plural}");
    let classes = format!("{GATEWAY_API}/gatewayclasses");
    create_from_yaml(&server, &classes, "other", "spec: {controllerName: example.com/other}").await;
    for name in ["skiff", "other"] {
        let gateway = format!("spec: {{gatewayClassName: {name}}}");
        create_from_yaml(&server, &in_default("gateways"), name, &gateway).await;
        let route = format!("spec: {{parentRefs: [{{name: skiff}}, {{name: {name}}}]}}");
        create_from_yaml(&server, &in_default("httproutes"), name, &route).await;
        let ingress = format!("spec: {{ingressClassName: {name}, rules: [{{host: a.test}}]}}");
        create_from_yaml(&server, INGRESSES, name, &ingress).await;
    }
    let mesh_route = "spec: {parentRefs: [{kind: Service, name: web}]}";
    create_from_yaml(&server, &in_default("httproutes"), "mesh", mesh_route).await;

    let policies = format!("/apis/{POLICY_GROUP}/v1/namespaces/default/trafficpolicies?dryRun=All");
    for (kind, name, field, expected) in [
        ("Gateway", "skiff", "jwt", 201),
        ("Gateway", "other", "jwt", 403),
        ("Gateway", "other", "cache", 201),
        ("Gateway", "later", "jwt", 201),
        ("HTTPRoute", "skiff", "allow", 201),
        ("HTTPRoute", "other", "allow", 403),
        ("HTTPRoute", "mesh", "allow", 403),
        ("HTTPRoute", "mesh", "retry", 201),
        ("Ingress", "skiff", "basicAuth", 201),
        ("Ingress", "other", "basicAuth", 403),
    ] {
        let policy = json!({
            "apiVersion": format!("{POLICY_GROUP}/v1"), "kind": "TrafficPolicy", "metadata": {"name": "p"},
            "spec": {"targetRefs": [{"kind": kind, "name": name}], field: {}},
        });
        server.post(&policies, policy).await.expect(expected);
    }
}

#[tokio::test]
async fn a_workload_gets_a_warning_if_a_policy_cannot_protect_its_pods() {
    let server = start_with_gateway_crds().await;
    let in_mesh = json!({"metadata": {"labels": {"skiff.dev/mesh": "enabled"}}});
    server.patch(DEFAULT_NAMESPACE, "merge-patch", in_mesh).await.expect(200);
    let service = "spec: {selector: {app: db}, ports: [{port: 80}]}";
    create_from_yaml(&server, &format!("{DEFAULT_NAMESPACE}/services"), "db", service).await;
    let policies = format!("/apis/{POLICY_GROUP}/v1/namespaces/default/trafficpolicies");
    for (kind, name) in [("Service", "db"), ("Namespace", "default")] {
        let policy =
            format!("spec: {{targetRefs: [{{kind: {kind}, name: {name}}}], mutualTLS: Strict}}");
        create_from_yaml(&server, &policies, name, &policy).await;
    }

    let deployments = "/apis/apps/v1/namespaces/default/deployments?dryRun=All";
    for (app, mesh, host_network, expected) in [
        ("db", "enabled", false, ""),
        ("db", "disabled", false, "the pods would be refused"),
        ("db", "enabled", true, "the pods would be refused"),
        ("web", "enabled", true, "cannot join the mesh"),
        ("web", "disabled", true, ""),
    ] {
        let labels = json!({"app": app, "skiff.dev/mesh": mesh});
        let pod = json!({"hostNetwork": host_network, "containers": [{"name": "c", "image": "i"}]});
        let template = json!({"metadata": {"labels": labels}, "spec": pod});
        let spec = json!({"selector": {"matchLabels": labels}, "template": template});
        let answer =
            server.post(deployments, json!({"metadata": {"name": app}, "spec": spec})).await;
        let warnings = answer.warnings().concat();
        answer.expect(201);
        assert!(
            warnings.contains(expected) && warnings.is_empty() == expected.is_empty(),
            "{labels}: {warnings}"
        );
    }
}
