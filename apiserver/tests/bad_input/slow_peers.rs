//! Tests the server's timeouts with clients that send or read very slowly.

use std::time::Duration;

use serde_json::json;
use skiff_test_needs::scaled;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use super::{JSON, MAPS, assert_refused, assert_still_serving, connect_as_admin, parse_response};
use crate::common::{DEADLINE, configmap, start_with};

#[tokio::test]
async fn bodies_sent_byte_by_byte() {
    // The timeout cannot be very short, because it also applies to the requests that the server
    // makes while it starts.
    let short_timeout = scaled(Duration::from_secs(3));
    let server =
        start_with(|config| skiff_apiserver::Config { request_timeout: short_timeout, ..config })
            .await;
    let (mut reader, mut writer) = tokio::io::split(connect_as_admin(&server).await);
    let head = format!(
        "POST {MAPS} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Type: {JSON}\r\nContent-Length: 1000000\r\n\r\n"
    );
    writer.write_all(head.as_bytes()).await.unwrap();
    let slow_writer = tokio::spawn(async move {
        while writer.write_all(b" ").await.is_ok() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });
    let mut answer = Vec::new();
    let _ = timeout(scaled(DEADLINE), reader.read_to_end(&mut answer))
        .await
        .expect("the server should close the connection");
    assert_refused("a body that is sent byte by byte", &parse_response(&answer), 504);
    slow_writer.abort();
    assert_still_serving(&server).await;
}

#[tokio::test]
async fn watches_without_a_reader() {
    let short_timeout = Duration::from_millis(500);
    let server =
        start_with(|config| skiff_apiserver::Config { write_timeout: short_timeout, ..config })
            .await;
    let mut stream = connect_as_admin(&server).await;
    let request = format!("GET {MAPS}?watch=1 HTTP/1.1\r\nHost: x\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut first = [0; 15];
    stream.read_exact(&mut first).await.unwrap();
    assert_eq!(&first, b"HTTP/1.1 200 OK");
    // Cause more watch events than fit into the buffers of the kernel and of TLS.
    let mut map = configmap("loud");
    map["data"]["k"] = json!("x".repeat(900_000));
    server.post(MAPS, map.clone()).await.expect(201);
    for iteration in 0..15 {
        map["data"]["turn"] = json!(iteration.to_string());
        server.put(&format!("{MAPS}/loud"), map.clone()).await.expect(200);
    }
    tokio::time::sleep(scaled(short_timeout * 3)).await;
    // The client receives the data that was already buffered, and then finds that the server has
    // closed the connection.
    let mut received = Vec::new();
    let _ = timeout(scaled(DEADLINE), stream.read_to_end(&mut received))
        .await
        .expect("the server should close the connection");
    assert!(
        received.len() < 14_000_000,
        "the server kept sending after the write timeout; received {} bytes",
        received.len()
    );
    assert_still_serving(&server).await;
}
