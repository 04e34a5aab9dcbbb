//! The HTTP client for probes and lifecycle hooks.
//!
//! The client sends one request per connection, and does not verify TLS certificates. It follows
//! redirects on the same host. A redirect to another host is returned as the result. Its error
//! messages match those of the kubelet's client, so that users find them in web searches.
//!
//! In two cases the kubelet discards the probe's result, but Skiff counts it:
//! - If the response body stalls within its first 10 KiB, the probe fails.
//! - If the body is cut off, the status code decides whether the probe succeeds.

use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Empty, Limited};
use k8s_openapi::api::core::v1::{Container, HTTPGetAction};
use skiff_api::messages::DEADLINE;
use skiff_api::pod::port_number;
use skiff_http::{HandshakeFailure, Stream};
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};

/// The maximum number of bytes to read from a response body.
pub(super) const MAX_BODY_BYTES: usize = 10 * 1024;

/// An HTTP GET request that was built from the spec of a probe or lifecycle hook.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Request {
    host: String,
    /// The IP address of the pod that the probe or hook belongs to.
    pod_ip: Option<IpAddr>,
    port: u16,
    tls: bool,
    path: String,
    headers: Vec<(String, String)>,
    purpose: Purpose,
}

/// Why a request is sent. The purpose decides the `User-Agent` header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The request is a startup, liveness or readiness probe.
    Probe,
    /// The request is a `postStart` or `preStop` lifecycle hook.
    Hook,
}

impl Purpose {
    pub(super) fn user_agent(self) -> &'static str {
        match self {
            Self::Probe => "kube-probe/1.35",
            Self::Hook => "kube-lifecycle/1.35",
        }
    }
}

/// The HTTP response to a probe or lifecycle hook.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Answer {
    /// The status code.
    pub status: u16,
    /// The start of the response body.
    pub body: String,
    /// The value of the `Location` header, which is the target of a redirect.
    location: Option<String>,
}

/// The reason why an `httpGet` action cannot be turned into a request.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UnknownDestination {
    /// The action names no host, and the pod has no address.
    #[error("the pod has no IP address")]
    NoAddress,
    /// The action's port is neither a valid number nor the name of one of the container's ports.
    #[error("the container has no such port")]
    NoSuchPort,
}

/// The error for a GET request that received no response.
#[derive(Debug, thiserror::Error)]
#[error("Get {url:?}: {cause}")]
pub(crate) struct HttpGetError {
    url: String,
    pub(crate) cause: HttpGetErrorCause,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum HttpGetErrorCause {
    #[error("http: server gave HTTP response to HTTPS client")]
    PlainHttpResponse,
    #[error("stopped after {MAX_REDIRECTS} redirects")]
    TooManyRedirects,
    #[error("context {DEADLINE} exceeded (Client.Timeout exceeded while awaiting headers)")]
    Timeout,
    #[error("{0}")]
    Other(String),
}

/// Formats an address as `HOST:PORT`, with brackets around an IPv6 address.
pub(super) fn host_and_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Formats the error of a failed TCP connection in the same words as Go's `dial tcp` errors.
pub(super) fn dial_error_message(address: &str, error: &std::io::Error) -> String {
    let text = error.to_string();
    // Rust's message starts with a capital letter and ends with the error number. Go's message has
    // neither, so both are changed here.
    let text = text.split(" (os error").next().unwrap_or_default();
    let mut letters = text.chars();
    let first = letters.next().map(|letter| letter.to_ascii_lowercase());
    let text: String = first.into_iter().chain(letters).collect();
    format!("dial tcp {address}: connect: {text}")
}

impl Request {
    fn url(&self) -> String {
        let scheme = if self.tls { "https" } else { "http" };
        format!("{scheme}://{}{}", self.authority(), self.path)
    }

    /// Returns the request's destination as `HOST:PORT`.
    pub(crate) fn authority(&self) -> String {
        host_and_port(&self.host, self.port)
    }

    /// Builds the request that follows a redirect to `location`. Returns `None` if the redirect
    /// leads to another host.
    fn follow_redirect(&self, location: &str) -> Option<Self> {
        let (origin, path) = split_url(location);
        let mut next = self.clone();
        if let Some((scheme, authority)) = origin {
            let target: http::uri::Authority = authority.parse().ok()?;
            if target.host().trim_matches(['[', ']']) != self.host {
                return None;
            }
            next.tls = if scheme.is_empty() { self.tls } else { scheme == "https:" };
            next.port = target.port_u16().unwrap_or(if next.tls { 443 } else { 80 });
            next.headers.retain(|(name, _)| !name.eq_ignore_ascii_case("host"));
            next.path = "/".to_owned();
        }
        next.path = percent_encode_path(&resolve_relative_path(&next.path, path));
        Some(next)
    }

    /// Builds the request for the `httpGet` action `get`. It is sent to the pod's IP address
    /// `host`, unless the action specifies another host.
    pub(crate) fn of(
        get: &HTTPGetAction,
        host: Option<IpAddr>,
        container: &Container,
        purpose: Purpose,
    ) -> Result<Self, UnknownDestination> {
        let to = match get.host.as_deref().filter(|host| !host.is_empty()) {
            Some(host) => host.to_owned(),
            None => host.ok_or(UnknownDestination::NoAddress)?.to_string(),
        };
        let port = port_number(&get.port, container).ok_or(UnknownDestination::NoSuchPort)?;
        let (_, path) = split_url(get.path.as_deref().unwrap_or_default());
        let headers = get.http_headers.iter().flatten();
        let headers = headers.filter(|header| {
            !(header.name.eq_ignore_ascii_case("host") && header.value.is_empty())
        });
        Ok(Self {
            host: to,
            pod_ip: host,
            port,
            tls: get.scheme.as_deref() == Some("HTTPS"),
            path: format!("/{}", percent_encode_path(path.strip_prefix('/').unwrap_or(path))),
            headers: headers.map(|header| (header.name.clone(), header.value.clone())).collect(),
            purpose,
        })
    }

    /// Returns a copy of the request that uses plain HTTP instead of TLS. The `Authorization`
    /// header is removed, so that no credentials are sent unencrypted.
    pub(crate) fn in_plain(&self) -> Self {
        let mut plain = Self { tls: false, ..self.clone() };
        plain.headers.retain(|(name, _)| !name.eq_ignore_ascii_case("authorization"));
        plain
    }
}

/// Splits a URL into two parts. The first is the scheme and the `HOST:PORT` authority, if the URL
/// has them. The second is the path with its query.
fn split_url(url: &str) -> (Option<(&str, &str)>, &str) {
    let url = url.split('#').next().unwrap_or_default();
    let Some((scheme @ ("" | "http:" | "https:"), rest)) = url.split_once("//") else {
        return (None, url);
    };
    let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    (Some((scheme, authority)), path)
}

/// Resolves the path `target`, which may be relative to the path `base`, into an absolute path.
fn resolve_relative_path(base: &str, mut target: &str) -> String {
    fn parent(path: &str) -> &str {
        path.rsplit_once('/').map_or("", |(dir, _)| dir)
    }
    let base = base.split('?').next().unwrap_or_default();
    let mut dir = match target.chars().next() {
        Some('/') => return target.to_owned(),
        Some('?') | None => return format!("{base}{target}"),
        Some(_) => parent(base),
    };
    while let Some((dots @ ("." | ".."), rest)) = target.split_once('/') {
        if dots == ".." {
            dir = parent(dir);
        }
        target = rest;
    }
    format!("{dir}/{target}")
}

/// Percent-encodes the bytes of `path` that are not allowed in an HTTP request line.
fn percent_encode_path(path: &str) -> String {
    let escape = |byte: u8| match byte.is_ascii_graphic() && !b"\"<>`".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    path.bytes().map(escape).collect()
}

/// A probe or hook fails when it has received this many redirects in a row.
const MAX_REDIRECTS: usize = 10;

/// Sends the request, follows redirects and reads the response, all within `timeout`.
pub(crate) async fn get_following_redirects(
    request: &Request,
    timeout: Duration,
) -> Result<Answer, HttpGetError> {
    let first_url = request.url();
    let mut request = request.clone();
    let exchange = async {
        for _ in 0..MAX_REDIRECTS {
            let answer = get_once(&request).await;
            let answer = answer.map_err(|cause| HttpGetError { url: request.url(), cause })?;
            let next =
                answer.location.as_deref().and_then(|location| request.follow_redirect(location));
            match next {
                Some(next) if matches!(answer.status, 301 | 302 | 303 | 307 | 308) => {
                    request = next
                }
                _ => return Ok(answer),
            }
        }
        Err(HttpGetError { url: request.url(), cause: HttpGetErrorCause::TooManyRedirects })
    };
    match tokio::time::timeout(timeout, exchange).await {
        Ok(answer) => answer,
        Err(_) => Err(HttpGetError { url: first_url, cause: HttpGetErrorCause::Timeout }),
    }
}

async fn get_once(request: &Request) -> Result<Answer, HttpGetErrorCause> {
    let stream =
        crate::mesh::connect_to_host(&request.host, request.port, request.pod_ip).await.map_err(
            |error| HttpGetErrorCause::Other(dial_error_message(&request.authority(), &error)),
        )?;
    if request.tls {
        let name = skiff_http::server_name(&request.host)
            .map_err(|error| HttpGetErrorCause::Other(error.to_string()))?;
        let stream = skiff_http::connect_tls(skiff_http::unchecked(), name, stream)
            .await
            .map_err(|error| tls_error_cause(&error))?;
        send_request(request, Box::new(stream)).await
    } else {
        send_request(request, Box::new(stream)).await
    }
}

fn tls_error_cause(error: &std::io::Error) -> HttpGetErrorCause {
    match HandshakeFailure::of(error) {
        HandshakeFailure::NotTls => HttpGetErrorCause::PlainHttpResponse,
        _ => HttpGetErrorCause::Other(error.to_string()),
    }
}

/// Converts an error of hyper into the cause of a failed request. A connection that closed too
/// early is reported as `EOF`, as in Go.
fn hyper_error_cause(error: &hyper::Error) -> HttpGetErrorCause {
    // If the connection fails before the request is written, hyper reports the request as
    // cancelled. The real error is then the source of that error.
    let cause = std::error::Error::source(error).filter(|_| error.is_canceled());
    let error = cause.and_then(|cause| cause.downcast_ref()).unwrap_or(error);
    HttpGetErrorCause::Other(if error.is_incomplete_message() {
        "EOF".to_owned()
    } else {
        error.to_string()
    })
}

/// An empty reader whose first read is pending, so that hyper writes the request before it reads
/// the response. hyper rejects a response that arrives before the request, such as the response of
/// `echo … | nc -l`.
#[derive(Default)]
struct DelayFirstRead {
    has_waited: bool,
}

impl AsyncRead for DelayFirstRead {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        _: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        if std::mem::replace(&mut self.has_waited, true) {
            return Poll::Ready(Ok(()));
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }
}

async fn send_request(
    request: &Request,
    stream: Box<dyn Stream>,
) -> Result<Answer, HttpGetErrorCause> {
    let (reader, writer) = tokio::io::split(stream);
    let stream = tokio::io::join(DelayFirstRead::default().chain(reader), writer);
    let mut builder = http::Request::get(&request.path).header("connection", "close");
    let has_header = |name: &str| {
        request.headers.iter().any(|(header_name, _)| header_name.eq_ignore_ascii_case(name))
    };
    for (name, value) in [
        ("host", request.authority()),
        ("user-agent", request.purpose.user_agent().into()),
        ("accept", "*/*".into()),
    ] {
        if !has_header(name) {
            builder = builder.header(name, value);
        }
    }
    for (name, value) in &request.headers {
        // If the spec sets `User-Agent` or `Accept` to an empty value, that header is not sent.
        let is_removable =
            ["user-agent", "accept"].iter().any(|removable| name.eq_ignore_ascii_case(removable));
        if !(is_removable && value.is_empty()) {
            builder = builder.header(name, value.as_bytes());
        }
    }
    let body = builder.body(Empty::<Bytes>::new());
    let body = body.map_err(|error| HttpGetErrorCause::Other(error.to_string()))?;
    let answer =
        skiff_http::send_once(stream, body).await.map_err(|error| hyper_error_cause(&error))?;
    let status = answer.status().as_u16();
    let location = answer.headers().get(http::header::LOCATION);
    let location = location.and_then(|value| value.to_str().ok()).map(str::to_owned);
    // Read the body, so that the server does not get a broken pipe. Reading stops at
    // `MAX_BODY_BYTES`.
    let body = Limited::new(answer.into_body(), MAX_BODY_BYTES).collect().await;
    let body = body.map(|body| body.to_bytes()).unwrap_or_default();
    let body = String::from_utf8_lossy(&body).into_owned();
    Ok(Answer { status, body, location })
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn requests_send_headers_and_return_the_status() {
        for (status, expected) in [("200 OK", 200), ("302 Found", 302), ("500 Oops", 500)] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let port = listener.local_addr().unwrap().port();
            let server = tokio::spawn(async move {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = vec![0; 1024];
                let read = stream.read(&mut request).await.unwrap();
                let answer = format!("HTTP/1.1 {status}\r\ncontent-length: 2\r\n\r\nhi");
                stream.write_all(answer.as_bytes()).await.unwrap();
                String::from_utf8(request[..read].to_vec()).unwrap()
            });
            let headers = json!([
                {"name": "X-A", "value": "bé"}, {"name": "X-B", "value": ""}, {"name": "Accept", "value": ""},
            ]);
            let action = json!({"path": "healthz?x=1", "port": "web", "httpHeaders": headers});
            let container = json!({"name": "c", "ports": [{"name": "web", "containerPort": port}]});
            let action: HTTPGetAction = serde_json::from_value(action).unwrap();
            let container: Container = serde_json::from_value(container).unwrap();
            let host = Some(IpAddr::from([127, 0, 0, 1]));
            let request = Request::of(&action, host, &container, Purpose::Probe).unwrap();
            let answer = get_following_redirects(&request, Duration::from_secs(5)).await.unwrap();
            assert_eq!(answer.status, expected);
            let seen = server.await.unwrap().to_lowercase();
            assert!(
                seen.starts_with("get /healthz?x=1 http/1.1") && seen.contains("x-a: bé"),
                "{seen}"
            );
            assert!(seen.contains("x-b:") && !seen.contains("accept"), "{seen}");
        }
    }

    fn probe_request(path: &str, port: u16) -> Request {
        let action = json!({"path": path, "port": port, "host": "127.0.0.1"});
        let action: HTTPGetAction = serde_json::from_value(action).unwrap();
        Request::of(&action, None, &Container::default(), Purpose::Probe).unwrap()
    }

    #[tokio::test]
    async fn a_response_may_come_before_the_request() {
        let (stream, mut server) = tokio::io::duplex(1024);
        server.write_all(b"HTTP/1.1 204 OK\n\n").await.unwrap();
        assert_eq!(
            send_request(&probe_request("/", 80), Box::new(stream)).await.unwrap().status,
            204
        );
    }

    /// Starts a server that sends the next of these responses on each connection, and closes its
    /// port after the last. Returns the port.
    async fn serve_responses(answers: Vec<String>) -> u16 {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            for answer in answers {
                let (mut stream, _) = listener.accept().await.unwrap();
                let _ = stream.read(&mut [0; 1024]).await.unwrap();
                let answer = answer.replace("PORT", &port.to_string());
                stream.write_all(answer.as_bytes()).await.unwrap();
            }
        });
        port
    }

    #[tokio::test]
    async fn redirects_are_followed_on_the_same_host() {
        let redirect_to = |location: &str| {
            format!("HTTP/1.1 302 Found\r\nlocation: {location}\r\ncontent-length: 0\r\n\r\n")
        };
        let plain = |status: &str| format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\n\r\n");
        let cases = [
            ("to a path", vec![redirect_to("/b"), plain("500 Oops")], 500),
            ("to an URL", vec![redirect_to("http://127.0.0.1:PORT/b"), plain("200 OK")], 200),
            ("to another host", vec![redirect_to("http://other.example/")], 302),
        ];
        for (name, answers, expected) in cases {
            let port = serve_responses(answers).await;
            let answer =
                get_following_redirects(&probe_request("/a", port), Duration::from_secs(5))
                    .await
                    .unwrap();
            assert_eq!(answer.status, expected, "{name}");
        }
        let elsewhere = "HTTP/1.1 302 Found\r\nlocation: http://other.example/\r\n\
                         content-length: 5\r\n\r\nFound";
        let port = serve_responses(vec![elsewhere.to_owned()]).await;
        let answer = get_following_redirects(&probe_request("/a", port), Duration::from_secs(5))
            .await
            .unwrap();
        assert_eq!(answer.body, "Found", "what the warning shows");
        let port = serve_responses(vec![redirect_to("/a"); 10]).await;
        let error = get_following_redirects(&probe_request("/a", port), Duration::from_secs(5))
            .await
            .unwrap_err()
            .to_string();
        assert!(error.ends_with("stopped after 10 redirects"), "{error}");
    }

    #[tokio::test]
    async fn error_messages_match_the_kubelets() {
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let waits = silent.local_addr().unwrap().port();
        let hangs_up = serve_responses(vec![String::new()]).await;
        let closed = skiff_test_needs::Port::reserve();
        let cases = [
            (closed.number, "dial tcp 127.0.0.1:PORT: connect: connection refused"),
            (hangs_up, "EOF"),
            (waits, "context deadline exceeded (Client.Timeout exceeded while awaiting headers)"),
        ];
        for (port, expected) in cases {
            let limit = Duration::from_millis(if port == waits { 300 } else { 10_000 });
            let error = get_following_redirects(&probe_request("/x", port), limit)
                .await
                .unwrap_err()
                .to_string();
            let expected = expected.replace("PORT", &port.to_string());
            assert_eq!(error, format!("Get \"http://127.0.0.1:{port}/x\": {expected}"));
        }
    }

    #[test]
    fn paths_and_redirects_are_read_as_urls() {
        for (path, expected) in
            [("?a", "/?a"), ("/a b%20ü#c", "/a%20b%20%C3%BC"), ("http://h/a", "/a")]
        {
            assert_eq!(probe_request(path, 80).path, expected);
        }
        let cases = [
            ("login", "/a/login"),
            ("./c/d", "/a/c/d"),
            ("../c", "/c"),
            ("?y", "/a/b?y"),
            ("//127.0.0.1", "/"),
        ];
        for (location, expected) in cases {
            assert_eq!(
                probe_request("/a/b?x=/", 80).follow_redirect(location).unwrap().path,
                expected
            );
        }
    }
}
