//! The end of a connection on one side of the hops reaches the other side.

use super::*;

/// The ways to a member: through a Service, to its address, and from outside the mesh.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Path {
    Service,
    Address,
    Outside,
}

const PATHS: [Path; 3] = [Path::Service, Path::Address, Path::Outside];

struct Scene {
    ends: [End; 2],
    listener: TcpListener,
    path: Path,
}

impl Scene {
    async fn new(path: Path) -> Self {
        let listener = TcpListener::bind(ANY_PORT).await.unwrap();
        let ends = mesh(listener.local_addr().unwrap());
        *ends[0].pod.is_direct.lock() = path == Path::Address;
        for end in &ends {
            Arc::make_mut(&mut end.pod.destination.lock()).speaks = AppProtocol::Http;
        }
        Self { ends, listener, path }
    }

    async fn client(&self, first: &str) -> TcpStream {
        self.ends[usize::from(self.path == Path::Outside)].send(first).await
    }

    /// Returns the server's end of the next connection that carries something.
    async fn server(&self) -> TcpStream {
        loop {
            let server = soon(self.listener.accept()).await.unwrap().0;
            if soon(server.peek(&mut [0])).await.is_ok_and(|length| length > 0) {
                return server;
            }
        }
    }

    /// Returns client and server after a request and this answer.
    async fn asked(&self, request: &str, answer: &str) -> [TcpStream; 2] {
        let mut client = self.client(request).await;
        let mut server = self.server().await;
        hear(&mut server, request).await;
        say(&mut server, answer).await;
        hear(&mut client, answer).await;
        [client, server]
    }

    fn endpoints(&self) -> Arc<Endpoints> {
        let route = self.ends[0].pod.destination.lock().route.clone();
        route.backends[0].upstream.as_ref().unwrap().endpoints.clone()
    }
}

/// Ends one side, and returns what the other side learns.
async fn end(one: TcpStream, is_reset: bool, mut other: TcpStream) -> bool {
    socket2::SockRef::from(&one).set_linger(is_reset.then_some(Duration::ZERO)).unwrap();
    drop(one);
    end_of(&mut other).await == ErrorKind::ConnectionReset
}

#[tokio::test]
async fn a_close_stays_a_close_and_a_reset_a_reset() {
    let upgrade = ("GET / HTTP/1.1|Upgrade: a||", "HTTP/1.1 101 Go|Upgrade: a||");
    for path in PATHS {
        // Between requests, a Service may have other endpoints.
        let idle = (path != Path::Service).then_some((GET, OK));
        for (request, answer) in [(GET, ""), upgrade].into_iter().chain(idle) {
            for (is_reset, by_server) in
                [(false, false), (false, true), (true, false), (true, true)]
            {
                let scene = Scene::new(path).await;
                let [mut one, mut other] = scene.asked(request, answer).await;
                if by_server {
                    (one, other) = (other, one);
                }
                let case = format!("{path:?}, {answer:?}, by the server: {by_server}");
                assert_eq!(end(one, is_reset, other).await, is_reset, "{case}");
            }
        }
    }
}

#[tokio::test]
async fn a_head_that_ends_with_its_connection_arrives() {
    for path in PATHS {
        let scene = Scene::new(path).await;
        let [mut client, mut server] = scene.asked(GET, "").await;
        say(&mut server, "HTTP/1.1 200 OK|").await;
        drop(server);
        hear(&mut client, "HTTP/1.1 200 OK|").await;
        assert_eq!(end_of(&mut client).await, ErrorKind::UnexpectedEof);
    }
}

#[tokio::test]
async fn a_tied_connection_stays_and_passes_the_last_words_of_its_server() {
    for path in [Path::Address, Path::Outside] {
        let scene = Scene::new(path).await;
        let [mut client, mut server] = scene.asked(GET, OK).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        say(&mut client, GET).await;
        hear(&mut server, GET).await;
        for text in [OK, "HTTP/1.1 408 Request Timeout|Connection: close||"] {
            say(&mut server, text).await;
            hear(&mut client, text).await;
        }
        assert!(!end(server, false, client).await);
    }
}

#[tokio::test]
async fn a_connection_to_a_service_lasts_as_long_as_its_last_pod() {
    let scene = Scene { ends: mesh(echo().await), ..Scene::new(Path::Service).await };
    let endpoints = scene.endpoints();
    let mut client = scene.client("").await;
    let pod = endpoints.get().to_vec();
    for _ in 0..2 {
        say(&mut client, "HEAD / HTTP/1.1|Host: a||").await;
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(soon(client.read_u8()).await.unwrap());
        }
        assert!(head.starts_with(b"HTTP/1.1 200"));
        endpoints.set_unready(pod.clone());
    }
    endpoints.set_unready(Vec::new());
    assert_eq!(end_of(&mut client).await, ErrorKind::UnexpectedEof);
}

#[tokio::test]
async fn the_goaway_and_the_end_of_a_server_reach_a_client_without_requests() {
    for path in [Path::Address, Path::Outside] {
        for is_graceful in [true, false] {
            let scene = Scene::new(path).await;
            let (_sender, client) = h2::client::handshake(scene.client("").await).await.unwrap();
            let mut client = tokio::spawn(client);
            let mut server = soon(h2::server::handshake(scene.server().await)).await.unwrap();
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
            let _ = soon(client).await.unwrap();
        }
    }
}

#[tokio::test]
async fn an_http2_client_gets_no_settings_while_nothing_listens() {
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind(ANY_PORT).unwrap();
    let [outbound, _inbound] = mesh(closed.local_addr().unwrap());
    *outbound.pod.is_direct.lock() = true;
    let mut client = outbound.send("PRI * HTTP/2.0||SM||").await;
    assert_eq!(end_of(&mut client).await, ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn a_new_guard_ends_only_the_open_requests_that_it_refuses() {
    let events = "HTTP/1.1 200 OK|Transfer-Encoding: chunked||1|a|";
    for path in PATHS {
        let scene = Scene::new(path).await;
        let [mut allowed, mut server] =
            scene.asked("GET / HTTP/1.1|Host: a|Connection: Upgrade|Upgrade: h2c||", events).await;
        let mut denied = Vec::new();
        for answer in ["", events] {
            denied.extend(scene.asked("GET /admin HTTP/1.1|Host: a||", answer).await);
        }
        scene.ends[1].guard("authorization: {deny: [{paths: [/admin]}]}");
        for stream in &mut denied {
            let mut rest = Vec::new();
            let _ = soon(stream.read_to_end(&mut rest)).await;
            // A hop may have repeated the request that had no answer yet.
            assert!(rest.is_empty() || rest.starts_with(b"HTTP/1.1 403"), "{path:?}");
        }
        say(&mut server, "1|b|").await;
        hear(&mut allowed, "1|b|").await;
    }
}

#[tokio::test]
async fn a_new_guard_spares_the_other_streams_of_an_http2_connection() {
    let echoing = server(async |stream| {
        let mut connection = h2::server::handshake(stream).await.ok()?;
        while let Some(Ok((mut request, mut client))) = connection.accept().await {
            let mut reply = client.send_response(http::Response::new(()), false).ok()?;
            tokio::spawn(async move {
                reply.send_data(request.body_mut().data().await?.ok()?, true).ok()
            });
        }
        Some(())
    });
    let ends = mesh(echoing.await);
    let (mut sender, connection) = h2::client::handshake(ends[0].send("").await).await.unwrap();
    tokio::spawn(connection);
    let mut open = async |url| {
        let request = http::Request::post(url).body(()).unwrap();
        let (response, upload) = sender.send_request(request, false).unwrap();
        (soon(response).await.unwrap().into_body(), upload)
    };
    let mut allowed = open("http://a/").await;
    let mut denied = open("http://a/admin").await;
    ends[1].guard("authorization: {deny: [{paths: [/admin]}]}");
    assert!(soon(denied.0.data()).await.unwrap().unwrap_err().is_reset());
    allowed.1.send_data("still".into(), true).unwrap();
    assert_eq!(soon(allowed.0.data()).await.unwrap().unwrap(), "still");
}

#[tokio::test]
async fn a_new_guard_ends_a_tunnel_that_carries_requests() {
    let scene = Scene::new(Path::Service).await;
    let [mut client, _server] =
        scene.asked("GET / HTTP/1.1|Host: a|Upgrade: h2c||", "HTTP/1.1 101 Go||").await;
    scene.ends[1].guard("authorization: {deny: [{paths: [/admin]}]}");
    assert_eq!(end_of(&mut client).await, ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn an_ended_pod_leaves_no_connection_open() {
    let scene = Scene::new(Path::Outside).await;
    let mut idle = scene.asked(GET, OK).await;
    *scene.ends[1].pod.is_deleted.lock() = true;
    scene.ends[1].changes.send_replace(());
    for stream in &mut idle {
        assert_eq!(end_of(stream).await, ErrorKind::ConnectionReset);
    }
}

#[tokio::test]
async fn rules_see_the_login_and_only_a_changed_policy_repeats_it() {
    let scene = Scene::new(Path::Outside).await;
    let group = Arc::new(Mutex::new("staff"));
    let named = group.clone();
    let login = server(move |mut stream| {
        let answer = format!("HTTP/1.0 200 OK|X-Group: {}||", named.lock());
        async move {
            read_until(&mut stream, "\r\n\r\n").await;
            say(&mut stream, &answer).await;
        }
    });
    let policy = format!(
        "externalAuth: {{url: 'http://{}', responseHeaders: [X-Group]}}\n\
         authorization: {{allow: [{{headers: {{x-group: [staff]}}}}]}}",
        login.await
    );
    scene.ends[1].guard(&policy);
    let mut client = scene.client(GET).await;
    let mut server = scene.server().await;
    *group.lock() = "guest";
    hear(&mut scene.client("GET / HTTP/1.1|Host: a|X-Group: staff||").await, "HTTP/1.1 403").await;
    for part in ["HTTP/1.1 200 OK|Transfer-Encoding: chunked||1|a|", "1|b|"] {
        scene.ends[1].guard(&policy);
        tokio::time::sleep(BRIEF).await;
        say(&mut server, part).await;
        hear(&mut client, part).await;
    }
    scene.ends[1].guard(&policy.replace("[staff]", "[staff, admin]"));
    assert_eq!(end_of(&mut client).await, ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn a_busy_client_leaves_a_server_to_others_in_turn() {
    let scene = Scene::new(Path::Service).await;
    let [mut client, mut server] = scene.asked(GET, OK).await;
    soon(async {
        say(&mut client, GET).await;
        while server.peek(&mut [0]).await.unwrap() > 0 {
            hear(&mut server, GET).await;
            say(&mut server, OK).await;
            hear(&mut client, OK).await;
            say(&mut client, GET).await;
        }
    })
    .await;
    hear(&mut scene.server().await, GET).await;
}

#[tokio::test]
async fn a_response_in_flow_control_holds_the_network_of_its_ended_server() {
    let scene = Scene::new(Path::Outside).await;
    let (mut sender, client) = h2::client::handshake(scene.client("").await).await.unwrap();
    tokio::spawn(client);
    let request = http::Request::get("http://a/").body(()).unwrap();
    let (response, _) = sender.send_request(request, true).unwrap();
    let (hold, mut agent) = tokio::net::unix::pipe::pipe().unwrap();
    *scene.ends[1].pod.hold.lock() = hold.into_nonblocking_fd().ok();

    let mut server = soon(h2::server::handshake(scene.server().await)).await.unwrap();
    let (_, mut respond) = soon(server.accept()).await.unwrap().unwrap();
    let mut reply = respond.send_response(http::Response::new(()), false).unwrap();
    reply.send_data(vec![0; 100_000].into(), true).unwrap();
    server.graceful_shutdown();
    assert!(soon(server.accept()).await.is_none());
    tokio::time::sleep(BRIEF).await;
    assert_eq!(agent.try_read(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);

    let mut body = soon(response).await.unwrap().into_body();
    let mut length = 0;
    while let Some(data) = soon(body.data()).await.transpose().unwrap() {
        length += data.len();
        body.flow_control().release_capacity(data.len()).unwrap();
    }
    assert_eq!((length, soon(agent.read(&mut [0])).await.unwrap()), (100_000, 0));
}
