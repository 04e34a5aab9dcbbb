//! Tests which events the server writes to the audit log, including the events of rejected
//! requests.

use serde_json::{Value, json};
use skiff_apiserver::user::UserInfo;

use super::{JSON, MAPS, PODS, send_get, send_request};
use crate::common::{configmap, pod, start_with};

#[tokio::test]
async fn a_trace_reads_logs_as_its_user() {
    let dir = tempfile::tempdir().unwrap();
    let policy = dir.path().join("policy.yaml");
    let log = dir.path().join("audit.log");
    let rules = "rules: [{level: Metadata, resources: [{resources: [pods/log]}]}]";
    std::fs::write(&policy, format!("apiVersion: audit.k8s.io/v1\nkind: Policy\n{rules}")).unwrap();
    let server = start_with(|config| skiff_apiserver::Config {
        audit_policy_file: Some(policy),
        audit_log_path: Some(log.clone()),
        ..config
    })
    .await;
    let mut pod = pod("p");
    send_request(&server, "POST", PODS, JSON, pod.to_string().as_bytes()).await;
    let name = &pod["spec"]["containers"][0]["name"];
    pod["status"] = json!({"containerStatuses": [{"name": name, "state": {"running": {}}}]});
    send_request(&server, "PUT", &format!("{PODS}/p/status"), JSON, pod.to_string().as_bytes())
        .await;
    let ann = UserInfo::new("ann", ["system:masters"]);
    let path = "/skiff/trace?kind=Pod&namespace=default&name=p";
    server.send_as(ann, http::Method::GET, path, &[], "").await.expect(200);
    let text = std::fs::read_to_string(&log).unwrap();
    assert!(text.contains("pods/p/log") && text.contains(r#""username":"ann""#), "{text}");
}

#[tokio::test]
async fn events_follow_the_audit_policy() {
    let dir = tempfile::tempdir().unwrap();
    let policy = dir.path().join("policy.yaml");
    let log = dir.path().join("audit.log");
    std::fs::write(
        &policy,
        r#"
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
- {level: None, users: ["system:apiserver"]}
- {level: Metadata, resources: [{resources: [secrets]}]}
- {level: RequestResponse, omitManagedFields: true, resources: [{resources: [configmaps]}]}
- {level: Request, resources: [{resources: [pods]}]}
"#,
    )
    .unwrap();
    let server = start_with(|config| skiff_apiserver::Config {
        audit_policy_file: Some(policy),
        audit_log_path: Some(log.clone()),
        ..config
    })
    .await;
    let body = |object: Value| object.to_string().into_bytes();
    let secret = json!({"metadata": {"name": "s"}, "stringData": {"password": "hunter2"}});
    send_request(&server, "POST", "/api/v1/namespaces/default/secrets", JSON, &body(secret)).await;
    send_request(&server, "POST", MAPS, JSON, &body(configmap("m"))).await;
    send_request(&server, "POST", PODS, JSON, &body(pod("p"))).await;
    send_request(&server, "POST", PODS, JSON, &body(pod("p"))).await;
    server.send_as(UserInfo::new("jane", []), http::Method::GET, PODS, &[], "").await.expect(403);
    let impersonate_unaudited_user =
        [("impersonate-user", "system:apiserver"), ("impersonate-group", "system:masters")];
    server.send(http::Method::GET, PODS, &impersonate_unaudited_user, "").await.expect(200);
    send_get(&server, "/version").await;
    send_get(&server, &format!("{MAPS}?watch=1&timeoutSeconds=1")).await;
    let text = std::fs::read_to_string(&log).unwrap();
    assert!(!text.contains("hunter2"), "the policy excludes the data of Secrets");
    let events: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let summaries: Vec<String> = events
        .iter()
        .filter(|event| event["user"]["username"] != "system:apiserver")
        .map(|event| {
            let text = |value: &Value| value.as_str().unwrap_or("-").to_owned();
            format!(
                "{} {} {} {} {} {}",
                text(&event["level"]),
                text(&event["stage"]),
                text(&event["user"]["username"]),
                text(&event["verb"]),
                text(&event["objectRef"]["resource"]),
                event["responseStatus"]["code"]
            )
        })
        .collect();
    assert_eq!(
        summaries,
        [
            "Metadata ResponseComplete admin create secrets 201",
            "RequestResponse ResponseComplete admin create configmaps 201",
            "Request ResponseComplete admin create pods 201",
            "Request ResponseComplete admin create pods 409",
            "Request ResponseComplete jane list pods 403",
            "Request ResponseComplete admin list pods 200",
            "RequestResponse ResponseStarted admin watch configmaps 200",
            "RequestResponse ResponseComplete admin watch configmaps 200",
        ]
    );
    let first_event_for = |resource: &str| {
        events.iter().find(|event| event["objectRef"]["resource"] == resource).unwrap()
    };
    assert!(first_event_for("secrets")["requestObject"].is_null());
    let map = first_event_for("configmaps");
    assert_eq!(map["requestObject"]["data"]["k"], "v");
    assert_eq!(map["responseObject"]["metadata"]["name"], "m");
    assert!(map["responseObject"]["metadata"]["managedFields"].is_null());
    assert_eq!(map["sourceIPs"], json!(["127.0.0.1"]));
    assert_eq!(map["annotations"]["authorization.k8s.io/decision"], "allow");
    let pods = first_event_for("pods");
    assert!(pods["requestObject"].is_object() && pods["responseObject"].is_null());
    assert_eq!(
        pods["annotations"]["pod-security.kubernetes.io/enforce-policy"],
        "privileged:latest"
    );
    let refused = events.iter().find(|event| event["responseStatus"]["code"] == 409).unwrap();
    assert_eq!(refused["responseStatus"]["reason"], "AlreadyExists");
}
