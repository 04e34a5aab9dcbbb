//! Tests that a close or a reset on one side of the two mesh hops reaches the application on the
//! other side.

use super::*;

/// The ways in which a client can reach a mesh member: through a Service, directly at its address,
/// or from outside the mesh.
#[derive(Clone, Copy, Debug, PartialEq)]
enum AccessPath {
    Service,
    Address,
    Outside,
}

const PATHS: [AccessPath; 3] = [AccessPath::Service, AccessPath::Address, AccessPath::Outside];

struct MeshFixture {
    hops: [TestHop; 2],
    listener: TcpListener,
    path: AccessPath,
}

impl MeshFixture {
    async fn new(path: AccessPath) -> Self {
        let listener = TcpListener::bind(ANY_PORT).await.unwrap();
        let ends = start_two_hops(listener.local_addr().unwrap());
        *ends[0].pod.is_direct.lock() = path == AccessPath::Address;
        for end in &ends {
            Arc::make_mut(&mut end.pod.destination.lock()).app_protocol = AppProtocol::Http;
        }
        Self { hops: ends, listener, path }
    }

    async fn connect_client(&self, first: &str) -> TcpStream {
        self.hops[usize::from(self.path == AccessPath::Outside)].connect_and_send(first).await
    }

    /// Accepts connections until one of them carries data, and returns the server's socket of that
    /// connection.
    async fn accept_server_side(&self) -> TcpStream {
        loop {
            let server = with_test_timeout(self.listener.accept()).await.unwrap().0;
            if with_test_timeout(server.peek(&mut [0])).await.is_ok_and(|length| length > 0) {
                return server;
            }
        }
    }

    /// Opens a connection, and exchanges `request` and `response` on it. Returns the client's and
    /// the server's socket.
    async fn exchange_once(&self, request: &str, response: &str) -> [TcpStream; 2] {
        let mut client = self.connect_client(request).await;
        let mut server = self.accept_server_side().await;
        expect_text(&mut server, request).await;
        write_text(&mut server, response).await;
        expect_text(&mut client, response).await;
        [client, server]
    }

    fn endpoints(&self) -> Arc<Endpoints> {
        let route = self.hops[0].pod.destination.lock().route.clone();
        route.backends[0].upstream.as_ref().unwrap().endpoints.clone()
    }
}

/// Closes the socket `closing`, with a reset if `is_reset` is true. Returns whether the socket
/// `other` then receives a reset.
async fn close_and_detect_reset(closing: TcpStream, is_reset: bool, mut other: TcpStream) -> bool {
    socket2::SockRef::from(&closing).set_linger(is_reset.then_some(Duration::ZERO)).unwrap();
    drop(closing);
    expect_read_error(&mut other).await == ErrorKind::ConnectionReset
}

#[tokio::test]
async fn a_close_stays_a_close_and_a_reset_a_reset() {
    let upgrade = ("GET / HTTP/1.1|Upgrade: a||", "HTTP/1.1 101 Go|Upgrade: a||");
    for path in PATHS {
        // Skip the idle connection for a Service. It can outlive its server, because the next
        // request may use another endpoint.
        let idle = (path != AccessPath::Service).then_some((GET, OK));
        for (request, answer) in [(GET, ""), upgrade].into_iter().chain(idle) {
            for (is_reset, by_server) in
                [(false, false), (false, true), (true, false), (true, true)]
            {
                let scene = MeshFixture::new(path).await;
                let [mut closing, mut other] = scene.exchange_once(request, answer).await;
                if by_server {
                    std::mem::swap(&mut closing, &mut other);
                }
                let case = format!("{path:?}, {answer:?}, by the server: {by_server}");
                assert_eq!(
                    close_and_detect_reset(closing, is_reset, other).await,
                    is_reset,
                    "{case}"
                );
            }
        }
    }
}

#[tokio::test]
async fn a_head_that_ends_with_its_connection_arrives() {
    for path in PATHS {
        let scene = MeshFixture::new(path).await;
        let [mut client, mut server] = scene.exchange_once(GET, "").await;
        write_text(&mut server, "HTTP/1.1 200 OK|").await;
        drop(server);
        expect_text(&mut client, "HTTP/1.1 200 OK|").await;
        assert_eq!(expect_read_error(&mut client).await, ErrorKind::UnexpectedEof);
    }
}

#[tokio::test]
async fn a_tied_connection_stays_and_passes_the_last_words_of_its_server() {
    for path in [AccessPath::Address, AccessPath::Outside] {
        let scene = MeshFixture::new(path).await;
        let [mut client, mut server] = scene.exchange_once(GET, OK).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        write_text(&mut client, GET).await;
        expect_text(&mut server, GET).await;
        for text in [OK, "HTTP/1.1 408 Request Timeout|Connection: close||"] {
            write_text(&mut server, text).await;
            expect_text(&mut client, text).await;
        }
        assert!(!close_and_detect_reset(server, false, client).await);
    }
}

#[tokio::test]
async fn a_connection_to_a_service_lasts_as_long_as_its_last_pod() {
    let scene = MeshFixture {
        hops: start_two_hops(echo_backend().await),
        ..MeshFixture::new(AccessPath::Service).await
    };
    let endpoints = scene.endpoints();
    let mut client = scene.connect_client("").await;
    let pod = endpoints.get().to_vec();
    for _ in 0..2 {
        write_text(&mut client, "HEAD / HTTP/1.1|Host: a||").await;
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(with_test_timeout(client.read_u8()).await.unwrap());
        }
        assert!(head.starts_with(b"HTTP/1.1 200"));
        endpoints.set_unready(pod.clone());
    }
    endpoints.set_unready(Vec::new());
    assert_eq!(expect_read_error(&mut client).await, ErrorKind::UnexpectedEof);
}

#[tokio::test]
async fn the_goaway_and_the_end_of_a_server_reach_a_client_without_requests() {
    for path in [AccessPath::Address, AccessPath::Outside] {
        for is_graceful in [true, false] {
            let scene = MeshFixture::new(path).await;
            let (_sender, client) =
                h2::client::handshake(scene.connect_client("").await).await.unwrap();
            let mut client = tokio::spawn(client);
            let mut server =
                with_test_timeout(h2::server::handshake(scene.accept_server_side().await))
                    .await
                    .unwrap();
            tokio::select! {
                _ = server.accept() => panic!("the server's connection has ended"),
                _ = &mut client => panic!("the client's connection has ended"),
                () = tokio::time::sleep(BRIEF) => {}
            }
            if is_graceful {
                server.graceful_shutdown();
                tokio::spawn(async move { while server.accept().await.is_some() {} });
            } else {
                drop(server);
            }
            let _ = with_test_timeout(client).await.unwrap();
        }
    }
}

#[tokio::test]
async fn an_http2_client_gets_no_settings_while_nothing_listens() {
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind(ANY_PORT).unwrap();
    let [outbound, _inbound] = start_two_hops(closed.local_addr().unwrap());
    *outbound.pod.is_direct.lock() = true;
    let mut client = outbound.connect_and_send("PRI * HTTP/2.0||SM||").await;
    assert_eq!(expect_read_error(&mut client).await, ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn a_new_access_rule_cancels_only_the_open_requests_that_it_rejects() {
    let events = "HTTP/1.1 200 OK|Transfer-Encoding: chunked||1|a|";
    for path in PATHS {
        let scene = MeshFixture::new(path).await;
        let [mut allowed, mut server] = scene
            .exchange_once("GET / HTTP/1.1|Host: a|Connection: Upgrade|Upgrade: h2c||", events)
            .await;
        let mut denied = Vec::new();
        for answer in ["", events] {
            denied.extend(scene.exchange_once("GET /admin HTTP/1.1|Host: a||", answer).await);
        }
        scene.hops[1].set_policy("authorization: {deny: [{paths: [/admin]}]}");
        for stream in &mut denied {
            let mut rest = Vec::new();
            let _ = with_test_timeout(stream.read_to_end(&mut rest)).await;
            // A 403 is possible too, because a hop may have retried the request that had no
            // response yet.
            assert!(rest.is_empty() || rest.starts_with(b"HTTP/1.1 403"), "{path:?}");
        }
        write_text(&mut server, "1|b|").await;
        expect_text(&mut allowed, "1|b|").await;
    }
}

#[tokio::test]
async fn a_new_access_rule_spares_the_other_streams_of_an_http2_connection() {
    let echoing = spawn_server(async |stream| {
        let mut connection = h2::server::handshake(stream).await.ok()?;
        while let Some(Ok((mut request, mut client))) = connection.accept().await {
            let mut reply = client.send_response(http::Response::new(()), false).ok()?;
            tokio::spawn(async move {
                reply.send_data(request.body_mut().data().await?.ok()?, true).ok()
            });
        }
        Some(())
    });
    let ends = start_two_hops(echoing.await);
    let (mut sender, connection) =
        h2::client::handshake(ends[0].connect_and_send("").await).await.unwrap();
    tokio::spawn(connection);
    let mut open = async |url| {
        let request = http::Request::post(url).body(()).unwrap();
        let (response, upload) = sender.send_request(request, false).unwrap();
        (with_test_timeout(response).await.unwrap().into_body(), upload)
    };
    let mut allowed = open("http://a/").await;
    let mut denied = open("http://a/admin").await;
    ends[1].set_policy("authorization: {deny: [{paths: [/admin]}]}");
    assert!(with_test_timeout(denied.0.data()).await.unwrap().unwrap_err().is_reset());
    allowed.1.send_data("still".into(), true).unwrap();
    assert_eq!(with_test_timeout(allowed.0.data()).await.unwrap().unwrap(), "still");
}

#[tokio::test]
async fn a_new_access_rule_closes_a_tunnel_that_carries_requests() {
    let scene = MeshFixture::new(AccessPath::Service).await;
    let [mut client, _server] =
        scene.exchange_once("GET / HTTP/1.1|Host: a|Upgrade: h2c||", "HTTP/1.1 101 Go||").await;
    scene.hops[1].set_policy("authorization: {deny: [{paths: [/admin]}]}");
    assert_eq!(expect_read_error(&mut client).await, ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn an_ended_pod_leaves_no_connection_open() {
    let scene = MeshFixture::new(AccessPath::Outside).await;
    let mut idle = scene.exchange_once(GET, OK).await;
    *scene.hops[1].pod.is_deleted.lock() = true;
    scene.hops[1].changes.send_replace(());
    for stream in &mut idle {
        assert_eq!(expect_read_error(stream).await, ErrorKind::ConnectionReset);
    }
}

#[tokio::test]
async fn rules_see_the_login_and_only_a_changed_policy_repeats_it() {
    let scene = MeshFixture::new(AccessPath::Outside).await;
    let group = Arc::new(Mutex::new("staff"));
    let named = group.clone();
    let login = spawn_server(move |mut stream| {
        let answer = format!("HTTP/1.0 200 OK|X-Group: {}||", named.lock());
        async move {
            read_until(&mut stream, "\r\n\r\n").await;
            write_text(&mut stream, &answer).await;
        }
    });
    let policy = format!(
        "externalAuth: {{url: 'http://{}', responseHeaders: [X-Group]}}\n\
         authorization: {{allow: [{{headers: {{x-group: [staff]}}}}]}}",
        login.await
    );
    scene.hops[1].set_policy(&policy);
    let mut client = scene.connect_client(GET).await;
    let mut server = scene.accept_server_side().await;
    *group.lock() = "guest";
    expect_text(
        &mut scene.connect_client("GET / HTTP/1.1|Host: a|X-Group: staff||").await,
        "HTTP/1.1 403",
    )
    .await;
    for part in ["HTTP/1.1 200 OK|Transfer-Encoding: chunked||1|a|", "1|b|"] {
        scene.hops[1].set_policy(&policy);
        tokio::time::sleep(BRIEF).await;
        write_text(&mut server, part).await;
        expect_text(&mut client, part).await;
    }
    scene.hops[1].set_policy(&policy.replace("[staff]", "[staff, admin]"));
    assert_eq!(expect_read_error(&mut client).await, ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn a_busy_connection_to_a_server_is_closed_so_that_other_clients_get_a_chance() {
    let scene = MeshFixture::new(AccessPath::Service).await;
    let [mut client, mut server] = scene.exchange_once(GET, OK).await;
    with_test_timeout(async {
        write_text(&mut client, GET).await;
        while server.peek(&mut [0]).await.unwrap() > 0 {
            expect_text(&mut server, GET).await;
            write_text(&mut server, OK).await;
            expect_text(&mut client, OK).await;
            write_text(&mut client, GET).await;
        }
    })
    .await;
    expect_text(&mut scene.accept_server_side().await, GET).await;
}

#[tokio::test]
async fn a_response_in_flow_control_holds_the_network_of_its_ended_server() {
    let scene = MeshFixture::new(AccessPath::Outside).await;
    let (mut sender, client) = h2::client::handshake(scene.connect_client("").await).await.unwrap();
    tokio::spawn(client);
    let request = http::Request::get("http://a/").body(()).unwrap();
    let (response, _) = sender.send_request(request, true).unwrap();
    let (hold, mut agent) = tokio::net::unix::pipe::pipe().unwrap();
    *scene.hops[1].pod.network_hold.lock() = hold.into_nonblocking_fd().ok();

    let mut server =
        with_test_timeout(h2::server::handshake(scene.accept_server_side().await)).await.unwrap();
    let (_, mut respond) = with_test_timeout(server.accept()).await.unwrap().unwrap();
    let mut reply = respond.send_response(http::Response::new(()), false).unwrap();
    reply.send_data(vec![0; 100_000].into(), true).unwrap();
    server.graceful_shutdown();
    assert!(with_test_timeout(server.accept()).await.is_none());
    tokio::time::sleep(BRIEF).await;
    assert_eq!(agent.try_read(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);

    let mut body = with_test_timeout(response).await.unwrap().into_body();
    let mut length = 0;
    while let Some(data) = with_test_timeout(body.data()).await.transpose().unwrap() {
        length += data.len();
        body.flow_control().release_capacity(data.len()).unwrap();
    }
    assert_eq!((length, with_test_timeout(agent.read(&mut [0])).await.unwrap()), (100_000, 0));
}
