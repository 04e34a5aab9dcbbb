//! Tests HTTP/1 connections to backends: the framing of bodies, the reuse of connections, and
//! backends that send data too early or too late.

use std::sync::atomic::{AtomicUsize, Ordering};

use skiff_test_needs::scaled;
use tokio::sync::mpsc;

use crate::harness::*;

const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";

/// Starts a gateway with a single worker thread, so that all requests use the same connection pool.
fn single_worker_gateway(backend: SocketAddr) -> Gateway {
    Gateway::with_options(
        Options { workers: 1, ..test_options() },
        http_protocol([route("/", &[backend])]),
    )
}

/// Starts a gateway, and returns it with a channel that delivers each connection that it opens to
/// its backend. The test then acts as the backend.
async fn gateway_with_manual_backend() -> (Gateway, mpsc::UnboundedReceiver<TcpStream>) {
    let (stream_tx, stream_rx) = mpsc::unbounded_channel();
    (
        single_worker_gateway(
            spawn_server(move |stream| std::future::ready(stream_tx.send(stream))).await,
        ),
        stream_rx,
    )
}

async fn write_text(stream: &mut dyn Io, text: &str) {
    with_test_timeout(stream.write_all(text.as_bytes())).await.unwrap();
}

async fn is_closed(stream: &mut dyn Io) -> bool {
    with_test_timeout(stream.read_u8()).await.is_err()
}

#[tokio::test]
async fn only_a_clean_exchange_leaves_its_connection_for_the_next() {
    let chunked = "Transfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n";
    for (reply, connections) in [
        (OK.to_owned(), 1),
        (format!("HTTP/1.1 100 Continue\r\n\r\n{OK}"), 1),
        (format!("HTTP/1.1 200 OK\r\n{chunked}"), 1),
        (format!("HTTP/1.1 200 OK\r\nContent-Length: 1\r\n{chunked}"), 3),
        (format!("HTTP/1.1 200 OK\r\nConnection: close\r\n{chunked}"), 3),
        (OK.replace("1.1", "1.0"), 3),
        // The backend sends an extra response, which must not reach the next client.
        (format!("{OK}{}", OK.replace("ok", "no")), 3),
    ] {
        let count = Arc::new(AtomicUsize::new(0));
        let text = reply.clone();
        let counted = count.clone();
        let backend = spawn_server(move |mut stream| {
            counted.fetch_add(1, Ordering::Relaxed);
            let text = text.clone();
            async move {
                while stream.read_u8().await.is_ok() {
                    read_until(&mut stream, "\r\n\r\n").await;
                    write_text(&mut stream, &text).await;
                }
            }
        });
        let gateway = single_worker_gateway(backend.await);
        for request in ["GET /", "POST /", "GET http://a/"] {
            assert_eq!(gateway.send_request(request).await.body, "ok", "{reply}");
        }
        assert_eq!(count.load(Ordering::Relaxed), connections, "{reply}");
    }
}

#[tokio::test]
async fn an_idle_connection_is_closed_when_the_backend_closes_or_sends() {
    let (gateway, mut stream_rx) = gateway_with_manual_backend().await;
    for late in ["", OK, "", OK] {
        let mut client = connect(gateway.address).await;
        // POST is not idempotent, so the gateway would not retry it. Reusing a stale connection
        // would therefore cause a 502.
        write_text(&mut client, "POST / HTTP/1.1\r\nHost: a\r\n\r\n").await;
        let mut backend = with_test_timeout(stream_rx.recv()).await.unwrap();
        read_until(&mut backend, "Content-Length: 0\r\n\r\n").await;
        write_text(&mut backend, OK).await;
        read_until(&mut client, "\r\nok").await;
        match late {
            "" => backend.shutdown().await.unwrap(),
            _ => write_text(&mut backend, late).await,
        }
        // The gateway must close the connection before the pool's idle timeout would close it.
        assert!(tokio::time::timeout(scaled(100 * BRIEF), is_closed(&mut backend)).await.unwrap());
    }
}

#[tokio::test]
async fn both_bodies_stream_at_once_with_their_trailers() {
    let (gateway, mut stream_rx) = gateway_with_manual_backend().await;
    let mut client = connect(gateway.address).await;
    let head = "PUT /a?b HTTP/1.1\r\nHost: a\r\nTE: trailers\r\nTrailer: sum, host";
    write_text(&mut client, &format!("{head}\r\nTransfer-Encoding: chunked\r\n\r\n")).await;
    let mut backend = with_test_timeout(stream_rx.recv()).await.unwrap();
    let head = read_until(&mut backend, "\r\n\r\n").await;
    for line in ["PUT /a?b HTTP/1.1", "Connection: te", "X-Forwarded-Host: a", "chunked"] {
        assert!(head.contains(&format!("{line}\r\n")), "{head}");
    }
    write_text(
        &mut backend,
        "HTTP/1.1 200 Fine\r\nTrailer: sum\r\nTransfer-Encoding: chunked\r\n\r\n",
    )
    .await;
    assert!(read_until(&mut client, "\r\n\r\n").await.starts_with("HTTP/1.1 200 Fine\r\n"));
    for _ in 0..3 {
        write_text(&mut client, "4\r\nping\r\n").await;
        assert_eq!(read_until(&mut backend, "ping\r\n").await, "4\r\nping\r\n");
        write_text(&mut backend, "4\r\npong\r\n").await;
        assert_eq!(read_until(&mut client, "pong\r\n").await, "4\r\npong\r\n");
    }
    write_text(&mut client, "0\r\nsum: 1\r\nhost: b\r\nundeclared: 1\r\n\r\n").await;
    assert_eq!(read_until(&mut backend, "\r\n\r\n").await, "0\r\nSum: 1\r\n\r\n");
    write_text(&mut backend, "0\r\nsum: 2\r\n\r\n").await;
    assert_eq!(read_until(&mut client, "\r\n\r\n").await, "0\r\nSum: 2\r\n\r\n");
}

#[tokio::test]
async fn an_upload_outlasts_an_early_response() {
    let (gateway, mut stream_rx) = gateway_with_manual_backend().await;
    let mut client = connect(gateway.address).await;
    write_text(&mut client, "PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 8\r\n\r\nsome").await;
    let mut backend = with_test_timeout(stream_rx.recv()).await.unwrap();
    read_until(&mut backend, "\r\n\r\nsome").await;
    write_text(&mut backend, OK).await;
    read_until(&mut client, "\r\nok").await;

    let mut other = connect(gateway.address).await;
    write_text(&mut other, "GET /other HTTP/1.1\r\nHost: a\r\n\r\n").await;
    let mut second = with_test_timeout(stream_rx.recv()).await.unwrap();
    assert!(read_until(&mut second, "\r\n").await.starts_with("GET /other"));

    write_text(&mut client, "more").await;
    assert_eq!(read_until(&mut backend, "more").await, "more");
}

#[tokio::test]
async fn an_upload_goes_on_while_the_client_does_not_read() {
    let (gateway, mut stream_rx) = gateway_with_manual_backend().await;
    let mut client = connect(gateway.address).await;
    let body = vec![b'x'; 64 << 20];
    let length = format!("Content-Length: {}\r\n\r\n", body.len());
    write_text(&mut client, &format!("PUT / HTTP/1.1\r\nHost: a\r\n{length}")).await;
    let mut backend = with_test_timeout(stream_rx.recv()).await.unwrap();
    read_until(&mut backend, "\r\n\r\n").await;
    write_text(&mut backend, &format!("HTTP/1.1 200 OK\r\n{length}")).await;
    // This write times out after it has filled all buffers between the backend and the client.
    assert!(tokio::time::timeout(scaled(5 * BRIEF), backend.write_all(&body)).await.is_err());
    let mut received = vec![0; body.len()];
    let upload =
        async { tokio::try_join!(client.write_all(&body), backend.read_exact(&mut received)) };
    with_test_timeout(upload).await.unwrap();
    assert!(received == body);
}

#[tokio::test]
async fn a_backend_may_refuse_an_upload_and_close() {
    let refusal = "HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n";
    let gateway = single_worker_gateway(scripted_backend(refusal, false).await);
    let mut client = connect(gateway.address).await;
    let body = "x".repeat(16 << 20);
    let head = format!("PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n", body.len());
    write_text(&mut client, &(head + &body)).await;
    assert_eq!(read_until(&mut client, "\r\n").await, "HTTP/1.1 413 Too Large\r\n");
}

#[tokio::test]
async fn a_client_that_leaves_ends_the_backends_connection() {
    let (gateway, mut stream_rx) = gateway_with_manual_backend().await;
    let partial = "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nsome";
    for (rest, reply) in
        [("\r\n", ""), ("\r\n", partial), ("Transfer-Encoding: chunked\r\n\r\n", "")]
    {
        let mut client = connect(gateway.address).await;
        write_text(&mut client, &format!("POST / HTTP/1.1\r\nHost: a\r\n{rest}")).await;
        let mut backend = with_test_timeout(stream_rx.recv()).await.unwrap();
        read_until(&mut backend, "\r\n\r\n").await;
        if !reply.is_empty() {
            write_text(&mut backend, reply).await;
            read_until(&mut client, "some").await;
        }
        drop(client);
        // The gateway must close the connection without sending a last chunk, which would make the
        // partial body look complete.
        assert!(is_closed(&mut backend).await, "{rest}{reply}");
    }
}

#[tokio::test]
async fn bodies_of_all_sizes_arrive_unchanged() {
    let gateway = single_worker_gateway(echo_backend().await);
    let text: String = (0..500_000).map(|number| format!("{number} ")).collect();
    for size in [0, 1, 7900, 8192, 8193, 131_072, text.len(), 1] {
        for head in ["POST /", "POST /\ntransfer-encoding: chunked", "POST http://a/"] {
            let answer = gateway.send_request(&format!("{head}\n\n{}", &text[..size])).await;
            assert!(answer.status == 200 && answer.body == text[..size], "{head} {size}");
        }
    }
    let head = gateway.send_request("HEAD /\nreply-content-length: 5").await;
    assert_eq!((head.header("content-length"), &*head.body), ("5", ""));
    assert_eq!(gateway.send_request("GET /").await.header("peer"), head.header("peer"));
}

#[tokio::test]
async fn http2_streams_are_answered_and_cancelled_one_by_one() {
    let (gateway, mut stream_rx) = gateway_with_manual_backend().await;
    let io = hyper_util::rt::TokioIo::new(connect(gateway.address).await);
    let executor = hyper_util::rt::TokioExecutor::new();
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(executor, io).await.unwrap();
    tokio::spawn(connection);
    let mut open = async || {
        let response =
            sender.send_request(http::Request::get("http://a/").body(String::new()).unwrap());
        let mut backend = with_test_timeout(stream_rx.recv()).await.unwrap();
        read_until(&mut backend, "\r\n\r\n").await;
        (response, backend)
    };
    let first = open().await;
    let second = open().await;
    let (answered, mut backend) = open().await;
    write_text(&mut backend, OK).await;
    assert_eq!(with_test_timeout(answered).await.unwrap().status(), 200);
    for (response, mut backend) in [first, second] {
        drop(response);
        assert!(is_closed(&mut backend).await);
    }
}

#[tokio::test]
async fn the_deadline_ends_a_download_that_never_pauses() {
    let endless = spawn_server(async |mut stream: TcpStream| {
        read_until(&mut stream, "\r\n\r\n").await;
        write_text(&mut stream, "HTTP/1.1 200 OK\r\n\r\n").await;
        tokio::io::copy(&mut tokio::io::repeat(b'x'), &mut stream).await
    });
    let mut route = route("/", &[endless.await]);
    route.timeouts.request = Some(5 * BRIEF);
    let gateway = Gateway::new([route]);
    let mut client = connect(gateway.address).await;
    write_text(&mut client, "GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    assert_eq!(read_until(&mut client, "\r\n").await, "HTTP/1.1 200 OK\r\n");
    // Read slowly, so that the backend's socket always has data waiting for the gateway.
    let mut buffer = vec![0; 256 << 10];
    with_test_timeout(async {
        while client.read(&mut buffer).await.is_ok_and(|length| length > 0) {
            tokio::time::sleep(BRIEF / 20).await;
        }
    })
    .await;
}

#[tokio::test]
async fn a_reset_during_the_upload_does_not_complete_the_response() {
    let (gateway, mut stream_rx) = gateway_with_manual_backend().await;
    let mut client = connect(gateway.address).await;
    write_text(&mut client, "PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 99999999999\r\n\r\n")
        .await;
    let mut backend = with_test_timeout(stream_rx.recv()).await.unwrap();
    read_until(&mut backend, "\r\n\r\n").await;
    // This response has no length, so its body is complete only if the connection is closed without
    // a reset.
    write_text(&mut backend, "HTTP/1.1 200 OK\r\n\r\n").await;
    read_until(&mut client, "\r\n\r\n").await;
    // Fill all buffers in both directions, so that the gateway notices the reset only when it
    // writes the upload.
    let mut endless = tokio::io::repeat(b'x');
    for stream in [&mut backend as &mut dyn Io, &mut *client] {
        let _ =
            tokio::time::timeout(scaled(5 * BRIEF), tokio::io::copy(&mut endless, stream)).await;
    }
    // Closing a socket that has unread data makes the kernel send a TCP reset.
    drop(backend);
    tokio::time::sleep(BRIEF).await;
    let mut rest = Vec::new();
    let _ = with_test_timeout(client.read_to_end(&mut rest)).await;
    assert!(!rest.is_empty() && !rest.ends_with(b"\r\n0\r\n\r\n"));
}

#[tokio::test]
async fn a_backend_is_idle_only_after_it_stops_taking_the_upload() {
    let (stream_tx, _open_rx) = mpsc::unbounded_channel();
    let silent = spawn_server(move |stream| std::future::ready(stream_tx.send(stream))).await;
    let mut route = route("/", &[silent]);
    route.timeouts.idle = Some(10 * BRIEF);
    let gateway = Gateway::new([route]);
    let mut client = connect(gateway.address).await;
    write_text(&mut client, "PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 99\r\n\r\n").await;
    let mut last_sent = std::time::Instant::now();
    for _ in 0..15 {
        tokio::time::sleep(BRIEF).await;
        last_sent = std::time::Instant::now();
        write_text(&mut client, "x").await;
    }
    assert!(read_until(&mut client, "\r\n").await.starts_with("HTTP/1.1 504"));
    assert!(last_sent.elapsed() >= 10 * BRIEF);
}
