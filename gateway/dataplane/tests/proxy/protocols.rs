//! Tests that the gateway forwards HTTP/2, gRPC, WebSockets, TLS, TCP and UDP.

use base64::prelude::*;
use tokio::net::UdpSocket;

use crate::harness::*;

#[tokio::test]
async fn http2_works_on_either_side() {
    let gateway =
        Gateway::new([with_policy(route("/a", &[echo_backend().await]), "grpcWeb: true", &[])]);
    let plain =
        gateway.send_request("GET http://shop.test/a\nhost: other\ncookie: a=1\ncookie: b=2").await;
    assert_eq!(
        ["got", "got-host", "got-cookie"].map(|name| plain.header(name)),
        ["GET /a", "shop.test", "a=1; b=2"]
    );
    let grpc = gateway
        .send_request(
            "POST http://shop.test/a\ncontent-type: application/grpc\nte: trailers\n\n\0\0\0\0\0",
        )
        .await;
    assert_eq!(
        ["got", "got-te", "grpc-status"].map(|name| grpc.header(name)),
        ["POST http://shop.test/a", "trailers", "0"]
    );
    assert_eq!(
        gateway
            .send_request("POST http://shop.test/b\ncontent-type: application/grpc")
            .await
            .header("grpc-status"),
        "12"
    );
    let web =
        gateway.send_request("POST /a\ncontent-type: application/grpc-web-text\n\nAAAAAAA=").await;
    assert_eq!(
        web.body,
        format!("AAAAAAA={}", BASE64_STANDARD.encode(b"\x80\0\0\0\x0fgrpc-status:0\r\n"))
    );
}

#[tokio::test]
async fn rest_becomes_grpc() {
    let spec = "grpcTranscoding: {configMapRef: {name: data, key: books}}";
    let gateway = Gateway::new([with_policy(
        route("/", &[echo_backend().await]),
        spec,
        &[("books", include_bytes!("data/books.pb"))],
    )]);
    for (request, expected) in [
        (
            "GET /v1/books/7?tags=a&tags=b&used=true&key=x",
            json!({"bookId": 7, "tags": ["a", "b"], "used": true}),
        ),
        ("PUT /v1/books/7?bookId=1\n\n{\"book_id\": 8, \"bookId\": 9}", json!({"bookId": 7})),
        (
            "POST /v1/authors/a%20b:rate\n\n{\"stars\": 5}",
            json!({"name": "authors/a b", "stars": 5}),
        ),
        ("POST /shop.Books/List\n\n{\"used\": true}", json!([{"used": true}])),
    ] {
        assert_eq!(gateway.send_request(request).await.json(), expected, "{request}");
    }
    for (request, status) in [
        ("GET /v1/books/x", 400),
        ("PUT /v1/books/7\n\n[]", 400),
        ("GET /v2", 404),
        ("GET /v1/books/7\ncode: 6", 409),
    ] {
        assert_eq!(gateway.send_request(request).await.status, status, "{request}");
    }
}

#[tokio::test]
async fn websockets_are_tunnelled() {
    let upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\n\r\n";
    let gateway = Gateway::new([route(
        "/",
        &[scripted_backend(&format!("HTTP/1.1 101 OK\r\n{upgrade}hello"), true).await],
    )]);
    let mut client = connect(gateway.address).await;
    client.write_all(format!("GET / HTTP/1.1\r\nHost: a\r\n{upgrade}").as_bytes()).await.unwrap();
    assert!(read_until(&mut client, "hello").await.contains("Upgrade: websocket"));
    client.write_all(b"ping").await.unwrap();
    assert_eq!(read_until(&mut client, "ping").await, "ping");
}

#[tokio::test]
async fn sni_selects_certificate_validation_and_passthrough() {
    let (open, open_pem) = self_signed_certificate("open.test");
    let (strict, strict_pem) = self_signed_certificate("strict.test");
    let (client, ca_pem) = self_signed_certificate("client");
    let echo = echo_backend().await;
    let https = |host, certificate, validation| Listener {
        tls: Some(ServerTls::new(vec![(String::new(), certificate)], validation).unwrap()),
        ..listener(host, vec![route("/", &[echo])])
    };
    let validation = ClientValidation { ca_pem, optional: false };
    let inner = Gateway::with_options(
        test_options(),
        Protocol::Tls(vec![
            https("open.test", open.clone(), None),
            https("strict.test", strict, Some(validation)),
        ]),
    );
    let serves = Serves::Streams(vec![("*.test".into(), stream_route(inner.address))]);
    let passthrough = Gateway::with_options(
        test_options(),
        Protocol::Tls(vec![Listener { serves, ..listener("", vec![]) }]),
    );
    // The outer gateway acts as the TLS client. Its connection pool is kept across the cases, and
    // must not reuse a connection that has different TLS settings.
    let outer = Gateway::with_options(Options { workers: 1, ..test_options() }, http_protocol([]));
    for (sni, host, trusted, names, client, status) in [
        ("open.test", "open.test", &open_pem, vec![], None, 200),
        ("open.test", "open.test", &strict_pem, vec![], None, 502),
        ("open.test", "open.test", &open_pem, vec![AltName::Dns("other.test".into())], None, 502),
        ("open.test", "strict.test", &open_pem, vec![], None, 421),
        ("strict.test", "strict.test", &strict_pem, vec![], Some(client), 200),
        ("strict.test", "strict.test", &strict_pem, vec![], Some(open), 502),
        ("strict.test", "strict.test", &strict_pem, vec![], None, 502),
    ] {
        let tls = ClientTls::new(sni, Trust::Pem(trusted.clone()), names, client).unwrap();
        for http2 in [false, true] {
            let backends = vec![backend(Upstream {
                tls: Some(tls.clone()),
                http2,
                ..upstream(&[passthrough.address])
            })];
            outer.replace_table(http_protocol([Route { backends, ..route("/", &[]) }]));
            assert_eq!(
                outer.send_request(&format!("GET http://{host}/")).await.status,
                status,
                "{sni} {host} {http2}"
            );
        }
    }
}

#[tokio::test]
async fn tcp_and_udp_are_forwarded() {
    let tcp =
        Gateway::with_options(test_options(), Protocol::Tcp(stream_route(echo_backend().await)));
    assert_eq!(tcp.send_request("GET //untouched").await.header("got"), "GET //untouched");

    let udp = Gateway::with_options(test_options(), Protocol::Udp(Arc::default()));
    let client = UdpSocket::bind(ANY_PORT).await.unwrap();
    // When the route changes to a new endpoint, the client's existing UDP flow must move to that
    // endpoint.
    for server in
        [UdpSocket::bind(ANY_PORT).await.unwrap(), UdpSocket::bind(ANY_PORT).await.unwrap()]
    {
        udp.replace_table(Protocol::Udp(stream_route(server.local_addr().unwrap())));
        let mut question = [0; 4];
        let mut answer = [0; 4];
        client.send_to(b"ping", udp.address).await.unwrap();
        server
            .send_to(b"pong", with_test_timeout(server.recv_from(&mut question)).await.unwrap().1)
            .await
            .unwrap();
        assert_eq!(with_test_timeout(client.recv_from(&mut answer)).await.unwrap().1, udp.address);
        assert_eq!((&question, &answer), (b"ping", b"pong"));
    }
}

fn self_signed_certificate(host: &str) -> (Certificate, Vec<u8>) {
    let generated = rcgen::generate_simple_self_signed([host.to_owned()]).unwrap();
    let pem = generated.cert.pem().into_bytes();
    (Certificate::from_pem(&pem, generated.signing_key.serialize_pem().as_bytes()).unwrap(), pem)
}
