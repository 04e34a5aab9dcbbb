//! Tests forwarding, filters, load balancing, the replacement of the routing table, and the admin
//! port.

use crate::harness::*;

#[tokio::test]
async fn backends_learn_the_real_client_over_a_pooled_connection() {
    let gateway = Gateway::with_options(
        Options { workers: 1, ..test_options() },
        http_protocol([route("/cart", &[echo_backend().await])]),
    );
    let forged = "x-forwarded-for: a\nx_forwarded_for: b\nconnection: x-real-ip, hop, host\nhop: 1";
    let first = gateway.send_request(&format!("GET /cart//a/../b?q=%2e\n{forged}")).await;
    let got = [
        "got",
        "got-host",
        "got-x-forwarded-for",
        "got-x-real-ip",
        "got-x_forwarded_for",
        "got-hop",
    ];
    assert_eq!(
        got.map(|name| first.header(name)),
        ["GET /cart//a/../b?q=%2e", "shop.test", "127.0.0.1", "127.0.0.1", "", ""]
    );
    assert_eq!(first.header("x-request-id").len(), 32);
    assert_eq!(first.header("x-request-id"), first.header("got-x-request-id"));
    let large = "x".repeat(5 << 20);
    let second = gateway.send_request(&format!("POST /cart\n\n{large}")).await;
    assert!(second.body == large);
    assert_eq!(second.header("peer"), first.header("peer"));
    for target in ["/cart", "http://shop.test/cart"] {
        assert_eq!(
            gateway.send_request(&format!("HEAD {target}\n\nfour")).await.header("content-length"),
            "4"
        );
    }
    assert_eq!(gateway.send_request("GET /carts").await.status, 404);
}

#[tokio::test]
async fn filters_edit_requests_and_responses() {
    let gateway = Gateway::new([]);
    let echo = echo_backend().await;
    let edits =
        HeaderEdits { set: vec![("a".parse().unwrap(), 1.into())], ..HeaderEdits::default() };
    let path = Some(PathRewrite::Prefix("/new".into()));
    let redirect = Redirect {
        status: http::StatusCode::FOUND,
        scheme: None,
        hostname: None,
        port: Some(81),
        path,
    };
    let cors = |origin: &str| {
        Filter::Cors(Box::new(Cors { origins: vec![origin.into()], ..Cors::default() }))
    };
    for (filter, header, expected) in [
        (Filter::RequestHeaders(edits.clone()), "got-a", "1"),
        (Filter::ResponseHeaders(edits), "a", "1"),
        (Filter::RewriteHost("inner".parse().unwrap()), "got-host", "inner"),
        (Filter::RewritePath(PathRewrite::Prefix("/".into())), "got", "GET /x?q"),
        (
            Filter::RewritePath(PathRewrite::Template(Template::parse("/?a=$http_a").unwrap())),
            "got",
            "GET /?a=%26b&q",
        ),
        (Filter::Redirect(redirect), "location", "http://shop.test:81/new/x?q"),
        (Filter::RequireHttps, "location", "https://shop.test/old/x?q"),
        (cors("https://*.test"), "access-control-allow-origin", "https://app.test"),
        (cors("https://*.app.test"), "access-control-allow-origin", ""),
    ] {
        gateway.replace_table(http_protocol([Route {
            filters: vec![filter],
            ..route("/old", &[echo])
        }]));
        assert_eq!(
            gateway
                .send_request("GET /old/x?q\na: &b\norigin: https://app.test")
                .await
                .header(header),
            expected
        );
    }
}

#[tokio::test]
async fn a_silent_mirror_gets_the_body_and_delays_nothing() {
    let shadow = TcpListener::bind(ANY_PORT).await.unwrap();
    let filters = vec![Filter::Mirror(upstream(&[shadow.local_addr().unwrap()]), 1.0)];
    let gateway = Gateway::new([Route { filters, ..route("/", &[echo_backend().await]) }]);
    for target in ["/buy", "http://shop.test/buy"] {
        assert_eq!(gateway.send_request(&format!("POST {target}\n\norder")).await.body, "order");
        assert!(
            read_until(&mut with_test_timeout(shadow.accept()).await.unwrap().0, "order")
                .await
                .starts_with("POST /buy ")
        );
    }
}

#[tokio::test]
async fn sessions_and_canary_rules_select_the_endpoint() {
    let mut route = route("/", &[echo_backend().await, echo_backend().await]);
    let canary = echo_backend().await;
    route.backends.push(Backend { weight: 0, ..backend(upstream(&[canary])) });
    route
        .overrides
        .push((Condition::Cookie("canary".into(), ValueMatch::Exact("always".into())), 1));
    route.affinity =
        Some(Box::new(Affinity::Cookie { name: "route".into(), attributes: "Path=/".into() }));
    let gateway = Gateway::new([route]);
    let first = gateway.send_request("GET /").await;
    assert_ne!(gateway.send_request("GET /").await.header("backend"), first.header("backend"));
    for _ in 0..4 {
        let next =
            gateway.send_request(&format!("GET /\ncookie: {}", first.header("set-cookie"))).await;
        assert_eq!(
            (next.header("backend"), next.header("set-cookie")),
            (first.header("backend"), "")
        );
    }
    assert_eq!(
        gateway.send_request("GET /\ncookie: a=b; canary=always").await.header("backend"),
        canary.to_string()
    );
}

#[tokio::test]
async fn only_harmless_requests_are_repeated() {
    let refusing = tokio::net::TcpSocket::new_v4().unwrap();
    refusing.bind(ANY_PORT).unwrap();
    let closing = scripted_backend("", false).await;
    let echo = echo_backend().await;
    for (first, request, status) in [
        (refusing.local_addr().unwrap(), "POST /\n\norder", 200),
        (closing, "GET /", 200),
        (closing, "POST /", 502),
    ] {
        assert_eq!(
            Gateway::new([route("/", &[first, echo])]).send_request(request).await.status,
            status,
            "{request}"
        );
    }
}

#[tokio::test]
async fn an_open_request_survives_a_swap_and_a_drain() {
    let gateway = Gateway::new([route("/", &[echo_backend().await])]);
    let mut client = connect(gateway.address).await;
    client
        .write_all(
            b"PUT / HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 4\r\n\r\n",
        )
        .await
        .unwrap();
    read_until(&mut client, "100 Continue").await;
    assert_eq!(gateway.replace_table(http_protocol([])), gateway.address);
    assert_eq!(gateway.send_request("GET /").await.status, 404);
    let finish = async {
        client.write_all(b"late").await.unwrap();
        read_until(&mut client, "late").await
    };
    let ((), response) = with_test_timeout(futures::future::join(
        gateway.proxy.drain(Duration::from_secs(600)),
        finish,
    ))
    .await;
    assert!(response.contains("200 OK") && response.contains("Connection: close"), "{response}");
}

#[tokio::test]
async fn the_admin_port_counts_and_explains() {
    let echo = echo_backend().await;
    let gateway = Gateway::new([route("/cart", &[echo])]);
    let admin = gateway.proxy.serve_admin(ANY_PORT, "token".into()).unwrap();
    gateway.send_raw("GET /cart HTTP/1.0\r\nstatuses: 500\r\n\r\n").await;
    let series =
        r#"requests_total{kind="HTTPRoute",namespace="default",route="shop",code="5xx"} 1"#;
    assert!(gateway.metrics().await.contains(series));
    for path in ["/metrics", "/routes", "/consumers", "/peer/take", "/other"] {
        let response = send_request_to(admin, &format!("GET {path}")).await;
        assert!(response.status == 403 && !response.body.contains("shop"), "{path}");
    }
    assert_eq!(send_request_to(admin, "GET /healthz").await.status, 200);

    let question = json!({"method": "GET", "url": "http://shop.test/cart", "headers": []});
    let explain = async |token| {
        send_request_to(
            admin,
            &format!("POST /explain\nx-skiff-gateway-token: {token}\n\n{question}"),
        )
        .await
    };
    assert_eq!(explain("wrong").await.status, 403);
    assert_eq!(
        explain("token").await.json()[0]["steps"][4],
        json!(["Endpoint", format!("{echo}, pod shop-0")])
    );
    gateway.replace_table(http_protocol([]));
    assert_eq!(explain("token").await.json()[0]["outcome"], "404 Not Found: no route matches");
    assert_eq!(
        send_request_to(admin, "GET /routes\nx-skiff-gateway-token: token").await.body,
        "[]"
    );
}

#[tokio::test]
async fn a_canary_without_endpoints_gets_no_requests() {
    let main = echo_backend().await;
    let mut route = Route { falls_back: true, ..route("/", &[main]) };
    route.backends[0].weight = 0;
    route.backends.push(backend(upstream(&[])));
    let gateway = Gateway::new([route]);
    assert_eq!(gateway.send_request("GET /").await.header("backend"), main.to_string());

    let admin = gateway.proxy.serve_admin(ANY_PORT, "token".into()).unwrap();
    let question = json!({"method": "GET", "url": "http://shop.test/", "headers": []});
    let request = format!("POST /explain\nx-skiff-gateway-token: token\n\n{question}");
    let steps = send_request_to(admin, &request).await.json()[0]["steps"].clone();
    assert!(steps[3][1].as_str().unwrap().contains("in place of"), "{steps}");
    assert_eq!(steps[4][1], format!("{main}, pod shop-0"));
}
