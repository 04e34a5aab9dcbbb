//! Tests malformed and oversized input, which authenticated clients send over TLS. The server must
//! respond to every request with an error within a time limit, and must stay available.

mod audit;
mod documents;
mod queries;
mod slow_peers;
mod upgrades;

use crate::common::{ANSWER_DEADLINE, Server, https};
use serde_json::Value;
use skiff_apiserver::pki::Leaf;
use skiff_test_needs::scaled;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::client::TlsStream;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const PODS: &str = "/api/v1/namespaces/default/pods";
const JSON: &str = "application/json";
const YAML: &str = "application/yaml";

/// Opens a TLS connection to the API server with an administrator's client certificate.
pub(crate) async fn connect_as_admin(server: &Server) -> TlsStream<TcpStream> {
    let leaf = Leaf::client("admin", &["system:masters"]);
    let issued = server.server.pki().ca().issue(&leaf, jiff::Timestamp::now()).unwrap();
    https::connect(server, Some(&issued)).await.unwrap()
}

/// Sends `request` as raw bytes on a new connection. Returns all bytes that the server sends until
/// it closes the connection.
async fn send_raw_bytes(server: &Server, request: Vec<u8>) -> Vec<u8> {
    let (mut reader, mut writer) = tokio::io::split(connect_as_admin(server).await);
    // Write in a separate task and ignore errors, because the server may respond and close the
    // connection before it has read the whole request.
    let sending = tokio::spawn(async move {
        let _ = writer.write_all(&request).await;
        writer
    });
    let mut answer = Vec::new();
    let reading = reader.read_to_end(&mut answer);
    let _ = timeout(scaled(ANSWER_DEADLINE), reading)
        .await
        .expect("the server should respond before the deadline");
    sending.abort();
    answer
}

/// Returns the status code and the JSON body of a raw HTTP response.
fn parse_response(answer: &[u8]) -> (u16, Value) {
    let text = String::from_utf8_lossy(answer);
    let (head, body) = text.split_once("\r\n\r\n").unwrap_or((&text, ""));
    let code = head.split(' ').nth(1).and_then(|code| code.parse().ok()).unwrap_or(0);
    // A chunked body has chunk lengths before and after the JSON, so take only the text between the
    // outer braces.
    let start = body.find('{').unwrap_or(0);
    let end = body.rfind('}').map_or(0, |end| end + 1);
    (code, serde_json::from_str(body.get(start..end).unwrap_or_default()).unwrap_or_default())
}

/// Sends one HTTP request as an administrator, and returns the status code and the JSON body.
async fn send_request(
    server: &Server,
    method: &str,
    uri: &str,
    media: &str,
    body: &[u8],
) -> (u16, Value) {
    let mut request = format!(
        "{method} {uri} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Type: {media}\r\n\
         Content-Length: {}\r\n\r\n",
        body.len()
    )
    .into_bytes();
    request.extend_from_slice(body);
    parse_response(&send_raw_bytes(server, request).await)
}

async fn send_get(server: &Server, uri: &str) -> (u16, Value) {
    send_request(server, "GET", uri, JSON, b"").await
}

/// Asserts that a response has the `expected` status code, and that its body is a failure `Status`
/// with a message. `what` identifies the test case if an assertion fails.
#[track_caller]
fn assert_refused(what: &str, (code, body): &(u16, Value), expected: u16) {
    assert_eq!(*code, expected, "{what}: {body}");
    assert_eq!(body["kind"], "Status", "{what}: {body}");
    assert_eq!(body["status"], "Failure", "{what}");
    assert_eq!(body["code"], expected, "{what}");
    assert!(body["message"].as_str().is_some_and(|text| !text.is_empty()), "{what}");
}

async fn assert_still_serving(server: &Server) {
    assert_eq!(
        send_get(server, MAPS).await.0,
        200,
        "the server should still respond to valid requests"
    );
}
