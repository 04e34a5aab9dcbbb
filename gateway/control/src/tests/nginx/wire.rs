//! An HTTP client and a backend that use plain TCP sockets, because an HTTP library would correct
//! the unusual test requests.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use skiff_test_needs::scaled;

pub(super) const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The response headers that are not compared, because each server sets them in its own way.
const SERVER_SPECIFIC_HEADERS: [&str; 6] =
    ["date", "server", "connection", "content-length", "transfer-encoding", "x-request-id"];

struct RawConnection(BufReader<TcpStream>);

/// The head of an HTTP message: its first line, and its headers with names in lower case.
struct MessageHead(String, Vec<(String, String)>);

/// Sends a request that is written as `METHOD TARGET|HEADER|...||BODY`. Returns the response as a
/// list of lines: the status, the headers, and then the body.
pub(super) fn send_request(address: SocketAddr, host: &str, request: &str) -> Vec<String> {
    let (head, body) = request.split_once("||").unwrap_or((request, ""));
    let body =
        body.parse().map_or_else(|_| body.replace('|', "\r\n"), |bytes: usize| "x".repeat(bytes));
    let mut lines = Vec::from_iter(head.split('|').map(str::to_owned));
    lines[0] += if head.contains(" HTTP/") { "" } else { " HTTP/1.1" };
    lines.extend((!head.contains("|Host:")).then(|| format!("Host: {host}")));
    let has_length = !body.is_empty() && !head.contains("chunked");
    lines.extend(has_length.then(|| format!("Content-Length: {}", body.len())));
    let mut peer = RawConnection::new(TcpStream::connect(address).unwrap());
    peer.send(&format!("{}\r\nX-Request-ID: 1\r\n\r\n{body}", lines.join("\r\n")));

    let response = std::iter::repeat_with(|| peer.read_head())
        .find(|head| head.second_word() != "100")
        .unwrap();
    let status = response.second_word();
    let is_error_page = response.header("backend").is_none() && status != "200";
    let body = if status == "101" {
        peer.send("ping\n");
        peer.read_line()
    } else if is_error_page || request.starts_with("HEAD") {
        String::new()
    } else {
        peer.read_body(&response)
    };
    let is_server_specific = |name: &str| {
        SERVER_SPECIFIC_HEADERS.contains(&name) || is_error_page && name.contains("content-type")
    };
    let headers = response.1.iter().filter(|(name, _)| !is_server_specific(name));
    let headers = headers.map(|(name, value)| format!("{name}: {value}"));
    [status.to_owned()].into_iter().chain(headers).chain(body.lines().map(str::to_owned)).collect()
}

/// Starts a backend whose response describes the request that it received.
///
/// A request can control the response. The request header `Reply-NAME` becomes the response header
/// `NAME`, and `Reply-Status` sets the status. For paths under `/auth`, the prefix is `Auth-`
/// instead of `Reply-`.
pub(super) fn start_echo_backend(number: usize) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            std::thread::spawn(move || {
                respond_to_request(number, RawConnection::new(stream.unwrap()))
            });
        }
    });
    address
}

fn respond_to_request(number: usize, mut peer: RawConnection) {
    let head = peer.read_head();
    let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(peer.read_body(&head));
    let header_lines =
        Vec::from_iter(head.1.iter().map(|(name, value)| format!("got {name}: {value}\n")));
    let body = format!("got {}\n{}got body {hash}", head.0, header_lines.concat());
    let prefix = if head.second_word().starts_with("/auth") { "auth-" } else { "reply-" };
    let mut headers = format!("Backend: {number}\r\n");
    for (name, value) in &head.1 {
        let name = name.strip_prefix(prefix).filter(|name| *name != "status");
        // The value `=NAME` is replaced by the request's header `NAME`, and the value `=` is
        // replaced by the request's first line.
        let value = match value.strip_prefix('=') {
            Some("") => head.0.as_str(),
            Some(other) => head.header(other).unwrap_or("none"),
            None => value.as_str(),
        };
        headers.extend(name.map(|name| format!("{name}: {value}\r\n")));
    }
    if let Some(protocol) = head.header("upgrade") {
        peer.send(&format!(
            "HTTP/1.1 101 OK\r\n{headers}Connection: upgrade\r\nUpgrade: {protocol}\r\n\r\n"
        ));
        let line = peer.read_line();
        return peer.send(&format!("got {} and {line}\n", head.0));
    }
    let status = head.header(&format!("{prefix}status")).unwrap_or("200");
    let body =
        if head.0.starts_with("HEAD") || ["204", "304"].contains(&status) { "" } else { &body };
    let length = body.len();
    peer.send(&format!(
        "HTTP/1.1 {status} OK\r\n{headers}Connection: close\r\nContent-Length: {length}\r\n\r\n{body}"
    ));
}

impl RawConnection {
    fn new(stream: TcpStream) -> Self {
        stream.set_read_timeout(Some(scaled(TEST_TIMEOUT))).unwrap();
        Self(BufReader::new(stream))
    }

    /// Sends `text` and ignores write errors, because a server may reject a request before it has
    /// read all of it. A failure then shows in the response.
    fn send(&mut self, text: &str) {
        let _ = self.0.get_mut().write_all(text.as_bytes());
    }

    fn read_line(&mut self) -> String {
        let mut line = Vec::new();
        let _ = self.0.read_until(b'\n', &mut line);
        String::from_utf8_lossy(&line).trim_end().to_owned()
    }

    fn read_bytes(&mut self, count: u64) -> String {
        let mut text = String::new();
        let _ = self.0.by_ref().take(count).read_to_string(&mut text);
        text
    }

    fn read_head(&mut self) -> MessageHead {
        let first = self.read_line();
        let header = || {
            self.read_line()
                .split_once(':')
                .map(|(name, value)| (name.to_lowercase(), value.trim().to_owned()))
        };
        MessageHead(first, std::iter::from_fn(header).collect())
    }

    fn read_body(&mut self, head: &MessageHead) -> String {
        if head.header("transfer-encoding").is_none() {
            return self.read_bytes(
                head.header("content-length").map_or(0, |length| length.parse().unwrap()),
            );
        }
        let chunk = || {
            let size = u64::from_str_radix(&self.read_line(), 16).ok()?;
            let data = self.read_bytes(size);
            // Skip the line break after the chunk.
            self.read_line();
            (size > 0).then_some(data)
        };
        std::iter::from_fn(chunk).collect()
    }
}

impl MessageHead {
    fn header(&self, name: &str) -> Option<&str> {
        self.1.iter().find(|(header_name, _)| header_name == name).map(|(_, value)| value.as_str())
    }

    /// Returns the second word of the first line, which is the target of a request or the status of
    /// a response.
    fn second_word(&self) -> &str {
        self.0.split(' ').nth(1).unwrap_or("closed")
    }
}
