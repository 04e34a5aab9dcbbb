//! Tests read requests: lists, watches, content negotiation, and non-resource paths such as
//! `/healthz`.

use crate::common::{configmap, deployment, drain, pod, start, start_on, start_with};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use http::Method;
use serde_json::{Value, json};
use skiff_apiserver::user::UserInfo;
use skiff_store::{Store, StoreConfig};
use skiff_test_needs::scaled;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const PODS: &str = "/api/v1/namespaces/default/pods";

const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";

#[tokio::test]
async fn pages_of_a_list_have_one_state() {
    let server = start().await;
    for n in 0..5 {
        server.post(MAPS, configmap(&format!("m{n}"))).await.expect(201);
    }
    let first = server.get(&format!("{MAPS}?limit=2")).await.expect(200);
    assert_eq!(first["items"].as_array().unwrap().len(), 2);
    assert_eq!(first["metadata"]["remainingItemCount"], 3);
    let revision = first["metadata"]["resourceVersion"].clone();

    // The later pages of the list do not show changes that were made after the first page.
    server.delete(&format!("{MAPS}/m4"), Value::Null).await.expect(200);
    server.post(MAPS, configmap("m9")).await.expect(201);
    let mut names = Vec::new();
    let mut token = first["metadata"]["continue"].as_str().unwrap().to_owned();
    loop {
        let page = server.get(&format!("{MAPS}?limit=2&continue={token}")).await.expect(200);
        assert_eq!(page["metadata"]["resourceVersion"], revision);
        for item in page["items"].as_array().unwrap() {
            names.push(item["metadata"]["name"].as_str().unwrap().to_owned());
        }
        match page["metadata"]["continue"].as_str() {
            Some(next) => next.clone_into(&mut token),
            None => break,
        }
    }
    assert_eq!(names, ["m2", "m3", "m4"]);
    server
        .get(&format!(
            "{MAPS}?continue={token}&resourceVersion=0&resourceVersionMatch=NotOlderThan"
        ))
        .await
        .expect(422);
    let forged = server.get(&format!("{MAPS}?continue=Zm9yZ2Vk")).await.expect(400);
    assert!(forged["message"].as_str().unwrap().starts_with("continue key is not valid"));
}

#[tokio::test]
async fn lists_are_as_new_as_asked_for() {
    let server = start().await;
    let old_version =
        server.post(MAPS, configmap("a")).await.expect(201)["metadata"]["resourceVersion"]
            .as_str()
            .unwrap()
            .to_owned();
    server.post(MAPS, configmap("b")).await.expect(201);
    let count = |list: Value| list["items"].as_array().unwrap().len();
    let exact = server
        .get(&format!("{MAPS}?resourceVersion={old_version}&resourceVersionMatch=Exact"))
        .await
        .expect(200);
    assert_eq!(
        (count(exact.clone()), exact["metadata"]["resourceVersion"].clone()),
        (1, json!(old_version))
    );
    let newer = server
        .get(&format!("{MAPS}?resourceVersion={old_version}&resourceVersionMatch=NotOlderThan"))
        .await
        .expect(200);
    assert_eq!(count(newer), 2);
    assert_eq!(count(server.get(&format!("{MAPS}?resourceVersion=0")).await.expect(200)), 2);
    let future = server.get(&format!("{MAPS}?resourceVersion=99999999")).await.expect(504);
    assert_eq!(future["details"]["causes"][0]["reason"], "ResourceVersionTooLarge");
    server.get(&format!("{MAPS}?resourceVersionMatch=Exact")).await.expect(422);
    server.get(&format!("{MAPS}?resourceVersion=x")).await.expect(400);
}

#[tokio::test]
async fn selectors_choose() {
    let server = start().await;
    for name in ["a", "b", "c"] {
        server.post(PODS, pod(name)).await.expect(201);
    }
    let names = async |query: &str| {
        let list = server.get(&format!("{PODS}?{query}")).await.expect(200);
        list["items"]
            .as_array()
            .unwrap()
            .iter()
            .map(|item| item["metadata"]["name"].as_str().unwrap().to_owned())
            .collect::<Vec<_>>()
    };
    assert_eq!(names("labelSelector=app%3Da").await, ["a"]);
    assert_eq!(names("labelSelector=app%20in%20(a,c)").await, ["a", "c"]);
    assert_eq!(names("labelSelector=app!%3Da").await, ["b", "c"]);
    assert_eq!(names("fieldSelector=metadata.name%3Db").await, ["b"]);
    assert_eq!(names("fieldSelector=spec.nodeName%3D").await, ["a", "b", "c"]);
    assert_eq!(names("fieldSelector=status.phase%3DRunning").await, [""; 0]);
    server.get(&format!("{PODS}?fieldSelector=spec.nope%3Dx")).await.expect(400);
    server.get(&format!("{PODS}?labelSelector=%3D%3D")).await.expect(400);
}

#[tokio::test]
async fn watches_send_every_change_once_and_in_order() {
    let server = start().await;
    server.post(MAPS, configmap("a")).await.expect(201);
    let list = server.get(MAPS).await.expect(200);
    let revision = list["metadata"]["resourceVersion"].as_str().unwrap();
    let mut events = server.watch(&format!("{MAPS}?watch=1&resourceVersion={revision}")).await;
    server.post(MAPS, configmap("b")).await.expect(201);
    server
        .patch(&format!("{MAPS}/a"), "merge-patch", json!({"data": {"x": "y"}}))
        .await
        .expect(200);
    server.delete(&format!("{MAPS}/b"), Value::Null).await.expect(200);
    assert_eq!(events.brief().await, "ADDED b");
    assert_eq!(events.brief().await, "MODIFIED a");
    let deleted = events.next().await.unwrap();
    assert_eq!(
        (&deleted["type"], &deleted["object"]["data"]["k"]),
        (&json!("DELETED"), &json!("v"))
    );
    // The object in a `DELETED` event has the revision of the deletion as its `resourceVersion`.
    assert_eq!(
        deleted["object"]["metadata"]["resourceVersion"],
        server.store.revision().to_string()
    );
}

#[tokio::test]
async fn watches_begin_with_existing_objects() {
    let server = start().await;
    for name in ["a", "b"] {
        server.post(MAPS, configmap(name)).await.expect(201);
    }
    for query in ["watch=true", "watch=true&resourceVersion=0"] {
        let mut events = server.watch(&format!("{MAPS}?{query}")).await;
        assert_eq!(events.brief().await, "ADDED a");
        assert_eq!(events.brief().await, "ADDED b");
    }
    let mut old_path = server.watch("/api/v1/watch/namespaces/default/configmaps/b").await;
    assert_eq!(old_path.brief().await, "ADDED b");

    let streaming_list_query =
        "watch=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";
    let mut events = server.watch(&format!("{MAPS}?{streaming_list_query}")).await;
    assert_eq!(events.brief().await, "ADDED a");
    assert_eq!(events.brief().await, "ADDED b");
    let end = events.next().await.unwrap();
    assert_eq!(end["type"], "BOOKMARK");
    assert_eq!(end["object"]["metadata"]["annotations"]["k8s.io/initial-events-end"], "true");
    server.get(&format!("{MAPS}?watch=1&sendInitialEvents=true")).await.expect(422);

    let revision = end["object"]["metadata"]["resourceVersion"].as_str().unwrap();
    server.post(MAPS, configmap("c")).await.expect(201);
    let since = format!("watch=1&resourceVersionMatch=NotOlderThan&resourceVersion={revision}");
    for (initial, first) in [(true, "ADDED a"), (false, "ADDED c")] {
        let mut events = server.watch(&format!("{MAPS}?{since}&sendInitialEvents={initial}")).await;
        assert_eq!(events.brief().await, first);
    }
}

#[tokio::test]
async fn watches_add_and_delete_by_selector() {
    let server = start().await;
    let label = |value: &str| json!({"metadata": {"labels": {"on": value}}});
    server.post(MAPS, configmap("x")).await.expect(201);
    let revision = server.store.revision();
    let mut events = server
        .watch(&format!("{MAPS}?watch=1&labelSelector=on%3Dyes&resourceVersion={revision}"))
        .await;
    let uri = format!("{MAPS}/x");
    for value in ["yes", "no", "maybe", "yes"] {
        server.patch(&uri, "merge-patch", label(value)).await.expect(200);
    }
    server.delete(&uri, Value::Null).await.expect(200);
    for expected in ["ADDED x", "DELETED x", "ADDED x", "DELETED x"] {
        assert_eq!(events.brief().await, expected);
    }
}

#[tokio::test]
async fn watches_end_after_their_time_out_with_a_bookmark() {
    let server = start().await;
    let revision = server.store.revision();
    let uri = format!(
        "{MAPS}?watch=1&timeoutSeconds=1&allowWatchBookmarks=true&resourceVersion={revision}"
    );
    let events = server.watch(&uri).await;
    // Creating a Namespace advances the store's revision, but causes no event in this watch of
    // ConfigMaps.
    server.post("/api/v1/namespaces", json!({"metadata": {"name": "n"}})).await.expect(201);
    let all = drain(events).await;
    assert_eq!(all.len(), 1);
    assert_eq!(all[0]["type"], "BOOKMARK");
    assert_eq!(
        all[0]["object"]["metadata"]["resourceVersion"],
        server.store.revision().to_string()
    );
}

#[tokio::test]
async fn watches_from_a_future_revision_fail_in_the_stream() {
    let server = start().await;
    let all = drain(server.watch(&format!("{MAPS}?watch=1&resourceVersion=99999999")).await).await;
    assert_eq!(
        (all.len(), &all[0]["type"], &all[0]["object"]["code"]),
        (1, &json!("ERROR"), &json!(504))
    );
}

#[tokio::test]
async fn watches_that_lag_behind_the_history_expire_in_the_stream() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = StoreConfig::new(dir.path(), [7; 32]);
    config.history_bytes = 64 << 10;
    let server = start_on(Store::open(config).await.unwrap(), |config| config).await;
    let created = server.post(MAPS, configmap("a")).await.expect(201);
    let start_version = created["metadata"]["resourceVersion"].as_str().unwrap();
    let mut events = server.watch(&format!("{MAPS}?watch=1&resourceVersion={start_version}")).await;
    let change = |text: String| json!({"data": {"k": text}});
    let configmap_uri = format!("{MAPS}/a");
    server.patch(&configmap_uri, "merge-patch", change("first".into())).await.expect(200);
    assert_eq!(events.brief().await, "MODIFIED a", "the watch should deliver events at first");

    // While the client reads nothing, write many more changes than fit into the store's history.
    for n in 0..64 {
        let text = format!("{n}{}", "x".repeat(8 << 10));
        server.patch(&configmap_uri, "merge-patch", change(text)).await.expect(200);
    }
    let last = drain(events).await.pop().unwrap();
    let status = &last["object"];
    assert_eq!((&last["type"], &status["kind"]), (&json!("ERROR"), &json!("Status")));
    assert_eq!((&status["code"], &status["reason"]), (&json!(410), &json!("Expired")));
}

#[tokio::test]
async fn selectors_cannot_widen_a_request_for_one_name() {
    let server = start().await;
    for name in ["a", "b"] {
        server.post(MAPS, configmap(name)).await.expect(201);
    }
    // If a query parameter is repeated, both the authorization and the response use only its first
    // value.
    let two_selectors = "fieldSelector=metadata.name%3Da&fieldSelector=metadata.name%3Db";
    let list = server.get(&format!("{MAPS}?{two_selectors}")).await.expect(200);
    assert_eq!(list["items"].as_array().unwrap().len(), 1);
    assert_eq!(list["items"][0]["metadata"]["name"], "a");
    // If a list selects one name, its continue token must not reveal the name of another object.
    let paged = "fieldSelector=metadata.name%3Da&limit=1";
    let list = server.get(&format!("{MAPS}?{paged}")).await.expect(200);
    assert_eq!(list["metadata"]["continue"], Value::Null);
    let list = server.get(&format!("/api/v1/configmaps?{paged}")).await.expect(200);
    let token = BASE64_URL_SAFE_NO_PAD.decode(list["metadata"]["continue"].as_str().unwrap());
    assert_eq!(serde_json::from_slice::<Value>(&token.unwrap()).unwrap()["start"], "default/a\0");
    let watch_uri = "/api/v1/watch/namespaces/default/configmaps/a";
    let other_name_query = "fieldSelector=metadata.name%3Db&timeoutSeconds=1";
    assert!(drain(server.watch(&format!("{watch_uri}?{other_name_query}")).await).await.is_empty());
}

#[tokio::test]
async fn tables_and_partial_metadata_are_served() {
    let server = start().await;
    server.post("/apis/apps/v1/namespaces/default/deployments", deployment("d")).await.expect(201);
    let uri = "/apis/apps/v1/namespaces/default/deployments";
    let table = server.get_as(uri, TABLE).await.expect(200);
    assert_eq!((&table["kind"], &table["apiVersion"]), (&json!("Table"), &json!("meta.k8s.io/v1")));
    assert_eq!(table["columnDefinitions"][0]["name"], "Name");
    assert_eq!(table["rows"][0]["cells"][0], "d");
    assert_eq!(table["rows"][0]["object"]["kind"], "PartialObjectMetadata");
    let whole = server.get_as(&format!("{uri}?includeObject=Object"), TABLE).await.expect(200);
    assert_eq!(whole["rows"][0]["object"]["kind"], "Deployment");
    let single_table = server.get_as(&format!("{uri}/d"), TABLE).await.expect(200);
    assert_eq!(single_table["rows"].as_array().unwrap().len(), 1);

    let partial = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";
    let list = server.get_as(uri, partial).await.expect(200);
    assert_eq!(list["kind"], "PartialObjectMetadataList");
    assert_eq!(list["items"][0].get("spec"), None);

    let mut events = server.watch_as(&format!("{uri}?watch=1"), TABLE).await;
    let added = events.next().await.unwrap();
    assert_eq!(added["object"]["kind"], "Table");
    assert_eq!(added["object"]["columnDefinitions"][0]["name"], "Name");

    assert_eq!(server.get_as(uri, "text/html").await.expect(406)["reason"], "NotAcceptable");
    let yaml = server.get_as(&format!("{uri}/d"), "application/yaml").await;
    assert!(yaml.body.as_str().unwrap().contains("kind: Deployment"));
    let pretty = server
        .send(Method::GET, &format!("{uri}/d?pretty=true"), &[], axum::body::Body::empty())
        .await;
    assert_eq!(pretty.code, 200);
}

#[tokio::test]
async fn large_lists_are_compressed_on_request() {
    let server = start().await;
    let mut big = configmap("big");
    big["data"]["k"] = json!("x".repeat(200_000));
    server.post(MAPS, big).await.expect(201);
    let gzip = server
        .send(Method::GET, MAPS, &[("accept-encoding", "gzip")], axum::body::Body::empty())
        .await;
    assert_eq!(gzip.headers["content-encoding"], "gzip");
    assert!(server.get(MAPS).await.headers.get("content-encoding").is_none());
}

#[tokio::test]
async fn non_resource_pages_are_served() {
    let server = start().await;
    assert_eq!(server.get("/healthz").await.body, "ok");
    assert_eq!(server.get("/livez").await.body, "ok");
    let verbose = server.get("/readyz?verbose").await;
    assert!(verbose.body.as_str().unwrap().contains("[+]bootstrap ok"), "{}", verbose.body);
    assert_eq!(server.get("/version").await.expect(200)["minor"], "35");
    assert!(
        server.get("/metrics").await.body.as_str().unwrap().contains("apiserver_request_total")
    );
    let openapi = server.get("/openapi/v3").await.expect(200);
    assert!(openapi["paths"]["apis/apps/v1"]["serverRelativeURL"].is_string());
    server.get("/openapi/v3/apis/apps/v1").await.expect(200);
    assert!(server.get("/").await.expect(200)["paths"].as_array().unwrap().len() > 20);
    server.get("/nope").await.expect(404);
    let head = server
        .send(Method::HEAD, "/api/v1/namespaces/default", &[], axum::body::Body::empty())
        .await;
    assert_eq!((head.code, head.body), (200, json!("")));
}

/// Binds the user `name` to the ClusterRole `cluster-admin`. The user is not in the group
/// `system:masters`, so the limits on requests in flight apply to it.
async fn create_limited_admin(server: &crate::common::Server, name: &str) -> UserInfo {
    let binding = json!({
        "metadata": {"name": format!("test-{name}")},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": name}],
    });
    let bindings = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
    server.post(bindings, binding).await.expect(201);
    UserInfo::new(name, [])
}

#[tokio::test]
async fn requests_without_a_complete_body_are_not_in_flight() {
    let server = start_with(|config| skiff_apiserver::Config { max_writing: 4, ..config }).await;
    let worker = create_limited_admin(&server, "worker").await;
    let never = futures::stream::pending::<Result<axum::body::Bytes, std::convert::Infallible>>;
    let mut stalled_requests: futures::stream::FuturesUnordered<_> = (0..20)
        .map(|_| {
            let body = axum::body::Body::from_stream(never());
            server.send_as(worker.clone(), Method::POST, MAPS, &[], body)
        })
        .collect();
    assert!(futures::poll!(futures::StreamExt::next(&mut stalled_requests)).is_pending());
    let body = crate::common::configmap("others").to_string();
    server.send_as(worker, Method::POST, MAPS, &[], body).await.expect(201);
}

#[tokio::test]
async fn excess_requests_get_429_except_from_administrators() {
    let server = start_with(|config| skiff_apiserver::Config { max_writing: 1, ..config }).await;
    let limited_user = create_limited_admin(&server, "one").await;
    let scheduler = create_limited_admin(&server, "system:kube-scheduler").await;
    server.post("/api/v1/namespaces", json!({"metadata": {"name": "new"}})).await.expect(201);
    let write = |user: &UserInfo| {
        server.send_as(user.clone(), Method::DELETE, MAPS, &[], axum::body::Body::empty())
    };
    let write_until_throttled = async || loop {
        let answer = write(&limited_user).await;
        if answer.code == 429 {
            // While this user's writes get 429, the server still accepts reads, and writes by the
            // scheduler and by administrators.
            write(&scheduler).await.expect(200);
            let read = server.send_as(
                limited_user.clone(),
                Method::GET,
                MAPS,
                &[],
                axum::body::Body::empty(),
            );
            read.await.expect(200);
            server.post(MAPS, crate::common::configmap("by-admin")).await.expect(201);
            return answer;
        }
        tokio::task::yield_now().await;
    };
    // This request stays in flight for a second. A pod in a new namespace waits that long for its
    // ServiceAccount, and no controller creates the ServiceAccount in this test.
    let slow_write = || {
        let body = crate::common::pod("slow").to_string();
        server.send_as(limited_user.clone(), Method::POST, "/api/v1/namespaces/new/pods", &[], body)
    };
    let answer = async {
        loop {
            tokio::select! {
                answer = write_until_throttled() => return answer,
                _ = slow_write() => {}
            }
            let _ = server.delete(&format!("{MAPS}/by-admin"), Value::Null).await;
        }
    };
    let answer = tokio::time::timeout(scaled(crate::common::DEADLINE), answer).await.unwrap();
    assert_eq!(answer.headers["retry-after"], "1");
    assert_eq!(answer.body["reason"], "TooManyRequests");
    assert_eq!(answer.body["details"]["retryAfterSeconds"], 1);
}

#[tokio::test]
async fn limited_lists_at_a_revision_are_exact() {
    let server = start().await;
    server.post(MAPS, crate::common::configmap("a")).await.expect(201);
    let list = server.get(MAPS).await.expect(200);
    let version = list["metadata"]["resourceVersion"].as_str().unwrap();
    server.post(MAPS, crate::common::configmap("b")).await.expect(201);
    for (query, count) in [("limit=5", 1), ("", 2)] {
        let list =
            server.get(&format!("{MAPS}?resourceVersion={version}&{query}")).await.expect(200);
        assert_eq!(list["items"].as_array().unwrap().len(), count, "{query}");
    }
}

#[tokio::test]
async fn component_statuses_show_a_leader() {
    let server = start().await;
    let list = server.get("/api/v1/componentstatuses").await;
    assert_eq!(list.warnings(), ["299 - \"v1 ComponentStatus is deprecated in v1.19+\""]);
    let list = list.expect(200);
    let names: Vec<&Value> =
        list["items"].as_array().unwrap().iter().map(|item| &item["metadata"]["name"]).collect();
    assert_eq!(names, ["controller-manager", "etcd-0", "scheduler"]);
    let scheduler = server.get("/api/v1/componentstatuses/scheduler").await.expect(200);
    assert_eq!(scheduler["conditions"][0]["status"], "True");
    server.get("/api/v1/componentstatuses/none").await.expect(404);
}

#[tokio::test]
async fn a_bound_pod_is_added_to_the_watch_of_its_node() {
    let server = start().await;
    let mut events =
        server.watch(&format!("{PODS}?watch=1&fieldSelector=spec.nodeName%3Dn1")).await;
    for (name, node) in [("other", "n10"), ("own", "n1")] {
        server.post(PODS, pod(name)).await.expect(201);
        // The label `nodeName: n1` looks like the selected field, but it must not match the field
        // selector.
        let metadata = json!({"name": name, "labels": {"nodeName": "n1"}});
        let binding = json!({"metadata": metadata, "target": {"name": node}});
        server.post(&format!("{PODS}/{name}/binding"), binding).await.expect(201);
    }
    let listed = server.get(&format!("{PODS}?fieldSelector=spec.nodeName%3Dn1")).await.expect(200);
    assert_eq!(listed["items"].as_array().unwrap().len(), 1);
    server.delete(&format!("{PODS}/own"), json!({"gracePeriodSeconds": 0})).await.expect(200);
    let event = events.next().await.unwrap();
    assert_eq!([&event["type"], &event["object"]["spec"]["nodeName"]], ["ADDED", "n1"]);
    while events.next().await.unwrap()["type"] != "DELETED" {}
}

#[tokio::test]
async fn a_read_shows_all_concurrent_patches() {
    let server = start().await;
    server.post(MAPS, json!({"metadata": {"name": "a"}})).await.expect(201);
    let uri = format!("{MAPS}/a");
    let patch =
        |key: usize| server.patch(&uri, "merge-patch", json!({"data": {key.to_string(): "x"}}));
    for answer in futures::future::join_all((0..40).map(patch)).await {
        answer.expect(200);
    }
    assert_eq!(server.get(&uri).await.expect(200)["data"].as_object().unwrap().len(), 40);
}
