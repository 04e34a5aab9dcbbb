//! Tests the side of the gateway that faces clients: request targets, trusted proxies, interim
//! responses and tunnels.

use bytes::Bytes;
use skiff_gateway_dataplane::server::Edge;

use crate::harness::*;

#[tokio::test]
async fn a_path_is_forwarded_as_sent_unless_it_could_bypass_an_access_rule() {
    let echo = [echo_backend().await];
    let admin = with_policy(route("/admin", &echo), "deny: [127.0.0.1]", &[]);
    let policies = vec![Arc::new(Policy { name: "defaults".into(), ..Policy::default() })];
    let tuned = Route { policies, ..route("/a", &echo) };
    let mut closed = route("/closed", &echo);
    let mut moved = route("/moved", &echo);
    closed.backends[0].filters.push(Filter::Refuse(http::StatusCode::FORBIDDEN, String::new()));
    moved.filters.push(Filter::RedirectTo(http::StatusCode::FOUND, Template::parse("/").unwrap()));
    let site = Gateway::new([route("/", &echo), admin, tuned, closed, moved]);
    for path in ["/i/https://a/b", "/a//b/../%7Ec?d", "/f/a%2F..%2Fb", "//a", "/a;b/./c"] {
        let line = format!("GET {path}");
        assert_eq!(site.send_request(&line).await.header("got"), line);
    }
    let part = Gateway::new([route("/api", &echo)]);
    for (gateway, path, got) in [
        (&site, "/admin/../a", "GET /a"),
        (&site, "/a/../admin//../b", "GET /b"),
        (&site, "/admin;/%2e%2e/a", "GET /a"),
        (&site, "//a/admin", "GET /a/admin"),
        (&site, "/a%2F..%2Fadmin", ""),
        (&site, "/closed;a", ""),
        (&site, "/closed/../a", "GET /a"),
        (&site, "/a%2F..%2Fmoved", ""),
        (&site, "/a%2F..%2F..%2Fb", ""),
        (&site, "/\\a/admin", ""),
        (&part, "//api//a", "GET //api//a"),
        (&part, "/inner/../api", "GET /api"),
        (&part, "/api/..%2Finner", ""),
    ] {
        assert_eq!(gateway.send_request(&format!("GET {path}")).await.header("got"), got, "{path}");
    }
}

#[tokio::test]
async fn raw_characters_reach_the_backend_on_a_reused_connection() {
    let backend = spawn_server(async |mut stream| {
        let got = read_until(&mut stream, "<end>").await;
        let head = format!("HTTP/1.0 200 OK\r\nContent-Length: {}\r\n\r\n{got}", got.len());
        stream.write_all(head.as_bytes()).await
    });
    let gateway = Gateway::new([route("/", &[backend.await])]);
    let line = "PUT /a`b?q={j=\"%22\"}>3 HTTP/1.1\r\n";
    let put =
        |then| format!("{line}Host: a\r\nConnection: {then}\r\nContent-Length: 5\r\n\r\n<end>");
    let answers = gateway.send_raw(&["keep-alive", "close"].map(put).concat()).await;
    assert_eq!(answers.matches(line).count(), 2, "{answers}");
}

#[tokio::test]
async fn only_trusted_proxies_may_report_the_client_address() {
    let gateway = Gateway::new([route("/", &[echo_backend().await])]);
    let text = &b"PROXY TCP6 2001:db8::1 ::1 9 443\r\n"[..];
    let binary =
        &b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0f\xc0\0\x02\x01\0\0\0\0\0\x09\0\x51\x04\0\0"[..];
    let local_command = &b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0"[..];
    for (range, proxy_protocol, header, expected) in [
        ("10.0.0.0/8", true, &b""[..], "127.0.0.1 http 80"),
        ("10.0.0.0/8", true, text, ""),
        ("127.0.0.0/8", false, &b""[..], "192.0.2.7 https 443"),
        ("127.0.0.0/8", true, &b""[..], ""),
        ("127.0.0.0/8", true, text, "2001:db8::1 https 443"),
        ("127.0.0.0/8", true, binary, "192.0.2.1 http 81"),
        ("127.0.0.0/8", true, local_command, "192.0.2.7 https 443"),
    ] {
        let edge = Edge {
            trusted: vec![range.parse().unwrap()],
            proxy_protocol,
            forwarded_address: true,
            forwarded_origin: true,
            ..Edge::default()
        };
        gateway.proxy.configure(edge);
        let mut client = connect(gateway.address).await;
        client.write_all(header).await.unwrap();
        let request = "GET /\nx-forwarded-for: 192.0.2.7\nx-forwarded-proto: https\nx-scheme: a\n\
                       ssl_client-verify: SUCCESS";
        let names = ["x-real-ip", "x-scheme", "x-forwarded-port", "ssl_client-verify"];
        let got = |answer: ReceivedResponse| {
            names.map(|name| answer.header(&format!("got-{name}"))).join(" ")
        };
        assert_eq!(
            send_request_over(client, request).await.map(got).unwrap_or_default().trim(),
            expected
        );
    }
}

#[tokio::test]
async fn a_forwarded_host_misleads_neither_cache_nor_authentication() {
    let echo = echo_backend().await;
    let seen = "got-x-forwarded-host";
    let asks = format!("externalAuth: {{url: 'http://{echo}', responseHeaders: [{seen}]}}");
    let gateway = Gateway::new([
        with_policy(route("/", &[echo]), "cache: {defaultTTL: 1h}", &[]),
        with_policy(route("/asks", &[echo]), &asks, &[]),
    ]);
    let edge = Edge {
        trusted: vec!["127.0.0.0/8".parse().unwrap()],
        forwarded_origin: true,
        ..Edge::default()
    };
    gateway.proxy.configure(edge);
    for (header, count) in [("host: a", "1"), ("port: 1", "2"), ("a: b", "3"), ("host: a", "1")] {
        let answer = gateway.send_request(&format!("GET /\nx-forwarded-{header}")).await;
        assert_eq!(answer.header("count"), count, "{header}");
    }
    let answer = gateway.send_request("GET /asks\nx-forwarded-host: a").await;
    assert_eq!([answer.header(seen), answer.header(&format!("got-{seen}"))], ["a", "shop.test"]);
}

#[tokio::test]
async fn early_hints_precede_the_response() {
    let hints = "HTTP/1.1 103 Early Hints\r\nlink: </a>\r\n\r\n";
    let gateway = Gateway::new([
        route("/", &[scripted_backend(&format!("{hints}HTTP/1.0 204 OK\r\n\r\n"), false).await]),
        route("/slow", &[scripted_backend(hints, true).await]),
    ]);
    let answer = gateway.send_raw("GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n").await;
    assert!(answer.starts_with(&format!("{hints}HTTP/1.1 204")), "{answer}");
    assert_eq!(gateway.send_raw("GET / HTTP/1.0\r\n\r\n").await.get(9..12), Some("204"));
    let request = http::Request::get("http://a/slow").body(()).unwrap();
    let (mut response, _) = http2_client(&gateway).await.send_request(request, true).unwrap();
    let interim =
        with_test_timeout(std::future::poll_fn(|cx| response.poll_informational(cx))).await;
    assert_eq!(interim.unwrap().unwrap().headers()["link"], "</a>");
}

#[tokio::test]
async fn http2_clients_get_100_continue_and_no_forbidden_body() {
    let filters = vec![Filter::Refuse(http::StatusCode::NOT_MODIFIED, String::new())];
    let gateway = Gateway::new([
        route("/", &[echo_backend().await]),
        route(
            "/204",
            &[scripted_backend("HTTP/1.0 204 OK\r\nContent-Length: 2\r\n\r\n", false).await],
        ),
        Route { filters, ..route("/304", &[]) },
    ]);
    for status in [204, 304] {
        let answer = gateway.send_request(&format!("GET http://a/{status}")).await;
        assert_eq!((answer.status, answer.header("content-length")), (status, ""));
    }
    let request = http::Request::put("http://a/").header("expect", "100-continue").body(());
    let (mut response, _body) =
        http2_client(&gateway).await.send_request(request.unwrap(), false).unwrap();
    let interim =
        with_test_timeout(std::future::poll_fn(|cx| response.poll_informational(cx))).await;
    assert_eq!(interim.unwrap().unwrap().status(), 100);
}

#[tokio::test]
async fn unread_uploads_leave_the_connection_a_window() {
    let unresponsive = spawn_server(async |_stream| std::future::pending::<()>().await).await;
    let waits = with_policy(
        route("/deaf", &[]),
        &format!("externalAuth: {{url: 'http://{unresponsive}'}}"),
        &[],
    );
    assert_eq!(waits.policies[0].invalid, None);
    let gateway = Gateway::new([waits, route("/", &[echo_backend().await])]);
    let mut client = http2_client(&gateway).await;
    let mut responses = Vec::new();
    for path in ["deaf", "deaf", "deaf", "deaf", ""] {
        let request = http::Request::put(format!("http://a/{path}")).body(()).unwrap();
        client = client.ready().await.unwrap();
        let (response, mut body) = client.send_request(request, false).unwrap();
        body.send_data(vec![0; 2 << 20].into(), true).unwrap();
        responses.push(response);
    }
    let (first, position, _) = with_test_timeout(futures::future::select_all(responses)).await;
    assert_eq!((first.unwrap().status().as_u16(), position), (200, 4));
}

#[tokio::test]
async fn upgrades_pass_unless_they_carry_http() {
    let gateway = Gateway::new([route("/", &[echo_backend().await])]);
    for (offer, got) in [("DERP", "DERP"), ("H2C, a/1", "a/1"), ("TLS/1.2, HTTP/2.0", "")] {
        let answer = gateway.send_request(&format!("GET /\nupgrade: {offer}")).await;
        assert_eq!(answer.header("got-upgrade"), got);
        assert_eq!(answer.header("connection") == "close", !got.is_empty(), "{offer}");
    }
}

#[tokio::test]
async fn a_tunnel_counts_bytes_and_ends_when_its_table_refuses_it() {
    let server = [scripted_backend("HTTP/1.1 101 OK\r\nUpgrade: a\r\n\r\n", true).await];
    let keyed = |key: &str| {
        let data = [("ann", key.as_bytes())];
        http_protocol([with_policy(
            route("/", &server),
            "apiKey: {secretRef: {name: data}}",
            &data,
        )])
    };
    // The route's condition uses a header that the gateway replaces before it forwards the request.
    let with_address_check = |rights: &str| {
        let mut route = route("/", &server);
        let header = Condition::Header("x-scheme".parse().unwrap(), ValueMatch::Exact("a".into()));
        route.matches[0].conditions.push(header);
        route.backends[0]
            .upstream
            .as_ref()
            .unwrap()
            .endpoints
            .restrict(Fence::new(rights, |_| Ok(())));
        http_protocol([route])
    };
    let tcp = || Protocol::Tcp(stream_route(server[0]));
    let listed = |spec| {
        let policies = with_policy(route("/", &[]), spec, &[]).policies;
        let route = Arc::unwrap_or_clone(stream_route(server[0]));
        Protocol::Tcp(Arc::new(StreamRoute { policies, ..route }))
    };
    let request =
        "GET / HTTP/1.1\r\nHost: a\r\nUpgrade: a\r\nX-API-Key: old\r\nX-Scheme: a\r\n\r\n";
    for (first, same, refusing, bytes) in [
        (keyed("old"), keyed("old"), keyed("new"), 4),
        (
            with_address_check("granted"),
            with_address_check("granted"),
            with_address_check("none"),
            4,
        ),
        (tcp(), tcp(), Protocol::Tcp(Arc::default()), request.len() + 4),
        (tcp(), listed("allow: [127.0.0.1]"), listed("deny: [127.0.0.1]"), request.len() + 4),
    ] {
        let gateway = Gateway::with_options(test_options(), first);
        let mut client = connect(gateway.address).await;
        client.write_all(request.as_bytes()).await.unwrap();
        assert!(read_until(&mut client, "\r\n\r\n").await.starts_with("HTTP/1.1 101"));
        gateway.replace_table(same);
        client.write_all(b"ping").await.unwrap();
        read_until(&mut client, "ping").await;
        let metrics = gateway.metrics().await;
        assert!(metrics.contains(&format!("direction=\"received\"}} {bytes}\n")), "{metrics}");
        gateway.replace_table(refusing);
        assert!(with_test_timeout(client.read_u8()).await.is_err());
    }
}

async fn http2_client(gateway: &Gateway) -> h2::client::SendRequest<Bytes> {
    let (client, connection) = h2::client::handshake(connect(gateway.address).await).await.unwrap();
    tokio::spawn(connection);
    client
}
