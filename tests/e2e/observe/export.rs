//! Tests the export of OpenTelemetry spans, and the request IDs in JSON logs.

use std::collections::BTreeMap;
use std::net::TcpListener;

use nix::sched::{CloneFlags, setns};
use serde_json::Value;
use skiff_tests::{Namespace, client_of, eventually, scaled};

use super::{COLLECTOR, LAB, LIMIT, PASSWORD, WEB_MANIFESTS, fake_server};

#[test]
fn steps_reach_a_collector_as_one_trace() {
    let lab = LAB.get();
    let master = lab.machines().into_iter().find(|machine| machine["role"] == "master").unwrap();
    let listen = move || {
        let network = std::fs::File::open(format!("/proc/{}/ns/net", master["pid"])).unwrap();
        setns(network, CloneFlags::CLONE_NEWNET).unwrap();
        TcpListener::bind(COLLECTOR).unwrap()
    };
    let requests_rx = fake_server(std::thread::spawn(listen).join().unwrap(), "200 OK");
    let namespace = Namespace::new(&lab, "exported");
    namespace.kubectl_with("create -f -", WEB_MANIFESTS).ok();

    let stages = ["Controller", "Scheduler", "Image", "Container", "Probe", "Endpoint", "Rule"];
    let mut spans = BTreeMap::new();
    while !stages.iter().all(|stage| spans.values().any(|span: &Value| span["name"] == *stage)) {
        let (line, body) = requests_rx.recv_timeout(scaled(LIMIT)).unwrap();
        assert_eq!(line, "POST /v1/traces HTTP/1.1");
        assert!(!String::from_utf8_lossy(&body).contains(PASSWORD));
        let body: Value = serde_json::from_slice(&body).unwrap();
        let sent = body["resourceSpans"][0]["scopeSpans"][0]["spans"].as_array().unwrap();
        for span in
            sent.iter().filter(|span| span["attributes"][0]["value"]["stringValue"] == "exported")
        {
            assert_eq!(spans.insert(span["spanId"].to_string(), span.clone()), None, "sent twice");
        }
    }
    for span in spans.values().filter(|span| span["name"] != "Request") {
        let parent = &spans[&span["parentSpanId"].to_string()];
        assert_eq!(
            (&parent["traceId"], parent["name"].as_str()),
            (&span["traceId"], Some("Request"))
        );
    }
}

#[test]
fn a_request_has_one_id_in_the_response_and_both_logs() {
    let lab = LAB.get();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let server = lab.kubectl(&["config", "view", "-o", "jsonpath={..server}"]).ok();
    for given in [None, Some("my-request")] {
        let mut request = kube::core::Request::new("/api/v1/nodes")
            .get_subresource("proxy/pods", "node-1")
            .unwrap();
        if let Some(id) = given {
            request.headers_mut().insert("audit-id", id.parse().unwrap());
        }
        let response = runtime.block_on(async {
            client_of(&lab.kubeconfig(), &server).await.send(request.map(Into::into)).await.unwrap()
        });
        let id = response.headers()["audit-id"].to_str().unwrap();
        assert!(given.is_none_or(|given| given == id));
        for machine in ["master-1", "node-1"] {
            let line = eventually(machine, LIMIT, || {
                let log =
                    std::fs::read_to_string(lab.path().join(format!("{machine}.log"))).unwrap();
                let mut lines =
                    log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
                lines.find(|line| line["request_id"] == id).ok_or(format!("no line with {id}"))
            });
            assert!(
                line["code"] == 200 && line["level"] == "debug" && line["time"].is_string(),
                "{line}"
            );
        }
    }
}
