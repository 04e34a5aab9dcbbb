//! Tests how the gateway handles malformed requests, slow clients, floods of connections and broken
//! backends.

use crate::harness::*;

#[tokio::test]
async fn ambiguous_requests_reach_no_backend() {
    let echo = echo_backend().await;
    let mut files = route("/", &[echo]);
    files.matches[0].path = PathMatch::Regex(Pattern::start("/files(.*)").unwrap());
    files
        .filters
        .push(Filter::RewritePath(PathRewrite::Template(Template::parse("/static/$1").unwrap())));
    let gateway = Gateway::new([
        route("/", &[echo]),
        files,
        with_policy(route("/admin", &[echo]), "deny: [127.0.0.1]", &[]),
    ]);
    let many_headers = "A: b\r\n".repeat(200);
    for (line, headers, status) in [
        ("GET /a/../admin", "", "403"),
        ("GET //%61dmin", "", "403"),
        ("GET http://a/admin", "", "403"),
        ("GET /admin%2Fusers", "", "400"),
        ("GET /admin;a/users", "", "400"),
        ("GET /a/..%5Cadmin", "", "400"),
        ("GET /a/..;/admin", "", "400"),
        ("GET /files../admin", "", "400"),
        ("GET http://user@a/", "", "400"),
        ("GET a", "", "400"),
        ("CONNECT a:80", "", "405"),
        ("GET /", "Host: b\r\n", "400"),
        ("GET /", "A: b\r\n folded\r\n", "400"),
        ("GET /", &many_headers, "431"),
        ("POST /", "Content-Length: 1\r\nContent-Length: 2\r\n", "400"),
        ("POST /", "Transfer-Encoding : chunked\r\n", "400"),
        ("POST /", "Transfer-Encoding: gzip, chunked\r\n", "400"),
    ] {
        let answer = gateway
            .send_raw(&format!("{line} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n{headers}\r\n"))
            .await;
        assert_eq!(answer.get(9..12), Some(status), "{line} {headers}");
    }
    let answer = gateway.send_request("GET /files/a%2Fb\nupgrade: h2c\nconnection: upgrade").await;
    assert_eq!(
        ["count", "got", "got-upgrade"].map(|name| answer.header(name)),
        ["1", "GET /static//a%2Fb", ""]
    );
}

#[tokio::test]
async fn a_body_never_becomes_a_request() {
    let edits = HeaderEdits {
        set: vec![(http::header::CONTENT_LENGTH, 0.into())],
        ..HeaderEdits::default()
    };
    let gateway = Gateway::new([Route {
        filters: vec![Filter::RequestHeaders(edits)],
        ..route("/", &[echo_backend().await])
    }]);
    let inner = "GET /admin HTTP/1.1\r\nHost: a\r\n\r\n";
    let head = "GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\nContent-Length: 4\r\nTransfer-Encoding: chunked";
    let answer =
        gateway.send_raw(&format!("{head}\r\n\r\n{:x}\r\n{inner}\r\n0\r\n\r\n", inner.len())).await;
    assert!(answer.ends_with(inner) && !answer.contains("Got-Content-Length"), "{answer}");
    assert_eq!(
        gateway.send_request(&format!("POST /\nconnection: content-length\n\n{inner}")).await.body,
        inner
    );
    assert_eq!(gateway.send_request("GET /").await.header("count"), "3");
    let understated = format!("POST http://a/\ncontent-length: 1\n\n.{inner}");
    assert!(
        !send_request_over(connect(gateway.address).await, &understated)
            .await
            .is_ok_and(|answer| answer.status == 200)
    );
}

#[tokio::test]
async fn large_bodies_are_refused_with_or_without_a_length() {
    let gateway =
        Gateway::new([with_policy(route("/", &[echo_backend().await]), "maxBodyBytes: 4", &[])]);
    for (rest, status) in
        [("\n1234", 200), ("\n12345", 413), ("transfer-encoding: chunked\n\n12345", 413)]
    {
        assert_eq!(gateway.send_request(&format!("POST /\n{rest}")).await.status, status, "{rest}");
    }
}

#[tokio::test]
async fn a_client_that_reads_only_after_its_upload_sees_the_refusal() {
    let gateway = Gateway::new([with_policy(route("/", &[]), "maxBodyBytes: 4", &[])]);
    let mut client = connect(gateway.address).await;
    let body = "x".repeat(16 << 20);
    let request =
        format!("PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    client.write_all(request.as_bytes()).await.unwrap();
    assert!(read_until(&mut client, "\r\n").await.contains("413"));
}

#[tokio::test]
async fn http2_streams_count_as_connections() {
    use hyper_util::rt::{TokioExecutor, TokioIo};

    let endless = scripted_backend("HTTP/1.1 200 OK\r\n\r\n", true).await;
    let gateway = Gateway::with_options(
        Options { max_connections: 16, ..test_options() },
        http_protocol([route("/", &[endless])]),
    );
    let io = TokioIo::new(connect(gateway.address).await);
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), io).await.unwrap();
    tokio::spawn(connection);
    let send =
        |_| sender.send_request(http::Request::get("http://a/").body(String::new()).unwrap());
    let responses =
        with_test_timeout(futures::future::try_join_all((0..20).map(send))).await.unwrap();
    assert_eq!(responses.iter().filter(|response| response.status() == 503).count(), 12);
}

#[tokio::test]
async fn slow_clients_are_dropped_and_slow_backends_are_not() {
    let slow = spawn_server(async |mut stream| {
        read_until(&mut stream, "\r\n\r\n").await;
        tokio::time::sleep(20 * BRIEF).await;
        stream.write_all(b"HTTP/1.0 200 OK\r\n\r\nslow").await
    });
    let options =
        Options { first_request_timeout: 10 * BRIEF, client_timeout: BRIEF, ..test_options() };
    let gateway = Gateway::with_options(
        options,
        http_protocol([route("/", &[echo_backend().await]), route("/slow", &[slow.await])]),
    );
    let cases = [
        ("", None),
        ("GET / HTTP/1.1\r\nHo", None),
        ("GET / HTTP/1.1\r\nHost: a\r\n\r\nGET / HT", Some("200")),
        ("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\n1", Some("408")),
        ("GET /slow HTTP/1.0\r\n\r\n", Some("200")),
    ];
    let answers =
        futures::future::join_all(cases.map(|(request, _)| gateway.send_raw(request))).await;
    assert_eq!(
        answers.iter().map(|answer| answer.get(9..12)).collect::<Vec<_>>(),
        cases.map(|(_, status)| status)
    );
}

#[tokio::test]
async fn a_flood_from_one_address_leaves_room_for_others() {
    let gateway = Gateway::with_options(
        Options { max_connections: 16, ..test_options() },
        http_protocol([route("/", &[echo_backend().await])]),
    );
    let _flood = futures::future::join_all((0..32).map(|_| connect(gateway.address))).await;
    assert_eq!(gateway.send_raw("GET / HTTP/1.0\r\n\r\n").await, "");
    let other = tokio::net::TcpSocket::new_v4().unwrap();
    other.bind("127.0.0.2:0".parse().unwrap()).unwrap();
    assert_eq!(
        send_request_over(Box::new(other.connect(gateway.address).await.unwrap()), "GET /")
            .await
            .unwrap()
            .status,
        200
    );
}

#[tokio::test]
async fn broken_backends_never_look_like_a_success() {
    let partial = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n";
    for (reply, hangs, expected) in [
        ("nonsense\r\n\r\n", false, Some(502)),
        ("HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\n\r\n", false, Some(502)),
        ("HTTP/1.1 200 OK\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nab", false, Some(502)),
        ("", true, Some(504)),
        (partial, false, None),
        (partial, true, None),
    ] {
        let timeouts = Timeouts { idle: hangs.then_some(5 * BRIEF), ..Timeouts::default() };
        let gateway = Gateway::new([Route {
            timeouts,
            ..route("/", &[scripted_backend(reply, hangs).await])
        }]);
        for request in ["GET /", "GET http://a/"] {
            let answer = send_request_over(connect(gateway.address).await, request).await;
            assert_eq!(answer.ok().map(|answer| answer.status), expected, "{request} {reply}");
        }
    }
}

#[tokio::test]
async fn names_do_not_lead_to_the_loopback_interface() {
    let (named, _) = Upstream::from_url(&format!("http://{}", echo_backend().await), None).unwrap();
    let protocol = http_protocol([Route { backends: vec![backend(named)], ..route("/", &[]) }]);
    assert_eq!(
        Gateway::with_options(test_options(), protocol.clone()).send_request("GET /").await.status,
        200
    );
    assert_eq!(
        Gateway::with_options(Options::default(), protocol).send_request("GET /").await.status,
        502
    );
}

#[tokio::test]
async fn a_panic_fails_one_request() {
    let mut unlucky = route("/", &[echo_backend().await]);
    unlucky.source.name = "unlucky".into();
    let gateway = Gateway::new([unlucky]);
    skiff_util::panics::plant(skiff_util::panics::Work::Connection, "unlucky");
    assert_eq!(gateway.send_request("GET /").await.status, 500);
    assert_eq!(gateway.send_request("GET /").await.status, 200);
}
