//! Helpers that start a gateway, backends and clients for the proxy tests.

pub(crate) use std::net::SocketAddr;
pub(crate) use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
pub(crate) use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
pub(crate) use serde_json::{Value, json};
pub(crate) use skiff_gateway_dataplane::server::{Options, Proxy};
pub(crate) use skiff_gateway_dataplane::table::*;
use skiff_test_needs::scaled;
use tokio::io::{AsyncRead, AsyncWrite};
pub(crate) use tokio::io::{AsyncReadExt, AsyncWriteExt};
pub(crate) use tokio::net::{TcpListener, TcpStream};

pub(crate) const ANY_PORT: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 0);
pub(crate) const BRIEF: Duration = Duration::from_millis(200);

pub(crate) trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

pub(crate) struct Gateway {
    pub(crate) proxy: Proxy,
    pub(crate) address: SocketAddr,
}

impl Gateway {
    pub(crate) fn new(routes: impl Into<Vec<Route>>) -> Self {
        Self::with_options(test_options(), http_protocol(routes))
    }

    pub(crate) fn with_options(options: Options, protocol: Protocol) -> Self {
        let mut gateway = Self { proxy: Proxy::start(options).unwrap(), address: ANY_PORT };
        gateway.address = gateway.replace_table(protocol);
        gateway
    }

    /// Replaces the routing table by a table with one port that serves `protocol`. Returns the
    /// address of that port.
    pub(crate) fn replace_table(&self, protocol: Protocol) -> SocketAddr {
        self.replace_port(Port::new(80, protocol))
    }

    pub(crate) fn replace_port(&self, port: Port) -> SocketAddr {
        let socket = Socket { name: String::new(), bind: ANY_PORT, port: Arc::new(port) };
        self.proxy.apply(&Table { sockets: vec![socket] }).remove(0).unwrap()
    }

    /// Reads the metrics in the same way as the node's agent.
    pub(crate) async fn metrics(&self) -> String {
        let socket = |report| &*format!("\0test-{}/{report}", self.address).leak();
        let (metrics_socket, routes_socket) = (socket("metrics"), socket("routes"));
        let read = async {
            let mut page = String::new();
            let mut stream = tokio::net::UnixStream::connect(metrics_socket).await.unwrap();
            stream.read_to_string(&mut page).await.unwrap();
            page
        };
        // The first arm binds the sockets before the second arm connects.
        tokio::select! {
            biased;
            () = self.proxy.offer_reports(metrics_socket, routes_socket) => unreachable!(),
            page = read => page,
        }
    }

    pub(crate) async fn send_request(&self, request: &str) -> ReceivedResponse {
        send_request_to(self.address, request).await
    }

    /// Sends `bytes` unchanged to the gateway, and returns everything that the gateway sends until
    /// it closes the connection.
    pub(crate) async fn send_raw(&self, bytes: &str) -> String {
        let mut stream = connect(self.address).await;
        let mut response = Vec::new();
        // Ignore errors, because the gateway may reset the connection if it rejects the request
        // early.
        let _ = stream.write_all(bytes.as_bytes()).await;
        let _ = with_test_timeout(stream.read_to_end(&mut response)).await;
        String::from_utf8_lossy(&response).into()
    }
}

pub(crate) fn test_options() -> Options {
    Options { workers: 2, allow_loopback_names: true, ..Options::default() }
}

pub(crate) fn http_protocol(routes: impl Into<Vec<Route>>) -> Protocol {
    Protocol::Http(vec![listener("", routes.into())])
}

pub(crate) fn listener(hostname: &str, routes: Vec<Route>) -> Listener {
    let routes: Vec<_> = routes.into_iter().map(Arc::new).collect();
    let serves = Serves::Http(Arc::new(Routes::new(routes.iter().map(|route| ("", route)), [])));
    Listener {
        name: "web".into(),
        hostname: hostname.into(),
        tls: None,
        serves,
        policies: Vec::new(),
    }
}

pub(crate) fn upstream(addresses: &[SocketAddr]) -> Upstream {
    let list = addresses
        .iter()
        .map(|address| Endpoint { address: Address::Ip(*address), pod: "shop-0".into() });
    Upstream {
        name: "default/shop:80".into(),
        endpoints: Endpoints::new(list.collect()),
        ..Upstream::default()
    }
}

pub(crate) fn backend(upstream: Upstream) -> Backend {
    Backend { weight: 1, upstream: Ok(upstream), filters: Vec::new() }
}

pub(crate) fn route(prefix: &str, addresses: &[SocketAddr]) -> Route {
    Route {
        source: Source { kind: "HTTPRoute", namespace: "default".into(), name: "shop".into() },
        matches: vec![Match { path: PathMatch::Prefix(prefix.into()), ..Match::default() }],
        backends: vec![backend(upstream(addresses))],
        ..Route::default()
    }
}

pub(crate) fn stream_route(address: SocketAddr) -> Arc<StreamRoute> {
    Arc::new(StreamRoute {
        backends: vec![backend(upstream(&[address]))],
        ..StreamRoute::default()
    })
}

/// Gives the route one TrafficPolicy, whose spec is the YAML text `spec`. The policy can refer to a
/// Secret or ConfigMap called `data`, whose entries are the argument `data`.
pub(crate) fn with_policy(route: Route, spec: &str, data: &[(&str, &[u8])]) -> Route {
    let read = |_: &str, name: &str| {
        (name == "data")
            .then(|| data.iter().map(|&(key, value)| (key.into(), value.into())).collect())
    };
    let policy =
        policy::translate("default", "policy", &serde_yaml::from_str(spec).unwrap(), &read);
    Route { policies: vec![Arc::new(policy)], ..route }
}

/// Gives the route one policy, whose settings the function `edit` fills in.
pub(crate) fn with_edited_policy(route: Route, edit: impl FnOnce(&mut Policy)) -> Route {
    let mut policy = Policy::default();
    edit(&mut policy);
    Route { policies: vec![Arc::new(policy)], ..route }
}

pub(crate) struct ReceivedResponse {
    pub(crate) status: u16,
    /// The response's headers, together with its trailers.
    headers: HeaderMap,
    pub(crate) body: String,
}

impl ReceivedResponse {
    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }

    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.body).expect(&self.body)
    }
}

pub(crate) async fn connect(address: SocketAddr) -> Box<dyn Io> {
    Box::new(TcpStream::connect(address).await.unwrap())
}

pub(crate) async fn send_request_to(address: SocketAddr, request: &str) -> ReceivedResponse {
    send_request_over(connect(address).await, request).await.unwrap()
}

/// Sends the request that `text` describes. The text contains `METHOD TARGET`, then header lines,
/// and then an optional body after an empty line. If the target is a whole URL, the request uses
/// HTTP/2.
pub(crate) async fn send_request_over(
    io: Box<dyn Io>,
    text: &str,
) -> hyper::Result<ReceivedResponse> {
    let (head, body) = text.split_once("\n\n").unwrap_or((text, ""));
    let (method, target) = head.lines().next().unwrap().split_once(' ').unwrap();
    let headers = head.lines().skip(1).map(|line| line.split_once(": ").unwrap());
    let request = headers
        .fold(Request::builder().method(method).uri(target), |request, (name, value)| {
            request.header(name, value)
        });
    let io = TokioIo::new(io);
    let body = Full::<Bytes>::from(body.to_owned());
    let response = if target.starts_with("http") {
        let (mut sender, connection) =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), io).await?;
        tokio::spawn(connection);
        with_test_timeout(sender.send_request(request.body(body).unwrap())).await?
    } else {
        let (mut sender, connection) = hyper::client::conn::http1::handshake(io).await?;
        tokio::spawn(connection);
        with_test_timeout(
            sender.send_request(request.header("host", "shop.test").body(body).unwrap()),
        )
        .await?
    };
    let (mut head, body) = response.into_parts();
    let body = with_test_timeout(body.collect()).await?;
    head.headers.extend(body.trailers().cloned().unwrap_or_default());
    Ok(ReceivedResponse {
        status: head.status.as_u16(),
        headers: head.headers,
        body: String::from_utf8_lossy(&body.to_bytes()).into(),
    })
}

pub(crate) async fn with_test_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(scaled(Duration::from_secs(60)), future).await.unwrap()
}

pub(crate) async fn spawn_server<F: Future<Output: Send> + Send + 'static>(
    serve: impl Fn(TcpStream) -> F + Send + 'static,
) -> SocketAddr {
    let listener = TcpListener::bind(ANY_PORT).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream));
        }
    });
    address
}

/// Starts a backend that reads the head of a request, and then sends the fixed text `reply`. If
/// `stays_open` is true, it then echoes all further bytes. Otherwise it closes the connection.
pub(crate) async fn scripted_backend(reply: &str, stays_open: bool) -> SocketAddr {
    let reply = reply.to_owned();
    let serve = move |mut stream: TcpStream, reply: String| async move {
        read_until(&mut stream, "\r\n\r\n").await;
        stream.write_all(reply.as_bytes()).await?;
        let (mut reader, mut writer) = stream.split();
        if stays_open { tokio::io::copy(&mut reader, &mut writer).await } else { Ok(0) }
    };
    spawn_server(move |stream| serve(stream, reply.clone())).await
}

pub(crate) async fn read_until(stream: &mut dyn Io, end: &str) -> String {
    let mut text = String::new();
    while !text.ends_with(end) {
        text.push(with_test_timeout(stream.read_u8()).await.expect(&text).into());
    }
    text
}

/// Starts a backend that responds with the request's body, and returns each request header with the
/// prefix `got-`.
///
/// A request header with the prefix `reply-` is returned without that prefix. The request header
/// `statuses` lists the status for the backend's first request, for its second request, and so on.
/// The last status in the list is used for all later requests.
pub(crate) async fn echo_backend() -> SocketAddr {
    let count = Arc::new(AtomicUsize::new(0));
    spawn_server(move |stream| {
        let count = count.clone();
        let ends = [stream.local_addr().unwrap(), stream.peer_addr().unwrap()];
        let service = hyper::service::service_fn(move |request| {
            echo_response(request, count.fetch_add(1, Ordering::Relaxed) + 1, ends)
        });
        async move {
            hyper_util::server::conn::auto::Builder::new(TokioExecutor::new())
                .serve_connection(TokioIo::new(stream), service)
                .await
        }
    })
    .await
}

type EchoBody = http_body_util::combinators::BoxBody<Bytes, std::convert::Infallible>;

async fn echo_response(
    request: Request<Incoming>,
    count: usize,
    ends: [SocketAddr; 2],
) -> hyper::Result<Response<EchoBody>> {
    let (head, body) = request.into_parts();
    let header =
        |name, default| head.headers.get(name).map_or(default, |value| value.to_str().unwrap());
    let mut response = Response::builder()
        .status(header("statuses", "200").split(' ').take(count).last().unwrap())
        .header("count", count)
        .header("backend", ends[0].to_string())
        .header("peer", ends[1].to_string())
        .header("got", format!("{} {}", head.method, head.uri));
    for (name, value) in &head.headers {
        response = response.header(
            name.as_str().strip_prefix("reply-").map_or(format!("got-{name}"), str::to_owned),
            value,
        );
    }
    let mut body = Full::new(body.collect().await?.to_bytes()).boxed();
    if header("content-type", "") == "application/grpc" {
        let trailers = HeaderMap::from_iter([(
            HeaderName::from_static("grpc-status"),
            header("code", "0").parse().unwrap(),
        )]);
        body = body.with_trailers(std::future::ready(Some(Ok(trailers)))).boxed();
        response = response.header("content-type", "application/grpc");
    }
    Ok(response.body(body).unwrap())
}
