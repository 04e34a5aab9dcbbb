//! Tests HTTP/2 connections to backends: stream limits, flow control, sending a refused request
//! again, and reset codes.

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use h2::client::ResponseFuture;
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use tokio::sync::mpsc;

use crate::harness::*;

/// A request that has arrived at the test's backend.
struct BackendRequest {
    peer: SocketAddr,
    body: RecvStream,
    respond: SendResponse<Bytes>,
}

/// A gateway with a single connection pool, in front of an HTTP/2 backend. The test itself responds
/// to the backend's requests.
struct Http2Fixture {
    gateway: Gateway,
    arrived_rx: mpsc::UnboundedReceiver<BackendRequest>,
}

impl Http2Fixture {
    /// Starts the gateway and the backend. On its first `goaways` connections, the backend waits
    /// for the text `order`, and then sends a GOAWAY frame that marks the stream as unprocessed.
    async fn new(max_streams: u32, goaways: usize) -> Self {
        let (arrived_tx, arrived_rx) = mpsc::unbounded_channel();
        let count = AtomicUsize::new(0);
        let backend = spawn_server(move |mut stream| {
            let arrived_tx = arrived_tx.clone();
            let number = count.fetch_add(1, Ordering::Relaxed);
            async move {
                if number < goaways {
                    stream.write_all(b"\0\0\0\x04\0\0\0\0\0").await.unwrap();
                    read_until(&mut stream, "order").await;
                    stream.write_all(&[&b"\0\0\x08\x07"[..], &[0; 13]].concat()).await.unwrap();
                    return drop(stream.read_to_end(&mut Vec::new()).await);
                }
                let peer = stream.peer_addr().unwrap();
                let mut builder = h2::server::Builder::new();
                let handshake =
                    builder.max_concurrent_streams(max_streams).handshake::<_, Bytes>(stream);
                let mut connection = handshake.await.unwrap();
                while let Some(Ok((request, respond))) = connection.accept().await {
                    let _ = arrived_tx.send(BackendRequest {
                        peer,
                        body: request.into_body(),
                        respond,
                    });
                }
            }
        });
        // The route has a gRPC-Web policy, which must not affect native gRPC calls.
        let routes =
            http_protocol([with_policy(route("/", &[backend.await]), "grpcWeb: true", &[])]);
        Self {
            gateway: Gateway::with_options(Options { workers: 1, ..test_options() }, routes),
            arrived_rx,
        }
    }

    /// Starts a gRPC call whose body begins with the text `order`. Returns the client's future
    /// response, the client's upload stream, and the request as the backend receives it.
    async fn start_grpc_call(&mut self) -> (ResponseFuture, SendStream<Bytes>, BackendRequest) {
        let io = connect(self.gateway.address).await;
        let (mut sender, connection) = h2::client::handshake(io).await.unwrap();
        tokio::spawn(connection);
        let request = http::Request::post("http://a/").header("content-type", "application/grpc");
        let (response, mut upload) = sender.send_request(request.body(()).unwrap(), false).unwrap();
        upload.send_data("order".into(), false).unwrap();
        (response, upload, self.next_backend_request().await)
    }

    async fn next_backend_request(&mut self) -> BackendRequest {
        with_test_timeout(self.arrived_rx.recv()).await.unwrap()
    }
}

impl BackendRequest {
    fn start_response(&mut self) -> SendStream<Bytes> {
        self.respond.send_response(http::Response::new(()), false).unwrap()
    }
}

async fn read_body(body: &mut RecvStream) -> Result<Vec<u8>, Option<Reason>> {
    let mut all = Vec::new();
    while let Some(data) = with_test_timeout(body.data()).await {
        let data = data.map_err(|err| err.reason())?;
        let _ = body.flow_control().release_capacity(data.len());
        all.extend_from_slice(&data);
    }
    Ok(all)
}

#[tokio::test]
async fn a_request_over_the_stream_limit_gets_another_connection() {
    let mut stage = Http2Fixture::new(2, 0).await;
    let calls = [
        stage.start_grpc_call().await,
        stage.start_grpc_call().await,
        stage.start_grpc_call().await,
    ];
    assert_eq!(calls[0].2.peer, calls[1].2.peer);
    assert_ne!(calls[0].2.peer, calls[2].2.peer);
}

#[tokio::test]
async fn an_unprocessed_request_is_sent_again_with_its_body() {
    let mut stage = Http2Fixture::new(100, 2).await;
    let (response, mut upload, mut refused) = stage.start_grpc_call().await;
    upload.send_data(vec![b's'; 100_000].into(), true).unwrap();
    let whole = read_body(&mut refused.body).await.unwrap();
    assert!(whole.starts_with(b"orders") && whole.len() == 100_005);
    refused.respond.send_reset(Reason::REFUSED_STREAM);
    stage.next_backend_request().await.respond.send_reset(Reason::REFUSED_STREAM);
    let mut accepted = stage.next_backend_request().await;
    assert!(read_body(&mut accepted.body).await == Ok(whole));
    accepted.start_response().send_data("done".into(), true).unwrap();
    assert_eq!(
        read_body(with_test_timeout(response).await.unwrap().body_mut()).await.unwrap(),
        b"done"
    );
}

#[tokio::test]
async fn reset_codes_pass_before_and_after_the_response_begins() {
    let mut stage = Http2Fixture::new(100, 0).await;
    let code = Reason::ENHANCE_YOUR_CALM;
    let (response, _upload, mut arrived) = stage.start_grpc_call().await;
    arrived.respond.send_reset(code);
    assert_eq!(with_test_timeout(response).await.unwrap_err().reason(), Some(code));

    let (_response, mut upload, mut arrived) = stage.start_grpc_call().await;
    upload.send_reset(code);
    assert_eq!(read_body(&mut arrived.body).await, Err(Some(code)));

    for (by_client, sent, received) in [
        (true, code, code),
        (false, code, code),
        // The gateway replaces the code `NO_ERROR`, so that a partial body does not look complete.
        (true, Reason::NO_ERROR, Reason::CANCEL),
        (false, Reason::NO_ERROR, Reason::INTERNAL_ERROR),
    ] {
        let (response, mut upload, mut arrived) = stage.start_grpc_call().await;
        let mut download = arrived.start_response();
        let mut response = with_test_timeout(response).await.unwrap();
        let (sender, receiver) = match by_client {
            true => (&mut upload, &mut arrived.body),
            false => (&mut download, response.body_mut()),
        };
        sender.send_reset(sent);
        assert_eq!(read_body(receiver).await, Err(Some(received)), "by the client: {by_client}");
    }
}

#[tokio::test]
async fn a_stalled_stream_holds_up_no_other() {
    let mut stage = Http2Fixture::new(100, 0).await;
    let large = Bytes::from(vec![0; 4 << 20]);
    let mut stalled = stage.start_grpc_call().await;
    let mut other = stage.start_grpc_call().await;
    let mut unread = stalled.2.start_response();
    let mut download = other.2.start_response();
    unread.send_data(large.clone(), false).unwrap();
    download.send_data(large.clone(), true).unwrap();
    assert!(
        read_body(with_test_timeout(other.0).await.unwrap().body_mut()).await.unwrap() == large
    );

    // The backend's flow control window for the whole connection is no larger than its window for
    // one stream, so this upload blocks the connection.
    stalled.1.send_data(large, true).unwrap();
    with_test_timeout(async {
        while stage.start_grpc_call().await.2.peer == stalled.2.peer {
            tokio::time::sleep(BRIEF / 4).await;
        }
    })
    .await;
}
