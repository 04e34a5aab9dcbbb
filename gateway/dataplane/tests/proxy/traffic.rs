//! Tests authorization, fault injection, and the policies that protect backends from overload.

use tokio::sync::mpsc;

use crate::harness::*;

const GRPC: &str = "POST http://shop.test/a.B/C\ncontent-type: application/grpc";

/// Starts a gateway whose policy is attached to the listener instead of a route. The mesh attaches
/// the access rules of a pod in the same way.
fn gateway_with_listener_policy(
    spec: &str,
    data: &[(&str, &[u8])],
    backends: &[SocketAddr],
) -> Gateway {
    let policies = with_policy(Route::default(), spec, data).policies;
    let listener = Listener { policies, ..listener("", vec![route("/", backends)]) };
    Gateway::with_options(test_options(), Protocol::Http(vec![listener]))
}

/// Starts a gateway with a policy on its route. If `serves_pods` is true, the route also gets the
/// setting that the mesh adds by default, so that it behaves as in the mesh.
fn gateway_with_route_policy(serves_pods: bool, spec: &str, backend: SocketAddr) -> Gateway {
    let mut route = with_policy(route("/", &[backend]), spec, &[]);
    let mut defaults = Policy::default();
    defaults.delivery.serves_pods = serves_pods;
    route.policies.push(defaults.into());
    Gateway::new([route])
}

async fn response_statuses<const N: usize>(gateway: &Gateway, requests: [&str; N]) -> Vec<u16> {
    let mut statuses = Vec::new();
    for request in requests {
        statuses.push(gateway.send_request(request).await.status);
    }
    statuses
}

#[tokio::test]
async fn a_refused_request_uses_up_no_limit() {
    let spec = "authorization: {deny: [{paths: [/a]}]}\nrateLimits: [{requests: 1, per: 1h}]";
    let gateway = gateway_with_listener_policy(spec, &[], &[echo_backend().await]);
    let requests = ["GET /a", "GET /b/../a", "GET /b", "GET /b"];
    assert_eq!(response_statuses(&gateway, requests).await, [403, 403, 200, 429]);
}

#[tokio::test]
async fn rules_see_the_claims_of_a_verified_token() {
    let case = &serde_json::from_str::<Value>(include_str!("data/tokens.json")).unwrap()[0];
    let [pem, token] = ["pem", "token"].map(|field| case[field].as_str().unwrap());
    let spec = "jwt: {configMapRef: {name: data}}
authorization: {deny: [{methods: [PUT], claims: {sub: [ann]}}]}";
    let gateway =
        gateway_with_listener_policy(spec, &[("key.pem", pem.as_bytes())], &[echo_backend().await]);
    let [get, put] = ["GET", "PUT"].map(|verb| format!("{verb} /\nauthorization: Bearer {token}"));
    assert_eq!(response_statuses(&gateway, ["GET /", &get, &put]).await, [401, 200, 403]);
}

#[tokio::test]
async fn a_fault_precedes_the_time_out() {
    let spec =
        "timeout: 1ms\nfault: {delay: {duration: 200ms}, abort: {status: 418, grpcStatus: 5}}";
    let gateway = gateway_with_listener_policy(spec, &[], &[]);
    let started = std::time::Instant::now();
    assert_eq!(gateway.send_request("GET /").await.status, 418);
    assert!(started.elapsed() >= BRIEF);
    assert_eq!(gateway.send_request(GRPC).await.header("grpc-status"), "5");

    let unresponsive = TcpListener::bind(ANY_PORT).await.unwrap();
    let spec = "timeout: 1ms\nfault: {abort: {percent: 50}}";
    let gateway = gateway_with_listener_policy(spec, &[], &[unresponsive.local_addr().unwrap()]);
    let seen =
        std::collections::BTreeSet::from_iter(response_statuses(&gateway, ["GET /"; 40]).await);
    assert_eq!(seen, [503, 504].into());
}

#[tokio::test]
async fn a_backends_policy_applies_only_to_that_backend() {
    let echo = echo_backend().await;
    let fault = with_policy(Route::default(), "fault: {abort: {}}", &[]);
    for (name, status) in [("default/shop:80", 503), ("default/other:80", 200)] {
        let policies = vec![Policy::for_upstream(name, fault.policies.clone())];
        let gateway = Gateway::new([Route { policies, ..route("/", &[echo]) }]);
        assert_eq!(gateway.send_request("GET /").await.status, status);
    }
}

#[tokio::test]
async fn a_full_pool_queues_one_request_and_refuses_the_next() {
    let (stream_tx, mut stream_rx) = mpsc::unbounded_channel();
    let backend = spawn_server(move |stream| std::future::ready(stream_tx.send(stream))).await;
    let spec = "connectionPool: {maxConnections: 1, maxPending: 1, maxRequestsPerConnection: 1}";
    let gateway = gateway_with_listener_policy(spec, &[], &[backend]);
    let mut answers = tokio::task::JoinSet::new();
    answers.spawn(send_request_to(gateway.address, "GET /"));
    for is_first in [true, false] {
        let mut stream = with_test_timeout(stream_rx.recv()).await.unwrap();
        read_until(&mut stream, "\r\n\r\n").await;
        if is_first {
            answers.spawn(send_request_to(gateway.address, "GET /"));
            answers.spawn(send_request_to(gateway.address, "GET /"));
            assert_eq!(answers.join_next().await.unwrap().unwrap().status, 503);
        }
        stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
        assert_eq!(answers.join_next().await.unwrap().unwrap().status, 204);
        assert!(with_test_timeout(stream.read_u8()).await.is_err(), "the connection stays open");
    }
}

#[tokio::test]
async fn the_last_endpoint_is_ejected_if_the_policy_says_so() {
    let spec = "outlierDetection:
  {consecutiveFailures: 1, ejectFor: 1h, maxPercent: 100, onlyGatewayErrors: true}";
    let gateway = gateway_with_listener_policy(spec, &[], &[echo_backend().await]);
    assert_eq!(
        response_statuses(&gateway, ["GET /\nstatuses: 500 502 200"; 3]).await,
        [500, 502, 503]
    );
}

#[tokio::test]
async fn a_grpc_code_opens_a_circuit_only_in_the_mesh() {
    for (in_mesh, second) in [(false, "2"), (true, "")] {
        let spec = "circuitBreaker: {consecutiveFailures: 1, openFor: 1h}";
        let gateway = gateway_with_route_policy(in_mesh, spec, echo_backend().await);
        for calls in ["1", second] {
            let answer = gateway.send_request(&format!("{GRPC}\nreply-grpc-status: 2")).await;
            assert_eq!(answer.header("count"), calls);
        }
    }
}

#[tokio::test]
async fn pods_share_no_cache() {
    for (in_mesh, calls) in [(false, "1"), (true, "2")] {
        let gateway =
            gateway_with_route_policy(in_mesh, "cache: {defaultTTL: 1h}", echo_backend().await);
        gateway.send_request("GET /").await;
        assert_eq!(gateway.send_request("GET /").await.header("count"), calls);
    }
}

#[tokio::test]
async fn a_grpc_call_without_a_length_is_retried_by_its_code() {
    for (in_mesh, code, size, attempts) in [
        (true, "14", 5, "3"),
        (true, "5", 5, "1"),
        (true, "14", 100_000, "1"),
        (false, "14", 5, "1"),
    ] {
        let gateway = gateway_with_route_policy(
            in_mesh,
            "retry: {codes: [503], backoff: 1ms}",
            echo_backend().await,
        );
        let (mut client, driver) =
            h2::client::handshake(connect(gateway.address).await).await.unwrap();
        tokio::spawn(driver);
        let request = http::Request::post("http://shop.test/a.B/C")
            .header("content-type", "application/grpc")
            .header("reply-grpc-status", code);
        let (response, mut body) = client.send_request(request.body(()).unwrap(), false).unwrap();
        body.send_data(vec![7; size].into(), true).unwrap();
        let mut response = with_test_timeout(response).await.unwrap();
        assert_eq!(response.headers()["count"], attempts, "code {code}, {size} bytes");
        assert_eq!(with_test_timeout(response.body_mut().data()).await.unwrap().unwrap()[0], 7);
    }
}
