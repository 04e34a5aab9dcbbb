//! Tests server-side apply and `managedFields` as a client sees them.

use crate::common::{Answer, Server, configmap, deployment, pod, start};
use http::Method;
use serde_json::{Value, json};
use skiff_apiserver::user::UserInfo;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const PODS: &str = "/api/v1/namespaces/default/pods";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const APPLY_PATCH: &str = "application/apply-patch+yaml";

/// Sends `config` as a server-side apply with the field manager `manager`. `uri` may already
/// contain a query string.
async fn apply(server: &Server, uri: &str, manager: &str, config: Value) -> Answer {
    let separator = if uri.contains('?') { '&' } else { '?' };
    let uri = format!("{uri}{separator}fieldManager={manager}");
    server.send(Method::PATCH, &uri, &[("content-type", APPLY_PATCH)], config.to_string()).await
}

/// Describes each entry of the object's `managedFields` as `MANAGER/SUBRESOURCE OPERATION`. The
/// result is sorted, because the order of the entries depends on their timestamps.
fn manager_summaries(object: &Value) -> Vec<String> {
    let list = object["metadata"]["managedFields"].as_array().cloned().unwrap_or_default();
    let entries = list.iter().map(|entry| {
        let text = |key: &str| entry[key].as_str().unwrap_or_default().to_owned();
        let subresource = text("subresource");
        let slash = if subresource.is_empty() { "" } else { "/" };
        format!("{}{slash}{subresource} {}", text("manager"), text("operation"))
    });
    let mut entries: Vec<String> = entries.collect();
    entries.sort();
    entries
}

/// Returns the fields that `manager` owns in `object`, in the `fieldsV1` format.
fn fields_owned_by(object: &Value, manager: &str) -> Value {
    let list = object["metadata"]["managedFields"].as_array().unwrap();
    list.iter().find(|entry| entry["manager"] == manager).unwrap()["fieldsV1"].clone()
}

#[tokio::test]
async fn every_write_records_its_manager() {
    let server = start().await;
    let headers_with_user_agent =
        |name: &'static str| [("content-type", "application/json"), ("user-agent", name)];
    let body = pod("p").to_string();
    let created_pod = server
        .send(Method::POST, PODS, &headers_with_user_agent("maker/v1 (linux)"), body)
        .await
        .expect(201);
    assert_eq!(manager_summaries(&created_pod), ["maker Update"]);
    let entry = &created_pod["metadata"]["managedFields"][0];
    assert_eq!(entry["apiVersion"], "v1");
    assert_eq!(entry["fieldsType"], "FieldsV1");
    // The server reads the clock separately for the two timestamps, so they may differ a little.
    let [written, created] = [&entry["time"], &created_pod["metadata"]["creationTimestamp"]]
        .map(|time| time.as_str().unwrap().parse::<jiff::Timestamp>().unwrap());
    assert!(written.as_second().abs_diff(created.as_second()) < 60, "{written} and {created}");
    // The client that wrote the pod also owns the default values. It owns neither the status nor
    // the fields that admission added.
    let fields = &entry["fieldsV1"];
    assert_eq!(fields["f:metadata"], json!({"f:labels": {".": {}, "f:app": {}}}));
    assert_eq!(fields["f:spec"]["f:restartPolicy"], json!({}));
    assert_eq!(fields["f:spec"].get("f:serviceAccountName"), None);
    assert_eq!(fields.get("f:status"), None);

    let uri = format!("{PODS}/p");
    let merge = "application/merge-patch+json";
    let label = json!({"metadata": {"labels": {"x": "y"}}}).to_string();
    let uri_with_manager = format!("{uri}?fieldManager=labeller");
    let headers = [("content-type", merge), ("user-agent", "curl/8")];
    let patched =
        server.send(Method::PATCH, &uri_with_manager, &headers, label.clone()).await.expect(200);
    assert_eq!(manager_summaries(&patched), ["labeller Update", "maker Update"]);
    assert_eq!(
        fields_owned_by(&patched, "labeller"),
        json!({"f:metadata": {"f:labels": {"f:x": {}}}})
    );
    let again = server.send(Method::PATCH, &uri_with_manager, &headers, label).await.expect(200);
    assert_eq!(again, patched, "a patch without changes is not written");

    let status = json!({"status": {"phase": "Running"}}).to_string();
    let headers = [("content-type", merge), ("user-agent", "kubelet")];
    let status = server.send(Method::PATCH, &format!("{uri}/status"), &headers, status).await;
    let status = status.expect(200);
    assert_eq!(
        manager_summaries(&status),
        ["kubelet/status Update", "labeller Update", "maker Update"]
    );
    assert_eq!(fields_owned_by(&status, "kubelet"), json!({"f:status": {"f:phase": {}}}));

    // If the body of a PUT has no `managedFields`, the server keeps the stored entries.
    let mut put = status.clone();
    put["metadata"]["labels"]["x"] = json!("z");
    put["metadata"].as_object_mut().unwrap().remove("managedFields");
    let put = server
        .send(Method::PUT, &uri, &headers_with_user_agent("editor"), put.to_string())
        .await
        .expect(200);
    assert_eq!(fields_owned_by(&put, "editor"), json!({"f:metadata": {"f:labels": {"f:x": {}}}}));
    assert!(!manager_summaries(&put).contains(&"labeller Update".to_owned()));
    assert_eq!(server.get(&uri).await.expect(200), put);

    // Binding a pod sets `spec.nodeName`, but records no field manager for it.
    let binding = json!({"metadata": {"name": "p"}, "target": {"kind": "Node", "name": "n"}});
    server.post(&format!("{uri}/binding"), binding).await.expect(201);
    let bound = server.get(&uri).await.expect(200);
    assert_eq!(bound["metadata"]["managedFields"], put["metadata"]["managedFields"]);
}

#[tokio::test]
async fn apply_creates_missing_objects() {
    let server = start().await;
    let uri = format!("{DEPLOYMENTS}/web");
    let config = deployment("web");
    let dry_run =
        apply(&server, &format!("{uri}?dryRun=All"), "me", config.clone()).await.expect(201);
    assert_eq!(manager_summaries(&dry_run), ["me Apply"]);
    server.get(&uri).await.expect(404);

    let created = apply(&server, &uri, "me", config.clone()).await.expect(201);
    assert_eq!(manager_summaries(&created), ["me Apply"]);
    // After a server-side apply, no field manager owns the default values.
    let expected = json!({"f:spec": {"f:replicas": {}, "f:selector": {}, "f:template": {
        "f:metadata": {"f:labels": {"f:app": {}}},
        "f:spec": {"f:containers": {"k:{\"name\":\"c\"}": {".": {}, "f:image": {}, "f:name": {}}}}}}});
    assert_eq!(fields_owned_by(&created, "me"), expected);
    assert_eq!(created["spec"]["revisionHistoryLimit"], 10);

    let again = apply(&server, &uri, "me", config.clone()).await.expect(200);
    assert_eq!(again, created, "applying the same configuration again should write nothing");
    let shared = apply(&server, &uri, "you", config).await.expect(200);
    assert_eq!(manager_summaries(&shared), ["me Apply", "you Apply"]);

    let with_resource_version = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m", "resourceVersion": "1"}});
    apply(&server, &format!("{MAPS}/m"), "me", with_resource_version).await.expect(409);
    apply(&server, &format!("{DEPLOYMENTS}/gone/status"), "me", deployment("gone"))
        .await
        .expect(404);
}

#[tokio::test]
async fn apply_needs_the_create_permission_for_new_objects() {
    let server = start().await;
    let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
    let rule = json!({"apiGroups": [""], "resources": ["configmaps"], "verbs": ["patch"]});
    let role = json!({"metadata": {"name": "patcher"}, "rules": [rule]});
    server.post(&format!("{rbac}/roles"), role).await.expect(201);
    let binding = json!({"metadata": {"name": "patcher"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "patcher"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "jo"}]});
    server.post(&format!("{rbac}/rolebindings"), binding).await.expect(201);
    let uri = format!("{MAPS}/m?fieldManager=jo");
    let send = async || {
        let jo = UserInfo::new("jo", ["system:authenticated"]);
        let body = configmap("m").to_string();
        server.send_as(jo, Method::PATCH, &uri, &[("content-type", APPLY_PATCH)], body).await
    };
    let refused = send().await.expect(403);
    assert!(refused["message"].as_str().unwrap().contains("cannot create resource"), "{refused}");
    server.post(MAPS, configmap("m")).await.expect(201);
    send().await.expect(200);
}

#[tokio::test]
async fn fields_of_other_managers_conflict() {
    let server = start().await;
    let uri = format!("{MAPS}/m");
    let config = |data: Value| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m"}, "data": data});
    apply(&server, &uri, "one", config(json!({"a": "1", "b": "1"}))).await.expect(201);
    let edit = json!({"data": {"c": "1"}}).to_string();
    let headers = [("content-type", "application/merge-patch+json"), ("user-agent", "edit/1")];
    server.send(Method::PATCH, &uri, &headers, edit).await.expect(200);

    let status = apply(&server, &uri, "two", config(json!({"a": "2"}))).await.expect(409);
    assert_eq!(status["reason"], "Conflict");
    assert_eq!(status["message"], "Apply failed with 1 conflict: conflict with \"one\": .data.a");
    let cause = json!({"reason": "FieldManagerConflict", "message": "conflict with \"one\"", "field": ".data.a"});
    assert_eq!(status["details"]["causes"], json!([cause]));

    let all = config(json!({"a": "2", "b": "2", "c": "2"}));
    let status = apply(&server, &uri, "two", all.clone()).await.expect(409);
    assert_eq!(
        status["message"],
        "Apply failed with 3 conflicts: conflicts with \"edit\" using v1:\n- .data.c\nconflicts with \"one\":\n- .data.a\n- .data.b"
    );
    let forced = apply(&server, &format!("{uri}?force=true"), "two", all).await.expect(200);
    assert_eq!(forced["data"], json!({"a": "2", "b": "2", "c": "2"}));
    assert_eq!(manager_summaries(&forced), ["two Apply"]);
    // A field is kept as long as at least one field manager owns it. When the last manager omits
    // the field from its configuration, the field is removed.
    let reduced = apply(&server, &uri, "two", config(json!({"a": "2"}))).await.expect(200);
    assert_eq!(reduced["data"], json!({"a": "2"}));
}

#[tokio::test]
async fn what_is_applied_and_dropped_gets_its_default_back() {
    let server = start().await;
    let uri = format!("{DEPLOYMENTS}/web");
    let mut config = deployment("web");
    config["spec"]["strategy"] = json!({"type": "Recreate"});
    config["spec"]["template"]["spec"]["containers"][0]["ports"] =
        json!([{"containerPort": 80}, {"containerPort": 80, "protocol": "UDP"}]);
    apply(&server, &uri, "me", config).await.expect(201);
    let mut config = deployment("web");
    config["spec"].as_object_mut().unwrap().remove("replicas");
    config["spec"]["template"]["spec"]["containers"][0]["ports"] =
        json!([{"containerPort": 80, "protocol": "UDP"}]);
    let reduced = apply(&server, &uri, "me", config).await.expect(200);
    assert_eq!(reduced["spec"]["replicas"], 1);
    assert_eq!(reduced["spec"]["strategy"]["type"], "RollingUpdate");
    let ports = &reduced["spec"]["template"]["spec"]["containers"][0]["ports"];
    assert_eq!(*ports, json!([{"containerPort": 80, "protocol": "UDP"}]));
    assert_eq!(reduced["metadata"]["generation"], 2);
}

#[tokio::test]
async fn configurations_that_make_no_sense_are_refused() {
    let server = start().await;
    server.post(MAPS, configmap("m")).await.expect(201);
    server.post(DEPLOYMENTS, deployment("d")).await.expect(201);
    let configmap_uri = format!("{MAPS}/m");
    let deployment_uri = format!("{DEPLOYMENTS}/d");
    let long_manager_uri = format!("{configmap_uri}?fieldManager={}", "x".repeat(129));
    let changed_configmap = |change: fn(&mut Value)| {
        let mut config = configmap("m");
        change(&mut config);
        config
    };
    let mut unknown_field = deployment("d");
    unknown_field["spec"]["replicass"] = json!(1);
    let mut duplicate_container = deployment("d");
    duplicate_container["spec"]["template"]["spec"]["containers"] =
        json!([{"name": "c"}, {"name": "c"}]);
    let mut wrong_type = deployment("d");
    wrong_type["spec"]["replicas"] = json!("1");
    let mut negative_replicas = deployment("d");
    negative_replicas["spec"]["replicas"] = json!(-1);
    #[rustfmt::skip]
    let cases: Vec<(&str, Value, u16, &str)> = vec![
        (&configmap_uri, configmap("m"), 422, "PatchOptions.meta.k8s.io \"\" is invalid: fieldManager: Required value: is required for apply patch"),
        (&long_manager_uri, configmap("m"), 422, "fieldManager: Too long: may not be more than 128 bytes"),
        ("a%01b", configmap("m"), 422, "fieldManager: Invalid value: \"a\\u0001b\": should only contain printable characters"),
        ("x", changed_configmap(|c| c["metadata"]["managedFields"] = json!([])), 400, "metadata.managedFields must be nil"),
        ("x", changed_configmap(|c| c["kind"] = json!("Secret")), 400, "invalid object type: /v1, Kind=Secret"),
        ("x", changed_configmap(|c| c["apiVersion"] = json!("v2")), 400, "invalid object type: /v2, Kind=ConfigMap"),
        ("x", json!({"data": {}}), 400, "invalid object type: /, Kind="),
        ("x", json!("text"), 400, "error decoding YAML: the configuration is not an object"),
        ("x", changed_configmap(|c| c["metadata"]["name"] = json!("n")), 400, "the name of the object (n) does not match the name on the URL (m)"),
        ("x", changed_configmap(|c| c["metadata"]["namespace"] = json!("n")), 400, "the namespace of the provided object does not match the namespace sent on the request"),
        ("x", changed_configmap(|c| c["metadata"]["resourceVersion"] = json!("1")), 409, "the object has been modified"),
        ("x", changed_configmap(|c| c["metadata"]["uid"] = json!("1")), 409, "Precondition failed: UID in precondition: 1"),
        ("d", unknown_field, 500, "failed to create typed patch object (default/d; apps/v1, Kind=Deployment): .spec.replicass: field not declared in schema"),
        ("d", duplicate_container, 500, "failed to create typed patch object (default/d; apps/v1, Kind=Deployment): .spec.template.spec.containers: duplicate entries for key [name=\"c\"]"),
        ("d", wrong_type, 500, ".spec.replicas: expected numeric (int or float), got"),
        ("d", negative_replicas, 422, "Deployment.apps \"d\" is invalid: spec.replicas: Invalid value: -1"),
    ];
    let before = (
        server.get(&configmap_uri).await.expect(200),
        server.get(&deployment_uri).await.expect(200),
    );
    for (manager, config, code, message) in cases {
        let uri = match manager {
            "d" => format!("{deployment_uri}?fieldManager=x&force=true"),
            uri if uri.starts_with('/') => uri.to_owned(),
            name => format!("{configmap_uri}?fieldManager={name}&force=true"),
        };
        let answer = server
            .send(Method::PATCH, &uri, &[("content-type", APPLY_PATCH)], config.to_string())
            .await;
        let status = answer.expect(code);
        let actual_message = status["message"].as_str().unwrap();
        assert!(actual_message.contains(message), "{actual_message}");
    }
    assert_eq!(
        before,
        (
            server.get(&configmap_uri).await.expect(200),
            server.get(&deployment_uri).await.expect(200)
        )
    );

    let force =
        server.patch(&format!("{configmap_uri}?force=true"), "merge-patch", json!({})).await;
    let status = force.expect(422);
    assert_eq!(
        status["message"],
        "PatchOptions.meta.k8s.io \"\" is invalid: force: Forbidden: may not be specified for \
         non-apply patch"
    );
    let status = server.post(&format!("{MAPS}?fieldManager=%01"), configmap("n")).await.expect(422);
    assert!(status["message"].as_str().unwrap().starts_with("CreateOptions.meta.k8s.io \"\""));
    let duplicate_field = r#"{"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"m"},"data":{"a":"1","a":"2"}}"#;
    let strict = format!("{configmap_uri}?fieldManager=x&fieldValidation=Strict");
    let answer = server
        .send(Method::PATCH, &strict, &[("content-type", APPLY_PATCH)], duplicate_field)
        .await;
    let status = answer.expect(400);
    assert_eq!(status["message"], "error strict decoding YAML: duplicate field \"data.a\"");
    let warned = server
        .send(
            Method::PATCH,
            &format!("{configmap_uri}?fieldManager=x"),
            &[("content-type", APPLY_PATCH)],
            duplicate_field,
        )
        .await;
    assert_eq!(warned.warnings(), [r#"299 - "duplicate field \"data.a\"""#]);
}

#[tokio::test]
async fn conflict_messages_have_a_maximum_length() {
    let server = start().await;
    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let definition = json!({"metadata": {"name": "revisions.a.example"}, "spec": {
        "group": "a.example", "scope": "Cluster", "names": {"kind": "Revision", "plural": "revisions"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}]}});
    server
        .post("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
        .await
        .expect(201);
    let uri = "/apis/a.example/v1/revisions/r";
    // One very long field name is the parent of very many fields, so the path of every conflicting
    // field contains that name.
    let revision = |value: &str| {
        let fields: serde_json::Map<String, Value> =
            (0..20_000).map(|index| (index.to_string(), json!(value))).collect();
        json!({"apiVersion": "a.example/v1", "kind": "Revision", "metadata": {"name": "r"},
            "data": {"x".repeat(200_000): fields}})
    };
    apply(&server, uri, "one", revision("1")).await.expect(201);
    let status = apply(&server, uri, "two", revision("2")).await.expect(409);
    let message = status["message"].as_str().unwrap();
    assert!(
        message.starts_with("Apply failed with 20000 conflicts: conflicts with \"one\":\n- .data.")
    );
    assert!(message.len() < 1_000_000, "{}", message.len());
}

#[tokio::test]
async fn yaml_limits_apply_to_configurations() {
    let server = start().await;
    let uri = format!("{MAPS}/m?fieldManager=x");
    let send = async |body: String| {
        server.send(Method::PATCH, &uri, &[("content-type", APPLY_PATCH)], body).await
    };
    let deep = format!("{}{}", "[".repeat(5000), "]".repeat(5000));
    assert_eq!(send(deep).await.code, 400);
    assert_eq!(send("a: &a [x]\nb: [*a, *c]".into()).await.code, 400);
    let yaml = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: m}\ndata: {a: b}\n";
    assert_eq!(send(yaml.into()).await.expect(201)["data"]["a"], "b");
    let flow = "{apiVersion: v1, kind: ConfigMap, metadata: {name: m}, data: {a: c}}";
    assert_eq!(send(flow.into()).await.expect(200)["data"]["a"], "c");
}

#[tokio::test]
async fn subresources_have_managers_of_their_own() {
    let server = start().await;
    let uri = format!("{DEPLOYMENTS}/web");
    apply(&server, &uri, "me", deployment("web")).await.expect(201);
    // An apply to the `status` subresource changes only the status. An apply to the object itself
    // does not change the status.
    let mut config = deployment("web");
    config["spec"]["replicas"] = json!(9);
    config["status"] = json!({"replicas": 3, "conditions": [{"type": "Ready", "status": "True"}]});
    let status = apply(&server, &format!("{uri}/status"), "me", config.clone()).await.expect(200);
    assert_eq!(
        (&status["spec"]["replicas"], &status["status"]["replicas"]),
        (&json!(2), &json!(3))
    );
    assert_eq!(manager_summaries(&status), ["me Apply", "me/status Apply"]);
    let more = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
        "status": {"conditions": [{"type": "Other", "status": "True"}]}});
    let more = apply(&server, &format!("{uri}/status"), "you", more).await.expect(200);
    let conditions = more["status"]["conditions"].as_array().unwrap();
    let types: Vec<_> = conditions.iter().map(|condition| &condition["type"]).collect();
    assert_eq!(types, ["Ready", "Other"]);
    config["spec"]["replicas"] = json!(2);
    config["status"] = json!({"replicas": 7});
    let main = apply(&server, &uri, "me", config).await.expect(200);
    assert_eq!(main, more);

    // A Scale has one writable field, `spec.replicas`. The field manager that writes it owns
    // `spec.replicas` of the Deployment.
    let scale_uri = format!("{uri}/scale");
    let put = json!({"metadata": {"name": "web"}, "spec": {"replicas": 5}});
    let headers = [("content-type", "application/json"), ("user-agent", "scaler")];
    let updated_scale =
        server.send(Method::PUT, &scale_uri, &headers, put.to_string()).await.expect(200);
    assert_eq!(manager_summaries(&updated_scale), ["scaler/scale Update"]);
    assert_eq!(fields_owned_by(&updated_scale, "scaler"), json!({"f:spec": {"f:replicas": {}}}));
    assert_eq!(updated_scale["metadata"]["managedFields"][0]["apiVersion"], "autoscaling/v1");
    let object = server.get(&uri).await.expect(200);
    assert_eq!(fields_owned_by(&object, "scaler"), json!({"f:spec": {"f:replicas": {}}}));
    assert_eq!(fields_owned_by(&object, "me")["f:spec"].get("f:replicas"), None);

    let config = json!({"apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": {"name": "web"}, "spec": {"replicas": 6}});
    let refused = apply(&server, &scale_uri, "hpa", config.clone()).await.expect(409);
    assert_eq!(
        refused["message"],
        "Apply failed with 1 conflict: conflict with \"scaler\" with subresource \"scale\" using \
         apps/v1: .spec.replicas"
    );
    let forced =
        apply(&server, &format!("{scale_uri}?force=true"), "hpa", config).await.expect(200);
    assert_eq!(forced["spec"]["replicas"], 6);
    assert_eq!(manager_summaries(&forced), ["hpa/scale Apply"]);
    let refused = apply(&server, &uri, "me", deployment("web")).await.expect(409);
    assert!(
        refused["message"]
            .as_str()
            .unwrap()
            .contains("\"hpa\" with subresource \"scale\": .spec.replicas")
    );
}

#[tokio::test]
async fn managed_fields_can_be_replaced_and_cleared() {
    let server = start().await;
    let uri = format!("{MAPS}/m");
    let created = server.post(MAPS, configmap("m")).await.expect(201);
    // Rewrite `managedFields` as kubectl does when it migrates from client-side to server-side
    // apply.
    let mut entries = created["metadata"]["managedFields"].clone();
    entries[0]["operation"] = json!("Apply");
    entries[0]["manager"] = json!("kubectl");
    let resource_version = &created["metadata"]["resourceVersion"];
    let operations = json!([
        {"op": "replace", "path": "/metadata/managedFields", "value": entries},
        {"op": "replace", "path": "/metadata/resourceVersion", "value": resource_version},
    ]);
    let migrated = server.patch(&uri, "json-patch", operations).await.expect(200);
    assert_eq!(manager_summaries(&migrated), ["kubectl Apply"]);
    assert_eq!(migrated["metadata"]["managedFields"], entries);

    // The server ignores invalid entries in `managedFields`.
    let garbled = json!({"metadata": {"managedFields": [{"manager": "x", "operation": "Guess"}]}});
    assert_eq!(server.patch(&uri, "merge-patch", garbled).await.expect(200), migrated);
    let number = json!({"metadata": {"managedFields": 5}});
    assert!((400..500).contains(&server.patch(&uri, "merge-patch", number).await.code));

    let cleared = json!({"metadata": {"managedFields": [{}]}});
    let cleared = server.patch(&uri, "merge-patch", cleared).await.expect(200);
    assert_eq!(cleared["metadata"].get("managedFields"), None);
    // After `managedFields` was cleared, the server records no field managers until the next
    // server-side apply.
    let data = json!({"data": {"k": "w"}});
    let untracked = server.patch(&uri, "merge-patch", data).await.expect(200);
    assert_eq!(untracked["metadata"].get("managedFields"), None);
    let refused = apply(&server, &uri, "me", configmap("m")).await.expect(409);
    assert_eq!(
        refused["message"],
        "Apply failed with 1 conflict: conflict with \"before-first-apply\" using v1: .data.k"
    );
}

#[tokio::test]
async fn kubectl_migrates_from_client_side_apply() {
    let server = start().await;
    let uri = format!("{MAPS}/m");
    let mut object = configmap("m");
    let applied = object.to_string();
    object["metadata"]["annotations"] =
        json!({"kubectl.kubernetes.io/last-applied-configuration": applied});
    let client_side_apply_uri = format!("{MAPS}?fieldManager=kubectl-client-side-apply");
    server.post(&client_side_apply_uri, object).await.expect(201);
    let mut config = configmap("m");
    config["data"]["k"] = json!("new");
    apply(&server, &uri, "other", config.clone()).await.expect(409);
    let migrated = apply(&server, &uri, "kubectl", config.clone()).await.expect(200);
    assert_eq!(migrated["data"]["k"], "new");
    let annotation =
        &migrated["metadata"]["annotations"]["kubectl.kubernetes.io/last-applied-configuration"];
    let last_applied: Value = serde_json::from_str(annotation.as_str().unwrap()).unwrap();
    assert_eq!(last_applied["data"], config["data"]);
    assert_eq!(manager_summaries(&migrated), ["kubectl Apply", "kubectl-client-side-apply Update"]);
}

#[tokio::test]
async fn api_versions_of_a_kind_share_managers() {
    let server = start().await;
    let beta = "/apis/networking.k8s.io/v1beta1/namespaces/default/ingresses/i";
    let v1 = "/apis/networking.k8s.io/v1/namespaces/default/ingresses/i";
    let config = json!({"apiVersion": "networking.k8s.io/v1beta1", "kind": "Ingress", "metadata": {"name": "i"},
        "spec": {"backend": {"serviceName": "s", "servicePort": 80}}});
    let created = apply(&server, beta, "me", config.clone()).await.expect(201);
    assert_eq!(created["spec"]["backend"], json!({"serviceName": "s", "servicePort": 80}));
    let stored = server.get(v1).await.expect(200);
    assert_eq!(stored["metadata"]["managedFields"][0]["apiVersion"], "networking.k8s.io/v1");
    assert!(fields_owned_by(&stored, "me")["f:spec"].get("f:defaultBackend").is_some());
    let other = json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": "i"},
        "spec": {"defaultBackend": {"service": {"name": "t"}}}});
    let refused = apply(&server, v1, "you", other).await.expect(409);
    assert!(
        refused["message"]
            .as_str()
            .unwrap()
            .contains("conflict with \"me\": .spec.defaultBackend.service.name"),
        "{refused}"
    );
    let wrong_version = apply(&server, v1, "me", config).await.expect(400);
    assert_eq!(
        wrong_version["message"],
        "invalid object type: networking.k8s.io/v1beta1, Kind=Ingress"
    );
}

#[tokio::test]
async fn fields_are_recorded_in_the_version_that_was_written() {
    let server = start().await;
    let old_version_uri = DEPLOYMENTS.replace("apps/v1", "extensions/v1beta1") + "/d";
    let new_version_uri = format!("{DEPLOYMENTS}/d");
    let recorded_version = |object: &Value, manager: &str| {
        let list = object["metadata"]["managedFields"].as_array().unwrap().clone();
        let entries: Vec<Value> =
            list.into_iter().filter(|entry| entry["manager"] == manager).collect();
        assert_eq!(entries.len(), 1, "{entries:?}");
        entries[0]["apiVersion"].as_str().unwrap().to_owned()
    };
    let config = |version: &str, replicas: u32| {
        let mut config = deployment("d");
        config["apiVersion"] = json!(version);
        config["spec"]["replicas"] = json!(replicas);
        config
    };
    let created =
        apply(&server, &old_version_uri, "me", config("extensions/v1beta1", 1)).await.expect(201);
    assert_eq!(recorded_version(&created, "me"), "extensions/v1beta1");
    let again =
        apply(&server, &old_version_uri, "me", config("extensions/v1beta1", 1)).await.expect(200);
    assert_eq!(again, created, "applying the same configuration again should write nothing");

    let paused =
        server.patch(&new_version_uri, "merge-patch", json!({"spec": {"paused": true}})).await;
    paused.expect(200);
    let old_patch = json!({"spec": {"minReadySeconds": 3}});
    let uri = format!("{old_version_uri}?fieldManager=patcher");
    let patched = server.patch(&uri, "merge-patch", old_patch).await.expect(200);
    assert_eq!(recorded_version(&patched, "patcher"), "extensions/v1beta1");
    let mut wanted = config("apps/v1", 1);
    wanted["spec"]["minReadySeconds"] = json!(4);
    let refused = apply(&server, &new_version_uri, "you", wanted).await.expect(409);
    let message = refused["message"].as_str().unwrap();
    let conflict = "conflict with \"patcher\" using extensions/v1beta1: .spec.minReadySeconds";
    assert!(message.contains(conflict), "{message}");

    // A client that uses server-side apply remains the same field manager, whichever API version it
    // uses.
    let moved = apply(&server, &new_version_uri, "me", config("apps/v1", 2)).await.expect(200);
    assert_eq!(recorded_version(&moved, "me"), "apps/v1");
    assert_eq!(moved["spec"]["replicas"], 2);
    let back =
        apply(&server, &old_version_uri, "me", config("extensions/v1beta1", 3)).await.expect(200);
    assert_eq!(recorded_version(&back, "me"), "extensions/v1beta1");
    assert_eq!(back["spec"]["replicas"], 3);
}

#[tokio::test]
async fn lists_watches_and_partial_objects_have_managed_fields() {
    let server = start().await;
    let mut events = server.watch(&format!("{MAPS}?watch=true&resourceVersion=0")).await;
    let created = apply(&server, &format!("{MAPS}/m"), "me", configmap("m")).await.expect(201);
    loop {
        let event = events.next().await.unwrap();
        if event["object"]["metadata"]["name"] == "m" {
            assert_eq!(event["object"], created);
            break;
        }
    }
    let list = server.get(MAPS).await.expect(200);
    assert!(list["items"].as_array().unwrap().contains(&created));
    let accept = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1";
    let partial = server.get_as(&format!("{MAPS}/m"), accept).await.expect(200);
    assert_eq!(manager_summaries(&partial), ["me Apply"]);
    let accept = "application/json;as=Table;g=meta.k8s.io;v=v1";
    let table = server.get_as(MAPS, accept).await.expect(200);
    let rows = table["rows"].as_array().unwrap();
    assert!(rows.iter().any(|row| manager_summaries(&row["object"]) == ["me Apply"]));
}
