//! Tests that the server closes a connection after a timeout if the client stalls.

use std::time::Duration;

use crate::common::{DEADLINE, Server, https, start_with};
use serde_json::json;
use skiff_test_needs::scaled;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::client::TlsStream;

const SHORT_TIMEOUT: Duration = Duration::from_millis(300);

async fn start_with_short_timeouts() -> Server {
    start_with(|mut config| {
        config.header_timeout = SHORT_TIMEOUT;
        config.write_timeout = SHORT_TIMEOUT;
        config
    })
    .await
}

/// Opens a TLS connection to the API server as an anonymous client.
async fn connect_anonymously(server: &Server) -> TlsStream<TcpStream> {
    https::connect(server, None).await.unwrap()
}

/// Returns whether the server still responds to other clients. The check is repeated until a
/// deadline, because on a busy machine one request may exceed the short timeouts.
async fn is_still_serving(server: &Server) -> bool {
    let answered = async { while !health_check_succeeds(server).await.unwrap_or(false) {} };
    timeout(scaled(DEADLINE), answered).await.is_ok()
}

/// Requests `/healthz` on a new connection, and returns whether the status code is 200.
async fn health_check_succeeds(server: &Server) -> std::io::Result<bool> {
    let mut stream = https::connect(server, None).await?;
    stream.write_all(b"GET /healthz HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").await?;
    let mut answer = String::new();
    // Ignore read errors, because the server may close the connection without sending the TLS alert
    // `close_notify`.
    let _ = stream.read_to_string(&mut answer).await;
    Ok(answer.starts_with("HTTP/1.1 200"))
}

#[tokio::test]
async fn incomplete_headers_time_out() {
    let server = start_with_short_timeouts().await;
    for beginning in ["", "G", "PRI * HT", "GET /healthz HTTP/1.1\r\nHost: x\r\nX-Slow: "] {
        let (mut reader, mut writer) = tokio::io::split(connect_anonymously(&server).await);
        writer.write_all(beginning.as_bytes()).await.unwrap();
        // Keep sending single bytes. They must not extend the timeout for the headers.
        let slow_writer = tokio::spawn(async move {
            while !beginning.is_empty() && writer.write_all(b"x").await.is_ok() {
                tokio::time::sleep(SHORT_TIMEOUT / 4).await;
            }
        });
        let mut answer = Vec::new();
        timeout(scaled(DEADLINE), reader.read_to_end(&mut answer))
            .await
            .expect("the server should close the connection")
            .ok();
        assert!(is_still_serving(&server).await, "{beginning:?}");
        slow_writer.abort();
    }
}

#[tokio::test]
async fn unread_responses_time_out() {
    let server = start_with_short_timeouts().await;
    // Use large responses, because they fill the socket's buffers with little work, even on a busy
    // machine.
    let maps = "/api/v1/namespaces/default/configmaps";
    let large = json!({"metadata": {"name": "large"}, "data": {"a": "a".repeat(200_000)}});
    server.post(maps, large).await.expect(201);
    let mut stream = crate::bad_input::connect_as_admin(&server).await;
    let request = format!("GET {maps}/large HTTP/1.1\r\nHost: x\r\n\r\n").repeat(100);
    // The client never reads the responses, so the server stops reading further requests. This loop
    // ends only when the write timeout closes the connection.
    let send_until_closed = async { while stream.write_all(request.as_bytes()).await.is_ok() {} };
    timeout(scaled(DEADLINE), send_until_closed)
        .await
        .expect("the server should close the connection");
    assert!(is_still_serving(&server).await);
}
