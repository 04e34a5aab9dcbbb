//! Tests the policies for rate limits, caching, body templates, retries, circuit breaking and
//! scaling to zero.

use futures::future::join_all;

use crate::harness::*;

#[tokio::test]
async fn three_gateways_share_one_exact_limit() {
    let route = with_policy(
        route("/", &[echo_backend().await]),
        "rateLimits: [{requests: 5, per: 1h, key: $arg_user}]",
        &[],
    );
    let gateways = [(); 3].map(|()| Gateway::new([route.clone()]));
    let mut peers = gateways
        .each_ref()
        .map(|gateway| gateway.proxy.serve_admin(ANY_PORT, "token".into()).unwrap())
        .to_vec();
    // Add a fourth peer that is broken. One of the other gateways must take over its rate limit
    // keys.
    peers.push(spawn_server(async |stream| drop(stream)).await);
    gateways.iter().zip(&peers).for_each(|(gateway, admin_address)| {
        gateway.proxy.set_peers(*admin_address, peers.clone())
    });
    for user in 0..12 {
        let request = format!("GET /?user={user}");
        let answers = join_all(
            gateways.iter().cycle().take(12).map(|gateway| gateway.send_request(&request)),
        )
        .await;
        assert_eq!(
            [200, 429]
                .map(|status| answers.iter().filter(|answer| answer.status == status).count()),
            [5, 7]
        );
    }
    gateways.iter().for_each(|gateway| _ = gateway.replace_table(http_protocol([route.clone()])));
    assert_ne!(gateways[0].send_request("GET /?user=0").await.header("retry-after"), "");
}

#[tokio::test]
async fn a_request_holds_its_slot_until_its_response_ends() {
    let endless = scripted_backend("HTTP/1.1 200 OK\r\n\r\nfirst", true).await;
    for (spec, status) in
        [("maxConcurrentPerClient: 1", 429), ("circuitBreaker: {maxConcurrent: 1}", 503)]
    {
        let gateway = Gateway::new([with_policy(route("/", &[endless]), spec, &[])]);
        let mut first = connect(gateway.address).await;
        first.write_all(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
        read_until(&mut first, "first").await;
        assert_eq!(gateway.send_request("HEAD /").await.status, status);
        drop(first);
        with_test_timeout(async { while gateway.send_request("HEAD /").await.status != 200 {} })
            .await;
    }
}

#[tokio::test]
async fn the_cache_follows_http() {
    let gateway =
        Gateway::new([with_policy(route("/", &[echo_backend().await]), "cache: {}", &[])]);
    let cacheable = "reply-cache-control: max-age=600\nreply-etag: \"1\"\nreply-vary: language";
    for (request, status, count) in [
        ("GET /", 200, "1"),
        ("GET /", 200, "1"),
        ("GET /\nif-none-match: \"1\"", 304, "1"),
        ("GET /\nlanguage: de", 200, "2"),
        ("GET /\nauthorization: ann", 200, "3"),
        ("GET /\nauthorization: bob", 200, "4"),
        ("HEAD /", 200, "1"),
        ("GET /\ncache-control: no-cache\nstatuses: 304", 200, "5"),
        ("GET /", 200, "5"),
        ("DELETE /", 200, "6"),
        ("GET /", 200, "7"),
    ] {
        let answer = gateway.send_request(&format!("{request}\n{cacheable}")).await;
        assert_eq!((answer.status, answer.header("count")), (status, count), "{request}");
    }
}

#[tokio::test]
async fn cookies_share_only_responses_with_a_stated_lifetime() {
    let spec = "cache: {defaultTTL: 1h}";
    let gateway = Gateway::new([with_policy(route("/", &[echo_backend().await]), spec, &[])]);
    for (request, count) in [
        ("GET /\ncookie: ann", "1"),
        ("GET /\ncookie: bob\nreply-cache-control: max-age=0", "2"),
        ("GET /", "3"),
        ("GET /\ncookie: ann", "4"),
        ("GET /", "3"),
        ("GET /logo\ncookie: ann\nreply-cache-control: max-age=600", "5"),
        ("GET /logo\ncookie: bob", "5"),
    ] {
        let answer = gateway.send_request(&format!("{request}\nreply-etag: \"1\"")).await;
        let headers = ["count", "got-if-none-match"].map(|name| answer.header(name));
        assert_eq!(headers, [count, ""], "{request}");
    }
}

#[tokio::test]
async fn only_whole_bodies_are_cached() {
    for (end, expected) in [("0\r\n\r\n", Some("ab skiff; hit")), ("", None)] {
        let backend = scripted_backend(
            &format!(
                "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n1\r\nb\r\n{end}"
            ),
            false,
        )
        .await;
        let gateway =
            Gateway::new([with_policy(route("/", &[backend]), "cache: {defaultTTL: 1h}", &[])]);
        let ask = async || send_request_over(connect(gateway.address).await, "GET /").await.ok();
        ask().await;
        assert_eq!(
            ask()
                .await
                .map(|answer| format!("{} {}", answer.body, answer.header("cache-status")))
                .as_deref(),
            expected
        );
    }
}

#[tokio::test]
async fn templates_keep_types_and_escape_text() {
    let spec = "{request: {body: {n: '${body.items.0}', note: 'by $arg_name'}}, response: {body: {data: $body, v: 2}}}";
    let gateway = Gateway::new([with_policy(route("/", &[echo_backend().await]), spec, &[])]);
    let answer = gateway.send_request("POST /?name=%22,$host\n\n{\"items\": [3]}").await;
    assert_eq!(answer.json(), json!({"data": {"n": 3, "note": "by \",$host"}, "v": 2}));
}

#[tokio::test]
async fn retries_come_before_the_circuit_opens() {
    let spec = "{retry: {attempts: 1, codes: [500]}, circuitBreaker: {consecutiveFailures: 2, openFor: 1h}}";
    let gateway = Gateway::new([with_policy(route("/", &[echo_backend().await]), spec, &[])]);
    for (status, count) in [(200, "2"), (500, "4"), (500, "6"), (503, "")] {
        let answer = gateway.send_request("POST /\nstatuses: 500 200 500\n\norder").await;
        assert_eq!(
            (answer.status, answer.header("count"), answer.body == "order"),
            (status, count, status != 503)
        );
    }
}

#[tokio::test]
async fn a_request_outwaits_an_endpoint_that_does_not_listen() {
    let refusing = tokio::net::TcpSocket::new_v4().unwrap();
    refusing.bind(ANY_PORT).unwrap();
    let route =
        with_policy(route("/", &[refusing.local_addr().unwrap()]), "waitForBackend: 1m", &[]);
    let endpoints = route.backends[0].upstream.clone().unwrap().endpoints;
    let gateway = Gateway::new([route]);
    let replace = async {
        for next in [vec![], vec![echo_backend().await]] {
            tokio::time::sleep(BRIEF).await;
            endpoints.set(upstream(&next).endpoints.get().to_vec());
        }
    };
    assert_eq!(tokio::join!(gateway.send_request("POST /\n\norder"), replace).0.body, "order");
}

#[tokio::test]
async fn a_request_wakes_a_deployment_and_waits_for_it() {
    let (scale_tx, mut scale_rx) = tokio::sync::mpsc::channel(8);
    let route = with_policy(route("/", &[]), "scaleToZero: {deployment: shop, idleAfter: 1s}", &[]);
    let endpoints = route.backends[0].upstream.clone().unwrap().endpoints;
    let gateway = Gateway::with_options(
        Options { scale_tx: Some(scale_tx), ..test_options() },
        http_protocol([route]),
    );
    assert!(!with_test_timeout(scale_rx.recv()).await.unwrap().awake);
    let start = async {
        assert!(with_test_timeout(scale_rx.recv()).await.unwrap().awake);
        endpoints.set(upstream(&[echo_backend().await]).endpoints.get().to_vec());
    };
    assert_eq!(tokio::join!(gateway.send_request("POST /\n\norder"), start).0.body, "order");
    while with_test_timeout(scale_rx.recv()).await.unwrap().awake {}
}
