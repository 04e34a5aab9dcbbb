//! Tests the telemetry. The tests call the observers as the mesh proxy does, and read the results
//! as users do.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use http::Request;
use serde_json::{Value, json};
use skiff_api::mesh;
use skiff_api::mesh::MASTER;
use skiff_client::Change;
use skiff_diagnosis::mesh::summary::Summary;
use skiff_diagnosis::mesh::tap::Filter;
use skiff_gateway_dataplane::server::{Options, Peer, Proxy};
use skiff_gateway_dataplane::table::{Address, MeshIdentity};
use skiff_gateway_dataplane::telemetry::observer::{Flow, Notes, Outcome};
use skiff_mesh_identity::directory::{Directory, Workload};
use skiff_test_needs::scaled;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::telemetry::series::{MAX_SERIES, RETENTION, SeriesTable};
use crate::telemetry::sighting::{ClientAndServer, TrafficOutcome};
use crate::telemetry::{Side, Telemetry, ports, prometheus, redact, tap};

const WEB: [u8; 4] = [10, 244, 0, 1];
const DB: [u8; 4] = [10, 244, 0, 2];
const SECOND: Duration = Duration::from_secs(1);

fn telemetry_with_shop_pods() -> Arc<Telemetry> {
    let directory = Directory::default();
    directory.apply(Change::Listed([].into()));
    for (name, ip) in [("web", WEB), ("db", DB)] {
        directory.apply(Change::Put(json!({
            "metadata": {"namespace": "shop", "name": name},
            "spec": {"serviceAccountName": name},
            "status": {
                "podIPs": [{"ip": std::net::IpAddr::from(ip)}],
                "conditions": [{"type": mesh::CONDITION, "status": "True"}],
            },
        })));
    }
    Telemetry::new(directory)
}

/// Simulates a call from the pod `web` to the pod `db`, and reports it to the observers of both
/// pods. Returns the headers that arrive at `db`.
fn simulate_call(
    telemetry: &Arc<Telemetry>,
    request: http::request::Builder,
    (status, grpc_status): (u16, Option<u8>),
) -> http::HeaderMap {
    let (mut head, ()) = request.body(()).unwrap().into_parts();
    let mut peer = Peer::new(WEB.into());
    let endpoint = Address::Ip((DB, 80).into());
    peer.identity = Some(mesh::spiffe_id("shop", "web").into());
    for (pod, side) in [("web", Side::Source), ("db", Side::Destination)] {
        let observer = telemetry.observer("shop", pod, side);
        let memo = observer.begin(&mut head);
        let response_headers = Some(head.headers.clone().into());
        let notes = Notes { memo, grpc_status, response_headers, latency: None };
        let outcome = Outcome { status: status.try_into().unwrap(), notes, ..Outcome::default() };
        observer.request(Flow { peer: &peer, route: None, endpoint: Some(&endpoint) }, outcome);
    }
    head.headers
}

fn summarize_last_30_seconds(series: &SeriesTable, now: Instant) -> Summary {
    Summary::of(&series.recent_traffic_statistics("", 30 * SECOND, now), "")
}

fn record_successful_request(series: &SeriesTable, namespace: &str, owner: usize, now: Instant) {
    let pod =
        Workload { namespace: namespace.into(), owner: owner.to_string(), ..Workload::default() };
    let flow = Flow { peer: &Peer::new(WEB.into()), route: None, endpoint: None };
    let key = ClientAndServer::for_inbound_traffic(&pod, None, flow).key;
    series.record_request(&key, (200, None), TrafficOutcome::Success, SECOND, now);
}

#[test]
fn server_errors_of_http_and_grpc_are_failures() {
    let telemetry = telemetry_with_shop_pods();
    for status in [(404, None), (200, Some(5)), (503, None), (200, Some(14))] {
        simulate_call(&telemetry, Request::get("/"), status);
    }
    let edges = summarize_last_30_seconds(&telemetry.series, Instant::now() + SECOND).edges;
    assert_eq!((edges.len(), edges[0].totals.requests, edges[0].success_rate), (1, 4, Some(0.5)));
    let page = prometheus::render_metrics(&telemetry.series, 0);
    assert_eq!(page.matches(r#"security="mTLS",code="200",grpc_status="14"} 1"#).count(), 2);
}

#[test]
fn a_certificate_overrules_the_address() {
    for (identity, expected) in [
        (None, "pod/web plain"),
        (Some(("shop", "web")), "pod/web mTLS"),
        (Some(("shop", "cart")), "serviceaccount/cart mTLS"),
        (Some(("kube-system", "skiff-gateway")), "daemonset/skiff-gateway mTLS"),
    ] {
        let telemetry = telemetry_with_shop_pods();
        let mut peer = Peer::new(WEB.into());
        peer.identity = identity.map(|(space, account)| mesh::spiffe_id(space, account).into());
        let flow = Flow { peer: &peer, route: None, endpoint: None };
        let open = telemetry.observer("shop", "db", Side::Destination).stream(flow, None);
        open.sent.store(7, Relaxed);
        let edge = summarize_last_30_seconds(&telemetry.series, Instant::now() + 2 * RETENTION)
            .edges
            .remove(0);
        assert_eq!(format!("{} {}", edge.source.unwrap(), edge.security.as_str()), expected);
        assert_eq!((edge.totals.open_connections, edge.totals.sent_bytes), (1, 7));
    }
}

#[test]
fn only_plain_connections_that_pass_make_a_workload_mixed() {
    let telemetry = telemetry_with_shop_pods();
    let peer = Peer::new(WEB.into());
    simulate_call(&telemetry, Request::get("/"), (200, None));
    for (refusal, expected) in [(Some("strict"), "mTLS"), (None, "mixed")] {
        let flow = Flow { peer: &peer, route: None, endpoint: None };
        telemetry.observer("shop", "db", Side::Destination).stream(flow, refusal);
        let row = summarize_last_30_seconds(&telemetry.series, Instant::now() + SECOND)
            .workloads
            .remove(0);
        assert_eq!((row.security.as_str(), row.refusals), (expected, 1));
    }
}

#[test]
fn a_rate_is_right_from_the_start_and_fades() {
    let series = SeriesTable::default();
    let start = Instant::now();
    let rate = |elapsed| {
        summarize_last_30_seconds(&series, start + elapsed)
            .edges
            .pop()
            .map(|edge| edge.requests_per_second)
    };
    for second in 0..100 {
        (0..3).for_each(|_| record_successful_request(&series, "shop", 0, start + second * SECOND));
        assert_eq!(rate((second + 1) * SECOND), Some(3.0), "{second}");
    }
    assert_eq!([115 * SECOND, 130 * SECOND, 2 * RETENTION].map(rate), [Some(1.5), Some(0.0), None]);
}

#[test]
fn rates_of_nodes_add_up_although_their_slots_differ() {
    let nodes = [SeriesTable::default(), SeriesTable::default()];
    let start = Instant::now();
    for (node, first) in nodes.iter().zip([0, 4]) {
        (first..100)
            .for_each(|second| record_successful_request(node, "shop", 0, start + second * SECOND));
    }
    for window in [10, 60] {
        let series = nodes.iter().flat_map(|node| {
            node.recent_traffic_statistics("", window * SECOND, start + 100 * SECOND)
        });
        assert_eq!(Summary::of(&Vec::from_iter(series), "").edges[0].requests_per_second, 2.0);
    }
}

/// A series must not appear twice on the metrics page, because Prometheus drops a sample whose
/// labels it has already read.
#[test]
fn a_new_account_repeats_no_series_of_plain_traffic() {
    let series = SeriesTable::default();
    for account in ["old", "new"] {
        let pod = Workload { account: account.into(), ..Workload::default() };
        let flow = Flow { peer: &Peer::new(WEB.into()), route: None, endpoint: None };
        series.record_connection(
            &ClientAndServer::for_inbound_traffic(&pod, None, flow).key,
            true,
            Instant::now(),
        );
    }
    assert_eq!(prometheus::render_metrics(&series, 0).matches("refusals_total{").count(), 1);
}

#[test]
fn reasons_quote_neither_requests_nor_keys() {
    for (reason, expected) in [
        ("a/b excludes the client's address", "a/b excludes the client's address"),
        ("invalid type: string \"SECRET\", expected u8", "invalid type: string ***"),
        ("invalid type: integer `1234`", "invalid type: integer ***"),
        ("unknown entity 'SECRET' at 1:4", "unknown entity ***"),
        ("no keys from https://me:SECRET@idp/k?key=SECRET: 404", "no keys from idp/k?key=*** 404"),
    ] {
        assert_eq!(redact::error_text(reason), expected);
    }
}

#[test]
fn a_namespace_with_too_many_series_leaves_room_for_others() {
    let series = SeriesTable::default();
    let now = Instant::now();
    (0..MAX_SERIES).for_each(|owner| record_successful_request(&series, "a", owner, now));
    record_successful_request(&series, "b", 0, now);
    let rows = summarize_last_30_seconds(&series, now).workloads.split_off(MAX_SERIES / 2);
    let rows = Vec::from_iter(rows.iter().map(|row| (&*row.destination.name, row.totals.requests)));
    assert_eq!(rows, [("other", MAX_SERIES as u64 / 2), ("0", 1)]);
}

#[tokio::test]
async fn a_tap_hides_credentials_and_counts_what_it_leaves_out() {
    let telemetry = telemetry_with_shop_pods();
    let tap = telemetry.taps.open(Filter::new(&|_| String::new()));
    for _ in 0..=tap::MAX_BATCH_EVENTS / 2 {
        let request = Request::get("http://me:SECRET@db/a;id=SECRET/b?key=SECRET&SECRET==&SECRET");
        let names = ["authorization", "cookie", "set-cookie", "location", "referer", "x-own"];
        let request = names.iter().fold(request, |request, name| request.header(*name, "SECRET"));
        simulate_call(&telemetry, request.header("user-agent", "curl"), (200, None));
    }
    let lines = tap.next_batch().await.unwrap();
    assert!(!lines.contains("SECRET"), "{lines}");
    for part in ["/a;***/b?key=***&***&***", "cookie: ***", "user-agent: curl", "\"2 events"] {
        assert!(lines.contains(part), "{part}");
    }
    drop(tap);
    assert!(!telemetry.taps.any_covers_namespace("shop"));
}

#[tokio::test]
async fn spans_of_both_ends_form_a_chain() {
    let telemetry = telemetry_with_shop_pods();
    let (listener, address) = listen_on_free_port().await;
    for (percent, is_traced) in [("0", false), ("NaN", false), ("101", false), ("1e-30", true)] {
        let url = format!("http://{address}");
        telemetry.spans.configure(&json!({"otlp-endpoint": url, "trace-sample-percent": percent}));
        assert_eq!(
            simulate_call(&telemetry, Request::get("/"), (200, None)).len(),
            usize::from(is_traced)
        );
    }
    let request = Request::get("/").header("traceparent", format!("00-{:032}-{:016}-01", 1, 2));
    let arrived = simulate_call(&telemetry, request, (500, None));
    tokio::spawn(async move { telemetry.spans.export_spans_forever().await });

    let mut stream = listener.accept().await.unwrap().0;
    let mut read = Vec::new();
    let sent: Value = loop {
        assert!(stream.read_buf(&mut read).await.unwrap() > 0);
        let body = read.rsplit(|byte| *byte == b'\n').next().unwrap();
        if let Ok(sent) = serde_json::from_slice(body) {
            break sent;
        }
    };
    assert!(read.starts_with(b"POST /v1/traces "));
    let [client, server] =
        [0, 1].map(|index| &sent["resourceSpans"][index]["scopeSpans"][0]["spans"][0]);
    assert_eq!(client["parentSpanId"], format!("{:016}", 2));
    assert_eq!(
        (&server["parentSpanId"], &server["status"]["code"]),
        (&client["spanId"], &json!(2))
    );
    let parent = server["spanId"].as_str().unwrap();
    assert_eq!(arrived["traceparent"], format!("00-{:032}-{parent}-01", 1));
}

#[tokio::test]
async fn the_health_port_serves_nothing_else_and_outlasts_idle_clients() {
    let (listener, address) = listen_on_free_port().await;
    let proxy = Arc::new(Proxy::start(Options::default()).unwrap());
    tokio::spawn(
        ports::PortServer { telemetry: telemetry_with_shop_pods(), proxy, tls: None }
            .accept_connections(listener),
    );
    let mut idle = Vec::new();
    for _ in 0..150 {
        idle.push(TcpStream::connect(address).await.unwrap());
    }
    for (path, status) in
        [("\0", 400), ("/tap", 404), ("/stats?window=9", 404), ("/metrics", 404), ("/healthz", 200)]
    {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let mut response = String::new();
        stream.write_all(format!("GET {path} HTTP/1.1\r\n\r\n").as_bytes()).await.unwrap();
        stream.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{path}: {response}");
    }
}

#[tokio::test]
async fn only_a_master_taps_and_its_tap_ends_with_its_connection() {
    let process = mesh::spiffe_id(mesh::NAMESPACE, mesh::NAME);
    let web = mesh::spiffe_id("a", "b");
    let [process, member, master] =
        MeshIdentity::with_own_authority([&process, &web, MASTER]).unwrap();
    let telemetry = telemetry_with_shop_pods();
    let (listener, address) = listen_on_free_port().await;
    let proxy = Proxy::start(Options::default()).unwrap().into();
    let tls = Some(process.server());
    tokio::spawn(
        ports::PortServer { telemetry: telemetry.clone(), proxy, tls }.accept_connections(listener),
    );
    for (caller, expected) in [(&member, ""), (&process, "HTTP/1.1 404"), (&master, "HTTP/1.1 200")]
    {
        let tls = Arc::new(caller.client(process.id()).config.clone());
        let stream = TcpStream::connect(address).await.unwrap();
        let mut stream = skiff_http::connect_tls(tls, address.ip().into(), stream).await.unwrap();
        // Ignore I/O errors, because the server may already have closed the member's connection.
        let _ = stream.write_all(b"GET /tap HTTP/1.1\r\n\r\n").await;
        let mut response = String::new();
        let _ = (&mut stream).take(12).read_to_string(&mut response).await;
        assert_eq!(
            (&*response, telemetry.taps.any_covers_namespace("shop")),
            (expected, expected.ends_with("200"))
        );
    }
    let deadline = Instant::now() + scaled(60 * SECOND);
    while telemetry.taps.any_covers_namespace("shop") {
        assert!(
            Instant::now() < deadline,
            "the tap is still open after its reader has disconnected"
        );
        tokio::time::sleep(SECOND / 100).await;
    }
}

async fn listen_on_free_port() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}
