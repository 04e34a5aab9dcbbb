//! Tests API calls and watches against a fake server that sends scripted responses.

use std::sync::{Arc, Mutex};

use futures::StreamExt;
use http::{Method, Response, StatusCode};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::client::Body;
use kube::runtime::watcher::{Config, DefaultBackoff, Event};
use kube::{Client, Error};
use serde_json::{Value, json};

use super::*;

type RequestLog = Arc<Mutex<Vec<(Method, String, Value)>>>;

/// Returns a client of a fake server, and the log of the requests that the server receives. The
/// server sends these responses in order. After the last response, it no longer responds.
fn scripted_server(responses: Vec<(StatusCode, Vec<Value>)>) -> (Client, RequestLog) {
    let log = RequestLog::default();
    let responses = Arc::new(Mutex::new(responses.into_iter()));
    let requests = Arc::clone(&log);
    let service = tower::service_fn(move |request: http::Request<Body>| {
        let responses = Arc::clone(&responses);
        let requests = Arc::clone(&requests);
        async move {
            let (head, body) = request.into_parts();
            let body = body.collect_bytes().await.unwrap();
            let body = serde_json::from_slice(&body).unwrap_or_default();
            requests.lock().unwrap().push((head.method, head.uri.to_string(), body));
            let response = responses.lock().unwrap().next();
            let Some((code, lines)) = response else { return std::future::pending().await };
            let lines: Vec<String> = lines.iter().map(Value::to_string).collect();
            let body = Body::from(lines.join("\n").into_bytes());
            Ok::<_, Error>(Response::builder().status(code).body(body).unwrap())
        }
    });
    (Client::new(service, "default"), log)
}

fn config_map_json(name: &str, color: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": name, "namespace": "a", "resourceVersion": "7",
            "managedFields": [{"manager": "somebody", "operation": "Update"}]},
        "data": {"color": color},
    })
}

fn color_of_config_map(map: &ConfigMap) -> &str {
    assert_eq!(map.metadata.managed_fields, None, "nobody reads them");
    &map.data.as_ref().unwrap()["color"]
}

#[tokio::test]
async fn calls_carry_typed_objects() {
    let ok_response = |value: Value| (StatusCode::OK, vec![value]);
    let (client, log) = scripted_server(vec![
        ok_response(config_map_json("m", "red")),
        ok_response(json!({
            "kind": "ConfigMapList",
            "items": [config_map_json("m", "red"), config_map_json("n", "blue")],
        })),
        ok_response(config_map_json("m", "green")),
        ok_response(config_map_json("m", "grey")),
        ok_response(json!({"kind": "Status", "status": "Success"})),
    ]);
    let api: Api<ConfigMap> = Api::namespaced(client, "a");
    let mut object = api.get("m").await.unwrap();
    assert_eq!(color_of_config_map(&object), "red");
    let listed = api.list(&ListParams::default().labels("x=y")).await.unwrap();
    assert_eq!(listed.iter().map(color_of_config_map).collect::<Vec<_>>(), ["red", "blue"]);
    object.data.as_mut().unwrap().insert("color".into(), "green".into());
    let written = api.replace("m", &PostParams::default(), &object).await.unwrap();
    assert_eq!(color_of_config_map(&written), "green");
    let patch = Patch::Merge(json!({"data": {"color": "grey"}}));
    let patched = api.patch("m", &PatchParams::default(), &patch).await.unwrap();
    assert_eq!(color_of_config_map(&patched), "grey");
    api.delete("m", &DeleteParams::default()).await.unwrap();

    let requests = log.lock().unwrap();
    let lines: Vec<_> = requests.iter().map(|(method, uri, _)| format!("{method} {uri}")).collect();
    let path = "/api/v1/namespaces/a/configmaps";
    assert_eq!(
        lines,
        [
            format!("GET {path}/m"),
            format!("GET {path}?&labelSelector=x%3Dy"),
            format!("PUT {path}/m?"),
            format!("PATCH {path}/m?"),
            format!("DELETE {path}/m?"),
        ]
    );
    assert_eq!(requests[2].2["data"]["color"], "green");
    assert_eq!(requests[3].2, json!({"data": {"color": "grey"}}));
}

#[tokio::test]
async fn refusals_and_malformed_responses_are_errors() {
    let refusal = |code: StatusCode, reason: &str| {
        let status = json!({
            "kind": "Status", "apiVersion": "v1", "status": "Failure", "message": "no",
            "reason": reason, "code": code.as_u16(),
        });
        (code, vec![status])
    };
    let (client, _) = scripted_server(vec![
        refusal(StatusCode::NOT_FOUND, "NotFound"),
        refusal(StatusCode::FORBIDDEN, "Forbidden"),
        refusal(StatusCode::CONFLICT, "AlreadyExists"),
        (StatusCode::OK, vec![json!({"metadata": {"name": 5}})]),
    ]);
    let api: Api<ConfigMap> = Api::namespaced(client, "a");
    assert!(api.get_opt("m").await.unwrap().is_none());
    let refused = api.get_opt("m").await.unwrap_err();
    assert!(matches!(refused, Error::Api(status) if status.code == 403));
    let object = ConfigMap::default();
    let refused = api.create(&PostParams::default(), &object).await.unwrap_err();
    assert!(matches!(refused, Error::Api(status) if status.code == 409));
    assert!(matches!(api.get("m").await.unwrap_err(), Error::SerdeError(_)));
}

#[tokio::test]
async fn a_watch_yields_typed_events_and_skips_malformed_objects() {
    let mut broken = config_map_json("broken", "red");
    broken["data"] = json!(5);
    let list = json!({
        "kind": "ConfigMapList", "apiVersion": "v1", "metadata": {"resourceVersion": "7"},
        "items": [config_map_json("m", "red"), broken],
    });
    let change = |kind: &str, object: Value| json!({"type": kind, "object": object});
    let (client, log) = scripted_server(vec![
        (StatusCode::OK, vec![list]),
        (
            StatusCode::OK,
            vec![
                change("MODIFIED", broken),
                change("MODIFIED", config_map_json("m", "blue")),
                change("DELETED", config_map_json("m", "blue")),
            ],
        ),
    ]);
    let mut events =
        watch(Api::<ConfigMap>::all(client), Config::default(), DefaultBackoff::default());
    let mut seen = Vec::new();
    for _ in 0..5 {
        seen.push(match events.next().await.unwrap().unwrap() {
            Event::Init => "init".to_owned(),
            Event::InitApply(map) => format!("listed {}", color_of_config_map(&map)),
            Event::InitDone => "done".to_owned(),
            Event::Apply(map) => format!("changed {}", color_of_config_map(&map)),
            Event::Delete(map) => format!("deleted {}", color_of_config_map(&map)),
        });
    }
    assert_eq!(seen, ["init", "listed red", "done", "changed blue", "deleted blue"]);
    assert!(log.lock().unwrap()[0].1.starts_with("/api/v1/configmaps?"));
}

#[tokio::test(start_paused = true)]
async fn a_watch_lists_again_only_if_its_revision_is_useless() {
    let cases = [
        (504, "ResourceVersionTooLarge", true),
        (410, "", true),
        (404, "", true),
        (500, "", true),
        (504, "NoQuorum", false),
    ];
    for (code, cause, lists_again) in cases {
        let list = json!({"metadata": {"resourceVersion": "7"}, "items": []});
        let status = json!({
            "kind": "Status", "apiVersion": "v1", "status": "Failure", "message": "no",
            "reason": "", "code": code, "details": {"causes": [{"reason": cause}]},
        });
        let as_event = (StatusCode::OK, vec![json!({"type": "ERROR", "object": status})]);
        let as_response = (StatusCode::from_u16(code).unwrap(), vec![status]);
        for failure in [as_event, as_response] {
            let (client, log) =
                scripted_server(vec![(StatusCode::OK, vec![list.clone()]), failure]);
            let config = Config::default().any_semantic();
            let events = watch(Api::<ConfigMap>::all(client), config, DefaultBackoff::default());
            let minute = std::time::Duration::from_secs(60);
            tokio::time::timeout(minute, events.count()).await.unwrap_err();
            let third = log.lock().unwrap()[2].1.clone();
            assert_eq!(!third.contains("watch=true"), lists_again, "{code} {cause}: {third}");
            assert!(!third.contains("resourceVersion=0"), "may be stale: {third}");
        }
    }
}

#[tokio::test]
async fn a_flood_of_events_is_cut_and_hides_no_other_reason() {
    let (client, log) = scripted_server(vec![(StatusCode::OK, vec![json!({})]); 101]);
    let options = RecorderOptions { is_rate_limited: true, ..RecorderOptions::default() };
    let (recorder, write) = Recorder::new(client, options);
    for (number, reason) in std::iter::repeat_n("Created", 100).chain(["Failed"]).enumerate() {
        recorder.record("test", &Default::default(), Severity::Normal, reason, number.to_string());
    }
    drop(recorder);
    write.await;
    let written = log.lock().unwrap();
    assert_eq!((written.len(), &written[25].2["reason"]), (26, &json!("Failed")));
}
