//! Tests two mesh hops that are connected by mutual TLS. Each test acts as both the client and the
//! server, and checks the exact bytes that arrive.

mod fate;

use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use skiff_gateway_dataplane::server::{Hop, NotServed, Peer, Serving, Side};
use skiff_gateway_dataplane::telemetry::observer::{self, Flow, Observer};
use tokio::sync::watch;

use crate::harness::*;

const IDS: [&str; 2] = ["spiffe://cluster.local/ns/a/sa/web", "spiffe://cluster.local/ns/a/sa/db"];
const GET: &str = "GET / HTTP/1.1|Host: a||";
const OK: &str = "HTTP/1.1 200 OK|Content-Length: 0||";

struct FakePod {
    destination: Mutex<Arc<Destination>>,
    identity: Arc<MeshIdentity>,
    dialler: Option<Dialler>,
    handshakes: Mutex<usize>,
    is_deleted: Mutex<bool>,
    is_direct: Mutex<bool>,
    refusals: Mutex<usize>,
    network_hold: Mutex<Option<OwnedFd>>,
}

impl Observer for FakePod {
    fn begin(&self, _: &mut http::request::Parts) -> Option<observer::Memo> {
        None
    }

    fn request(&self, _: Flow<'_>, _: observer::Outcome<'_>) {}

    fn stream(&self, _: Flow<'_>, refusal: Option<&str>) -> Arc<observer::Totals> {
        *self.refusals.lock() += usize::from(refusal.is_some());
        Arc::default()
    }
}

impl Hop for FakePod {
    fn destination(&self, _: &Peer) -> Result<Arc<Destination>, NotServed> {
        if *self.is_deleted.lock() {
            Err(NotServed::PodEnded)
        } else {
            Ok(self.destination.lock().clone())
        }
    }

    fn observer(&self) -> Option<&dyn Observer> {
        Some(self)
    }

    fn hold_network(&self) -> Option<OwnedFd> {
        self.network_hold.lock().take()
    }

    fn is_direct(&self, _: &Peer) -> bool {
        *self.is_direct.lock()
    }

    fn dialler(&self, _: &Peer) -> Dialler {
        self.dialler.clone().unwrap_or_else(|| Dialler::new(Dialler::default()))
    }

    fn tls(&self) -> BoxFuture<'_, io::Result<Arc<rustls::ServerConfig>>> {
        *self.handshakes.lock() += 1;
        Box::pin(async { Ok(self.identity.server()) })
    }
}

struct MeshMemberDialler(Arc<MeshIdentity>);

impl Dial for MeshMemberDialler {
    fn socket(&self, to: SocketAddr) -> io::Result<tokio::net::TcpSocket> {
        Dialler::PROCESS.socket(to)
    }

    fn identity(&self, _: SocketAddr) -> io::Result<Option<Arc<ClientTls>>> {
        Ok(Some(self.0.client(IDS[1])))
    }
}

struct TestHop {
    pod: Arc<FakePod>,
    side: Side,
    socket: std::net::TcpListener,
    changes: watch::Sender<()>,
    process: Option<(Proxy, Serving)>,
}

impl TestHop {
    fn new(side: Side, identity: Arc<MeshIdentity>, to: SocketAddr) -> Self {
        let dialler =
            (side == Side::Outbound).then(|| Dialler::new(MeshMemberDialler(identity.clone())));
        let destination = Arc::new(Destination::direct(to)).into();
        let pod = Arc::new(FakePod {
            destination,
            identity,
            dialler,
            handshakes: 0.into(),
            refusals: 0.into(),
            network_hold: None.into(),
            is_deleted: false.into(),
            is_direct: false.into(),
        });
        let socket = std::net::TcpListener::bind(ANY_PORT).unwrap();
        let mut end = Self { pod, side, socket, changes: Default::default(), process: None };
        end.start_proxy();
        end
    }

    /// Starts a new proxy on the hop's socket, as a restart of the mesh proxy would. Returns the
    /// previous proxy, if there was one.
    fn start_proxy(&mut self) -> Option<Proxy> {
        let first_request_timeout = 600 * BRIEF;
        let proxy =
            Proxy::start(Options { workers: 1, first_request_timeout, ..test_options() }).unwrap();
        let socket = self.socket.try_clone().unwrap();
        let serving = proxy.serve(socket, self.side, self.pod.clone(), self.changes.subscribe());
        self.process.replace((proxy, serving.unwrap())).map(|(proxy, _)| proxy)
    }

    fn address(&self) -> SocketAddr {
        self.socket.local_addr().unwrap()
    }

    fn set_policy(&self, spec: &str) {
        let policies = with_policy(Route::default(), spec, &[]).policies;
        assert_eq!(policies[0].invalid, None);
        Arc::make_mut(&mut self.pod.destination.lock()).policies = policies;
        self.changes.send_replace(());
    }

    async fn connect_and_send(&self, text: &str) -> TcpStream {
        let mut client = TcpStream::connect(self.address()).await.unwrap();
        write_text(&mut client, text).await;
        client
    }
}

fn start_two_hops(server: SocketAddr) -> [TestHop; 2] {
    let [web, db] = MeshIdentity::with_own_authority(IDS).unwrap();
    let inbound = TestHop::new(Side::Inbound { expects_mesh: true }, db, server);
    [TestHop::new(Side::Outbound, web, inbound.address()), inbound]
}

/// Starts two hops, and opens a connection through them on which the client sends the text `first`.
/// Returns the hops, and the client's and the server's socket.
async fn connect_through_hops(first: &str) -> ([TestHop; 2], [TcpStream; 2]) {
    let listener = TcpListener::bind(ANY_PORT).await.unwrap();
    let ends = start_two_hops(listener.local_addr().unwrap());
    let client = ends[0].connect_and_send(first).await;
    loop {
        let mut server = with_test_timeout(listener.accept()).await.unwrap().0;
        // Skip a connection that closes without data. If the machine has stalled, a hop may have
        // opened a connection that it never used.
        if first.is_empty()
            || with_test_timeout(server.peek(&mut [0])).await.is_ok_and(|length| length > 0)
        {
            expect_text(&mut server, first).await;
            return (ends, [client, server]);
        }
    }
}

/// Writes `text` to the stream. Each `|` stands for CRLF.
async fn write_text(stream: &mut TcpStream, text: &str) {
    stream.write_all(text.replace('|', "\r\n").as_bytes()).await.unwrap();
}

/// Reads from the stream, and asserts that the bytes equal `text`. Each `|` stands for CRLF.
async fn expect_text(stream: &mut TcpStream, text: &str) {
    for (position, byte) in text.replace('|', "\r\n").bytes().enumerate() {
        let got = with_test_timeout(stream.read_u8()).await.expect(text);
        assert_eq!(char::from(got), char::from(byte), "byte {position} of {text}");
    }
}

async fn expect_read_error(stream: &mut TcpStream) -> ErrorKind {
    with_test_timeout(stream.read_u8()).await.unwrap_err().kind()
}

#[tokio::test]
async fn both_ends_get_the_bytes_that_the_other_has_sent() {
    // The client and the server send the texts in each list alternately. The text `.` means that
    // the sender closes its sending side.
    for turns in [
        &[
            "GET /../%?q=\"é\" HTTP/1.1|b: 1|hOST: A_b|X-Forwarded-For: c|B: 2|Connection: close||",
            "HTTP/1.1 200 Fine|content-length: 2|ETag: a|Keep-Alive: 5||hi",
        ][..],
        &["GET / HTTP/1.0||", "HTTP/1.0 200 OK||until", "", "."],
        &["HEAD / HTTP/1.1|Host: a||", "HTTP/1.1 200 OK|Content-Length: 9||"],
        &[
            "POST / HTTP/1.1|transfer-encoding: chunked|Host: a||1|a|0|Sum: 1||",
            "HTTP/1.1 200 OK|Transfer-Encoding: chunked|A: b||1|a|0|Sum: 2||",
        ],
        &[
            "PUT / HTTP/1.1|Content-Length: 1|Expect: 100-continue||",
            "HTTP/1.1 100 Continue||",
            "a",
            OK,
        ],
        &["PUT / HTTP/1.1|Content-Length: 2||a", "HTTP/1.1 200 OK|Content-Length: 2||a", "b", "b"],
        &[
            "GET / HTTP/1.1|Connection: Upgrade|Upgrade: h2c||",
            "HTTP/1.1 101 Go|upgrade: h2c||a",
            "b",
            "c",
        ],
        &["PUT / HTTP/1.0|Content-Length: 2||a", "HTTP/1.0 202 Accepted|Content-Length: 0||", "b"],
        &[GET, "", ".", OK, "", "."],
        &[GET, "."],
        &["", "", GET, "."],
        &[GET, "HTTP/1.1 200 OK|Content-Length: 9||part", "", "."],
        &[GET, "HTTP/1.1 200 OK|Transfer-Encoding: chunked||1|a|", "", "."],
        &["CONNECT a:1 HTTP/1.1||", "HTTP/1.1 200 OK||", "a", "b"],
        &[GET, "ICY 200 OK|a: b||music", "", "."],
        &[GET, "HTTP/1.1 200 OK|Transfer-Encoding: gzip, chunked||0||", GET, OK],
        &["GET http://a/#b HTTP/1.1|A: b| folded||", OK],
        &["", "220 mail|", "EHLO|", "250|", ".", "bye", "", "."],
        &["", "", GET, OK],
        &["ruok", "imok"],
        &["\x16\x03\x01\0\x04\x01\0\0\0", "a"],
    ] {
        let (_ends, [mut to, mut from]) = connect_through_hops(turns[0]).await;
        for turn in &turns[1..] {
            if *turn == "." {
                from.shutdown().await.unwrap();
                assert_eq!(expect_read_error(&mut to).await, ErrorKind::UnexpectedEof, "{turns:?}");
            } else {
                write_text(&mut from, turn).await;
                expect_text(&mut to, turn).await;
            }
            (to, from) = (from, to);
        }
    }
}

#[tokio::test]
async fn a_reset_is_no_clean_end() {
    for (first, answer) in [
        ("ping", "pong"),
        (GET, "HTTP/1.0 200 OK||part"),
        (GET, "HTTP/1.1 200 OK|Content-Length: 9||part"),
    ] {
        let (_ends, [mut client, mut server]) = connect_through_hops(first).await;
        write_text(&mut server, answer).await;
        expect_text(&mut client, answer).await;
        socket2::SockRef::from(&server).set_linger(Some(Duration::ZERO)).unwrap();
        drop(server);
        assert_eq!(expect_read_error(&mut client).await, ErrorKind::ConnectionReset, "{first}");
    }
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind(ANY_PORT).unwrap();
    let ends = start_two_hops(closed.local_addr().unwrap());
    for first in ["", "GET / HTTP/1.1\r\n\r\n"] {
        let refused = async {
            let mut client = TcpStream::connect(ends[0].address()).await?;
            client.write_all(first.as_bytes()).await?;
            client.read_u8().await
        };
        assert_eq!(
            with_test_timeout(refused).await.unwrap_err().kind(),
            ErrorKind::ConnectionReset
        );
    }
}

#[tokio::test]
async fn a_slow_client_gets_all_of_a_truncated_response() {
    let (_ends, [mut client, mut server]) = connect_through_hops(GET).await;
    let response = format!("HTTP/1.1 200 OK|Content-Length: 9999999||{}", "a".repeat(6 << 20));
    let length = response.replace('|', "\r\n").len();
    let mut got = Vec::new();
    tokio::spawn(async move { write_text(&mut server, &response).await });
    tokio::time::sleep(BRIEF).await;
    assert_eq!(with_test_timeout(client.read_to_end(&mut got)).await.unwrap(), length);
}

#[tokio::test]
async fn a_grpc_stream_that_loses_its_server_is_unavailable() {
    let dying = spawn_server(|stream| async {
        let mut connection = h2::server::handshake(stream).await.ok()?;
        let (mut request, mut respond) = connection.accept().await?.ok()?;
        let _open = respond.send_response(http::Response::new(()), false);
        tokio::select! {
            _ = connection.accept() => None,
            _ = request.body_mut().data() => Some(()),
        }
    });
    let ends = start_two_hops(dying.await);
    let (mut sender, connection) =
        h2::client::handshake(ends[0].connect_and_send("").await).await.unwrap();
    tokio::spawn(connection);
    let call = http::Request::post("http://a/b/c").header("content-type", "application/grpc");
    let (response, mut upload) = sender.send_request(call.body(()).unwrap(), false).unwrap();
    let mut body = with_test_timeout(response).await.unwrap().into_body();
    upload.send_data("die".into(), true).unwrap();
    assert_eq!(with_test_timeout(body.trailers()).await.unwrap().unwrap()["grpc-status"], "14");
}

#[tokio::test]
async fn no_form_of_a_request_bypasses_an_access_rule() {
    let [outbound, inbound] = start_two_hops(echo_backend().await);
    inbound.set_policy("authorization: {allow: [{paths: [/]}]}");
    assert_eq!(
        send_request_to(outbound.address(), "GET http://a/").await.header("got"),
        "GET http://a/"
    );
    assert_eq!(send_request_to(outbound.address(), "GET http://a/admin").await.status, 403);
    assert_eq!(
        send_request_to(outbound.address(), "GET /\nupgrade: h2c").await.header("got-upgrade"),
        ""
    );
    for (first, rest, status) in [
        ("", GET, 200),
        ("", "GET /admin HTTP/1.1|Host: a||", 403),
        ("", "GET /admin#/../ HTTP/1.1|Host: a||", 403),
        ("GE", "T http://a/admin HTTP/1.1|Host: a||", 403),
        ("", "GET / HTTP/1.1|Content-Length: 1|Transfer-Encoding: chunked||", 400),
    ] {
        let mut client = outbound.connect_and_send(first).await;
        tokio::time::sleep(BRIEF / 4).await;
        write_text(&mut client, rest).await;
        expect_text(&mut client, &format!("HTTP/1.1 {status}")).await;
    }
    assert_eq!(
        expect_read_error(&mut outbound.connect_and_send("GET /admin|").await).await,
        ErrorKind::ConnectionReset
    );
    expect_text(&mut inbound.connect_and_send(GET).await, "HTTP/1.1 200").await;
    inbound.set_policy("mutualTLS: Strict");
    assert_eq!(
        expect_read_error(&mut inbound.connect_and_send(GET).await).await,
        ErrorKind::ConnectionReset
    );
    expect_text(&mut outbound.connect_and_send(GET).await, "HTTP/1.1 200").await;
}

#[tokio::test]
async fn a_new_access_rule_closes_an_open_stream() {
    let (ends, [mut client, _server]) = connect_through_hops("ping").await;
    ends[1].set_policy("authorization: {allow: []}");
    assert_eq!(expect_read_error(&mut client).await, ErrorKind::ConnectionReset);
    assert_eq!(*ends[1].pod.refusals.lock(), 1);
}

#[tokio::test]
async fn a_stream_that_ends_with_its_pod_is_no_refusal() {
    let ([outbound, _inbound], [_client, mut server]) = connect_through_hops("ping").await;
    *outbound.pod.is_deleted.lock() = true;
    outbound.changes.send_replace(());
    assert_eq!(expect_read_error(&mut server).await, ErrorKind::ConnectionReset);
    assert_eq!(*outbound.pod.refusals.lock(), 0);
}

#[tokio::test]
async fn no_connection_of_a_deleted_pod_holds_up_a_drain() {
    let ([mut end, _inbound], _waiting) = connect_through_hops(GET).await;
    let mut unresponsive = end.connect_and_send("PRI * HTTP/2.0||SM||").await;
    with_test_timeout(unresponsive.read_u8()).await.unwrap();
    let old = end.start_proxy().unwrap();
    *end.pod.is_deleted.lock() = true;
    end.changes.send_replace(());
    with_test_timeout(old.drain(600 * BRIEF)).await;
}

#[tokio::test]
async fn trunks_outlive_their_clients_and_end_without_a_failed_request() {
    let [outbound, mut inbound] = start_two_hops(echo_backend().await);
    Arc::make_mut(&mut outbound.pod.destination.lock()).app_protocol = AppProtocol::Http;
    let post = async || {
        let answer = send_request_to(outbound.address(), "POST /\nconnection: close\n\nbody").await;
        assert_eq!(
            [&answer.body, answer.header("got-connection"), answer.header("skiff-trunk")],
            ["body", "close", ""]
        );
    };
    for _ in 0..20 {
        post().await;
    }
    assert!(*inbound.pod.handshakes.lock() < 10);
    for requests in [0, 20, 20] {
        let old = inbound.start_proxy().unwrap();
        tokio::join!(with_test_timeout(old.drain(600 * BRIEF)), async {
            for _ in 0..requests {
                post().await;
            }
        });
    }
}

#[tokio::test]
async fn the_settings_of_a_grpc_server_are_no_greeting() {
    let eager = spawn_server(async |stream| {
        let mut connection = h2::server::handshake(stream).await.ok()?;
        while let Some(Ok((_, mut client))) = connection.accept().await {
            client.send_response(http::Response::new(()), true).ok()?;
        }
        Some(())
    });
    let [outbound, inbound] = start_two_hops(eager.await);
    inbound.set_policy("fault: {abort: {status: 418}}");
    let client = connect(outbound.address()).await;
    tokio::time::sleep(BRIEF).await;
    assert_eq!(send_request_over(client, "GET http://a/").await.unwrap().status, 418);
}

#[tokio::test]
async fn a_server_may_switch_protocols_before_it_has_the_body() {
    let (_ends, [mut client, mut server]) =
        connect_through_hops("PUT / HTTP/1.1|Upgrade: h2c|Content-Length: 2||a").await;
    write_text(&mut server, "HTTP/1.1 101 Go||c").await;
    tokio::time::sleep(BRIEF).await;
    write_text(&mut client, "b").await;
    expect_text(&mut server, "b").await;
    expect_text(&mut client, "HTTP/1.1 101 Go||c").await;
}

#[tokio::test]
async fn the_gateway_takes_a_body_from_a_stopped_member_to_another() {
    let [web, db] = MeshIdentity::with_own_authority(IDS).unwrap();
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind(ANY_PORT).unwrap();
    let members = [closed.local_addr().unwrap(), echo_backend().await]
        .map(|to| TestHop::new(Side::Inbound { expects_mesh: true }, db.clone(), to));
    let gateway = Gateway::new([route("/", &members.each_ref().map(TestHop::address))]);
    gateway.proxy.set_dialler(Dialler::new(MeshMemberDialler(web)));
    for _ in 0..2 {
        let answer = gateway.send_raw("POST / HTTP/1.0\r\nContent-Length: 4\r\n\r\nbody").await;
        assert!(answer.ends_with("\r\n\r\nbody"), "{answer}");
    }
}
