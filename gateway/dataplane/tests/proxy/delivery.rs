//! Tests how requests are delivered to a backend: buffering, timeouts, diallers, the ejection of
//! endpoints, and waking a Deployment that was scaled to zero.

use skiff_gateway_dataplane::table::policy::Delivery;
use tokio::net::TcpSocket;

use crate::harness::*;

fn with_delivery(route: Route, edit: impl FnOnce(&mut Delivery)) -> Route {
    with_edited_policy(route, |policy| edit(&mut policy.delivery))
}

#[tokio::test]
async fn a_chunked_upload_gets_a_length_if_it_is_buffered() {
    let gateway = Gateway::new([]);
    let echo = echo_backend().await;
    for (kind, buffers, size, length) in [
        ("Ingress", None, 5, "5"),
        ("Ingress", Some(false), 5, ""),
        ("Ingress", Some(true), 300_000, "300000"),
        ("Ingress", Some(true), 6 << 20, "6291456"),
        ("HTTPRoute", None, 5, ""),
    ] {
        let mut route =
            with_delivery(route("/", &[echo]), |delivery| delivery.buffers_requests = buffers);
        route.source.kind = kind;
        gateway.replace_table(http_protocol([route]));
        let body = "x".repeat(size);
        let answer =
            gateway.send_request(&format!("POST /\ntransfer-encoding: chunked\n\n{body}")).await;
        assert_eq!((answer.header("got-content-length"), answer.body == body), (length, true));
    }
}

#[tokio::test]
async fn an_ingress_lets_an_endless_upload_through() {
    let mut route = route("/", &[scripted_backend("HTTP/1.1 200 OK\r\n\r\n", true).await]);
    route.source.kind = "Ingress";
    let gateway = Gateway::new([route]);
    let mut client = connect(gateway.address).await;
    let start = b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nping\r\n";
    client.write_all(start).await.unwrap();
    assert!(read_until(&mut client, "ping").await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn sending_and_reading_have_their_own_time_outs() {
    let unresponsive = TcpListener::bind(ANY_PORT).await.unwrap();
    let long = Duration::from_secs(600);
    for (send, read, length) in [(BRIEF, long, 1_u64 << 40), (long, BRIEF, 5)] {
        let route = route("/", &[unresponsive.local_addr().unwrap()]);
        let mut route = with_delivery(route, |delivery| delivery.send_timeout = Some(send));
        route.timeouts.idle = Some(read);
        let gateway = Gateway::new([route]);
        let (mut reader, mut writer) = tokio::io::split(connect(gateway.address).await);
        let head = format!("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: {length}\r\n\r\n");
        writer.write_all(head.as_bytes()).await.unwrap();
        let mut body = tokio::io::repeat(b'x').take(length);
        let upload = tokio::spawn(async move { tokio::io::copy(&mut body, &mut writer).await });
        let mut status = [0; 12];
        with_test_timeout(reader.read_exact(&mut status)).await.unwrap();
        assert_eq!(&status, b"HTTP/1.1 504");
        upload.abort();
    }
}

#[tokio::test]
async fn a_client_cannot_open_a_circuit_by_choosing_the_protocol() {
    let spec = "circuitBreaker: {consecutiveFailures: 1, openFor: 1h}";
    let http1 = scripted_backend("HTTP/1.1 200 OK\r\nConnection: close\r\n\r\nok", false).await;
    let gateway = Gateway::new([with_policy(route("/", &[http1]), spec, &[])]);
    for request in ["POST /\ncontent-type: application/grpc", "GET /"] {
        assert_eq!(gateway.send_request(request).await.body, "ok");
    }

    let http2 = Upstream { http2: true, ..upstream(&[scripted_backend("", false).await]) };
    let route = Route { backends: vec![backend(http2)], ..route("/", &[]) };
    gateway.replace_table(http_protocol([with_policy(route, spec, &[])]));
    let upgrade = "GET /\nconnection: upgrade\nupgrade: websocket";
    for (request, status) in [(upgrade, 502), ("GET /", 502), ("GET /", 503)] {
        assert_eq!(gateway.send_request(request).await.status, status);
    }
}

#[tokio::test]
async fn diallers_share_no_connections() {
    struct SourceAddressDialler([u8; 4]);
    impl Dial for SourceAddressDialler {
        fn socket(&self, _: SocketAddr) -> std::io::Result<TcpSocket> {
            let socket = TcpSocket::new_v4()?;
            socket.bind((self.0, 0).into()).map(|()| socket)
        }
    }
    let echo = echo_backend().await;
    let mirror = TcpListener::bind(ANY_PORT).await.unwrap();
    let routes = [2, 3].map(|host| {
        let dialler = Dialler::new(SourceAddressDialler([127, 0, 0, host]));
        let filters = vec![Filter::Mirror(upstream(&[mirror.local_addr().unwrap()]), 1.0)];
        let mirrored = Route { filters, ..route(&format!("/{host}"), &[echo]) };
        with_delivery(mirrored, |delivery| delivery.dialler = Some(dialler))
    });
    let gateway =
        Gateway::with_options(Options { workers: 1, ..test_options() }, http_protocol(routes));
    let peer = async |request: &str| gateway.send_request(request).await.header("peer").to_owned();
    let second = peer("GET /2").await;
    let third = peer("GET /3").await;
    assert!(second.starts_with("127.0.0.2:") && third.starts_with("127.0.0.3:"));
    assert_eq!(peer("GET /2").await, second);
    assert_ne!(with_test_timeout(mirror.accept()).await.unwrap().1.ip(), ANY_PORT.ip());
}

#[tokio::test]
async fn a_key_keeps_its_endpoint_until_that_is_ejected() {
    let spec =
        "{loadBalancer: {type: ConsistentHash, key: $uri}, outlierDetection: {ejectFor: 1h}}";
    let gateway = Gateway::new([with_policy(
        route("/", &[echo_backend().await, echo_backend().await]),
        spec,
        &[],
    )]);
    for count in [1, 2, 3, 4, 5, 1, 2, 3, 4, 5, 6] {
        assert_eq!(
            gateway.send_request("GET /\nstatuses: 500").await.header("count"),
            count.to_string()
        );
    }
}

#[tokio::test]
async fn a_request_wakes_a_deployment_whose_last_pod_is_stopping() {
    let refusing = TcpSocket::new_v4().unwrap();
    refusing.bind(ANY_PORT).unwrap();
    // The gateway learns that the pod is terminating either before the request arrives, or while
    // the request is trying to connect to the pod.
    for delay in [Duration::ZERO, BRIEF] {
        let (scale_tx, mut scale_rx) = tokio::sync::mpsc::channel(8);
        let spec = "scaleToZero: {deployment: shop, idleAfter: 1h}";
        let route = with_policy(route("/", &[refusing.local_addr().unwrap()]), spec, &[]);
        let endpoints = route.backends[0].upstream.clone().unwrap().endpoints;
        let gateway = Gateway::with_options(
            Options { scale_tx: Some(scale_tx), ..test_options() },
            http_protocol([route]),
        );
        let restart = async {
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            endpoints.set_terminating(endpoints.get().to_vec());
            assert!(with_test_timeout(scale_rx.recv()).await.unwrap().awake);
            endpoints.set(upstream(&[echo_backend().await]).endpoints.get().to_vec());
        };
        assert_eq!(tokio::join!(restart, gateway.send_request("POST /\n\norder")).1.body, "order");
    }
}
