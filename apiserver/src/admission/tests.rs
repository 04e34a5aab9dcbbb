//! Tests that run the whole admission chain with an in-memory store.

use serde_json::json;
use skiff_api::catalogue;
use skiff_store::{Draft, Store, Txn, Write};

use super::*;
use crate::stored::object_keys;

/// Creates an admission chain whose store contains `objects`. Each entry is a tuple of API group,
/// resource and object.
async fn chain_with_objects(objects: &[(&str, &str, Value)]) -> Chain {
    let store = Store::memory().await.unwrap();
    for (group, resource, object) in objects {
        let text = |key: &str| object["metadata"][key].as_str().unwrap_or_default();
        let key = object_keys::object(group, resource, text("namespace"), text("name"));
        let draft = Draft { bytes: object.to_string().into(), revision_at: None, encrypted: false };
        let txn = Txn::default().write(Write::Put(key.as_str().into(), draft));
        store.commit(txn).await.unwrap();
    }
    let policy_cache = Arc::new(PolicyCache::new(store.clone()));
    let objects = Objects::new(store);
    Chain::new(objects.clone(), policy_cache, Arc::new(ServiceClient::for_tests(objects)))
}

fn request_info(method: http::Method, path: &str, name: &str) -> RequestInfo {
    let mut info = RequestInfo::parse(&method, &path.parse().unwrap());
    name.clone_into(&mut info.name);
    info
}

/// Runs the mutating and the validating phase of admission. Returns the object as it would be
/// stored, or the message of the error that rejected it.
async fn admit(
    chain: &Chain,
    user: &UserInfo,
    info: &RequestInfo,
    old: Option<&Value>,
    object: Value,
) -> Result<Value, String> {
    let operation = match info.verb {
        "create" => Operation::Create,
        "delete" => Operation::Delete,
        _ => Operation::Update,
    };
    let recorder = Recorder::default();
    let request = Attributes {
        info,
        resource: catalogue::find(&info.api_group, &info.api_version, &info.resource).unwrap(),
        user,
        operation,
        old,
        dry_run: false,
        options: &QueryOptions::default(),
        delete_options: None,
        generated_name: false,
        already_reviewed: false,
        recorder: &recorder,
        objects: &chain.objects,
        kinds: &KindRegistry::new(chain.objects.store().clone()),
        policy_cache: &chain.policy_cache,
    };
    let mut object = object;
    if operation != Operation::Delete {
        chain.mutate(&request, &mut object).await.map_err(|error| error.message)?;
    }
    chain.validate(&request, &object).await.map_err(|error| error.message)?;
    Ok(object)
}

fn namespace(name: &str, deleted: bool) -> (&'static str, &'static str, Value) {
    let mut object = json!({ "metadata": { "name": name } });
    if deleted {
        object["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    }
    ("", "namespaces", object)
}

fn service_account(name: &str) -> (&'static str, &'static str, Value) {
    ("", "serviceaccounts", json!({ "metadata": { "namespace": "a", "name": name, "uid": "u" } }))
}

fn pod() -> Value {
    json!({ "metadata": { "name": "p", "namespace": "a" }, "spec": { "containers": [{ "name": "c" }] } })
}

fn create_pod_request(namespace: &str) -> RequestInfo {
    request_info(http::Method::POST, &format!("/api/v1/namespaces/{namespace}/pods"), "p")
}

#[tokio::test]
async fn a_pod_gets_account_token_priority_and_tolerations() {
    let chain = chain_with_objects(&[namespace("a", false), service_account("default")]).await;
    let jane = UserInfo::new("jane", []);
    let pod = admit(&chain, &jane, &create_pod_request("a"), None, pod()).await.unwrap();
    assert_eq!(pod["spec"]["serviceAccountName"], "default");
    assert_eq!(pod["spec"]["priority"], 0);
    assert_eq!(pod["spec"]["tolerations"].as_array().unwrap().len(), 2);
    let volume = &pod["spec"]["volumes"][0];
    assert!(volume["name"].as_str().unwrap().starts_with("kube-api-access-"));
    assert_eq!(volume["projected"]["sources"].as_array().unwrap().len(), 3);
    let mount = &pod["spec"]["containers"][0]["volumeMounts"][0];
    assert_eq!(mount["name"], volume["name"]);
    assert_eq!(mount["mountPath"], "/var/run/secrets/kubernetes.io/serviceaccount");

    let mut injected = pod.clone();
    injected["spec"]["initContainers"] = json!([{ "name": "sidecar" }]);
    let injected = admit(&chain, &jane, &create_pod_request("a"), None, injected).await.unwrap();
    assert_eq!(injected["spec"]["volumes"], pod["spec"]["volumes"]);
    assert_eq!(injected["spec"]["initContainers"][0]["volumeMounts"][0], *mount);
}

#[tokio::test]
async fn a_pod_keeps_the_default_tolerations() {
    let chain = chain_with_objects(&[namespace("a", false), service_account("default")]).await;
    let jane = UserInfo::new("jane", []);
    let put = |path: &str| {
        request_info(http::Method::PUT, &format!("/api/v1/namespaces/a/pods/{path}"), "p")
    };
    let custom = json!({ "key": "dedicated", "value": "gpu", "effect": "NoSchedule" });
    let not_ready = json!({ "key": "node.kubernetes.io/not-ready", "effect": "NoExecute" });
    let cases = [
        ("none", create_pod_request("a"), json!([]), 2),
        ("created with its own", create_pod_request("a"), json!([custom]), 3),
        ("updated with its own", put("p"), json!([custom]), 3),
        ("updated without any", put("p"), Value::Null, 2),
        ("updated with one of the two", put("p"), json!([not_ready]), 2),
        ("stands everything", put("p"), json!([{ "operator": "Exists" }]), 1),
        ("its status", put("p/status"), json!([custom]), 1),
    ];
    for (name, info, tolerations, expected) in cases {
        let mut pod = pod();
        pod["spec"]["tolerations"] = tolerations;
        let old = (info.verb == "update").then(|| pod.clone());
        let pod = admit(&chain, &jane, &info, old.as_ref(), pod).await.unwrap();
        assert_eq!(pod["spec"]["tolerations"].as_array().unwrap().len(), expected, "{name}");
    }
}

#[tokio::test]
async fn pods_can_do_without_a_token() {
    let mut silent = service_account("silent");
    silent.2["automountServiceAccountToken"] = json!(false);
    let chain =
        chain_with_objects(&[namespace("a", false), service_account("default"), silent]).await;
    let jane = UserInfo::new("jane", []);
    for (account, automount, volumes) in [
        ("default", Some(false), 0),
        ("silent", None, 0),
        ("silent", Some(true), 1),
        ("default", None, 1),
    ] {
        let mut pod = pod();
        pod["spec"]["serviceAccountName"] = json!(account);
        pod["spec"]["automountServiceAccountToken"] = json!(automount);
        let pod = admit(&chain, &jane, &create_pod_request("a"), None, pod).await.unwrap();
        let count = pod["spec"]["volumes"].as_array().map_or(0, Vec::len);
        assert_eq!(count, volumes, "{account} {automount:?}");
    }
}

#[tokio::test]
async fn refusals_name_the_missing_object() {
    let chain = chain_with_objects(&[namespace("a", false), namespace("dying", true)]).await;
    // Pause the clock only after the store is filled. The store responds from another thread, and a
    // paused clock would jump ahead while the test waits for that thread.
    tokio::time::pause();
    let jane = UserInfo::new("jane", []);
    let cases = [
        ("missing", "namespaces \"missing\" not found"),
        (
            "dying",
            "pods \"p\" is forbidden: unable to create new content in namespace dying because it \
             is being terminated",
        ),
        (
            "a",
            "pods \"p\" is forbidden: error looking up service account a/default: serviceaccount \
             \"default\" not found",
        ),
    ];
    for (namespace, message) in cases {
        let refused = admit(&chain, &jane, &create_pod_request(namespace), None, pod()).await;
        assert_eq!(refused.unwrap_err(), message);
    }
    let delete = request_info(http::Method::DELETE, "/api/v1/namespaces/default", "default");
    let refused = admit(&chain, &jane, &delete, None, json!({})).await;
    assert!(refused.unwrap_err().contains("this namespace may not be deleted"));
}

#[tokio::test]
async fn nodes_write_only_their_own_objects() {
    let mut bound = pod();
    bound["spec"]["nodeName"] = json!("n1");
    bound["spec"]["serviceAccountName"] = json!("bot");
    bound["metadata"]["uid"] = json!("pod-uid");
    bound["metadata"]["managedFields"] = json!([{ "time": "2026-01-01T00:00:00" }]);
    bound["spec"]["volumes"] = json!([{ "name": "t", "projected": { "sources": [
        { "serviceAccountToken": { "path": "api" } },
        { "serviceAccountToken": { "path": "vault", "audience": "vault" } },
    ] } }, { "csi": { "driver": "inline" } }, { "name": "v", "ephemeral": {} }]);
    let claim = |status: Value| json!({ "metadata": { "namespace": "a", "name": "p-v" }, "spec": { "volumeName": "v" }, "status": status });
    let unchanged = claim(json!({}));
    let volume = json!({ "metadata": { "name": "v" }, "spec": { "csi": { "driver": "disk" } } });
    let driver = |name: &str| {
        let spec = json!({ "tokenRequests": [{ "audience": name }] });
        ("storage.k8s.io", "csidrivers", json!({ "metadata": { "name": name }, "spec": spec }))
    };
    let chain = chain_with_objects(&[
        namespace("a", false),
        service_account("default"),
        ("", "pods", bound.clone()),
        ("", "persistentvolumeclaims", unchanged.clone()),
        ("", "persistentvolumes", volume),
        driver("inline"),
        driver("disk"),
        driver("elsewhere"),
    ])
    .await;
    let node = |name: &str| UserInfo::new(&format!("system:node:{name}"), ["system:nodes"]);
    let put = |path: &str, name: &str| request_info(http::Method::PUT, path, name);
    let status = put("/api/v1/namespaces/a/pods/p/status", "p");
    let lease = put("/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/n1", "n1");
    let resize = put("/api/v1/namespaces/a/persistentvolumeclaims/p-v/status", "p-v");
    let own_node = put("/api/v1/nodes/n1", "n1");
    let token =
        request_info(http::Method::POST, "/api/v1/namespaces/a/serviceaccounts/bot/token", "bot");
    let request = json!({ "spec": { "boundObjectRef": { "apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "pod-uid" } } });
    let for_audience = |audience: &str| {
        let mut request = request.clone();
        request["spec"]["audiences"] = json!([audience]);
        request
    };
    let plain = json!({ "metadata": { "name": "n1" }, "spec": {} });
    let labelled =
        |key: &str| json!({ "metadata": { "name": "n1", "labels": { key: "x" } }, "spec": {} });
    let broken = json!({ "metadata": { "name": "n1" }, "spec": { "taints": "none" } });
    let managed = json!({ "metadata": { "name": "n1", "managedFields": [{ "manager": "m" }] } });
    let mut relabelled = bound.clone();
    relabelled["metadata"]["labels"] = json!({ "app": "other" });
    let tainted = json!({ "metadata": { "name": "n1" }, "spec": { "taints": [{ "key": "k", "effect": "NoSchedule" }] } });
    #[rustfmt::skip]
    let cases = [
        ("own pod's status", "n1", &status, Some(&bound), bound.clone(), true),
        ("another's pod's status", "n2", &status, Some(&bound), bound.clone(), false),
        ("own lease", "n1", &lease, None, json!({}), true),
        ("another's lease", "n2", &lease, None, json!({}), false),
        ("own node", "n1", &own_node, Some(&plain), plain.clone(), true),
        ("another node", "n2", &own_node, Some(&plain), plain.clone(), false),
        ("a plain label", "n1", &own_node, Some(&plain), labelled("rack"), true),
        ("a topology label", "n1", &own_node, Some(&plain), labelled("topology.kubernetes.io/zone"), true),
        ("a role", "n1", &own_node, Some(&plain), labelled("node-role.kubernetes.io/control-plane"), false),
        ("a restricted label", "n1", &own_node, Some(&plain), labelled("node-restriction.kubernetes.io/x"), false),
        ("a node that cannot be decoded", "n1", &own_node, Some(&broken), broken.clone(), false),
        ("its managed fields", "n1", &own_node, Some(&plain), managed, true),
        ("its pod's labels", "n1", &status, Some(&bound), relabelled, false),
        ("its taints", "n1", &own_node, Some(&plain), tainted, false),
        ("an ordinary pod", "n1", &create_pod_request("a"), None, pod(), false),
        ("a token for its pod", "n1", &token, None, request.clone(), true),
        ("a token for another's pod", "n2", &token, None, request.clone(), false),
        ("a token for an audience of its pod", "n1", &token, None, for_audience("vault"), true),
        ("a claim's size", "n1", &resize, Some(&unchanged), claim(json!({ "capacity": { "storage": "2" } })), true),
        ("a claim's phase", "n1", &resize, Some(&unchanged), claim(json!({ "phase": "Lost" })), false),
        ("a token for an inline volume", "n1", &token, None, for_audience("inline"), true),
        ("a token for a claim's driver", "n1", &token, None, for_audience("disk"), true),
        ("a token for any audience", "n1", &token, None, for_audience("elsewhere"), false),
        ("a token for nothing", "n1", &token, None, json!({ "spec": {} }), false),
    ];
    for (name, node_name, info, old, object, allowed) in cases {
        let result = admit(&chain, &node(node_name), info, old, object).await;
        assert_eq!(result.is_ok(), allowed, "{name}: {result:?}");
    }
    let someone = UserInfo::new("jane", []);
    assert!(
        admit(&chain, &someone, &own_node, Some(&plain), labelled("node-role.kubernetes.io/x"))
            .await
            .is_ok()
    );
}

#[tokio::test]
async fn users_cannot_grant_permissions_they_lack() {
    let group = crate::authz::rbac::GROUP;
    let pods = json!([{ "apiGroups": [""], "resources": ["pods"], "verbs": ["get"] }]);
    let chain = chain_with_objects(&[
        namespace("a", false),
        (group, "clusterroles", json!({ "metadata": { "name": "reader" }, "rules": pods })),
        (group, "clusterroles", json!({ "metadata": { "name": "all" }, "rules": [{ "apiGroups": ["*"], "resources": ["*"], "verbs": ["*"] }] })),
        (group, "clusterrolebindings", json!({ "metadata": { "name": "b" }, "roleRef": { "kind": "ClusterRole", "name": "reader" }, "subjects": [{ "kind": "User", "name": "jane" }] })),
    ])
    .await;
    let jane = UserInfo::new("jane", []);
    let master = UserInfo::new("root", ["system:masters"]);
    let roles = request_info(
        http::Method::POST,
        "/apis/rbac.authorization.k8s.io/v1/namespaces/a/roles",
        "r",
    );
    let bindings = request_info(
        http::Method::POST,
        "/apis/rbac.authorization.k8s.io/v1/namespaces/a/rolebindings",
        "r",
    );
    let role = |verb: &str| json!({ "rules": [{ "apiGroups": [""], "resources": ["pods"], "verbs": [verb] }] });
    let bind = |name: &str| json!({ "roleRef": { "kind": "ClusterRole", "name": name } });
    let cases = [
        (&jane, &roles, role("get"), true),
        (&jane, &roles, role("delete"), false),
        (&jane, &bindings, bind("reader"), true),
        (&jane, &bindings, bind("all"), false),
        (&jane, &bindings, bind("not-yet"), false),
        (&master, &roles, role("delete"), true),
        (&master, &bindings, bind("all"), true),
    ];
    for (user, info, object, allowed) in cases {
        let result = admit(&chain, user, info, None, object.clone()).await;
        assert_eq!(result.is_ok(), allowed, "{} {object}: {result:?}", user.name);
    }
}

#[tokio::test]
async fn certificate_requests_record_the_real_requester() {
    let chain = chain_with_objects(&[]).await;
    let jane = UserInfo::new("jane", ["dev"]);
    let create = request_info(
        http::Method::POST,
        "/apis/certificates.k8s.io/v1/certificatesigningrequests",
        "c",
    );
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let pem = rcgen::CertificateParams::default().serialize_request(&key).unwrap().pem().unwrap();
    let request = k8s_openapi::ByteString(pem.into());
    let forged = json!({ "spec": { "request": request, "signerName": "example.com/x", "username": "system:node:n1", "groups": ["system:nodes"] } });
    let stored = admit(&chain, &jane, &create, None, forged).await.unwrap();
    assert_eq!(stored["spec"]["username"], "jane");
    assert_eq!(stored["spec"]["groups"], json!(["dev"]));
    let approve = request_info(
        http::Method::PUT,
        "/apis/certificates.k8s.io/v1/certificatesigningrequests/c/approval",
        "c",
    );
    let refused = admit(&chain, &jane, &approve, Some(&stored), stored.clone()).await;
    assert!(refused.unwrap_err().contains("not permitted to approve"));
}

#[tokio::test]
async fn new_ingresses_get_the_newest_default_class() {
    let class = |name: &str, default: &str, year: u32| {
        let annotations = json!({ "ingressclass.kubernetes.io/is-default-class": default });
        let created = format!("{year}-01-01T00:00:00Z");
        let meta =
            json!({ "name": name, "annotations": annotations, "creationTimestamp": created });
        ("networking.k8s.io", "ingressclasses", json!({ "metadata": meta }))
    };
    let chain = chain_with_objects(&[
        namespace("a", false),
        class("a", "true", 2020),
        class("b", "true", 2021),
        class("c", "true", 2021),
        class("d", "false", 2022),
    ])
    .await;
    let user = UserInfo::new("u", ["system:authenticated"]);
    let info =
        request_info(http::Method::POST, "/apis/networking.k8s.io/v1/namespaces/a/ingresses", "i");
    for (ingress, expected) in [
        (json!({}), Some("b")),
        (json!({ "spec": { "ingressClassName": "own" } }), Some("own")),
        (json!({ "metadata": { "annotations": { "kubernetes.io/ingress.class": "" } } }), None),
    ] {
        let ingress = admit(&chain, &user, &info, None, ingress).await.unwrap();
        assert_eq!(ingress["spec"]["ingressClassName"].as_str(), expected);
    }
}

#[tokio::test]
async fn claims_get_the_default_class_and_protection() {
    let class = |name: &str, default: &str, created: &str| {
        let annotations = json!({ "storageclass.kubernetes.io/is-default-class": default });
        let meta =
            json!({ "name": name, "annotations": annotations, "creationTimestamp": created });
        ("storage.k8s.io", "storageclasses", json!({ "metadata": meta }))
    };
    let chain = chain_with_objects(&[
        namespace("a", false),
        class("old", "true", "2026-01-01T00:00:00Z"),
        class("new", "true", "2026-02-01T00:00:00Z"),
        class("newest", "false", "2026-03-01T00:00:00Z"),
    ])
    .await;
    let user = UserInfo::new("u", ["system:authenticated"]);
    let path = "/api/v1/namespaces/a/persistentvolumeclaims";
    let info = request_info(http::Method::POST, path, "data");
    let cases = [
        (json!({}), json!("new")),
        (json!({ "storageClassName": "" }), json!("")),
        (json!({ "storageClassName": "old" }), json!("old")),
    ];
    for (spec, expected) in cases {
        let claim = json!({ "metadata": { "name": "data" }, "spec": spec });
        let claim = admit(&chain, &user, &info, None, claim).await.unwrap();
        assert_eq!(claim["spec"]["storageClassName"], expected);
        assert_eq!(claim["metadata"]["finalizers"], json!(["kubernetes.io/pvc-protection"]));
    }
}

#[tokio::test]
async fn claims_grow_only_with_an_expandable_class() {
    let class = |name: &str, grows: bool| {
        let class = json!({ "metadata": { "name": name }, "allowVolumeExpansion": grows });
        ("storage.k8s.io", "storageclasses", class)
    };
    let chain =
        chain_with_objects(&[namespace("a", false), class("yes", true), class("no", false)]).await;
    let user = UserInfo::new("u", ["system:authenticated"]);
    let path = "/api/v1/namespaces/a/persistentvolumeclaims/data";
    let info = request_info(http::Method::PUT, path, "data");
    let claim = |class: &str, size: &str| {
        json!({ "metadata": { "name": "data" },
                "spec": { "storageClassName": class, "resources": { "requests": { "storage": size } } } })
    };
    for (class, size, allowed) in [("yes", "2Gi", true), ("no", "2Gi", false), ("no", "1Gi", true)]
    {
        let old = claim(class, "1Gi");
        let admitted = admit(&chain, &user, &info, Some(&old), claim(class, size)).await;
        assert_eq!(admitted.is_ok(), allowed, "{class} {size}: {admitted:?}");
    }
}

#[tokio::test]
async fn affinity_label_keys_get_the_pods_own_values() {
    let chain = chain_with_objects(&[
        namespace("a", false),
        (
            "",
            "serviceaccounts",
            json!({
        "metadata": { "namespace": "a", "name": "default" } }),
        ),
    ])
    .await;
    let pod = json!({
        "metadata": { "name": "web-1", "namespace": "a", "labels": { "app": "web", "pod-template-hash": "7" } },
        "spec": { "containers": [{ "name": "c", "image": "web:1" }], "affinity": { "podAntiAffinity": {
            "preferredDuringSchedulingIgnoredDuringExecution": [{ "weight": 1, "podAffinityTerm": {
                "labelSelector": { "matchLabels": { "app": "web" } },
                "matchLabelKeys": ["pod-template-hash"], "topologyKey": "kubernetes.io/hostname" } }],
        } } },
    });
    let info = request_info(http::Method::POST, "/api/v1/namespaces/a/pods", "web-1");
    let admitted = admit(&chain, &UserInfo::loopback(), &info, None, pod).await.unwrap();
    let term = admitted.pointer(
        "/spec/affinity/podAntiAffinity/preferredDuringSchedulingIgnoredDuringExecution/0/podAffinityTerm",
    );
    let added = json!([{ "key": "pod-template-hash", "operator": "In", "values": ["7"] }]);
    assert_eq!(term.unwrap()["labelSelector"]["matchExpressions"], added);
}

#[tokio::test]
async fn a_claim_for_several_nodes_is_shared_unless_it_has_a_volume() {
    let class = |name: &str, is_default: &str| {
        let annotations = json!({ "storageclass.kubernetes.io/is-default-class": is_default });
        let meta = json!({ "name": name, "annotations": annotations });
        let class = json!({ "metadata": meta, "provisioner": format!("skiff.dev/{name}") });
        ("storage.k8s.io", "storageclasses", class)
    };
    let volume = |class: &str| {
        let spec = json!({ "storageClassName": class, "accessModes": ["ReadWriteMany"], "capacity": { "storage": "1" } });
        ("", "persistentvolumes", json!({ "metadata": { "name": class }, "spec": spec }))
    };
    let chain = chain_with_objects(&[
        namespace("a", false),
        class("local", "true"),
        class("shared", "false"),
        volume("local"),
        volume("shared"),
    ])
    .await;
    let create =
        request_info(http::Method::POST, "/api/v1/namespaces/a/persistentvolumeclaims", "c");
    let cases = [
        ("1", json!({}), "local"),
        ("2", json!({}), "shared"),
        ("2", json!({ "selector": {} }), "local"),
        ("2", json!({ "volumeName": "later" }), "local"),
        ("1", json!({ "volumeName": "shared" }), "shared"),
    ];
    for (size, mut spec, expected) in cases {
        spec["accessModes"] = json!(["ReadWriteMany"]);
        spec["resources"] = json!({ "requests": { "storage": size } });
        let claim = json!({ "metadata": { "namespace": "a", "name": "c" }, "spec": spec });
        let claim = admit(&chain, &UserInfo::new("jane", []), &create, None, claim).await.unwrap();
        assert_eq!(claim["spec"]["storageClassName"], expected, "{spec}");
    }
}

/// Sends `new` as a write of the object `x` in `namespace`. `resource` may end in a subresource.
/// Returns the message of the refusal, or an empty text.
async fn refusal_of(
    chain: &Chain,
    (namespace, resource): (&str, &str),
    old: Option<&Value>,
    new: &Value,
) -> String {
    let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
    let collection = match namespace {
        "" => format!("/api/v1/{resource}"),
        _ => format!("/api/v1/namespaces/{namespace}/{resource}"),
    };
    let info = match old {
        None => request_info(http::Method::POST, &collection, "x"),
        Some(_) => {
            let path = format!("{collection}/x/{subresource}");
            request_info(http::Method::PUT, path.trim_end_matches('/'), "x")
        }
    };
    let jane = UserInfo::new("jane", []);
    admit(chain, &jane, &info, old, new.clone()).await.err().unwrap_or_default()
}

#[track_caller]
fn assert_refusal(refusal: &str, expected: &str, case: &Value) {
    let is_right = refusal.contains(expected) && refusal.is_empty() == expected.is_empty();
    assert!(is_right, "{case}: expected {expected:?}, but got {refusal:?}");
}

#[tokio::test]
async fn restrictions_refuse_new_objects_and_leave_stored_ones_updatable() {
    let mut account = namespace("ann", false);
    account.2["metadata"]["labels"] = json!({skiff_api::account::LABEL: "ann"});
    let mut default_of_account = service_account("default");
    default_of_account.2["metadata"]["namespace"] = json!("ann");
    let node = |name: &str, version: &str| {
        let status = json!({"nodeInfo": {"kubeletVersion": version}});
        ("", "nodes", json!({"metadata": {"name": name}, "status": status}))
    };
    let objects = [
        namespace("a", false),
        service_account("default"),
        account,
        default_of_account,
        node("kubelet", "v1.35.0"),
        node("agent", "v1.35.0+skiff.0.1.6"),
    ];
    let chain = chain_with_objects(&objects).await;

    let service = json!({"spec": {"externalIPs": ["192.0.2.1"]}});
    let volume = json!({"name": "v", "nfs": {"server": "nas", "path": "/"}});
    let pod = json!({"spec": {"containers": [{"name": "c"}], "volumes": [volume]}});
    let pod_on = |node: &str| json!({"spec": {"containers": [{"name": "c"}], "nodeName": node}});
    let annotated = |key: &str, value: &str| json!({"metadata": {"annotations": {key: value}}});
    let node_selector = "scheduler.alpha.kubernetes.io/node-selector";
    let isolation = r#"{"ingress": {"isolation": "DefaultDeny"}}"#;
    let cases = [
        (("ann", "services"), service.clone(), "cannot have externalIPs"),
        (("a", "services"), service.clone(), ""),
        (("ann", "pods"), pod.clone(), "volume v: a pod of a user's namespace"),
        (("a", "pods"), pod.clone(), ""),
        (("ann", "podtemplates"), json!({"template": pod}), ""),
        (("ann", "pods"), pod_on("kubelet"), "node kubelet runs a kubelet"),
        (("ann", "pods"), pod_on("agent"), ""),
        (("a", "pods"), pod_on("kubelet"), ""),
        (("", "namespaces"), annotated(node_selector, "a=b"), node_selector),
        (("", "namespaces"), annotated(node_selector, ""), ""),
        (
            ("", "namespaces"),
            annotated("net.beta.kubernetes.io/network-policy", isolation),
            "use a NetworkPolicy",
        ),
    ];
    for (place, object, expected) in cases {
        assert_refusal(&refusal_of(&chain, place, None, &object).await, expected, &object);
        assert_refusal(&refusal_of(&chain, place, Some(&object), &object).await, "", &object);
    }
    let plain = json!({"spec": {}});
    let adding = refusal_of(&chain, ("ann", "services"), Some(&plain), &service).await;
    assert_refusal(&adding, "cannot have externalIPs", &service);
    let removing = refusal_of(&chain, ("ann", "services"), Some(&service), &plain).await;
    assert_refusal(&removing, "", &plain);
}

#[tokio::test]
async fn a_service_account_limits_every_use_of_secrets() {
    let mut limited = service_account("limited");
    limited.2["metadata"]["annotations"] =
        json!({"kubernetes.io/enforce-mountable-secrets": "True"});
    limited.2["secrets"] = json!([{"name": "listed"}]);
    limited.2["imagePullSecrets"] = json!([{"name": "listed"}]);
    let chain =
        chain_with_objects(&[namespace("a", false), service_account("default"), limited]).await;

    for (account, secret, expected) in [
        ("limited", "listed", ""),
        ("limited", "other", r#""other" is not allowed because service account limited"#),
        ("default", "other", ""),
    ] {
        let reference = json!({"name": secret, "key": "k"});
        let variable = json!({"name": "V", "valueFrom": {"secretKeyRef": reference}});
        let with_variable = json!([{"name": "d", "env": [variable]}]);
        let with_env_from = json!([{"name": "d", "envFrom": [{"secretRef": {"name": secret}}]}]);
        let volume = |kind: &str, source: Value| json!([{"name": "v", kind: source}]);
        let uses = [
            ("volumes", volume("secret", json!({"secretName": secret}))),
            ("volumes", volume("projected", json!({"sources": [{"secret": {"name": secret}}]}))),
            (
                "volumes",
                volume("csi", json!({"driver": "d", "nodePublishSecretRef": {"name": secret}})),
            ),
            ("containers", with_variable.clone()),
            ("initContainers", with_env_from.clone()),
            ("imagePullSecrets", json!([{"name": secret}])),
        ];
        let mut plain = pod();
        plain["spec"]["serviceAccountName"] = json!(account);
        for (field, value) in uses {
            let mut pod = plain.clone();
            pod["spec"][field] = value;
            assert_refusal(&refusal_of(&chain, ("a", "pods"), None, &pod).await, expected, &pod);
            assert_refusal(&refusal_of(&chain, ("a", "pods"), Some(&pod), &pod).await, "", &pod);
        }
        for containers in [with_variable, with_env_from] {
            let mut pod = plain.clone();
            pod["spec"]["ephemeralContainers"] = containers;
            let place = ("a", "pods/ephemeralcontainers");
            assert_refusal(&refusal_of(&chain, place, Some(&plain), &pod).await, expected, &pod);
        }
    }

    // After the ServiceAccount was deleted, only a container without Secrets can be added.
    let mut orphan = pod();
    orphan["spec"]["serviceAccountName"] = json!("deleted");
    for (env_from, expected) in
        [(json!([]), ""), (json!([{"secretRef": {"name": "a"}}]), "not found")]
    {
        let mut pod = orphan.clone();
        pod["spec"]["ephemeralContainers"] = json!([{"name": "d", "envFrom": env_from}]);
        let place = ("a", "pods/ephemeralcontainers");
        assert_refusal(&refusal_of(&chain, place, Some(&orphan), &pod).await, expected, &pod);
    }
}

#[tokio::test]
async fn an_object_that_cannot_be_decoded_denies_the_request() {
    let metadata = json!({"namespace": "a", "name": "damaged"});
    let range = json!({"metadata": metadata, "spec": {"limits": "none"}});
    let metadata = json!({"name": "damaged"});
    let class = json!({"metadata": metadata, "globalDefault": "yes"});
    let webhooks = json!({"metadata": metadata, "webhooks": [{"rules": "all"}]});
    let binding = json!({"metadata": metadata, "spec": {"validationActions": "Deny"}});
    for damaged in [
        ("", "limitranges", range),
        ("scheduling.k8s.io", "priorityclasses", class),
        (configurations::GROUP, "mutatingwebhookconfigurations", webhooks.clone()),
        (configurations::GROUP, "validatingwebhookconfigurations", webhooks),
        (configurations::GROUP, "validatingadmissionpolicybindings", binding),
    ] {
        let objects = [namespace("a", false), service_account("default"), damaged.clone()];
        let chain = chain_with_objects(&objects).await;
        let refusal = refusal_of(&chain, ("a", "pods"), None, &pod()).await;
        assert_refusal(&refusal, "cannot decode", &damaged.2);
    }
}

#[tokio::test]
async fn a_namespace_in_the_phase_terminating_gets_no_new_objects() {
    let mut dying = namespace("a", false);
    dying.2["status"] = json!({"phase": "Terminating"});
    let chain = chain_with_objects(&[dying]).await;
    let refusal = refusal_of(&chain, ("a", "configmaps"), None, &json!({})).await;
    assert!(refusal.contains("is being terminated"), "{refusal}");
}

#[tokio::test]
async fn a_pod_inherits_from_its_account_and_the_default_priority_class() {
    let mut account = service_account("default");
    account.2["imagePullSecrets"] = json!([{"name": "inherited"}]);
    let class = json!({
        "metadata": {"name": "low"}, "globalDefault": true, "value": 7, "preemptionPolicy": "Never",
    });
    let class = ("scheduling.k8s.io", "priorityclasses", class);
    let chain = chain_with_objects(&[namespace("a", false), account, class]).await;
    let jane = UserInfo::new("jane", []);
    for (own, expected) in [(Value::Null, "inherited"), (json!([{"name": "own"}]), "own")] {
        let mut pod = pod();
        pod["spec"]["imagePullSecrets"] = own;
        let pod = admit(&chain, &jane, &create_pod_request("a"), None, pod).await.unwrap();
        assert_eq!(pod["spec"]["imagePullSecrets"], json!([{"name": expected}]));
        assert_eq!(pod["spec"]["priorityClassName"], "low");
        assert_eq!(pod["spec"]["priority"], 7);
        assert_eq!(pod["spec"]["preemptionPolicy"], "Never");
    }
}

#[tokio::test]
async fn a_limit_range_bounds_containers_and_claims() {
    let limits = json!([
        {"type": "Container", "max": {"cpu": "1"}, "default": {"cpu": "1"}},
        {"type": "PersistentVolumeClaim", "max": {"storage": "1Gi"}},
    ]);
    let range = json!({"metadata": {"namespace": "a", "name": "r"}, "spec": {"limits": limits}});
    let objects = [namespace("a", false), service_account("default"), ("", "limitranges", range)];
    let chain = chain_with_objects(&objects).await;

    let greedy = json!([{"name": "c", "resources": {"limits": {"cpu": "2"}}}]);
    let large = json!({"requests": {"storage": "2Gi"}});
    for (resource, spec, expected) in [
        ("pods", json!({"containers": [{"name": "c"}]}), ""),
        ("pods", json!({"containers": greedy}), "but limit is 2"),
        ("pods", json!({"initContainers": greedy}), "but limit is 2"),
        ("persistentvolumeclaims", json!({"resources": large}), "but request is 2Gi"),
    ] {
        let object = json!({"spec": spec});
        let refusal = refusal_of(&chain, ("a", resource), None, &object).await;
        assert_refusal(&refusal, expected, &object);
    }
}
